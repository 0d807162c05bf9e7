package querier

import (
	"context"
	"math"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
)

// staleMarkerQueryable speeds up range selectors by inserting a staleness marker after the end of each series and into
// long gaps.
//
// The engine evicts samples from a range selector's buffer only when a newer sample arrives, so it rescans the tail of
// an ended series at every later step. With high churn, this dominates long queries. The marker flushes the buffer, and
// range functions ignore it. Instant selectors buffer a single sample and get no markers.
type staleMarkerQueryable struct{ storage.Queryable }

func (g staleMarkerQueryable) Querier(mint, maxt int64) (storage.Querier, error) {
	q, err := g.Queryable.Querier(mint, maxt)
	if err != nil {
		return nil, err
	}
	return staleMarkerQuerier{q}, nil
}

type staleMarkerQuerier struct{ storage.Querier }

func (g staleMarkerQuerier) Select(
	ctx context.Context, sorted bool, hints *storage.SelectHints, matchers ...*labels.Matcher,
) storage.SeriesSet {
	if isPrecomputed(matchers) {
		return storage.EmptySeriesSet() // pushdown has already put the result into the selector
	}
	set := g.Querier.Select(ctx, sorted, hints, matchers...)
	if hints == nil || hints.Range == 0 {
		return set
	}
	// A marker one full range later evicts all earlier samples.
	m := markerOptions{delay: hints.Range + 1, maxGap: hints.Range + 1}
	if hints.Step > hints.Range {
		// Add no markers within a series. When steps are further apart than the range, the engine would seek past such
		// a marker and lose the preceding histogram, which it needs to detect counter resets.
		m.maxGap = math.MaxInt64
	}
	return staleMarkerSet{set, m}
}

// markerOptions controls where staleness markers are inserted. Durations are in milliseconds.
type markerOptions struct {
	delay  int64 // from a sample to its marker
	maxGap int64 // longest gap that gets no marker
}

type staleMarkerSet struct {
	storage.SeriesSet
	markers markerOptions
}

func (s staleMarkerSet) At() storage.Series { return &staleMarkerSeries{s.SeriesSet.At(), s.markers} }

type staleMarkerSeries struct {
	storage.Series
	markers markerOptions
}

func (s *staleMarkerSeries) Iterator(it chunkenc.Iterator) chunkenc.Iterator {
	g, ok := it.(*staleMarkerIterator)
	if !ok {
		g = &staleMarkerIterator{}
	}
	*g = staleMarkerIterator{Iterator: s.Series.Iterator(g.Iterator), markerOptions: s.markers}
	return g
}

// staleMarkerIterator inserts a staleness marker after the last sample and into long gaps.
type staleMarkerIterator struct {
	chunkenc.Iterator
	markerOptions

	kind     chunkenc.ValueType // current sample's type
	t        int64              // current sample's timestamp
	atMarker bool               // the current sample is an inserted marker, and Iterator is one sample ahead
	next     chunkenc.ValueType // type of the sample after the marker
}

func (g *staleMarkerIterator) Next() chunkenc.ValueType {
	if g.atMarker {
		return g.sync(g.next)
	}
	next := g.Iterator.Next()
	if g.kind == chunkenc.ValNone {
		return g.sync(next) // first sample, or exhausted
	}
	ended := next == chunkenc.ValNone && g.Err() == nil
	if ended || next != chunkenc.ValNone && g.Iterator.AtT()-g.t > g.maxGap {
		g.atMarker, g.next = true, next
		g.t += g.delay
		return g.kind // give the marker the previous sample's type, because the engine buffers mixed types more slowly
	}
	return g.sync(next)
}

func (g *staleMarkerIterator) Seek(t int64) chunkenc.ValueType {
	switch {
	case g.kind != chunkenc.ValNone && t <= g.t:
		return g.kind
	case g.atMarker && (g.next == chunkenc.ValNone || t <= g.Iterator.AtT()):
		return g.sync(g.next)
	}
	return g.sync(g.Iterator.Seek(t))
}

// sync moves to the underlying iterator's current sample.
func (g *staleMarkerIterator) sync(kind chunkenc.ValueType) chunkenc.ValueType {
	g.atMarker, g.kind = false, kind
	if kind != chunkenc.ValNone {
		g.t = g.Iterator.AtT()
	}
	return kind
}

func (g *staleMarkerIterator) AtT() int64 { return g.t }

func (g *staleMarkerIterator) AtST() int64 {
	if g.atMarker {
		return 0
	}
	return g.Iterator.AtST()
}

var staleNaN = math.Float64frombits(value.StaleNaN)

func (g *staleMarkerIterator) At() (int64, float64) {
	if g.atMarker {
		return g.t, staleNaN
	}
	return g.Iterator.At()
}

func (g *staleMarkerIterator) AtHistogram(h *histogram.Histogram) (int64, *histogram.Histogram) {
	if g.atMarker {
		return g.t, &histogram.Histogram{Sum: staleNaN}
	}
	return g.Iterator.AtHistogram(h)
}

func (g *staleMarkerIterator) AtFloatHistogram(h *histogram.FloatHistogram) (int64, *histogram.FloatHistogram) {
	if g.atMarker {
		return g.t, &histogram.FloatHistogram{Sum: staleNaN}
	}
	return g.Iterator.AtFloatHistogram(h)
}
