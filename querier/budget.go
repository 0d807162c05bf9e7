package querier

import (
	"context"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/querystats"
)

// Budgeted wraps q for Prometheus' series, label, search and remote read handlers, which collect everything that they
// read from a storage.Querier and then encode it. It reserves that memory from the request's budget.
func Budgeted(q Queryable) Queryable { return budgetedQueryable{q} }

// Approximate memory per item of a response, in addition to its strings. It covers the handler's copy and its encoding.
const (
	responseValueBytes     = 48
	responseSeriesBytes    = 256
	responseLabelBytes     = 80 // in a remote read
	responseSampleBytes    = 112
	responseHistogramBytes = 512
)

type budgetedQueryable struct{ Queryable }

func (b budgetedQueryable) Querier(mint, maxt int64) (storage.Querier, error) {
	q, err := b.Queryable.Querier(mint, maxt)
	if err != nil {
		return nil, err
	}
	return budgetedQuerier{q}, nil
}

type budgetedQuerier struct{ storage.Querier }

func (q budgetedQuerier) LabelNames(
	ctx context.Context, hints *storage.LabelHints, matchers ...*labels.Matcher,
) ([]string, annotations.Annotations, error) {
	names, warnings, err := q.Querier.LabelNames(ctx, hints, matchers...)
	if err != nil {
		return nil, warnings, err
	}
	return names, warnings, reserveStrings(ctx, names)
}

func (q budgetedQuerier) LabelValues(
	ctx context.Context, name string, hints *storage.LabelHints, matchers ...*labels.Matcher,
) ([]string, annotations.Annotations, error) {
	values, warnings, err := q.Querier.LabelValues(ctx, name, hints, matchers...)
	if err != nil {
		return nil, warnings, err
	}
	return values, warnings, reserveStrings(ctx, values)
}

func reserveStrings(ctx context.Context, values []string) error {
	bytes := 0
	for _, v := range values {
		bytes += responseValueBytes + 3*len(v) // the value, the encoder's buffer, and its copy
	}
	return reserve(ctx, bytes)
}

func reserve(ctx context.Context, bytes int) error {
	if err := budget.FromContext(ctx).Reserve(int64(bytes)); err != nil {
		return iterationError(ctx, err)
	}
	return nil
}

func (q budgetedQuerier) Select(
	ctx context.Context, sorted bool, hints *storage.SelectHints, matchers ...*labels.Matcher,
) storage.SeriesSet {
	set := q.Querier.Select(ctx, sorted, hints, matchers...)
	return &budgetedSet{SeriesSet: set, ctx: ctx, stats: querystats.FromContext(ctx)}
}

type budgetedSet struct {
	storage.SeriesSet
	ctx   context.Context
	stats *querystats.Stats
	cur   storage.Series
	err   error
}

func (s *budgetedSet) Next() bool {
	if s.err != nil || !s.SeriesSet.Next() {
		return false
	}
	s.stats.Series.Add(1)
	inner := s.SeriesSet.At()
	ls := inner.Labels()
	s.cur = &storage.SeriesEntry{Lset: ls, SampleIteratorFn: func(chunkenc.Iterator) chunkenc.Iterator {
		return &budgetedIterator{Iterator: inner.Iterator(nil), set: s, pending: responseLabelBytes * ls.Len()}
	}}
	s.err = reserve(s.ctx, responseSeriesBytes+2*budget.LabelsSize(ls))
	return s.err == nil
}

func (s *budgetedSet) At() storage.Series { return s.cur }

func (s *budgetedSet) Err() error {
	if s.err != nil {
		return s.err
	}
	return s.SeriesSet.Err()
}

// budgetedIterator reserves memory for the samples that Next yields, in batches.
type budgetedIterator struct {
	chunkenc.Iterator
	set     *budgetedSet
	pending int // bytes that are not reserved yet
	samples int64
}

func (it *budgetedIterator) Next() chunkenc.ValueType {
	kind := it.Iterator.Next()
	if kind != chunkenc.ValNone {
		it.pending += responseSampleBytes
		it.samples++
	}
	if it.set.err == nil && (kind == chunkenc.ValNone || it.pending > 64<<10) {
		it.set.stats.Samples.Add(it.samples)
		if it.set.err = iterationError(it.set.ctx, nil); it.set.err == nil {
			it.set.err = reserve(it.set.ctx, it.pending)
		}
		it.pending, it.samples = 0, 0
	}
	if it.set.err != nil {
		return chunkenc.ValNone
	}
	return kind
}

func (it *budgetedIterator) AtHistogram(h *histogram.Histogram) (int64, *histogram.Histogram) {
	t, h := it.Iterator.AtHistogram(h)
	it.pending += responseHistogramBytes + 24*(len(h.PositiveBuckets)+len(h.NegativeBuckets))
	return t, h
}

func (it *budgetedIterator) AtFloatHistogram(h *histogram.FloatHistogram) (int64, *histogram.FloatHistogram) {
	t, h := it.Iterator.AtFloatHistogram(h)
	it.pending += responseHistogramBytes + 24*(len(h.PositiveBuckets)+len(h.NegativeBuckets))
	return t, h
}

func (it *budgetedIterator) Err() error {
	if it.set.err != nil {
		return it.set.err
	}
	return it.Iterator.Err()
}
