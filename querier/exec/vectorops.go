package exec

import (
	"slices"
	"strings"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"

	"github.com/varvedb/varve/querier/plan"
	"github.com/varvedb/varve/querier/rangefn"
	"github.com/varvedb/varve/querier/stream"
	"github.com/varvedb/varve/querier/vector"
)

// These operators work a step at a time, whereas those on streams work a series at a time. An operand has a table with
// a row of labels per series, and for each step a vector of rows and their values. groups.Of[0][row] is the group of a
// row; the 0 selects the only table given to vector.GroupBy. Invalid arguments and duplicate series yield
// ErrNeedsStreams, which has the query evaluated again on streams. WithoutName needs no check for duplicates, because
// the samples of a step always differ in more than their name; see vector.Operand.

// vectorFunc computes an operator's result at a step from that of its input, which it may overwrite.
type vectorFunc func(step int, v vector.Vector) (vector.Vector, error)

// transformVectors returns an operand with the rows of t, and f applied to each vector of in.
func transformVectors(in vector.Operand, t *vector.Table, f vectorFunc) vector.Operand {
	return vector.Operand{Table: t, At: func(step int) (vector.Vector, error) {
		v, err := in.At(step)
		if err != nil {
			return v, err
		}
		return f(step, v)
	}}
}

func negateVectors(in vector.Operand) vector.Operand {
	return transformVectors(in, in.WithoutName(), func(_ int, v vector.Vector) (vector.Vector, error) {
		for i := range v.Values {
			v.Values[i] = -v.Values[i]
		}
		return v, nil
	})
}

// mapVectors is mapSamples for vectors.
func mapVectors(n *plan.Node, in vector.Operand, params []value) vector.Operand {
	c := newCaller(n)
	return transformVectors(in, in.WithoutName(), func(step int, v vector.Vector) (vector.Vector, error) {
		at := n.Steps.At(step)
		for batch := range slices.Chunk(v.Values, mapBatch) {
			c.values[0] = c.values[0][:0]
			for _, f := range batch {
				c.values[0] = append(c.values[0], promql.Sample{T: at, F: f})
			}
			results := c.call(params, step)
			if len(results) == 0 { // Then no other batch has results either; see mapBatch.
				return v.Truncate(0), nil
			}
			for i := range results {
				batch[i] = results[i].F
			}
		}
		return v, nil
	})
}

// vectorsWithScalar is withScalar for vectors.
func vectorsWithScalar(n *plan.Node, in vector.Operand, operand scalar, swap bool) vector.Operand {
	e := n.Expr.(*parser.BinaryExpr)
	t := in.Table
	if !isFilter(e) {
		t = t.WithoutName()
	}
	var numbers []float64
	return transformVectors(in, t, func(step int, v vector.Vector) (vector.Vector, error) {
		number := operand.at(step)
		numbers = slices.Grow(numbers[:0], len(v.Values))[:len(v.Values)]
		for i := range numbers {
			numbers[i] = number
		}
		if swap {
			return applyPairwise(e, v, numbers, v.Values), nil
		}
		return applyPairwise(e, v, v.Values, numbers), nil
	})
}

// applyPairwise evaluates an operator on a[i] and b[i] for each sample i of v, which it overwrites. A filter leaves the
// values of v as they are.
func applyPairwise(e *parser.BinaryExpr, v vector.Vector, a, b []float64) vector.Vector {
	op := e.Op
	rows := v.Rows
	// Equal lengths let the compiler drop the bounds checks.
	values := v.Values[:len(rows)]
	a = a[:len(rows)]
	b = b[:len(rows)]
	if !isFilter(e) {
		for i := range values {
			result, ok := plan.BasicArithmetic(op, a[i], b[i])
			if !ok {
				result, _ = plan.Apply(op, true, a[i], b[i])
			}
			values[i] = result
		}
		return v
	}

	// Copy every sample, but advance only past those that are kept. A branch would often be mispredicted.
	kept := 0
	for i := range values {
		holds := plan.Holds(op, a[i], b[i])
		rows[kept] = rows[i]
		values[kept] = values[i]
		kept += rangefn.BoolToInt(holds)
	}
	return v.Truncate(kept)
}

// relabel evaluates label_replace and label_join, once for each distinct combination of their source labels.
func (sb *segmentBuilder) relabel(n *plan.Node, in vector.Operand) (vector.Operand, error) {
	f, ok := newLabelFunc(n.Expr.(*parser.Call))
	if !ok {
		return in, ErrNeedsStreams
	}
	if in.Len == 0 {
		return in, nil
	}

	// The target label is an input too, because it keeps its value if the pattern does not match.
	by := newGrouping(append([]string{f.target}, f.sources...), false)
	groups := vector.GroupBy(by.keeps, in.Table)
	column := vector.Column{Index: groups.Of[0]}
	values := make([]string, len(f.sources))
	for _, row := range groups.Representatives() {
		for i, name := range f.sources {
			values[i] = in.Get(row, name)
		}
		output, changed := f.compute(strings.Join(values, f.separator))
		if !changed {
			output = in.Get(row, f.target)
		}
		column.Values = append(column.Values, output)
		if err := sb.reserve(len(output)); err != nil {
			return in, err
		}
	}
	out := vector.Operand{Table: in.With([]string{f.target}, func(string) vector.Column { return column }), At: in.At}
	if in.Has(f.target) { // Series can become equal only if they differed in the target label.
		out = requireUniqueVectors(out)
	}
	return out, nil
}

