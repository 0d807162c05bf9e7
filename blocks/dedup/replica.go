package dedup

import (
	"errors"
	"math"
	"slices"
	"strings"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/tsdb/chunkenc"

	"github.com/varvedb/varve/blocks/samples"
)

// replica buffers the samples of one HA replica: either a few from one window, or all from some time on.
type replica struct {
	Replica
	isUpMetric bool

	buf           samples.Iterator
	points        points // buf, as planning sees it
	from          int64  // buf has no earlier samples
	complete      bool   // buf extends to the end of the read range
	exhausted     bool   // there are no samples after those in buf
	hasHistograms bool   // buf has the counts of native histograms, so the output must come from Samples

	// Kept for reuse.
	upValues []int64
	it       chunkenc.Iterator
	hist     *histogram.FloatHistogram
}

func (r *replica) reset(in Replica, up bool) {
	r.Replica = in
	r.isUpMetric = up
	r.points = points{}
	r.complete = false
	r.exhausted = false
	r.hasHistograms = false
	// Timestamps and stale markers are enough to find gaps. planner.loadValues asks for values where it needs them.
	r.buf.NeededValues = samples.NoSpans()
	if up {
		r.buf.NeededValues = samples.Spans{} // all values, because zeros count as gaps
	}
}

// isDeduplicated reports whether all of the replica's label values are empty, as in blocks that the compactor has
// deduplicated. The ID, which is those values joined by 0xff, then has nothing but separators.
func (r *replica) isDeduplicated() bool { return strings.Count(r.ID, "\xff") == len(r.ID) }

// probe returns the points in [mint, maxt]. It may omit those after the first probeSamples, which suffice to
// estimate the scrape interval. It reuses the buffer, so between calls mint must not decrease, nor maxt change.
func (r *replica) probe(mint, maxt int64) (_ points, err error) {
	if p := r.points.since(mint); p.len() >= probeSamples || r.exhausted {
		return p, nil
	}
	err = r.read(mint, maxt, probeSamples)
	return r.points, err
}

// read replaces the buffer with the samples in [mint, maxt]. It may stop after limit samples.
func (r *replica) read(mint, maxt int64, limit int) (err error) {
	dst := &r.buf.Floats
	dst.Incomplete = false
	if !r.hasHistograms {
		dst.Truncate(0)
		err = samples.Append(dst, r.Samples, mint, maxt, limit)
		r.hasHistograms = errors.Is(err, samples.ErrHistograms)
	}
	if r.hasHistograms { // possibly found out just now
		dst.Truncate(0)
		err = r.readCounts(mint, maxt, limit)
	}

	r.points = points{times: dst.Times, values: dst.Values}
	r.complete = limit == samples.All
	r.exhausted = dst.Len() < limit
	r.from = mint
	if r.isUpMetric { // 0 means only that this replica's scrape failed
		r.upValues = append(r.upValues[:0], dst.Values...)
		for i := range r.upValues {
			if dst.At(i) == 0 {
				r.upValues[i] = noValue
			}
		}
		r.points.values = r.upValues
	}
	return err
}

// readCounts is like samples.Append, but appends the count of each native histogram in its place.
func (r *replica) readCounts(mint, maxt int64, limit int) error {
	if r.hist == nil {
		r.hist = &histogram.FloatHistogram{}
	}
	r.it = r.Samples.Iterator(r.it)
	for typ := r.it.Seek(mint); typ != chunkenc.ValNone && r.it.AtT() <= maxt && r.buf.Len() < limit; typ = r.it.Next() {
		if typ == chunkenc.ValFloat {
			t, v := r.it.At()
			r.buf.Add(t, v, 0)
			continue
		}
		t, h := r.it.AtFloatHistogram(r.hist)
		// Prometheus marks a stale histogram in its sum.
		if value.IsStaleNaN(h.Sum) {
			r.buf.Add(t, h.Sum, 0)
		} else {
			r.buf.Add(t, h.Count, 0)
		}
	}
	return r.it.Err()
}

// points holds samples reduced to what is needed to detect gaps and counter resets. A "value" is a point that is not
// missing, and a "stale marker" is one that is.
type points struct {
	times []int64 // Unix ms
	// values holds the bits of the float value or histogram count, or noValue for a stale marker or an `up` of 0.
	values []int64
}

const noValue = int64(value.StaleNaN)

func (p points) len() int              { return len(p.times) }
func (p points) value(i int) float64   { return math.Float64frombits(uint64(p.values[i])) }
func (p points) missing(i int) bool    { return p.values[i] == noValue }
func (p points) slice(i, j int) points { return points{times: p.times[i:j], values: p.values[i:j]} }
func (p points) since(t int64) points  { return p.slice(p.search(t), p.len()) }
func (p points) before(t int64) points { return p.slice(0, p.search(t)) }

// search returns the index of the first point at or after t, or the number of points.
func (p points) search(t int64) int {
	times := p.times
	last := len(p.times) - 1
	if last < 0 || times[last] < t {
		return last + 1
	}
	if times[0] >= t {
		return 0
	}
	// Interpolate first, which is right or off by one if there are no gaps.
	guess := int((float64(t) - float64(times[0])) / (float64(times[last]) - float64(times[0])) * float64(last))
	for i := max(1, guess); i <= min(guess+1, last); i++ {
		if times[i-1] < t && t <= times[i] {
			return i
		}
	}
	i, _ := slices.BinarySearch(times, t)
	return i
}
