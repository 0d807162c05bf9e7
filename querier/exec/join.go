package exec

import (
	"errors"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"unsafe"

	"github.com/prometheus/prometheus/model/labels"
	promvalue "github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/promql/parser"

	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/querier/plan"
	"github.com/varvedb/varve/querier/stream"
)

// A hash join evaluates an operator such as a * on (x) group_left (y) b. The series that agree on the matching labels,
// here x, form a match group. At each step, a group may have any number of samples on the "many" side, here a, but at
// most one on the "one" side. A one-to-one join treats its left operand as the "many" side, and fails if two samples
// of it have the same partner.
//
// Metadata means the metric name, type and unit. Only a filter, which is a comparison without bool, keeps them.

// The texts are those of Prometheus.
var (
	errImplicitMany = errors.New(
		"multiple matches for labels: many-to-one matching must be explicit (group_left/group_right)")
	errAmbiguousGroup = errors.New("multiple matches for labels: grouping labels must ensure unique matches")
)

// partner is a series on the "one" side of a join.
type partner struct {
	labels  stream.Labels
	include []labels.Label // the edits that group_left or group_right makes
}

// match is a match group's sample on the "one" side at a step.
type match struct {
	v float64
	*partner
	taken uint32 // set atomically by the first series of a one-to-one join that matches it
}

// join evaluates an arithmetic or comparison operator between vectors. It holds the "one" side in a hash table by match
// group and step, and streams the "many" side past it.
type join struct {
	*node
	*parser.BinaryExpr
	by      grouping
	swapped bool // the "one" side is on the left
	groups  map[uint64]*group[window[match]]

	mu sync.Mutex // guards duplicates
	// duplicates holds, by step, the series of the "one" side that share a match group with another.
	duplicates map[int][]*partner
}

// hashJoin takes the left operand as many and the right one as one, and swaps them for group_right.
func (n *node) hashJoin(e *parser.BinaryExpr, many, one stream.Stream) (out stream.Stream, err error) {
	m := e.VectorMatching
	j := &join{
		node: n, BinaryExpr: e, by: matchedBy(m), swapped: m.Card == parser.CardOneToMany,
		duplicates: map[int][]*partner{},
	}
	if j.swapped {
		many, one = one, many
	}
	if err := j.load(one); err != nil {
		return out, err
	}
	if len(j.duplicates) > 0 {
		if err := n.x.checkOverlap(); err != nil { // This spares reading the "many" side in vain.
			return out, err
		}
		if many, err = j.rejectDuplicates(many); err != nil {
			return out, err
		}
	}
	if m.Card == parser.CardOneToOne {
		return j.oneToOne(many), nil
	}
	return j.manyToOne(many, one.Schema), nil
}

// duplicateBytes is charged for two pointers in join.duplicates, in a slice that may have twice the capacity.
const duplicateBytes = 32

// put stores src in a cell of the hash table, or records a duplicate if the cell is occupied. It returns the bytes that
// it has allocated.
func (j *join) put(dst *match, src match, step int) int {
	if dst.partner == nil {
		*dst = src
		return 0
	}
	j.mu.Lock()
	defer j.mu.Unlock()
	j.duplicates[step] = append(j.duplicates[step], dst.partner, src.partner)
	return duplicateBytes
}

// load builds the hash table.
func (j *join) load(one stream.Stream) (err error) {
	steps := j.Steps.Len()
	// Union sorts the names and removes duplicates.
	include := source.Union(j.VectorMatching.Include)
	add := func(w *window[match], s *stream.Series, m *meter) {
		p := &partner{labels: s.Labels, include: make([]labels.Label, len(include))}
		for i, name := range include {
			p.include[i] = labels.Label{Name: name, Value: s.Labels.Get(name)}
		}
		m.bytes += int(unsafe.Sizeof(*p)) + labelBytes*len(include) + s.Labels.EditBytes()
		w.cover(s.Points, steps, m)
		for _, point := range s.Points {
			m.bytes += j.put(w.at(point.Step), match{v: point.V, partner: p}, point.Step)
		}
	}
	merge := func(dst, src *window[match]) {
		dst.extend(src.first, src.first+len(src.cells))
		for i, c := range src.cells {
			if c.partner != nil {
				step := src.first + i
				j.put(dst.at(step), c, step)
			}
		}
	}
	j.groups, err = groupBy(j.node, one, j.by, add, merge)
	return err
}

