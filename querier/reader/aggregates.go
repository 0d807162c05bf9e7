package reader

import (
	"cmp"
	"math"
	"slices"

	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/querier/rangefn"
	"github.com/varvedb/varve/querier/stream"
)

// aggregates holds one series' aggregates in time order. Each raw sample becomes an aggregate of its own.
type aggregates struct {
	downsample.Aggregates
	starts   []int64            // exclusive interval starts, Unix ms
	boundary downsample.Samples // raw samples kept from the end of each interval
	active   []encoding.Column  // the columns in use
}

func (a *aggregates) reset(active []encoding.Column) {
	a.Scale, a.Columns[encoding.Time] = encoding.FloatScale, a.Columns[encoding.Time][:0]
	for _, c := range a.active {
		a.Columns[c] = a.Columns[c][:0]
	}
	a.starts, a.active = a.starts[:0], active
	a.boundary.Times, a.boundary.Values = a.boundary.Times[:0], a.boundary.Values[:0]
}

// addSamples appends raw samples. A staleness marker becomes an empty, stale aggregate.
func (a *aggregates) addSamples(s *downsample.Samples) {
	start := a.Len()
	a.Columns[encoding.Time] = append(a.Columns[encoding.Time], s.Times...)
	for _, t := range s.Times {
		a.starts = append(a.starts, t-1)
	}
	for _, c := range a.active {
		dst := a.Columns[c]
		switch c {
		case encoding.Sum, encoding.First, encoding.Last, encoding.Min, encoding.Max:
			dst = append(dst, s.Values...)
		case encoding.FirstTime, encoding.LastTime:
			dst = append(dst, s.Times...)
		default:
			dst = append(dst, make([]int64, len(s.Times))...)
		}
		a.Columns[c] = dst
	}
	for i, v := range s.Values {
		if !downsample.IsStale(v, s.Scale) {
			a.Columns[encoding.Count][start+i] = 1
			continue
		}
		for _, c := range a.active {
			if a.Columns[c][start+i] = 0; c == encoding.Stale {
				a.Columns[c][start+i] = 1
			}
		}
	}
	a.MergeTail(start, s.Scale)
}

// pad fills the active columns with zeros where a scan range did not read them.
func (a *aggregates) pad() {
	for _, c := range a.active {
		a.Columns[c] = append(a.Columns[c], make([]int64, a.Len()-len(a.Columns[c]))...)
	}
}

// summary returns aggregate i. All columns must have been read.
func (a *aggregates) summary(i int) summary {
	value := func(c encoding.Column) float64 { return encoding.Float(a.Columns[c][i], a.Scale) }
	return summary{
		n: float64(a.Columns[encoding.Count][i]), sum: value(encoding.Sum),
		min: value(encoding.Min), max: value(encoding.Max), first: value(encoding.First), last: value(encoding.Last),
		firstAt: a.Columns[encoding.FirstTime][i], lastAt: a.Columns[encoding.LastTime][i],
		resets: float64(a.Columns[encoding.Resets][i]), changes: float64(a.Columns[encoding.Changes][i]),
		correction: value(encoding.ResetCorrection),
	}
}

// split divides aggregate i into the samples to estimate, followed by each of the known boundary samples. That makes
// irate and idelta exact at aligned steps. It reuses buf.
func (a *aggregates) split(i int, buf []summary) []summary {
	s, known, parts := a.summary(i), &a.boundary, buf[:0]
	from, _ := slices.BinarySearch(known.Times, s.firstAt)
	to, _ := slices.BinarySearch(known.Times, s.lastAt)
	if from == to || math.IsNaN(s.sum*0) { // nothing can be subtracted from such a sum
		return append(parts, s)
	}
	for k := from; k < to; k++ {
		parts = append(parts, sampleSummary(known.Times[k], known.At(k)))
	}
	parts = append(parts, sampleSummary(s.lastAt, s.last))
	var tail summary
	for _, sample := range parts {
		tail.merge(sample)
	}
	// The first boundary sample becomes the last sample of what remains.
	s.n, s.sum, s.last, s.lastAt = s.n-tail.n+1, s.sum-tail.sum+tail.first, tail.first, tail.firstAt
	s.resets, s.changes, s.correction = s.resets-tail.resets, s.changes-tail.changes, s.correction-tail.correction
	// If the boundary samples of a noisy series contain an outlier, assume that there was no second one.
	mean, low, high := s.sum/s.n, min(s.first, s.last), max(s.first, s.last)
	isOutlier := func(v, other float64) bool {
		return 2*s.changes > s.n && 2*math.Abs(v-other) > s.n*math.Abs(mean-other)
	}
	switch {
	case s.resets == 0 || s.resets == s.changes:
		s.min, s.max = low, high
	case tail.max == s.max && isOutlier(s.max, s.min):
		s.max = clamp(2*mean-s.min, high, s.max)
	case tail.min == s.min && isOutlier(s.min, s.max):
		s.min = clamp(2*mean-s.max, s.min, low)
	}
	parts[0] = s
	return parts
}

