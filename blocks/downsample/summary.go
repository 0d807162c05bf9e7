package downsample

import (
	"math"

	"github.com/varvedb/varve/blocks/encoding"
)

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

// FromSummaries returns the aggregates with the given summaries. Each must have samples, and lie in a later interval of
// the given width than the one before.
func FromSummaries(summaries []Summary, width int64) *Aggregates {
	a := &Aggregates{}
	put := func(c encoding.Column, v int64) { a.Columns[c] = append(a.Columns[c], v) }
	putFloat := func(c encoding.Column, v float64) { put(c, int64(math.Float64bits(v))) }
	for _, s := range summaries {
		put(encoding.Time, IntervalEnd(s.LastTime, width))
		put(encoding.Count, int64(s.Count))
		putFloat(encoding.Sum, s.Sum)
		putFloat(encoding.Min, s.Min)
		putFloat(encoding.Max, s.Max)
		putFloat(encoding.First, s.First)
		put(encoding.FirstTime, s.FirstTime)
		putFloat(encoding.Last, s.Last)
		put(encoding.LastTime, s.LastTime)
		putFloat(encoding.ResetCorrection, s.Correction)
		put(encoding.Resets, int64(s.Resets))
		put(encoding.Changes, int64(s.Changes))
		put(encoding.Stale, 0)
	}

	// All columns share one scale, so they become decimals together or not at all.
	values := Samples{Scale: encoding.FloatScale}
	for c, column := range a.Columns {
		if encoding.Column(c).IsScaled() {
			values.Values = append(values.Values, column...)
		}
	}
	values.TryDecimals()
	a.Scale = values.Scale
	for c, column := range a.Columns {
		if encoding.Column(c).IsScaled() {
			values.Values = values.Values[copy(column, values.Values):]
		}
	}
	return a
}
