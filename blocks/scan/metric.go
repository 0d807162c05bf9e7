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
)

// MetricReader reads the raw samples of one block, one metric at a time, for jobs that copy it. Unlike Blocks, it
// applies the block's tombstones and keeps the stored order. It is not safe for concurrent use.
type MetricReader struct {
	reader     *Reader
	tenant     string
	block      *block.Manifest
	mint, maxt int64

	labels pinnedGroups
	tables []*Columns
	series [][]seriesRows // Sorted by ID.
}

// seriesRows locates the rows of a series in one file.
type seriesRows struct {
	table *Columns
	source.Ref
}

// Metrics returns a MetricReader for the samples of m in [mint, maxt], in Unix milliseconds.
func (r *Reader) Metrics(tenant string, m *block.Manifest, mint, maxt int64) *MetricReader {
	return &MetricReader{
		reader: r, tenant: tenant, block: m, mint: mint, maxt: maxt, labels: pinnedGroups{},
	}
}

// Select switches to the series of a metric that satisfy matchers. It does not load their labels, which are slower to
// read than the samples.
func (r *MetricReader) Select(ctx context.Context, metric string, matchers ...*labels.Matcher) error {
	matchers = append(block.MetricSelector(metric), matchers...)
	ranges := FullRanges([]*block.Manifest{r.block})
	// There is no memory budget, and the pages are prefetched.
	fragments, err := r.reader.Fragments(ctx, nil, r.tenant, matchers, ranges, r.mint, r.maxt, true)
	if err != nil {
		return err
	}

	tables := make([]*Columns, len(fragments))
	var all []seriesRows
	for i, frag := range fragments {
		// These tables have no labels or request, so they cannot serve as a source.Table.
		tables[i] = &Columns{Fragment: *frag, ctx: ctx}
		r.passCursor(tables[i])
		for _, ref := range frag.Series {
			all = append(all, seriesRows{table: tables[i], Ref: ref})
		}
	}

	// Close the previous tables only now that passCursor has taken the cursors that are still useful.
	r.Close()
	r.tables = tables
	// A file stores values at one scale (number of decimal places), so a series whose values differ in that can be in
	// several files. Runs groups its rows from all of them.
	slices.SortStableFunc(all, func(a, b seriesRows) int { return a.ID.Compare(b.ID) })
	r.series = slices.AppendSeq(r.series, source.Runs(all, func(r seriesRows) encoding.ID { return r.ID }))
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
	r.series = r.series[:0]
}

// Len returns the number of selected series.
func (r *MetricReader) Len() int { return len(r.series) }

// At returns the ID and series table row of series i.
func (r *MetricReader) At(i int) (encoding.ID, uint32) { return r.series[i][0].ID, r.series[i][0].Row }

// Labels returns the labels of series i.
func (r *MetricReader) Labels(i int, builder *labels.ScratchBuilder) (labels.Labels, error) {
	first := r.series[i][0]
	return r.labels.get(first.table.ctx, &first.table.Fragment, first.Row, builder)
}

// pinnedGroups keeps the label sets of each row group that has been read, because the Reader's cache may evict them.
type pinnedGroups map[cacheKey]*encoding.LabelSets

func (p pinnedGroups) get(
	ctx context.Context, frag *Fragment, row uint32, builder *labels.ScratchBuilder,
) (labels.Labels, error) {
	key := cacheKey{object: frag.Table.object, index: frag.Table.Group(row)}
	sets := p[key]
	if sets == nil {
		var err error
		if sets, err = frag.Table.labelSets(ctx, key.index); err != nil {
			return labels.EmptyLabels(), err
		}
		p[key] = sets
	}
	return sets.Labels(builder, frag.Metric, row), nil
}

// Chunks returns the samples of series i, which are valid until the next call to Select.
func (r *MetricReader) Chunks(i int) (chunks []replicas.Chunk) {
	for _, rows := range r.series[i] {
		chunks = append(chunks, rows.table.chunk(rows.Ref, r.mint, r.maxt))
	}
	first := r.series[i][0]
	// Tombstones go by labels, so the masked ranges are the same in all files of the series.
	source.Mask(chunks, first.table.MaskedRanges(first.Row))
	return chunks
}

// Samples replaces dst with the float samples of series i, keeping decimals where possible.
// The series must have no native histograms, whose files lack a value column. Use Chunks for those.
func (r *MetricReader) Samples(i int, dst *downsample.Samples) error {
	*dst = downsample.Samples{Times: dst.Times[:0], Values: dst.Values[:0]}
	for _, rows := range r.series[i] {
		cursor, err := rows.table.Open()
		if err != nil {
			return err
		}
		start := len(dst.Values)
		if dst.Times, dst.Values, err = cursor.Samples(rows.Ref, r.mint, r.maxt, dst.Times, dst.Values); err != nil {
			return err
		}
		columns := [][]int64{dst.Times, dst.Values}
		rows.table.dropMasked(rows.Row, start, columns)
		dst.Times, dst.Values = columns[0], columns[1]
		// The files of a series can interleave in time. MergeTail restores the order and converts to a common scale.
		dst.MergeTail(start, rows.table.Scale)
	}
	return nil
}
