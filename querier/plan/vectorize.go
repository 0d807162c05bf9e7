package plan

import (
	"cmp"
	"slices"

	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/schema"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/states"
)

// An [encoding.Projection] spans a compacted day or, until the day is compacted, a two-hour range that has settled (see
// docs/design/catalog.md).
//
// This file finds the aggregations that can read projections. A node is covered at the steps where it can, and those
// steps are divided into segments. Any other steps, such as those of the last few hours, are evaluated on streams.
//
// A stream yields all steps of one series at a time, and a vector holds all series at one step. Turning a stream into
// vectors is called transposing.

// Segment is a run of steps that each scan reads from a single projection: those with the indexes From to To-1.
type Segment struct{ From, To int }

// Vectorized is an aggregation that is evaluated on projections, a step at a time. See docs/design/downsampling.md.
type Vectorized struct {
	*Node // Its leaves are numbers, scans that read projections, and OpInput nodes.
	// Segments are sorted and disjoint.
	Segments []Segment
	// Operands is the number of inputs of the OpVectorized node that OpInput nodes refer to. They come first.
	Operands int
}

// Vectorize replaces the highest aggregations that can read projections by OpVectorized nodes, and returns the new
// root. Other aggregations get a Note. projected returns the segments that a scan can read from one projection
// each, and why there are none or some are left out.
func Vectorize(root *Node, projected func(*Scan) (_ []Segment, reason string)) *Node {
	v := vectorizer{projected: projected, replaced: map[*Node]*Node{}, coverage: map[*Node]coverage{}}
	root = v.replace(root)
	markShared(root)
	return root
}

// VectorizableScans returns the scans of a plan that would read only projections if every day had one.
func VectorizableScans(root *Node) []*Scan {
	allSteps := func(sc *Scan) ([]Segment, string) { return []Segment{{To: sc.Steps.Len()}}, "" }
	root = Vectorize(root, allSteps)
	streamed := root.Scans() // One scan can be read both ways, as in x > scalar(avg(x)).
	return slices.DeleteFunc(root.ProjectedScans(), func(sc *Scan) bool { return slices.Contains(streamed, sc) })
}

// ProjectedScans returns the scans at and below n that read projections.
func (n *Node) ProjectedScans() (scans []*Scan) {
	for _, node := range n.Nodes() {
		if node.Op == OpVectorized {
			scans = append(scans, node.Vectorized.Scans()...)
		}
	}
	return scans
}

type vectorizer struct {
	projected func(*Scan) ([]Segment, string)
	replaced  map[*Node]*Node
	coverage  map[*Node]coverage
}

// coverage holds the segments in which a node can be evaluated on vectors, and why there are none or no more.
type coverage struct {
	segments []Segment
	reason   string
	// mayBeLarge is set if a node without segments may return all series of a large metric. An instant selector that
	// merely lacks projections is assumed to be small.
	mayBeLarge bool
}

// replace returns the node that evaluates n. It does not modify n, which may also be part of a vectorized aggregation.
func (v *vectorizer) replace(n *Node) *Node {
	if out := v.replaced[n]; out != nil {
		return out
	}
	var c coverage
	if n.Op == OpAggregate && n.Steps.End-n.Steps.Start >= minVectorizedRange && n.Steps.Len() > 1 {
		c = v.cover(n)
	}
	if len(c.segments) > 0 {
		v.replaced[n] = v.vectorized(n, c.segments)
		return v.replaced[n]
	}

	out := new(*n)
	out.Inputs = nil
	for _, input := range n.Inputs {
		out.Inputs = append(out.Inputs, v.replace(input))
	}
	if c.reason != "" {
		out.Note = "not vectorized: " + c.reason
	}
	v.replaced[n] = out
	return out
}

// minVectorizedRange is the shortest range, in ms, for which projections are considered.
const minVectorizedRange = 2 * encoding.InstantInterval

// cover finds the segments of a node. An operator needs projections for only one of its operands, if the others
// are worth evaluating as usual and transposing.
func (v *vectorizer) cover(n *Node) coverage {
	c, ok := v.coverage[n]
	if ok {
		return c
	}
	c.reason = obstacle(n)
	switch {
	case c.reason != "":
		c.mayBeLarge = true
	case n.Op == OpScan:
		c.segments, c.reason = v.projected(n.Scan)
		// Even a large metric may lack the states that a range function needs.
		c.mayBeLarge = len(c.segments) == 0 && n.Scan.Func != ""
	default:
		c = v.coverInputs(n)
	}
	c.mayBeLarge = c.mayBeLarge && returnsStoredSeries(n)
	v.coverage[n] = c
	return c
}

