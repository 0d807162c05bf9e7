package alias

import (
	"math"
	"slices"
	"time"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
)

// maxSampleGap is the gap between samples, in milliseconds, at which a source is considered to have ended. It equals
// Prometheus' default lookback delta.
const maxSampleGap = int64(5 * time.Minute / time.Millisecond)

// ReadRange returns the range to read, in Unix milliseconds, so that the result of Merge within [mint, maxt] does not
// depend on the query range.
// Whether a source is active at a time depends only on its samples within maxSampleGap of that time.
func ReadRange(mint, maxt int64) (first, last int64) {
	mint, maxt = max(mint, math.MinInt64/2), min(maxt, math.MaxInt64/2) // Avoid overflow.
	return mint - maxSampleGap, maxt + maxSampleGap
}

// Source holds the samples of a series under one metric name.
type Source struct {
	Alias
	// Samples must yield the same samples, in timestamp order, on every iteration.
	Samples chunkenc.Iterable
}

// Merge returns an iterator that combines the sources, given in order of precedence, into one series. Float values are
// multiplied by their source's factor.
//
// At each timestamp, only the first active source is used. A source is active if it has a sample at that timestamp, or
// samples on both sides that are less than five minutes apart. A stale marker is emitted only if no source is active.
// After its last sample, a source stays active if that sample is less than five minutes before now (Unix milliseconds),
// because otherwise a later source would take over while the next sample is still on its way.
//
// The argument it may be an iterator from an earlier call, whose memory is then reused.
func Merge(it chunkenc.Iterator, sources []Source, now int64) chunkenc.Iterator {
	m, ok := it.(*mergeIterator)
	if !ok {
		m = &mergeIterator{}
	}
	m.sources = slices.Grow(m.sources[:0], len(sources))[:len(sources)]
	for i, src := range sources {
		c := &m.sources[i]
		*c = cursor{Source: src, it: src.Samples.Iterator(c.it), now: now}
		c.load(c.it.Next())
	}
	m.t = math.MinInt64
	m.typ = chunkenc.ValNone
	m.cur = nil
	return m
}

// mergeIterator implements chunkenc.Iterator; see Merge.
type mergeIterator struct {
	sources  []cursor // In order of precedence.
	cur      *cursor  // Source of the current sample.
	t        int64
	typ      chunkenc.ValueType
	switched bool // The previous sample is unknown or from another source, so counter reset hints are invalid.
}

func (m *mergeIterator) Next() chunkenc.ValueType {
	m.switched = false
	return m.next()
}

func (m *mergeIterator) next() chunkenc.ValueType {
	for {
		// Move each source past m.t, and find the earliest sample that follows.
		t := int64(math.MaxInt64)
		for i := range m.sources {
			c := &m.sources[i]
			if c.typ != chunkenc.ValNone && c.t <= m.t {
				c.next()
			}
			if c.typ != chunkenc.ValNone {
				t = min(t, c.t)
			}
		}
		if t == math.MaxInt64 {
			m.typ = chunkenc.ValNone
			return m.typ
		}
		m.t = t
		if c := m.pick(); c != nil {
			m.switched = m.switched || c != m.cur
			m.cur = c
			m.typ = c.typ
			return m.typ
		}
	}
}

// pick returns the first active source if it has a sample at m.t, and nil if it is between two samples, in which case
// m.t is skipped. If no source is active, pick returns the first one with a stale marker at m.t.
func (m *mergeIterator) pick() (staleMarker *cursor) {
	for i := range m.sources {
		c := &m.sources[i]
		atT := c.typ != chunkenc.ValNone && c.t == m.t
		switch {
		case atT && !c.stale:
			return c
		case atT && staleMarker == nil:
			staleMarker = c
		case !atT && c.active():
			return nil
		}
	}
	return staleMarker
}

