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

// fastFuncs maps the functions that have a fast path to their greatest relative difference from Prometheus' result.
var fastFuncs = map[string]float64{
	"count_over_time": 0, "present_over_time": 0, "first_over_time": 0, "last_over_time": 0, "quantile_over_time": 0,
	"max_over_time": 0, "min_over_time": 0, "rate": 0, "increase": 0, "delta": 0, "irate": 0, "idelta": 0,
	"changes": 0, "resets": 0, "sum_over_time": 1e-14, "avg_over_time": 1e-14,
	"stddev_over_time": 1e-9, "stdvar_over_time": 1e-9, "deriv": 1e-9, "predict_linear": 1e-9,
}

func newWindow(name string, param float64, steps plan.Steps, rangeMs, offset int64) *plan.Window {
	w := &plan.Window{Func: name, Params: []float64{param}, Steps: steps, Range: rangeMs, Offset: offset}
	w.Args = parser.Expressions{&parser.MatrixSelector{
		VectorSelector: &parser.VectorSelector{Offset: time.Duration(offset) * time.Millisecond},
		Range:          time.Duration(rangeMs) * time.Millisecond,
	}}
	return w
}

// randomSeries returns a gauge or counter with gaps, idle periods, and possibly special values.
func randomSeries(rng *rand.Rand) *Samples {
	s := &Samples{}
	s.Scale = encoding.FloatScale
	kind, jitter, t, v := rng.IntN(9), 1+rng.Int64N(2)*50, int64(1_700_000_000_000), 0.
	for range 1 + rng.IntN(300) {
		if t += 15_000 + rng.Int64N(jitter); rng.IntN(100) == 0 {
			t += rng.Int64N(3_600_000)
		}
		switch {
		case rng.IntN(3) == 0:
		case rng.IntN(50) == 0:
			v = 0
		case kind == 0:
			v = float64(rng.IntN(4))
		case kind == 1:
			v = float64(rng.IntN(700_000)) / 1000
		case kind == 2:
			v += rng.Float64()
		case kind == 3:
			v = 1e12 + float64(rng.IntN(3)*4096)
		case kind == 4:
			v = math.Exp(rng.NormFloat64() * 20)
		case kind == 5:
			v = []float64{math.NaN(), math.Inf(1), math.Inf(-1), math.Copysign(0, -1), 1e308, 1, 2}[rng.IntN(7)]
		case kind == 6:
			v = []float64{math.NaN(), math.Copysign(0, -1), 0, -1}[rng.IntN(4)]
		case kind == 7:
			if v = rng.Float64(); rng.IntN(40) == 0 {
				v = []float64{math.NaN(), math.Inf(1), math.Inf(-1), math.MaxFloat64}[rng.IntN(4)]
			}
		default:
			v = -rng.Float64()
		}
		s.Times, s.Values = append(s.Times, t), append(s.Values, int64(math.Float64bits(v)))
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

func TestFastPathsMatchPrometheus(t *testing.T) {
	for name, tolerance := range fastFuncs {
		t.Run(name, func(t *testing.T) {
			rng := rand.New(rand.NewPCG(1, 2))
			for range 60 {
				start, step := 1_700_000_000_000+rng.Int64N(60)*15_000, []int64{7_000, 15_000, 60_000, 600_000}[rng.IntN(4)]
				steps := plan.Steps{Start: start, End: start + rng.Int64N(150)*step, Step: step}
				param := []float64{0, 0.5, 0.99, 1, 86_400}[rng.IntN(5)]
				rangeMs := []int64{10_000, 60_000, 300_000, 3_600_000}[rng.IntN(4)]
				w := newWindow(name, param, steps, rangeMs, (rng.Int64N(3)-1)*600_000)
				if rng.IntN(3) == 0 {
					w.Params, w.StepParams = nil, [][]float64{make([]float64, steps.Len())}
					for i := range w.StepParams[0] {
						w.StepParams[0][i] = 1.2*rng.Float64() - 0.1
					}
				}
				f := New(w)
				for range 5 { // reusing f
					s := randomSeries(rng)
					want := evalReference(w, s, false)
					precise := want
					if tolerance == 1e-9 {
						precise = evalReference(w, s, true)
					}
					got, err := f.Eval(t.Context(), s, nil)
					require.NoError(t, err)
					require.Len(t, got, len(want))
					for i, p := range want {
						v := got[i].V
						matches := func(want float64) bool {
							if v == 0 && want == 0 && (name == "max_over_time" || name == "min_over_time") {
								return math.Signbit(v) == math.Signbit(want)
							}
							return v == want || math.IsNaN(v) && math.IsNaN(want) ||
								!math.IsInf(want, 0) && math.Abs(v-want) <= tolerance*math.Abs(want)
						}
						if got[i].Step != p.Step || !matches(p.V) && !matches(precise[i].V) {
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
	s, rng := &Samples{}, rand.New(rand.NewPCG(3, 4))
	s.Scale = encoding.FloatScale
	for i := range int64(2880) {
		v := 500 + float64(i)/10 + 100*rng.Float64()
		s.Times, s.Values = append(s.Times, i*30_000), append(s.Values, int64(math.Float64bits(v)))
	}
	return s
}

// Prometheus' functions rescan the range at every step, so realistic data must rarely need them.
func TestFastPathsAvoidPrometheus(t *testing.T) {
	for data, change := range map[string]func(i int, v float64) float64{
		"noisy":       func(_ int, v float64) float64 { return v },
		"large gauge": func(_ int, v float64) float64 { return 1e12 + 4096*math.Floor(v/50) },
		"ratio": func(i int, v float64) float64 {
			if i%100 == 0 {
				return []float64{math.NaN(), math.Inf(1), math.Copysign(0, -1)}[i/1000]
			}
			return v
		},
	} {
		for name := range fastFuncs {
			w, s, calls := newWindow(name, 0.9, plan.Steps{End: 86_400_000, Step: 30_000}, 3_600_000, 0), noisyDay(), 0
			for i := range s.Values {
				s.Values[i] = int64(math.Float64bits(change(i, s.At(i))))
			}
			eval := new(fastPath).load(w, s, func(int, int, int64) (float64, bool) { calls++; return 0, true })
			require.NotNil(t, eval, "%s of %s", name, data)
			for high := 120; high < len(s.Times); high++ {
				eval(high-120, high, s.Times[high])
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
				s, points := noisyDay(), []stream.Point{}
				for b.Loop() {
					points, _ = f.Eval(b.Context(), s, points[:0])
				}
				b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N*len(points)), "ns/step")
			})
		}
	}
}
