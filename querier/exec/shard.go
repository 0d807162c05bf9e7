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
	x.outputs, x.isShard = nil, true
	for _, s := range nodes {
		x.outputs = append(x.outputs, s.Node)
		x.nodes[s.Node].partial = s.Partial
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
				order = byLabels // which joins the fragments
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
func (x *Execution) Merge(s plan.Shardable, shards []promql.Matrix) {
	n := x.nodes[s.Node]
	n.shards = append(promql.Matrix{}, slices.Concat(shards...)...) // not nil, even without series
	n.merging = s.Partial
}

// mergeShards returns the value of a node that was passed to Merge.
func (n *node) mergeShards() (value, error) {
	t, err := n.fromEngine(n.shards)
	if err != nil || !n.merging {
		return value{Stream: t.stream()}, err
	}
	var param value
	if len(n.Inputs) > 1 {
		if param, err = n.x.nodes[n.Inputs[0]].build(); err != nil {
			return value{}, err
		}
	}
	return n.aggregate(param.scalar, t.stream())
}

// appendState appends the state of an aggregation's cell, or nothing if the cell is empty.
func appendState(points []stream.Point, step int, cell any) []stream.Point {
	add := func(used bool, state ...float64) {
		for i := 0; used && i < len(state); i++ {
			points = append(points, stream.Point{Step: step, V: state[i]})
		}
	}
	switch c := cell.(type) {
	case *sum:
		add(c.n > 0, c.sum, c.comp, float64(c.n))
		add(c.scaled, 1)
	case *int32:
		add(*c > 0, float64(*c))
	case *extreme:
		add(c.ok, c.v)
	case *moments:
		add(c.n > 0, c.n, c.mean, c.squares)
	case *[]float64:
		add(true, *c...)
	default:
		panic(fmt.Errorf("BUG: no state for %T", cell))
	}
	return points
}

// setState is the inverse of appendState. It returns the bytes that it has allocated.
func setState(cell any, state []stream.Point) int {
	switch c := cell.(type) {
	case *sum:
		*c = sum{state[0].V, state[1].V, int32(state[2].V), len(state) > 3}
	case *int32:
		*c = int32(state[0].V)
	case *extreme:
		*c = extreme{state[0].V, true}
	case *moments:
		*c = moments{state[0].V, state[1].V, state[2].V}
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
func addStates[C any](merge func(dst, src *C)) func(cells []C, first int, points []stream.Point) int {
	return func(cells []C, first int, points []stream.Point) (bytes int) {
		var cell C
		for len(points) > 0 {
			step, length := points[0].Step, 1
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
