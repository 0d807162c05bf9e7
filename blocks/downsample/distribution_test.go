package levels

import (
	"math"
	"testing"

	columns "github.com/varvedb/varve/blocks/encoding"
)

func TestRoundedValuesAreNear(t *testing.T) {
	for _, v := range []int64{0, 1, 999, 1000, 1001, 1999, 2003, 4999, 9999, 619_847, 700_000, 20_000, 1e15 + 12345, -20_003} {
		got := rounded(v)
		if math.Abs(float64(got-v)) > 0.00131*math.Abs(float64(v)) {
			t.Errorf("%d became %d", v, got)
		}
		if rounded(got) != got {
			t.Errorf("%d became %d, and that %d", v, got, rounded(got))
		}
	}
	for _, limit := range []int64{5, 80, 95, 700_000, 20_000, 950_000, 1_980_000_000} { // what is at a limit stays there
		if got := rounded(limit); got != limit {
			t.Errorf("%d became %d", limit, got)
		}
	}
	for _, v := range []float64{0, 1.1, -3.3e-9, 1e300, math.Inf(1)} {
		got := columns.Float(roundedFloat(int64(math.Float64bits(v))), columns.Floats)
		if got != v && math.Abs(got-v) > 0.0013*math.Abs(v) {
			t.Errorf("%v became %v", v, got)
		}
	}
}

// The fewer different values a day has, the more exactly they are kept.
func TestManyValuesAreRounded(t *testing.T) {
	for _, c := range []struct {
		values  int64
		most    int
		within  float64
		largest int64
	}{{100, 100, 0, 100}, {128, 128, 0, 1e9}, {100_000, 501, 0.0013, 1e9}} {
		var v Values
		var all []int64
		for i := range c.values {
			all = append(all, c.largest-i*(c.largest/(2*c.values)))
		}
		want := append([]int64(nil), all...)
		v.add(0, 15_000, all)
		total := int64(0)
		for _, n := range v.Counts {
			total += n
		}
		if v.Len() > c.most || total != c.values {
			t.Errorf("%d values became %d, of %d samples", c.values, v.Len(), total)
		}
		for _, w := range want {
			near := false
			for _, got := range v.Values {
				near = near || math.Abs(float64(got-w)) <= c.within*float64(w)
			}
			if !near {
				t.Fatalf("nothing is near %d of %d values", w, c.values)
			}
		}
	}
}

// A sample stands for the time in which a subquery would see it.
func TestSamplesStandForTheirTime(t *testing.T) {
	const day = 86_400
	for name, c := range map[string]struct {
		seconds []int64 // negative: a stale marker
		want    int64
	}{
		"a job":                     {[]int64{10, 25, 40, -55}, 45},
		"a missed scrape":           {[]int64{10, 25, 55, -70}, 60},
		"the other twin takes over": {[]int64{3580, 3595, 3610, 3612, -3628}, 48},
		"a pause between two jobs":  {[]int64{10, -25, 5000, -5015}, 30},
		"an end without a marker":   {[]int64{10, 25}, 315},
		"over midnight":             {[]int64{day - 20, day - 5}, 30},
	} {
		var s Samples
		for _, at := range c.seconds {
			if at < 0 {
				s.add(-at*1000, Marker)
			} else {
				s.add(at*1000, 7)
			}
		}
		b := Builder{Level: All[1], To: day * 1000}
		b.Build(&s, NoLimits)
		if got := b.Counted.Counts[0] * b.Counted.Intervals[0]; got != c.want*1000 {
			t.Errorf("%s: got %d ms, want %d s", name, got, c.want)
		}
	}
}
