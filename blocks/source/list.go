package source

import (
	"context"
	"slices"
	"sort"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/replicas"
)

// NameTable is a Table whose labels are in memory.
type NameTable struct {
	Names
	Loader
}

// Names provides the labels of a NameTable. It is safe for concurrent use.
type Names interface {
	Name(row uint32) Name
	// Get and HAReplica are those of Table.
	Get(row uint32, name string) string
	HAReplica(row uint32) string
}

// Append implements Table.
func (t *NameTable) Append(dst []labels.Label, row uint32) []labels.Label {
	return t.Name(row).Set.Append(dst)
}

// Batches divides refs, which are sorted by metric and then by ID, into one batch per metric.
func (t *NameTable) Batches(refs []Ref, identity Identity) (batches []Batch) {
	for len(refs) > 0 {
		b := Batch{Table: t}
		n := len(refs)
		if !identity.IgnoreMetric {
			b.Metric = t.Name(refs[0].Row).Metric
			n = sort.Search(n, func(i int) bool { return t.Name(refs[i].Row).Metric > b.Metric })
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
	run := Run{Order: NewIdentifier(req.Identity, "").Order(len(names), func(i int) Name { return names[i] })}
	for position := range run.Order.InShards(&req) {
		run.Selected = append(run.Selected, position)
	}
	var c Combination
	c.Combine([]Run{run}, req.Identity, 0)
	return c.List(req, &NameTable{Names: orderedNames{run.Order, names}, Loader: loader})
}

// orderedNames implements Names for a single run.
type orderedNames struct {
	*Order
	names []Name
}

func (o orderedNames) Name(row uint32) Name { return o.names[row] }

func (o orderedNames) Get(row uint32, name string) string { return o.names[row].Get(name) }

// List returns the series as the selection of a request. It is valid until c changes.
func (c *Combination) List(req Request, table *NameTable) (*List, error) {
	l, refs := &List{}, c.Refs
	c.describe(l)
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
	l.Info.Occupied, err = findOccupied(req.Probe, table, refs)
	return l, err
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
