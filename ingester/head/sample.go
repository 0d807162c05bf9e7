package head

import (
	"fmt"
	"math"
	"strconv"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/tsdb/chunkenc"

	"github.com/varvedb/varve/pkg/series"
)

// Sample is a native histogram if H or FH is set, and otherwise the float V. Timestamps are in Unix ms. ST is the start
// timestamp, or 0 if it is unknown.
type Sample struct {
	ST, T int64
	V     float64
	H     *histogram.Histogram
	FH    *histogram.FloatHistogram
}

// sampleAt returns the current sample of an iterator, which has the given type.
func sampleAt(it chunkenc.Iterator, typ chunkenc.ValueType) Sample {
	s := Sample{ST: it.AtST()}
	switch typ {
	case chunkenc.ValHistogram:
		s.T, s.H = it.AtHistogram(nil)
	case chunkenc.ValFloatHistogram:
		s.T, s.FH = it.AtFloatHistogram(nil)
	default:
		s.T, s.V = it.At()
	}
	return s
}

// IsStale reports whether s is a stale marker.
func (s *Sample) IsStale() bool { return series.IsStale(s.V, s.H, s.FH) }

// String formats the value for error messages.
func (s *Sample) String() string {
	switch {
	case s.H != nil:
		return fmt.Sprintf("histogram(count %d, sum %v)", s.H.Count, s.H.Sum)
	case s.FH != nil:
		return fmt.Sprintf("histogram(count %v, sum %v)", s.FH.Count, s.FH.Sum)
	default:
		return strconv.FormatFloat(s.V, 'g', -1, 64)
	}
}

func (s *Sample) valueType() chunkenc.ValueType {
	switch {
	case s.H != nil:
		return chunkenc.ValHistogram
	case s.FH != nil:
		return chunkenc.ValFloatHistogram
	default:
		return chunkenc.ValFloat
	}
}

// sameValue reports whether one sample is a resend of the other. Floats are compared bitwise, so NaN equals itself and
// 0 differs from -0. Empty buckets do not count, because a chunk adds the buckets of neighboring samples.
func (s *Sample) sameValue(o *Sample) bool {
	switch {
	case s.IsStale() && o.IsStale(): // A stale marker can be a float or a histogram.
		return true
	case s.valueType() != o.valueType():
		return false
	case s.H != nil:
		return s.H.Copy().Compact(0).Equals(o.H.Copy().Compact(0))
	case s.FH != nil:
		return s.FH.Copy().Compact(0).Equals(o.FH.Copy().Compact(0))
	default:
		return math.Float64bits(s.V) == math.Float64bits(o.V)
	}
}

// clone returns a copy that shares no memory with s.
func (s *Sample) clone() Sample {
	c := *s
	if s.H != nil {
		c.H = s.H.Copy()
	}
	if s.FH != nil {
		c.FH = s.FH.Copy()
	}
	return c
}

// Size approximates the memory of s in bytes.
func (s *Sample) Size() int {
	const (
		sampleBytes    = 40
		histogramBytes = 168
	)
	switch {
	case s.H != nil:
		spans := len(s.H.PositiveSpans) + len(s.H.NegativeSpans)
		buckets := len(s.H.PositiveBuckets) + len(s.H.NegativeBuckets)
		return sampleBytes + histogramBytes + 8*(spans+buckets+len(s.H.CustomValues))
	case s.FH != nil:
		return sampleBytes + s.FH.Size()
	default:
		return sampleBytes
	}
}
