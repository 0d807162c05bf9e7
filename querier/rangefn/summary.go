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

// OfSummary returns the implementation of a range function of plan.AggregateColumns, or nil for any other name.
func OfSummary(name string) SummaryFunc { return summaryFuncs[name] }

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
	"delta":             func(s *downsample.Summary, r Range) (float64, bool) { return extrapolate(s, r, false) },
	"increase":          func(s *downsample.Summary, r Range) (float64, bool) { return extrapolate(s, r, true) },
	"rate": func(s *downsample.Summary, r Range) (float64, bool) {
		v, ok := extrapolate(s, r, true)
		return v / (float64(r.Requested) / 1000), ok
	},
}

// extrapolate returns the delta, or the counter increase, extrapolated to the range.
func extrapolate(s *downsample.Summary, r Range, counter bool) (float64, bool) {
	if s.Count < 2 {
		return 0, false
	}
	delta := s.Last - s.First
	if counter {
		delta += s.Correction
	}
	return delta * ExtrapolationFactor(delta, s.First, s.FirstTime, s.LastTime, s.Count, r.Start, r.End, counter), true
}
