package rangefn

import (
	"math"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/promql"

	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/encoding"
)

// A series can mix decimal files of different scales with float files.
func TestSamplesMergeMixedScales(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	for range 3000 {
		var s Samples
		var want []promql.FPoint
		next := int64(0)
		for range random.IntN(5) { // days
			for range 1 + random.IntN(2) { // files per day
				// The scale is encoding.FloatScale, which is -1, or 0 to 2 decimal places.
				scale := random.IntN(4) - 1
				start := len(s.Values)
				at := next
				for range random.IntN(5) {
					at += 2 * (1 + random.Int64N(5))
					v := random.Int64N(2000) - 1000
					if scale == encoding.FloatScale {
						values := []float64{math.Float64frombits(value.StaleNaN), 0.25, 3, 1. / 3, math.Copysign(0, -1)}
						v = int64(math.Float64bits(values[random.IntN(len(values))]))
					}
					s.Times = append(s.Times, at)
					s.Values = append(s.Values, v)
					want = append(want, promql.FPoint{T: at, F: encoding.Float(v, scale)})
				}
				s.MergeTail(start, scale)
				next++ // Steps are even, so the two files of a day interleave without equal timestamps.
			}
			next += 100
		}

		slices.SortFunc(want, func(a, b promql.FPoint) int { return int(a.T - b.T) })
		for range 2 { // with and without stale markers
			// Discard the result that floats has cached.
			s.points = s.points[:0]
			if random.IntN(2) == 0 {
				s.TryDecimals()
			}
			downsample.ToFloats(s.Values, s.Scale)
			s.Scale = encoding.FloatScale
			same := func(a, b promql.FPoint) bool { return a.T == b.T && math.Float64bits(a.F) == math.Float64bits(b.F) }
			if !slices.EqualFunc(s.floats(), want, same) {
				t.Fatalf("got %v, want %v", s.floats(), want)
			}
			s.DropStale(0, s.Scale)
			want = slices.DeleteFunc(want, func(p promql.FPoint) bool {
				return math.Float64bits(p.F) == math.Float64bits(math.Float64frombits(value.StaleNaN))
			})
		}
	}
}

func TestSamplesAfter(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	for range 3000 {
		s := Samples{Samples: downsample.Samples{Times: make([]int64, random.IntN(30))}}
		for i := range s.Times {
			s.Times[i] = random.Int64N(60)
		}
		slices.Sort(s.Times)
		s.Times = slices.Compact(s.Times)
		at := random.Int64N(70) - 5
		from := random.IntN(len(s.Times) + 1)
		guess := random.IntN(40) - 5
		want := from
		for want < len(s.Times) && s.Times[want] <= at {
			want++
		}
		got := after(s.Times, at, from, guess)
		fromIsValid := from == 0 || s.Times[from-1] <= at // Callers never start beyond the result.
		if fromIsValid && got != want {
			t.Fatalf("times %v: after(%d, %d) = %d, want %d", s.Times, at, from, got, want)
		}
	}
}

func TestQuickselect(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	for range 2000 {
		keys := make([]int64, 1+random.IntN(50))
		for i := range keys {
			keys[i] = random.Int64N(1 + random.Int64N(60))
		}
		want := slices.Sorted(slices.Values(keys))
		n := random.IntN(len(keys))
		quickselect(keys, n)
		if keys[n] != want[n] || slices.Max(keys[:n+1]) > want[n] || slices.Min(keys[n:]) < want[n] {
			t.Fatalf("got %v at index %d of %v, want %v", keys[n], n, keys, want)
		}
		slices.Sort(keys)
		if !slices.Equal(keys, want) {
			t.Fatalf("got %v, want %v", keys, want)
		}
	}
}
