package reader

import (
	"math"
	"sort"

	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/querier/plan"
	"github.com/varvedb/varve/querier/rangefn"
)

// aggEvaluator evaluates a function over a sliding range of aggregates, each of which summarizes one downsampling
// interval. It uses only the columns that the function needs.
type aggEvaluator struct {
	aggs        *aggregates
	result      func(*aggEvaluator, *plan.Window) (float64, bool) // nil for an instant selector or timestamp
	acc         summary                                           // the samples in the current range
	needs       [encoding.ColumnCount]bool
	start, end  int64 // current range (start, end], Unix ms
	low, high   int   // aggregates in the range
	boundaryPos int   // first raw sample of aggs.boundary in the range

	counts, sum                 rangefn.SlidingSum
	correction, resets, changes transitionSum
	min, max                    rangefn.SlidingExtreme
}

// transitionSum sums a quantity that accrues from each sample to the next, such as the number of resets. An aggregate
// records only what happened within it: the samples [5, 7] and [2, 3] have no resets, but there is one between them.
type transitionSum struct {
	within  rangefn.SlidingSum
	between rangefn.SlidingSum
	buf     []int64 // backs between; buf[i] is for the transition from aggregate i-1 to i
}

// eval returns the sum over the aggregates [low, high).
func (t *transitionSum) eval(low, high int) float64 {
	return t.within.Eval(low, high) + t.between.Eval(low+1, high)
}

// summary describes consecutive samples.
type summary struct {
	n                           float64 // sample count
	sum, min, max               float64
	first, last                 float64
	firstAt, lastAt             int64 // Unix ms
	correction, resets, changes float64
}

// merge appends the later samples that o describes.
func (s *summary) merge(o summary) {
	if s.n == 0 {
		*s = o
		return
	}
	if o.n == 0 {
		return
	}
	correction, resets, changes := transition(s.last, o.first)
	s.correction = s.correction + correction + o.correction
	s.resets = s.resets + resets + o.resets
	s.changes = s.changes + changes + o.changes
	s.n += o.n
	s.sum += o.sum
	s.last, s.lastAt = o.last, o.lastAt
	if o.min < s.min || math.IsNaN(s.min) {
		s.min = o.min
	}
	if o.max > s.max || math.IsNaN(s.max) {
		s.max = o.max
	}
}

// transition returns the resets and changes from value a to b, and the correction: the value that a reset discarded.
func transition(a, b float64) (correction, resets, changes float64) {
	if b < a {
		correction = a
		resets = 1
	}
	if isChange(a, b) {
		changes = 1
	}
	return correction, resets, changes
}

// isChange reports whether two values differ. Unlike !=, it considers NaN equal to NaN.
func isChange(a, b float64) bool { return b != a && (!math.IsNaN(a) || !math.IsNaN(b)) }

func sampleSummary(t int64, v float64) summary {
	return summary{n: 1, sum: v, min: v, max: v, first: v, last: v, firstAt: t, lastAt: t}
}

// load starts a new series.
func (s *aggEvaluator) load(aggs *aggregates, function string) {
	if s.aggs == nil { // This is the first series. All have the same function.
		for _, c := range plan.AggregateColumns[function] {
			s.needs[c] = true
		}
		s.result = aggregateFuncs[function]
	}
	s.aggs = aggs
	s.low, s.high = 0, 0
	s.boundaryPos = 0
	if s.result == nil {
		return
	}

	s.counts.Load(aggs.Columns[encoding.Count], 0)
	if s.needs[encoding.Sum] {
		s.sum.Load(aggs.Columns[encoding.Sum], aggs.Scale)
	}
	if s.needs[encoding.Min] {
		s.min.Load(aggs.Columns[encoding.Min], aggs.Scale, -1)
	}
	if s.needs[encoding.Max] {
		s.max.Load(aggs.Columns[encoding.Max], aggs.Scale, 1)
	}
	s.loadTransitions(encoding.ResetCorrection, &s.correction)
	s.loadTransitions(encoding.Resets, &s.resets)
	s.loadTransitions(encoding.Changes, &s.changes)
}