// marks is a set of small numbers that can be emptied in constant time.
type marks struct {
	rounds []uint32 // in which each number was last added
	round  uint32
}

func newMarks(n int) *marks { return &marks{rounds: make([]uint32, n), round: 1} }

func (m *marks) clear()            { m.round++ }
func (m *marks) has(i uint32) bool { return m.rounds[i] == m.round }

// add reports whether i is new.
func (m *marks) add(i uint32) bool {
	isNew := !m.has(i)
	m.rounds[i] = m.round
	return isNew
}

// requireUniqueVectors returns an operand that fails with ErrNeedsStreams if two samples of a step have the same labels
// apart from the metric name. That would break the invariant of vector.Operand.
func requireUniqueVectors(in vector.Operand) vector.Operand {
	groups := vector.GroupBy(byAllLabels().keeps, in.Table)
	seen := newMarks(groups.Len)
	return transformVectors(in, in.Table, func(_ int, v vector.Vector) (vector.Vector, error) {
		seen.clear()
		for _, row := range v.Rows {
			if !seen.add(groups.Of[0][row]) {
				return v, ErrNeedsStreams
			}
		}
		return v, nil
	})
}

func aggregation(n *plan.Node) *parser.AggregateExpr { return n.Expr.(*parser.AggregateExpr) }

// aggregateVectors is aggregate for vectors. param is nil if it has no parameter.
func aggregateVectors(e *parser.AggregateExpr, param scalar, in vector.Operand) (vector.Operand, error) {
	by := newGrouping(e.Grouping, e.Without)
	if !isValidParameter(e.Op, param) {
		return in, ErrNeedsStreams
	}
	if plan.SelectsSeries(e.Op) {
		return firstKVectors(in, vector.GroupBy(by.keeps, in.Table), param, newRanking(e.Op)), nil
	}

	// If no labels remain, all rows form one group.
	groups := vector.Groups{Len: 1}
	t := &vector.Table{Len: 1, Reserve: in.Reserve}
	if kept := in.Keep(by.keeps); len(kept.Names) > 0 && in.Len > 0 {
		groups = vector.GroupBy(by.keeps, in.Table)
		t = kept.Gather(groups.Representatives())
	}
	return transformVectors(in, t, newReducer(e.Op, param).onVectors(groups)), nil
}

// onVectors implements reducer. It has a cell for each group, where a stream has one for each step. A single group
// needs no groups.Of.
func (r reduction[C]) onVectors(groups vector.Groups) vectorFunc {
	cells := make([]C, groups.Len)
	return func(step int, v vector.Vector) (vector.Vector, error) {
		if groups.Len == 1 {
			r.addAll(&cells[0], v.Values)
		} else {
			r.addRuns(cells, groups.Of[0], v)
		}
		// The cells have all of v, so the result can reuse its memory. A row of the result is a group's number.
		out := v.Truncate(0)
		for group := range cells {
			if result, ok := r.result(&cells[group], step); ok {
				out.Rows = append(out.Rows, uint32(group))
				out.Values = append(out.Values, result)
			}
		}
		clear(cells)
		return out, nil
	}
}

// addRuns adds each run of samples in the same group to that group's cell.
func (r reduction[C]) addRuns(cells []C, groupOf []uint32, v vector.Vector) {
	for start := 0; start < len(v.Rows); {
		group := groupOf[v.Rows[start]]
		end := start + 1
		for end < len(v.Rows) && groupOf[v.Rows[end]] == group {
			end++
		}
		r.addAll(&cells[group], v.Values[start:end])
		start = end
	}
}

// firstKVectors is firstK for vectors.
func firstKVectors(in vector.Operand, groups vector.Groups, param scalar, r ranking) vector.Operand {
	heaps := make([][]entry, groups.Len)
	// A contender holds the labels of a heap entry. The spare one is reused until a heap keeps it.
	spare := &contender{}
	return transformVectors(in, in.Table, func(step int, v vector.Vector) (vector.Vector, error) {
		k := int(param.at(step))
		for i, row := range v.Rows {
			heap := &heaps[groups.Of[0][row]]
			if r.rejects(*heap, k, v.Values[i]) {
				continue
			}
			spare.labels = stream.Labels{Name: in.Get(row, model.MetricNameLabel), Table: in.Table, Row: row}
			spare.list = spare.list[:0]
			if r.offer(heap, k, entry{v: v.Values[i], contender: spare}) {
				spare = &contender{}
			}
		}

		out := v.Truncate(0)
		for group, heap := range heaps {
			for _, e := range heap {
				out.Rows = append(out.Rows, e.labels.Row)
				out.Values = append(out.Values, e.v)
			}
			heaps[group] = heap[:0]
		}
		return out, nil
	})
}
