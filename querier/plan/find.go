// Package plan finds the scans in a PromQL expression, which are selectors with the function and aggregation around
// them, and chooses the blocks and resolutions to evaluate them on. It performs no I/O; package pushdown does.
//
// For each time range, the planner prefers the coarsest resolution that gives the same result as the raw samples. It
// settles for an approximation only if the raw samples have expired, or for long threshold and quantile queries.
// Approximate results are annotated.
package plan

import (
	"slices"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql/parser"
)

// mirrored maps each comparison operator to its equivalent with the operands swapped.
var mirrored = map[parser.ItemType]parser.ItemType{
	parser.EQLC: parser.EQLC, parser.NEQ: parser.NEQ,
	parser.GTR: parser.LSS, parser.LSS: parser.GTR, parser.GTE: parser.LTE, parser.LTE: parser.GTE,
}

// matchComparison returns the non-constant operand and the comparison if n compares with a constant, and nil otherwise.
func matchComparison(n *parser.BinaryExpr) (*parser.Expr, *Comparison) {
	operand, number, op := &n.LHS, n.RHS, n.Op
	if _, ok := AsNumber(n.LHS); ok {
		operand, number, op = &n.RHS, n.LHS, mirrored[n.Op]
	}
	literal, ok := AsNumber(number)
	if mirrored[op] == 0 || !ok {
		return nil, nil
	}
	return operand, &Comparison{op, literal.Val, n.ReturnBool}
}

// AsNumber returns expr as a number literal, ignoring parentheses and step-invariant wrappers.
func AsNumber(expr parser.Expr) (*parser.NumberLiteral, bool) {
	switch n := expr.(type) {
	case *parser.ParenExpr:
		return AsNumber(n.Expr)
	case *parser.StepInvariantExpr:
		return AsNumber(n.Expr)
	}
	n, ok := expr.(*parser.NumberLiteral)
	return n, ok
}

// Options describes how the engine will evaluate an expression.
type Options struct {
	Steps        Steps
	Lookback     int64 // ms
	SubqueryStep int64 // default subquery step, ms
	// ReplicaLabels identify HA replicas. Selectors that match on one are not pushed down.
	ReplicaLabels []string
	// StartTimestamps indicates that counter functions use start timestamps, which pushdown does not support.
	StartTimestamps bool

	subquery bool // inside a subquery
}

// Find returns the scans in an expression that the engine has already preprocessed.
func Find(expr *parser.Expr, o Options) []*Scan {
	sc, nested := o.find(*expr)
	return o.finish(expr, sc, nested)
}

// finish binds the result of find to its AST node, once the scan cannot be extended further.
func (o Options) finish(expr *parser.Expr, sc *Scan, nested []*Scan) []*Scan {
	if sc == nil {
		return nested
	}
	keepsAll := sc.Aggregation == nil || sc.Aggregation.Op == parser.QUANTILE
	sc.Dense = o.subquery && sc.Call == nil && keepsAll && o.Steps.Step < o.Lookback
	sc.Node = expr
	return []*Scan{sc}
}

