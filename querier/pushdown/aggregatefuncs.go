package pushdown

import (
	"math"
	"slices"
	"sort"
	"time"

	"github.com/prometheus/prometheus/util/kahansum"

	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/querier/plan"
)

// aggEvaluator evaluates a function over a sliding range of aggregates, each of which summarizes one downsampling
// interval. It uses only the columns that the function needs.
type aggEvaluator struct {
	aggs        *aggregates
	function    string // "" for an instant selector
	needs       [encoding.ColumnCount]bool
	start, end  int64               // current range (start, end], Unix ms
	low, high   int                 // aggregates in the range
	widthAt     func(t int64) int64 // see evaluation.widthAt; nil if all ranges are aligned
	boundaryPos int                 // first raw sample of aggs.boundary in the range

	counts, sum slidingSum
	// Index 0 sums what happened within aggregates, and index 1 what happened between one aggregate and the next.
	correction, resets, changes [2]slidingSum
	min, max                    slidingExtreme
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
	if s.n == 0 || o.n == 0 {
		if s.n == 0 {
			*s = o
		}
		return
	}
	correction, resets, changes := transition(s.last, o.first)
	s.correction = s.correction + correction + o.correction
	s.resets, s.changes = s.resets+resets+o.resets, s.changes+changes+o.changes
	s.n, s.sum, s.last, s.lastAt = s.n+o.n, s.sum+o.sum, o.last, o.lastAt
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
		correction, resets = a, 1
	}
	if b != a && (!math.IsNaN(a) || !math.IsNaN(b)) {
		changes = 1
	}
	return correction, resets, changes
}

func sampleSummary(t int64, v float64) summary {
	return summary{n: 1, sum: v, min: v, max: v, first: v, last: v, firstAt: t, lastAt: t}
}

// load starts a new series.
func (s *aggEvaluator) load(aggs *aggregates, function string) {
	if s.aggs == nil {
		for _, c := range plan.AggregateColumns[function] {
			s.needs[c] = true
		}
	}
	s.aggs, s.function, s.low, s.high, s.boundaryPos = aggs, function, 0, 0, 0
	s.counts.load(aggs.Columns[encoding.Count], 0)
	if s.needs[encoding.Sum] {
		s.sum.load(aggs.Columns[encoding.Sum], aggs.Scale)
	}
	if s.needs[encoding.Min] {
		s.min.load(aggs.Columns[encoding.Min], aggs.Scale, -1)
	}
	if s.needs[encoding.Max] {
		s.max.load(aggs.Columns[encoding.Max], aggs.Scale, 1)
	}
	s.loadTransitions(encoding.ResetCorrection, &s.correction)
	s.loadTransitions(encoding.Resets, &s.resets)
	s.loadTransitions(encoding.Changes, &s.changes)
}

// loadTransitions loads a column that also accrues between adjacent aggregates, if the function needs it.
func (s *aggEvaluator) loadTransitions(c encoding.Column, t *[2]slidingSum) {
	if !s.needs[c] {
		return
	}
	scale := 0
	if c.IsScaled() {
		scale = s.aggs.Scale
	}
	t[0].load(s.aggs.Columns[c], scale)
	first, last := s.aggs.Columns[encoding.First], s.aggs.Columns[encoding.Last]
	transitions := append(t[1].buf[:0], 0)
	for i := 1; i < len(first); i++ {
		a, b, delta := encoding.Float(last[i-1], s.aggs.Scale), encoding.Float(first[i], s.aggs.Scale), int64(0)
		switch isReset := b < a; {
		case c == encoding.ResetCorrection && isReset:
			delta = last[i-1]
		case c == encoding.Resets && isReset, c == encoding.Changes && b != a && (!math.IsNaN(a) || !math.IsNaN(b)):
			delta = 1
		}
		transitions = append(transitions, delta)
	}
	t[1].buf = transitions
	t[1].load(transitions, scale)
}

// advance moves to the next range. It returns false if the range is known to be empty.
func (s *aggEvaluator) advance(start, end int64) bool {
	if s.widthAt == nil || s.function == "" || !s.splitsAggregate(start) && !s.splitsAggregate(end) {
		s.move(start, end)
		return true
	}
	s.move(s.roundRange(start, end))
	return s.start == start && s.end == end || !s.disjoint(start, end)
}

// move locates the aggregates in a range. It never moves backward, because the running sums cannot.
func (s *aggEvaluator) move(start, end int64) {
	if s.widthAt != nil && s.low > 0 && s.aggs.starts[s.low-1] >= start {
		start = s.aggs.Columns[encoding.Time][s.low-1]
	}
	s.start, s.end = start, end
	ends, starts, low, high := s.aggs.Columns[encoding.Time], s.aggs.starts, s.low, s.high
	for high < len(ends) && ends[high] <= end {
		high++
	}
	for low < len(starts) && starts[low] < start {
		low++
	}
	s.low, s.high = low, high
}