// loadTransitions loads a column that also accrues between adjacent aggregates, if the function needs it.
func (s *aggEvaluator) loadTransitions(c encoding.Column, t *transitionSum) {
	if !s.needs[c] {
		return
	}
	scale := 0
	if c.IsScaled() {
		scale = s.aggs.Scale
	}
	t.within.Load(s.aggs.Columns[c], scale)

	first, last := s.aggs.Columns[encoding.First], s.aggs.Columns[encoding.Last]
	transitions := append(t.buf[:0], 0)
	for i := 1; i < len(first); i++ {
		a, b := encoding.Float(last[i-1], s.aggs.Scale), encoding.Float(first[i], s.aggs.Scale)
		var delta int64
		switch isReset := b < a; {
		case c == encoding.ResetCorrection && isReset:
			// The stored value, not a, because between is loaded at the column's scale.
			delta = last[i-1]
		case c == encoding.Resets && isReset, c == encoding.Changes && isChange(a, b):
			delta = 1
		}
		transitions = append(transitions, delta)
	}
	t.buf = transitions
	t.between.Load(transitions, scale)
}

// move locates the aggregates in a range. Neither bound may decrease between calls.
func (s *aggEvaluator) move(start, end int64) {
	s.start, s.end = start, end
	ends := s.aggs.Columns[encoding.Time]
	starts := s.aggs.starts
	for s.high < len(ends) && ends[s.high] <= end {
		s.high++
	}
	for s.low < len(starts) && starts[s.low] < start {
		s.low++
	}
}

// exhausted reports whether there are no samples after start.
func (s *aggEvaluator) exhausted(start int64) bool {
	ends := s.aggs.Columns[encoding.Time]
	return start >= ends[len(ends)-1]
}

// value evaluates the window's function over the current range. It returns false if there is no result.
func (s *aggEvaluator) value(w *plan.Window) (float64, bool) {
	if s.result == nil {
		t, v, ok := s.latest()
		if w.Func != "" { // timestamp
			v = float64(t) / 1000
		}
		return v, ok
	}

	s.acc = summary{}
	s.summarize(&s.acc)
	startsWithinInterval := s.low > 0 && s.aggs.Columns[encoding.Time][s.low-1] > s.start
	// For the range (9:59:45, 10:10] at 5m, the whole aggregates cover (10:00, 10:10]. The first 15 seconds come from
	// boundary samples: the raw samples that are kept from the end of each interval.
	if startsWithinInterval {
		whole := s.acc
		s.acc = s.summarizeBoundary()
		s.acc.merge(whole)
	}
	if s.acc.n == 0 {
		return 0, false
	}
	return s.result(s, w)
}

// aggregateFuncs computes each range function of plan.AggregateColumns from the summary of a non-empty range.
var aggregateFuncs = map[string]func(s *aggEvaluator, w *plan.Window) (float64, bool){
	"avg_over_time":     func(s *aggEvaluator, _ *plan.Window) (float64, bool) { return s.acc.sum / s.acc.n, true },
	"changes":           func(s *aggEvaluator, _ *plan.Window) (float64, bool) { return s.acc.changes, true },
	"count_over_time":   func(s *aggEvaluator, _ *plan.Window) (float64, bool) { return s.acc.n, true },
	"first_over_time":   func(s *aggEvaluator, _ *plan.Window) (float64, bool) { return s.acc.first, true },
	"last_over_time":    func(s *aggEvaluator, _ *plan.Window) (float64, bool) { return s.acc.last, true },
	"max_over_time":     func(s *aggEvaluator, _ *plan.Window) (float64, bool) { return s.acc.max, true },
	"min_over_time":     func(s *aggEvaluator, _ *plan.Window) (float64, bool) { return s.acc.min, true },
	"present_over_time": func(*aggEvaluator, *plan.Window) (float64, bool) { return 1, true },
	"resets":            func(s *aggEvaluator, _ *plan.Window) (float64, bool) { return s.acc.resets, true },
	"sum_over_time":     func(s *aggEvaluator, _ *plan.Window) (float64, bool) { return s.acc.sum, true },
	"delta": func(s *aggEvaluator, _ *plan.Window) (float64, bool) {
		return s.acc.extrapolate(s.start, s.end, false)
	},
	"increase": func(s *aggEvaluator, _ *plan.Window) (float64, bool) {
		return s.acc.extrapolate(s.start, s.end, true)
	},
	"rate": func(s *aggEvaluator, w *plan.Window) (float64, bool) {
		v, ok := s.acc.extrapolate(s.start, s.end, true)
		return v / (float64(w.Range) / 1000), ok
	},
}

