package exec

import (
	"errors"
	"maps"
	"slices"
	"sort"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/querier/stream"
	"github.com/varvedb/varve/querier/vector"
)

// An operand of a vectorized aggregation that has no projections, such as a small metric or a range function, is
// evaluated as a stream for all steps and held in memory. Each plan.Segment then transposes the points at its steps
// from a list per series to a vector per step.
//
// ErrNeedsStreams asks the caller to evaluate the query series by series instead.

// heldOperand is a scalar, or else the series of a vector.
type heldOperand struct {
	scalar scalar
	series [][]stream.Series // in the chunks of a table
	// mixed is set if series may differ in their metric name alone.
	mixed bool
}

// holdOperands reads the operands. It returns ErrNeedsStreams if one is too large to keep.
func (n *node) holdOperands(inputs []value) (operands []heldOperand, err error) {
	for _, in := range inputs {
		if in.scalar != nil {
			operands = append(operands, heldOperand{scalar: in.scalar})
			continue
		}
		if in.Histograms {
			return nil, ErrNeedsStreams
		}
		t, err := n.materialize(in.Stream, n.x.env.MaxShared)
		if errors.Is(err, errTooLarge) {
			return nil, ErrNeedsStreams
		}
		if err != nil {
			return nil, err
		}
		operands = append(operands, heldOperand{series: slices.Concat(t.parts...), mixed: in.MixedMetadata})
	}
	return operands, nil
}

// pointsIn returns the points at steps [from, to).
func pointsIn(points []stream.Point, from, to int) []stream.Point {
	search := func(step int) int {
		return sort.Search(len(points), func(i int) bool { return points[i].Step >= step })
	}
	return points[search(from):search(to)]
}

// transpose returns the segment's part of an operand.
// Point.Step, sb.From, sb.To and the argument of At all index the steps of the whole aggregation. Only vectors counts
// from the start of the segment.
func (sb *segmentBuilder) transpose(in heldOperand) (out vector.Operand, err error) {
	var rows []*stream.Labels
	vectors := make([]vector.Vector, sb.To-sb.From)
	names := map[string]bool{}
	var list []labels.Label
	for _, chunk := range in.series {
		for i := range chunk {
			points := pointsIn(chunk[i].Points, sb.From, sb.To)
			if len(points) == 0 {
				continue
			}
			if err := sb.reserve(2 * pointBytes * len(points)); err != nil {
				return out, err
			}
			for _, point := range points {
				v := &vectors[point.Step-sb.From]
				v.Rows = append(v.Rows, uint32(len(rows)))
				v.Values = append(v.Values, point.V)
			}
			rows = append(rows, &chunk[i].Labels)
			list = chunk[i].Labels.List(list)
			for _, l := range list {
				names[l.Name] = true
			}
		}
	}

	// Vectorized operators drop only the metric name, so they would leave a type or a unit in the result.
	if names[model.MetricTypeLabel] || names[model.MetricUnitLabel] {
		return out, ErrNeedsStreams
	}
	out.Table = sb.tableOf(rows, slices.Sorted(maps.Keys(names)))
	out.At = func(step int) (vector.Vector, error) { return vectors[step-sb.From], nil }
	if in.mixed {
		// The samples of a step must differ in more than the metric name. If not, At returns ErrNeedsStreams.
		out = requireUniqueVectors(out)
	}
	return out, nil
}

// tableOf returns a table of label sets, given the sorted names of all their labels.
func (sb *segmentBuilder) tableOf(rows []*stream.Labels, names []string) *vector.Table {
	return &vector.Table{Len: len(rows), Names: names, Reserve: sb.mustReserve, Load: func(name string) vector.Column {
		// Each row takes a uint32 in Index and a string in Values.
		sb.mustReserve((4 + vector.StringBytes) * len(rows))
		c := vector.Column{Values: make([]string, len(rows)), Index: make([]uint32, len(rows))}
		for row, ls := range rows {
			c.Values[row] = ls.Get(name)
			c.Index[row] = uint32(row)
		}
		return c
	}}
}

// slice evaluates a plan.OpSlice node.
// Its steps are a run of its input's, renumbered from 0.
func (n *node) slice(in value) (value, error) {
	from := n.Inputs[0].Steps.Ceil(n.Steps.Start)
	to := from + n.Steps.Len()
	switch {
	case len(in.scalar) == 1: // A single value stands for all steps.
		return in, nil
	case in.scalar != nil:
		return value{scalar: in.scalar[from:to]}, nil
	case in.Histograms:
		return in, ErrNeedsStreams
	}
	return value{Stream: each(in.Stream, func(s *stream.Series) {
		s.Points = append(s.Points[:0], pointsIn(s.Points, from, to)...)
		for i := range s.Points {
			s.Points[i].Step -= from
		}
	})}, nil
}
