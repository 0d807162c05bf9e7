package querier

import (
	"cmp"
	"context"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"

	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/querystats"
)

// Budgeted is like Queryable, for Prometheus' series and remote read handlers, which collect every series that they
// read and then encode it. It reserves that memory from the request's budget.
func (q *Querier) Budgeted() Queryable { return queryable{stores: q.stores, budgeted: true} }

// Approximate memory per item of a response, in addition to its strings. It covers the handler's copy and its encoding.
const (
	responseValueBytes     = 48
	responseSeriesBytes    = 256
	responseLabelBytes     = 80 // in a remote read
	responseSampleBytes    = 112
	responseHistogramBytes = 512
	responseBucketBytes    = 24 // of a native histogram
)

// reservationBatchBytes is how much a budgetedIterator accumulates before it reserves it.
const reservationBatchBytes = 64 << 10

func reserve(ctx context.Context, bytes int) error {
	if err := budget.FromContext(ctx).Reserve(int64(bytes)); err != nil {
		return iterationError(ctx, err)
	}
	return nil
}

// budgetedSet reserves the memory that its series take in a response. It shares err with the iterators of those series,
// so the first failed reservation stops them all.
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
	// The labels count twice: once for the handler's copy, and once for their encoding.
	s.err = reserve(s.ctx, responseSeriesBytes+2*budget.LabelsSize(ls))
	return s.err == nil
}

func (s *budgetedSet) At() storage.Series { return s.cur }

func (s *budgetedSet) Err() error {
	return cmp.Or(s.err, s.SeriesSet.Err())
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
	batchIsComplete := kind == chunkenc.ValNone || it.pending > reservationBatchBytes
	if batchIsComplete && it.set.err == nil {
		it.set.err = it.flush()
	}
	if it.set.err != nil {
		return chunkenc.ValNone
	}
	return kind
}

// flush accounts for the current batch, and starts a new one. It also fails if the request has ended.
func (it *budgetedIterator) flush() error {
	it.set.stats.Samples.Add(it.samples)
	it.samples = 0
	bytes := it.pending
	it.pending = 0

	if err := iterationError(it.set.ctx, nil); err != nil {
		return err
	}
	return reserve(it.set.ctx, bytes)
}

// AtHistogram adds the size of the histogram, which is known only once it is decoded. A later Next reserves it.
func (it *budgetedIterator) AtHistogram(h *histogram.Histogram) (int64, *histogram.Histogram) {
	t, h := it.Iterator.AtHistogram(h)
	it.pending += responseHistogramBytes + responseBucketBytes*(len(h.PositiveBuckets)+len(h.NegativeBuckets))
	return t, h
}

func (it *budgetedIterator) AtFloatHistogram(h *histogram.FloatHistogram) (int64, *histogram.FloatHistogram) {
	t, h := it.Iterator.AtFloatHistogram(h)
	it.pending += responseHistogramBytes + responseBucketBytes*(len(h.PositiveBuckets)+len(h.NegativeBuckets))
	return t, h
}

func (it *budgetedIterator) Err() error {
	return cmp.Or(it.set.err, it.Iterator.Err())
}
