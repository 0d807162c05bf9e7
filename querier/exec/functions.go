package exec

import (
	"cmp"
	"math"
	"slices"
	"strconv"
	"strings"
	"unsafe"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/querier/plan"
	"github.com/varvedb/varve/querier/rangefn"
	"github.com/varvedb/varve/querier/stream"
)

// transform returns in with a function applied to each series in place, and without the series that it leaves empty.
// newFunc is called once per part of the stream. Parts are read concurrently, so each needs its own state.
func transform(in stream.Stream, newFunc func() func(*stream.Series) error) stream.Stream {
	out := in
	out.Open = func(part int) stream.Iterator {
		next := in.Open(part)
		f := newFunc()
		return func() (*stream.Series, error) {
			for {
				s, err := next()
				if s == nil || err != nil {
					return nil, err
				}
				if err := f(s); err != nil {
					return nil, err
				}
				if len(s.Points)+len(s.Histograms) > 0 {
					return s, nil
				}
			}
		}
	}
	return out
}

// each is like transform, for a function that has no state and cannot fail.
func each(in stream.Stream, f func(*stream.Series)) stream.Stream {
	return transform(in, func() func(*stream.Series) error {
		return func(s *stream.Series) error {
			f(s)
			return nil
		}
	})
}

// unranked returns in without its order.
// The order that an expression such as sort defines is carried by each series' rank; see stream.Schema.MaxRank.
func unranked(in stream.Stream) stream.Stream {
	if in.MaxRank == 0 {
		return in
	}
	in.MaxRank = 0
	return each(in, func(s *stream.Series) { s.Rank = 0 })
}

// repeat extends a value with one step to all steps.
func (n *node) repeat(in value) value {
	if in.scalar != nil { // A scalar with a single value already applies to all steps.
		return in
	}
	steps := n.Steps.Len()
	return value{Stream: each(in.Stream, func(s *stream.Series) {
		for step := 1; step < steps && len(s.Points) > 0; step++ {
			s.Points = append(s.Points, stream.Point{Step: step, V: s.Points[0].V})
		}
		for step := 1; step < steps && len(s.Histograms) > 0; step++ {
			s.Histograms = append(s.Histograms, stream.HPoint{Step: step, H: s.Histograms[0].H})
		}
	})}
}

// setParams passes the scalars among inputs to a range function, unless it has constant parameters.
func (n *node) setParams(w *plan.Window, inputs []value) error {
	if w.Params != nil {
		return nil
	}
	w.StepParams = nil
	var warnings int64 // Each invalid quantile may cause a distinct one.
	for _, in := range inputs {
		if in.scalar != nil {
			w.StepParams = append(w.StepParams, in.scalar)
		}
		for _, q := range in.scalar {
			if w.Func == "quantile_over_time" && !isValidQuantile(q) {
				warnings++
			}
		}
	}
	return n.reserve(warnings * annotationBytes)
}

// subquery applies a range function to the results of a subquery's body.
func (n *node) subquery(inputs []value) (_ value, err error) {
	if err := n.setParams(n.Window, inputs); err != nil {
		return value{}, err
	}
	in := inputs[n.SubqueryInput()].Stream
	body := n.x.nodes[n.Inputs[n.SubqueryInput()]]
	if !n.isInstant() || !body.isInstant() {
		in = unranked(in)
	}
	if in.Fragmented { // A range function must see all points of a series at once.
		if in, err = n.defragment(in); err != nil {
			return value{}, err
		}
	}

	steps := body.Steps
	out := transform(in, func() func(*stream.Series) error {
		f := rangefn.New(n.Window)
		var samples rangefn.Samples
		return func(s *stream.Series) (err error) {
			samples.SetPoints(steps, s.Points)
			f.Metric = s.Labels.Name
			s.Points, err = f.Eval(n.x.ctx, &samples, s.Points[:0])
			n.annotate(f.Annotations)
			f.Annotations = nil
			return err
		}
	})
	if !n.Window.Traits().KeepsName && !n.KeepsName {
		out = n.dropMetadata(out)
	}
	return value{Stream: out}, nil
}