func (m *mergeIterator) Seek(t int64) chunkenc.ValueType {
	if m.typ != chunkenc.ValNone && m.t >= t {
		return m.typ
	}
	for i := range m.sources {
		m.sources[i].seek(t)
	}
	if t > m.t {
		m.t = t - 1 // next returns the first sample after m.t.
	}
	m.switched = true
	return m.next()
}

func (m *mergeIterator) At() (int64, float64) { return m.t, m.cur.Convert(m.cur.v, 1) }

func (m *mergeIterator) AtHistogram(h *histogram.Histogram) (int64, *histogram.Histogram) {
	t, h := m.cur.it.AtHistogram(h)
	if m.switched && h.CounterResetHint != histogram.GaugeType {
		h.CounterResetHint = histogram.UnknownCounterReset
	}
	return t, h
}

func (m *mergeIterator) AtFloatHistogram(h *histogram.FloatHistogram) (int64, *histogram.FloatHistogram) {
	t, h := m.cur.it.AtFloatHistogram(h)
	if m.switched && h.CounterResetHint != histogram.GaugeType {
		h.CounterResetHint = histogram.UnknownCounterReset
	}
	return t, h
}

func (m *mergeIterator) AtT() int64 { return m.t }

func (m *mergeIterator) AtST() int64 { return m.cur.it.AtST() }

func (m *mergeIterator) Err() error {
	for i := range m.sources {
		c := &m.sources[i]
		if err := c.it.Err(); err != nil {
			return err
		}
	}
	return nil
}

// cursor is a position in the samples of one source.
type cursor struct {
	Source
	it  chunkenc.Iterator
	now int64

	typ   chunkenc.ValueType // ValNone after the last sample.
	t     int64
	v     float64 // Unscaled value of a float sample.
	stale bool

	prevT   int64 // Timestamp of the previous sample.
	hasPrev bool  // The previous sample exists and is not a stale marker.
}

func (c *cursor) next() {
	c.prevT = c.t
	c.hasPrev = !c.stale
	c.load(c.it.Next())
}

// seek advances to the first sample at or after t. It steps through the last maxSampleGap before t to keep prevT
// accurate.
func (c *cursor) seek(t int64) {
	stepFrom := max(t, math.MinInt64+maxSampleGap) - maxSampleGap // Clamped against overflow.
	if c.typ != chunkenc.ValNone && c.t < stepFrom {
		// The skipped samples are more than maxSampleGap before t, so none can keep the source active from t on.
		c.hasPrev = false
		c.load(c.it.Seek(stepFrom))
	}
	for c.typ != chunkenc.ValNone && c.t < t {
		c.next()
	}
}

func (c *cursor) load(typ chunkenc.ValueType) {
	c.typ = typ
	c.stale = false
	switch typ {
	case chunkenc.ValNone:
	case chunkenc.ValFloat:
		c.t, c.v = c.it.At()
		c.stale = value.IsStaleNaN(c.v)
	default:
		var h *histogram.FloatHistogram
		c.t, h = c.it.AtFloatHistogram(nil)
		c.stale = value.IsStaleNaN(h.Sum)
	}
}

// active reports whether the source spans the time between its previous and its next sample: neither is a stale marker,
// and they are less than maxSampleGap apart.
func (c *cursor) active() bool {
	next := c.t
	if c.typ == chunkenc.ValNone {
		next = c.now
	}
	return c.hasPrev && !c.stale && next-c.prevT < maxSampleGap
}

// Multiply returns v*factor, as close to the exact decimal result as possible. With plain floating-point
// multiplication, 57 * 0.01 is not 0.57 and 0.57 * 100 is not 57.
func Multiply(v, factor float64) float64 {
	switch rounded := math.Round(v * factor); {
	case factor == 1 || math.IsNaN(v): // Preserve the bits of stale markers.
		return v
	case factor < 1: // Divide instead: 100 is exact in binary, but 0.01 is not.
		return v / (1 / factor)
	case rounded/factor == v: // The product is an integer, apart from rounding error.
		return rounded
	}
	return v * factor
}