// staleAt returns the timestamp of the staleness marker that ends aggregate i, if there is one.
func (a *aggregates) staleAt(i int) (int64, bool) {
	stale := a.Columns[encoding.Stale][i]
	return a.Columns[encoding.Time][i] - stale + 1, stale != 0
}

// setBounds computes the intervals of newly appended aggregates. A sample exactly at midnight is stored with the day
// that it starts, in a row of its own (see downsample.MidnightOffset). That row gets a 1 ms interval ending at
// midnight.
func (a *aggregates) setBounds(width int64) {
	ends := a.Columns[encoding.Time]
	for i := len(a.starts); i < len(ends); i++ {
		start := ends[i] - width
		if end := downsample.RowEnd(ends[i]); end != ends[i] {
			start, ends[i] = end-1, end
		}
		a.starts = append(a.starts, start)
	}
}

// sort orders the aggregates starting at index from, which may come from several files.
func (a *aggregates) sort(from int) {
	ends, firsts := a.Columns[encoding.Time], a.Columns[encoding.FirstTime]
	order := make([]int, len(ends)-from)
	for i := range order {
		order[i] = from + i
	}
	slices.SortFunc(order, func(x, y int) int {
		if by := cmp.Or(cmp.Compare(ends[x], ends[y]), cmp.Compare(a.starts[x], a.starts[y])); by != 0 || len(firsts) == 0 {
			return by
		}
		return cmp.Compare(firsts[x], firsts[y]) // the metric was renamed within this interval
	})
	sorted := make([]int64, len(order))
	permute := func(column []int64) {
		for i, at := range order {
			sorted[i] = column[at]
		}
		copy(column[from:], sorted)
	}
	permute(ends)
	permute(a.starts)
	for _, c := range a.active {
		permute(a.Columns[c])
	}
}

// hasHugeTerms reports whether a sum or counter increase over the aggregates may overflow; see isHuge.
func (a *aggregates) hasHugeTerms() bool {
	if a.Scale != encoding.FloatScale || len(a.Columns[encoding.Sum])+len(a.Columns[encoding.ResetCorrection]) == 0 {
		return false
	}
	return slices.ContainsFunc(a.active, func(c encoding.Column) bool {
		return c.IsScaled() &&
			slices.ContainsFunc(a.Columns[c], func(v int64) bool { return isHuge(encoding.Float(v, a.Scale)) })
	})
}

// dropEmpty removes aggregates without samples, which range functions must not see.
func (a *aggregates) dropEmpty() {
	counts := a.Columns[encoding.Count]
	if first := slices.Index(counts, 0); first >= 0 {
		a.drop(first, func(i int) bool { return counts[i] == 0 })
	}
}

// drop filters the aggregates starting at index from, in place. remove may inspect only aggregate i and those before
// from, because the ones in between may have been overwritten.
func (a *aggregates) drop(from int, remove func(i int) bool) {
	n := from
	for i := from; i < a.Len(); i++ {
		if remove(i) {
			continue
		}
		a.Columns[encoding.Time][n], a.starts[n] = a.Columns[encoding.Time][i], a.starts[i]
		for _, c := range a.active {
			a.Columns[c][n] = a.Columns[c][i]
		}
		n++
	}
	a.starts, a.Columns[encoding.Time] = a.starts[:n], a.Columns[encoding.Time][:n]
	for _, c := range a.active {
		a.Columns[c] = a.Columns[c][:n]
	}
}

// call evaluates a window on samples, aggregates or downsampled histograms.
type call struct {
	*rangefn.Func
	aggEval aggEvaluator
}

// roundRange rounds a range's bounds to the nearest intervals where no finer data exists. It applies to value
// distributions and native histograms, and only to ranges that are at least one interval long.
func (c *call) roundRange(start, end int64) (from, to int64) {
	if c.aggEval.widthAt == nil {
		return start, end
	}
	nearest := func(t int64) int64 {
		if width := c.aggEval.widthAt(t); width > 0 {
			return downsample.IntervalEnd(t-width/2, width)
		}
		return t
	}
	return nearest(start), nearest(end)
}

// overAggregates appends the result at each step before steps that has one. With round, it rounds the ranges (see
// roundRange) and scales sums and counts to the requested length.
func (c *call) overAggregates(a *aggregates, steps int, round bool, dst []stream.Point) []stream.Point {
	if a.Len() == 0 {
		return dst
	}
	w, before := c.Window, len(dst)
	length := max(1, w.Range) // As in package rangefn, a sample at the step always counts.
	c.aggEval.load(a, w.Func)
	for step := w.Steps.Ceil(a.starts[0] + 1 + w.Offset); step < steps; step++ {
		end := w.Steps.At(step) - w.Offset
		from, to := end-length, end
		if round {
			from, to = c.roundRange(from, to)
		}
		c.aggEval.move(from, to)
		if v, ok := c.aggEval.value(w); ok {
			if round && w.Func != "avg_over_time" {
				v *= float64(w.Range) / float64(to-from)
			}
			dst = append(dst, stream.Point{Step: step, V: v})
		}
		if c.aggEval.exhausted(end + w.Steps.Step - length) {
			break
		}
	}
	if len(dst) > before {
		c.CheckCounterName()
	}
	return dst
}
