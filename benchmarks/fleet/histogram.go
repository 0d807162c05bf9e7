package fleet

import (
	"math"
	"slices"
	"strconv"

	"github.com/prometheus/prometheus/model/histogram"
)

// classicHistogram is a classic histogram within a group. Bucket counts are computed from the observation count and
// distribution, so they are monotonic and need no state.
type classicHistogram struct {
	family *family
	bounds []float64
	offset int // index of the first line in the group
}

// lines appends the bucket, sum and count lines to extra.
func (c *classicHistogram) lines(extra []extraLine, labels ...pair) []extraLine {
	c.offset = len(extra)
	for _, le := range append(slices.Clone(c.bounds), math.Inf(1)) {
		ls := append(slices.Clone(labels), pair{"le", formatBound(le)})
		extra = append(extra, extraLine{family: c.family, name: c.family.name + "_bucket", labels: ls, st: true})
	}
	extra = append(extra, extraLine{family: c.family, name: c.family.name + "_sum", labels: labels, st: true})
	return append(extra, extraLine{family: c.family, name: c.family.name + "_count", labels: labels, st: true})
}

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

// mixture combines two lognormal distributions, for typical and for slow observations.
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
		if m.slowMedian > 0 {
			s.slow = append(s.slow, cdf(b, m.slowMedian, m.slowSigma))
		} else {
			s.slow = append(s.slow, 0)
		}
	}
	return s
}

// fill sets vals for n observations, of which about slow belong to the slow component.
func (c *classicHistogram) fill(vals []float64, s bucketCDF, m mixture, n, slow float64, k key) {
	n = math.Floor(n)
	vals = vals[c.offset:]
	u := k.unit()
	typical := max(n-slow, 0)
	for i := range c.bounds {
		vals[i] = min(n, math.Floor(typical*s.typical[i]+slow*s.slow[i]+u))
	}
	vals[len(c.bounds)] = n
	// Limit the noise to a fraction of one observation to keep the sum monotonic.
	sum := typical*m.mean() + slow*m.slowMean()
	if n > 0 {
		sum += 0.3 * m.mean() * k.with(uint64(n)).unit()
	}
	vals[len(c.bounds)+1] = sum
	vals[len(c.bounds)+2] = n
}

// nativeHistogram returns a schema 3 native histogram of n lognormal observations.
func nativeHistogram(n, median, sigma float64) *histogram.Histogram {
	const schema, from, to = 3, -40, 60 // about 0.03 to 180
	bound := func(i int) float64 { return math.Pow(2, float64(i)/8) }
	h := &histogram.Histogram{Schema: schema, ZeroThreshold: 1e-128}
	last, prev := int64(0), 0.0
	gap := 0
	for i := from; i <= to; i++ {
		cumulative := math.Floor(n * cdf(bound(i), median, sigma))
		count := int64(cumulative - prev)
		prev = cumulative
		if count == 0 {
			gap++
			continue
		}
		switch {
		case len(h.PositiveSpans) == 0:
			h.PositiveSpans = append(h.PositiveSpans, histogram.Span{Offset: int32(i), Length: 1})
		case gap > 0:
			h.PositiveSpans = append(h.PositiveSpans, histogram.Span{Offset: int32(gap), Length: 1})
		default:
			h.PositiveSpans[len(h.PositiveSpans)-1].Length++
		}
		gap = 0
		h.PositiveBuckets = append(h.PositiveBuckets, count-last)
		last = count
		h.Count += uint64(count)
	}
	h.Sum = float64(h.Count) * median * math.Exp(sigma*sigma/2)
	return h
}
