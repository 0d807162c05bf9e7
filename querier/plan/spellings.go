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
//
// If none applies, the query does not name the label, and sees it as it is stored. For example, by rule 1, sum by
// (hostname) (DCGM_FI_DEV_GPU_UTIL{Hostname="a"}) sees the label as hostname, however it is stored.
func markSpellings(expr parser.Expr, usages Usages) {
	around := spellingsAround{}
	around.collect(expr, alias.Spellings{})
	var named, matched alias.Spellings
	for selector, own := range around {
		named = named.Union(own)
		matched = matched.Union(alias.Matched(selector.LabelMatchers))
	}
	for selector, own := range around {
		usage := usages[selector]
		usage.LabelAliases = true
		usage.Spellings = own.Or(named).Or(matched)
		usages[selector] = usage
	}
}

// spellingsAround holds, for each selector that may match DCGM metrics, the names that the expressions around it use.
type spellingsAround map[*parser.VectorSelector]alias.Spellings

// collect adds the selectors under node. named holds the names that the expressions around node use.
func (s spellingsAround) collect(node parser.Node, named alias.Spellings) {
	switch n := node.(type) {
	case *parser.VectorSelector:
		if may, _ := alias.MayMatchDCGM(n.LabelMatchers); may {
			s[n] = named
		}
	case *parser.AggregateExpr:
		if !n.Without && !SelectsSeries(n.Op) { // The outer expressions see only the grouping labels.
			named = alias.Spellings{}
		}
		named = named.Union(alias.Named(n.Grouping...))
	case *parser.BinaryExpr:
		if m := n.VectorMatching; m != nil && n.LHS.Type() == n.RHS.Type() {
			many, one := n.LHS, n.RHS
			if m.Card == parser.CardOneToMany {
				many, one = one, many
			}
			named = named.Union(alias.Named(m.MatchingLabels...))
			s.collect(many, named)
			// group_left and group_right copy the labels in m.Include from the "one" side only.
			s.collect(one, named.Union(alias.Named(m.Include...)))
			return
		}
	case *parser.Call:
		if n.Func.Name == "info" { // The second argument only selects labels.
			s.collect(n.Args[0], named)
			return
		}
		named = named.Union(alias.Named(SourceLabels(n)...))
	}
	for child := range parser.ChildrenIter(node) {
		s.collect(child, named)
	}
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
