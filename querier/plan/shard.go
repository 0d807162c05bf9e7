package plan

import (
	"slices"

	"github.com/prometheus/prometheus/promql/parser"

	"github.com/varvedb/varve/blocks/encoding"
)

// Shardable is a node that several queriers can evaluate, each on one encoding.Shard of the series.
//
// The shard of a series depends only on a few labels, such as cluster and node. As long as a plan keeps all of them
// and matches on them, series that it combines, or that could turn out to be duplicates, are in the same shard.
type Shardable struct {
	*Node
	// PartialAggregation is set for an aggregation whose groups span shards, so that the results must be merged.
	// Otherwise they only need to be concatenated.
	PartialAggregation bool
}

// FindShardable returns the highest shardable nodes of a plan, in a deterministic order.
func FindShardable(root *Node) (found []Shardable) {
	nodes := root.Nodes() // Each node precedes its inputs, which it may share with other nodes.
	ordered := needOrder(root)

	// Classify the nodes from the leaves up.
	constant := map[*Node]bool{}             // scalars that need no data
	withinShard := map[*Node]bool{}          // nodes in which each series of the result comes from one shard
	hasShardedInputs := func(n *Node) bool { // The inputs are shards of series, or scalars that need no data.
		anySharded := false
		for _, in := range n.Inputs {
			if withinShard[in] {
				anySharded = true
			} else if !constant[in] {
				return false
			}
		}
		return anySharded
	}
	for _, n := range slices.Backward(nodes) {
		constantInputs := true
		for _, in := range n.Inputs {
			constantInputs = constantInputs && constant[in]
		}
		constant[n] = mayBeConstant(n) && constantInputs
		losesOrder := ordered[n] && isOr(n) // The results of shards do not say which operand a series came from.
		withinShard[n] = (n.Op == OpScan && constantInputs) || (hasShardedInputs(n) && keepsShard(n) && !losesOrder)
	}

	// Descend from the root, and stop at the first shardable node on each path.
	needed := map[*Node]bool{root: true}
	for _, n := range nodes {
		if !needed[n] {
			continue
		}
		switch {
		case withinShard[n]:
			found = append(found, Shardable{Node: n})
		case n.Op == OpAggregate && hasShardedInputs(n):
			found = append(found, Shardable{Node: n, PartialAggregation: true})
		default:
			for _, input := range n.Inputs {
				needed[input] = true
			}
		}
	}
	return found
}

func isOr(n *Node) bool {
	e, ok := n.Expr.(*parser.BinaryExpr)
	return ok && e.Op == parser.LOR
}

// needOrder returns the nodes for which the order of their series may affect the result of the plan.
// A result with several steps is sorted by labels, so the order of the root matters only for a single step.
func needOrder(root *Node) map[*Node]bool {
	needed := map[*Node]bool{root: root.Steps.Len() == 1}
	for _, n := range root.Nodes() {
		for i, input := range n.Inputs {
			needed[input] = needed[input] || needsInputOrder(n, i, needed[n])
		}
	}
	return needed
}

// needsInputOrder reports whether n depends on the order of input i, given whether its own order is needed.
func needsInputOrder(n *Node, i int, needed bool) bool {
	switch e := n.Expr.(type) {
	case *parser.AggregateExpr:
		grouped := e.Without || len(e.Grouping) > 0
		// topk and its relatives choose among equal series by their order. Other aggregations return their groups in the
		// order of first appearance.
		return SelectsSeries(e.Op) || (needed && n.Steps.Len() == 1 && grouped)
	case *parser.BinaryExpr:
		if m := e.VectorMatching; m != nil && n.Op == OpBinary && e.Op != parser.LOR {
			return needed && !IsOneSide(m, i) // The result has the order of the "many" side.
		}
	}
	if n.Op == OpSubquery {
		return needed && n.Inputs[i].Steps.Len() == 1
	}
	return needed && n.Op != OpAbsent && n.Op != OpScalar
}

// mayBeConstant reports whether n is a scalar that depends at most on the time, provided that its inputs are.
func mayBeConstant(n *Node) bool {
	switch n.Op {
	case OpNumber, OpBinary, OpNegate, OpRepeat:
		return true
	case OpGenerate:
		return n.Expr.Type() == parser.ValueTypeScalar
	}
	return false
}

// keepsShard reports whether each result of n depends only on input series with the same shard labels.
func keepsShard(n *Node) bool {
	keeps := func(dropped ...string) bool { return !slices.ContainsFunc(dropped, encoding.IsShardLabel) }
	switch n.Op {
	case OpMap, OpNegate, OpHistogramQuantile, OpDropName:
		return true
	case OpSubquery:
		// Func is empty if the subquery is the whole query.
		return n.Window.Func != ""
	case OpRelabel:
		// The second argument of label_replace and label_join is the label that they overwrite.
		return keeps(StringArg(n.Expr.(*parser.Call).Args[1]))
	case OpBinary:
		m := n.Expr.(*parser.BinaryExpr).VectorMatching
		// Without vector matching, an operand is a scalar. on(...) is assumed to drop a shard label.
		return m == nil || (!m.On && keeps(m.MatchingLabels...))
	case OpAggregate: // The order of topk is part of its result, and count_values sets a label.
		e := n.Expr.(*parser.AggregateExpr)
		return e.Without && keeps(e.Grouping...) && !SelectsSeries(e.Op) && e.Op != parser.COUNT_VALUES
	}
	return false
}

// Scans returns the scans at and below n.
func (n *Node) Scans() (scans []*Scan) {
	for _, node := range n.Nodes() {
		if node.Op == OpScan {
			scans = append(scans, node.Scan)
		}
	}
	return scans
}
