package querier

import (
	"cmp"
	"context"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/util/stats"

	"github.com/varvedb/varve/blocks/samples"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/querystats"
)

// engineSampleBytes is the memory of a sample in Prometheus' engine, including the spare capacity of its slice.
const engineSampleBytes = 3 * sampleBytes / 2

// engineMeter is the storage of one evaluation by Prometheus' engine, which does not know about budgets. Whenever the
// engine starts on another series, the meter reserves memory for the samples that the engine holds. The engine's own
// sample limit bounds what a single series can add. Only the engine's goroutine may use the meter.
type engineMeter struct {
	storage.Queryable
	budget  *budget.Budget
	samples *stats.QuerySamples // of the evaluation

	// selected is the number of steps of the series that instant selectors have read. The engine counts those samples
	// only after the last series.
	selected int64
	reserved int64 // bytes
}

// update reserves memory for what the engine holds now.
func (m *engineMeter) update() error {
	missing := max(m.selected, int64(m.samples.PeakSamples))*engineSampleBytes - m.reserved
	if missing <= 0 {
		return nil
	}
	err := m.budget.Reserve(missing)
	if err == nil {
		m.reserved += missing
	}
	return err
}

func (m *engineMeter) release() { m.budget.Release(m.reserved) }

func (m *engineMeter) Querier(mint, maxt int64) (storage.Querier, error) {
	q, err := m.Queryable.Querier(mint, maxt)
	return meteredQuerier{q, m}, err
}

type meteredQuerier struct {
	storage.Querier
	meter *engineMeter
}

func (q meteredQuerier) Select(
	ctx context.Context, sorted bool, hints *storage.SelectHints, matchers ...*labels.Matcher,
) storage.SeriesSet {
	set := &meteredSet{ctx: ctx, SeriesSet: q.Querier.Select(ctx, sorted, hints, matchers...), meter: q.meter}
	if set.stats = querystats.FromContext(ctx); hints != nil && hints.Range == 0 && hints.Step > 0 {
		set.steps = (hints.End-hints.Start)/hints.Step + 1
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
	return meteredSeries{s.SeriesSet.At(), s}
}

type meteredSeries struct {
	storage.Series
	set *meteredSet
}

func (s meteredSeries) Iterator(it chunkenc.Iterator) chunkenc.Iterator {
	s.set.meter.selected += s.set.steps
	if err := cmp.Or(s.set.ctx.Err(), s.set.meter.update()); err != nil {
		return samples.ErrIterator(err)
	}
	return s.Series.Iterator(it)
}
