package fleet

import (
	"math"
	"slices"
	"strconv"

	"github.com/prometheus/prometheus/model/histogram"
)

// classicHistogram is a classic histogram within a group, a set of series with common labels. Bucket counts are
// computed from the observation count and distribution, so they are monotonic and need no state.
type classicHistogram struct {
	family *family
	bounds []float64
	offset int // index of the first bucket in group.vals; the other buckets, +Inf, _sum and _count follow
}

// appendSeries appends the _bucket, _sum and _count series to extra. Their group must have no plain series (those with
// only the common labels), which would come first in group.vals. An index into extra is then also one into group.vals.
func (c *classicHistogram) appendSeries(extra []extraSeries) []extraSeries {
	c.offset = len(extra)
	for _, le := range append(slices.Clone(c.bounds), math.Inf(1)) {
		ls := []label{{"le", formatBound(le)}}
		extra = append(extra, extraSeries{family: c.family, name: c.family.name + "_bucket", labels: ls})
	}
	extra = append(extra, extraSeries{family: c.family, name: c.family.name + "_sum"})
	return append(extra, extraSeries{family: c.family, name: c.family.name + "_count"})
}

// formatBound writes a whole number as "1.0", the form to which Prometheus 3 normalizes the label le.
func formatBound(le float64) string {
	if math.IsInf(le, 1) {
		return "+Inf"
	}
	s := strconv.FormatFloat(le, 'f', -1, 64)
	if le == math.Trunc(le) {
		s += ".0"
	}
	return s
}

// mixture combines two lognormal distributions, one for typical observations and one for slow ones.
type mixture struct {
	median, sigma         float64
	slowMedian, slowSigma float64
}

func (m mixture) mean() float64     { return m.median * math.Exp(m.sigma*m.sigma/2) }
func (m mixture) slowMean() float64 { return m.slowMedian * math.Exp(m.slowSigma*m.slowSigma/2) }

// cdf is the lognormal cumulative distribution function.
func cdf(x, median, sigma float64) float64 {
	return 0.5 * math.Erfc(-math.Log(x/median)/(sigma*math.Sqrt2))
}

// bucketCDF holds the CDF of each mixture component at every bucket bound.
type bucketCDF struct{ typical, slow []float64 }

func (c *classicHistogram) bucketCDF(m mixture) bucketCDF {
	var s bucketCDF
	for _, b := range c.bounds {
		s.typical = append(s.typical, cdf(b, m.median, m.sigma))
		s.slow = append(s.slow, cdf(b, m.slowMedian, m.slowSigma))
	}
	return s
}

// fill sets the histogram's values in vals for total observations, of which about numSlow are slow.
func (c *classicHistogram) fill(vals []float64, cdfs bucketCDF, m mixture, total, numSlow float64, k randKey) {
	total = math.Floor(total)
	vals = vals[c.offset:]
	// The dither is the same for all buckets and times, so it cannot make a count fall below an earlier one.
	dither := k.uniform()
	typical := max(total-numSlow, 0)
	for i := range c.bounds {
		vals[i] = min(total, math.Floor(typical*cdfs.typical[i]+numSlow*cdfs.slow[i]+dither))
	}
	vals[len(c.bounds)] = total // +Inf
	// Limit the noise to a fraction of one observation to keep the sum monotonic.
	sum := typical*m.mean() + numSlow*m.slowMean()
	if total > 0 {
		sum += 0.3 * m.mean() * k.child(uint64(total)).uniform()
	}
	vals[len(c.bounds)+1] = sum
	vals[len(c.bounds)+2] = total // _count
}

// end returns the index in group.vals that follows the histogram's +Inf bucket, _sum and _count.
func (c *classicHistogram) end() int { return c.offset + len(c.bounds) + 3 }

// nativeHistogram returns a schema 3 native histogram of n observations, of which numSlow are slow.
func nativeHistogram(m mixture, n, numSlow float64) *histogram.Histogram {
	const schema, from, to = 3, -40, 60 // bucket indices for values from about 0.03 to 180
	bound := func(i int) float64 { return math.Pow(2, float64(i)/8) }
	h := &histogram.Histogram{Schema: schema, ZeroThreshold: 1e-128}
	prevCount := int64(0)
	typicalLeft := n - numSlow
	slowLeft := numSlow
	offset := 0 // empty buckets since the last span
	for i := from; i <= to; i++ {
		// Each bucket takes a fixed share of what the lower ones have left. One more observation then raises either the
		// bucket or the rest, and lowers neither. A bucket that shrank would look like a counter reset.
		typical := math.Round(typicalLeft * shareUpTo(bound(i-1), bound(i), m.median, m.sigma))
		slow := math.Round(slowLeft * shareUpTo(bound(i-1), bound(i), m.slowMedian, m.slowSigma))
		typicalLeft -= typical
		slowLeft -= slow
		count := int64(typical + slow)
		if count == 0 {
			offset++
			continue
		}
		switch {
		case len(h.PositiveSpans) == 0:
			h.PositiveSpans = append(h.PositiveSpans, histogram.Span{Offset: int32(i), Length: 1})
		case offset > 0:
			h.PositiveSpans = append(h.PositiveSpans, histogram.Span{Offset: int32(offset), Length: 1})
		default:
			h.PositiveSpans[len(h.PositiveSpans)-1].Length++
		}
		offset = 0
		h.PositiveBuckets = append(h.PositiveBuckets, count-prevCount)
		prevCount = count
		h.Count += uint64(count)
	}
	h.Sum = (float64(h.Count)-numSlow)*m.mean() + numSlow*m.slowMean()
	return h
}

// shareUpTo returns the probability that a lognormal value above lower is at most upper.
func shareUpTo(lower, upper, median, sigma float64) float64 {
	below := cdf(lower, median, sigma)
	if below == 1 {
		return 1
	}
	return (cdf(upper, median, sigma) - below) / (1 - below)
}
