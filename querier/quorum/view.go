// Package holders is the recent store of a cluster: it asks the ingesters that may hold what
// a query wants, merges their replicas, and answers only if that is sure to be complete. It
// offers what the querier expects of one ingester.
package holders

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"

	"github.com/cespare/xxhash/v2"
	"github.com/prometheus/prometheus/model/metadata"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"

	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
)

// Ingester is what is asked: an ingester of this process, or a client of another.
type Ingester interface {
	ChunkQuerier(ctx context.Context, tenant string, mint, maxt int64, skip series.BlockSet) (storage.ChunkQuerier, series.BlockSet, error)
	ExemplarQuerier(ctx context.Context, tenant string) (storage.ExemplarQuerier, error)
	Metadata(ctx context.Context, tenant, family string) (map[string][]metadata.Metadata, error)
	HeadStats(ctx context.Context, tenant, label string, limit int) (*tsdb.Stats, int64, error)
}

// Member is an ingester as it is known at one moment.
type Member struct {
	Name string
	Zone string
	// Holds are the slots of which it may have samples that are not in the bucket: what it says
	// it holds, what it owns now, and for one that is gone what it was last known to hold.
	Holds slots.Set
	// Lost are slots of which it had samples and lost them. It is asked, and has what came since; but it is no copy of what
	// others have, so that for these slots it counts as silent.
	Lost slots.Set
	// Recovered: all that is left of what it has lost is in the bucket or with members that can be asked. So an
	// answer is complete if these answer, however many have lost their copies. It is not if one of them is silent, as
	// not every querier finds it in the bucket yet.
	Recovered bool
	// Newest, unless it is 0, is the time (Unix ms) of the newest sample that may be missing because Ingester is nil, or as it was lost.
	Newest int64
	// Ingester is nil while it cannot be asked; Fault then says why. Of one that has lost samples Fault says what
	// becomes of them.
	Ingester Ingester
	Fault    string
	// Doubted is one that did not answer to gossip a moment ago. It is asked all the same.
	Doubted bool
}

// View is who holds what at one moment. It is never changed.
type View struct {
	// Members are all ingesters that were not told to be gone for good, by name.
	Members []Member
	// ReplicationFactor is how many ingesters get each sample; a majority has those that were
	// acknowledged.
	ReplicationFactor int
	// Fault, if there is one, is why the list may lack members.
	Fault error
	// InBucket, if it is set, tells whether all that a member has acknowledged until now, up to a time (Unix ms), is in the bucket for all to see: what it
	// has of that it needs not be asked for. It may take a while.
	InBucket func(ctx context.Context, member string, upTo int64) bool
	// Sure, if it is set, tells whether Members has by now everybody who has acknowledged a sample until now, with its slot: then not all who have
	// copies of it need to be asked.
	Sure func() bool
}

// tolerated is how many of those who may hold a slot may be silent: one less than have each sample that was acknowledged.
func (v *View) tolerated() int { return v.ReplicationFactor / 2 }

// known returns an error if it is not known who is in the cluster.
func (v *View) known() error {
	switch {
	case v.Fault != nil:
		return series.Errorf(series.Unavailable, "it is not known yet which ingesters there are: %w", v.Fault)
	case len(v.Members) == 0:
		return series.Errorf(series.Unavailable, "no ingester is known")
	}
	return nil
}

// asked returns the members to ask about the wanted slots, as indices: those who may hold them.
// If one of these cannot be asked, all are: what is known of who holds what may be late, and
// then there is less to make up for it.
func (v *View) asked(wanted slots.Set) []int {
	var holders, reachable []int
	silent := false
	for i, m := range v.Members {
		common := m.Holds.Intersection(wanted)
		holds := !common.Empty()
		if m.Ingester == nil {
			silent = silent || holds
			continue
		}
		reachable = append(reachable, i)
		if holds {
			holders = append(holders, i)
		}
	}
	if silent {
		return reachable
	}
	return holders
}

// fewest returns members enough to be sure of the wanted slots as long as they answer, and spares the others: of each slot as many as may be
// silent, less those who are. Of a slot of which one may have to be given up, as reliable says, nobody is spared. turn says who is spared where others could be as well.
func (v *View) fewest(wanted slots.Set, quiet *silence, turn uint64, reliable func(i int) bool) (asked, spare []int) {
	asked = v.asked(wanted)
	if v.Sure == nil || !v.Sure() {
		return asked, nil
	}
	var silent, copies [slots.Count]uint8
	for _, f := range quiet.faults {
		of := f.slots.Intersection(wanted)
		for slot := range of.Slots() {
			silent[slot]++
		}
	}
	type holder struct {
		member     int
		holds      slots.Set
		zone, name uint64
	}
	var order []holder
	for _, i := range asked {
		m := &v.Members[i]
		h := holder{i, m.Holds.Intersection(wanted), draw(m.Zone, turn), draw(m.Name, turn)}
		if h.holds.Empty() {
			continue
		}
		order = append(order, h)
		doubtful := !reliable(i)
		for slot := range h.holds.Slots() {
			if !m.Lost.Has(slot) {
				copies[slot]++
			}
			if doubtful {
				silent[slot]++
			}
		}
	}
	// Those of one zone have no slot in common, as a rule, so that all of them can be spared together.
	slices.SortFunc(order, func(a, b holder) int { return cmp.Or(cmp.Compare(a.zone, b.zone), cmp.Compare(a.name, b.name)) })
	asked = asked[:0]
	for _, h := range order {
		dispensable := true
		for slot := range h.holds.Slots() {
			if int(silent[slot]) >= v.tolerated() || int(copies[slot]) <= v.ReplicationFactor-v.tolerated() {
				dispensable = false
				break
			}
		}
		if !dispensable {
			asked = append(asked, h.member)
			continue
		}
		spare = append(spare, h.member)
		for slot := range h.holds.Slots() {
			silent[slot]++
			copies[slot]--
		}
	}
	return asked, spare
}