// roundRange rounds a range's bounds to the nearest downsampling intervals where no finer data exists. If that leaves
// less than half of the range, it includes the interval containing the midpoint.
func (s *aggEvaluator) roundRange(start, end int64) (from, to int64) {
	if s.widthAt == nil {
		return start, end
	}
	nearest := func(t int64) int64 {
		if width := s.widthAt(t); width > 0 {
			return downsample.IntervalEnd(t-width/2, width)
		}
		return t
	}
	from, to = nearest(start), nearest(end)
	middle := end - (end-start)/2
	if width := s.widthAt(middle); width > 0 && 2*(to-from) < end-start {
		last := downsample.IntervalEnd(middle, width)
		from, to = min(from, last-width), max(to, last)
	}
	return from, to
}

// splitsAggregate reports whether t falls strictly inside one of the series' aggregates.
func (s *aggEvaluator) splitsAggregate(t int64) bool {
	i, _ := slices.BinarySearch(s.aggs.Columns[encoding.Time], t+1)
	return i < s.aggs.Len() && s.aggs.starts[i] < t
}

// disjoint reports whether all samples of the rounded range fall before or after the requested range. This keeps two
// series that follow each other within one downsampling interval from appearing to exist at the same time.
func (s *aggEvaluator) disjoint(start, end int64) bool {
	firsts, lasts := s.aggs.Columns[encoding.FirstTime], s.aggs.Columns[encoding.LastTime]
	return len(firsts) > 0 && s.low < s.high && !prorated[s.function] && (firsts[s.low] > end || lasts[s.high-1] <= start)
}

// prorated is the set of functions whose value over a rounded range is scaled to the length of the requested range.
var prorated = map[string]bool{
	"changes": true, "count_over_time": true, "delta": true, "increase": true, "rate": true, "resets": true,
	"sum_over_time": true,
}

// exhausted reports whether there are no samples after start.
func (s *aggEvaluator) exhausted(start int64) bool {
	ends := s.aggs.Columns[encoding.Time]
	return start >= ends[len(ends)-1]
}

// value evaluates the scan's function over the current range. It returns false if there is no result.
func (s *aggEvaluator) value(sc *plan.Scan) (float64, bool) {
	if sc.Call == nil {
		return s.latest()
	}
	var acc summary
	s.summarize(&acc)
	if s.low > 0 && s.aggs.Columns[encoding.Time][s.low-1] > s.start {
		before := s.summarizeBoundary()
		before.merge(acc)
		acc = before
	}
	if acc.n == 0 {
		return 0, false
	}
	share := float64(sc.Range) / float64(s.end-s.start) // 1, unless the range was rounded
	switch sc.Call.Func.Name {
	case "avg_over_time":
		return acc.sum / acc.n, true
	case "changes":
		return acc.changes * share, true
	case "count_over_time":
		return acc.n * share, true
	case "first_over_time":
		return acc.first, true
	case "last_over_time":
		return acc.last, true
	case "max_over_time":
		return acc.max, true
	case "min_over_time":
		return acc.min, true
	case "present_over_time":
		return 1, true
	case "resets":
		return acc.resets * share, true
	case "sum_over_time":
		return acc.sum * share, true
	case "delta":
		v, ok := acc.extrapolate(s.start, s.end, false)
		return v * share, ok
	case "increase":
		v, ok := acc.extrapolate(s.start, s.end, true)
		return v * share, ok
	case "rate":
		v, ok := acc.extrapolate(s.start, s.end, true)
		return v * share / (time.Duration(sc.Range) * time.Millisecond).Seconds(), ok
	}
	panic("BUG: unsupported function for aggregates: " + sc.Call.Func.Name)
}

// latest returns the last value in the range, unless the series has since gone stale.
func (s *aggEvaluator) latest() (float64, bool) {
	cols := &s.aggs.Columns
	// A step falls inside an aggregate only if no finer data exists. Only the aggregate's first and last samples are
	// known, so assume that the first value holds until the last sample.
	if i := s.high; i < s.aggs.Len() && s.aggs.starts[i] < s.end {
		switch hasSamples := cols[encoding.Count][i] > 0; {
		case hasSamples && cols[encoding.FirstTime][i] > s.end:
		case hasSamples && cols[encoding.LastTime][i] > s.end:
			return encoding.Float(cols[encoding.First][i], s.aggs.Scale), true
		case hasSamples:
			last := cols[encoding.LastTime][i]
			ok := last == s.end || last > s.start && cols[encoding.Stale][i] == 0
			return encoding.Float(cols[encoding.Last][i], s.aggs.Scale), ok
		case cols[encoding.Stale][i] != 0:
			return 0, false
		}
	}
	for i := s.high - 1; i >= 0 && cols[encoding.Stale][i] == 0; i-- {
		if cols[encoding.Count][i] > 0 {
			return encoding.Float(cols[encoding.Last][i], s.aggs.Scale), cols[encoding.LastTime][i] > s.start
		}
	}
	return 0, false
}