// rejectDuplicates fails if the "many" side has any sample at a step with duplicates, and otherwise returns that side.
// Prometheus skips a step at which one side is empty, so duplicates there are not an error.
func (j *join) rejectDuplicates(many stream.Stream) (stream.Stream, error) {
	t, err := j.materialize(many, noLimit)
	if err != nil {
		return many, err
	}
	w, err := j.tallies(t.stream(), false)
	if err != nil {
		return many, err
	}
	first := math.MaxInt
	for step := range j.duplicates {
		if c := w.find(step); c != nil && c.n > 0 {
			first = min(first, step)
		}
	}
	if first == math.MaxInt {
		return t.stream(), nil
	}
	return many, j.duplicateError(first)
}

// duplicateError has Prometheus' engine evaluate a step with duplicates, to produce the error that users know.
func (j *join) duplicateError(step int) error {
	var partners []*partner
	seen := map[*partner]bool{}
	for _, p := range j.duplicates[step] {

		if !seen[p] {
			seen[p] = true
			partners = append(partners, p)
		}
	}

	at := plan.Steps{Start: j.Steps.At(step), End: j.Steps.At(step), Step: 1}
	fill := func(i int, out *stream.Series) {
		out.Labels = partners[i].labels
		out.Points = append(out.Points, stream.Point{})
	}
	// Any sample on the "many" side triggers the error, so a series without labels stands in for that side.
	many, err := j.collect(value{scalar: scalar{0}}, at, byLabels)
	if err != nil {
		return err
	}
	one, err := j.collect(value{Stream: generated(stream.Schema{}, len(partners), fill, nil)}, at, byLabels)
	if err != nil {
		return err
	}

	operands := []parser.Expr{precomputed(many, at, plan.Reference{}), precomputed(one, at, plan.Reference{})}
	if j.swapped {
		slices.Reverse(operands)
	}
	result := j.x.env.Fallback(j.x.ctx, EngineCall{Expr: j.WithInputs(operands), Steps: at, Reason: notAFallback})
	if result.Err == nil {
		return errors.New("BUG: no error for duplicate series in a match group")
	}
	return result.Err
}

// apply evaluates the operator on a point of the "many" side, and appends the result unless it is filtered out.
func (j *join) apply(dst []stream.Point, p stream.Point, c *match) []stream.Point {
	a, b := p.V, c.v
	if j.swapped {
		a, b = b, a
	}
	if v, ok := plan.Apply(j.Op, j.ReturnBool, a, b); ok {
		return append(dst, stream.Point{Step: p.Step, V: v})
	}
	return dst
}

// oneToOne returns series with the labels of the match group, and the metadata that a filter keeps.
func (j *join) oneToOne(left stream.Stream) stream.Stream {
	m := j.VectorMatching
	kept := keptOneToOne(m)
	var deleted []labels.Label
	if !m.On {
		deleted = deletions(kept.names, left.Has)
	}
	out := transform(left, func() func(*stream.Series) error {
		keyer := j.by.newKeyer()
		return func(s *stream.Series) error {
			g := j.groups[keyer.key(&s.Labels)]
			points := s.Points
			s.Points = points[:0]
			if g == nil {
				return nil
			}
			for _, p := range points {
				c := g.state.find(p.Step)
				if c == nil || c.partner == nil {
					continue
				}
				if atomic.SwapUint32(&c.taken, 1) != 0 {
					return errImplicitMany
				}
				s.Points = j.apply(s.Points, p, c)
			}
			if m.On {
				s.Labels = g.labels
			} else {
				s.Labels = s.Labels.With(deleted)
			}
			return nil
		}
	})

	out.Has = func(name string) bool { return kept.keeps(name) && left.Has(name) }
	// With labels removed, IDs no longer identify series, and several series may have the same labels at different
	// steps; see stream.Schema.
	if m.On || len(deleted) > 0 {
		out.IDScheme = ""
		out.Fragmented = true
	}
	if isFilter(j.BinaryExpr) {
		return out
	}
	// A match group yields at most one sample per step. Removing the metadata can thus cause duplicates only if groups
	// differ in nothing else, as with on (__name__). dropMetadata checks for them, and stripMetadata does not.
	if m.On && slices.ContainsFunc(metadataLabels, out.Has) {
		return j.dropMetadata(out)
	}
	out.Fragmented = out.Fragmented || out.MixedMetadata
	return stripMetadata(out)
}