// draw returns a name's number in a turn: each turn has another order.
func draw(name string, turn uint64) uint64 {
	return xxhash.Sum64(binary.LittleEndian.AppendUint64(append(make([]byte, 0, 64), name...), turn))
}

// silence keeps account of the members that did not answer.
type silence struct {
	view   *View
	wanted slots.Set
	faults []fault
	// spared tells whether the answer can do without what a member has, since the bucket has it.
	spared func(member string) bool
}

type fault struct {
	member int
	slots  slots.Set // that it is silent about
	err    error
	// recovered: see Member
	recovered bool
}

// newSilence is about samples since mint (Unix ms).
func newSilence(v *View, wanted slots.Set, mint int64, spared func(member string) bool) *silence {
	s := &silence{view: v, wanted: wanted, spared: spared}
	for i, m := range v.Members {
		switch {
		case m.Newest != 0 && m.Newest < mint:
		case m.Ingester == nil:
			s.add(i, fmt.Errorf("%s", m.Fault))
		case !m.Lost.Empty():
			s.faults = append(s.faults, fault{i, m.Lost, errors.New(m.Fault), m.Recovered})
		}
	}
	return s
}

// add notes a member that says nothing, about whatever it may hold.
func (s *silence) add(member int, err error) {
	m := &s.view.Members[member]
	s.faults = slices.DeleteFunc(s.faults, func(f fault) bool { return f.member == member })
	s.faults = append(s.faults, fault{member: member, slots: m.Holds.Union(m.Lost), err: err})
}

// clone returns an account of its own.
func (s *silence) clone() *silence {
	c := *s
	c.faults = slices.Clone(s.faults)
	return &c
}

// check returns an error that names the silent members if, without them, an acknowledged sample
// could be missing.
func (s *silence) check() error {
	unsure := s.unsure()
	if !unsure.Empty() {
		s.spare(unsure)
		unsure = s.unsure()
	}
	if unsure.Empty() {
		return nil
	}
	var silent causes
	for _, f := range s.faults {
		if common := f.slots.Intersection(unsure); !common.Empty() {
			silent = append(silent, fmt.Errorf("%s (%w)", s.view.Members[f.member].Name, f.err))
		}
	}
	slices.SortFunc(silent, func(a, b error) int { return strings.Compare(a.Error(), b.Error()) })
	kind := series.Unavailable
	for _, f := range s.faults {
		if k := series.KindOf(f.err); k == series.Corrupt || k == series.Invalid || k == series.Limited {
			kind = k
		}
	}
	return series.Errorf(kind, "for %d of %d slots more ingesters are silent than the %d of %d copies that may be missing: %w",
		unsure.Len(), s.wanted.Len(), s.view.tolerated(), s.view.ReplicationFactor, silent)
}

// spare leaves those out of the account who may have samples of these slots, but none that the bucket has not.
func (s *silence) spare(of slots.Set) {
	spared := make([]bool, len(s.faults))
	var asked sync.WaitGroup
	for i, f := range s.faults {
		if common := f.slots.Intersection(of); !common.Empty() {
			asked.Go(func() { spared[i] = s.spared(s.view.Members[f.member].Name) })
		}
	}
	asked.Wait()
	var left []fault
	for i, f := range s.faults {
		if !spared[i] {
			left = append(left, f)
		}
	}
	s.faults = left
}

// unsure returns the slots of which an acknowledged sample could be with silent members only.
func (s *silence) unsure() (unsure slots.Set) {
	var missing, silent [slots.Count]uint8
	for _, f := range s.faults {
		holds := f.slots.Intersection(s.wanted)
		for slot := range holds.Slots() {
			missing[slot]++
			if !f.recovered {
				silent[slot]++
			}
		}
	}
	for slot := range slots.Slot(slots.Count) {
		if silent[slot] > 0 && int(missing[slot]) > s.view.tolerated() {
			unsure.Add(slot)
		}
	}
	return unsure
}

// causes are errors in one line.
type causes []error

// Error implements error.
func (c causes) Error() string {
	texts := make([]string, 0, len(c))
	for _, err := range c {
		texts = append(texts, err.Error())
	}
	return strings.Join(texts, ", ")
}

// Unwrap lets each of them be found.
func (c causes) Unwrap() []error { return c }
