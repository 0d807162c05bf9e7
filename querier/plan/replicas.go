package plan

import (
	"slices"

	"github.com/prometheus/prometheus/promql/parser"

	"github.com/varvedb/varve/blocks/source"
)

// replicaMarker keeps HA replicas separate if a query groups by a replica label, as in sum by (prometheus_replica)
// (rate(x[5m])).
type replicaMarker struct {
	replicaLabels []string
	usages        Usages
}

// mark sets Usage.GroupedBy for the selectors under node, so that deduplication preserves the replica labels that an
// aggregation groups by. keep lists those that the expressions around node need from it.
func (p replicaMarker) mark(node parser.Node, keep []string) {
	switch n := node.(type) {
	case *parser.VectorSelector:
		p.usages[n] = Usage{GroupedBy: keep}
	case *parser.AggregateExpr:
		if n.Param != nil {
			p.mark(n.Param, nil)
		}
		p.mark(n.Expr, p.keepInAggregation(n, keep))
	case *parser.BinaryExpr:
		left, right := keepInOperands(n, keep)
		p.mark(n.LHS, left)
		p.mark(n.RHS, right)
	case *parser.Call:
		for i, arg := range n.Args {
			// The second argument of info only selects labels.
			if dropsLabels[n.Func.Name] || (n.Func.Name == "info" && i > 0) {
				p.mark(arg, nil)
			} else {
				p.mark(arg, keep)
			}
		}
	default:
		for child := range parser.ChildrenIter(n) {
			p.mark(child, keep)
		}
	}
}

// dropsLabels is the set of functions that discard the labels of their input series.
var dropsLabels = map[string]bool{"scalar": true, "absent": true, "absent_over_time": true}

// keepInAggregation returns the replica labels that the aggregation's input must retain.
func (p replicaMarker) keepInAggregation(n *parser.AggregateExpr, keep []string) []string {
	grouped := intersect(p.replicaLabels, n.Grouping)
	if SelectsSeries(n.Op) {
		if n.Without {
			return keep
		}
		return source.Union(keep, grouped)
	}
	if n.Without {
		return Subtract(keep, grouped)
	}
	return grouped
}

// SelectsSeries reports whether an aggregation returns some of its input series, with all of their labels.
func SelectsSeries(op parser.ItemType) bool {
	return op == parser.TOPK || op == parser.BOTTOMK || op == parser.LIMITK || op == parser.LIMIT_RATIO
}

// keepInOperands returns the replica labels that each operand must retain: those of keep that it is matched on, or
// that it supplies to the result. A one-to-one match drops the labels that it does not match on, so neither operand
// retains those. A label that group_left or group_right includes comes from the "one" side instead of the "many" side.
func keepInOperands(n *parser.BinaryExpr, keep []string) (left, right []string) {
	m := n.VectorMatching
	if m == nil || n.Op == parser.LOR {
		return keep, keep
	}
	matched := Subtract(keep, m.MatchingLabels)
	if m.On {
		matched = intersect(keep, m.MatchingLabels)
	}
	many := Subtract(keep, m.Include)
	one := source.Union(matched, intersect(keep, m.Include))
	switch m.Card {
	case parser.CardManyToOne:
		return many, one
	case parser.CardOneToMany:
		return one, many
	case parser.CardManyToMany: // and, unless
		return keep, matched
	}
	return matched, matched
}

// intersect returns the names in a that are also in b.
func intersect(a, b []string) []string {
	return slices.DeleteFunc(slices.Clone(a), func(name string) bool { return !slices.Contains(b, name) })
}

// Subtract returns the names in a that are not in b.
func Subtract(a, b []string) []string {
	return slices.DeleteFunc(slices.Clone(a), func(name string) bool { return slices.Contains(b, name) })
}
