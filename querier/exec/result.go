package exec

import (
	"cmp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"unsafe"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"

	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/querier/plan"
	"github.com/varvedb/varve/querier/stream"
)

// Sizes for memory accounting, in bytes.
const (
	pointBytes  = int(unsafe.Sizeof(stream.Point{}))
	seriesBytes = int(unsafe.Sizeof(stream.Series{}))
	labelBytes  = int(unsafe.Sizeof(labels.Label{}))
)

func sizeOf(s *stream.Series) int {
	bytes := seriesBytes + s.Labels.EditBytes() + pointBytes*(len(s.Points)+len(s.Histograms))
	for _, p := range s.Histograms {
		bytes += p.H.Size()
	}
	return bytes
}

// evaluate returns the result of the root node.
func (n *node) evaluate() (parser.Value, error) {
	instant := n.x.instant
	kind := n.Expr.Type()
	source := n
	switch {
	case n.IsWholeFallback() && instant:
		// The engine evaluates the whole query, so its result needs no conversion.
		defer n.measure()()
		result := n.x.env.Fallback(n.x.ctx, n.engineCall(nil, n.Reason))
		n.annotate(result.Warnings)
		n.count(result.Value)
		return result.Value, result.Err
	case kind == parser.ValueTypeMatrix: // a subquery
		source = n.x.nodes[n.Inputs[0]]
		if err := n.reserveSteps(source.Steps); err != nil {
			return nil, err
		}
	}

	v, err := n.buildResult(source)
	if err != nil {
		return nil, err
	}
	if v.scalar != nil && instant {
		return promql.Scalar{T: n.Steps.Start, V: v.scalar[0]}, nil
	}
	if n.x.env.Sink != nil && v.scalar == nil && !instant {
		return promql.Matrix{}, n.drainTo(n.x.env.Sink, v.Stream)
	}

	wantVector := instant && kind == parser.ValueTypeVector
	order := byLabels
	if wantVector {
		order = byRank
	}
	matrix, err := n.collect(v, source.Steps, order)
	if source != n {
		n.count(matrix)
		n.nanos.Store(source.nanos.Load())
	}
	if err != nil || !wantVector {
		return matrix, err
	}
	return toVector(matrix), nil
}

// drainTo passes the float samples of a stream to sink. They count against the budget as if they were the result.
func (n *node) drainTo(sink rules.Sink, in stream.Stream) error {
	var mu sync.Mutex
	return n.drain(in, func(_ int, m *meter) func(*stream.Series) error {
		var hasher encoding.Hasher
		var list []labels.Label
		var points []promql.FPoint
		return func(s *stream.Series) error {
			if len(s.Points) == 0 {
				return nil
			}
			if in.IDScheme == "" { // The stream promises nothing about s.ID, so derive it from the labels.
				list = s.Labels.List(list)
				s.ID = hasher.SliceID(list)
			}
			points = points[:0]
			for _, p := range s.Points {
				points = append(points, promql.FPoint{T: n.Steps.At(p.Step), F: p.V})
			}
			m.bytes += sizeOf(s)
			mu.Lock()
			defer mu.Unlock()
			sink.Add(s.ID.Hash, &s.Labels, points)
			return nil
		}
	})
}

// count records the size of a result that did not pass through buildMeasured.
func (n *node) count(result parser.Value) {
	numSeries, numSamples := 0, 0
	switch result := result.(type) {
	case promql.Matrix:
		numSeries, numSamples = len(result), result.TotalSamples()
	case promql.Vector:
		numSeries, numSamples = len(result), len(result)
	case promql.Scalar, promql.String:
		numSeries, numSamples = 1, 1
	}
	n.numSeries.Store(int64(numSeries))
	n.numSamples.Store(int64(numSamples))
}

// toVector converts a matrix with one step.
func toVector(matrix promql.Matrix) promql.Vector {
	vector := make(promql.Vector, len(matrix))
	for i, s := range matrix {
		if len(s.Floats) > 0 {
			vector[i] = promql.Sample{Metric: s.Metric, T: s.Floats[0].T, F: s.Floats[0].F}
		} else {
			vector[i] = promql.Sample{Metric: s.Metric, T: s.Histograms[0].T, H: s.Histograms[0].H}
		}
	}
	return vector
}

// seriesOrder is the order in which collect returns series. A series' rank is its place in an order that the query
// defines, as sort and topk do; see stream.Schema.MaxRank. For fragments, see joinFragments.
type seriesOrder int

