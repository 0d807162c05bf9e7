package exec

import (
	"cmp"
	"maps"
	"math"
	"slices"
	"strconv"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/util/kahansum"

	"github.com/varvedb/varve/querier/plan"
	"github.com/varvedb/varve/querier/rangefn"
	"github.com/varvedb/varve/querier/stream"
	"github.com/varvedb/varve/querier/vector"
)

// An aggregation keeps a cell for each group and step: the running state of a sum, a count or an extreme. Each part of
// the input stream fills cells of its own, which are merged at the end, and only then turned into results. If a query
// is split between queriers, the cells themselves are sent and merged; see shard.go.

// aggregate evaluates an aggregation. param is nil if it has no scalar parameter.
func (n *node) aggregate(param scalar, in stream.Stream) (value, error) {
	e := n.Expr.(*parser.AggregateExpr)
	by := newGrouping(e.Grouping, e.Without)
	switch {
	case !isValidParameter(e.Op, param):
		return value{}, needsEngineError{reason: plan.ReasonParameter}
	case e.Op == parser.COUNT_VALUES:
		return countValues(n, in, e)
	case plan.SelectsSeries(e.Op):
		return n.topK(in, by, param, e.Op)
	}
	return newReducer(e.Op, param).onStream(n, in, by)
}

// isValidParameter reports whether an aggregation's parameter causes neither an error nor an annotation.
// Otherwise Prometheus' engine evaluates the node, and produces the message.
func isValidParameter(op parser.ItemType, param scalar) bool {
	isValid := isValidK
	if op == parser.QUANTILE {
		isValid = isValidQuantile
	}
	for _, v := range param {
		if !isValid(v) {
			return false
		}
	}
	return true
}

// isValidK reports whether the k of topk, bottomk or limitk safely converts to an int64. NaN does not.
func isValidK(k float64) bool { return math.Abs(k) < 1<<62 }

// isValidQuantile reports whether q is in [0, 1]. NaN is not.
func isValidQuantile(q float64) bool { return q >= 0 && q <= 1 }

// reducer aggregates each group into one series.
// onStream takes its input one series at a time, and onVectors one step at a time; see vectorized.go.
type reducer interface {
	onStream(n *node, in stream.Stream, by grouping) (value, error)
	onVectors(groups vector.Groups) vectorFunc
}

// reduction implements reducer. C is the state of a group at one step, which is empty if it is zero.
type reduction[C any] struct {
	// add adds each point to the cell at its Step minus first, and returns the bytes that it has allocated.
	add func(cells []C, first int, points []stream.Point) int
	// addAll is like add for the values of one cell, whose state it can keep in registers.
	addAll func(c *C, values []float64)
	merge  func(dst, src *C)
	// result returns false if the cell is empty.
	result func(c *C, step int) (float64, bool)
}

// newReducer returns the reducer of an aggregation that neither selects series nor adds a label.
func newReducer(op parser.ItemType, param scalar) reducer {
	switch op {
	case parser.SUM, parser.AVG:
		s := summation{mean: op == parser.AVG}
		return reduction[sum]{add: s.add, addAll: s.addAll, merge: s.merge, result: s.result}
	case parser.COUNT, parser.GROUP:
		return count(op == parser.GROUP)
	case parser.MIN, parser.MAX:
		e := extremum{isMax: op == parser.MAX}
		return reduction[extreme]{add: e.add, addAll: e.addAll, merge: e.merge, result: e.result}
	case parser.QUANTILE:
		return quantile(param)
	}
	return deviation(op)
}

// deviation returns the reducer of stddev or stdvar.
func deviation(op parser.ItemType) reducer {
	result := func(c *moments, _ int) (float64, bool) {
		variance := c.squares / c.n
		if op == parser.STDDEV {
			return math.Sqrt(variance), c.n > 0
		}
		return variance, c.n > 0
	}
	return reduction[moments]{add: addMoments, addAll: (*moments).addAll, merge: (*moments).merge, result: result}
}

