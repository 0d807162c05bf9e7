package downsample

import (
	"math"
	"testing"

	"github.com/varvedb/varve/blocks/encoding"
)

func TestRoundingError(t *testing.T) {
	for _, v := range []int64{
		0, 1, 999, 1000, 1001, 1999, 2003, 4999, 9999, 619_847, 700_000, 20_000, 1e15 + 12345, -20_003,
	} {
		got := roundDecimal(v)
		if math.Abs(float64(got-v)) > 0.00131*math.Abs(float64(v)) {
			t.Errorf("roundDecimal(%d) = %d: error too large", v, got)
		}
		if roundDecimal(got) != got {
			t.Errorf("rounding is not idempotent: %d, %d, %d", v, got, roundDecimal(got))
		}
	}
	// Typical thresholds must stay exact.
	for _, limit := range []int64{5, 80, 95, 700_000, 20_000, 950_000, 1_980_000_000} {
		if got := roundDecimal(limit); got != limit {
			t.Errorf("roundDecimal(%d) = %d, want it unchanged", limit, got)
		}
	}
	for _, v := range []float64{0, 1.1, -3.3e-9, 1e300, math.Inf(1)} {
		got := encoding.Float(roundFloat(int64(math.Float64bits(v))), encoding.FloatScale)
		if got != v && math.Abs(got-v) > 0.0013*math.Abs(v) {
			t.Errorf("roundFloat(%v) = %v: error too large", v, got)
		}
	}
}

// Values are kept exactly up to maxExactValues distinct ones per day, and are rounded beyond that.
func TestDistributionRounding(t *testing.T) {
	for _, c := range []struct {
		numValues int64
		maxRows   int
		tolerance float64
		largest   int64
	}{
		{numValues: 100, maxRows: 100, largest: 100},
		{numValues: 128, maxRows: 128, largest: 1e9},
		{numValues: 100_000, maxRows: 501, tolerance: 0.0013, largest: 1e9},
	} {
		// Generate numValues values, descending in equal steps from largest. The step is rounded down to an integer.
		var dist Distribution
		var values []int64
		for i := range c.numValues {
			values = append(values, c.largest-i*(c.largest/(2*c.numValues)))
		}
		want := append([]int64(nil), values...)
		dist.add(0, 15_000, values) // The end of the day and the scrape interval do not matter here.
		total := int64(0)
		for _, n := range dist.Counts {
			total += n
		}
		if dist.numRows() > c.maxRows || total != c.numValues {
			t.Errorf("%d values: got %d rows with a total count of %d", c.numValues, dist.numRows(), total)
		}
		for _, w := range want {
			near := false
			for _, got := range dist.Values {
				near = near || math.Abs(float64(got-w)) <= c.tolerance*float64(w)
			}
			if !near {
				t.Fatalf("no row within tolerance of %d (%d values)", w, c.numValues)
			}
		}
	}
}

// A distribution (the count of each value in a day) also records how long its samples lasted. As in a PromQL subquery,
// a sample lasts until the next sample or stale marker, but at most for the 5m lookback delta.
func TestDistributionCoverage(t *testing.T) {
	const day = 86_400
	for name, c := range map[string]struct {
		seconds []int64 // Sample times since midnight. A negative number is a stale marker at that time.
		want    int64   // Seconds covered by all samples together.
	}{
		"single job":          {[]int64{10, 25, 40, -55}, 45},
		"missed scrape":       {[]int64{10, 25, 55, -70}, 60},
		"HA replica failover": {[]int64{3580, 3595, 3610, 3612, -3628}, 48},
		"pause between jobs":  {[]int64{10, -25, 5000, -5015}, 30},
		"no stale marker":     {[]int64{10, 25}, 315},
		"across midnight":     {[]int64{day - 20, day - 5}, 30},
	} {
		var s Samples
		for _, sec := range c.seconds {
			if sec < 0 {
				s.add(-sec*1000, StaleMarker)
			} else {
				s.add(sec*1000, 7)
			}
		}
		b := Builder{Resolution: Resolutions[1], To: day * 1000}
		b.Build(&s, Unbounded)
		if got := b.Distribution.Counts[0] * b.Distribution.Intervals[0]; got != c.want*1000 {
			t.Errorf("%s: got %d ms, want %d s", name, got, c.want)
		}
	}
}