const (
	anyOrder seriesOrder = iota
	byLabels
	byRank // and then by labels; only for a single step, because fragments may differ in rank
)

// collect converts a value to Prometheus' representation.
func (n *node) collect(v value, steps plan.Steps, order seriesOrder) (promql.Matrix, error) {
	type rankedSeries struct {
		promql.Series
		rank int
	}
	if v.scalar != nil {
		v.Stream = scalarStream(v.scalar, steps)
	}
	parts := make([][]rankedSeries, v.Parts)
	err := n.drain(v.Stream, func(part int, m *meter) func(*stream.Series) error {
		var list []labels.Label
		var builder source.LabelsBuilder
		return func(s *stream.Series) error {
			out := rankedSeries{Series: promql.Series{Metric: labels.EmptyLabels()}}
			if order == byRank {
				out.rank = s.Rank
			}
			list = s.Labels.List(list)
			if len(list) > 0 {
				out.Metric = builder.Build(list)
			}
			if len(s.Points) > 0 {
				out.Floats = make([]promql.FPoint, len(s.Points))
			}
			for i, p := range s.Points {
				out.Floats[i] = promql.FPoint{T: steps.At(p.Step), F: p.V}
			}
			for _, p := range s.Histograms {
				out.Histograms = append(out.Histograms, promql.HPoint{T: steps.At(p.Step), H: p.H})
			}
			if len(parts[part]) == cap(parts[part]) { // append alone would grow it by a quarter, and copy it far more often.
				parts[part] = slices.Grow(parts[part], len(parts[part]))
			}
			parts[part] = append(parts[part], out)
			m.bytes += sizeOf(s) + labelBytes*len(list) + budget.UnsharedLabelsSize(out.Metric)
			return nil
		}
	})
	if err != nil {
		return nil, err
	}

	all := slices.Concat(parts...)
	if order != anyOrder {
		sortFunc(n, all, func(a, b rankedSeries) int {
			if a.rank != b.rank {
				return a.rank - b.rank
			}
			return labels.Compare(a.Metric, b.Metric)
		})
	}
	matrix := make(promql.Matrix, len(all))
	for i := range all {
		matrix[i] = all[i].Series
	}
	if v.Fragmented {
		// Sorting has made the fragments adjacent. shard.go, the only user of anyOrder, avoids it for such a stream.
		matrix = joinFragments(matrix)
	}
	return matrix, nil
}

// joinFragments merges adjacent series with equal labels. These are fragments: a stream may yield one result series as
// several that have no step in common.
func joinFragments(matrix promql.Matrix) promql.Matrix {
	joined := matrix[:0]
	for i := 0; i < len(matrix); {
		first := i
		s := matrix[first]
		for i = first + 1; i < len(matrix) && labels.Equal(matrix[i].Metric, s.Metric); i++ {
			s.Floats = append(s.Floats, matrix[i].Floats...)
			s.Histograms = append(s.Histograms, matrix[i].Histograms...)
		}
		if i > first+1 {
			slices.SortFunc(s.Floats, func(a, b promql.FPoint) int { return cmp.Compare(a.T, b.T) })
			slices.SortFunc(s.Histograms, func(a, b promql.HPoint) int { return cmp.Compare(a.T, b.T) })
		}
		joined = append(joined, s)
	}
	return joined
}

// scalarStream returns a scalar as a series without labels.
func scalarStream(s scalar, steps plan.Steps) stream.Stream {
	return generated(stream.Schema{Has: hasNone}, 1, func(_ int, out *stream.Series) {
		out.Points = slices.Grow(out.Points, steps.Len())
		for step := range steps.Len() {
			out.Points = append(out.Points, stream.Point{Step: step, V: s.at(step)})
		}
	}, nil)
}

func hasNone(string) bool { return false }

// generated returns a stream with one part, in which fill produces each of n series. It skips those that have no
// points. done, if not nil, is called at the end.
func generated(schema stream.Schema, n int, fill func(i int, out *stream.Series), done func()) stream.Stream {
	return stream.Stream{Schema: schema, Parts: 1, Open: func(int) stream.Iterator {
		var out stream.Series
		i := 0
		return func() (*stream.Series, error) {
			for i < n {
				out = stream.Series{Points: out.Points[:0], Histograms: out.Histograms[:0]}
				fill(i, &out)
				i++
				if len(out.Points)+len(out.Histograms) > 0 {
					return &out, nil
				}
			}
			if done != nil {
				done()
			}
			return nil, nil
		}
	}}
}

