package querier

import (
	"cmp"
	"context"
	"errors"
	"time"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/util/stats"

	"github.com/varvedb/varve/blocks/samples"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/querystats"
	"github.com/varvedb/varve/querier/exec"
)

// fallback implements exec.Env.Fallback: it evaluates a node with Prometheus' engine, within the query's memory budget.
func (o *scanOpener) fallback(ctx context.Context, call exec.EngineCall) *promql.Result {
	q := o.q
	if call.Reason != "" {
		q.e.stores.metrics.fallbacks.WithLabelValues(call.Reason).Inc()
	}

	var selectors storage.Queryable = &storage.MockQueryable{MockQuerier: storage.NoopQuerier()}
	if call.ReadsStorage {
		// foreign returns the storage that the caller has supplied or wrapped, or nil for the querier's own.
		selectors = q.foreign(o.usages.Of)
		if selectors == nil {
			selectors = queryable{stores: q.stores, usage: o.usages.Of}
		}
	}
	node := q.parsed
	node.Expr = call.Expr
	node.Start, node.End = time.UnixMilli(call.Steps.Start), time.UnixMilli(call.Steps.End)
	node.Interval = time.Duration(call.Steps.Step) * time.Millisecond
	// The engine takes a statement with a single time and no step for an instant query.
	if call.Steps.Start == call.Steps.End {
		node.Interval = 0
	}
	meter := &engineMeter{
		Queryable: selectors, call: call, lookback: q.statement.LookbackDelta, budget: budget.FromContext(ctx),
	}
	defer meter.release()
	evaluation, statement, err := q.e.newPrometheusQuery(ctx, meter, node)
	if err != nil {
		return &promql.Result{Err: err}
	}
	meter.samples = evaluation.Stats().Samples

	// Reserve for the steps of subqueries up front, so that one such as [1y:1ms] fails before the engine allocates
	// them.
	stepBytes := subqueryBytes(statement)
	if err := meter.budget.Reserve(stepBytes); err != nil {
		return &promql.Result{Err: err}
	}
	defer meter.budget.Release(stepBytes)
	result := evaluation.Exec(ctx) // The query is not closed, because that would recycle the result.
	if call.ReadsStorage {
		querystats.FromContext(ctx).Samples.Add(max(0, meter.samples.SamplesRead-call.InputSamples))
	}
	// The engine's sample limit stands in for the memory limit, so report the limit that the operator can change.
	_, tooManySamples := errors.AsType[promql.ErrTooManySamples](result.Err)
	if tooManySamples && meter.budget != nil {
		result.Err = meter.budget.Exceeded()
	}
	return result
}

// engineSampleBytes is the memory of a sample in Prometheus' engine, including the spare capacity of its slice.
const engineSampleBytes = 3 * sampleBytes / 2

// engineMeter is the storage of one evaluation by Prometheus' engine, which does not know about budgets. Whenever the
// engine starts on another series, the meter reserves memory for the samples that the engine holds. The engine's own
// sample limit bounds what a single series can add. Only the engine's goroutine may use the meter.
type engineMeter struct {
	storage.Queryable
	call     exec.EngineCall
	lookback time.Duration
	budget   *budget.Budget
	samples  *stats.QuerySamples // of the evaluation

	// selected is the number of steps of the series that instant selectors have read. The engine counts those samples
	// only after the last series.
	selected int64
	reserved int64 // bytes
}

// update reserves memory for what the engine holds now.
func (m *engineMeter) update() error {
	// The executor has reserved memory for the inputs.
	held := max(m.selected, int64(m.samples.PeakSamples)-m.call.InputSamples)
	missing := held*engineSampleBytes - m.reserved
	if missing <= 0 {
		return nil
	}
	if err := m.budget.Reserve(missing); err != nil {
		return err
	}
	m.reserved += missing
	return nil
}

func (m *engineMeter) release() { m.budget.Release(m.reserved) }

func (m *engineMeter) Querier(mint, maxt int64) (storage.Querier, error) {
	q, err := m.Queryable.Querier(mint, maxt)
	return meteredQuerier{Querier: q, meter: m}, err
}

