package scan

import (
	"context"
	"slices"

	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/replicas"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/mapped"
)

// MetricReader reads the raw samples of one block, one metric at a time, for jobs that copy it. Unlike Blocks, it
// applies the block's tombstones and keeps the stored order. It is not safe for concurrent use.
type MetricReader struct {
	// Space, if set before Select, holds the list of the selected series.
	Space *mapped.Space

	reader     *Reader
	tenant     string
	block      *block.Manifest
	mint, maxt int64

	labels labelGroup
	tables []*Columns
	rows   []seriesRows // Sorted by ID.
	ends   []uint32     // The index in rows at which each series ends.
}

// seriesRows locates the rows of a series in one file.
type seriesRows struct {
	table int // Index into MetricReader.tables.
	source.Ref
}

// Metrics returns a MetricReader for the samples of m in [mint, maxt], in Unix milliseconds.
func (r *Reader) Metrics(tenant string, m *block.Manifest, mint, maxt int64) *MetricReader {
	return &MetricReader{reader: r, tenant: tenant, block: m, mint: mint, maxt: maxt}
}

// Select switches to the series of a metric that satisfy matchers. It does not load their labels, which are slower to
// read than the samples.
func (r *MetricReader) Select(ctx context.Context, metric string, matchers ...*labels.Matcher) error {
	matchers = append(block.MetricSelector(metric), matchers...)
	ranges := FullRanges([]*block.Manifest{r.block})
	const prefetch = true
	fragments, err := r.reader.UnlistedFragments(ctx, r.tenant, matchers, ranges, r.mint, r.maxt, prefetch)
	if err != nil {
		return err
	}

	tables := make([]*Columns, len(fragments))
	for i, frag := range fragments {
		// These tables have no labels or request, so they cannot serve as a source.Table.
		tables[i] = &Columns{Fragment: *frag, ctx: ctx}
		r.passCursor(tables[i])
	}

	// Close the previous tables only now that passCursor has taken the cursors that are still useful.
	r.Close()
	r.tables = tables

	for i, frag := range fragments {
		err := frag.EachPart(ctx, func(refs []source.Ref) error {
			for _, ref := range refs {
				r.rows = mapped.Append(r.Space, r.rows, seriesRows{table: i, Ref: ref})
			}
			return nil
		})
		if err != nil {
			return err
		}
	}
	// A file stores values at one scale (number of decimal places), so a series whose values differ in that can be in
	// several files. Runs groups its rows from all of them.
	slices.SortStableFunc(r.rows, func(a, b seriesRows) int { return a.ID.Compare(b.ID) })
	end := 0
	for run := range source.Runs(r.rows, func(r seriesRows) encoding.ID { return r.ID }) {
		end += len(run)
		r.ends = mapped.Append(r.Space, r.ends, uint32(end))
	}
	return nil
}

// passCursor hands the open cursor of a file to its next table. Thousands of small metrics can share a page, which
// would otherwise be decoded again for each of them.
func (r *MetricReader) passCursor(next *Columns) {
	for _, prev := range r.tables {
		if prev.cursor != nil && prev.File == next.File && prev.ctx == next.ctx {
			next.cursor = prev.cursor
			prev.cursor = nil
			next.cursor.frag = &next.Fragment
			next.reserved = prev.reserved
		}
	}
}

// Close releases the buffers for reuse. Calling it is optional.
func (r *MetricReader) Close() {
	for _, t := range r.tables {
		t.Close()
	}
	r.tables = nil
	r.rows = r.rows[:0]
	r.ends = r.ends[:0]
}

// Len returns the number of selected series.
func (r *MetricReader) Len() int { return len(r.ends) }

// series returns the rows of series i in each of its files.
func (r *MetricReader) series(i int) []seriesRows {
	if i == 0 {
		return r.rows[:r.ends[0]]
	}
	return r.rows[r.ends[i-1]:r.ends[i]]
}

// At returns the ID and series table row of series i.
func (r *MetricReader) At(i int) (encoding.ID, uint32) {
	first := r.series(i)[0]
	return first.ID, first.Row
}

// Labels returns the labels of series i. It is fastest if the series are read in order.
func (r *MetricReader) Labels(i int) (labels.Labels, error) {
	first := r.series(i)[0]
	table := r.tables[first.table]
	return r.labels.get(table.ctx, &table.Fragment, first.Row)
}

// labelGroup keeps the label sets of the row group that was read last, because the Reader's cache may evict them.
type labelGroup struct {
	key     cacheKey
	sets    *encoding.LabelSets
	builder labels.ScratchBuilder // Its symbol table retains every string, so each row group gets a new one.
}

func (g *labelGroup) get(ctx context.Context, frag *Fragment, row uint32) (labels.Labels, error) {
	if key := (cacheKey{object: frag.Table.object, index: frag.Table.Group(row)}); key != g.key {
		sets, err := frag.Table.labelSets(ctx, key.index)
		if err != nil {
			return labels.EmptyLabels(), err
		}
		*g = labelGroup{key: key, sets: sets, builder: labels.NewScratchBuilder(0)}
	}
	return g.sets.Labels(&g.builder, frag.Metric, row), nil
}

// Chunks returns the samples of series i, which are valid until the next call to Select.
func (r *MetricReader) Chunks(i int) (chunks []replicas.Chunk) {
	for _, rows := range r.series(i) {
		chunks = append(chunks, r.tables[rows.table].chunk(rows.Ref, r.mint, r.maxt))
	}
	first := r.series(i)[0]
	// Tombstones go by labels, so the masked ranges are the same in all files of the series.
	source.Mask(chunks, r.tables[first.table].MaskedRanges(first.Row))
	return chunks
}

// Samples replaces dst with the float samples of series i, keeping decimals where possible.
// The series must have no native histograms, whose files lack a value column. Use Chunks for those.
func (r *MetricReader) Samples(i int, dst *downsample.Samples) error {
	*dst = downsample.Samples{Times: dst.Times[:0], Values: dst.Values[:0]}
	for _, rows := range r.series(i) {
		table := r.tables[rows.table]
		cursor, err := table.Open()
		if err != nil {
			return err
		}
		start := len(dst.Values)
		if dst.Times, dst.Values, err = cursor.Samples(rows.Ref, r.mint, r.maxt, dst.Times, dst.Values); err != nil {
			return err
		}
		columns := [][]int64{dst.Times, dst.Values}
		table.dropMasked(rows.Row, start, columns)
		dst.Times, dst.Values = columns[0], columns[1]
		// The files of a series can interleave in time. MergeTail restores the order and converts to a common scale.
		dst.MergeTail(start, table.Scale)
	}
	return nil
}
