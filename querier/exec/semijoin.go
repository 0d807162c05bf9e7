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
//
// For example, if a has series on two nodes, "b and on (node) a" reads the samples of b only for those two nodes.

// reductionRatio is how many times more an operand must read than the other to be worth reducing.
const reductionRatio = 4

// buildJoinInputs builds the operands of an operator between vectors.
func (n *node) buildJoinInputs(e *parser.BinaryExpr) ([]value, error) {
	operands := []*node{n.x.nodes[n.Inputs[0]], n.x.nodes[n.Inputs[1]]}
	values := make([]value, 2)
	small, mayReduce := smallOperand(e.Op, operands[0], operands[1])
	large := 1 - small
	var err error
	if values[small], err = n.buildInput(small); err != nil {
		return nil, err
	}
	if mayReduce && !values[small].Histograms {
		smallIsOne := plan.IsOneSide(e.VectorMatching, small)
		if values[small].Stream, err = n.reduce(e, operands[large], values[small].Stream, smallIsOne); err != nil {
			return nil, err
		}
	}
	values[large], err = n.buildInput(large)
	return values, err
}

// reduce restricts the scan under the large operand, if possible. That consumes the stream of the small operand, so it
// returns a replacement. smallIsOne is set if the small operand is the "one" side of the join.
func (n *node) reduce(e *parser.BinaryExpr, large *node, small stream.Stream, smallIsOne bool) (stream.Stream, error) {
	matching := matchedBy(e.VectorMatching)
	scan, by := large.reducibleScan(matching)
	if scan == nil {
		return small, nil
	}
	t, err := n.materialize(small, noLimit)
	if err != nil {
		return stream.Stream{}, err
	}
	keys, err := n.countKeys(t.stream(), by)
	if err != nil {
		return stream.Stream{}, err
	}

	// Duplicates on the "one" side are an error even if they have no match, and skipping series must not hide it.
	checksDuplicates := !e.Op.IsSetOperator()
	if checksDuplicates && smallIsOne && hasDuplicates(keys) {
		return t.stream(), nil // Any sample of the large operand can trigger the error.
	}
	if checksDuplicates && !smallIsOne && !large.isUniqueBy(matching) {
		// The large operand is the "one" side. Keep reading its possible duplicates, so that the join sees them.
		if err := scan.addDuplicateKeys(keys, by); err != nil {
			return stream.Stream{}, err
		}
	}
	scan.restrict(keys, by)
	return t.stream(), nil
}

// smallOperand returns the index of the operand to evaluate first, and whether it may reduce the other.
// As a heuristic, an aggregated right operand counts as small unless the left one reads far less.
func smallOperand(op parser.ItemType, left, right *node) (int, bool) {
	leftSize, _ := left.size()
	rightSize, aggregated := right.size()
	// "or" returns the unmatched series of both operands, and "unless" those of the left, so they cannot be skipped.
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
		n.scanSize = min(n.scanSize+size, 1<<60) // A shared node counts for each use, so the sum could overflow.
		n.aggregated = (n.aggregated && aggregated) || n.Op == plan.OpAggregate
	}
	return n.scanSize, n.aggregated
}

// reducibleScan returns the scan under n whose series can be skipped if their key under the returned grouping has no
// match, or nil.
func (n *node) reducibleScan(by grouping) (*node, grouping) {
	// The other consumers of a shared node need all of its series, and metadata labels (__name__, __type__, __unit__)
	// may be dropped on the way up from the scan.
	if n.Shared || slices.ContainsFunc(metadataLabels, by.keeps) {
		return nil, grouping{}
	}
	if n.Op == plan.OpScan {
		noLabels := !by.without && len(by.names) == 0
		if noLabels || !n.maySkipSeries() {
			return nil, grouping{}
		}
		return n, by
	}

	input := n.reducibleInput()
	if input == nil {
		return nil, grouping{}
	}
	if n.Op == plan.OpAggregate {
		// Only the labels of the groups can still match: under "sum by (node)", "on (node, gpu)" becomes "on (node)".
		groupLabels := n.Expr.(*parser.AggregateExpr).Grouping
		by = newGrouping(keptLabels(groupLabels, by), false)
	}
	return input.reducibleScan(by)
}

// reducibleInput returns the input from which n takes its labels, if skipping series of that input does nothing but
// remove their results. Otherwise it returns nil.
func (n *node) reducibleInput() *node {
	switch n.Op {
	case plan.OpMap, plan.OpNegate, plan.OpRepeat:
		return n.x.nodes[n.Inputs[0]]
	case plan.OpSubquery:
		// As in maySkipSeries, a skipped series could have made rate warn that it might not be a counter.
		if len(n.Inputs) == 1 && !n.Window.Traits().Counter {
			return n.x.nodes[n.Inputs[0]]
		}
	case plan.OpBinary:
		isNumber := func(input *plan.Node) bool { return input.Op == plan.OpNumber }
		if number := slices.IndexFunc(n.Inputs, isNumber); number >= 0 {
			return n.x.nodes[n.Inputs[1-number]]
		}
	case plan.OpAggregate:
		if e := n.Expr.(*parser.AggregateExpr); !e.Without && e.Param == nil {
			return n.x.nodes[n.Inputs[0]]
		}
	}
	return nil
}

// isUniqueBy reports whether n is known to return at most one series per match group. n must have a reducibleScan.
func (n *node) isUniqueBy(by grouping) bool {
	switch n.Op {
	case plan.OpScan:
		// The series of one metric differ in some other label, so each is then alone in its match group.
		// (The names of a "without" grouping always include metadataLabels.)
		ignoresOnlyMetadata := by.without && len(by.names) == len(metadataLabels)
		return ignoresOnlyMetadata
	case plan.OpAggregate:
		// If the join matches on all labels of an aggregation, no two of its groups share a match group.
		groupLabels := n.Expr.(*parser.AggregateExpr).Grouping
		return len(keptLabels(groupLabels, by)) == len(groupLabels)
	default:
		return n.reducibleInput().isUniqueBy(by)
	}
}

// keptLabels returns those of the label names that a grouping keeps.
func keptLabels(names []string, by grouping) []string {
	return slices.DeleteFunc(slices.Clone(names), func(name string) bool { return !by.keeps(name) })
}

// maySkipSeries reports whether a scan is open, and none of its series can cause an error or an annotation.
func (n *node) maySkipSeries() bool {
	// Metric is empty if the scan may return several metrics. DoubtsCounter predicts "might not be a counter".
	if n.leaf == nil || n.Scan.Metric == "" || n.Scan.DoubtsCounter(n.Scan.Metric) {
		return false
	}
	schema := n.leaf.Schema()
	return !schema.Histograms && !schema.MixedMetadata && len(n.Inputs) == 0
}

// countKeys returns the number of series with each key.
func (n *node) countKeys(in stream.Stream, by grouping) (map[uint64]*group[int], error) {
	add := func(count *int, _ *stream.Series, _ *meter) { *count++ }
	merge := func(dst, src *int) { *dst += *src }
	return groupBy(n, in, by, add, merge)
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
	seen := map[uint64]bool{}
	keyer := by.newKeyer()
	next := n.leaf.Read(n.x.ctx, nil, nil, func(ls *stream.Labels) bool {
		key := keyer.key(ls)
		if seen[key] {
			keys[key] = nil // restrict looks only at the keys of the map.
		}
		seen[key] = true
		return false
	})
	_, err := next() // The filter rejects every series, so one call visits them all.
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