// latest returns the last sample in the range, unless the series has since gone stale. If the range ends within an
// aggregate, after its first sample, it returns that aggregate's last sample.
func (s *aggEvaluator) latest() (t int64, v float64, ok bool) {
	cols := &s.aggs.Columns
	// First try the interval in which the range ends. It has several aggregates if the metric was renamed within it.
	// Only a coarse read ends within an interval. For such a read, plan.ExtentColumns supplies FirstTime.
	high := s.high
	for high < s.aggs.Len() && s.aggs.starts[high] < s.end {
		high++
	}
	for i := high - 1; i >= s.high; i-- {
		if at, stale := s.aggs.staleAt(i); stale && at <= s.end {
			return 0, 0, false
		}
		if cols[encoding.Count][i] > 0 && cols[encoding.FirstTime][i] <= s.end {
			t = cols[encoding.LastTime][i]
			return t, encoding.Float(cols[encoding.Last][i], s.aggs.Scale), t > s.start
		}
	}

	// Then go back through the earlier aggregates, up to a stale marker.
	for i := s.high - 1; i >= 0 && cols[encoding.Stale][i] == 0; i-- {
		if cols[encoding.Count][i] > 0 {
			t = cols[encoding.LastTime][i]
			return t, encoding.Float(cols[encoding.Last][i], s.aggs.Scale), t > s.start
		}
	}
	return 0, 0, false
}

// summarizeBoundary summarizes the samples of the incomplete interval at the start of the range.
func (s *aggEvaluator) summarizeBoundary() (acc summary) {
	ends := s.aggs.Columns[encoding.Time]
	boundary := &s.aggs.boundary
	rest := boundary.Times[s.boundaryPos:]
	s.boundaryPos += sort.Search(len(rest), func(i int) bool { return rest[i] > s.start })
	for i := s.boundaryPos; i < len(boundary.Times) && boundary.Times[i] <= ends[s.low-1]; i++ {
		acc.merge(sampleSummary(boundary.Times[i], boundary.At(i)))
	}
	// The last sample of the interval is stored in its aggregate, not among the boundary samples.
	// Whatever the function, columnsFor in package plan adds Last and LastTime if boundary samples are read.
	if at := s.aggs.Columns[encoding.LastTime][s.low-1]; at > s.start {
		acc.merge(sampleSummary(at, encoding.Float(s.aggs.Columns[encoding.Last][s.low-1], s.aggs.Scale)))
	}
	return acc
}

// summarize summarizes the aggregates that are entirely within the range.
// Each has a first and a last sample, because aggregates.dropEmpty has removed the empty ones.
func (s *aggEvaluator) summarize(acc *summary) {
	low, high := s.low, s.high
	if low >= high {
		return
	}
	acc.n = s.counts.Eval(low, high)
	at := func(c encoding.Column, i int) float64 { return encoding.Float(s.aggs.Columns[c][i], s.aggs.Scale) }
	if s.needs[encoding.Sum] {
		acc.sum = s.sum.Eval(low, high)
	}
	if s.needs[encoding.Min] {
		acc.min = s.min.Eval(low, high)
	}
	if s.needs[encoding.Max] {
		acc.max = s.max.Eval(low, high)
	}
	if s.needs[encoding.First] {
		acc.first = at(encoding.First, low)
	}
	if s.needs[encoding.Last] {
		acc.last = at(encoding.Last, high-1)
	}
	if s.needs[encoding.FirstTime] {
		acc.firstAt = s.aggs.Columns[encoding.FirstTime][low]
		acc.lastAt = s.aggs.Columns[encoding.LastTime][high-1]
	}
	if s.needs[encoding.ResetCorrection] {
		acc.correction = s.correction.eval(low, high)
	}
	if s.needs[encoding.Resets] {
		acc.resets = s.resets.eval(low, high)
	}
	if s.needs[encoding.Changes] {
		acc.changes = s.changes.eval(low, high)
	}
}

// extrapolate returns the delta, or the counter increase, extrapolated to the range.
func (s *summary) extrapolate(start, end int64, counter bool) (float64, bool) {
	if s.n < 2 {
		return 0, false
	}
	delta := s.last - s.first
	if counter {
		delta += s.correction
	}
	return delta * rangefn.ExtrapolationFactor(delta, s.first, s.firstAt, s.lastAt, s.n, start, end, counter), true
}