// coverInputs intersects the segments of those inputs of n that have any.
func (v *vectorizer) coverInputs(n *Node) (c coverage) {
	for i, input := range n.Inputs {
		own := v.cover(input)
		switch {
		case own.mayBeLarge && !isLookupSide(n, i):
			// Transposing would hold this operand in memory, whereas streams pass it through series by series.
			return own
		case len(own.segments) == 0:
			if input.Expr.Type() != parser.ValueTypeScalar {
				c.reason = cmp.Or(c.reason, own.reason)
			}
		case c.segments == nil:
			c.segments = own.segments
		default:
			c.segments = overlaps(c.segments, own.segments)
			if len(c.segments) == 0 {
				return coverage{reason: "the operands have projections on different days", mayBeLarge: true}
			}
		}
	}
	return c
}

// returnsStoredSeries reports whether the series of some scan reach the output of n without being aggregated.
func returnsStoredSeries(n *Node) bool {
	if n.Op == OpAggregate || n.Op == OpAbsent || n.Expr.Type() == parser.ValueTypeScalar {
		return false
	}
	return n.Op == OpScan || n.Op == OpFallback || slices.ContainsFunc(n.Inputs, returnsStoredSeries)
}

// isLookupSide reports whether input i of n is the side of a join that streams would hold in a hash table too.
func isLookupSide(n *Node, i int) bool {
	e, ok := n.Expr.(*parser.BinaryExpr)
	matchesOnLabels := ok && e.VectorMatching != nil && e.VectorMatching.On
	return matchesOnLabels && e.Op != parser.LOR && IsOneSide(e.VectorMatching, i)
}

// overlaps returns the intersections of two lists of sorted and disjoint segments.
func overlaps(a, b []Segment) (common []Segment) {
	for len(a) > 0 && len(b) > 0 {
		p := Segment{From: max(a[0].From, b[0].From), To: min(a[0].To, b[0].To)}
		if p.From < p.To {
			common = append(common, p)
		}
		if a[0].To < b[0].To {
			a = a[1:]
		} else {
			b = b[1:]
		}
	}
	return common
}

// obstacle returns what keeps a node from being evaluated on vectors, whatever its inputs, or "". Vectorized operators
// never group by, match on or set the metric name, so that they need not check for the conflicts that dropping it could
// then cause.
func obstacle(n *Node) string {
	var names []string
	switch {
	case n.Op == OpScan:
		return n.Scan.obstacle()
	case n.Expr.Type() == parser.ValueTypeScalar:
		return "a scalar has no series"
	case n.Op == OpNegate || n.Op == OpMap:
	case n.Op == OpRelabel:
		call := n.Expr.(*parser.Call)
		names = append(SourceLabels(call), StringArg(call.Args[1]))
	case n.Op == OpBinary:
		if m := n.Expr.(*parser.BinaryExpr).VectorMatching; m != nil {
			names = slices.Concat(m.MatchingLabels, m.Include)
		}
	case n.Op == OpAggregate:
		e := n.Expr.(*parser.AggregateExpr)
		if e.Op == parser.COUNT_VALUES {
			return "count_values has no vectorized operator"
		}
		if SelectsSeries(e.Op) && isOrdered(n.Inputs[1]) {
			return e.Op.String() + ` breaks ties by the order of "or"`
		}
		names = e.Grouping
	case n.Op == OpRepeat:
		return "an operand has an @ modifier"
	default:
		return cmp.Or(n.FuncName(), string(n.Op)) + " has no vectorized operator"
	}
	if i := slices.IndexFunc(names, schema.IsMetadataLabel); i >= 0 {
		return "the query names the label " + names[i]
	}
	return ""
}

// isOrdered reports whether the order of n's series may come from an "or", which puts its left side first.
func isOrdered(n *Node) bool {
	if e, ok := n.Expr.(*parser.AggregateExpr); ok && !SelectsSeries(e.Op) {
		return false
	}
	return isOr(n) || slices.ContainsFunc(n.Inputs, isOrdered)
}

// StateNeeds returns what the scan's range function needs of the running states of projections. It returns false if
// states cannot answer the scan, or if it is an instant selector.
func (s *Scan) StateNeeds() (_ states.Needs, ok bool) {
	needed := s.Traits().Columns
	if needed == nil || s.IsInstant() || s.Threshold != nil {
		return states.Needs{}, false
	}
	return states.NeedsOf(needed, s.Range)
}

// maxProjectedRange is the longest window that reads projections, in ms. A longer window overlaps so many days that
// 1h aggregates are faster.
const maxProjectedRange = DayMillis + states.MaxBoundaryWidth

// MinSelectivity returns the fraction of a metric's series below which reading them one by one is cheaper than decoding
// all, as a projection requires.
func (s *Scan) MinSelectivity() float64 {
	res := downsample.Coarsest()
	fitsCoarsest, _ := s.isAligned(res.Width, res.BoundaryWidth, block.Inclusive(s.Bounds()))
	if fitsCoarsest && !s.IsInstant() {
		return 1.0 / 8
	}
	return 1.0 / 64
}

