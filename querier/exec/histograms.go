package exec

import (
	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"

	"github.com/varvedb/varve/querier/plan"
	"github.com/varvedb/varve/querier/stream"
)

// The operators in this file cover the usual query on native histograms, histogram_quantile(q, sum(rate(x[5m]))). They
// give up on irregular input, such as a mix with floats, where Prometheus' result and annotations depend on the order
// of the series.
// errIrregular makes buildOperator build the inputs again and pass them to Prometheus' engine. It must therefore be
// returned while the operator is built, and not later from its stream.
var errIrregular = needsEngineError{reason: plan.ReasonHistograms, consumed: true}

// histogramOperator returns the value of a node that has native histograms in its last input.
func (n *node) histogramOperator(in []value) (value, error) {
	if e, ok := n.Expr.(*parser.AggregateExpr); ok && e.Op == parser.SUM {
		return n.sumHistograms(in[0].Stream, newGrouping(e.Grouping, e.Without))
	}
	if n.Op == plan.OpHistogramQuantile {
		return n.nativeQuantile(in[0].scalar, in[1].Stream)
	}
	if n.sortsByLabel() {
		return n.sort(in[0].Stream)
	}
	return value{}, needsEngineError{reason: plan.ReasonHistograms}
}

// histogramSum is a compensated sum of native histograms.
type histogramSum struct {
	sum, comp *histogram.FloatHistogram
	hints     [histogram.GaugeType + 1]bool // the counter reset hints of the terms
	irregular bool                          // a term could not be added, or only by reconciling custom bucket bounds
}

// add adds h, and returns the bytes that it has allocated. Sizes are doubled, because comp is as large as sum.
func (c *histogramSum) add(h *histogram.FloatHistogram) int {
	if c.sum == nil {
		c.sum = h.Copy()
		return 2 * h.Size()
	}
	before := c.sum.Size()
	comp, _, reconciled, err := c.sum.KahanAdd(h, c.comp)
	c.comp = comp
	c.irregular = c.irregular || reconciled || err != nil
	return 2 * max(0, c.sum.Size()-before)
}

// compensate adds the accumulated rounding error to the sum.
func (c *histogramSum) compensate() {
	if c.comp != nil && !c.irregular {
		_, _, _, err := c.sum.Add(c.comp)
		c.comp = nil
		c.irregular = err != nil
	}
}

func (c *histogramSum) merge(o *histogramSum) {
	// Add the sum and its compensation separately. Combining them first would round the compensation off.
	if o.sum != nil {
		c.add(o.sum)
	}
	if o.comp != nil {
		c.add(o.comp)
	}
	for hint, seen := range o.hints {
		c.hints[hint] = c.hints[hint] || seen
	}
	c.irregular = c.irregular || o.irregular
}

func (n *node) sumHistograms(in stream.Stream, by grouping) (value, error) {
	// A rank is a series' position in an ordered result, such as that of sort. As in Prometheus, groups keep that order
	// only in an instant query.
	if !n.isInstant() {
		in = unranked(in)
	}
	steps := n.Steps.Len()
	// Each group has a window, with one sum for each step from window.first on. cover extends it to a series' steps.
	add := func(w *window[histogramSum], s *stream.Series, m *meter) {
		first, last := s.Histograms[0], s.Histograms[len(s.Histograms)-1] // Not empty, because of rejectFloats.
		w.cover([]stream.Point{{Step: first.Step}, {Step: last.Step}}, steps, m)
		for _, p := range s.Histograms {
			c := w.at(p.Step)
			m.bytes += c.add(p.H)
			c.hints[p.H.CounterResetHint] = true
		}
	}
	groups, err := groupBy(n, rejectFloats(in), by, add, mergeWindows((*histogramSum).merge))
	if err != nil {
		return value{}, err
	}

	list := sortedGroups(groups)
	for _, g := range list {
		for i := range g.state.cells {
			c := &g.state.cells[i]
			c.compensate()
			// Prometheus warns of this conflict, so its engine must evaluate the sum.
			hintsConflict := c.hints[histogram.CounterReset] && c.hints[histogram.NotCounterReset]
			if c.irregular || hintsConflict {
				return value{}, errIrregular
			}
		}
	}

	schema := by.schema(in.Schema)
	schema.Histograms = true
	fill := func(i int, out *stream.Series) {
		list[i].identify(out)
		for k, c := range list[i].state.cells {
			if c.sum != nil {
				out.Histograms = append(out.Histograms, stream.HPoint{Step: list[i].state.first + k, H: c.sum.Compact(0)})
			}
		}
	}
	return value{Stream: generated(schema, len(list), fill, n.releaser())}, nil
}

func rejectFloats(in stream.Stream) stream.Stream {
	return transform(in, func() func(*stream.Series) error {
		return func(s *stream.Series) error {
			if len(s.Points) > 0 {
				return errIrregular
			}
			return nil
		}
	})
}

// nativeQuantile evaluates histogram_quantile on native histograms.
// A float in the input may be the bucket of a classic histogram, so it leaves the whole call to the engine.
func (n *node) nativeQuantile(q scalar, in stream.Stream) (value, error) {
	n.checkQuantiles(q)
	pos := n.Expr.(*parser.Call).Args[1].PositionRange()
	out := each(rejectFloats(in), func(s *stream.Series) {
		for _, p := range s.Histograms {
			v, annos := promql.HistogramQuantile(q.at(p.Step), p.H, "", pos)
			s.Points = append(s.Points, stream.Point{Step: p.Step, V: v})
			n.annotate(annos)
		}
		s.Histograms = s.Histograms[:0]
	})
	out.Histograms = false
	t, err := n.materialize(out, noLimit) // Nothing can be returned until all series are known to be regular.
	return value{Stream: n.dropMetadata(t.stream())}, err
}
