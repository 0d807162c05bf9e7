package exec

import (
	"cmp"
	"slices"

	"github.com/prometheus/prometheus/promql/parser"

	"github.com/varvedb/varve/querier/plan"
	"github.com/varvedb/varve/querier/stream"
)

// A stream yields whole series, in parts that can be read concurrently; see package stream. Parts have no order among
// them, so each series has a rank by which the result is ordered. In "a or b", the ranks put the series of a first, as
// Prometheus does. "Metadata" means the name, type and unit labels, which arithmetic drops.

func (n *node) negate(in value) (value, error) {
	if in.scalar != nil {
		s, err := n.newScalar(func(step int) float64 { return -in.scalar.at(step) })
		return value{scalar: s}, err
	}
	negated := each(in.Stream, func(s *stream.Series) {
		for i := range s.Points {
			s.Points[i].V = -s.Points[i].V
		}
	})
	return value{Stream: n.dropMetadata(negated)}, nil
}

// isFilter reports whether an operator returns samples of one operand unchanged, including their metric name.
func isFilter(e *parser.BinaryExpr) bool {
	return (e.Op.IsComparisonOperator() && !e.ReturnBool) || e.Op.IsSetOperator()
}

func (n *node) binary(left, right value) (value, error) {
	e := n.Expr.(*parser.BinaryExpr)
	if e.Op == parser.LOR {
		right.Stream = rankAfter(right.Stream, left.MaxRank)
	}
	var out stream.Stream
	var err error
	switch {
	case left.scalar != nil && right.scalar != nil:
		s, err := n.newScalar(func(step int) float64 {
			v, _ := plan.Apply(e.Op, true, left.scalar.at(step), right.scalar.at(step))
			return v
		})
		return value{scalar: s}, err
	case right.scalar != nil:
		out = n.withScalar(e, left.Stream, right.scalar, false)
	case left.scalar != nil:
		out = n.withScalar(e, right.Stream, left.scalar, true)
	case canMergeJoin(e, left, right):
		n.algorithm = "merge join"
		merged := value{Stream: mergeJoin(e, left.Stream, right.Stream)}
		if e.Op == parser.LOR {
			merged.unionScheme = right.IDScheme
		}
		return merged, nil
	case e.Op.IsSetOperator():
		n.algorithm = "hash join"
		out, err = n.setOperation(e, left.Stream, right.Stream)
	default:
		n.algorithm = "hash join"
		out, err = n.hashJoin(e, left.Stream, right.Stream)
	}
	return value{Stream: out}, err
}

// canMergeJoin reports whether two series of the operands match exactly if their IDs are equal.
func canMergeJoin(e *parser.BinaryExpr, left, right value) bool {
	m := e.VectorMatching
	leftScheme := left.IDScheme
	if e.Op == parser.LOR { // The merger keeps a right series until all left ones with its ID have passed.
		leftScheme = cmp.Or(leftScheme, left.unionScheme)
	}
	// Streams with the same IDScheme are sorted by ID and divided into parts alike. An ID covers all labels but the
	// name.
	comparableIDs := leftScheme != "" && leftScheme == right.IDScheme
	matchesAllLabels := !m.On && len(m.MatchingLabels) == 0
	hasGroupModifier := m.Card == parser.CardManyToOne || m.Card == parser.CardOneToMany
	return comparableIDs && matchesAllLabels && !hasGroupModifier
}

// withScalar evaluates an operator between a vector and a scalar. swap is set if the scalar is on the left.
func (n *node) withScalar(e *parser.BinaryExpr, in stream.Stream, operand scalar, swap bool) stream.Stream {
	op := e.Op
	returnBool := e.ReturnBool
	filter := isFilter(e)
	out := each(in, func(s *stream.Series) {
		kept := s.Points[:0]
		for _, p := range s.Points {
			a, b := p.V, operand.at(p.Step)
			if swap {
				a, b = b, a
			}
			v, ok := plan.BasicArithmetic(op, a, b) // An inlined shortcut for plan.Apply.
			if !ok {
				v, ok = plan.Apply(op, returnBool, a, b)
			}
			if !ok {
				continue
			}
			if !filter {
				p.V = v
			}
			kept = append(kept, p)
		}
		s.Points = kept
	})
	if filter {
		return out
	}
	return n.dropMetadata(out)
}

// mergeJoin evaluates an operator with default matching on streams of the same IDScheme. Matching series have equal
// IDs, so it neither looks at labels nor retains anything.
func mergeJoin(e *parser.BinaryExpr, left, right stream.Stream) stream.Stream {
	out := left
	out.Open = func(part int) stream.Iterator {
		j := &merger{e: e, next: [2]stream.Iterator{left.Open(part), right.Open(part)}, used: [2]bool{true, true}}
		return j.iterate
	}
	switch {
	case e.Op == parser.LOR:
		out.Schema = unionSchema(left.Schema, right.Schema)
	case !isFilter(e):
		out = stripMetadata(out) // No duplicates arise: IDScheme promises that series differ in more than metadata.
	}
	return out
}

// merger iterates over one part of a merge join. Index 0 of each array is for the left operand, and 1 for the right.
type merger struct {
	e    *parser.BinaryExpr
	next [2]stream.Iterator
	head [2]*stream.Series // nil at the end
	used [2]bool           // head must be advanced
}

