package exec

import (
	"slices"

	"github.com/prometheus/prometheus/promql/parser"

	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/querier/plan"
	"github.com/varvedb/varve/querier/rangefn"
	"github.com/varvedb/varve/querier/vector"
)

// This file implements joins for vectorized aggregations. A match group is the rows that agree on the matching labels.
// At each step, it may have any number of samples on the "many" side, but at most one, their partner, on the "one"
// side. Rows are assigned to groups once per segment, so that matching at a step only indexes arrays.
//
// An operand has a table with the labels of the segment's series, one per row. At each step, it returns a vector of row
// numbers and values, which the caller may modify in place. Groups.Of[0] maps the rows of the left ("many") table to
// their groups, and Groups.Of[1] those of the right ("one") table.

// join evaluates an operator between vectors.
func (sb *segmentBuilder) join(n *plan.Node, left, right vector.Operand) (vector.Operand, error) {
	e := n.Expr.(*parser.BinaryExpr)
	m := e.VectorMatching
	by := matchedBy(m)
	if m.Card == parser.CardOneToMany {
		left, right = right, left // From here on, the "many" side is on the left.
	}
	groups := vector.GroupBy(by.keeps, left.Table, right.Table)
	if e.Op.IsSetOperator() {
		return setOperationVectors(e.Op, groups, left, right), nil
	}

	j := &vectorJoin{BinaryExpr: e, many: left, one: right, groups: groups}
	j.matched = newMarks(groups.Len)
	j.partners = make([]uint32, groups.Len)
	t := left.Table
	if !isFilter(e) {
		t = t.WithoutName()
	}
	switch {
	case m.Card == parser.CardOneToOne:
		j.taken = newMarks(groups.Len)
		t = t.Keep(keptOneToOne(m).keeps)
	case len(m.Include) > 0:
		return sb.include(j, t)
	}
	return j.apply(vector.Operand{Table: t, At: j.match}), nil
}

// setOperationVectors is setOperation for vectors.
func setOperationVectors(op parser.ItemType, groups vector.Groups, left, right vector.Operand) vector.Operand {
	present := newMarks(groups.Len)
	// filter evaluates "v and other" if wantMatch is set, and otherwise "v unless other".
	filter := func(v, other vector.Vector, groupOf, otherGroupOf []uint32, wantMatch bool) vector.Vector {
		present.clear()
		for _, row := range other.Rows {
			present.add(otherGroupOf[row])
		}
		kept := 0 // To avoid a branch, each sample is copied, and the next one overwrites it unless it is kept.
		for i, row := range v.Rows {
			v.Rows[kept] = row
			v.Values[kept] = v.Values[i]
			kept += rangefn.BoolToInt(present.has(groupOf[row]) == wantMatch)
		}
		return v.Truncate(kept)
	}

	t := left.Table
	if op == parser.LOR {
		t = vector.Concat(left.Table, right.Table)
	}
	var union vector.Vector
	return transformVectors(left, t, func(step int, l vector.Vector) (vector.Vector, error) {
		r, err := right.At(step)
		if err != nil {
			return vector.Vector{}, err
		}
		if op != parser.LOR {
			return filter(l, r, groups.Of[0], groups.Of[1], op == parser.LAND), nil
		}

		// "l or r" is l followed by "r unless l". In t, the rows of the right operand follow those of the left.
		r = filter(r, l, groups.Of[1], groups.Of[0], false)
		for i := range r.Rows {
			r.Rows[i] += uint32(left.Len)
		}
		union.Rows = append(append(union.Rows[:0], l.Rows...), r.Rows...)
		union.Values = append(append(union.Values[:0], l.Values...), r.Values...)
		return union, nil
	})
}

// vectorJoin is join for vectors. It first finds the samples that have a partner, and then applies the operator,
// because samples that a comparison filters out still count as duplicates.
type vectorJoin struct {
	*parser.BinaryExpr
	many, one vector.Operand
	groups    vector.Groups // of many and one

	// The state of the current step.
	matched  *marks        // the groups that have a sample on the "one" side
	partners []uint32      // by group, the index of that sample in oneSide
	oneSide  vector.Vector // the samples of the "one" side
	taken    *marks        // the groups that have a sample on both sides; nil unless the join is one-to-one
	paired   []uint32      // for each sample that match has returned, the index of its partner in oneSide
}

