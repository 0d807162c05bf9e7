package pushdown

import (
	"slices"

	"github.com/prometheus/prometheus/promql"

	"github.com/varvedb/varve/blocks/downsample"
)

// samples buffers the raw samples of one series.
type samples struct {
	downsample.Samples
	points []promql.FPoint // built on demand by floats
}

// reset clears the buffer and reserves space for n values.
func (s *samples) reset(n int) {
	s.Times, s.Values, s.points = s.Times[:0], slices.Grow(s.Values[:0], n), s.points[:0]
}

// floats returns the samples in the engine's representation.
func (s *samples) floats() []promql.FPoint {
	if len(s.points) != len(s.Values) {
		s.points = slices.Grow(s.points[:0], len(s.Values))[:len(s.Values)]
		for i := range s.points {
			s.points[i].F = s.At(i)
		}
		for i, t := range s.Times {
			s.points[i].T = t
		}
	}
	return s.points
}

// after returns the first index at or after from whose timestamp exceeds t. It tries guess first, which is right for
// regularly spaced samples, and then a galloping search.
func (s *samples) after(t int64, from, guess int) int {
	if n := len(s.Times); guess > from && guess <= n && s.Times[guess-1] <= t && (guess == n || s.Times[guess] > t) {
		return guess
	}
	step, low, high := 1, from, from // Times[:low] <= t
	for high < len(s.Times) && s.Times[high] <= t {
		low = high + 1
		high += step
		step *= 2
	}
	i, _ := slices.BinarySearch(s.Times[low:min(high, len(s.Times))], t+1)
	return low + i
}
