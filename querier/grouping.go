package querier

import (
	"slices"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql/parser"
)

// replicaGroupingParser keeps HA replicas separate if a query groups by a replica label, as in sum by
// (prometheus_replica) (rate(x[5m])). Select cannot tell, because SelectHints describe only a selector's immediate
// parent. The parser therefore adds a mark to the selector: an always-true matcher on that label, which Select removes.
type replicaGroupingParser struct {
	parser.Parser
	replicaLabels []string // union over all tenants
}

func (p replicaGroupingParser) ParseExpr(text string) (parser.Expr, error) {
	expr, err := p.Parser.ParseExpr(text)
	if err == nil {
		p.mark(expr, nil)
	}
	return expr, err
}

// mark marks the selectors under node so that its result retains the replica labels in keep.
func (p replicaGroupingParser) mark(node parser.Node, keep []string) {
	switch n := node.(type) {
	case *parser.VectorSelector:
		for _, label := range keep {
			n.LabelMatchers = append(n.LabelMatchers, labels.MustNewMatcher(labels.MatchNotEqual, label, markValue))
		}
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
			if dropsLabels[n.Func.Name] || n.Func.Name == "info" && i > 0 {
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
func (p replicaGroupingParser) keepInAggregation(n *parser.AggregateExpr, keep []string) []string {
	grouped := intersect(p.replicaLabels, n.Grouping)
	switch n.Op {
	case parser.TOPK, parser.BOTTOMK, parser.LIMITK, parser.LIMIT_RATIO: // these preserve all labels
		if n.Without {
			return keep
		}
		return union(keep, grouped)
	}
	if n.Without {
		return subtract(keep, grouped)
	}
	return grouped
}

// keepInOperands returns the replica labels that each operand must retain. The operand that supplies the result's
// labels retains all of keep; the other retains those used for matching or included by a group modifier.
func keepInOperands(n *parser.BinaryExpr, keep []string) (left, right []string) {
	m := n.VectorMatching
	if m == nil || n.Op == parser.LOR {
		return keep, keep
	}
	matched := subtract(keep, m.MatchingLabels)
	if m.On {
		matched = intersect(keep, m.MatchingLabels)
	}
	many, one := subtract(keep, m.Include), union(matched, intersect(keep, m.Include))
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

func intersect(a, b []string) (common []string) {
	for _, name := range a {
		if slices.Contains(b, name) {
			common = append(common, name)
		}
	}
	return common
}

func subtract(a, b []string) (rest []string) {
	for _, name := range a {
		if !slices.Contains(b, name) {
			rest = append(rest, name)
		}
	}
	return rest
}

func union(a, b []string) []string { return append(subtract(a, b), b...) }

// markValue is invalid UTF-8, so no label has this value and a mark, label!=markValue, matches every series.
const markValue = "\xff keep"

// extractGroupingLabels separates the marks from the real matchers. Deduplication must preserve keep.
func extractGroupingLabels(matchers []*labels.Matcher) (rest []*labels.Matcher, keep []string) {
	marked := func(m *labels.Matcher) bool { return m.Type == labels.MatchNotEqual && m.Value == markValue }
	if !slices.ContainsFunc(matchers, marked) {
		return matchers, nil
	}
	for _, m := range matchers {
		if marked(m) {
			keep = append(keep, m.Name)
		} else {
			rest = append(rest, m)
		}
	}
	return rest, keep
}
