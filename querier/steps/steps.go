// Package steps cuts a range query into runs of consecutive steps, and joins their results. It performs no I/O.
package steps

import (
	"strings"
	"time"

	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"

	"github.com/varvedb/varve/pkg/promparser"
	"github.com/varvedb/varve/querier/plan"
)

// NewRange returns the steps of a range query. step must be at least 1ms, and end must not be before start.
func NewRange(start, end time.Time, step time.Duration) plan.Steps {
	r := plan.Steps{Start: start.UnixMilli(), End: end.UnixMilli(), Step: step.Milliseconds()}
	// Slicing rounds End down to the last step.
	return r.Slice(0, r.Len())
}

// Reach locates the samples that a step reads: for a step at t, those in [t+MinOffset, t+MaxOffset], in ms. It
// excludes the margins that HA deduplication and aliases add.
type Reach struct {
	MinOffset, MaxOffset int64
	// SkipsSamples is set if a selector or a subquery has samples between two steps that neither step uses.
	// They can still cause annotations, such as the one for aliases. A piece that starts at its own first step misses
	// those just before it, so its values are right, but it may lack an annotation that the whole query has.
	SkipsSamples bool
	// Summaries is set if the query is likely to have annotations that count the steps or samples that caused them, as
	// histogram_quantile does when it forces monotonicity. Their text differs between pieces; see IsSummary.
	Summaries bool
}

const (
	day = 24 * time.Hour
	// maxExactSpan is the time span beyond which the planner may approximate from daily value distributions, which it
	// would not do for a shorter piece.
	maxExactSpan = plan.MaxSampleDays * day
	// maxTime bounds timestamps and offsets, in ms, so that their sums cannot overflow when converted to nanoseconds.
	maxTime = 1 << 42
)

// Analyze reports whether a range query can be evaluated in pieces, because the result of each step is independent of
// the query's start and end. If so, it also returns the samples that a step reads. s.Expr must not be preprocessed,
// which would hide functions such as start().
func Analyze(s parser.EvalStmt) (_ Reach, ok bool) {
	start, end := s.Start.UnixMilli(), s.End.UnixMilli()
	hasUsableSteps := s.Interval >= 2*time.Millisecond && start < end // plan.Steps.Times may add 1ms to a piece.
	if !hasUsableSteps || start < -maxTime || end > maxTime || usesRange(s.Expr) {
		return Reach{}, false
	}
	var err error
	if s.Expr, err = promql.PreprocessExpr(promparser.Copy(s.Expr), s.Start, s.End, s.Interval); err != nil {
		return Reach{}, false
	}

	// For a single step at time 0, the bounds of the samples are relative to the step.
	s.Start, s.End = time.UnixMilli(0), time.UnixMilli(0)
	mint, maxt := promql.FindMinMaxTime(&s)
	if mint > maxt || mint < -maxTime || maxt > maxTime {
		return Reach{}, false
	}
	if span := end + maxt - (start + mint); span > maxExactSpan.Milliseconds() && mayUseDistributions(s.Expr) {
		return Reach{}, false
	}
	return Reach{
		MinOffset: mint, MaxOffset: maxt,
		SkipsSamples: skipsSamples(s), Summaries: calls(s.Expr, "histogram_quantile"),
	}, true
}

func skipsSamples(s parser.EvalStmt) bool {
	switch n := s.Expr.(type) {
	case *parser.VectorSelector:
		return s.LookbackDelta < s.Interval
	case *parser.MatrixSelector:
		return n.Range < s.Interval
	case *parser.SubqueryExpr:
		return true // Its first and last steps depend on the outer ones.
	}
	for child := range parser.ChildrenIter(s.Expr) {
		s.Expr = child.(parser.Expr)
		if skipsSamples(s) {
			return true
		}
	}
	return false
}

// calls reports whether expr calls a function whose name has the prefix.
func calls(expr parser.Expr, prefix string) bool {
	return plan.Contains(expr, func(node parser.Node) bool {
		call, ok := node.(*parser.Call)
		return ok && strings.HasPrefix(call.Func.Name, prefix)
	})
}

// usesRange reports whether the result of a step may depend on which other steps are evaluated with it.
func usesRange(expr parser.Expr) bool {
	return plan.Contains(expr, func(node parser.Node) bool {
		switch n := node.(type) {
		case *parser.VectorSelector:
			// Even with a fixed timestamp, the engine evaluates some expressions around @ only at the first step.
			return n.Timestamp != nil || n.StartOrEnd != 0 || callsRange(n.OriginalOffsetExpr)
		case *parser.MatrixSelector:
			return callsRange(n.RangeExpr)
		case *parser.SubqueryExpr:
			// sort warns only if the subquery has several steps, which it may not have in a piece.
			return n.Timestamp != nil || n.StartOrEnd != 0 || calls(n.Expr, "sort") ||
				callsRange(n.OriginalOffsetExpr) || callsRange(n.RangeExpr) || callsRange(n.StepExpr)
		case *parser.Call:
			return n.Func.Name == "start" || n.Func.Name == "end" || n.Func.Name == "range"
		case *parser.AggregateExpr:
			// limitk depends on the order of its input. A parameter is validated over all steps at once, and any call
			// can make it vary.
			return n.Op == parser.LIMITK || (n.Param != nil && calls(n.Param, ""))
		}
		return false
	})
}

// callsRange reports whether a duration expression, which may be nil, contains range().
func callsRange(expr parser.Expr) bool {
	d, _ := expr.(*parser.DurationExpr)
	return d != nil && (d.Op == parser.RANGE || callsRange(d.LHS) || callsRange(d.RHS))
}

// mayUseDistributions reports whether expr has a quantile or a subquery over at least a day.
func mayUseDistributions(expr parser.Expr) bool {
	return plan.Contains(expr, func(node parser.Node) bool {
		switch n := node.(type) {
		case *parser.SubqueryExpr:
			return n.Range >= day
		case *parser.Call:
			if n.Func.Name == "quantile_over_time" {
				selector, ok := n.Args[1].(*parser.MatrixSelector)
				return ok && selector.Range >= day
			}
		}
		return false
	})
}
