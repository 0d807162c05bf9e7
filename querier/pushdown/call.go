package leaves

import (
	"math"
	"slices"
	"strings"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/util/annotations"

	levels "github.com/varvedb/varve/blocks/downsample"
	columns "github.com/varvedb/varve/blocks/encoding"
)

// call computes the value of a leaf for one series.
type call struct {
	l      *Leaf
	g      Grid
	name   string          // of the metric, as the function sees it
	inner  *call           // computes the samples
	steps  samples         // which it has computed
	room   int             // for how many of them, as grown has said
	params []promql.Vector // the arguments that are numbers
	matrix promql.Matrix
	helper promql.EvalNodeHelper
	notes  annotations.Annotations // of the last series
	noted  bool                    // a series had the note about names of counters
	fast   fast
	sums   sums

	ranges   windows // what days have, and steps of a subquery in others
	weighted []weighted
	guesses  []guess
}

func newCall(l *Leaf) *call {
	c := &call{l: l, g: l.Grid, name: l.Metric}
	if l.inner != nil {
		if c.inner = newCall(l.inner); !l.inner.named() {
			c.name = ""
		}
	}
	c.matrix = promql.Matrix{{Metric: labels.FromStrings(labels.MetricName, c.name)}}
	if l.Call != nil {
		for _, arg := range l.Call.Args {
			if n, ok := arg.(*parser.NumberLiteral); ok {
				c.params = append(c.params, promql.Vector{{F: n.Val}})
			}
		}
		c.helper.Out = make(promql.Vector, 0, 1)
	}
	return c
}

// widen has ranges begin and end with windows at times of which there is nothing finer: see evaluation.widthAt.
func (c *call) widen(widthAt func(t int64) int64) {
	c.sums.widthAt = widthAt
	if c.inner != nil {
		c.inner.widen(widthAt)
	}
}

// grown returns how many more values there is room for than when it was asked before.
func (c *call) grown() int {
	if c.inner == nil {
		return 0
	}
	n := cap(c.steps.Times) - c.room
	c.room += n
	return n + c.inner.grown()
}

// each calls put for each step at which the samples have a value.
func (c *call) each(s *samples, put func(step int, v float64)) {
	c.notes = nil
	if c.inner != nil {
		c.steps.reset(0)
		c.inner.each(s, c.addStep)
		c.overSteps(put)
		return
	}
	c.over(s, put)
}

// addStep notes a value of the inner call.
func (c *call) addStep(step int, v float64) {
	c.steps.Times = append(c.steps.Times, c.inner.g.at(step))
	c.steps.Values = append(c.steps.Values, int64(math.Float64bits(v)))
}

// overSteps is each for the values of the inner call.
func (c *call) overSteps(put func(step int, v float64)) {
	c.notes.Merge(c.inner.notes)
	if c.steps.Scale = columns.Floats; len(c.steps.Times) > 0 {
		c.over(&c.steps, put)
	}
}

// over calls put for each step at which there is a value over these samples.
func (c *call) over(s *samples, put func(step int, v float64)) {
	of := c.function(s)
	if len(s.Times) == 0 { // all are in the window
		if v, ok := of(0, len(s.Values), c.g.Start); ok {
			put(0, v)
		}
		return
	}
	found := false
	low, high, steps := 0, 0, c.g.steps()
	wide, far := 0, 0 // how many samples the last window had, and how far its end was from that of the one before
	for step := c.g.first(s.Times[0] + c.l.offset); step < steps; step++ {
		at := c.g.at(step)
		end, before := at-c.l.offset, high
		high = s.after(end, high, high+far)
		low = s.after(end-c.l.window, low, high-wide)
		wide, far = high-low, high-before
		if low == high {
			if high == len(s.Times) {
				break
			}
			step = max(step, c.g.first(s.Times[high]+c.l.offset)-1)
			continue
		}
		v, ok := of(low, high, at)
		found = found || ok
		if ok && c.l.comparison != nil {
			v, ok = c.l.comparison.of(v)
		}
		if ok {
			put(step, v)
		}
	}
	if found {
		c.noteName()
	}
}

// function returns what computes the value of the samples [low, high) at a time (Unix ms). It is false if there is
// none.
func (c *call) function(s *samples) func(low, high int, at int64) (float64, bool) {
	switch {
	case c.l.Call == nil:
		return func(_, high int, _ int64) (float64, bool) {
			return s.At(high - 1), !levels.IsMarker(s.Values[high-1], s.Scale)
		}
	case c.fast.load(c, s):
		return c.fast.of
	}
	function, points := promql.FunctionCalls[c.l.Call.Func.Name], s.floats()
	return func(low, high int, at int64) (float64, bool) {
		c.matrix[0].Floats = points[low:high]
		c.helper.Ts = at
		out, notes := function(c.params, c.matrix, c.l.args, &c.helper)
		if len(notes) > 0 {
			c.notes.Merge(notes)
		}
		c.helper.Out = out[:0]
		if len(out) == 0 {
			return 0, false
		}
		return out[0].F, true
	}
}

// noteName notes once if the metric has no name of a counter, but is used as one.
func (c *call) noteName() {
	if c.noted || c.l.Call == nil {
		return
	}
	c.noted = true
	if name := c.l.Call.Func.Name; (name == "rate" || name == "increase") && c.name != "" && !isCounter(c.name) {
		c.notes.Add(annotations.NewPossibleNonCounterInfo(c.name, c.l.args[0].PositionRange()))
	}
}

// isCounter tells whether a metric is named as counters are.
func isCounter(metric string) bool {
	return slices.ContainsFunc([]string{"_total", "_sum", "_count", "_bucket"}, func(suffix string) bool {
		return strings.HasSuffix(metric, suffix)
	})
}
