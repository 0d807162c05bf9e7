package plan

import (
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql/parser"
)

// Scan is the unit of pushdown: a selector with an optional range function, comparison and aggregation applied to it,
// as in sum by (job) (rate(x[5m]) > 1).
type Scan struct {
	// Node is the scan's position in the AST, where its result is substituted.
	Node *parser.Expr

	Metric      string            // empty if the selector may match several metrics
	Matchers    []*labels.Matcher // including the metric name
	Call        *parser.Call      // nil for an instant selector
	Aggregation *parser.AggregateExpr

	// Steps holds the evaluation timestamps.
	Steps  Steps
	Offset int64 // ms
	Range  int64 // ms; the lookback delta for an instant selector

	Args       parser.Expressions // arguments to pass to Call's implementation
	Inner      *Scan              // set if Call's argument is a subquery
	Comparison *Comparison        // may be nil
	// Absent inverts the result: it is 1 at the steps where no series has a value.
	Absent bool
	// base is the scan of just the selector and its function, the only part that is pushed down for native histograms.
	// It is nil until saveBase is called.
	base *Scan

	// Dense indicates that the scan returns about as many values as it reads. Pushdown would double memory use without
	// saving time, so it is worthwhile only if the raw samples have expired.
	Dense bool
}

// saveBase stores a copy of the scan in base before an aggregation, comparison or subquery first extends it.
func (s *Scan) saveBase(node *parser.Expr) {
	if s.base == nil {
		base := *s
		base.Node, s.base = node, &base
	}
}

// sameRowType reports whether both scans can be evaluated from the same data: raw samples, aggregates or distributions.
func (s *Scan) sameRowType(o *Scan) bool {
	_, quantile := s.Quantile()
	_, other := o.Quantile()
	return s.Dense == o.Dense && s.supportsAggregates() == o.supportsAggregates() &&
		s.isThreshold() == o.isThreshold() && quantile == other
}

// Bounds returns the closed interval of sample timestamps that the scan reads, in Unix ms.
func (s *Scan) Bounds() (mint, maxt int64) {
	if s.Inner != nil {
		return s.Inner.Bounds()
	}
	last := s.Steps.At(s.Steps.Len() - 1) // may be before Steps.End
	return s.Steps.Start - s.Offset - s.Range + 1, last - s.Offset
}

// IsInstant reports whether the innermost selector is an instant selector.
func (s *Scan) IsInstant() bool {
	return s.innermost().Call == nil
}

// KeepsName reports whether results retain the metric name before aggregation.
func (s *Scan) KeepsName() bool {
	switch {
	case s.Comparison != nil && s.Comparison.returnBool:
		return false
	case s.Call != nil && s.Call.Func.Name != "last_over_time" && s.Call.Func.Name != "first_over_time":
		return false
	case s.Inner != nil:
		return s.Inner.KeepsName()
	}
	return true
}

func (s *Scan) innermost() *Scan {
	if s.Inner != nil {
		return s.Inner.innermost()
	}
	return s
}

// FuncName returns the name of the scan's function, or "" for an instant selector.
func (s *Scan) FuncName() string {
	if s.Call == nil {
		return ""
	}
	return s.Call.Func.Name
}

// Steps describes evenly spaced evaluation timestamps in Unix ms. An instant query has one step.
type Steps struct{ Start, End, Step int64 }

// Len returns the number of steps.
func (s Steps) Len() int { return int((s.End-s.Start)/s.Step) + 1 }

// At returns the timestamp of a step.
func (s Steps) At(step int) int64 { return s.Start + int64(step)*s.Step }

// Ceil returns the index of the first step at or after t.
func (s Steps) Ceil(t int64) int {
	if t <= s.Start {
		return 0
	}
	return int((t - s.Start + s.Step - 1) / s.Step)
}

// Comparison compares values with a constant.
type Comparison struct {
	op         parser.ItemType
	number     float64
	returnBool bool // the bool modifier
}

func (c *Comparison) matches(v float64) bool {
	switch c.op {
	case parser.EQLC:
		return v == c.number
	case parser.NEQ:
		return v != c.number
	case parser.GTR:
		return v > c.number
	case parser.LSS:
		return v < c.number
	case parser.GTE:
		return v >= c.number
	}
	return v <= c.number
}

// Apply returns the result of the comparison for v, or false if v is filtered out.
func (c *Comparison) Apply(v float64) (float64, bool) {
	switch matches := c.matches(v); {
	case !c.returnBool:
		return v, matches
	case matches:
		return 1, true
	}
	return 0, true
}
