// Package rangefn evaluates instant selectors and range functions at every step, one series at a time. Scans apply it
// to stored samples, and subqueries to the results of their body.
//
// Common functions have implementations that slide over a series. The rest call those of Prometheus for each step.
package rangefn

import (
	"context"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/querier/plan"
	"github.com/varvedb/varve/querier/stream"
)

// Func evaluates a window. It is not safe for concurrent use.
type Func struct {
	*plan.Window
	// Metric is the name of the current series, for annotations.
	Metric string
	// Annotations accumulates over all series.
	Annotations annotations.Annotations

	checked string // the last name that CheckCounterName has seen
	params  []promql.Vector
	matrix  promql.Matrix
	helper  promql.EvalNodeHelper
	fast    fastPath
}

// New returns a Func for w.
func New(w *plan.Window) *Func {
	f := &Func{Window: w, matrix: promql.Matrix{{}}}
	for range max(len(w.Params), len(w.StepParams)) {
		f.params = append(f.params, promql.Vector{{}})
	}
	f.helper.Out = make(promql.Vector, 0, 1)
	return f
}

// checkInterval is the number of samples, summed over ranges, after which Eval checks for cancellation.
const checkInterval = 1 << 18

// Eval appends the result at each step that has one. s may include stale markers only if the window IsInstant. Its
// timestamps may be omitted if IgnoresTimes and all samples are in range. Like Prometheus' functions, it panics with an
// error if a parameter is invalid.
func (f *Func) Eval(ctx context.Context, s *Samples, dst []stream.Point) ([]stream.Point, error) {
	if len(s.Values) == 0 {
		return dst, nil
	}
	if f.IsInstant() {
		return f.evalInstant(s, dst), nil
	}
	eval := f.function(s)
	before := len(dst)
	// Without timestamps, there is a single step, and all samples are in its range; see IgnoresTimes.
	if len(s.Times) == 0 {
		if v, ok := eval(0, len(s.Values), f.Steps.Start); ok {
			dst = append(dst, stream.Point{V: v})
		}
		return dst, nil
	}

	// Without local copies, these fields would be reloaded at each step.
	steps := f.Steps
	offset := f.Offset
	length := f.Range
	times := s.Times
	var low, high, work int
	size, stride := 0, 0 // size and advance of the previous range in samples, used as search hints
	numSteps := steps.Len()
	for step := steps.Ceil(times[0] + offset); step < numSteps; step++ {
		at := steps.At(step)
		end := at - offset
		// times[low:high] are in (end-length, end]. The last two arguments of after are a lower bound and a guess.
		prevHigh := high
		high = after(times, end, high, high+stride)
		low = after(times, end-length, low, high-size)
		size = high - low
		stride = high - prevHigh
		if low == high {
			if high == len(times) {
				break
			}
			// The range is empty. Skip to the first step that can see the next sample.
			step = max(step, steps.Ceil(times[high]+offset)-1)
			continue
		}
		if v, ok := eval(low, high, at); ok {
			dst = append(dst, stream.Point{Step: step, V: v})
		}
		work += size
		if work > checkInterval {
			work = 0
			if ctx.Err() != nil {
				return dst, ctx.Err()
			}
		}
	}
	if len(dst) > before {
		f.CheckCounterName()
	}
	return dst, nil
}

// evalInstant implements Eval for a window that looks only at the latest sample.
func (f *Func) evalInstant(s *Samples, dst []stream.Point) []stream.Point {
	// The compiler cannot tell that appending to dst leaves these unchanged.
	steps := f.Steps
	offset := f.Offset
	times := s.Times
	values := s.Values[:len(s.Times)]
	scale := s.Scale

	timestamp := f.Func == "timestamp"
	var high, stride int
	lookback := max(1, f.Range) // Even if it is under 1 ms, a sample at the step counts.
	numSteps := steps.Len()
	for step := steps.Ceil(times[0] + offset); step < numSteps; step++ {
		end := steps.At(step) - offset
		prevHigh := high
		high = after(times, end, high, high+stride)
		stride = high - prevHigh
		// high is at least 1, because the loop starts at the first step that can see times[0].
		t, v := times[high-1], values[high-1]
		tooOld := t <= end-lookback
		switch {
		case tooOld && high == len(times):
			return dst
		case tooOld: // Skip to the first step that can see the next sample.
			step = steps.Ceil(times[high]+offset) - 1
		case downsample.IsStale(v, scale): // The step has no result.
		case timestamp:
			dst = append(dst, stream.Point{Step: step, V: float64(t) / 1000})
		default:
			dst = append(dst, stream.Point{Step: step, V: encoding.Float(v, scale)})
		}
	}
	return dst
}

// IgnoresTimes reports whether the window has a single step and a function that does not look at timestamps.
func (f *Func) IgnoresTimes() bool { return f.Traits().IgnoresTimes && f.Steps.Len() == 1 }

// rangeFunc evaluates the samples [low, high), of which there is at least one, at a timestamp. Neither bound may
// decrease between calls.
type rangeFunc func(low, high int, at int64) (float64, bool)

// function returns the implementation for a series.
func (f *Func) function(s *Samples) rangeFunc {
	function := promql.FunctionCalls[f.Func]
	reference := func(low, high int, at int64) (float64, bool) {
		f.matrix[0].Floats = s.floats()[low:high]
		f.matrix[0].Histograms = nil
		out := f.call(function, f.Args, at)
		if len(out) == 0 {
			return 0, false
		}
		return out[0].F, true
	}
	if fast := f.fast.load(f.Window, s, reference); fast != nil {
		return fast
	}
	return reference
}

func (f *Func) call(function promql.FunctionCall, args parser.Expressions, at int64) promql.Vector {
	f.helper.Ts = at
	for i := range f.params {
		f.params[i][0].F = f.Param(i, at)
	}
	out, annos := function(f.params, f.matrix, args, &f.helper)
	if len(annos) > 0 {
		f.Annotations.Merge(annos)
	}
	f.helper.Out = out[:0]
	return out
}

// Call applies one of Prometheus' functions to the samples of a single range, which may include native histograms.
func (f *Func) Call(name string, args parser.Expressions, at int64, samples promql.Series) (promql.Sample, bool) {
	if len(samples.Floats)+len(samples.Histograms) == 0 {
		return promql.Sample{}, false
	}
	samples.Metric = f.matrix[0].Metric // Reuse the labels of the previous call, unless the name has changed.
	if samples.Metric.Get(model.MetricNameLabel) != f.Metric {
		samples.Metric = labels.FromStrings(model.MetricNameLabel, f.Metric)
	}
	f.matrix[0] = samples
	if out := f.call(promql.FunctionCalls[name], args, at); len(out) > 0 {
		return out[0], true
	}
	return promql.Sample{}, false
}

// CheckCounterName adds Prometheus' "might not be a counter" annotation if it applies. Call it for a series with float
// results.
func (f *Func) CheckCounterName() {
	if f.Metric == f.checked {
		return
	}
	f.checked = f.Metric
	if f.DoubtsCounter(f.Metric) {
		f.Annotations.Add(annotations.NewPossibleNonCounterInfo(f.Metric, f.Args[0].PositionRange()))
	}
}
