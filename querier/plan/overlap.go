package plan

import (
	"time"

	"github.com/prometheus/prometheus/promql/parser"

	"github.com/varvedb/varve/pkg/promparser"
)

// The executor resolves brief overlaps of series by their age; see exec/overlap.go. This file has the plans for that.
const (
	// OverlapLimit is how long two series must coexist to be duplicates, in ms. It equals the default lookback delta, so
	// that a series which ends without a stale marker is no duplicate of its successor.
	OverlapLimit = 5 * 60_000
	// historyStep is the resolution of an age, in ms. It is the shortest usual scrape interval.
	historyStep = 5_000
	// HistoryLen is the number of steps that Replanner.History has for each step, up to and including it.
	HistoryLen = OverlapLimit/historyStep + 1
	// HistoryReach bounds how far those steps lie before it, in ms.
	HistoryReach = HistoryLen * historyStep
)

// separateNames divides a range function that may see several metrics into two nodes, of which only the second drops
// the metric name. The series that collide are then those of an input, as for every other operator.
func separateNames(n *Node) *Node {
	traits, isRangeFunc := rangeFuncs[n.FuncName()]
	readsOneMetric := n.Scan != nil && n.Scan.Metric != ""
	if !isRangeFunc || traits.KeepsName || readsOneMetric {
		return n
	}
	n.KeepsName = true
	return &Node{Op: OpDropName, Expr: n.Expr, Steps: n.Steps, Inputs: []*Node{n}}
}

// Replanner plans the nodes of a query again, for other steps. Its plans share no nodes.
type Replanner struct {
	Options
	Lookback time.Duration
	Usages   Usages // Of the whole query.
}

// At returns a plan that evaluates n at the time t, in Unix ms.
func (r Replanner) At(n *Node, t int64) *Node {
	expr := promparser.Copy(n.Expr)
	p := r.planner(expr)
	root := p.optimize(p.lower(expr, Steps{Start: t, End: t, Step: 1}))
	markUsedLabels(root)
	return root
}

// History returns a plan that evaluates n during the OverlapLimit before each of its steps from first to last.
func (r Replanner) History(n *Node, first, last int) *Node {
	expr := promparser.Copy(n.Expr)
	if n.Steps.Len() == 1 {
		expr = unpin(expr, n.Steps.Start)
	}
	p := r.planner(expr)
	subquery := &parser.SubqueryExpr{
		Expr: expr, Range: HistoryReach * time.Millisecond, Step: historyStep * time.Millisecond,
	}
	steps := Steps{Start: n.Steps.At(first), End: n.Steps.At(last), Step: n.Steps.Step}
	root := p.optimize(p.lower(subquery, steps).Inputs[0])
	markUsedLabels(root)
	if n.KeepsName {
		return root.Inputs[0] // Below the OpDropName.
	}
	return root
}

func (r Replanner) planner(expr parser.Expr) planner {
	usages := Usages{}
	parser.Inspect(expr, func(node parser.Node, _ []parser.Node) error {
		if selector, ok := node.(*parser.VectorSelector); ok {
			usages[selector] = r.Usages.Of(selector.LabelMatchers)
		}
		return nil
	})
	return planner{Options: r.Options, lookback: r.Lookback.Milliseconds(), usages: usages}
}

// unpin replaces each @ by the offset that is equivalent at the time t, in place. Otherwise the expression would have
// the same series at all times, and none of them an age.
func unpin(expr parser.Expr, t int64) parser.Expr {
	toOffset := func(at **int64, offset *time.Duration) {
		if *at != nil {
			*offset += time.Duration(t-**at) * time.Millisecond
			*at = nil
		}
	}
	switch e := expr.(type) {
	case *parser.StepInvariantExpr:
		return unpin(e.Expr, t)
	case *parser.ParenExpr:
		e.Expr = unpin(e.Expr, t)
	case *parser.MatrixSelector:
		unpin(e.VectorSelector, t)
	case *parser.VectorSelector:
		toOffset(&e.Timestamp, &e.OriginalOffset)
	case *parser.SubqueryExpr:
		toOffset(&e.Timestamp, &e.OriginalOffset)
	default:
		for _, operand := range operands(expr) {
			*operand = unpin(*operand, t)
		}
	}
	return expr
}
