package querier

import (
	"slices"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/storage"

	"github.com/varvedb/varve/querier/plan"
)

// precomputedResult returns the result of a statement that pushdown has evaluated entirely, except perhaps for constant
// factors. It bypasses the engine, which would take as long as pushdown did just to copy the values step by step, and
// as long again for each factor.
func precomputedResult(s *parser.EvalStmt) (parser.Value, bool) {
	selector, scale := unwrapScaled(s.Expr)
	if selector == nil || scale != nil && slices.ContainsFunc(selector.Series, needsEngine) {
		return nil, false
	}
	for i := 1; i < len(selector.Series); i++ { // sorted by labels
		if labels.Equal(selector.Series[i-1].Labels(), selector.Series[i].Labels()) {
			return nil, false // let the engine merge or reject duplicates
		}
	}
	matrix := make(promql.Matrix, 0, len(selector.Series))
	for _, series := range selector.Series {
		result := series.(precomputedSeries).values
		result.Floats = slices.DeleteFunc(result.Floats, func(p promql.FPoint) bool { return value.IsStaleNaN(p.F) })
		for i := 0; scale != nil && i < len(result.Floats); i++ {
			result.Floats[i].F = scale(result.Floats[i].F)
		}
		matrix = append(matrix, result)
	}
	if s.Interval == 0 {
		return toVector(matrix), true
	}
	return matrix, true
}

// unwrapScaled matches a precomputed selector multiplied or divided by constants. It returns the selector, or nil if
// expr has another form, and the scaling function, or nil if there are no constants.
func unwrapScaled(expr parser.Expr) (*parser.VectorSelector, func(float64) float64) {
	switch n := expr.(type) {
	case *parser.ParenExpr:
		return unwrapScaled(n.Expr)
	case *parser.VectorSelector:
		if isPrecomputed(n.LabelMatchers) {
			return n, nil
		}
	case *parser.BinaryExpr:
		number, ok := plan.AsNumber(n.RHS)
		if !ok || n.Op != parser.MUL && n.Op != parser.DIV {
			break
		}
		selector, inner := unwrapScaled(n.LHS)
		return selector, func(v float64) float64 {
			if inner != nil {
				v = inner(v)
			}
			if n.Op == parser.MUL {
				return v * number.Val
			}
			return v / number.Val
		}
	}
	return nil, nil
}

// needsEngine reports whether arithmetic on s involves more than scaling floats, because it has histograms or labels
// that must be dropped.
func needsEngine(s storage.Series) bool {
	result := s.(precomputedSeries).values
	dropped := []string{model.MetricNameLabel, model.MetricTypeLabel, model.MetricUnitLabel}
	return len(result.Histograms) > 0 || slices.ContainsFunc(dropped, result.Metric.Has)
}

// toVector converts a single-step matrix to a vector.
func toVector(matrix promql.Matrix) promql.Vector {
	vector := make(promql.Vector, 0, len(matrix))
	for _, s := range matrix {
		for _, p := range s.Floats {
			vector = append(vector, promql.Sample{Metric: s.Metric, T: p.T, F: p.F})
		}
		for _, p := range s.Histograms {
			vector = append(vector, promql.Sample{Metric: s.Metric, T: p.T, H: p.H})
		}
	}
	return vector
}
