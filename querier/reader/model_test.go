package reader

import (
	"math"
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"
)

// shapes generate the next value of a series from the previous one.
var shapes = map[string]func(rng *rand.Rand, v float64) float64{
	"noise":       func(rng *rand.Rand, _ float64) float64 { return -3 + rng.NormFloat64() },
	"random walk": func(rng *rand.Rand, v float64) float64 { return v + float64(rng.IntN(21)/10-1) },
	"flapping": func(rng *rand.Rand, v float64) float64 {
		return float64(boolToInt((v > 0) != (rng.IntN(30) == 0)))
	},
	"codes": func(rng *rand.Rand, v float64) float64 {
		if rng.IntN(60) == 0 {
			return []float64{0, 31, 43, 79}[rng.IntN(4)]
		}
		return v
	},
	"counter": func(rng *rand.Rand, v float64) float64 {
		return float64(boolToInt(rng.IntN(150) > 0))*v + 10*rng.Float64()
	},
	"slow counter": func(rng *rand.Rand, v float64) float64 {
		return float64(boolToInt(rng.IntN(150) > 0))*v + float64(rng.IntN(40)/39)
	},
	"not finite": func(rng *rand.Rand, _ float64) float64 {
		return []float64{1, 2, 3, 4, math.NaN(), math.Inf(1)}[rng.IntN(6)]
	},
}

// A model agrees with the aggregate that it was fitted to, and its summaries agree with its samples.
func TestSampleModel(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 2))
	for name, next := range shapes {
		for range 2000 {
			var want summary
			n, v := []int{1, 2, 3, 5, 20, 240}[rng.IntN(6)], next(rng, float64(rng.IntN(2)*1000))
			for i := range n {
				want.merge(sampleSummary(int64(i)*15_000+rng.Int64N(50), v))
				v = next(rng, v)
			}
			var m sampleModel
			counter := name == "counter" || name == "slow counter"
			m.fit(want, counter)
			samples := func(start, end int64) (s summary) {
				for i := range n {
					if at := m.time(i); at > start && at <= end {
						s.merge(sampleSummary(at, m.value(i)))
					}
				}
				return s
			}
			same := func(field string, a, b float64) {
				if a != b && !(math.IsNaN(a) && math.IsNaN(b)) && !(math.Abs(a-b) <= 1e-6*(1+math.Abs(a))) {
					t.Fatalf("%s: %s is %v, want %v\n%+v", name, field, b, a, m)
				}
			}
			got := samples(-1, math.MaxInt64)
			require.Equal(t, [2]int64{want.firstAt, want.lastAt}, [2]int64{got.firstAt, got.lastAt})
			same("count", want.n, got.n)
			same("first", want.first, got.first)
			same("last", want.last, got.last)
			if name == "not finite" {
				continue
			}
			require.True(t, got.min >= want.min-1e-9 && got.max <= want.max+1e-9, "%s: %+v", name, m)
			if counter && int(want.resets)*2+1 <= n {
				same("correction", want.correction, got.correction)
			}
			if want.resets == 0 || want.resets > 1 && 4*want.resets > want.changes && !counter {
				same("sum", want.sum, got.sum)
				same("min", want.min, got.min)
				same("max", want.max, got.max)
			}
			start := rng.Int64N(want.lastAt + 1)
			end := start + rng.Int64N(want.lastAt+1)
			if part, direct := m.summarize(start, end, true), samples(start, end); direct.n < want.n {
				require.Equal(t, [2]int64{direct.firstAt, direct.lastAt}, [2]int64{part.firstAt, part.lastAt})
				same("partial count", direct.n, part.n)
				same("partial sum", direct.sum, part.sum)
				same("partial min", direct.min, part.min)
				same("partial max", direct.max, part.max)
			}
		}
	}
}