// defragment joins the series that have equal labels.
func (n *node) defragment(in stream.Stream) (stream.Stream, error) {
	add := func(points *[]stream.Point, s *stream.Series, m *meter) {
		*points = append(*points, s.Points...)
		m.bytes += 2 * pointBytes * len(s.Points)
	}
	merge := func(dst, src *[]stream.Point) { *dst = append(*dst, *src...) }
	groups, err := groupBy(n, in, byAllLabels(), add, merge)
	if err != nil {
		return stream.Stream{}, err
	}

	list := sortedGroups(groups)
	schema := in.Schema
	schema.Fragmented = false
	schema.IDScheme = "" // fill sets no IDs.
	fill := func(i int, out *stream.Series) {
		out.Labels = list[i].labels
		out.Rank = list[i].rank
		out.Points = append(out.Points, list[i].state...)
		slices.SortFunc(out.Points, func(a, b stream.Point) int { return a.Step - b.Step })
	}
	return generated(schema, len(list), fill, nil), nil
}

// caller calls the implementation of a function in Prometheus.
type caller struct {
	function promql.FunctionCall
	args     parser.Expressions
	values   []promql.Vector // by argument
	helper   promql.EvalNodeHelper
}

func newCaller(n *plan.Node) *caller {
	c := &caller{function: promql.FunctionCalls[n.FuncName()], args: n.Expr.(*parser.Call).Args}
	for range c.args {
		c.values = append(c.values, make(promql.Vector, 1))
	}
	return c
}

// call evaluates the function. params are its last arguments, which are taken at the given step.
func (c *caller) call(params []value, step int) promql.Vector {
	firstParam := len(c.values) - len(params)
	for i, param := range params {
		c.values[firstParam+i][0].F = param.scalar.at(step)
	}
	out, _ := c.function(c.values, nil, c.args, &c.helper) // none of these functions returns annotations
	c.helper.Out = out[:0]
	return out
}

// mapBatch is the number of samples per call of a function, as a vector. Each such function returns a result either
// for all floats or for none, and likewise for histograms.
const mapBatch = 256

// mapSamples applies a function to each sample.
func (n *node) mapSamples(in stream.Stream, params []value) value {
	// The points of a series pose as the samples of one vector. A call takes a single value for each parameter, so
	// that works only if the parameters are the same at all steps.
	batch := mapBatch
	if slices.ContainsFunc(params, func(v value) bool { return len(v.scalar) > 1 }) {
		batch = 1
	}
	out := transform(in, func() func(*stream.Series) error {
		c := newCaller(n.Node)
		return func(s *stream.Series) error {
			// kept overwrites only points that have been read. By mapBatch's rule, results[i] belongs to points[i].
			kept := s.Points[:0]
			for rest := s.Points; len(rest) > 0; {
				if err := n.x.ctx.Err(); err != nil {
					return err
				}
				points := rest[:min(batch, len(rest))]
				rest = rest[len(points):]
				c.values[0] = c.values[0][:0]
				for _, p := range points {
					c.values[0] = append(c.values[0], promql.Sample{T: n.Steps.At(p.Step), F: p.V})
				}
				results := c.call(params, points[0].Step)
				for i := range results {
					kept = append(kept, stream.Point{Step: points[i].Step, V: results[i].F})
				}
			}

			for _, p := range s.Histograms {
				c.values[0] = append(c.values[0][:0], promql.Sample{T: n.Steps.At(p.Step), H: p.H})
				if results := c.call(params, p.Step); len(results) > 0 {
					kept = append(kept, stream.Point{Step: p.Step, V: results[0].F})
				}
			}
			if len(s.Histograms) > 0 {
				slices.SortFunc(kept, func(a, b stream.Point) int { return a.Step - b.Step })
			}
			s.Points = kept
			s.Histograms = s.Histograms[:0]
			return nil
		}
	})
	out.Histograms = false
	return value{Stream: n.dropMetadata(out)}
}