// manyToOne returns the series of the "many" side with the labels that they take from their partners. A series whose
// partner changes those labels over time is split into fragments.
func (j *join) manyToOne(many stream.Stream, one stream.Schema) stream.Stream {
	include := j.VectorMatching.Include
	filter := isFilter(j.BinaryExpr)
	var dropped []labels.Label
	if !filter {
		dropped = deletions(typeAndUnitLabels, many.Has)
	}
	// Results can have equal labels only if the join drops or overwrites a label in which series may differ.
	mayCollide := (!filter && many.MixedMetadata) || slices.ContainsFunc(include, many.Has)
	// A sample that a comparison filters out still counts as a duplicate, so it is only marked at first.
	out := fragments(many, func() func(s, fragment *stream.Series) int {
		keyer := j.by.newKeyer()
		return func(s, fragment *stream.Series) int {
			g := j.groups[keyer.key(&s.Labels)]
			if g == nil {
				return len(s.Points)
			}
			points, matched, consumed := j.nextFragment(s.Points, &g.state, mayCollide)
			if matched == nil {
				return consumed
			}
			fragment.Points = points
			fragment.Labels = s.Labels.With(dropped)
			if !filter {
				fragment.Labels.Name = ""
			}
			fragment.Labels = fragment.Labels.With(matched.include)
			return consumed
		}
	})

	out.Has = func(name string) bool {
		if slices.Contains(include, name) {
			return one.Has(name)
		}
		return (filter || !slices.Contains(metadataLabels, name)) && many.Has(name)
	}
	isMetadata := func(name string) bool { return slices.Contains(metadataLabels, name) }
	out.MixedMetadata = (filter && many.MixedMetadata) || slices.ContainsFunc(include, isMetadata)
	if len(include) > 0 {
		out.IDScheme = ""
		out.Fragmented = true
	}
	if !mayCollide {
		return out
	}
	errDuplicate := errAmbiguousGroup
	if m := j.VectorMatching; m.On && slices.ContainsFunc(m.MatchingLabels, isName) && !filter {
		errDuplicate = errSameLabels // The duplicates come from the match groups of different metrics.
	}
	return each(j.requireUnique(out, errDuplicate), func(s *stream.Series) {
		s.Points = slices.DeleteFunc(s.Points, isFilteredOut)
	})
}

// nextFragment applies the operator to the leading points of a series, for as long as their partners supply the same
// labels. It returns the results, which overwrite those points, one of the partners, or nil if no point has any, and
// the number of points consumed. With markFiltered, a point that a comparison drops becomes filteredOut.
func (j *join) nextFragment(
	points []stream.Point, partners *window[match], markFiltered bool,
) (results []stream.Point, matched *partner, consumed int) {
	results = points[:0]
	for i, p := range points {
		c := partners.find(p.Step)
		if c == nil || c.partner == nil {
			continue
		}
		partnerChanges := matched != nil && matched != c.partner
		if partnerChanges && !slices.Equal(matched.include, c.include) {
			return slices.Clip(results), matched, i
		}
		matched = c.partner
		before := len(results)
		results = j.apply(results, p, c)
		if len(results) == before && markFiltered {
			results = append(results, stream.Point{Step: p.Step, V: filteredOut})
		}
	}
	return slices.Clip(results), matched, len(points)
}

// filteredOut marks a point for removal. No operator returns a stale marker.
var filteredOut = math.Float64frombits(promvalue.StaleNaN)

func isFilteredOut(p stream.Point) bool { return promvalue.IsStaleNaN(p.V) }

// fragments returns a stream in which each float series of in may become several. newFunc is called once for each of
// the stream's parts, which are read concurrently. The function that it returns sets out from the leading points of s,
// and returns how many it has consumed.
func fragments(in stream.Stream, newFunc func() func(s, out *stream.Series) int) stream.Stream {
	result := in
	result.Open = func(part int) stream.Iterator {
		next := in.Open(part)
		f := newFunc()
		var rest, out stream.Series
		return func() (*stream.Series, error) {
			for {
				if len(rest.Points) == 0 {
					s, err := next()
					if s == nil || err != nil {
						return nil, err
					}
					rest = *s
				}
				out = stream.Series{ID: rest.ID, Rank: rest.Rank}
				consumed := f(&rest, &out)
				rest.Points = rest.Points[consumed:]
				if len(out.Points) > 0 {
					return &out, nil
				}
			}
		}
	}
	return result
}
