package rangefn

import (
	"math"

	"github.com/prometheus/prometheus/util/kahansum"
)

// Floating-point sums cannot slide by subtracting the samples that leave the range: rounding errors would remain, and a
// range of zeros would not sum to zero. The types in this file split the range in two instead. They keep the sum of
// every suffix of the older part, and a running sum of the newer part. Once the older part has left the range, the
// whole range becomes the older part, so each sample is added at most twice.
//
// For example, the range [0, 4) sets mid to 4 and sums the suffixes [3, 4) to [0, 4). The range [2, 6) is then the
// suffix [2, 4) plus the newer part [4, 6). The range [4, 8) starts over. Setting mid to 0 starts a new series.

// floatSum is a compensated sum over a sliding range.
type floatSum struct {
	older   []compensated // older[i] sums the i+1 samples before mid
	newer   compensated   // sums the samples [mid, to)
	mid, to int
}

// compensated is a sum and its accumulated rounding error.
type compensated struct{ sum, err float64 }

func (c compensated) add(v float64) compensated {
	c.sum, c.err = kahansum.Inc(v, c.sum, c.err)
	return c
}

// eval returns the sum of samples [low, high), none of which IsHuge. Neither bound may decrease between calls.
func (f *floatSum) eval(s *Samples, low, high int) compensated {
	if low >= f.mid {
		*f = floatSum{older: resized(f.older, high-low), mid: high, to: high}
		var c compensated
		for i := range f.older {
			c = c.add(s.At(high - 1 - i))
			f.older[i] = c
		}
	}
	for ; f.to < high; f.to++ {
		f.newer = f.newer.add(s.At(f.to))
	}
	total := f.older[f.mid-1-low].add(f.newer.sum)
	total.err += f.newer.err
	return total
}

// moments holds the sums that variance and linear regression need. x is in seconds and y is the value, both relative to
// a sample in the range, which avoids cancellation however large the values are.
type moments struct{ x, y, xx, xy, yy float64 }

// setSum sets m to a plus b. It works field by field, because copying structs of this size takes several times as long.
func (m *moments) setSum(a, b *moments) {
	m.x = a.x + b.x
	m.y = a.y + b.y
	m.xx = a.xx + b.xx
	m.xy = a.xy + b.xy
	m.yy = a.yy + b.yy
}

// constant reports whether all values are equal and finite.
// The origin is one of the values, so every y is then 0.
func (m *moments) constant() bool { return m.y == 0 && m.xy == 0 && m.yy == 0 }

// slidingMoments computes the moments of a sliding range.
type slidingMoments struct {
	older   []moments // older[i] sums the i+1 samples before mid
	newer   moments   // sums the samples [mid, to)
	total   moments   // the result of eval
	mid, to int

	originTime int64   // of sample mid-1
	origin     float64 // the value of that sample, which stays in the range until eval starts over
	overlaps   bool    // each sample is in at least minMomentsOverlap ranges
}

// relative returns sample i relative to the origin.
func (m *slidingMoments) relative(s *Samples, i int) (x, y float64) {
	if len(s.Times) > 0 { // Callers may omit the timestamps for a function that ignores them; see IgnoresTimes.
		x = float64(s.Times[i]-m.originTime) * 1e-3
	}
	return x, s.At(i) - m.origin
}

// eval returns the moments of samples [low, high), which are valid until the next call. Neither bound may decrease
// between calls.
func (m *slidingMoments) eval(s *Samples, low, high int) *moments {
	if low >= m.mid {
		m.older = resized(m.older, high-low)
		m.newer = moments{}
		m.mid, m.to = high, high
		m.origin = s.At(high - 1)
		if len(s.Times) > 0 {
			m.originTime = s.Times[high-1]
		}
		previous := &m.newer // still zero
		for i := range m.older {
			x, y := m.relative(s, high-1-i)
			m.older[i].setSum(previous, &moments{x: x, y: y, xx: x * x, xy: x * y, yy: y * y})
			previous = &m.older[i]
		}
	}
	for ; m.to < high; m.to++ {
		x, y := m.relative(s, m.to)
		m.newer.setSum(&m.newer, &moments{x: x, y: y, xx: x * x, xy: x * y, yy: y * y})
	}
	m.total.setSum(&m.older[m.mid-1-low], &m.newer)
	return &m.total
}

// A result is reliable only if its estimated relative error is below tolerance, which leaves a margin to the documented
// 1e-9. That is never so for NaN and infinities. Otherwise Prometheus' function is used.
const (
	tolerance = 2e-10
	epsilon   = 0x1p-53 // the relative rounding error of a float64
)

// Rescanning the range at each step is affordable if it has few samples, or if few ranges share them.
const (
	maxRescannedSamples = 32
	minMomentsOverlap   = 3
)

// level returns the magnitude that Prometheus' rounding errors are relative to. Prometheus computes with the values
// themselves, so it loses digits if they vary little relative to their size. Reproducing that takes a rescan. If that
// is not affordable for n samples, level returns 0, and the more accurate result counts as reliable.
func (m *slidingMoments) level(n float64) float64 {
	if m.overlaps && n > maxRescannedSamples {
		return 0
	}
	return math.Abs(m.origin)
}

// variance returns the population variance of samples [low, high).
func (m *slidingMoments) variance(s *Samples, low, high int) (v float64, reliable bool) {
	sums := m.eval(s, low, high)
	n := float64(high - low)
	if sums.constant() {
		return 0, true
	}
	v = (sums.yy - sums.y*sums.y/n) / n
	// Each deviation from the mean is off by about epsilon*level, which must be small beside the standard deviation.
	return v, v < math.MaxFloat64 && epsilon*m.level(n) < tolerance*math.Sqrt(v)
}

// line is a least-squares fit, with estimates of its absolute errors.
type line struct{ slope, intercept, slopeErr, interceptErr float64 }

// regression fits a line to samples [low, high), of which there must be at least two. The slope is per second, and the
// intercept is the value at the timestamp at.
func (m *slidingMoments) regression(s *Samples, low, high int, at int64) line {
	sums := m.eval(s, low, high)
	n := float64(high - low)
	if sums.constant() {
		return line{intercept: m.origin}
	}
	meanX, meanY := sums.x/n, sums.y/n
	varX := sums.xx - sums.x*meanX
	slope := (sums.xy - sums.x*meanY) / varX

	// Rounding errors are proportional to the magnitudes of the times and values that enter the sums.
	sizeX := float64(max(at-s.Times[low], s.Times[high-1]-at)) * 1e-3
	sizeY := m.level(n) + math.Sqrt(sums.yy) + math.Abs(slope)*sizeX
	slopeErr := epsilon * n * sizeX * sizeY / varX
	return line{
		slope:        slope,
		intercept:    m.origin + meanY + slope*(float64(at-m.originTime)*1e-3-meanX),
		slopeErr:     slopeErr,
		interceptErr: epsilon*(math.Abs(m.origin)+sizeY) + slopeErr*sizeX,
	}
}

// accurate reports whether an absolute error is negligible for v.
func accurate(v, err float64) bool { return err <= tolerance*math.Abs(v) && err < math.MaxFloat64 }
