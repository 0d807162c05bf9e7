package exec

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/querier/plan"
	"github.com/varvedb/varve/querier/stream"
	"github.com/varvedb/varve/querier/vector"
)

// A plan.Vectorized aggregation is evaluated one segment at a time, and within that one step at a time. Its operators
// share their arithmetic with those on streams, and implement only the cases that succeed. For anything else they
// return ErrNeedsStreams, so that errors and annotations have one source.
//
// See [plan.Vectorize] and [plan.Segment].

// ErrNeedsStreams means that the query must be planned again without plan.Vectorize.
var ErrNeedsStreams = errors.New("query cannot be evaluated on vectors")

// Projection is a scan that reads projections.
type Projection interface {
	// Open returns the scan's value at the steps of a segment. Its pages are reserved from the budget in ctx, and its
	// columns with reserve; see vector.Table. done invalidates the vectors, and recycles their memory.
	Open(ctx context.Context, steps plan.Segment, reserve func(bytes int)) (_ vector.Operand, done func(), _ error)
	// MaxRows estimates the most rows that Open returns.
	MaxRows() int
}

// rowBytes approximates what an operator holds for each row of its operand.
const rowBytes = 32

// vectorized returns the value of a plan.OpVectorized node, given that of its inputs.
func (n *node) vectorized(inputs []value) (value, error) {
	// The first inputs are subexpressions that were evaluated on streams. They are held in memory, because every segment
	// reads them through its plan.OpInput nodes.
	operands, err := n.holdOperands(inputs[:n.Vectorized.Operands])
	if err != nil {
		return value{}, err
	}
	releaseOperands := n.releaser()
	defer releaseOperands()

	// The remaining inputs evaluate the aggregation on streams, each for a run of steps outside the segments. Their
	// results and those of the segments are fragments of the same series, so all become parts of one stream.
	inputs = inputs[len(operands):]
	var parts []func() stream.Iterator
	for i, in := range inputs {
		if in.Histograms {
			return value{}, ErrNeedsStreams
		}
		// The input numbers its own steps from 0. first is where they start among those of n.
		first := n.Steps.Ceil(n.Inputs[len(operands)+i].Steps.Start)
		shifted := each(unranked(in.Stream), func(s *stream.Series) {
			for k := range s.Points {
				s.Points[k].Step += first
			}
		})
		for part := range shifted.Parts {
			parts = append(parts, func() stream.Iterator { return shifted.Open(part) })
		}
	}

	var next atomic.Int64
	for range n.vectorWorkers() {
		parts = append(parts, func() stream.Iterator { return n.segmentResults(&next, operands) })
	}
	open := func(part int) stream.Iterator { return parts[part]() }
	out, err := n.defragment(stream.Stream{Schema: n.vectorizedSchema(inputs), Parts: len(parts), Open: open})
	return value{Stream: out}, err
}

// vectorizedSchema describes the series of all segments and inputs together. Those of the segments have no type or
// unit.
func (n *node) vectorizedSchema(inputs []value) stream.Schema {
	e := aggregation(n.Vectorized.Node)
	by := newGrouping(e.Grouping, e.Without)
	if plan.SelectsSeries(e.Op) {
		by = grouping{names: typeAndUnitLabels, without: true}
	}
	has := func(name string) bool {
		return by.keeps(name) || slices.ContainsFunc(inputs, func(in value) bool { return in.Has(name) })
	}
	return stream.Schema{Has: has, MixedMetadata: slices.ContainsFunc(metadataLabels, has), Fragmented: true}
}

// vectorWorkers returns how many segments to evaluate at a time, so that they take about half of the query's memory.
func (n *node) vectorWorkers() int {
	rows := 1
	for _, sc := range n.Vectorized.Scans() {
		rows = max(rows, n.x.env.Projection(sc).MaxRows())
	}
	// A rough estimate: each node takes rowBytes per row, and label columns and decoded pages count as three more
	// nodes.
	const columnsAndPages = 3
	segmentBytes := int64(rows) * rowBytes * int64(columnsAndPages+len(n.Vectorized.Nodes()))
	affordable := int(min(n.x.budget.Limit()/2/segmentBytes, 1<<10))
	return max(1, min(n.x.env.Workers, len(n.Vectorized.Segments), affordable))
}

// segmentResults returns an iterator over the results of segments. The iterators of all workers share next, the index
// of the first segment that none of them has claimed.
func (n *node) segmentResults(next *atomic.Int64, operands []heldOperand) stream.Iterator {
	var results []stream.Series
	return func() (_ *stream.Series, err error) {
		for len(results) == 0 {
			i := int(next.Add(1)) - 1
			if i >= len(n.Vectorized.Segments) {
				return nil, nil
			}
			if results, err = n.evaluateSegment(n.Vectorized.Segments[i], operands); err != nil {
				return nil, err
			}
		}
		s := &results[0]
		results = results[1:]
		return s, nil
	}
}

// segmentBuilder builds the operators for the steps of a plan.Segment.
type segmentBuilder struct {
	plan.Segment
	x        *Execution
	ctx      context.Context
	budget   *budget.Budget
	operands []heldOperand
	done     []func() // Each closes an open scan.
}

// reserve reserves memory until the end of the segment, and checks for cancellation.
func (sb *segmentBuilder) reserve(bytes int) error {
	if err := sb.ctx.Err(); err != nil {
		return err
	}
	return sb.budget.Reserve(int64(bytes))
}

// mustReserve implements vector.Table.Reserve. The function protect turns its panic back into an error.
func (sb *segmentBuilder) mustReserve(bytes int) {
	if err := sb.reserve(bytes); err != nil {
		panic(err)
	}
}