// match returns the samples of the "many" side that have a partner. It returns ErrNeedsStreams if it finds duplicates.
// The query then runs again without vectors, and that join decides whether they are an error.
func (j *vectorJoin) match(step int) (v vector.Vector, err error) {
	if j.oneSide, err = j.one.At(step); err != nil {
		return v, err
	}
	matched := j.matched
	taken := j.taken
	partners := j.partners
	groupOf := j.groups.Of[1]
	matched.clear()
	for i, row := range j.oneSide.Rows {
		group := groupOf[row]
		if !matched.add(group) {
			return v, ErrNeedsStreams
		}
		partners[group] = uint32(i)
	}

	if v, err = j.many.At(step); err != nil {
		return v, err
	}
	if taken != nil {
		taken.clear()
	}
	paired := slices.Grow(j.paired[:0], len(v.Rows))
	groupOf = j.groups.Of[0]
	for i, row := range v.Rows {
		group := groupOf[row]
		if !matched.has(group) {
			continue
		}
		if taken != nil && !taken.add(group) {
			return v, ErrNeedsStreams
		}
		v.Rows[len(paired)] = row
		v.Values[len(paired)] = v.Values[i]
		paired = append(paired, partners[group])
	}
	j.paired = paired
	return v.Truncate(len(paired)), nil
}

// apply evaluates the operator on the samples that match has returned, in their order.
func (j *vectorJoin) apply(matches vector.Operand) vector.Operand {
	var others []float64
	return transformVectors(matches, matches.Table, func(_ int, v vector.Vector) (vector.Vector, error) {
		others = slices.Grow(others[:0], len(j.paired))[:len(j.paired)]
		for i, partner := range j.paired {
			others[i] = j.oneSide.Values[partner]
		}
		// segmentBuilder.join has swapped the operands of group_right, so swap them back. others then has the
		// expression's left values, which are also the ones that a filter returns.
		if j.VectorMatching.Card == parser.CardOneToMany {
			return applyPairwise(j.BinaryExpr, vector.Vector{Rows: v.Rows, Values: others}, others, v.Values), nil
		}
		return applyPairwise(j.BinaryExpr, v, v.Values, others), nil
	})
}

// variants lists the combinations of copied labels that each match group has on the "one" side of a join.
// With on (gpu) group_left (pod), a GPU that runs two pods in the course of the segment is a group with two variants.
type variants struct {
	of       []uint32 // the variant, by row
	position []uint32 // among the variants of its group, by variant
	rows     []uint32 // a row for each variant, sorted by group and position
	starts   []uint32 // index into rows, by group
}

// newVariants takes the sorted names of the copied labels.
func (j *vectorJoin) newVariants(names []string) variants {
	by := matchedBy(j.VectorMatching)
	all := vector.GroupBy(func(name string) bool { return by.keeps(name) || slices.Contains(names, name) }, j.one.Table)
	v := variants{of: all.Of[0], position: make([]uint32, all.Len), starts: make([]uint32, j.groups.Len+1)}

	// A counting sort: count the variants of each group, turn the counts into offsets, and then place the rows.
	groupOf := j.groups.Of[1]
	seen := newMarks(all.Len)
	for row, variant := range v.of {
		if seen.add(variant) {
			count := &v.starts[groupOf[row]+1]
			v.position[variant] = *count
			*count++
		}
	}
	for group := range j.groups.Len {
		v.starts[group+1] += v.starts[group]
	}
	v.rows = make([]uint32, v.starts[j.groups.Len])
	for row, variant := range v.of {
		v.rows[v.starts[groupOf[row]]+v.position[variant]] = uint32(row)
	}
	return v
}

// in returns a row for each variant of a group.
func (v variants) in(group uint32) []uint32 { return v.rows[v.starts[group]:v.starts[group+1]] }

// include evaluates a join that copies labels from the "one" side. t has the labels that the "many" side keeps. The
// partner of a series may change within the segment, so the result has a row for each row of t and variant of its
// group.
func (sb *segmentBuilder) include(j *vectorJoin, t *vector.Table) (vector.Operand, error) {
	names := source.Union(j.VectorMatching.Include) // Sorted, without duplicates.
	variants := j.newVariants(names)
	total := 0
	for _, group := range j.groups.Of[0] {
		total += len(variants.in(group))
	}
	if err := sb.reserve(total * rowBytes); err != nil {
		return j.many, err
	}

	first := make([]uint32, t.Len) // The first row of the result, by row of t.
	manyRows := make([]uint32, 0, total)
	oneRows := make([]uint32, 0, total)
	for row, group := range j.groups.Of[0] {
		first[row] = uint32(len(manyRows))
		for _, partner := range variants.in(group) {
			manyRows = append(manyRows, uint32(row))
			oneRows = append(oneRows, partner)
		}
	}

	table := t.Gather(manyRows).With(names, j.one.Gather(oneRows).Column)
	out := transformVectors(vector.Operand{At: j.match}, table, func(_ int, v vector.Vector) (vector.Vector, error) {
		for i, row := range v.Rows {
			partner := j.oneSide.Rows[j.paired[i]]
			v.Rows[i] = first[row] + variants.position[variants.of[partner]]
		}
		return v, nil
	})
	// Overwriting a label can make series equal that differed only in it.
	if slices.ContainsFunc(names, t.Has) {
		out = requireUniqueVectors(out)
	}
	return j.apply(out), nil
}
