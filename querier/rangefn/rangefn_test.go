package rangefn

import (
	"fmt"
	"math"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/querier/plan"
	"github.com/varvedb/varve/querier/stream"
)

// momentsTolerance applies to variance and regression, which may be more precise than in Prometheus. They may therefore
// match either variant of evalReference. The tolerances are margins for this data, not proven error bounds.
const momentsTolerance = 1e-9

// fastFuncs maps the functions that have a fast path to their greatest relative difference from Prometheus' result.
var fastFuncs = map[string]float64{
	"count_over_time": 0, "present_over_time": 0, "first_over_time": 0, "last_over_time": 0, "quantile_over_time": 0,
	"max_over_time": 0, "min_over_time": 0, "rate": 0, "increase": 0, "delta": 0, "irate": 0, "idelta": 0,
	"changes": 0, "resets": 0, "sum_over_time": 1e-14, "avg_over_time": 1e-14,
	"stddev_over_time": momentsTolerance, "stdvar_over_time": momentsTolerance,
	"deriv": momentsTolerance, "predict_linear": momentsTolerance,
}

func newWindow(name string, param float64, steps plan.Steps, rangeMs, offset int64) *plan.Window {
	w := &plan.Window{Func: name, Params: []float64{param}, Steps: steps, Range: rangeMs, Offset: offset}
	w.Args = parser.Expressions{&parser.MatrixSelector{
		VectorSelector: &parser.VectorSelector{Offset: time.Duration(offset) * time.Millisecond},
		Range:          time.Duration(rangeMs) * time.Millisecond,
	}}
	return w
}

// The kinds of values that randomSeries generates.
const (
	smallIntegers = iota
	decimals
	risingCounter
	largeWithSmallChanges
	anyMagnitude
	mostlySpecial
	zerosAndNaN
	rarelySpecial
	negativeFractions
	numKinds
)

// randomSeries returns a gauge or counter with gaps, idle periods, and possibly special values.
func randomSeries(rng *rand.Rand) *Samples {
	s := &Samples{}
	s.Scale = encoding.FloatScale
	kind := rng.IntN(numKinds)
	jitter := 1 + rng.Int64N(2)*50 // Scrapes are exact, or up to 50ms late.
	t := int64(1_700_000_000_000)
	v := 0.0
	for range 1 + rng.IntN(300) {
		t += 15_000 + rng.Int64N(jitter)
		if rng.IntN(100) == 0 {
			t += rng.Int64N(3_600_000)
		}
		switch {
		case rng.IntN(3) == 0: // The value repeats.
		case rng.IntN(50) == 0:
			v = 0
		case kind == smallIntegers:
			v = float64(rng.IntN(4))
		case kind == decimals:
			v = float64(rng.IntN(700_000)) / 1000
		case kind == risingCounter:
			v += rng.Float64()
		case kind == largeWithSmallChanges:
			v = 1e12 + float64(rng.IntN(3)*4096)
		case kind == anyMagnitude:
			v = math.Exp(rng.NormFloat64() * 20)
		case kind == mostlySpecial:
			v = []float64{math.NaN(), math.Inf(1), math.Inf(-1), math.Copysign(0, -1), 1e308, 1, 2}[rng.IntN(7)]
		case kind == zerosAndNaN:
			v = []float64{math.NaN(), math.Copysign(0, -1), 0, -1}[rng.IntN(4)]
		case kind == rarelySpecial:
			v = rng.Float64()
			if rng.IntN(40) == 0 {
				v = []float64{math.NaN(), math.Inf(1), math.Inf(-1), math.MaxFloat64}[rng.IntN(4)]
			}
		case kind == negativeFractions:
			v = -rng.Float64()
		}
		s.Times = append(s.Times, t)
		s.Values = append(s.Values, int64(math.Float64bits(v)))
	}
	if rng.IntN(2) == 0 {
		s.TryDecimals()
	}
	return s
}

// evalReference calls Prometheus' function at each step. With centered, it first subtracts the first value of the
// range, which spares variance and regression their loss of precision.
func evalReference(w *plan.Window, s *Samples, centered bool) (want []stream.Point) {
	f := New(w)
	for step := range w.Steps.Len() {
		var series promql.Series
		at := w.Steps.At(step)
		for i, t := range s.Times {
			if t > at-w.Offset-w.Range && t <= at-w.Offset {
				series.Floats = append(series.Floats, promql.FPoint{T: t, F: s.At(i)})
			}
		}
		var origin float64
		// For shorter ranges, the fast path must reproduce Prometheus' rounding; see slidingMoments.level.
		if centered && len(series.Floats) > maxRescannedSamples {
			origin = series.Floats[0].F
			for i := range series.Floats {
				series.Floats[i].F -= origin
			}
		}
		if out, ok := f.Call(w.Func, w.Args, at, series); ok {
			if w.Func == "predict_linear" {
				out.F += origin
			}
			want = append(want, stream.Point{Step: step, V: out.F})
		}
	}
	return want
}

