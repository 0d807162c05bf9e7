package downsample

import "math"

// Summary describes consecutive samples of a series. A reader sets only the fields that its function needs.
type Summary struct {
	Count               float64
	Sum, Min, Max       float64
	First, Last         float64
	FirstTime, LastTime int64   // Unix milliseconds.
	Correction          float64 // The sum of the values that precede a counter reset.
	Resets, Changes     float64
}

// SampleSummary describes a single sample.
func SampleSummary(t int64, v float64) *Summary {
	return &Summary{Count: 1, Sum: v, Min: v, Max: v, First: v, Last: v, FirstTime: t, LastTime: t}
}

// Merge appends the later samples that o describes.
func (s *Summary) Merge(o *Summary) {
	if s.Count == 0 {
		*s = *o
		return
	}
	if o.Count == 0 {
		return
	}
	if isReset := o.First < s.Last; isReset {
		s.Correction += s.Last
		s.Resets++
	}
	if IsChange(s.Last, o.First) {
		s.Changes++
	}
	s.Correction += o.Correction
	s.Resets += o.Resets
	s.Changes += o.Changes
	s.Count += o.Count
	s.Sum += o.Sum
	s.Last, s.LastTime = o.Last, o.LastTime
	if o.Min < s.Min || math.IsNaN(s.Min) {
		s.Min = o.Min
	}
	if o.Max > s.Max || math.IsNaN(s.Max) {
		s.Max = o.Max
	}
}

// IsChange reports whether two values differ. Unlike !=, it considers NaN equal to NaN.
func IsChange(a, b float64) bool { return b != a && (!math.IsNaN(a) || !math.IsNaN(b)) }

// Huge is the magnitude from which the order of summation can decide an overflow.
const Huge = 1e290

// IsHuge reports whether v is finite, and its magnitude at least Huge.
func IsHuge(v float64) bool { return math.Abs(v) >= Huge && !math.IsInf(v, 0) }
