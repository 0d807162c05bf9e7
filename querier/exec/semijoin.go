package exec

import (
	"slices"

	"github.com/prometheus/prometheus/promql/parser"

	"github.com/varvedb/varve/querier/plan"
	"github.com/varvedb/varve/querier/stream"
)

// A semi-join reduction evaluates the small operand of a join first, and makes the scan under the other skip the series
// that can have no match, before their samples are read. It applies only where the skipped series could cause neither
// an error nor an annotation.

// reductionRatio is how many times more an operand must read than the other to be worth reducing.
const reductionRatio = 4

// buildJoinInputs builds the operands of an operator between vectors.
func (n *node) buildJoinInputs(e *parser.BinaryExpr) ([]value, error) {
	operands := []*node{n.x.nodes[n.Inputs[0]], n.x.nodes[n.Inputs[1]]}
	values := make([]value, 2)
	small, ok := smallOperand(e.Op, operands[0], operands[1])
	var err error
	if values[small], err = operands[small].build(); err != nil {
		return nil, err
	}
	m := e.VectorMatching
	target, by, unique := operands[1-small].reducibleScan(matchedBy(m))
	if ok && target != nil && !values[small].Histograms {
		// Duplicates on the "one" side are an error even if they have no match.
		checksDuplicates := !e.Op.IsSetOperator()
		smallIsOne := (small == 0) == (m.Card == parser.CardOneToMany)
		t, err := n.materialize(values[small].Stream, 0)
		if err != nil {
			return nil, err
		}
		values[small].Stream = t.stream()
		keys, err := n.countKeys(t.stream(), by)
		if err != nil {
			return nil, err
		}
		switch {
		case checksDuplicates && smallIsOne && hasDuplicates(keys): // Any sample of the other side can trigger the error.
		case checksDuplicates && !smallIsOne && !unique:
			err = target.addDuplicateKeys(keys, by)
			fallthrough
		default:
			target.restrict(keys, by)
		}
		if err != nil {
			return nil, err
		}
	}
	values[1-small], err = operands[1-small].build()
	return values, err
}

// smallOperand returns the index of the operand to evaluate first, and whether it may reduce the other.
func smallOperand(op parser.ItemType, left, right *node) (int, bool) {
	leftSize, _ := left.size()
	rightSize, aggregated := right.size()
	switch {
	case op == parser.LOR:
		return 0, false
	case leftSize <= rightSize/reductionRatio:
		return 0, true
	case op != parser.LUNLESS && (aggregated || rightSize <= leftSize/reductionRatio):
		return 1, true
	}
	return 0, false
}

// size returns the total size of the scans under n, and whether all of their series pass through an aggregation.
func (n *node) size() (int64, bool) {
	if n.sizeKnown {
		return n.scanSize, n.aggregated
	}
	n.sizeKnown = true
	n.aggregated = n.Op != plan.OpScan && n.Op != plan.OpFallback
	if n.leaf != nil {
		n.scanSize = n.leaf.Size()
	}
	for _, input := range n.Inputs {
		size, aggregated := n.x.nodes[input].size()
		n.scanSize = min(n.scanSize+size, 1<<60)
		n.aggregated = (n.aggregated && aggregated) || n.Op == plan.OpAggregate
	}
	return n.scanSize, n.aggregated
}

// reducibleScan returns the scan under n whose series can be skipped if their key under the returned grouping has no
// match, or nil. unique reports that n returns at most one series per match group.
func (n *node) reducibleScan(by grouping) (scan *node, _ grouping, unique bool) {
	for aggregated := false; !n.Shared && !slices.ContainsFunc(metadataLabels, by.keeps); {
		var next *plan.Node
		switch n.Op {
		case plan.OpScan:
			noLabels := !by.without && len(by.names) == 0
			if n.leaf == nil || n.Scan.Metric == "" || n.Scan.DoubtsCounter(n.Scan.Metric) || noLabels {
				return nil, by, false
			}
			if schema := n.leaf.Schema(); schema.Histograms || schema.MixedMetadata || len(n.Inputs) > 0 {
				return nil, by, false
			}
			ignoresOnlyMetadata := by.without && len(by.names) == len(metadataLabels)
			return n, by, unique || (!aggregated && ignoresOnlyMetadata)
		case plan.OpMap, plan.OpNegate, plan.OpRepeat:
			next = n.Inputs[0]
		case plan.OpSubquery:
			if len(n.Inputs) == 1 && !plan.IsCounterFunc(n.Window.Func) {
				next = n.Inputs[0]
			}
		case plan.OpBinary:
			if i := slices.IndexFunc(n.Inputs, func(input *plan.Node) bool { return input.Op == plan.OpNumber }); i >= 0 {
				next = n.Inputs[1-i]
			}
		case plan.OpAggregate:
			e := n.Expr.(*parser.AggregateExpr)
			if e.Without || e.Param != nil {
				break
			}
			// Only the labels of the groups can still match.
			kept := slices.DeleteFunc(slices.Clone(e.Grouping), func(name string) bool { return !by.keeps(name) })
			unique = unique || (!aggregated && len(kept) == len(e.Grouping))
			next = n.Inputs[0]
			by = newGrouping(kept, false)
			aggregated = true
		}
		if next == nil {
			break
		}
		n = n.x.nodes[next]
	}
	return nil, by, false
}

// countKeys returns the number of series with each key.
func (n *node) countKeys(in stream.Stream, by grouping) (map[uint64]*group[int], error) {
	return groupBy(n, in, by, func(count *int, _ *stream.Series, _ *meter) { *count++ },
		func(dst, src *int) { *dst += *src })
}

func hasDuplicates(keys map[uint64]*group[int]) bool {
	for _, g := range keys {
		if g.state > 1 {
			return true
		}
	}
	return false
}

// addDuplicateKeys adds the keys that several series of a scan have. It reads only labels.
func (n *node) addDuplicateKeys(keys map[uint64]*group[int], by grouping) error {
	seen, keyer := map[uint64]bool{}, by.newKeyer()
	_, err := n.leaf.Read(n.x.ctx, nil, nil, func(ls *stream.Labels) bool {
		key := keyer.key(ls)
		if seen[key] {
			keys[key] = nil
		}
		seen[key] = true
		return false
	})()
	return err
}

// restrict makes a scan skip the series whose key is not in keys.
func (n *node) restrict(keys map[uint64]*group[int], by grouping) {
	n.algorithm = "skips the series that the other operand of a join cannot match"
	n.newFilter = func() func(*stream.Labels) bool {
		keyer := by.newKeyer()
		return func(ls *stream.Labels) bool {
			if len(keys) == 0 { // As in most alerts of a healthy fleet. It spares reading the labels.
				return false
			}
			_, ok := keys[keyer.key(ls)]
			return ok
		}
	}
}
