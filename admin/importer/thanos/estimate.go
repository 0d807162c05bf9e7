package thanos

import (
	"cmp"
	"math"
	"slices"
	"strings"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/replicas"
	"github.com/varvedb/varve/pkg/outofrange"
)

// Request describes what to estimate of a series.
type Request struct {
	block.TimeRange        // A day.
	Width           int64  // Of an interval in milliseconds. It is a multiple of the resolution of each chunk.
	Metric          string // The name of the series.
	// Valid, if set, is the range of possible values. Windows that have any other value are left out.
	Valid *outofrange.Range
}

// Result holds the estimated aggregates of a series.
type Result struct {
	Summaries []downsample.Summary // One for each interval that has samples.
	Samples   int64                // The sum of their counts.
	Invalid   int                  // The number of windows that were left out because of Request.Valid.
}

// Estimate converts the chunks of one HA replica of a series, which must come from a Pool. The chunks may be in any
// order, and may overlap. It returns ErrHistograms for native histograms, and other errors for malformed chunks.
//
// Whatever the series is, the results of rate and increase over several intervals are those of Thanos' counter.
func Estimate(req Request, chunks []replicas.Chunk) (r Result, _ error) {
	var windows []window
	for _, c := range chunks {
		decoded, err := c.Samples.(*chunk).windows()
		if err != nil {
			return Result{}, err
		}
		windows = slices.Grow(windows, len(decoded))
		for i, w := range decoded {
			isValid := req.Valid == nil || (!req.Valid.Excludes(w.min) && !req.Valid.Excludes(w.max))
			if isValid {
				windows = append(windows, w)
				continue
			}
			if req.has(w.start) {
				r.Invalid++
			}
			if i+1 < len(decoded) { // Its increase includes the return from the impossible value.
				decoded[i+1].forgetPrevious()
			}
		}
	}

	summaries := summarize(windows, isCounter(req.Metric, windows))
	slices.SortStableFunc(summaries, func(a, b downsample.Summary) int { return cmp.Compare(a.FirstTime, b.FirstTime) })
	for _, s := range summaries {
		if req.has(s.LastTime) {
			r.add(s, req.Width)
		}
	}
	return r, nil
}

func (req *Request) has(t int64) bool { return t >= req.From && t < req.To }

// add adds the next summary to its interval, unless another block has already supplied the same time.
func (r *Result) add(s downsample.Summary, width int64) {
	var previous *downsample.Summary
	if n := len(r.Summaries); n > 0 {
		previous = &r.Summaries[n-1]
	}
	switch {
	case previous != nil && s.FirstTime <= previous.LastTime:
		return
	case previous != nil && downsample.IntervalEnd(s.LastTime, width) == downsample.IntervalEnd(previous.LastTime, width):
		previous.Merge(&s)
	default:
		r.Summaries = append(r.Summaries, s)
	}
	r.Samples += int64(s.Count)
}

// rises reports whether no sample of windows[i] is less than the one before. Its first and last sample are then its
// minimum and maximum, and before is the value from which its increase counts.
//
// For example, a window with values from 130 to 160 and an increase of 40 continues a previous one that ended at 120.
// After a reset, the increase would be too large for that, or the minimum too small.
func rises(windows []window, i int) (before float64, ok bool) {
	w := windows[i]
	before = w.max - w.increase
	var lowest float64
	if w.first != nil {
		lowest = w.first.F
	} else {
		lowest = windows[i-1].min
	}
	return before, before >= lowest-w.slack && before <= w.min+w.slack
}

// isCounter guesses the type of a series, which Thanos does not record: by its name, or because it seldom falls.
func isCounter(metric string, windows []window) bool {
	hasSuffix := func(suffix string) bool { return strings.HasSuffix(metric, suffix) }
	if slices.ContainsFunc([]string{"_total", "_sum", "_count", "_bucket"}, hasSuffix) {
		return true
	}
	var rising, falling int
	for i, w := range windows {
		switch _, ok := rises(windows, i); {
		case w.isAssumed:
		case !ok:
			falling++
		case w.increase > 0:
			rising++
		}
	}
	const risesPerReset = 8
	return rising > risesPerReset*falling
}