// open returns the value of a scan, which is valid until close.
func (sb *segmentBuilder) open(sc *plan.Scan) (vector.Operand, error) {
	out, done, err := sb.x.env.Projection(sc).Open(sb.ctx, sb.Segment, sb.mustReserve)
	if err != nil {
		return out, err
	}
	sb.done = append(sb.done, done)
	return out, nil
}

func (sb *segmentBuilder) close() {
	for _, done := range sb.done {
		done()
	}
}

// evaluateSegment returns the results of a vectorized aggregation in a segment.
func (n *node) evaluateSegment(steps plan.Segment, operands []heldOperand) (results []stream.Series, err error) {
	ctx, cancel := context.WithCancel(n.x.ctx) // Closes the files.
	defer cancel()
	ctx, release := budget.Scope(ctx)
	defer release(0)
	sb := &segmentBuilder{Segment: steps, x: n.x, ctx: ctx, budget: budget.FromContext(ctx), operands: operands}
	defer sb.close()
	out, err := sb.build(n.Vectorized.Node)
	if err != nil {
		return nil, err
	}

	positions := make([]int32, out.Len) // 1 plus the index in results, by row.
	for _, step := range sb.orderSteps(n.Steps, n.Vectorized.Scans()) {
		v, err := out.At(step)
		if err != nil {
			return nil, err
		}
		if err := ctx.Err(); err != nil {
			return nil, err
		}
		// Twice the size allows for the spare capacity that append leaves.
		bytes := 2 * pointBytes * len(v.Rows)
		for i, row := range v.Rows {
			if positions[row] == 0 {
				results = append(results, stream.Series{Labels: copyLabels(out.Table, row)})
				positions[row] = int32(len(results))
				bytes += sizeOf(&results[len(results)-1])
			}
			s := &results[positions[row]-1]
			s.Points = append(s.Points, stream.Point{Step: step, V: v.Values[i]})
		}
		if err := sb.reserve(bytes); err != nil {
			return nil, err
		}
	}
	for i := range results {
		slices.SortFunc(results[i].Points, func(a, b stream.Point) int { return a.Step - b.Step })
	}
	return results, nil
}

// orderSteps orders the segment's steps so that each page of a projection is decoded once. The order also suits a scan
// with a PromQL offset, because steps that share a page still do so after the shift.
func (sb *segmentBuilder) orderSteps(steps plan.Steps, scans []*plan.Scan) (order []int) {
	for step := sb.From; step < sb.To; step++ {
		order = append(order, step)
	}
	prefersPages := func(sc *plan.Scan) bool {
		needs, isRangeFunc := sc.StateNeeds()
		return !isRangeFunc || !needs.PrefersTimeOrder(sc.Range, steps.Step)
	}
	if !slices.ContainsFunc(scans, prefersPages) {
		return order
	}
	// A page holds the instants that are equal modulo a stride, so distances from any step group the steps correctly.
	// Adding 1 avoids instant 0, which has a page of its own.
	page := func(step int) int {
		return encoding.InstantPage(1 + int((steps.At(step)-steps.At(sb.From))/encoding.InstantInterval))
	}
	slices.SortStableFunc(order, func(a, b int) int { return page(a) - page(b) })
	return order
}

// copyLabels returns labels that do not keep the table or its columns alive.
func copyLabels(t *vector.Table, row uint32) stream.Labels {
	list := t.Append(make([]labels.Label, 0, len(t.Names)), row)
	for i := range list {
		list[i].Value = strings.Clone(list[i].Value)
	}
	return stream.Labels{Name: t.Get(row, model.MetricNameLabel)}.With(list)
}

// scalar returns the value of a node, or nil if it is a vector.
func (sb *segmentBuilder) scalar(n *plan.Node) scalar {
	switch n.Op {
	case plan.OpNumber:
		return scalar{n.Value}
	case plan.OpInput:
		return sb.operands[n.Input].scalar
	}
	return nil
}

// build returns the value of a node. A shared node is built for each use.
func (sb *segmentBuilder) build(n *plan.Node) (out vector.Operand, err error) {
	var operands []vector.Operand
	var scalars []value
	for _, input := range n.Inputs {
		if s := sb.scalar(input); s != nil {
			scalars = append(scalars, value{scalar: s})
			continue
		}
		operand, err := sb.build(input)
		if err != nil {
			return out, err
		}
		if err := sb.reserve(operand.Len * rowBytes); err != nil {
			return out, err
		}
		operands = append(operands, operand)
	}

	switch {
	case n.Op == plan.OpScan:
		return sb.open(n.Scan)
	case n.Op == plan.OpInput:
		return sb.transpose(sb.operands[n.Input])
	case n.Op == plan.OpNegate:
		return negateVectors(operands[0]), nil
	case n.Op == plan.OpMap:
		return mapVectors(n, operands[0], scalars), nil
	case n.Op == plan.OpRelabel:
		return sb.relabel(n, operands[0])
	case n.Op == plan.OpAggregate:
		// The first input is the parameter, such as the k of topk. Without one, it is the vector, and scalar returns
		// nil.
		return aggregateVectors(aggregation(n), sb.scalar(n.Inputs[0]), operands[0])
	case n.Op == plan.OpBinary && len(scalars) > 0:
		scalarOnLeft := sb.scalar(n.Inputs[0]) != nil
		return vectorsWithScalar(n, operands[0], scalars[0].scalar, scalarOnLeft), nil
	case n.Op == plan.OpBinary:
		return sb.join(n, operands[0], operands[1])
	}
	return out, fmt.Errorf("BUG: no vectorized operator for %q", n.Op)
}