type meteredQuerier struct {
	storage.Querier
	meter *engineMeter
}

func (q meteredQuerier) Select(
	ctx context.Context, sorted bool, hints *storage.SelectHints, matchers ...*labels.Matcher,
) storage.SeriesSet {
	if len(matchers) == 0 { // The selector stands for an input, and already has its series.
		return storage.EmptySeriesSet()
	}
	set := &meteredSet{ctx: ctx, SeriesSet: q.Querier.Select(ctx, sorted, hints, matchers...), meter: q.meter}
	set.stats = querystats.FromContext(ctx)
	if hints != nil && hints.Range == 0 && hints.Step > 0 {
		firstStep := hints.Start + q.meter.lookback.Milliseconds() - 1
		set.steps = max(0, hints.End-firstStep)/hints.Step + 1
	}
	return set
}

type meteredSet struct {
	storage.SeriesSet
	ctx   context.Context
	meter *engineMeter
	stats *querystats.Stats
	steps int64 // zero for a range selector or an instant query
}

func (s *meteredSet) At() storage.Series {
	s.stats.Series.Add(1)
	return meteredSeries{Series: s.SeriesSet.At(), set: s}
}

type meteredSeries struct {
	storage.Series
	set *meteredSet
}

func (s meteredSeries) Labels() labels.Labels {
	if s.set.meter.call.CarriesNames {
		return exec.CarryName(s.Series.Labels())
	}
	return s.Series.Labels()
}

func (s meteredSeries) Iterator(it chunkenc.Iterator) chunkenc.Iterator {
	if err := s.start(); err != nil {
		return samples.ErrIterator(err)
	}
	if previous, ok := it.(*meteredIterator); ok {
		it = previous.Iterator
	}
	return &meteredIterator{Iterator: s.Series.Iterator(it), set: s.set, largest: 1}
}

// start reserves memory for what the engine will make of the series.
func (s meteredSeries) start() error {
	m := s.set.meter
	if err := s.set.ctx.Err(); err != nil {
		return err
	}
	if m.call.ReserveSeries != nil {
		if err := m.call.ReserveSeries(s.Labels()); err != nil {
			return err
		}
	}
	m.selected += s.set.steps
	return m.update()
}

// meteredIterator counts the samples of one series as the engine does, which takes a histogram for its size in floats.
// It ends with an error once they exceed a limit.
type meteredIterator struct {
	chunkenc.Iterator
	set     *meteredSet
	read    int64
	largest int64 // The size of the largest sample so far.
	err     error
}

func (it *meteredIterator) Next() chunkenc.ValueType {
	it.read++
	if it.read > it.set.meter.call.MaxSeriesSamples {
		it.err = exec.ErrTooMuchWork
	}
	if it.err != nil {
		return chunkenc.ValNone
	}
	return it.Iterator.Next()
}

func (it *meteredIterator) Seek(t int64) chunkenc.ValueType {
	if it.err != nil {
		return chunkenc.ValNone
	}
	return it.Iterator.Seek(t)
}

func (it *meteredIterator) AtFloatHistogram(dst *histogram.FloatHistogram) (int64, *histogram.FloatHistogram) {
	t, h := it.Iterator.AtFloatHistogram(dst)
	it.countHistogram(h.Size())
	return t, h
}

func (it *meteredIterator) AtHistogram(dst *histogram.Histogram) (int64, *histogram.Histogram) {
	t, h := it.Iterator.AtHistogram(dst)
	it.countHistogram(8 * (len(h.PositiveBuckets) + len(h.NegativeBuckets)))
	return t, h
}

// countHistogram accounts for a histogram, of which an instant selector may make a copy at each step.
func (it *meteredIterator) countHistogram(bytes int) {
	size := int64(bytes / sampleBytes)
	it.read += size
	if size > it.largest && it.err == nil {
		it.set.meter.selected += it.set.steps * (size - it.largest)
		it.largest = size
		it.err = it.set.meter.update()
	}
}

func (it *meteredIterator) Err() error { return cmp.Or(it.err, it.Iterator.Err()) }