// onStream implements reducer.
func (r reduction[C]) onStream(n *node, in stream.Stream, by grouping) (value, error) {
	if n.merging { // The input points encode the cells of other queriers, as written by appendState below.
		r.add = addStates(r.merge)
	}
	// A rank is a series' position in an ordered result, such as that of sort. As in Prometheus, a group takes the
	// position of its first series, but only in an instant query.
	if !n.isInstant() {
		in = unranked(in)
	}
	steps := n.Steps.Len()
	add := func(w *window[C], s *stream.Series, m *meter) {
		w.cover(s.Points, steps, m) // A group has cells only for the range of steps that it needs, from w.first on.
		m.bytes += r.add(w.cells, w.first, s.Points)
	}
	groups, err := groupBy(n, in, by, add, mergeWindows(r.merge))
	if err != nil {
		return value{}, err
	}

	list := sortedGroups(groups)
	fill := func(i int, out *stream.Series) {
		g := list[i]
		list[i] = nil // The group can be garbage collected once it has been returned.
		g.identify(out)
		for k := range g.state.cells {
			step := g.state.first + k
			cell := &g.state.cells[k]
			if n.returnsStates {
				out.Points = appendState(out.Points, step, cell)
			} else if v, ok := r.result(cell, step); ok {
				out.Points = append(out.Points, stream.Point{Step: step, V: v})
			}
		}
	}
	return value{Stream: generated(by.schema(in.Schema), len(list), fill, n.releaser())}, nil
}

// sum is a compensated sum of n values.
type sum struct {
	sum    float64
	comp   float64 // the accumulated rounding error of sum
	n      int32
	scaled bool // by overflowScale; only for a mean
}

// twoSum returns a+b and its rounding error, which is NaN on overflow. This is Knuth's algorithm. It gives the same
// result as kahansum.Inc, without branches.
func twoSum(a, b float64) (total, roundoff float64) {
	total = a + b
	rounded := total - a
	return total, (a - (total - rounded)) + (b - rounded)
}

// summation holds the functions of a reduction to sums, or to their means. They are not closures, because the compiler
// inlines no calls into a closure whose parent it has inlined.
type summation struct{ mean bool }

func (s summation) add(cells []sum, first int, points []stream.Point) int {
	for _, p := range points {
		c := &cells[p.Step-first]
		total, roundoff := twoSum(c.sum, p.V)
		if !c.scaled && !math.IsNaN(roundoff) {
			c.sum = total
			c.comp += roundoff
			c.n++
		} else {
			// The slow path handles overflow, infinities and NaN.
			s.merge(c, &sum{sum: p.V, n: 1})
		}
	}
	return 0
}

func (s summation) addAll(c *sum, values []float64) {
	total, comp := c.sum, c.comp
	for _, v := range values {
		var roundoff float64
		total, roundoff = twoSum(total, v)
		comp += roundoff
	}
	if !c.scaled && !math.IsNaN(comp) {
		*c = sum{sum: total, comp: comp, n: c.n + int32(len(values))}
		return
	}
	// c is still unchanged. Start over on the slow path, which handles overflow, infinities and NaN.
	for _, v := range values {
		s.merge(c, &sum{sum: v, n: 1})
	}
}

// merge scales the terms of a mean down instead of overflowing: the mean of 1e308 and 1e308 is finite, although their
// sum is not.
func (s summation) merge(dst, src *sum) {
	if s.mean && (dst.scaled || src.scaled || math.IsInf(dst.sum+src.sum, 0)) {
		dst.scale()
		src.scale()
	}
	dst.merge(src)
}

func (s summation) result(c *sum, _ int) (float64, bool) {
	if !s.mean {
		return c.sum + c.comp, c.n > 0
	}
	v := c.sum/float64(c.n) + c.comp/float64(c.n)
	if c.scaled {
		v /= overflowScale
	}
	return v, c.n > 0
}

func (c *sum) merge(o *sum) {
	c.sum, c.comp = kahansum.Inc(o.sum, c.sum, c.comp)
	if !math.IsInf(c.sum, 0) {
		c.comp += o.comp
	}
	c.n += o.n
}

