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

// A plan.Vectorized aggregation is evaluated one period at a time, and within that one step at a time. Its operators
// share their arithmetic with those on streams, and implement only the cases that succeed. For anything else they
// return ErrNeedsStreams, so that errors and annotations have one source.
//
// A period is a run of steps that each scan reads from one projection, which stores a metric's values by time instead
// of by series. See plan.Vectorize.

// ErrNeedsStreams means that the query must be planned again without plan.Vectorize.
var ErrNeedsStreams = errors.New("query cannot be evaluated on vectors")

// Projection is a scan that reads projections.
type Projection interface {
	// Open returns the scan's value at the steps of a period. Its pages are reserved from the budget in ctx, and its
	// columns with reserve; see vector.Table. done invalidates the vectors, and recycles their memory.
	Open(ctx context.Context, p plan.Period, reserve func(bytes int)) (_ vector.Operand, done func(), _ error)
	// MaxRows estimates the most rows that Open returns.
	MaxRows() int
}

// rowBytes approximates what an operator holds for each row of its operand.
const rowBytes = 32

// vectorized returns the value of a plan.OpVectorized node, given that of its inputs.
func (n *node) vectorized(inputs []value) (value, error) {
	// The first inputs are subexpressions that were evaluated on streams. They are held in memory, because every period
	// reads them through its plan.OpInput nodes.
	operands, err := n.holdOperands(inputs[:n.Vectorized.Operands])
	if err != nil {
		return value{}, err
	}
	releaseOperands := n.releaser()
	defer releaseOperands()

	// The remaining inputs evaluate the aggregation on streams, each for a run of steps outside the periods. Their
	// results and those of the periods are fragments of the same series, so all become parts of one stream.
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
		parts = append(parts, func() stream.Iterator { return n.periodResults(&next, operands) })
	}
	open := func(part int) stream.Iterator { return parts[part]() }
	out, err := n.defragment(stream.Stream{Schema: n.vectorizedSchema(inputs), Parts: len(parts), Open: open})
	return value{Stream: out}, err
}

// vectorizedSchema describes the series of all periods and inputs together. Those of the periods have no type or unit.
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

// vectorWorkers returns how many periods to evaluate at a time, so that they take about half of the query's memory.
func (n *node) vectorWorkers() int {
	rows := 1
	for _, sc := range n.Vectorized.Scans() {
		rows = max(rows, n.x.env.Projection(sc).MaxRows())
	}
	// A rough estimate: each node takes rowBytes per row, and label columns and decoded pages count as three more
	// nodes.
	const columnsAndPages = 3
	periodBytes := int64(rows) * rowBytes * int64(columnsAndPages+len(n.Vectorized.Nodes()))
	affordable := int(min(n.x.budget.Limit()/2/periodBytes, 1<<10))
	return max(1, min(n.x.env.Workers, len(n.Vectorized.Periods), affordable))
}

// periodResults returns an iterator over the results of periods. The iterators of all workers share next, the index of
// the first period that none of them has claimed.
func (n *node) periodResults(next *atomic.Int64, operands []heldOperand) stream.Iterator {
	var results []stream.Series
	return func() (_ *stream.Series, err error) {
		for len(results) == 0 {
			i := int(next.Add(1)) - 1
			if i >= len(n.Vectorized.Periods) {
				return nil, nil
			}
			if results, err = n.evaluatePeriod(n.Vectorized.Periods[i], operands); err != nil {
				return nil, err
			}
		}
		s := &results[0]
		results = results[1:]
		return s, nil
	}
}

// period builds the operators for the steps of a plan.Period.
type period struct {
	plan.Period
	x        *Execution
	ctx      context.Context
	budget   *budget.Budget
	operands []heldOperand
	done     []func() // Each closes an open scan.
}

// reserve reserves memory until the end of the period, and checks for cancellation.
func (p *period) reserve(bytes int) error {
	if err := p.ctx.Err(); err != nil {
		return err
	}
	return p.budget.Reserve(int64(bytes))
}