// table is a stream that is held in memory, and can be read any number of times.
type table struct {
	stream.Schema
	parts [][][]stream.Series // each in chunks, which unlike a single slice need no copying as they grow
}

// noLimit lets materialize use as much memory as the query's budget allows.
const noLimit = 0

// materialize reads a stream into a table. It returns errTooLarge beyond limit bytes, unless limit is noLimit.
func (n *node) materialize(in stream.Stream, limit int64) (*table, error) {
	// Series are allocated in chunks, and their points in arenas. Each is about twice as large as the previous one, up
	// to these lengths, so that a small table stays small and a large one takes few allocations.
	const (
		maxChunk = 1 << 10
		maxArena = 1 << 13
	)
	t := &table{Schema: in.Schema, parts: make([][][]stream.Series, in.Parts)}
	var total atomic.Int64
	err := n.drain(in, func(part int, m *meter) func(*stream.Series) error {
		var chunk []stream.Series
		var arena []stream.Point
		return func(s *stream.Series) error {
			if len(chunk) == cap(chunk) {
				chunk = make([]stream.Series, 0, min(2*len(chunk)+1, maxChunk))
				t.parts[part] = append(t.parts[part], nil)
			}
			if len(arena)+len(s.Points) > cap(arena) {
				arena = make([]stream.Point, 0, max(len(s.Points), min(2*cap(arena), maxArena)))
			}
			arena = append(arena, s.Points...)
			chunk = append(chunk, stream.Series{
				ID: s.ID, Labels: s.Labels, Rank: s.Rank,
				Points: arena[len(arena)-len(s.Points):], Histograms: slices.Clone(s.Histograms),
			})
			t.parts[part][len(t.parts[part])-1] = chunk
			size := sizeOf(s)
			m.bytes += size
			if limit > 0 && total.Add(int64(size)) > limit {
				return errTooLarge
			}
			return nil
		}
	})
	return t, err
}

// rankByPosition makes the order in which the table holds its series part of the result.
func (t *table) rankByPosition() {
	rank := 0
	for _, chunk := range slices.Concat(t.parts...) {
		for i := range chunk {
			chunk[i].Rank = rank
			t.MaxRank = rank
			rank++
		}
	}
}

func (t *table) stream() stream.Stream {
	return stream.Stream{Schema: t.Schema, Parts: len(t.parts), Open: func(part int) stream.Iterator {
		var out stream.Series
		var chunk []stream.Series
		chunks := t.parts[part]
		return func() (*stream.Series, error) {
			for len(chunk) == 0 {
				if len(chunks) == 0 {
					return nil, nil
				}
				chunk = chunks[0]
				chunks = chunks[1:]
			}
			s := &chunk[0]
			chunk = chunk[1:]
			out = stream.Series{ // The consumer may modify the points, so it gets a copy.
				ID: s.ID, Labels: s.Labels, Rank: s.Rank,
				Points: append(out.Points[:0], s.Points...), Histograms: append(out.Histograms[:0], s.Histograms...),
			}
			return &out, nil
		}
	}}
}

// notAFallback is the reason to pass when Prometheus' engine only finishes the work of an operator. Neither metrics nor
// explanations report that.
const notAFallback = ""

// fallback evaluates the node with Prometheus' engine, on the values of its inputs. The node is never a scalar.
func (n *node) fallback(inputs []value, reason string) (value, error) {
	if reason != notAFallback {
		n.algorithm = plan.DescribeFallback(reason)
	}
	ordered := n.isInstant() && (definesOrder(n.Node) || slices.ContainsFunc(inputs, isRanked))
	matrices := make([]promql.Matrix, len(inputs))
	for i, input := range inputs {
		var err error
		if matrices[i], err = n.collectForEngine(input, n.Inputs[i].Steps); err != nil {
			return value{}, err
		}
		if input.scalar == nil && shuffles(n.Node, matrices[i]) {
			ordered = false
		}
	}
	if err := n.checkEngineWork(matrices); err != nil {
		return value{}, err
	}
	if err := n.reserveForEngine(matrices); err != nil {
		return value{}, err
	}

	result := n.x.env.Fallback(n.x.ctx, n.engineCall(matrices, reason))
	n.annotate(result.Warnings)
	if result.Err != nil {
		return value{}, result.Err
	}

	n.release() // The engine is done with the copies of the inputs.
	if matrix, ok := result.Value.(promql.Matrix); ok && n.Steps != n.Steps.Dense() {
		result.Value = dropOmittedSteps(matrix, n.Steps)
	}
	t, err := n.fromEngine(result.Value)
	if n.KeepsName {
		t.restoreNames()
	}
	// The result is in memory anyway, so a second use need not evaluate it again.
	n.result = func() value { return value{Stream: t.stream()} }
	if ordered {
		t.rankByPosition()
	}
	return n.result(), err
}

