package pushdown

import (
	"math"
	"slices"
	"strings"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/querier/plan"
)

// call evaluates a scan's function and comparison, one series at a time.
type call struct {
	scan        *plan.Scan
	steps       plan.Steps
	name        string          // metric name passed to the function
	inner       *call           // evaluates the subquery, if any
	subquery    samples         // output of inner
	accounted   int             // capacity of subquery already reported by growth
	params      []promql.Vector // scalar arguments
	matrix      promql.Matrix
	helper      promql.EvalNodeHelper
	annos       annotations.Annotations // for the current series
	nameChecked bool                    // checkCounterName has run
	fast        fastPath
	aggEval     aggEvaluator

	subqueryAggs aggregates // subquery results of a threshold scan
	weighted     []weighted
}

func newCall(sc *plan.Scan) *call {
	c := &call{scan: sc, steps: sc.Steps, name: sc.Metric}
	if sc.Inner != nil {
		if c.inner = newCall(sc.Inner); !sc.Inner.KeepsName() {
			c.name = ""
		}
	}
	c.matrix = promql.Matrix{{Metric: labels.FromStrings(model.MetricNameLabel, c.name)}}
	if sc.Call != nil {
		for _, arg := range sc.Call.Args {
			if n, ok := arg.(*parser.NumberLiteral); ok {
				c.params = append(c.params, promql.Vector{{F: n.Val}})
			}
		}
		c.helper.Out = make(promql.Vector, 0, 1)
	}
	return c
}

// enableRounding makes the call round range bounds to downsampling intervals; see evaluation.widthAt.
func (c *call) enableRounding(widthAt func(t int64) int64) {
	c.aggEval.widthAt = widthAt
	if c.inner != nil {
		c.inner.enableRounding(widthAt)
	}
}

// growth returns the number of values by which the subquery buffers have grown since the last call.
func (c *call) growth() int {
	if c.inner == nil {
		return 0
	}
	n := cap(c.subquery.Times) - c.accounted
	c.accounted += n
	return n + c.inner.growth()
}

// evalSamples calls emit for each step that has a result.
func (c *call) evalSamples(s *samples, emit func(step int, v float64)) {
	c.annos = nil
	if c.inner != nil {
		c.subquery.reset(0)
		c.inner.evalSamples(s, c.addStep)
		c.overSubquery(emit)
		return
	}
	c.overSamples(s, emit)
}

func (c *call) addStep(step int, v float64) {
	c.subquery.Times = append(c.subquery.Times, c.inner.steps.At(step))
	c.subquery.Values = append(c.subquery.Values, int64(math.Float64bits(v)))
}

// overSubquery applies the function to the output of inner.
func (c *call) overSubquery(emit func(step int, v float64)) {
	c.annos.Merge(c.inner.annos)
	if c.subquery.Scale = encoding.FloatScale; len(c.subquery.Times) > 0 {
		c.overSamples(&c.subquery, emit)
	}
}

// overSamples applies the function and comparison to s at each step.
func (c *call) overSamples(s *samples, emit func(step int, v float64)) {
	eval := c.function(s)
	if len(s.Times) == 0 { // timestamps were not read: there is one step, and all samples are in its range
		if v, ok := eval(0, len(s.Values), c.steps.Start); ok {
			emit(0, v)
		}
		return
	}
	found := false
	low, high, steps := 0, 0, c.steps.Len()
	size, stride := 0, 0 // size and advance of the previous range in samples, used as search hints
	for step := c.steps.Ceil(s.Times[0] + c.scan.Offset); step < steps; step++ {
		at := c.steps.At(step)
		end, prevHigh := at-c.scan.Offset, high
		high = s.after(end, high, high+stride)
		low = s.after(end-c.scan.Range, low, high-size)
		size, stride = high-low, high-prevHigh
		if low == high {
			if high == len(s.Times) {
				break
			}
			step = max(step, c.steps.Ceil(s.Times[high]+c.scan.Offset)-1)
			continue
		}
		v, ok := eval(low, high, at)
		found = found || ok
		if ok && c.scan.Comparison != nil {
			v, ok = c.scan.Comparison.Apply(v)
		}
		if ok {
			emit(step, v)
		}
	}
	if found {
		c.checkCounterName()
	}
}

// function returns the implementation that evaluates samples [low, high) at a timestamp.
func (c *call) function(s *samples) func(low, high int, at int64) (float64, bool) {
	switch {
	case c.scan.Call == nil:
		return func(_, high int, _ int64) (float64, bool) {
			return s.At(high - 1), !downsample.IsStale(s.Values[high-1], s.Scale)
		}
	case c.fast.load(c, s):
		return c.fast.fn
	}
	function, points := promql.FunctionCalls[c.scan.Call.Func.Name], s.floats()
	return func(low, high int, at int64) (float64, bool) {
		c.matrix[0].Floats = points[low:high]
		c.helper.Ts = at
		out, annos := function(c.params, c.matrix, c.scan.Args, &c.helper)
		if len(annos) > 0 {
			c.annos.Merge(annos)
		}
		c.helper.Out = out[:0]
		if len(out) == 0 {
			return 0, false
		}
		return out[0].F, true
	}
}

// checkCounterName adds the engine's "might not be a counter" annotation, at most once.
func (c *call) checkCounterName() {
	if c.nameChecked || c.scan.Call == nil {
		return
	}
	c.nameChecked = true
	if name := c.scan.Call.Func.Name; (name == "rate" || name == "increase") && c.name != "" && !hasCounterSuffix(c.name) {
		c.annos.Add(annotations.NewPossibleNonCounterInfo(c.name, c.scan.Args[0].PositionRange()))
	}
}

func hasCounterSuffix(metric string) bool {
	return slices.ContainsFunc([]string{"_total", "_sum", "_count", "_bucket"}, func(suffix string) bool {
		return strings.HasSuffix(metric, suffix)
	})
}
