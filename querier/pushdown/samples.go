package leaves

import (
	"slices"

	"github.com/prometheus/prometheus/promql"

	levels "github.com/varvedb/varve/blocks/downsample"
)

// samples are those of one series.
type samples struct {
	levels.Samples
	points []promql.FPoint // the same, for functions of the engine; made when they are needed
}

// reset drops all samples, and makes room for the values of so many new ones.
func (s *samples) reset(n int) {
	s.Times, s.Values, s.points = s.Times[:0], slices.Grow(s.Values[:0], n), s.points[:0]
}

// floats returns the samples as the engine has them.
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

// after returns the index of the first sample after a time, which is from or a later one. It looks first where it would
// be if samples come in the same distance as the last time.
func (s *samples) after(t int64, from, guess int) int {
	if n := len(s.Times); guess > from && guess <= n && s.Times[guess-1] <= t && (guess == n || s.Times[guess] > t) {
		return guess
	}
	step, low, high := 1, from, from // times before low are not after t
	for high < len(s.Times) && s.Times[high] <= t {
		low = high + 1
		high += step
		step *= 2
	}
	i, _ := slices.BinarySearch(s.Times[low:min(high, len(s.Times))], t+1)
	return low + i
}