func isRanked(v value) bool { return v.MaxRank > 0 }

// definesOrder reports whether Prometheus' engine may order the result of n even if no input has an order.
func definesOrder(n *plan.Node) bool {
	switch e := n.Expr.(type) {
	case *parser.AggregateExpr:
		return e.Op == parser.TOPK || e.Op == parser.BOTTOMK
	case *parser.BinaryExpr: // The series that only the right operand has come last.
		m := e.VectorMatching
		return e.Op == parser.LOR || (m != nil && (m.FillValues.LHS != nil || m.FillValues.RHS != nil))
	}
	return n.Op == plan.OpSort
}

// shuffles reports whether Prometheus' engine returns the result of n for an input in the random order of a map. It
// does for count_values, info and classic histograms.
func shuffles(n *plan.Node, input promql.Matrix) bool {
	if e, ok := n.Expr.(*parser.AggregateExpr); ok {
		return e.Op == parser.COUNT_VALUES
	}
	if n.IsInfo() {
		return true
	}
	hasFloats := func(s promql.Series) bool { return len(s.Floats) > 0 }
	return strings.HasPrefix(n.FuncName(), "histogram_") && slices.ContainsFunc(input, hasFloats)
}

// collectForEngine is like collect. A plan.Steps may omit steps of its regular grid (Dense), but Prometheus' engine
// evaluates them all. At an omitted step, a scalar therefore gets the value of a neighboring step. It would otherwise
// be NaN, which is an error in some parameters.
func (n *node) collectForEngine(v value, steps plan.Steps) (promql.Matrix, error) {
	dense := steps.Dense()
	if n.x.instant && dense.Len() == 1 {
		return n.collect(v, steps, byRank)
	}
	if v.scalar == nil || steps == dense {
		return n.collect(v, steps, byLabels)
	}
	if err := n.reserveSteps(dense); err != nil {
		return nil, err
	}
	filled := make(scalar, dense.Len())
	for i := range filled {
		neighbor := min(steps.Ceil(dense.At(i)), len(v.scalar)-1)
		filled[i] = v.scalar[neighbor]
	}
	return n.collect(value{scalar: filled}, dense, byLabels)
}

// dropOmittedSteps removes the points that are not at one of the steps, and the series that have no others.
func dropOmittedSteps(matrix promql.Matrix, steps plan.Steps) promql.Matrix {
	omitted := func(t int64) bool { return steps.At(steps.Ceil(t)) != t }
	for i, s := range matrix {
		matrix[i].Floats = slices.DeleteFunc(s.Floats, func(p promql.FPoint) bool { return omitted(p.T) })
		matrix[i].Histograms = slices.DeleteFunc(s.Histograms, func(p promql.HPoint) bool { return omitted(p.T) })
	}
	return slices.DeleteFunc(matrix, func(s promql.Series) bool { return len(s.Floats)+len(s.Histograms) == 0 })
}

// fromEngine converts a vector or a matrix of Prometheus' engine.
func (n *node) fromEngine(result parser.Value) (*table, error) {
	matrix, _ := rules.ToMatrix(&promql.Result{Value: result}) // It fails only for other types.
	all := make([]stream.Series, 0, len(matrix))
	bytes := 0
	schema := stream.Schema{Has: func(string) bool { return true }, MixedMetadata: true}
	for _, s := range matrix {
		out := stream.Series{Labels: stream.FromLabels(s.Metric), Points: make([]stream.Point, len(s.Floats))}
		for i, p := range s.Floats {
			out.Points[i] = stream.Point{Step: n.Steps.Ceil(p.T), V: p.F}
		}
		for _, p := range s.Histograms {
			out.Histograms = append(out.Histograms, stream.HPoint{Step: n.Steps.Ceil(p.T), H: p.H})
			schema.Histograms = true
		}
		all = append(all, out)
		bytes += sizeOf(&out) + labelBytes*s.Metric.Len() + budget.UnsharedLabelsSize(s.Metric)
	}
	t := &table{Schema: schema, parts: [][][]stream.Series{{all}}} // one part with one chunk
	return t, n.reserve(int64(bytes))
}
