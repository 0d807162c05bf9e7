package dedup

import (
	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
)

// cursor reads one HA replica with two iterators: one for output, and one that looks ahead to find gaps.
type cursor struct {
	id         string
	source     chunkenc.Iterable
	isUpMetric bool

	out     chunkenc.Iterator // valid if outOpen; otherwise kept for reuse
	outOpen bool

	ahead      chunkenc.Iterator // valid if aheadOpen
	aheadOpen  bool
	typ        chunkenc.ValueType // type of ahead's current sample
	floatsOnly bool               // the window's points so far are all floats without start timestamps

	histBuf *histogram.FloatHistogram // decoding buffer
}

func (c *cursor) reset(r Replica, up bool) {
	c.id, c.source, c.isUpMetric = r.ID, r.Samples, up
	c.outOpen, c.aheadOpen = false, false
}

// open returns the output iterator.
func (c *cursor) open() chunkenc.Iterator {
	if !c.outOpen {
		c.out, c.outOpen = c.source.Iterator(c.out), true
	}
	return c.out
}

// seek advances the lookahead to the first sample at or after t and returns its timestamp, or the constant never
// (math.MaxInt64) if there is no such sample.
func (c *cursor) seek(t int64) int64 {
	if !c.aheadOpen {
		c.ahead, c.aheadOpen = c.source.Iterator(c.ahead), true
		c.typ = c.ahead.Seek(t)
	} else if c.typ != chunkenc.ValNone {
		c.typ = c.ahead.Seek(t)
	}
	if c.typ == chunkenc.ValNone {
		return never
	}
	return c.ahead.AtT()
}

func (c *cursor) err() error {
	if c.typ == chunkenc.ValNone {
		return c.ahead.Err()
	}
	return nil
}

// read appends the lookahead's samples to points, until it reaches the timestamp to (exclusive) or len(points) is n.
func (c *cursor) read(points []point, to int64, n int) []point {
	c.floatsOnly = c.floatsOnly || len(points) == 0 // reset at the start of each window
	for it := inner(c.ahead); len(points) < n && c.typ != chunkenc.ValNone; {
		var p point
		if c.typ == chunkenc.ValFloat && !c.isUpMetric { // fast path
			p.t, p.v = it.At()
		} else {
			p = c.point(it, c.typ)
		}
		if p.t >= to {
			break
		}
		c.floatsOnly = c.floatsOnly && c.typ == chunkenc.ValFloat && it.AtST() == 0
		points = append(points, p)
		if c.typ = it.Next(); c.typ == chunkenc.ValNone && it != c.ahead {
			c.typ = c.ahead.Next()
			it = inner(c.ahead)
		}
	}
	return points
}

// readUntilGap is like read, but reads in batches and stops after the first one that contains a gap or stale marker.
func (c *cursor) readUntilGap(points []point, to int64) []point {
	interval := estimateInterval(points)
	for n := len(points); ; n = len(points) {
		points = c.read(points, to, n+gapCheckBatchSize)
		for i := max(n, 1); i < len(points); i++ {
			if points[i].missing() || points[i].t-points[i-1].t > interval+interval/2 {
				return points
			}
		}
		if len(points) < n+gapCheckBatchSize {
			return points
		}
	}
}

// gapCheckBatchSize is the number of points that readUntilGap reads at a time.
const gapCheckBatchSize = 60

// wrappingIterator is an optional interface for iterators that delegate to per-chunk iterators. It saves one call per
// sample.
type wrappingIterator interface {
	chunkenc.Iterator
	// Inner returns the current delegate, which the caller may advance directly. Once it is exhausted, the caller must
	// call the outer Next. The outer Next and Seek invalidate the delegate.
	Inner() chunkenc.Iterator
}

func inner(it chunkenc.Iterator) chunkenc.Iterator {
	if p, ok := it.(wrappingIterator); ok {
		return p.Inner()
	}
	return it
}

// decodeBetween appends the points in [from, to] using a new iterator, since the lookahead may be past them.
func (c *cursor) decodeBetween(points []point, from, to int64) []point {
	it := c.source.Iterator(nil)
	for typ := it.Seek(from); typ != chunkenc.ValNone; typ = it.Next() {
		p := c.point(it, typ)
		if p.t > to {
			break
		}
		points = append(points, p)
	}
	return points
}

// point converts the iterator's sample. A stale marker, or a 0 in the `up` metric (a failed scrape), becomes noValue.
func (c *cursor) point(it chunkenc.Iterator, typ chunkenc.ValueType) (p point) {
	if typ == chunkenc.ValFloat {
		p.t, p.v = it.At()
		if c.isUpMetric && p.v == 0 {
			p.v = noValue
		}
		return p
	}
	if c.histBuf == nil {
		c.histBuf = &histogram.FloatHistogram{}
	}
	t, h := it.AtFloatHistogram(c.histBuf)
	if value.IsStaleNaN(h.Sum) {
		return point{t, noValue}
	}
	return point{t, h.Count}
}