// newScalar computes a scalar at every step.
func (n *node) newScalar(at func(step int) float64) (scalar, error) {
	if err := n.reserve(8 * int64(n.Steps.Len())); err != nil {
		return nil, err
	}
	s := make(scalar, n.Steps.Len())
	for step := range s {
		s[step] = at(step)
		if err := n.x.ctx.Err(); err != nil {
			return nil, err
		}
	}
	return s, nil
}

// generate evaluates a function of scalars and the time.
func (n *node) generate(params []value) (value, error) {
	c := newCaller(n.Node)
	s, err := n.newScalar(func(step int) float64 {
		c.helper.Ts = n.Steps.At(step)
		return c.call(params, step)[0].F
	})
	if n.Expr.Type() == parser.ValueTypeScalar {
		return value{scalar: s}, err
	}
	return value{Stream: scalarStream(s, n.Steps)}, err
}

// tally is the number of floats at a step, and one of them.
type tally struct {
	n int
	v float64
}

// tallies counts the samples at each step, with or without native histograms.
func (n *node) tallies(in stream.Stream, histograms bool) (*window[tally], error) {
	steps := n.Steps.Len()
	add := func(w *window[tally], s *stream.Series, m *meter) {
		w.cover(s.Points, steps, m)
		for _, p := range s.Points {
			t := w.at(p.Step)
			t.n++
			t.v = p.V
		}
		if !histograms {
			return
		}
		for _, p := range s.Histograms {
			w.cover([]stream.Point{{Step: p.Step}}, steps, m)
			w.at(p.Step).n++
		}
	}
	merge := mergeWindows(func(dst, src *tally) {
		if src.n > 0 {
			dst.n += src.n
			dst.v = src.v
		}
	})
	groups, err := groupBy(n, in, grouping{}, add, merge)
	if err != nil {
		return nil, err
	}
	for _, g := range groups { // Grouping by no labels yields at most one group.
		return &g.state, nil
	}
	return &window[tally]{}, nil
}

func (n *node) toScalar(in stream.Stream) (value, error) {
	w, err := n.tallies(in, false)
	if err != nil {
		return value{}, err
	}
	s, err := n.newScalar(func(step int) float64 {
		if t := w.find(step); t != nil && t.n == 1 {
			return t.v
		}
		return math.NaN()
	})
	return value{scalar: s}, err
}

func (n *node) absent(in stream.Stream) (value, error) {
	w, err := n.tallies(in, true)
	if err != nil {
		return value{}, err
	}
	ls := stream.Labels{}.With(plan.AbsentLabels(n.Expr.(*parser.Call)))
	has := func(name string) bool { return ls.Get(name) != "" }
	fill := func(_ int, out *stream.Series) {
		out.Labels = ls
		for step := range n.Steps.Len() {
			if t := w.find(step); t == nil || t.n == 0 {
				out.Points = append(out.Points, stream.Point{Step: step, V: 1})
			}
		}
	}
	return value{Stream: generated(stream.Schema{Has: has}, 1, fill, nil)}, nil
}

// sort orders the series of a single step. At several steps it has no effect.
func (n *node) sort(in stream.Stream) (value, error) {
	// A range that is shorter than its interval has one step. Prometheus then warns, but still sorts.
	if n.Steps.Start != n.Steps.End {
		n.warn(annotations.NewSortInRangeQueryWarning(n.Expr.PositionRange()))
	}
	if n.Steps.Len() > 1 {
		return value{Stream: in}, nil
	}
	matrix, err := n.collect(value{Stream: in}, n.Steps, byRank)
	if err != nil {
		return value{}, err
	}
	t, err := n.fromEngine(n.sorted(toVector(matrix)))
	t.Schema = stream.Schema{Has: in.Has, MixedMetadata: in.MixedMetadata, Histograms: in.Histograms}
	t.rankByPosition()
	return value{Stream: t.stream()}, err
}

func (n *node) sortsByLabel() bool { return strings.HasPrefix(n.FuncName(), "sort_by_label") }

