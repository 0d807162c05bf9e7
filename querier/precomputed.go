package querier

import (
	"slices"

	"github.com/prometheus/common/model"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/storage"

	leaves "github.com/varvedb/varve/querier/pushdown"
)

// resultOf returns the result of a statement that asks for nothing but the values of a leaf, perhaps in another unit.
// To look them up step by step would take the engine as long as to compute them, and as long again for each factor.
func resultOf(s *parser.EvalStmt) (parser.Value, bool) {
	selector, convert := converted(s.Expr)
	if selector == nil || convert != nil && slices.ContainsFunc(selector.Series, needsEngine) {
		return nil, false
	}
	for i := 1; i < len(selector.Series); i++ { // they are sorted
		if labels.Equal(selector.Series[i-1].Labels(), selector.Series[i].Labels()) {
			return nil, false // the engine joins them, or refuses them
		}
	}
	all := make(promql.Matrix, 0, len(selector.Series))
	for _, series := range selector.Series {
		of := series.(computed).values
		of.Floats = slices.DeleteFunc(of.Floats, func(p promql.FPoint) bool { return value.IsStaleNaN(p.F) })
		for i := 0; convert != nil && i < len(of.Floats); i++ {
			of.Floats[i].F = convert(of.Floats[i].F)
		}
		all = append(all, of)
	}
	if s.Interval == 0 {
		return vectorOf(all), true
	}
	return all, true
}

// converted returns the values of a leaf, if an expression only multiplies or divides them by numbers, and the function
// that does so. The function is nil if there are no numbers.
func converted(expr parser.Expr) (*parser.VectorSelector, func(float64) float64) {
	switch n := expr.(type) {
	case *parser.ParenExpr:
		return converted(n.Expr)
	case *parser.VectorSelector:
		if isAnswered(n.LabelMatchers) {
			return n, nil
		}
	case *parser.BinaryExpr:
		number, ok := leaves.NumberOf(n.RHS)
		if !ok || n.Op != parser.MUL && n.Op != parser.DIV {
			break
		}
		selector, before := converted(n.LHS)
		return selector, func(v float64) float64 {
			if before != nil {
				v = before(v)
			}
			if n.Op == parser.MUL {
				return v * number.Val
			}
			return v / number.Val
		}
	}
	return nil, nil
}

// needsEngine tells whether arithmetic does more to a series than to change floats: it drops the metric's name.
func needsEngine(s storage.Series) bool {
	of := s.(computed).values
	dropped := []string{model.MetricNameLabel, model.MetricTypeLabel, model.MetricUnitLabel}
	return len(of.Histograms) > 0 || slices.ContainsFunc(dropped, of.Metric.Has)
}

// vectorOf returns series that have one step as a vector.
func vectorOf(all promql.Matrix) promql.Vector {
	vector := make(promql.Vector, 0, len(all))
	for _, s := range all {
		for _, p := range s.Floats {
			vector = append(vector, promql.Sample{Metric: s.Metric, T: p.T, F: p.F})
		}
		for _, p := range s.Histograms {
			vector = append(vector, promql.Sample{Metric: s.Metric, T: p.T, H: p.H})
		}
	}
	return vector
}