// find returns a scan for the whole of expr if possible, and otherwise the scans nested in it.
func (o Options) find(expr parser.Expr) (sc *Scan, nested []*Scan) {
	switch n := expr.(type) {
	case *parser.VectorSelector:
		return o.selector(n), nil
	case *parser.ParenExpr:
		return o.find(n.Expr)
	case *parser.AggregateExpr:
		sc, nested = o.find(n.Expr)
		if sc != nil && sc.Aggregation == nil {
			sc.saveBase(&n.Expr)
			param, number := AsNumber(n.Param)
			quantile := n.Op == parser.QUANTILE && number && param.Val >= 0 && param.Val <= 1
			if slices.Contains(aggregations, n.Op) || quantile {
				sc.Aggregation = n
				return sc, nil
			}
		}
		return nil, append(o.finish(&n.Expr, sc, nested), Find(&n.Param, o)...)
	case *parser.BinaryExpr:
		operand, c := matchComparison(n)
		if c == nil {
			return nil, append(Find(&n.LHS, o), Find(&n.RHS, o)...)
		}
		sc, nested = o.find(*operand)
		// The bool modifier drops the metric name, which can create duplicate series. Only the engine reports those.
		mayCollide := c.returnBool && sc != nil && sc.Metric == ""
		if sc != nil && sc.Aggregation == nil && sc.Comparison == nil && !mayCollide {
			sc.saveBase(operand)
			sc.Comparison = c
			return sc, nil
		}
		return nil, o.finish(operand, sc, nested)
	case *parser.UnaryExpr:
		return nil, Find(&n.Expr, o)
	case *parser.StepInvariantExpr:
		o.Steps.End = o.Steps.Start // evaluated only once
		return nil, Find(&n.Expr, o)
	case *parser.SubqueryExpr:
		if subOpts, ok := o.forSubquery(n); ok {
			nested = Find(&n.Expr, subOpts)
		}
		return nil, nested
	case *parser.Call:
		return o.call(n)
	}
	return nil, nil
}

// call implements find for function calls.
func (o Options) call(n *parser.Call) (sc *Scan, nested []*Scan) {
	if n.Func.Name == "info" {
		return nil, nil // info inspects the selectors in its arguments
	}
	if sc = o.absent(n); sc != nil {
		return sc, nil
	}
	supported := n.Func.Name != "absent_over_time" && (!o.StartTimestamps || !usesStartTimestamps[n.Func.Name])
	for _, arg := range n.Args {
		switch arg.(type) {
		case *parser.MatrixSelector, *parser.SubqueryExpr, *parser.NumberLiteral:
		default:
			supported = false
		}
	}
	for i := range n.Args {
		switch a := n.Args[i].(type) {
		case *parser.MatrixSelector:
			if supported {
				sc = o.selector(a.VectorSelector)
			}
			if sc != nil && sc.Metric == "" {
				sc = nil
			}
			if sc != nil {
				sc.Call, sc.Args, sc.Range = n, n.Args, a.Range.Milliseconds()
			}
		case *parser.SubqueryExpr:
			subOpts, ok := o.forSubquery(a)
			if !ok {
				continue
			}
			inner, innerScans := subOpts.find(a.Expr)
			offset, fixed := o.offset(a.OriginalOffset, a.Timestamp)
			if !supported || !fixed || inner == nil || inner.Metric == "" || inner.Aggregation != nil {
				nested = append(nested, subOpts.finish(&a.Expr, inner, innerScans)...)
				continue
			}
			// Feed the subquery's results to the function as if they were samples, so that only one series is in memory
			// at a time.
			inner.saveBase(&a.Expr)
			sc = &Scan{
				Metric: inner.Metric, Matchers: inner.Matchers, Call: n, Args: slices.Clone(n.Args), Inner: inner,
				Steps: o.Steps, Offset: offset.Milliseconds(), Range: a.Range.Milliseconds(), base: inner.base,
			}
			sc.Args[i] = &parser.MatrixSelector{Range: a.Range, VectorSelector: &parser.VectorSelector{Offset: offset}}
		case *parser.VectorSelector:
			if !inspectsSelector[n.Func.Name] {
				nested = append(nested, Find(&n.Args[i], o)...)
			}
		default:
			nested = append(nested, Find(&n.Args[i], o)...)
		}
	}
	return sc, nested
}