// summarize returns a summary for each window.
func summarize(windows []window, isCounter bool) []downsample.Summary {
	summaries := make([]downsample.Summary, len(windows))
	usualCount := medianCount(windows)
	var previous float64 // The value from which the increase of a window counts.
	for i, w := range windows {
		if w.first != nil {
			previous = w.first.F
		}
		s := downsample.Summary{Count: w.count, Sum: w.sum, Min: w.min, Max: w.max, Last: w.mean()}
		s.FirstTime, s.LastTime = w.times(usualCount)
		if isCounter {
			s.Last = lastOfCounter(windows, i, previous)
		}

		// A reader adds up First-previous, Last-First and Correction. That must be the increase.
		s.First = w.min
		onlyRises := previous <= w.min && s.Last == w.max && math.Abs(w.max-previous-w.increase) <= w.slack
		if !onlyRises {
			s.First = w.estimateFirst(previous)
			s.Correction = w.increase - (s.Last - previous)
		}
		if s.Correction != 0 {
			s.Resets = 1
		}
		summaries[i] = s
		previous = s.Last
	}
	return summaries
}

func (w *window) mean() float64 {
	return min(max(w.sum/w.count, w.min), w.max) // The sum may be rounded.
}

// lastOfCounter returns the last value of windows[i], whose increase counts from previous.
func lastOfCounter(windows []window, i int, previous float64) float64 {
	w := windows[i]
	if w.last != nil {
		return w.last.F
	}
	if i+1 < len(windows) && windows[i+1].first == nil {
		switch before, ok := rises(windows, i+1); {
		case ok && before < w.max-windows[i+1].slack:
			return before
		case ok:
			return w.max // It is free of rounding errors.
		}
	}
	if _, ok := rises(windows, i); ok {
		return w.max
	}
	// Assume one reset. The counter first rose to its maximum, and the remaining increase has started from zero.
	afterReset := w.increase - max(0, w.max-previous)
	if afterReset >= w.min && afterReset <= w.max {
		return afterReset
	}
	return w.mean()
}

// estimateFirst returns a first value that is no less than previous, so that readers see no reset before it.
func (w *window) estimateFirst(previous float64) float64 {
	if w.first != nil {
		return w.first.F
	}
	step := w.increase / w.count
	// The previous day may have come from another HA replica, whose last value is a little higher.
	if startsDay := block.UTCDays.Day(w.start).From == w.start; startsDay {
		step = min(max(step, w.max-previous), w.increase)
	}
	return previous + step
}

// times estimates the times of the first and the last sample. usualCount is the count of a full window.
func (w *window) times(usualCount float64) (first, last int64) {
	s := w.grid
	if s == nil {
		s = w.spread(usualCount)
	}
	// Varve's intervals are left-open, and two samples need two timestamps.
	last = min(max(s.last, w.start+2), w.start+w.width-1)
	if w.count == 1 {
		return last, last
	}
	return min(max(s.first, w.start+1), last-1), last
}

// spread takes the samples to reach up to the end of the window, unless the series is known to start or end within it.
func (w *window) spread(usualCount float64) *span {
	pace := int64(float64(w.width) / max(w.count, usualCount))
	end := w.start + w.width - 1
	s := &span{first: end - (w.width - pace), last: end}
	if w.last != nil && w.last.T < end-pace {
		s.last = w.last.T
	}
	if w.first != nil {
		s.first = max(s.first, w.first.T)
	}
	return s
}

func medianCount(windows []window) float64 {
	if len(windows) == 0 {
		return 0
	}
	counts := make([]float64, len(windows))
	for i, w := range windows {
		counts[i] = w.count
	}
	slices.Sort(counts)
	return counts[len(counts)/2]
}
