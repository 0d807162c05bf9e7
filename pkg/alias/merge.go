package alias

import (
	"math"
	"slices"
	"time"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
)

// pause is the longest time, in ms, between two samples of a name that goes on: as long as Prometheus takes the last
// sample of a series for its value.
const pause = int64(5 * time.Minute / time.Millisecond)

// Around returns the time that has to be read, in Unix ms, so that what is shown of [mint, maxt] is the same in every
// query.
func ReadRange(mint, maxt int64) (from, to int64) {
	mint, maxt = max(mint, math.MinInt64/2), min(maxt, math.MaxInt64/2) // a query may be for any time
	return mint - pause, maxt + pause
}

// Named is what is stored of a series under one name.
type Source struct {
	Alias
	// Samples gives iterators over the samples, in the order of time, and the same ones each time.
	Samples chunkenc.Iterable
}

// Merge iterates over one series of which there are samples under several names. At each time the first name counts
// that goes on: it has a value then, or the values before and after are less than five minutes apart. If none does, the
// stale marker of any of them counts. Up to now, in Unix ms, the next sample of a name may still come. it is an
// iterator that this function gave before, for re-use, or nil.
func Merge(it chunkenc.Iterator, all []Source, now int64) chunkenc.Iterator {
	m, ok := it.(*merged)
	if !ok {
		m = &merged{}
	}
	m.names = slices.Grow(m.names[:0], len(all))[:len(all)]
	for i, of := range all {
		n := &m.names[i]
		*n = name{Source: of, it: of.Samples.Iterator(n.it), now: now}
		n.take(n.it.Next())
	}
	m.t, m.kind, m.shown = math.MinInt64, chunkenc.ValNone, nil
	return m
}

// merged is a chunkenc.Iterator over the samples that count.
type merged struct {
	names []name // the first one counts most
	shown *name  // has the current sample
	t     int64  // its time
	kind  chunkenc.ValueType
	apart bool // the sample before was of another name, or is not known
}

// Next implements chunkenc.Iterator.
func (m *merged) Next() chunkenc.ValueType {
	m.apart = false
	return m.next()
}

func (m *merged) next() chunkenc.ValueType {
	for {
		t := int64(math.MaxInt64)
		for i := range m.names {
			n := &m.names[i]
			if n.kind != chunkenc.ValNone && n.t <= m.t {
				n.next()
			}
			if n.kind != chunkenc.ValNone {
				t = min(t, n.t)
			}
		}
		if t == math.MaxInt64 {
			m.kind = chunkenc.ValNone
			return m.kind
		}
		m.t = t
		if n := m.counting(); n != nil {
			m.apart = m.apart || n != m.shown
			m.shown, m.kind = n, n.kind
			return m.kind
		}
	}
}

// counting returns the name whose sample at m.t counts, nil if none does.
func (m *merged) counting() (marker *name) {
	for i := range m.names {
		n := &m.names[i]
		switch here := n.kind != chunkenc.ValNone && n.t == m.t; {
		case here && !n.stale:
			return n
		case here && marker == nil:
			marker = n
		case !here && n.goesOn():
			return nil
		}
	}
	return marker
}

// Seek implements chunkenc.Iterator.
func (m *merged) Seek(t int64) chunkenc.ValueType {
	if m.kind != chunkenc.ValNone && m.t >= t {
		return m.kind
	}
	for i := range m.names {
		m.names[i].seek(t)
	}
	if t > m.t {
		m.t = t - 1
	}
	m.apart = true
	return m.next()
}

// At implements chunkenc.Iterator.
func (m *merged) At() (int64, float64) { return m.t, Multiply(m.shown.v, m.shown.Factor) }

// AtHistogram implements chunkenc.Iterator.
func (m *merged) AtHistogram(h *histogram.Histogram) (int64, *histogram.Histogram) {
	t, h := m.shown.it.AtHistogram(h)
	if m.apart && h.CounterResetHint != histogram.GaugeType {
		h.CounterResetHint = histogram.UnknownCounterReset
	}
	return t, h
}

// AtFloatHistogram implements chunkenc.Iterator.
func (m *merged) AtFloatHistogram(h *histogram.FloatHistogram) (int64, *histogram.FloatHistogram) {
	t, h := m.shown.it.AtFloatHistogram(h)
	if m.apart && h.CounterResetHint != histogram.GaugeType {
		h.CounterResetHint = histogram.UnknownCounterReset
	}
	return t, h
}

// AtT implements chunkenc.Iterator.
func (m *merged) AtT() int64 { return m.t }

// AtST implements chunkenc.Iterator.
func (m *merged) AtST() int64 { return m.shown.it.AtST() }

// Err implements chunkenc.Iterator.
func (m *merged) Err() error {
	for i := range m.names {
		n := &m.names[i]
		if err := n.it.Err(); err != nil {
			return err
		}
	}
	return nil
}

// name stands at a sample under one name.
type name struct {
	Source
	it  chunkenc.Iterator
	now int64

	kind  chunkenc.ValueType // ValNone after the last sample
	t     int64
	v     float64 // as it is stored, if it is a float
	stale bool    // it is a stale marker

	before int64 // time of the sample before
	lives  bool  // there is one, and it is no stale marker
}

func (n *name) next() {
	n.before, n.lives = n.t, !n.stale
	n.take(n.it.Next())
}

// seek goes to the first sample at t or later. A sample that is a pause before does not matter there.
func (n *name) seek(t int64) {
	if n.kind != chunkenc.ValNone && n.t < t-pause {
		n.lives = false
		n.take(n.it.Seek(t - pause))
	}
	for n.kind != chunkenc.ValNone && n.t < t {
		n.next()
	}
}

func (n *name) take(kind chunkenc.ValueType) {
	n.kind, n.stale = kind, false
	switch kind {
	case chunkenc.ValNone:
	case chunkenc.ValFloat:
		n.t, n.v = n.it.At()
		n.stale = value.IsStaleNaN(n.v)
	default:
		var h *histogram.FloatHistogram
		n.t, h = n.it.AtFloatHistogram(nil)
		n.stale = value.IsStaleNaN(h.Sum)
	}
}

// goesOn tells whether the name has samples around the time between the one before and the next.
func (n *name) goesOn() bool {
	next := n.t
	if n.kind == chunkenc.ValNone {
		next = n.now
	}
	return n.lives && !n.stale && next-n.before < pause
}

// Multiply returns a value in another unit, as near to the decimal number as can be: in floats, 57 * 0.01 is not 0.57,
// and 0.57 * 100 is not 57.
func Multiply(v, factor float64) float64 {
	switch whole := math.Round(v * factor); {
	case factor == 1 || math.IsNaN(v): // whose bits mean something
		return v
	case factor < 1:
		return v / (1 / factor)
	case whole/factor == v:
		return whole
	}
	return v * factor
}