func (s *Scan) obstacle() string {
	const interval = encoding.InstantInterval
	isRangeFunc := s.Func != ""
	needs, hasStates := s.StateNeeds()
	switch {
	case isRangeFunc && !hasStates:
		return s.Func + " cannot be computed from projections"
	case isRangeFunc && s.Range > maxProjectedRange:
		return "a range is longer than a day"
	case isRangeFunc && (s.Range <= 0 || needs.BoundaryWidth > states.MaxBoundaryWidth):
		return "a range exceeds a multiple of 5m by more than 1m"
	case s.Metric == "":
		return "a selector has no single metric name"
	case !isRangeFunc && s.Range != interval:
		return "the lookback delta is not 5m"
	// Steps differ from their Dense form if some of them are omitted.
	case s.Steps != s.Steps.Dense() || s.Steps.Step%interval != 0 || (s.Steps.Start-s.Offset)%interval != 0:
		return "the start, the step or an offset is not a multiple of 5m"
	}
	return ""
}

// vectorized returns the node that evaluates n on vectors in the given segments, and as usual between them.
func (v *vectorizer) vectorized(n *Node, segments []Segment) *Node {
	out := &Node{Op: OpVectorized, Expr: n.Expr, Steps: n.Steps, Vectorized: &Vectorized{Segments: segments}}
	addOperand := func(operand *Node) *Node {
		out.Inputs = append(out.Inputs, v.replace(operand))
		input := &Node{Op: OpInput, Expr: operand.Expr, Steps: n.Steps, Input: len(out.Inputs) - 1}
		if operand.Expr.Type() != parser.ValueTypeScalar {
			input.Note = v.cover(operand).reason
		}
		return input
	}
	out.Vectorized.Node = v.copyCovered(n, n.Steps, map[*Node]*Node{}, addOperand)
	out.Vectorized.Operands = len(out.Inputs)

	for _, node := range n.Nodes() {
		if c := v.coverage[node]; node.Op == OpScan && len(c.segments) > 0 && c.reason != "" {
			out.Note = "not vectorized at some steps: " + c.reason
		}
	}

	// After the operands comes one input for each run of steps before, between or after the segments.
	from := 0
	for _, p := range segments {
		if from < p.From {
			out.Inputs = append(out.Inputs, v.streamed(n, n.Steps.Slice(from, p.From)))
		}
		from = p.To
	}
	if from < n.Steps.Len() {
		out.Inputs = append(out.Inputs, v.streamed(n, n.Steps.Slice(from, n.Steps.Len())))
	}
	return out
}

// streamed returns a copy of n that evaluates a run of its steps without projections. The operands that have no
// segments are evaluated for all steps anyway, so it takes a slice of their results.
func (v *vectorizer) streamed(n *Node, steps Steps) *Node {
	out := v.copyCovered(n, steps, map[*Node]*Node{}, func(operand *Node) *Node {
		return &Node{Op: OpSlice, Expr: operand.Expr, Steps: steps, Inputs: []*Node{v.replace(operand)}}
	})
	out.Note = "evaluates the steps that have no projection"
	return out
}

// copyCovered returns a copy of a node that has segments, which is evaluated at the given steps. other returns what
// stands for an operand that has none.
func (v *vectorizer) copyCovered(n *Node, steps Steps, copies map[*Node]*Node, other func(*Node) *Node) *Node {
	if c := copies[n]; c != nil {
		return c
	}
	if n.Op != OpNumber && len(v.cover(n).segments) == 0 {
		copies[n] = other(n)
		return copies[n]
	}
	c := &Node{Op: n.Op, Expr: n.Expr, Steps: steps, Value: n.Value, Scan: n.Scan}
	if n.Scan != nil && steps != n.Steps {
		c.Scan = new(*n.Scan)
		c.Scan.Steps = steps
		c.Scan.BesideProjections = true
	}
	for _, input := range n.Inputs {
		c.Inputs = append(c.Inputs, v.copyCovered(input, steps, copies, other))
	}
	copies[n] = c
	return c
}

// Projection returns the 5m block of a clean period if its projection has the result of the scan, or if the period
// lacks the metric, and otherwise nil.
// The caller must check that the period is clean: the ingesters have no new samples in it, and no tombstone masks any.
func (req *Request) Projection(p *catalog.Period) *block.Manifest {
	read := req.read()
	read.Projected = req.Metric
	c := p.Choices(read)
	if c.Outdated || len(c.Downsampled) == 0 {
		return nil
	}
	m := c.Downsampled[0] // The finest resolution.
	if m.Resolution != encoding.InstantInterval || !block.UTCDays.IsPeriod(p.TimeRange) {
		return nil
	}
	if m.HasMetric(req.Metric) && !m.Projects(req.Metric) {
		return nil
	}
	return m
}
