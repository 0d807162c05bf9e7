package plan

import (
	"slices"
	"time"

	"github.com/prometheus/prometheus/promql/parser"

	"github.com/varvedb/varve/blocks/block"
)

// Reference is the time that a selector reads at a step, after all offset and @ modifiers. The zero value is the step.
type Reference struct {
	IsFixed bool  // by an @
	Millis  int64 // the timestamp if IsFixed, and otherwise the distance from the step
}

// with returns the reference inside a selector or subquery that has the given modifiers.
func (r Reference) with(at *int64, offset time.Duration) Reference {
	if at != nil {
		r = Reference{IsFixed: true, Millis: *at}
	}
	r.Millis -= offset.Milliseconds()
	return r
}

// IsInfo reports whether n calls info, which joins its input with series that Prometheus' engine selects for it.
func (n *Node) IsInfo() bool { return n.FuncName() == "info" }

// infoFallback leaves a call of info to the engine. Only its first argument is an input.
func infoFallback(n *Node) *Node {
	args := n.Expr.(*parser.Call).Args
	n.fallBack(ReasonFunction)
	n.Inputs = n.Inputs[:1]
	n.Selector = &parser.VectorSelector{LabelMatchers: block.MetricSelector("target_info")}
	if len(args) > 1 {
		n.Selector = args[1]
	}
	if common, ok := commonReference(args[0], Reference{}); ok {
		n.InfoTime = common
	}
	return n
}

// commonReference returns the time from which all series of expr come. It returns false if selectors differ in their
// time, or if some series come from no selector. outer is the reference of the subqueries around expr.
func commonReference(expr parser.Expr, outer Reference) (common Reference, ok bool) {
	sources := operands(expr)
	switch e := expr.(type) {
	case *parser.VectorSelector:
		return outer.with(e.Timestamp, e.OriginalOffset), true
	case *parser.MatrixSelector:
		return commonReference(e.VectorSelector, outer)
	case *parser.ParenExpr:
		return commonReference(e.Expr, outer)
	case *parser.SubqueryExpr:
		outer = outer.with(e.Timestamp, e.OriginalOffset)
	case *parser.Call:
		if e.Func.Name == "info" { // The second argument only selects labels.
			sources = sources[:1]
		}
	}

	isScalar := func(e *parser.Expr) bool { return (*e).Type() == parser.ValueTypeScalar }
	sources = slices.DeleteFunc(sources, isScalar)
	for i, source := range sources {
		own, ok := commonReference(*source, outer)
		if !ok || (i > 0 && own != common) {
			return Reference{}, false
		}
		common = own
	}
	return common, len(sources) > 0
}