// overflowScale keeps a sum of finite terms finite, because sum.n allows fewer than 2^31 of them. As a power of two, it
// rounds only values that become subnormal.
const overflowScale = 0x1p-32

func (c *sum) scale() {
	if !c.scaled {
		*c = sum{sum: c.sum * overflowScale, comp: c.comp * overflowScale, n: c.n, scaled: true}
	}
}

// count counts the series of each group. With presence, it returns 1 instead.
func count(presence bool) reducer {
	addAll := func(c *int32, values []float64) { *c += int32(len(values)) }
	result := func(c *int32, _ int) (float64, bool) {
		if presence {
			return 1, *c > 0
		}
		return float64(*c), *c > 0
	}
	return reduction[int32]{add: addCounts, addAll: addAll, merge: mergeCounts, result: result}
}

func addCounts(cells []int32, first int, points []stream.Point) int {
	for _, p := range points {
		cells[p.Step-first]++
	}
	return 0
}

func mergeCounts(dst, src *int32) { *dst += *src }

// extreme is a minimum or a maximum. Any number replaces NaN.
type extreme struct {
	v  float64
	ok bool
}

func (c *extreme) add(v float64, isMax bool) {
	isBetter := v < c.v
	if isMax {
		isBetter = v > c.v
	}
	// As in Prometheus, the result is NaN only if all values are.
	if !c.ok || isBetter || math.IsNaN(c.v) {
		*c = extreme{v: v, ok: true}
	}
}

// extremum is like summation, for extremes.
type extremum struct{ isMax bool }

func (e extremum) add(cells []extreme, first int, points []stream.Point) int {
	for _, p := range points {
		cells[p.Step-first].add(p.V, e.isMax)
	}
	return 0
}

func (e extremum) addAll(c *extreme, values []float64) {
	for _, v := range values {
		c.add(v, e.isMax)
	}
}

func (e extremum) merge(dst, src *extreme) {
	if src.ok {
		dst.add(src.v, e.isMax)
	}
}

func (extremum) result(c *extreme, _ int) (float64, bool) { return c.v, c.ok }

// moments holds the mean of n values and the sum of their squared deviations from it.
type moments struct{ n, mean, squares float64 }

// with returns the moments after adding v, by Welford's algorithm.
func (c moments) with(v float64) moments {
	delta := v - c.mean
	c.n++
	c.mean += delta / c.n
	c.squares += delta * (v - c.mean)
	return c
}

func addMoments(cells []moments, first int, points []stream.Point) int {
	for _, p := range points {
		c := &cells[p.Step-first]
		*c = c.with(p.V)
	}
	return 0
}

func (c *moments) addAll(values []float64) {
	result := *c
	for _, v := range values {
		result = result.with(v)
	}
	*c = result
}

// merge uses the pairwise formula of Chan, Golub and LeVeque.
func (c *moments) merge(o *moments) {
	if c.n == 0 {
		*c = *o
		return
	}
	if o.n == 0 {
		return
	}
	n := c.n + o.n
	delta := o.mean - c.mean
	*c = moments{
		n:       n,
		mean:    c.mean + delta*o.n/n,
		squares: c.squares + o.squares + delta*delta*c.n*o.n/n,
	}
}

// quantile returns the reducer of quantile, whose cells hold all of their values.
func quantile(q scalar) reducer {
	add := func(cells [][]float64, first int, points []stream.Point) (bytes int) {
		for _, p := range points {
			c := &cells[p.Step-first]
			before := cap(*c)
			*c = append(*c, p.V)
			bytes += 8 * (cap(*c) - before)
		}
		return bytes
	}
	addAll := func(c *[]float64, values []float64) { *c = append(*c, values...) }
	merge := func(dst, src *[]float64) { addAll(dst, *src) }
	result := func(c *[]float64, step int) (float64, bool) {
		if len(*c) == 0 {
			return 0, false
		}
		return rangefn.Quantile(q.at(step), *c), true
	}
	return reduction[[]float64]{add: add, addAll: addAll, merge: merge, result: result}
}

// valueBlock identifies blockSteps consecutive counts of a value. Blocks suit both the values that recur at every step
// and those that occur only once.
type valueBlock struct {
	bits  uint64 // of the value
	index int    // the step divided by blockSteps
}

