package rules

import (
	"slices"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql/parser"
)

// Needs lists sets of metric names. An expression has a result only if some metric of each set has a recent sample.
// For example, "a * (b or c)" needs {a} and {b, c}.
type Needs [][]string

// AreMet reports whether the expression can have a result, given the metrics that have recent samples.
func (n Needs) AreMet(present map[string]bool) bool {
	isPresent := func(name string) bool { return present[name] }
	for _, set := range n {
		if !slices.ContainsFunc(set, isPresent) {
			return false
		}
	}
	return true
}

// NeedsOf returns some of the needs of an expression. A sample is recent if it is at most window old, which must not be
// shorter than the lookback delta.
// Omitting a need is always safe, because it only keeps the caller from skipping a query. So whatever may read outside
// the window, or have a result without input, needs nothing.
func NeedsOf(expr parser.Expr, window time.Duration) Needs {
	if expr.Type() == parser.ValueTypeScalar {
		return nil
	}
	switch e := expr.(type) {
	case *parser.ParenExpr:
		return NeedsOf(e.Expr, window)
	case *parser.AggregateExpr:
		return NeedsOf(e.Expr, window)
	case *parser.BinaryExpr:
		return binaryNeeds(e, NeedsOf(e.LHS, window), NeedsOf(e.RHS, window))
	case *parser.Call:
		// Other functions have no result if their first argument has none. A scalar argument yields no needs.
		if len(e.Args) > 0 && e.Func.Name != "absent" && e.Func.Name != "absent_over_time" {
			return NeedsOf(e.Args[0], window)
		}
	case *parser.MatrixSelector:
		if e.RangeExpr == nil && e.Range <= window {
			return NeedsOf(e.VectorSelector, window)
		}
	case *parser.VectorSelector:
		return selectorNeeds(e)
	}
	return nil
}

func binaryNeeds(e *parser.BinaryExpr, left, right Needs) Needs {
	switch {
	case e.VectorMatching != nil && e.VectorMatching.FillValues != (parser.VectorMatchFillValues{}):
		return nil // A fill value stands in for a missing side.
	case e.Op == parser.LUNLESS:
		return left
	case e.Op != parser.LOR:
		return slices.Concat(left, right)
	case len(left) > 0 && len(right) > 0:
		// One side of "or" must have a result, so the union of any one set from each side is needed.
		return Needs{slices.Concat(left[0], right[0])}
	}
	return nil
}

func selectorNeeds(s *parser.VectorSelector) Needs {
	isShifted := s.OriginalOffset != 0 || s.OriginalOffsetExpr != nil || s.Timestamp != nil || s.StartOrEnd != 0
	if isShifted || s.Anchored || s.Smoothed {
		return nil
	}
	for _, m := range s.LabelMatchers {
		if m.Name != model.MetricNameLabel || m.Matches("") {
			continue
		}
		switch {
		case m.Type == labels.MatchEqual:
			return Needs{{m.Value}}
		case m.Type == labels.MatchRegexp && len(m.SetMatches()) > 0:
			return Needs{m.SetMatches()}
		}
	}
	return nil
}