// iterate implements stream.Iterator. It reads both inputs to the end, because they may yet fail or add annotations.
func (j *merger) iterate() (_ *stream.Series, err error) {
	op := j.e.Op
	for {
		for i := range j.head {
			if j.used[i] {
				if j.head[i], err = j.next[i](); err != nil {
					return nil, err
				}
				j.used[i] = false
			}
		}
		left, right := j.head[0], j.head[1]
		var out *stream.Series
		switch {
		case left == nil && right == nil:
			return nil, nil
		case right == nil || (left != nil && left.ID.Compare(right.ID) < 0): // The left series has no match.
			j.used[0] = true
			if op == parser.LOR || op == parser.LUNLESS {
				out = left
			}
		case left == nil || left.ID != right.ID: // The right series has no match.
			j.used[1] = true
			if op == parser.LOR {
				out = right
			}
		case op == parser.LOR: // What remains of right is returned in the next round.
			right.Points = combine(parser.LUNLESS, false, right.Points, left.Points)
			j.used[0] = true
			out = left
		default:
			left.Points = combine(op, j.e.ReturnBool, left.Points, right.Points)
			j.used = [2]bool{true, true}
			out = left
		}
		if out != nil && len(out.Points) > 0 {
			return out, nil
		}
	}
}

// combine applies any operator but "or" to the points of two matching series. It overwrites left.
func combine(op parser.ItemType, returnBool bool, left, right []stream.Point) []stream.Point {
	kept := left[:0]
	i := 0
	for _, p := range left {
		for i < len(right) && right[i].Step < p.Step {
			i++
		}
		matched := i < len(right) && right[i].Step == p.Step
		keep := matched
		switch {
		case op == parser.LUNLESS:
			keep = !matched
		case matched && op != parser.LAND:
			v, isBasic := plan.BasicArithmetic(op, p.V, right[i].V)
			if !isBasic {
				v, keep = plan.Apply(op, returnBool, p.V, right[i].V)
			}
			p.V = v
		}
		if keep {
			kept = append(kept, p)
		}
	}
	return kept
}

// rankAfter moves the series of in behind those whose rank is at most maxRank.
func rankAfter(in stream.Stream, maxRank int) stream.Stream {
	in.MaxRank += maxRank + 1
	return each(in, func(s *stream.Series) { s.Rank += maxRank + 1 })
}

// unionSchema describes the result of or, whose right operand ranks after the left.
// The result is Fragmented, because both operands may contribute a series with the same labels, at different steps.
func unionSchema(left, right stream.Schema) stream.Schema {
	has := func(name string) bool { return left.Has(name) || right.Has(name) }
	return stream.Schema{
		Has: has, MixedMetadata: slices.ContainsFunc(metadataLabels, has), Fragmented: true, MaxRank: right.MaxRank,
	}
}

// setOperation evaluates and, or and unless. It notes the steps at which each match group occurs in one operand, and
// filters the other.
func (n *node) setOperation(e *parser.BinaryExpr, left, right stream.Stream) (stream.Stream, error) {
	by := matchedBy(e.VectorMatching)
	if e.Op != parser.LOR {
		return n.filterBy(by, left, right, e.Op == parser.LAND)
	}

	// "a or b" is a followed by "b unless a". That reads a twice, so it is held in memory.
	t, err := n.materialize(left, noLimit)
	if err != nil {
		return stream.Stream{}, err
	}
	left = t.stream()
	right, err = n.filterBy(by, right, t.stream(), false)
	if err != nil {
		return stream.Stream{}, err
	}

	// Each part reads the part with its number from both operands, where they have one. The order of the result comes
	// from the ranks; see rankAfter.
	out := stream.Stream{Schema: unionSchema(left.Schema, right.Schema), Parts: max(left.Parts, right.Parts)}
	out.Open = func(part int) stream.Iterator {
		var rest []stream.Iterator
		for _, in := range []stream.Stream{left, right} {
			if part < in.Parts {
				rest = append(rest, in.Open(part))
			}
		}
		return concatIterators(rest)
	}
	return out, nil
}

// concatIterators returns the series of each iterator in turn.
func concatIterators(rest []stream.Iterator) stream.Iterator {
	return func() (*stream.Series, error) {
		for len(rest) > 0 {
			s, err := rest[0]()
			if s != nil || err != nil {
				return s, err
			}
			rest = rest[1:]
		}
		return nil, nil
	}
}

// filterBy evaluates "in and other" if wantMatch is set, and otherwise "in unless other".
func (n *node) filterBy(by grouping, in, other stream.Stream, wantMatch bool) (stream.Stream, error) {
	steps := n.Steps.Len()
	// Each match group has a window with one cell per step. cover grows it to include the series' steps.
	markPresent := func(w *window[bool], s *stream.Series, m *meter) {
		w.cover(s.Points, steps, m)
		for _, p := range s.Points {
			*w.at(p.Step) = true
		}
	}
	merge := mergeWindows(func(dst, src *bool) { *dst = *dst || *src })
	groups, err := groupBy(n, other, by, markPresent, merge)
	if err != nil {
		return stream.Stream{}, err
	}

	return transform(in, func() func(*stream.Series) error {
		keyer := by.newKeyer()
		return func(s *stream.Series) error {
			var present window[bool]
			if g := groups[keyer.key(&s.Labels)]; g != nil {
				present = g.state
			}
			kept := s.Points[:0]
			for _, p := range s.Points {
				cell := present.find(p.Step)
				matched := cell != nil && *cell
				if matched == wantMatch {
					kept = append(kept, p)
				}
			}
			s.Points = kept
			return nil
		}
	}), nil
}
