package plan

import (
	"github.com/prometheus/prometheus/promql/parser"

	"github.com/varvedb/varve/pkg/alias"
)

// markSpellings decides from the text of a query, never from the data, under which name each selector returns the
// labels that dcgm-exporter has renamed. The first of these applies:
//
//  1. The name that the expressions around the selector use for grouping or vector matching, or read as a label.
//  2. The name used that way for the query's other DCGM selectors, so that the operands of an operator agree.
//  3. The name in the matchers of any DCGM selector.
//  4. The stored name; see spellingScope.fallback.
func markSpellings(expr parser.Expr, usages Usages) {
	scopes := map[*parser.VectorSelector]spellingScope{}
	spellingScope{}.collect(expr, scopes)
	var named, matched alias.Spellings
	for selector, scope := range scopes {
		named, matched = named.Union(scope.named), matched.Union(alias.Matched(selector.LabelMatchers))
	}
	for selector, scope := range scopes {
		usage := usages[selector]
		usage.LabelAliases = true
		usage.Spellings = scope.named.Or(named).Or(matched).Or(scope.fallback)
		usages[selector] = usage
	}
}

// spellingScope describes how the expressions around a node use its labels.
type spellingScope struct {
	named alias.Spellings
	// fallback applies to labels that the query does not name. Normally a series continues across a rename, under the
	// name that it started with. That name depends on the time range, so comparingAll overrides it.
	fallback alias.Spellings
	dropped  bool // an aggregation drops the labels that the query does not name, and nothing compares them before
}

// collect adds the scope of each selector under node that may match DCGM metrics.
func (s spellingScope) collect(node parser.Node, scopes map[*parser.VectorSelector]spellingScope) {
	switch n := node.(type) {
	case *parser.VectorSelector:
		if may, _ := alias.MayMatchDCGM(n.LabelMatchers); may {
			scopes[n] = s
		}
		return
	case *parser.AggregateExpr:
		if n.Without {
			s = s.comparingAll(n)
		} else if !SelectsSeries(n.Op) {
			s = spellingScope{dropped: true}
		}
		s = s.naming(n.Grouping...)
	case *parser.BinaryExpr:
		if n.VectorMatching != nil && n.LHS.Type() == n.RHS.Type() {
			left, right := s.operands(n)
			left.collect(n.LHS, scopes)
			right.collect(n.RHS, scopes)
			return
		}
	case *parser.Call:
		if n.Func.Name == "info" { // The second argument only selects labels.
			s.collect(n.Args[0], scopes)
			return
		}
		s = s.naming(SourceLabels(n)...)
	}
	for child := range parser.ChildrenIter(node) {
		s.collect(child, scopes)
	}
}

func (s spellingScope) naming(names ...string) spellingScope {
	s.named = s.named.Union(alias.Named(names...))
	return s
}

// comparingAll returns the scope under a node that groups or matches series by the labels that it does not list.
func (s spellingScope) comparingAll(node parser.Node) spellingScope {
	if s.dropped && !Contains(node, mayNotBeDCGM) {
		s.fallback = alias.Spellings{alias.OldName, alias.OldName} // Any name will do, since the result has neither.
	} else {
		s.fallback, s.dropped = alias.Disabled(), false
	}
	return s
}

// operands returns the scopes of the operands of an operator between vectors.
func (s spellingScope) operands(n *parser.BinaryExpr) (left, right spellingScope) {
	m := n.VectorMatching
	if !m.On {
		s = s.comparingAll(n)
	}
	s = s.naming(m.MatchingLabels...)
	if m.Card == parser.CardOneToMany {
		return s.naming(m.Include...), s
	}
	return s, s.naming(m.Include...)
}

// mayNotBeDCGM reports whether node is a selector that may match other metrics than DCGM's.
func mayNotBeDCGM(node parser.Node) bool {
	selector, ok := node.(*parser.VectorSelector)
	if !ok {
		return false
	}
	_, only := alias.MayMatchDCGM(selector.LabelMatchers)
	return !only
}

// SourceLabels returns the names of the labels that a function reads.
func SourceLabels(call *parser.Call) (names []string) {
	var args parser.Expressions
	switch call.Func.Name {
	case "label_replace":
		args = call.Args[3:4]
	case "label_join":
		args = call.Args[3:]
	case "sort_by_label", "sort_by_label_desc":
		args = call.Args[1:]
	}
	for _, arg := range args {
		names = append(names, StringArg(arg))
	}
	return names
}

// StoredSpellings returns, for each selector that has any, the renamed labels whose stored name affects the result.
func StoredSpellings(expr parser.Expr) map[*parser.VectorSelector][][2]string {
	scopes := map[*parser.VectorSelector]spellingScope{}
	spellingScope{}.collect(expr, scopes)
	usages := Usages{}
	markSpellings(expr, usages)
	selectors := map[*parser.VectorSelector][][2]string{}
	for selector, scope := range scopes {
		for i, spelling := range usages[selector].Spellings {
			if spelling == alias.Separate || (spelling == alias.AsStored && !scope.dropped) {
				selectors[selector] = append(selectors[selector], alias.RenamedLabels[i])
			}
		}
	}
	return selectors
}