// sorted applies Prometheus' sort function. It panics with the context's error once the query is canceled; see protect.
func (n *node) sorted(vector promql.Vector) promql.Vector {
	c := newCaller(n.Node)
	if !n.sortsByLabel() {
		c.values[0] = vector
		return c.call(nil, 0)
	}
	// The function cannot be interrupted, and takes milliseconds to compare long labels, so it gets one pair at a time.
	// It leaves b first unless a sorts before b, and the value of the first sample then says which.
	pair := make(promql.Vector, 2)
	sortFunc(n, vector, func(a, b promql.Sample) int {
		pair[0] = promql.Sample{Metric: b.Metric, F: +1}
		pair[1] = promql.Sample{Metric: a.Metric, F: -1}
		c.values[0] = pair
		return int(c.call(nil, 0)[0].F)
	})
	return vector
}

// bucket is the series of one bucket of a classic histogram.
type bucket struct {
	upperBound float64
	points     []stream.Point
}

// histogramQuantile evaluates histogram_quantile on classic histograms.
func (n *node) histogramQuantile(q scalar, in stream.Stream) (value, error) {
	args := n.Expr.(*parser.Call).Args
	n.checkQuantiles(q)
	in = unranked(in) // Prometheus returns classic histograms in random order.
	by := grouping{names: []string{model.BucketLabel}, without: true}
	addBucket := func(buckets *[]bucket, s *stream.Series, m *meter) {
		le := s.Labels.Get(model.BucketLabel)
		upperBound, err := strconv.ParseFloat(le, 64)
		if err != nil || math.IsNaN(upperBound) {
			n.warn(annotations.NewBadBucketLabelWarning("", le, args[1].PositionRange()))
			return
		}
		*buckets = append(*buckets, bucket{upperBound: upperBound, points: slices.Clone(s.Points)})
		m.bytes += 2*int(unsafe.Sizeof(bucket{})) + pointBytes*len(s.Points)
	}
	merge := func(dst, src *[]bucket) { *dst = append(*dst, *src...) }
	groups, err := groupBy(n, in, by, addBucket, merge)
	if err != nil {
		return value{}, err
	}

	list := sortedGroups(groups)
	var counts promql.Buckets // A generated stream has one part, so calls of fill never overlap.
	fill := func(i int, out *stream.Series) {
		buckets := list[i].state
		slices.SortFunc(buckets, func(a, b bucket) int { return cmp.Compare(a.upperBound, b.upperBound) })
		out.Labels = list[i].labels
		for step := nextStep(buckets); step < math.MaxInt; step = nextStep(buckets) {
			counts = counts[:0]
			for k := range buckets {
				if b := &buckets[k]; len(b.points) > 0 && b.points[0].Step == step {
					counts = append(counts, promql.Bucket{UpperBound: b.upperBound, Count: b.points[0].V})
					b.points = b.points[1:]
				}
			}
			v, forced, _, low, high, diff := promql.BucketQuantile(q.at(step), counts)
			out.Points = append(out.Points, stream.Point{Step: step, V: v})
			if forced {
				pos := args[1].PositionRange()
				n.warn(annotations.NewHistogramQuantileForcedMonotonicityInfo("", pos, n.Steps.At(step), low, high, diff))
			}
		}
	}
	out := generated(by.schema(in.Schema), len(list), fill, n.releaser())
	// Unlike group.identify, fill sets no IDs.
	out.IDScheme = ""
	return value{Stream: n.dropMetadata(out)}, nil
}

func (n *node) checkQuantiles(q scalar) {
	for _, v := range q {
		if !isValidQuantile(v) {
			n.warn(annotations.NewInvalidQuantileWarning(v, n.Expr.(*parser.Call).Args[0].PositionRange()))
		}
	}
}

// nextStep returns the first step at which a bucket has a point, or math.MaxInt.
func nextStep(buckets []bucket) int {
	step := math.MaxInt
	for i := range buckets {
		if len(buckets[i].points) > 0 {
			step = min(step, buckets[i].points[0].Step)
		}
	}
	return step
}
