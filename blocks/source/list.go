package source

import (
	"cmp"
	"context"
	"maps"
	"math/bits"
	"slices"
	"sort"
	"strings"
	"unique"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/replicas"
)

// NameTable is a Table whose labels are in memory.
type NameTable struct {
	Names      []Name   // By row.
	HAReplicas []string // By row.
	Loader
}

// Get implements Table.
func (t *NameTable) Get(row uint32, name string) string { return t.Names[row].Get(name) }

// Append implements Table.
func (t *NameTable) Append(dst []labels.Label, row uint32) []labels.Label {
	return t.Names[row].Set.Append(dst)
}

// HAReplica implements Table.
func (t *NameTable) HAReplica(row uint32) string { return t.HAReplicas[row] }

// Batches divides refs, which are sorted by metric and then by ID, into one batch per metric.
func (t *NameTable) Batches(refs []Ref, identity Identity) (batches []Batch) {
	for len(refs) > 0 {
		b := Batch{Table: t}
		n := len(refs)
		if !identity.IgnoreMetric {
			b.Metric = t.Names[refs[0].Row].Metric
			n = sort.Search(n, func(i int) bool { return t.Names[refs[i].Row].Metric > b.Metric })
		}
		b.Refs = refs[:n]
		refs = refs[n:]
		batches = append(batches, b)
	}
	return batches
}

// List is a Selection whose batches are in memory. The zero value is empty.
type List struct {
	Info     Summary // Its Labels are exact.
	Replicas []string
	Batches  []Batch // Sorted by metric and then by ID; see Stream.
	OnClose  func()  // May be nil.
}

// NewList returns those of the named series that are in the request's shard. Ref.Row is the index into names.
func NewList(req Request, names []Name, loader Loader) (*List, error) {
	l := &List{}
	if len(names) == 0 {
		return l, nil
	}
	table := &NameTable{Names: names, HAReplicas: make([]string, len(names)), Loader: loader}
	refs := l.identify(req, table)
	if len(l.Info.Metrics) > 1 && !req.IgnoreMetric {
		slices.SortFunc(refs, func(a, b Ref) int {
			return cmp.Or(strings.Compare(names[a.Row].Metric, names[b.Row].Metric), compareRefs(a, b))
		})
	} else {
		sortByID(refs)
	}

	l.Batches = table.Batches(refs, req.Identity)
	l.Info.Series = len(refs)
	l.Info.Rows = int64(len(refs)) * estimateSamples(req.Start, req.End)
	if len(refs) == 0 || req.LabelsOnly {
		return l, nil
	}

	largest := slices.MaxFunc(l.Batches, func(a, b Batch) int { return len(a.Refs) - len(b.Refs) })
	l.Info.Quantiles = Quantiles(largest.Refs)
	var err error
	if l.Info.Histograms, err = findHistograms(req, l.Batches); err != nil {
		return nil, err
	}
	l.Info.Occupied, err = findOccupied(req.Probe, loader, refs)
	return l, err
}

func compareRefs(a, b Ref) int {
	if a.ID != b.ID {
		return a.ID.Compare(b.ID)
	}
	return cmp.Compare(a.Row, b.Row)
}

// sortByID sorts refs as compareRefs does. Using that directly would take a tenth of an instant query's time, so it
// first sorts plain integers: the high bits of each ID, followed by its index in refs.
func sortByID(refs []Ref) {
	indexMask := uint64(1)<<bits.Len(uint(len(refs))) - 1
	prefix := func(r Ref) uint64 { return r.ID.Locality &^ indexMask }
	keys := make([]uint64, len(refs))
	for i, r := range refs {
		keys[i] = prefix(r) | uint64(i)
	}
	slices.Sort(keys)

	// The low bits of keys[i] now say which ref belongs at i. Move the refs in place, along each cycle of that
	// permutation: for [2 0 1], set refs[0] aside, move 2 to 0 and 1 to 2, and put it at 1. A key that points to its own
	// position is done.
	for start := range refs {
		displaced := refs[start]
		at := start
		for from := int(keys[at] & indexMask); from != start; from = int(keys[at] & indexMask) {
			refs[at] = refs[from]
			keys[at] = uint64(at)
			at = from
		}
		refs[at] = displaced
		keys[at] = uint64(at)
	}

	// Refs with the same high bits are still in their original order.
	for run := range Runs(refs, prefix) {
		slices.SortFunc(run, compareRefs)
	}
}

