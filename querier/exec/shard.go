package exec

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/querier/plan"
	"github.com/varvedb/varve/querier/stream"
)

// A partial aggregation returns the state of each group instead of its result, so that merging loses no precision. The
// state at a step is a list of numbers, which are consecutive points with that step. topk, bottomk and limitk need no
// state, because they can be applied to their own results.

// ErrNeedsAllSeries is returned by RunShard if a partial aggregation meets native histograms or an invalid parameter,
// or if Prometheus' engine would have to read a selector.
var ErrNeedsAllSeries = errors.New("query cannot be evaluated on a shard of the series")

// RunShard is like Run, but returns the results of the given nodes, for Merge. Their scans must have a shard.
func (x *Execution) RunShard(
	ctx context.Context, nodes []plan.Shardable,
) ([]promql.Matrix, annotations.Annotations, error) {
	x.outputs = nil
	x.isShard = true
	for _, s := range nodes {
		x.outputs = append(x.outputs, s.Node)
		x.nodes[s.Node].returnsStates = s.PartialAggregation
	}
	results := make([]promql.Matrix, len(nodes))
	annos, err := x.run(ctx, func() error {
		for i, s := range nodes {
			n := x.nodes[s.Node]
			v, err := n.build()
			if err != nil {
				return err
			}
			order := anyOrder
			if v.Fragmented {
				order = byLabels // This joins series that have the same labels, but cover different steps.
			}
			if results[i], err = n.collect(v, n.Steps, order); err != nil {
				return err
			}
		}
		return nil
	})
	return results, annos, err
}

// Merge makes Run derive a node from its results on all shards instead of evaluating it.
// The scans that only this node needs are not opened.
func (x *Execution) Merge(s plan.Shardable, shards []promql.Matrix) {
	n := x.nodes[s.Node]
	n.evaluatedByShards = true
	n.shards = slices.Concat(shards...)
	n.merging = s.PartialAggregation
}

// mergeShards returns the value of a node that was passed to Merge.
func (n *node) mergeShards() (value, error) {
	t, err := n.fromEngine(n.shards)
	if err != nil || !n.merging {
		return value{Stream: t.stream()}, err
	}
	// The parameter, such as k of topk, is the first of two inputs. It is evaluated here, not taken from the shards.
	var param value
	if len(n.Inputs) > 1 {
		if param, err = n.x.nodes[n.Inputs[0]].build(); err != nil {
			return value{}, err
		}
	}
	return n.aggregate(param.scalar, t.stream())
}

// appendState appends the state of an aggregation's cell, or nothing if the cell is empty.
// A cell accumulates one group at one step; see aggregate.go. An int32 is a count, and a []float64 holds the values for
// a quantile.
func appendState(points []stream.Point, step int, cell any) []stream.Point {
	add := func(state ...float64) {
		for _, v := range state {
			points = append(points, stream.Point{Step: step, V: v})
		}
	}
	switch c := cell.(type) {
	case *sum:
		if c.n > 0 {
			add(c.sum, c.comp, float64(c.n))
		}
		if c.scaled {
			add(1) // The presence of a fourth number marks a sum that was scaled down to avoid overflow.
		}
	case *int32:
		if *c > 0 {
			add(float64(*c))
		}
	case *extreme:
		if c.ok {
			add(c.v)
		}
	case *moments:
		if c.n > 0 {
			add(c.n, c.mean, c.squares)
		}
	case *[]float64:
		add(*c...)
	default:
		panic(fmt.Errorf("BUG: no state for %T", cell))
	}
	return points
}

// setState is the inverse of appendState. It returns the bytes that it has allocated.
func setState(cell any, state []stream.Point) int {
	switch c := cell.(type) {
	case *sum:
		*c = sum{sum: state[0].V, comp: state[1].V, n: int32(state[2].V), scaled: len(state) > 3}
	case *int32:
		*c = int32(state[0].V)
	case *extreme:
		*c = extreme{v: state[0].V, ok: true}
	case *moments:
		*c = moments{n: state[0].V, mean: state[1].V, squares: state[2].V}
	case *[]float64:
		*c = (*c)[:0]
		for _, p := range state {
			*c = append(*c, p.V)
		}
		return 2 * 8 * len(state) // Merging appends them, and may double the capacity.
	}
	return 0
}

// addStates returns a function for a reduction that merges the results of partial aggregations.
// cells are those of one group, and cells[0] is for the step first.
func addStates[C any](merge func(dst, src *C)) func(cells []C, first int, points []stream.Point) int {
	return func(cells []C, first int, points []stream.Point) (bytes int) {
		var cell C
		for len(points) > 0 {
			step := points[0].Step
			length := 1
			for length < len(points) && points[length].Step == step {
				length++
			}
			bytes += setState(&cell, points[:length])
			merge(&cells[step-first], &cell)
			points = points[length:]
		}
		return bytes
	}
}