// summarizeBoundary summarizes the samples of the partial interval at the start of the range.
func (s *aggEvaluator) summarizeBoundary() (acc summary) {
	ends := s.aggs.Columns[encoding.Time]
	boundary := &s.aggs.boundary
	rest := boundary.Times[s.boundaryPos:]
	s.boundaryPos += sort.Search(len(rest), func(i int) bool { return rest[i] > s.start })
	for i := s.boundaryPos; i < len(boundary.Times) && boundary.Times[i] <= ends[s.low-1]; i++ {
		acc.merge(sampleSummary(boundary.Times[i], boundary.At(i)))
	}
	if at := s.aggs.Columns[encoding.LastTime][s.low-1]; at > s.start {
		acc.merge(sampleSummary(at, encoding.Float(s.aggs.Columns[encoding.Last][s.low-1], s.aggs.Scale)))
	}
	return acc
}

// summarize summarizes the aggregates that are entirely within the range.
func (s *aggEvaluator) summarize(acc *summary) {
	low, high := s.low, s.high
	if low >= high {
		return
	}
	acc.n = s.counts.eval(low, high)
	at := func(c encoding.Column, i int) float64 { return encoding.Float(s.aggs.Columns[c][i], s.aggs.Scale) }
	if s.needs[encoding.Sum] {
		acc.sum = s.sum.eval(low, high)
	}
	if s.needs[encoding.Min] {
		acc.min = s.min.eval(low, high)
	}
	if s.needs[encoding.Max] {
		acc.max = s.max.eval(low, high)
	}
	if s.needs[encoding.First] {
		acc.first = at(encoding.First, low)
	}
	if s.needs[encoding.Last] {
		acc.last = at(encoding.Last, high-1)
	}
	if s.needs[encoding.FirstTime] {
		acc.firstAt, acc.lastAt = s.aggs.Columns[encoding.FirstTime][low], s.aggs.Columns[encoding.LastTime][high-1]
	}
	both := func(t *[2]slidingSum) float64 { return t[0].eval(low, high) + t[1].eval(low+1, high) }
	if s.needs[encoding.ResetCorrection] {
		acc.correction = both(&s.correction)
	}
	if s.needs[encoding.Resets] {
		acc.resets = both(&s.resets)
	}
	if s.needs[encoding.Changes] {
		acc.changes = both(&s.changes)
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
	return delta * extrapolationFactor(delta, s.first, s.firstAt, s.lastAt, s.n, start, end, counter), true
}

// slidingSum sums a column over a sliding range.
type slidingSum struct {
	fastPath
	column samples
	buf    []int64
}

func (t *slidingSum) load(values []int64, scale int) {
	t.column.Values, t.column.Scale, t.samples = values, scale, &t.column
	t.from, t.to = 0, 0
}

// eval returns the sum of [low, high). Neither bound may decrease between calls.
func (t *slidingSum) eval(low, high int) float64 {
	if low >= high {
		return 0
	}
	if t.Scale != encoding.FloatScale {
		return t.sum(low, high)
	}
	sum, comp := 0., 0.
	for i := low; i < high; i++ {
		sum, comp = kahansum.Inc(t.At(i), sum, comp)
	}
	return sum + comp
}

// maxLinearScan is the number of aggregates up to which rescanning is faster than a monotonic queue.
const maxLinearScan = 32

// slidingExtreme finds a column's minimum or maximum over a sliding range.
type slidingExtreme struct {
	fastPath
	column  samples
	sign    int64
	ordered bool
}

func (e *slidingExtreme) load(values []int64, scale int, sign int64) {
	e.column.Values, e.column.Scale, e.samples, e.sign = values, scale, &e.column, sign
	e.queue, e.queuePos, e.next = e.queue[:0], 0, 0
	e.ordered = e.buildKeys()
}

// eval returns the extreme of [low, high). Neither bound may decrease between calls.
func (e *slidingExtreme) eval(low, high int) float64 {
	if e.ordered && high-low <= maxLinearScan {
		return e.keyValue(extremeKey(e.sign, e.keys[low:high]))
	}
	if e.ordered {
		return e.keyValue(e.extreme(e.sign, low, high))
	}
	best := e.At(low)
	for i := low + 1; i < high; i++ {
		if v := e.At(i); math.IsNaN(best) || v*float64(e.sign) > best*float64(e.sign) {
			best = v
		}
	}
	return best
}
