package scan

import (
	"context"
	"sync"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/tsdb/chunkenc"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/replicas"
	"github.com/varvedb/varve/blocks/samples"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/budget"
)

// Columns is the source.Table of one metric in one data file. Besides chunks, it offers the file's columns, which is
// the only way to read aggregates and the fastest way to read raw samples.
type Columns struct {
	Fragment // A copy, so the reader may set its Factor.

	labels *pinnedLabels
	ctx    context.Context
	req    *source.Request

	cursor   *Cursor // Nil while closed.
	uses     int     // Calls to Open.
	reserved int64   // For cursor, in bytes.
}

// measureInterval is the number of series after which the buffers of a cursor are measured again.
const measureInterval = 64

// Open returns the table's cursor, which stays open until the next call to Close.
func (c *Columns) Open() (*Cursor, error) {
	if c.cursor == nil {
		c.cursor = c.Cursor(c.ctx)
	}
	c.uses++
	if c.uses%measureInterval != 0 {
		return c.cursor, nil
	}
	growth := max(0, c.cursor.MemorySize()-c.reserved)
	if err := budget.FromContext(c.ctx).Reserve(growth); err != nil {
		return nil, err
	}
	c.reserved += growth
	return c.cursor, nil
}

// Close frees the buffers of the cursor. The table remains usable.
func (c *Columns) Close() {
	if c.cursor != nil {
		c.cursor.Close()
		budget.FromContext(c.ctx).Release(c.reserved)
		c.cursor = nil
		c.reserved = 0
	}
}

// Get implements source.Table.
func (c *Columns) Get(row uint32, name string) string {
	if name == model.MetricNameLabel {
		return c.Metric
	}
	return c.labels.get(row, name)
}

// Append implements source.Table.
func (c *Columns) Append(dst []labels.Label, row uint32) []labels.Label {
	if sets := c.labels.all(row); sets != nil {
		for name, value := range sets.All(row) {
			dst = append(dst, labels.Label{Name: name, Value: value})
		}
	}
	return dst
}

// HAReplica implements source.Table.
func (c *Columns) HAReplica(row uint32) string { return c.labels.HAReplica(row) }

// AppendChunks implements source.Loader for a raw block. It does not apply tombstones.
func (c *Columns) AppendChunks(dst []replicas.Chunk, ref source.Ref, mint, maxt int64) ([]replicas.Chunk, error) {
	if tr := c.scanRange.TimeRange; tr.To <= mint || tr.From > maxt {
		return dst, nil
	}
	return append(dst, c.chunk(ref, c.req.Start, c.req.End)), nil
}

// chunk returns the raw samples of ref in [mint, maxt], which are decoded whenever they are read.
func (c *Columns) chunk(ref source.Ref, mint, maxt int64) replicas.Chunk {
	mint, maxt = c.Bounds(mint, maxt)
	rows := &rawRows{table: c, ref: ref, mint: mint, maxt: maxt}
	stored := replicas.Stored{Since: c.manifest.OldestTime(), Quorum: c.manifest.Quorum()}
	return replicas.Chunk{Samples: rows, MinTime: mint, MaxTime: maxt, Weight: 1, Stored: stored}
}

// HasAggregatedSample reports whether the rows of a downsampled block stand for a sample in [mint, maxt] (Unix ms).
// It needs plan.ExtentColumns, which the planner adds when aliases are merged. Only files of aggregates have those. Any
// other file, such as one of distributions, reports false if the scan also reads aggregates, which leaves the answer to
// their file. If the scan reads none, having rows counts as having a sample.
func (c *Columns) HasAggregatedSample(ref source.Ref, mint, maxt int64) (bool, error) {
	if c.RowType != encoding.AggregateRows {
		return len(c.scanRange.Columns) == 0, nil
	}
	cursor, err := c.Open()
	if err != nil {
		return false, err
	}
	first, last, err := cursor.extent(ref, block.Inclusive(mint, maxt))
	return first <= last, err
}

// rawRows holds the rows of a series in a raw data file. It implements samples.Reader.
type rawRows struct {
	table      *Columns
	ref        source.Ref
	mint, maxt int64
}