// identify returns the series of table that are in the shard. It records their metrics, label names and HA replicas.
func (l *List) identify(req Request, table *NameTable) []Ref {
	identifier := NewIdentifier(req.Identity, "")
	refs := make([]Ref, 0, len(table.Names))
	metrics := map[string]bool{}
	nameLists := map[unique.Handle[string]]bool{}
	// Consecutive series usually have the same metric and label names, so comparing them saves most map writes.
	var previous *identified
	var previousMetric string
	for row, name := range table.Names {
		known := identifier.identify(name)
		if !req.Shard.Contains(known.id) {
			continue
		}
		refs = append(refs, Ref{ID: known.id, Row: uint32(row), hasNode: known.hasNode})
		table.HAReplicas[row] = known.haReplica
		if previous == nil || name.Metric != previousMetric {
			metrics[name.Metric] = true
		}
		if previous == nil || known.names != previous.names {
			nameLists[known.names] = true
		}
		l.Replicas = AddHAReplica(l.Replicas, known.haReplica)
		previous = known
		previousMetric = name.Metric
	}

	l.Info.Metrics = slices.Sorted(maps.Keys(metrics))
	for list := range nameLists {
		names := strings.Split(list.Value(), "\xff") // The last element is empty.
		l.Info.Labels = append(l.Info.Labels, names[:len(names)-1]...)
	}
	l.Info.Labels = Union(l.Info.Labels)
	return refs
}

// AddHAReplica adds a replica to a result of Selection.HAReplicas, which holds at most two distinct ones.
// Two are enough to tell one replica from several.
func AddHAReplica(distinct []string, replica string) []string {
	if len(distinct) < 2 && !slices.Contains(distinct, replica) {
		return append(distinct, replica)
	}
	return distinct
}

// estimateSamples assumes the default scrape interval, and a series that spans at most a few days.
func estimateSamples(mint, maxt int64) int64 {
	const (
		intervalMillis = 60_000
		maxSamples     = 1 << 12
	)
	// Dividing first keeps an unbounded time range from overflowing.
	return min(1+maxt/intervalMillis-mint/intervalMillis, maxSamples)
}

// findHistograms reports whether the first series of any batch has native histograms. It does not check the others,
// because loading chunks is cheaper right before they are decoded. A miss is not silent: reading such a series as
// floats returns samples.ErrHistograms; see Summary.Histograms.
func findHistograms(req Request, batches []Batch) (bool, error) {
	for _, b := range batches {
		chunks, err := b.Table.AppendChunks(nil, b.Refs[0], req.Start, req.End)
		if err != nil || replicas.Merge(chunks, req.Start, req.End).HasHistograms() {
			return true, err
		}
	}
	return false, nil
}

// findOccupied returns those of the sorted ranges in which any series has a sample.
func findOccupied(ranges []block.TimeRange, loader Loader, refs []Ref) (occupied []block.TimeRange, err error) {
	var chunks []replicas.Chunk
	var it chunkenc.Iterator
	ranges = slices.Clone(ranges) // Each range moves to occupied as soon as one series has a sample in it.
	for _, ref := range refs {
		if len(ranges) == 0 {
			break
		}
		mint, maxt := ranges[0].From, ranges[len(ranges)-1].MaxTime()
		chunks, err = loader.AppendChunks(chunks[:0], ref, mint, maxt)
		if err != nil {
			return nil, err
		}
		it = replicas.Merge(chunks, mint, maxt).Iterator(it)
		ranges = slices.DeleteFunc(ranges, func(r block.TimeRange) bool {
			found := it.Seek(r.From) != chunkenc.ValNone && it.AtT() < r.To
			if found {
				occupied = append(occupied, r)
			}
			return found
		})
		if it.Err() != nil {
			return nil, it.Err()
		}
	}
	return occupied, nil
}

// Summary implements Selection.
func (l *List) Summary() Summary { return l.Info }

// HasLabel implements Selection.
func (l *List) HasLabel(name string) bool { return slices.Contains(l.Info.Labels, name) }

// HAReplicas implements Selection.
func (l *List) HAReplicas() []string { return l.Replicas }

// Streams implements Selection.
func (l *List) Streams(ctx context.Context, ids IDRange) []Stream {
	rest := l.Batches
	return []Stream{func() (*Batch, error) {
		for len(rest) > 0 && ctx.Err() == nil {
			b := rest[0]
			rest = rest[1:]
			b.Refs = ids.Clip(b.Refs)
			if len(b.Refs) > 0 {
				return &b, nil
			}
		}
		return nil, ctx.Err()
	}}
}

// Status implements Selection.
func (l *List) Status() (annotations.Annotations, error) { return nil, nil }

// Close implements Selection.
func (l *List) Close() {
	if l.OnClose != nil {
		l.OnClose()
	}
}