// forSubquery returns the options for the body of a subquery, which the engine evaluates at multiples of the subquery
// step across all outer ranges. It returns false if there are no such steps or the subquery cannot be pushed down.
func (o Options) forSubquery(n *parser.SubqueryExpr) (Options, bool) {
	steps := Steps{Step: n.Step.Milliseconds()}
	if steps.Step == 0 {
		steps.Step = o.SubqueryStep
	}
	from, to := o.Steps.Start, o.Steps.At(o.Steps.Len()-1)
	if n.Timestamp != nil {
		from, to = *n.Timestamp, *n.Timestamp
	}
	offset := n.OriginalOffset.Milliseconds()
	rangeStart := from - offset - n.Range.Milliseconds() // ranges are left-open
	if steps.Start = rangeStart / steps.Step * steps.Step; steps.Start <= rangeStart {
		steps.Start += steps.Step
	}
	steps.End = to - offset
	// If a subquery starts at the same time as its parent, the engine shifts @ selectors inside it by the subquery's
	// offset. Pushdown does not reproduce that quirk, so it leaves such subqueries to the engine.
	shifted := steps.Start == o.Steps.Start && (offset != 0 || n.Timestamp != nil)
	o.Steps, o.subquery = steps, true
	return o, steps.Start <= steps.End && !shifted
}

// inspectsSelector is the set of functions that need more than a selector's value.
var inspectsSelector = map[string]bool{"timestamp": true, "start_timestamp": true, "absent": true}

var usesStartTimestamps = map[string]bool{"rate": true, "irate": true, "increase": true, "resets": true}

// offset combines the offset and @ modifiers into one offset. It returns false if that would vary by step, as with
// predict_linear over an @ selector.
func (o Options) offset(offset time.Duration, at *int64) (time.Duration, bool) {
	if at == nil {
		return offset, true
	}
	return offset + time.Duration(o.Steps.Start-*at)*time.Millisecond, o.Steps.Len() == 1
}

func (o Options) selector(expr parser.Expr) *Scan {
	s, ok := expr.(*parser.VectorSelector)
	if !ok || s.Anchored || s.Smoothed {
		return nil
	}
	offset, fixed := o.offset(s.OriginalOffset, s.Timestamp)
	sc := Select(s.LabelMatchers, o.ReplicaLabels)
	if sc == nil || !fixed {
		return nil
	}
	s.Offset = offset // pushdown calls the engine's functions directly, and they expect this field to be set
	sc.Steps, sc.Offset, sc.Range = o.Steps, offset.Milliseconds(), o.Lookback
	return sc
}

// Select returns a scan for a bare selector, or nil if it matches on a replica label.
func Select(matchers []*labels.Matcher, replicaLabels []string) *Scan {
	sc := &Scan{Matchers: matchers}
	for _, m := range matchers {
		if slices.Contains(replicaLabels, m.Name) {
			return nil
		}
		if m.Name == model.MetricNameLabel && m.Type == labels.MatchEqual {
			sc.Metric = m.Value
		}
	}
	return sc
}

// absent returns the scan for absent or absent_over_time over a selector, and nil for any other call. The scan computes
// when any series is present, and its result is then inverted.
func (o Options) absent(n *parser.Call) (sc *Scan) {
	switch n.Func.Name {
	case "absent":
		sc = o.selector(n.Args[0])
	case "absent_over_time":
		matrix, ok := n.Args[0].(*parser.MatrixSelector)
		if !ok {
			return nil
		}
		if sc = o.selector(matrix.VectorSelector); sc != nil {
			sc.Call = &parser.Call{Func: parser.Functions["present_over_time"], Args: n.Args, PosRange: n.PosRange}
			sc.Args, sc.Range = n.Args, matrix.Range.Milliseconds()
		}
	}
	if sc != nil {
		sc.Absent, sc.Aggregation = true, &parser.AggregateExpr{Op: parser.GROUP}
	}
	return sc
}

// aggregations lists the aggregations that can be pushed down, besides quantile with a constant parameter. stddev and
// stdvar are excluded because their results depend slightly on input order.
var aggregations = []parser.ItemType{parser.SUM, parser.AVG, parser.COUNT, parser.GROUP, parser.MIN, parser.MAX}
