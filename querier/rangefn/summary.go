package rangefn

import "github.com/varvedb/varve/blocks/downsample"

// Range is the time (Start, End] that a summary covers, in Unix ms.
type Range struct {
	Start, End int64
	Requested  int64 // The length in the query, in ms. It is less than End-Start if the range has been widened.
}

// SummaryFunc computes a range function from the summary of a range that has samples. It returns false if there is no
// result.
type SummaryFunc func(s *downsample.Summary, r Range) (float64, bool)

// Apply computes the results of several series in the same range, and returns their number. It stores the results at
// the start of values, and moves the rows of their series to the start of rows.
func (f SummaryFunc) Apply(values []float64, rows []uint32, summaries []downsample.Summary, r Range) (n int) {
	for i := range summaries {
		if v, ok := f(&summaries[i], r); ok {
			values[n], rows[n] = v, rows[i]
			n++
		}
	}
	return n
}

// OfSummary returns the implementation of a range function that has plan.Traits.Columns, or nil for any other name. All
// its ranges must have the same Requested length. It is not safe for concurrent use.
func OfSummary(name string) SummaryFunc {
	switch name {
	case "delta":
		return extrapolated(false, false)
	case "increase":
		return extrapolated(true, false)
	case "rate":
		return extrapolated(true, true)
	}
	return summaryFuncs[name]
}

var summaryFuncs = map[string]SummaryFunc{
	"avg_over_time":     func(s *downsample.Summary, _ Range) (float64, bool) { return s.Sum / s.Count, true },
	"changes":           func(s *downsample.Summary, _ Range) (float64, bool) { return s.Changes, true },
	"count_over_time":   func(s *downsample.Summary, _ Range) (float64, bool) { return s.Count, true },
	"first_over_time":   func(s *downsample.Summary, _ Range) (float64, bool) { return s.First, true },
	"last_over_time":    func(s *downsample.Summary, _ Range) (float64, bool) { return s.Last, true },
	"max_over_time":     func(s *downsample.Summary, _ Range) (float64, bool) { return s.Max, true },
	"min_over_time":     func(s *downsample.Summary, _ Range) (float64, bool) { return s.Min, true },
	"present_over_time": func(*downsample.Summary, Range) (float64, bool) { return 1, true },
	"resets":            func(s *downsample.Summary, _ Range) (float64, bool) { return s.Resets, true },
	"sum_over_time":     func(s *downsample.Summary, _ Range) (float64, bool) { return s.Sum, true },

	"ts_of_first_over_time": func(s *downsample.Summary, _ Range) (float64, bool) { return inSeconds(s.FirstTime), true },
	"ts_of_last_over_time":  func(s *downsample.Summary, _ Range) (float64, bool) { return inSeconds(s.LastTime), true },
}

func inSeconds(ms int64) float64 { return float64(ms) / 1000 }

// extrapolated returns a function for the delta, or the increase of a counter, extrapolated to the range.
func extrapolated(counter, perSecond bool) SummaryFunc {
	// The GPUs of a node are scraped together, so a series often has the factor of the previous one.
	var cachedShape rangeShape
	var cachedFactor float64
	factor := func(s *downsample.Summary, r Range, delta float64, stopsAtZero bool) float64 {
		f := ExtrapolationFactor(delta, s.First, s.FirstTime, s.LastTime, s.Count, r.Start, r.End, stopsAtZero)
		if perSecond {
			f /= float64(r.Requested) / 1000
		}
		return f
	}
	return func(s *downsample.Summary, r Range) (float64, bool) {
		if s.Count < 2 {
			return 0, false
		}
		delta := s.Last - s.First
		if counter {
			delta += s.Correction
		}

		if counter && mayReachZero(delta, s.First, s.Count) {
			return delta * factor(s, r, delta, true), true
		}
		shape := rangeShape{
			toStart: s.FirstTime - r.Start, toEnd: r.End - s.LastTime, sampled: s.LastTime - s.FirstTime,
			samples: int(s.Count),
		}
		if shape != cachedShape {
			cachedShape = shape
			cachedFactor = factor(s, r, delta, false)
		}
		return delta * cachedFactor, true
	}
}
