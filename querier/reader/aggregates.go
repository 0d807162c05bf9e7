package reader

import (
	"cmp"
	"slices"

	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/querier/plan"
	"github.com/varvedb/varve/querier/rangefn"
	"github.com/varvedb/varve/querier/stream"
)

// aggregates holds one series' aggregates in time order. Each raw sample becomes an aggregate of its own.
type aggregates struct {
	downsample.Aggregates
	starts   []int64            // exclusive interval starts, Unix ms
	boundary downsample.Samples // raw samples kept from the end of each interval
	active   []encoding.Column  // the columns in use, other than Time, which holds the inclusive interval ends
}

func (a *aggregates) reset(active []encoding.Column) {
	a.Scale = encoding.FloatScale
	a.Columns[encoding.Time] = a.Columns[encoding.Time][:0]
	for _, c := range a.active {
		a.Columns[c] = a.Columns[c][:0]
	}
	a.starts = a.starts[:0]
	a.active = active
	a.boundary.Times = a.boundary.Times[:0]
	a.boundary.Values = a.boundary.Values[:0]
}

// addSamples appends raw samples. A stale marker becomes an empty, stale aggregate.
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
			a.Columns[c][start+i] = 0
			if c == encoding.Stale {
				a.Columns[c][start+i] = 1 // The marker is at the very end of the interval; see staleAt.
			}
		}
	}
	// Values are decimals or float bits, depending on the scale, and s may have another than the earlier aggregates.
	a.UnifyScale(start, s.Scale)
}

// pad fills the active columns with zeros where a scan range did not read them.
func (a *aggregates) pad() {
	for _, c := range a.active {
		if missing := a.Len() - len(a.Columns[c]); missing > 0 {
			a.Columns[c] = append(a.Columns[c], make([]int64, missing)...)
		}
	}
}

// hasSample reports whether the samples of some aggregate span a part of (start, end]. An aggregate that lies within
// the range always counts, so dropEmpty must have run. One that crosses a bound needs plan.ExtentColumns, which the
// planner's columnsFor adds wherever ranges are widened.
func (a *aggregates) hasSample(start, end int64) bool {
	ends := a.Columns[encoding.Time]
	first, _ := slices.BinarySearch(ends, start+1)
	for i := first; i < len(ends) && a.starts[i] < end; i++ {
		endsAfter := a.starts[i] >= start || a.Columns[encoding.LastTime][i] > start
		startsBefore := ends[i] <= end || a.Columns[encoding.FirstTime][i] <= end
		if endsAfter && startsBefore {
			return true
		}
	}
	return false
}

// staleAt returns the timestamp of the stale marker that ends aggregate i, if there is one.
func (a *aggregates) staleAt(i int) (int64, bool) {
	stale := a.Columns[encoding.Stale][i] // 1 plus the ms from the marker to the end of the interval, or 0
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
			start = end - 1
			ends[i] = end
		}
		a.starts = append(a.starts, start)
	}
}