// mustReserve implements vector.Table.Reserve. The function protect turns its panic back into an error.
func (p *period) mustReserve(bytes int) {
	if err := p.reserve(bytes); err != nil {
		panic(err)
	}
}

// open returns the value of a scan, which is valid until close.
func (p *period) open(sc *plan.Scan) (vector.Operand, error) {
	out, done, err := p.x.env.Projection(sc).Open(p.ctx, p.Period, p.mustReserve)
	if err != nil {
		return out, err
	}
	p.done = append(p.done, done)
	return out, nil
}

func (p *period) close() {
	for _, done := range p.done {
		done()
	}
}

// evaluatePeriod returns the results of a vectorized aggregation in a period.
func (n *node) evaluatePeriod(steps plan.Period, operands []heldOperand) (results []stream.Series, err error) {
	ctx, cancel := context.WithCancel(n.x.ctx) // Closes the files.
	defer cancel()
	ctx, release := budget.Scope(ctx)
	defer release(0)
	p := &period{Period: steps, x: n.x, ctx: ctx, budget: budget.FromContext(ctx), operands: operands}
	defer p.close()
	out, err := p.build(n.Vectorized.Node)
	if err != nil {
		return nil, err
	}

	positions := make([]int32, out.Len) // 1 plus the index in results, by row.
	for _, step := range p.stepsByPage(n.Steps) {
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
		if err := p.reserve(bytes); err != nil {
			return nil, err
		}
	}
	for i := range results {
		slices.SortFunc(results[i].Points, func(a, b stream.Point) int { return a.Step - b.Step })
	}
	return results, nil
}

// stepsByPage orders the period's steps so that each page of a projection is decoded once. The order also suits a scan
// with a PromQL offset, because steps that share a page still do so after the shift.
func (p *period) stepsByPage(steps plan.Steps) (order []int) {
	for step := p.From; step < p.To; step++ {
		order = append(order, step)
	}
	// A page holds the instants that are equal modulo a stride, so distances from any step group the steps correctly.
	// Adding 1 avoids instant 0, which has a page of its own.
	page := func(step int) int {
		return encoding.InstantPage(1 + int((steps.At(step)-steps.At(p.From))/encoding.InstantInterval))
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
func (p *period) scalar(n *plan.Node) scalar {
	switch n.Op {
	case plan.OpNumber:
		return scalar{n.Value}
	case plan.OpInput:
		return p.operands[n.Input].scalar
	}
	return nil
}

// build returns the value of a node. A shared node is built for each use.
func (p *period) build(n *plan.Node) (out vector.Operand, err error) {
	var operands []vector.Operand
	var scalars []value
	for _, input := range n.Inputs {
		if s := p.scalar(input); s != nil {
			scalars = append(scalars, value{scalar: s})
			continue
		}
		operand, err := p.build(input)
		if err != nil {
			return out, err
		}
		if err := p.reserve(operand.Len * rowBytes); err != nil {
			return out, err
		}
		operands = append(operands, operand)
	}

	switch {
	case n.Op == plan.OpScan:
		return p.open(n.Scan)
	case n.Op == plan.OpInput:
		return p.transpose(p.operands[n.Input])
	case n.Op == plan.OpNegate:
		return negateVectors(operands[0]), nil
	case n.Op == plan.OpMap:
		return mapVectors(n, operands[0], scalars), nil
	case n.Op == plan.OpRelabel:
		return p.relabel(n, operands[0])
	case n.Op == plan.OpAggregate:
		// The first input is the parameter, such as the k of topk. Without one, it is the vector, and scalar returns
		// nil.
		return aggregateVectors(aggregation(n), p.scalar(n.Inputs[0]), operands[0])
	case n.Op == plan.OpBinary && len(scalars) > 0:
		scalarOnLeft := p.scalar(n.Inputs[0]) != nil
		return vectorsWithScalar(n, operands[0], scalars[0].scalar, scalarOnLeft), nil
	case n.Op == plan.OpBinary:
		return p.join(n, operands[0], operands[1])
	}
	return out, fmt.Errorf("BUG: no vectorized operator for %q", n.Op)
}
