package reader

import (
	"sort"

	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/querier/plan"
	"github.com/varvedb/varve/querier/rangefn"
)

// aggEvaluator evaluates a function over a sliding range of aggregates, each of which summarizes one downsampling
// interval. It uses only the columns that the function needs.
type aggEvaluator struct {
	aggs        *aggregates
	result      rangefn.SummaryFunc // nil for an instant selector or timestamp
	acc         downsample.Summary  // the samples in the current range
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

// load starts a new series.
func (s *aggEvaluator) load(aggs *aggregates, function string) {
	if s.aggs == nil { // This is the first series. All have the same function.
		for _, c := range plan.TraitsOf(function).Columns {
			s.needs[c] = true
		}
		s.result = rangefn.OfSummary(function)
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
		case c == encoding.Resets && isReset, c == encoding.Changes && downsample.IsChange(a, b):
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

	s.acc = downsample.Summary{}
	s.summarize(&s.acc)
	startsWithinInterval := s.low > 0 && s.aggs.Columns[encoding.Time][s.low-1] > s.start
	// For the range (9:59:45, 10:10] at 5m, the whole aggregates cover (10:00, 10:10]. The first 15 seconds come from
	// boundary samples: the raw samples that are kept from the end of each interval.
	if startsWithinInterval {
		whole := s.acc
		s.acc = s.summarizeBoundary()
		s.acc.Merge(&whole)
	}
	if s.acc.Count == 0 {
		return 0, false
	}
	return s.result(&s.acc, rangefn.Range{Start: s.start, End: s.end, Requested: w.Range})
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
func (s *aggEvaluator) summarizeBoundary() (acc downsample.Summary) {
	ends := s.aggs.Columns[encoding.Time]
	boundary := &s.aggs.boundary
	rest := boundary.Times[s.boundaryPos:]
	s.boundaryPos += sort.Search(len(rest), func(i int) bool { return rest[i] > s.start })
	for i := s.boundaryPos; i < len(boundary.Times) && boundary.Times[i] <= ends[s.low-1]; i++ {
		acc.Merge(downsample.SampleSummary(boundary.Times[i], boundary.At(i)))
	}
	// The last sample of the interval is stored in its aggregate, not among the boundary samples.
	// Whatever the function, columnsFor in package plan adds Last and LastTime if boundary samples are read.
	if at := s.aggs.Columns[encoding.LastTime][s.low-1]; at > s.start {
		acc.Merge(downsample.SampleSummary(at, encoding.Float(s.aggs.Columns[encoding.Last][s.low-1], s.aggs.Scale)))
	}
	return acc
}

// summarize summarizes the aggregates that are entirely within the range.
// Each has a first and a last sample, because aggregates.dropEmpty has removed the empty ones.
func (s *aggEvaluator) summarize(acc *downsample.Summary) {
	low, high := s.low, s.high
	if low >= high {
		return
	}
	acc.Count = s.counts.Eval(low, high)
	at := func(c encoding.Column, i int) float64 { return encoding.Float(s.aggs.Columns[c][i], s.aggs.Scale) }
	if s.needs[encoding.Sum] {
		acc.Sum = s.sum.Eval(low, high)
	}
	if s.needs[encoding.Min] {
		acc.Min = s.min.Eval(low, high)
	}
	if s.needs[encoding.Max] {
		acc.Max = s.max.Eval(low, high)
	}
	if s.needs[encoding.First] {
		acc.First = at(encoding.First, low)
	}
	if s.needs[encoding.Last] {
		acc.Last = at(encoding.Last, high-1)
	}
	if s.needs[encoding.FirstTime] {
		acc.FirstTime = s.aggs.Columns[encoding.FirstTime][low]
		acc.LastTime = s.aggs.Columns[encoding.LastTime][high-1]
	}
	if s.needs[encoding.ResetCorrection] {
		acc.Correction = s.correction.eval(low, high)
	}
	if s.needs[encoding.Resets] {
		acc.Resets = s.resets.eval(low, high)
	}
	if s.needs[encoding.Changes] {
		acc.Changes = s.changes.eval(low, high)
	}
}
