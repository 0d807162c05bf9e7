package scan

import (
	"cmp"
	"context"
	"slices"

	"github.com/prometheus/prometheus/tsdb/chunks"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/encoding"
)

// MetricSeries gives indexed access to one metric's series in one block. It is valid until its Querier selects
// another metric or is closed.
type MetricSeries struct{ sel *selection }

// SelectMetric returns a metric's series in the order of the block's series table. It does not load their labels, which
// are slower to read than the samples. The querier must have exactly one block.
func (q *Querier) SelectMetric(ctx context.Context, metric string) (*MetricSeries, error) {
	s := &selection{ctx: ctx, mint: q.mint, maxt: q.maxt, pos: -1}
	ranges, err := s.find(q, block.MetricSelector(metric), true)
	if err != nil {
		return nil, err
	}
	slices.SortStableFunc(ranges, func(a, b RowRange) int { return cmp.Compare(a.Row, b.Row) })
	s.group(ranges, func(a, b RowRange) bool { return a.Row == b.Row })
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.metric != nil {
		s.inheritCursors(q.metric)
		q.metric.close()
	}
	q.metric = s
	return &MetricSeries{s}, nil
}

// inheritCursors takes over the cursors of files that both selections read. Thousands of small metrics can share a
// page, which would otherwise be decoded again for each of them.
func (s *selection) inheritCursors(prev *selection) {
	for i, c := range prev.cursors {
		if c == nil || c.ctx != s.ctx {
			continue
		}
		if k := slices.IndexFunc(s.sources, func(src *Source) bool { return src.File == c.src.File }); k >= 0 {
			c.src, s.cursors[k], prev.cursors[i] = s.sources[k], c, nil
			s.openCursors++
		}
	}
}

// Len returns the number of series.
func (m *MetricSeries) Len() int { return len(m.sel.series) }

// At returns the ID and series table row of series i.
func (m *MetricSeries) At(i int) (encoding.ID, uint32) {
	first := &m.sel.series[i].ranges[0]
	return first.ID, first.Row
}

// HasHistograms reports whether any series contains native histograms.
func (m *MetricSeries) HasHistograms() bool {
	return slices.ContainsFunc(m.sel.sources, func(s *Source) bool { return s.Scale == encoding.ChunkScale })
}

// Chunk returns series i as one lazily decoded chunk. Its Ref is not a reference but a weight; see selection.metas.
func (m *MetricSeries) Chunk(i int) chunks.Meta { return m.sel.metas(m.sel.series[i])[0] }

// Samples replaces dst with the float samples of series i, applying tombstones and keeping decimals where possible.
func (m *MetricSeries) Samples(i int, dst *downsample.Samples) (err error) {
	s := m.sel
	*dst = downsample.Samples{Times: dst.Times[:0], Values: dst.Values[:0]}
	for _, rr := range s.series[i].ranges {
		start := len(dst.Values)
		dst.Times, dst.Values, err = s.cursor(rr.Source).Samples(rr, s.mint, s.maxt, dst.Times, dst.Values)
		if err != nil {
			return err
		}
		cols := [][]int64{dst.Times, dst.Values}
		s.sources[rr.Source].dropMasked(rr.Row, start, cols)
		dst.Times, dst.Values = cols[0], cols[1]
		dst.MergeTail(start, s.sources[rr.Source].Scale)
	}
	return nil
}
