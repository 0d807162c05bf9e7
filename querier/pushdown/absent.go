package leaves

import (
	"slices"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/schema"
)

// absent returns the leaf of absent or absent_over_time around a selector, and nil for any other call. The leaf finds
// out when any series is present, and its result is the opposite.
func (o Options) absent(n *parser.Call) (l *Leaf) {
	switch n.Func.Name {
	case "absent":
		l = o.selector(n.Args[0])
	case "absent_over_time":
		of, ok := n.Args[0].(*parser.MatrixSelector)
		if !ok {
			return nil
		}
		if l = o.selector(of.VectorSelector); l != nil {
			l.Call = &parser.Call{Func: parser.Functions["present_over_time"], Args: n.Args, PosRange: n.PosRange}
			l.args, l.window = n.Args, of.Range.Milliseconds()
		}
	}
	if l != nil {
		l.absent, l.Aggregation = true, &parser.AggregateExpr{Op: parser.GROUP}
	}
	return l
}

// invert returns a series with the value 1 at the steps at which none of these has a value.
func (l *Leaf) invert(all []promql.Series) []promql.Series {
	present := make([]bool, l.Grid.steps())
	for _, s := range all {
		for _, p := range s.Floats {
			if !value.IsStaleNaN(p.F) {
				present[l.Grid.first(p.T)] = true
			}
		}
		for _, p := range s.Histograms {
			present[l.Grid.first(p.T)] = true
		}
	}
	var out output
	for step, is := range present {
		if !is {
			out.add(l.Grid, step, 1)
		}
	}
	if len(out.points) == 0 {
		return nil
	}
	return []promql.Series{{Metric: labelsOfAbsent(l.Matchers), Floats: out.end(l.Grid)}}
}

// labelsOfAbsent returns the labels that Prometheus gives to what is absent: those whose first matcher with = is their
// last matcher.
func labelsOfAbsent(matchers []*labels.Matcher) labels.Labels {
	b := labels.NewBuilder(labels.EmptyLabels())
	for i, m := range matchers {
		same := func(o *labels.Matcher) bool { return o.Name == m.Name }
		first := slices.IndexFunc(matchers, func(o *labels.Matcher) bool { return same(o) && o.Type == labels.MatchEqual })
		if first == i && !slices.ContainsFunc(matchers[i+1:], same) && !schema.IsMetadataLabel(m.Name) {
			b.Set(m.Name, m.Value)
		}
	}
	return b.Labels()
}