const blockSteps = 16

// valueCounts is the state of a group in count_values: how many series have each value at each step.
type valueCounts map[valueBlock]*[blockSteps]int32

func (c *valueCounts) block(key valueBlock, m *meter) *[blockSteps]int32 {
	if *c == nil {
		*c = valueCounts{}
	}
	counts := (*c)[key]
	if counts == nil {
		counts = new([blockSteps]int32)
		(*c)[key] = counts
		m.bytes += groupBytes
	}
	return counts
}

func (c *valueCounts) add(s *stream.Series, m *meter) {
	var last valueBlock
	var counts *[blockSteps]int32
	for _, p := range s.Points {
		if math.IsNaN(p.V) {
			p.V = math.NaN() // All NaNs count as one value, whatever their bits.
		}
		key := valueBlock{bits: math.Float64bits(p.V), index: p.Step / blockSteps}
		if counts == nil || key != last {
			last = key
			counts = c.block(key, m)
		}
		counts[p.Step%blockSteps]++
	}
}

func (c *valueCounts) merge(o *valueCounts) {
	for key, src := range *o {
		dst := c.block(key, &meter{}) // The memory was already charged for the block in o.
		for i := range src {
			dst[i] += src[i]
		}
	}
}

// countValues returns a series for each group and distinct value.
func countValues(n *node, in stream.Stream, e *parser.AggregateExpr) (value, error) {
	label := plan.StringArg(e.Param)
	if !model.UTF8Validation.IsValidLabelName(label) {
		return value{}, needsEngineError{reason: plan.ReasonParameter}
	}

	// For count_values by (a) ("v", x), the input is grouped by a, and the result has the labels a and v.
	names := plan.Subtract(e.Grouping, []string{label})
	inputBy := newGrouping(names, false)
	resultBy := newGrouping(append(names, label), false)
	if e.Without {
		inputBy = newGrouping(append(names, label), true)
		resultBy = newGrouping(e.Grouping, true)
	}
	// Two cases reduce to a count by the result's labels. When merging, the input already has the label, and onStream
	// adds up the shards' counts. If the grouping drops the label, as in without (v), all values fall into one group.
	if n.merging || !resultBy.keeps(label) {
		return count(false).onStream(n, unranked(in), resultBy)
	}
	groups, err := groupBy(n, in, inputBy, (*valueCounts).add, (*valueCounts).merge)
	if err != nil {
		return value{}, err
	}

	// Once a group's blocks are sorted by value and step, each run with the same value is a series of the result.
	type result struct {
		*group[valueCounts]
		blocks []valueBlock
	}
	var results []result
	for _, g := range sortedGroups(groups) {
		keys := slices.AppendSeq(make([]valueBlock, 0, len(g.state)), maps.Keys(g.state))
		sortFunc(n, keys, func(a, b valueBlock) int { return cmp.Or(cmp.Compare(a.bits, b.bits), a.index-b.index) })
		first := 0
		for i := 1; i <= len(keys); i++ {
			if i == len(keys) || keys[i].bits != keys[first].bits {
				results = append(results, result{group: g, blocks: keys[first:i]})
				first = i
			}
		}
	}

	schema := stream.Schema{
		Has:           func(name string) bool { return name == label || (inputBy.keeps(name) && in.Has(name)) },
		MixedMetadata: inputBy.schema(in.Schema).MixedMetadata || slices.Contains(metadataLabels, label),
	}
	fill := func(i int, out *stream.Series) {
		r := results[i]
		text := strconv.FormatFloat(math.Float64frombits(r.blocks[0].bits), 'f', -1, 64)
		out.Labels = r.labels.With([]labels.Label{{Name: label, Value: text}})
		for _, key := range r.blocks {
			for k, count := range r.state[key] {
				if count > 0 {
					out.Points = append(out.Points, stream.Point{Step: key.index*blockSteps + k, V: float64(count)})
				}
			}
		}
	}
	return value{Stream: generated(schema, len(results), fill, n.releaser())}, nil
}
