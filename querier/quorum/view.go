// Package quorum reads recent data from a cluster's ingesters and presents them to the querier as a single source.
//
// Series are hashed into slots, and each slot is replicated to RF (the replication factor) ingesters. A write is
// acknowledged by RF/2+1 of them, so a read sees every acknowledged sample as long as at most RF/2 replicas of each
// slot are missing. Otherwise the read fails, or returns a warning if partial responses are allowed. See
// docs/design/replication.md.
package quorum

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"

	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
)

// Member is a copy of an ingester's state.
type Member struct {
	Name string
	Zone string
	// Started is when its process has started, in Unix ms, or 0.
	Started int64
	// Held is the set of slots for which the ingester may have samples that are not yet uploaded: those it reports
	// having data for and those it receives writes for, or its last known slots if it is unreachable.
	Held slots.Set
	// Lost is the set of slots for which the ingester has lost acknowledged samples, for example with its disk. It is
	// still queried for newer samples, but does not count toward the quorum of these slots.
	Lost slots.Set
	// Recovered is set once all surviving copies of the lost samples are in the bucket or on reachable ingesters. A
	// slot is then readable however many of its replicas have lost data, provided that all its other replicas respond.
	// They are still needed because the copies that they uploaded may not be visible to every querier yet.
	Recovered bool
	// MissingUntil, if nonzero, is the timestamp (Unix ms) of the newest sample that may be missing because of
	// unavailability or data loss.
	MissingUntil int64
	// Ingester is nil while the ingester is unavailable. Reason describes the unavailability or data loss.
	Ingester source.Recent
	Reason   string
	// Suspect is set if the ingester recently stopped responding to gossip. It is still queried.
	Suspect bool
}

// View is an immutable copy of the ingesters and their slots.
type View struct {
	// Members lists all ingesters that have not been permanently removed, sorted by name.
	Members []Member
	// ReplicationFactor is the number of ingesters each sample is sent to.
	ReplicationFactor int
	// Err is non-nil if Members may be incomplete.
	Err error
	// InBucket, if set, reports whether every sample the ingester has acknowledged with a timestamp up to upTo (Unix
	// ms) is visible in the bucket to all queriers. It may block.
	InBucket func(ctx context.Context, member string, upTo int64) bool
	// Current, if set, reports whether every sample acknowledged so far is known to be on a write quorum of Members.
	// Only then is it safe to query just a quorum instead of all replicas.
	Current func() bool
}

// maxFailures returns how many replicas of a slot may be missing: one less than the write quorum.
func (v *View) maxFailures() int { return v.ReplicationFactor / 2 }

// readQuorum returns how many replicas of a slot a read needs.
func (v *View) readQuorum() int { return v.ReplicationFactor - v.maxFailures() }

// validate returns an error if cluster membership is unknown.
func (v *View) validate() error {
	switch {
	case v.Err != nil:
		return series.Errorf(series.Unavailable, "cannot tell which ingesters to query: %w", v.Err)
	case len(v.Members) == 0:
		return series.Errorf(series.Unavailable, "no known ingesters")
	}
	return nil
}

// readSet returns the indices of the ingesters that may hold the wanted slots. If one of them is unavailable, it
// returns all reachable ingesters: Held may be out of date, and the read cannot afford to overlook a second replica.
func (v *View) readSet(wanted slots.Set) []int {
	var matching, reachable []int
	holderIsDown := false
	for i, m := range v.Members {
		holds := m.Held.Overlaps(wanted)
		if m.Ingester == nil {
			if holds {
				holderIsDown = true
			}
			continue
		}
		reachable = append(reachable, i)
		if holds {
			matching = append(matching, i)
		}
	}
	if holderIsDown {
		return reachable
	}
	return matching
}

// minimalReadSet splits the result of readSet into ingesters to query and standbys, which a quorum does not need. A
// slot can do without maxFailures replicas, and its standbys share that allowance with its failed and unreliable (slow
// or suspect) replicas. Within that rule, the least preferred ingesters become standbys.
//
// With replicas A, B and C, the allowance is one. If all are healthy, one of them becomes the standby. If A is slow, it
// uses up the allowance, so all three are queried, and the read can finish without A.
func (v *View) minimalReadSet(
	wanted slots.Set, tracker *failureTracker, p preference, reliable func(i int) bool,
) (queried, standby []int) {
	queried = v.readSet(wanted)
	if v.Current == nil || !v.Current() {
		return queried, nil
	}

	var (
		discounted [slots.Count]uint8 // How much of each slot's allowance is used up.
		available  [slots.Count]uint8 // How many replicas of each slot have their data and are not standbys.
	)
	for _, f := range tracker.failures {
		affected := f.slots.Intersection(wanted)
		for slot := range affected.Slots() {
			discounted[slot]++
		}
	}

	type candidate struct {
		member int
		holds  slots.Set
	}
	var order []candidate
	for _, i := range queried {
		m := &v.Members[i]
		c := candidate{member: i, holds: m.Held.Intersection(wanted)}
		if c.holds.Empty() {
			continue
		}
		order = append(order, c)
		unreliable := !reliable(i)
		for slot := range c.holds.Slots() {
			if !m.Lost.Has(slot) {
				available[slot]++
			}
			if unreliable {
				discounted[slot]++
			}
		}
	}

	compare := p.compare(v)
	slices.SortFunc(order, func(a, b candidate) int { return compare(b.member, a.member) })

	// From the least preferred on, make a standby of each ingester that all of its slots can spare.
	queried = queried[:0]
	for _, c := range order {
		redundant := true
		for slot := range c.holds.Slots() {
			// The two conditions differ if a slot does not have exactly RF holders. With RF 3 and four holders, a
			// sample may be on just two, so only one can be spared. With two holders, both are needed for the quorum.
			allowanceUsedUp := int(discounted[slot]) >= v.maxFailures()
			neededForQuorum := int(available[slot]) <= v.readQuorum()
			if allowanceUsedUp || neededForQuorum {
				redundant = false
				break
			}
		}
		if !redundant {
			queried = append(queried, c.member)
			continue
		}
		standby = append(standby, c.member)
		for slot := range c.holds.Slots() {
			discounted[slot]++
			available[slot]--
		}
	}
	return queried, standby
}