// sameResult reports whether two results of a function agree within a relative tolerance. Minimums and maximums must
// also agree on the sign of a zero.
func sameResult(function string, got, want, tolerance float64) bool {
	if got == 0 && want == 0 && (function == "max_over_time" || function == "min_over_time") {
		return math.Signbit(got) == math.Signbit(want)
	}
	if got == want || (math.IsNaN(got) && math.IsNaN(want)) {
		return true
	}
	return !math.IsInf(want, 0) && math.Abs(got-want) <= tolerance*math.Abs(want)
}

func TestFastPathsMatchPrometheus(t *testing.T) {
	for name, tolerance := range fastFuncs {
		t.Run(name, func(t *testing.T) {
			rng := rand.New(rand.NewPCG(1, 2))
			for range 60 {
				start := 1_700_000_000_000 + rng.Int64N(60)*15_000
				step := []int64{7_000, 15_000, 60_000, 600_000}[rng.IntN(4)]
				steps := plan.Steps{Start: start, End: start + rng.Int64N(150)*step, Step: step}
				param := []float64{0, 0.5, 0.99, 1, 86_400}[rng.IntN(5)]
				rangeMs := []int64{10_000, 60_000, 300_000, 3_600_000}[rng.IntN(4)]
				w := newWindow(name, param, steps, rangeMs, (rng.Int64N(3)-1)*600_000)
				if rng.IntN(3) == 0 {
					w.Params = nil
					w.StepParams = [][]float64{make([]float64, steps.Len())}
					for i := range w.StepParams[0] {
						w.StepParams[0][i] = 1.2*rng.Float64() - 0.1 // Some are invalid as quantiles.
					}
				}

				f := New(w)
				for range 5 { // reusing f
					s := randomSeries(rng)
					want := evalReference(w, s, false)
					precise := want
					if tolerance == momentsTolerance {
						precise = evalReference(w, s, true)
					}
					got, err := f.Eval(t.Context(), s, nil)
					require.NoError(t, err)
					require.Len(t, got, len(want))
					for i, p := range want {
						v := got[i].V
						matches := sameResult(name, v, p.V, tolerance) || sameResult(name, v, precise[i].V, tolerance)
						if got[i].Step != p.Step || !matches {
							t.Fatalf("%+v: got %v, want %v", w, got[i], p)
						}
					}
				}
			}
		})
	}
}

// noisyDay returns a day of samples at a 30s interval that are not decimals.
func noisyDay() *Samples {
	s := &Samples{}
	rng := rand.New(rand.NewPCG(3, 4))
	s.Scale = encoding.FloatScale
	for i := range int64(2880) {
		v := 500 + float64(i)/10 + 100*rng.Float64()
		s.Times = append(s.Times, i*30_000)
		s.Values = append(s.Values, int64(math.Float64bits(v)))
	}
	return s
}

// Prometheus' functions rescan the range at every step, so realistic data must rarely need them.
func TestFastPathsAvoidPrometheus(t *testing.T) {
	for data, change := range map[string]func(i int, v float64) float64{
		"noisy":       func(_ int, v float64) float64 { return v },
		"large gauge": func(_ int, v float64) float64 { return 1e12 + 4096*math.Floor(v/50) },
		"ratio": func(i int, v float64) float64 {
			// Every range of 120 samples has a special value: NaN in the first 1000 samples, then +Inf, and then -0.
			if i%100 == 0 {
				return []float64{math.NaN(), math.Inf(1), math.Copysign(0, -1)}[i/1000]
			}
			return v
		},
	} {
		for name := range fastFuncs {
			w := newWindow(name, 0.9, plan.Steps{End: 86_400_000, Step: 30_000}, 3_600_000, 0)
			s := noisyDay()
			calls := 0
			for i := range s.Values {
				s.Values[i] = int64(math.Float64bits(change(i, s.At(i))))
			}
			reference := func(int, int, int64) (float64, bool) {
				calls++
				return 0, true
			}
			eval := new(fastPath).load(w, s, reference)
			require.NotNil(t, eval, "%s of %s", name, data)
			const samplesPerRange = 120 // an hour
			for high := samplesPerRange; high < len(s.Times); high++ {
				eval(high-samplesPerRange, high, s.Times[high])
			}
			require.Less(t, calls, len(s.Times)/100, "%s of %s", name, data)
		}
	}
}

func BenchmarkEval(b *testing.B) {
	for name := range fastFuncs {
		for _, minutes := range []int64{5, 360} {
			b.Run(fmt.Sprintf("%s/%dm", name, minutes), func(b *testing.B) {
				f := New(newWindow(name, 0.9, plan.Steps{End: 86_400_000, Step: 60_000}, minutes*60_000, 0))
				s := noisyDay()
				points := []stream.Point{}
				for b.Loop() {
					points, _ = f.Eval(b.Context(), s, points[:0])
				}
				b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N*len(points)), "ns/step")
			})
		}
	}
}