// sort orders the aggregates starting at index from, which may come from several files.
func (a *aggregates) sort(from int) {
	ends := a.Columns[encoding.Time]
	firsts := a.Columns[encoding.FirstTime]
	order := make([]int, len(ends)-from)
	for i := range order {
		order[i] = from + i
	}
	slices.SortFunc(order, func(x, y int) int {
		byInterval := cmp.Or(cmp.Compare(ends[x], ends[y]), cmp.Compare(a.starts[x], a.starts[y]))
		if byInterval != 0 || len(firsts) == 0 {
			return byInterval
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

// hasHugeTerms reports whether a sum or counter increase over the aggregates may overflow.
func (a *aggregates) hasHugeTerms() bool {
	addsValues := len(a.Columns[encoding.Sum]) > 0 || len(a.Columns[encoding.ResetCorrection]) > 0
	return addsValues && a.HasHugeValues()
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
		a.Columns[encoding.Time][n] = a.Columns[encoding.Time][i]
		a.starts[n] = a.starts[i]
		for _, c := range a.active {
			a.Columns[c][n] = a.Columns[c][i]
		}
		n++
	}
	a.starts = a.starts[:n]
	a.Columns[encoding.Time] = a.Columns[encoding.Time][:n]
	for _, c := range a.active {
		a.Columns[c] = a.Columns[c][:n]
	}
}

// call evaluates a window on samples, aggregates or downsampled histograms.
type call struct {
	*rangefn.Func
	aggEval aggEvaluator
	traits  plan.Traits         // of the window; looking them up at each step would be slow
	widthAt func(t int64) int64 // see Reader.widthAt; nil if all ranges are aligned

	isEstimatedAt func(t int64) bool // set together with widthAt
}

// widen extends the range (start, end] to whole intervals where no finer data exists.
// With hourly aggregates, (10:20, 11:20] becomes (10:00, 12:00].
func (c *call) widen(start, end int64) (wideStart, wideEnd int64) {
	if c.widthAt == nil || c.IsInstant() {
		return start, end
	}
	wideStart, wideEnd = start, end
	if width := c.widthAt(start); width > 0 {
		wideStart = downsample.IntervalEnd(start+1, width) - width
	}
	if width := c.widthAt(end); width > 0 {
		wideEnd = downsample.IntervalEnd(end, width)
	}
	return wideStart, wideEnd
}

// narrow returns the start of the range (start, end] on estimated aggregates, given the result of widen.
//
// Grafana's $__rate_interval is a little longer than the step, as in (9:59:45, 11:00]. Estimated aggregates have no
// boundary samples to answer that exactly, and widening would average two hours. So a range drops its first interval if
// it has at most half of it. Minimum and maximum are still widened, so that they never miss a sample.
func (c *call) narrow(a *aggregates, start, wideStart, end int64) int64 {
	if start == wideStart || !c.isEstimatedAt(start) || c.traits.Extreme {
		return wideStart
	}
	width := c.widthAt(start)
	intervalEnd := wideStart + width
	hasWholeInterval := end-intervalEnd >= width
	if !hasWholeInterval || intervalEnd-start > width/2 {
		return wideStart
	}
	// A counter needs the last sample of that interval, or the step from one interval to the next would be lost.
	i, found := slices.BinarySearch(a.Columns[encoding.Time], intervalEnd)
	if !found || !c.traits.Counter {
		return intervalEnd
	}
	// If the interval has a gap, that sample may be much older than its estimated time, and the step would be a spike.
	first, last := a.Columns[encoding.FirstTime][i], a.Columns[encoding.LastTime][i]
	pace := width - (last - first)
	hasGap := a.Columns[encoding.Count][i]*pace < width*9/10
	if last <= start || hasGap {
		return intervalEnd
	}
	return last - 1 // Ranges are left-open.
}

// overAggregates appends the result at each step before steps that has one. A widened range has a result only if
// hasSample holds for the requested range, so that a series still begins and ends when it did.
func (c *call) overAggregates(
	a *aggregates, steps int, hasSample func(start, end int64) bool, dst []stream.Point,
) []stream.Point {
	if a.Len() == 0 {
		return dst
	}
	w := c.Window
	before := len(dst)
	length := max(1, w.Range) // As in package rangefn, a sample at the step always counts.
	c.aggEval.load(a, w.Func)
	// Skip the steps whose range, even when widened, ends before the first aggregate.
	first, _ := c.widen(a.starts[0], a.starts[0])
	for step := w.Steps.Ceil(first + 1 + w.Offset); step < steps; step++ {
		end := w.Steps.At(step) - w.Offset
		wideStart, wideEnd := end-length, end
		if c.widthAt != nil {
			wideStart, wideEnd = c.widen(wideStart, wideEnd)
			wideStart = c.narrow(a, end-length, wideStart, end)
		}
		if c.aggEval.exhausted(wideStart) {
			break
		}
		widened := wideStart != end-length || wideEnd != end
		if widened && !hasSample(end-length, end) {
			continue
		}
		c.aggEval.move(wideStart, wideEnd)
		if v, ok := c.aggEval.value(w); ok {
			if widened && c.traits.Proportional {
				v *= float64(length) / float64(wideEnd-wideStart)
			}
			dst = append(dst, stream.Point{Step: step, V: v})
		}
	}
	if len(dst) > before {
		c.CheckCounterName()
	}
	return dst
}