// failureTracker records failed ingesters and decides whether the rest form a quorum.
type failureTracker struct {
	view     *View
	wanted   slots.Set
	failures []failure
	// isUploaded reports whether the bucket has all of an ingester's data for the query.
	isUploaded func(member string) bool
}

type failure struct {
	member    int
	slots     slots.Set
	err       error
	recovered bool // see Member.Recovered
}

// newFailureTracker returns a tracker seeded with the outages and data losses in v that affect samples at or after mint
// (Unix ms).
func newFailureTracker(v *View, wanted slots.Set, mint int64, isUploaded func(member string) bool) *failureTracker {
	t := &failureTracker{view: v, wanted: wanted, isUploaded: isUploaded}
	for i, m := range v.Members {
		switch {
		case m.MissingUntil != 0 && m.MissingUntil < mint:
			// Whatever the ingester is missing is older than the query.
		case m.Ingester == nil:
			t.add(i, errors.New(m.Reason))
		case !m.Lost.Empty():
			loss := failure{member: i, slots: m.Lost, err: errors.New(m.Reason), recovered: m.Recovered}
			t.failures = append(t.failures, loss)
		}
	}
	return t
}

// add records a failure for all of the ingester's slots.
func (t *failureTracker) add(member int, err error) {
	m := &t.view.Members[member]
	t.failures = slices.DeleteFunc(t.failures, func(f failure) bool { return f.member == member })
	t.failures = append(t.failures, failure{member: member, slots: m.Held.Union(m.Lost), err: err})
}

// check returns an error naming the failed ingesters if an acknowledged sample could be missing.
func (t *failureTracker) check() error {
	uncovered := t.uncovered()
	if !uncovered.Empty() {
		// Looking into the bucket may block, so it is the last resort.
		t.dropUploaded(uncovered)
		uncovered = t.uncovered()
	}
	if uncovered.Empty() {
		return nil
	}
	return t.quorumError(uncovered)
}

// quorumError describes the failures in the uncovered slots, of which there must be at least one.
func (t *failureTracker) quorumError(uncovered slots.Set) error {
	var failed []error
	for _, f := range t.failures {
		if f.slots.Overlaps(uncovered) {
			failed = append(failed, fmt.Errorf("%s (%w)", t.view.Members[f.member].Name, f.err))
		}
	}
	slices.SortFunc(failed, func(a, b error) int { return strings.Compare(a.Error(), b.Error()) })
	causes := failed[0] // Unlike errors.Join, this formats as a single line.
	for _, err := range failed[1:] {
		causes = fmt.Errorf("%w, %w", causes, err)
	}

	// Pass on a more specific kind of error if an ingester has reported one.
	kind := series.Unavailable
	for _, f := range t.failures {
		if k := series.KindOf(f.err); k == series.Corrupt || k == series.Invalid || k == series.Limited {
			kind = k
		}
	}
	return series.Errorf(kind, "no read quorum for %d of %d slots (need %d of %d replicas): %w",
		uncovered.Len(), t.wanted.Len(), t.view.readQuorum(), t.view.ReplicationFactor, causes)
}

// dropUploaded forgets failures in the affected slots if the failed ingester has uploaded all the queried data.
func (t *failureTracker) dropUploaded(affected slots.Set) {
	isUploaded := make([]bool, len(t.failures))
	var wg sync.WaitGroup
	for i, f := range t.failures {
		if f.slots.Overlaps(affected) {
			wg.Go(func() { isUploaded[i] = t.isUploaded(t.view.Members[f.member].Name) })
		}
	}
	wg.Wait()
	var remaining []failure
	for i, f := range t.failures {
		if !isUploaded[i] {
			remaining = append(remaining, f)
		}
	}
	t.failures = remaining
}

// uncovered returns the slots in which an acknowledged sample may exist only on failed ingesters: more than maxFailures
// replicas are missing, and not all of them are recovered data losses (see Member.Recovered).
func (t *failureTracker) uncovered() (uncovered slots.Set) {
	var missing, unrecovered [slots.Count]uint8
	for _, f := range t.failures {
		holds := f.slots.Intersection(t.wanted)
		for slot := range holds.Slots() {
			missing[slot]++
			if !f.recovered {
				unrecovered[slot]++
			}
		}
	}
	for slot := range slots.Slot(slots.Count) {
		if unrecovered[slot] > 0 && int(missing[slot]) > t.view.maxFailures() {
			uncovered.Add(slot)
		}
	}
	return uncovered
}
