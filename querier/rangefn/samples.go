package rangefn

import (
	"math"
	"slices"

	"github.com/prometheus/prometheus/promql"

	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/querier/plan"
	"github.com/varvedb/varve/querier/stream"
)

// Samples buffers the raw samples of one series.
type Samples struct {
	downsample.Samples
	points []promql.FPoint // built on demand by floats
}

// Reset clears the buffer and reserves space for n values.
func (s *Samples) Reset(n int) {
	s.Times = s.Times[:0]
	s.Values = slices.Grow(s.Values[:0], n)
	s.points = s.points[:0]
}

// floats returns the samples in the engine's representation.
func (s *Samples) floats() []promql.FPoint {
	if len(s.points) != len(s.Values) {
		s.points = resized(s.points, len(s.Values))
		for i := range s.points {
			s.points[i].F = s.At(i)
		}
		// Times may be empty for a function that ignores timestamps, which are then arbitrary.
		for i, t := range s.Times {
			s.points[i].T = t
		}
	}
	return s.points
}

// resized returns a slice of n arbitrary elements that reuses the memory of buf.
func resized[T any](buf []T, n int) []T { return slices.Grow(buf[:0], n)[:n] }

// after returns the first index whose timestamp exceeds t, which must not be less than from. The search starts at guess
// or guess-1, unless that would skip the result. With regular scrapes, it then takes constant time. guess may be out of
// bounds.
func after(times []int64, t int64, from, guess int) int {
	if uint(guess-1) < uint(len(times)) && times[guess-1] <= t {
		from = guess
	} else if uint(guess-2) < uint(len(times)) && times[guess-2] <= t {
		from = guess - 1
	}
	for from < len(times) && times[from] <= t {
		from++
	}
	return from
}

// SetPoints replaces the samples with the results of a subquery.
func (s *Samples) SetPoints(steps plan.Steps, points []stream.Point) {
	s.Reset(len(points))
	s.Times = slices.Grow(s.Times, len(points))[:len(points)]
	s.Values = s.Values[:len(points)]
	s.Scale = encoding.FloatScale
	for i, p := range points {
		s.Times[i] = steps.At(p.Step)
		s.Values[i] = int64(math.Float64bits(p.V))
	}
}