func (r *rawRows) HasHistograms() bool { return r.table.Scale == encoding.ChunkScale }

func (r *rawRows) AppendFloats(dst *samples.Floats, mint, maxt int64, limit int) error {
	mint, maxt = max(mint, r.mint), min(maxt, r.maxt)
	if r.HasHistograms() {
		return samples.AppendByIterator(dst, r, mint, maxt, limit)
	}
	cursor, err := r.table.Open()
	if err != nil {
		return err
	}
	ref := r.ref
	// Inside lets the cursor skip clipping. It was decided for the lookup's whole range, so a narrower read clears it.
	ref.Inside = ref.Inside && mint == r.mint && maxt == r.maxt
	return cursor.floats(ref, mint, maxt, dst)
}

func (r *rawRows) Iterator(it chunkenc.Iterator) chunkenc.Iterator {
	if r.HasHistograms() {
		histograms, err := r.table.histograms(r.table.ctx, r.ref)
		if err != nil {
			return samples.ErrIterator(err)
		}
		return replicas.Merge(histograms, r.mint, r.maxt).Iterator(it)
	}
	floats, ok := it.(*samples.Iterator)
	if !ok {
		floats = &samples.Iterator{}
	}
	floats.Truncate(0)
	floats.Rewind()
	if err := r.AppendFloats(&floats.Floats, r.mint, r.maxt, samples.All); err != nil {
		return samples.ErrIterator(err)
	}
	return floats
}

// pinnedLabels loads the labels of a block on first use, and keeps them until the query ends, because a query
// alternates between blocks, which would thrash the Reader's cache. Its functions return nil after an error.
type pinnedLabels struct {
	table      *SeriesTable
	groups     []func() *encoding.LabelSets // By row group.
	used       []pinnedColumn
	haReplicas func() haReplicas
}

type pinnedColumn struct {
	name string
	load func() *encoding.LabelColumn
}

func (s *selection) pinLabels(table *SeriesTable) *pinnedLabels {
	p := &pinnedLabels{table: table}
	// LastIDs has one element per row group.
	for group := range table.LastIDs() {
		p.groups = append(p.groups, pin(s, func() (*encoding.LabelSets, error) { return table.labelSets(s.ctx, group) }))
	}
	p.haReplicas = pin(s, func() (haReplicas, error) { return table.haReplicas(s.ctx, s.req.ReplicaLabels) })
	for _, name := range s.req.UsedLabels {
		if table.Has(name) {
			load := pin(s, func() (*encoding.LabelColumn, error) { return table.Column(s.ctx, name) })
			p.used = append(p.used, pinnedColumn{name: name, load: load})
		}
	}
	return p
}

// pin returns a function that loads labels once. If that fails, it returns nil and the scan fails. The bytes beyond
// the Reader's cache size count against the query's budget.
func pin[T interface{ MemorySize() int64 }](s *selection, load func() (T, error)) func() T {
	return sync.OnceValue(func() (none T) {
		loaded, err := load()
		if err != nil {
			s.fail(err)
			return none
		}
		if size := loaded.MemorySize(); s.labelBytes.Add(size) > s.reader.cacheSize {
			if err := s.budget.Reserve(size); err != nil {
				s.fail(err)
				return none
			}
		}
		return loaded
	})
}

// all returns the label sets that include a row.
func (p *pinnedLabels) all(row uint32) *encoding.LabelSets { return p.groups[p.table.Group(row)]() }

// get returns a label of a row. Labels that the request has announced come from their own columns, which are much
// smaller than the label sets.
func (p *pinnedLabels) get(row uint32, name string) string {
	for i := range p.used {
		if p.used[i].name == name {
			if c := p.used[i].load(); c != nil {
				return c.Value(row)
			}
			return ""
		}
	}
	if !p.table.Has(name) || p.all(row) == nil {
		return ""
	}
	for other, value := range p.all(row).All(row) {
		if other == name {
			return value
		}
	}
	return ""
}

func (p *pinnedLabels) HAReplica(row uint32) string {
	if byRow := p.haReplicas(); len(byRow) > 0 {
		return byRow[min(int(row), len(byRow)-1)] // A single entry stands for all rows.
	}
	return ""
}
