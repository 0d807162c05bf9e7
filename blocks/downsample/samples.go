package downsample

import (
	"math"
	"slices"

	"github.com/prometheus/prometheus/model/value"

	"github.com/varvedb/varve/blocks/encoding"
)

// Samples holds the time-ordered float samples of one series. Values are kept as scaled integers (decimals) as long as
// they share a scale, because integer arithmetic is exact and fast.
type Samples struct {
	Times  []int64 // Unix milliseconds. May be empty if timestamps are not needed.
	Values []int64 // Each is the value times 10^Scale or StaleMarker; float64 bits if Scale is encoding.FloatScale.
	Scale  int
}

// StaleMarker represents a stale marker among decimal values.
const StaleMarker = math.MinInt64

// At returns value i as a float.
func (s *Samples) At(i int) float64 { return encoding.Float(s.Values[i], s.Scale) }

func (s *Samples) add(t, v int64) {
	s.Times = append(s.Times, t)
	s.Values = append(s.Values, v)
}

// MergeTail merges the samples from index start on, which were appended in the given scale, with the earlier ones.
// Afterward all samples share s.Scale and are sorted by time.
// Each of the two parts must already be sorted. Samples with equal timestamps are all kept.
func (s *Samples) MergeTail(start, scale int) {
	if start == len(s.Values) {
		return
	}
	if start == 0 {
		s.Scale = scale
		return
	}
	switch { // Values from a float file, such as stale markers, may still fit the decimal scale.
	case scale == encoding.FloatScale && s.Scale != scale && toDecimals(s.Values[start:], s.Scale):
		scale = s.Scale
	case s.Scale == encoding.FloatScale && s.Scale != scale && toDecimals(s.Values[:start], scale):
		s.Scale = scale
	}
	if scale != s.Scale {
		ToFloats(s.Values[start:], scale)
		ToFloats(s.Values[:start], s.Scale)
		s.Scale = encoding.FloatScale
	}

	if len(s.Times) == 0 || s.Times[start-1] < s.Times[start] {
		return
	}
	// The old and new samples overlap in time, so merge them.
	first, _ := slices.BinarySearch(s.Times[:start], s.Times[start])
	times := slices.Clone(s.Times[first:])
	values := slices.Clone(s.Values[first:])
	headEnd := start - first
	head, tail := 0, headEnd
	for i := first; i < len(s.Times); i++ {
		if head == headEnd || (tail < len(times) && times[tail] < times[head]) {
			s.Times[i], s.Values[i] = times[tail], values[tail]
			tail++
		} else {
			s.Times[i], s.Values[i] = times[head], values[head]
			head++
		}
	}
}

// IsStale reports whether v, encoded in the given scale, is a stale marker.
func IsStale(v int64, scale int) bool {
	if scale == encoding.FloatScale {
		return uint64(v) == value.StaleNaN
	}
	return v == StaleMarker
}

// ToFloats converts values in place from the given scale to float64 bits.
func ToFloats(values []int64, scale int) {
	if scale == encoding.FloatScale {
		return
	}
	for i, d := range values {
		values[i] = int64(math.Float64bits(encoding.FromDecimal(d, scale)))
		if d == StaleMarker {
			values[i] = int64(value.StaleNaN)
		}
	}
}

// toDecimals converts float64 bits to decimals in place. If any value does not fit, it leaves the slice unchanged and
// returns false.
func toDecimals(values []int64, scale int) bool { return convertDecimals(values, scale) == len(values) }

// convertDecimals is like toDecimals, but returns the number of values before the first that does not fit.
func convertDecimals(values []int64, scale int) int {
	for i, v := range values {
		// Fast path for the most common values, the integers in [0, 2^53).
		// Comparing the bits after a round trip also rules out -0, which a decimal cannot represent.
		integer := int64(math.Float64frombits(uint64(v)))
		if scale == 0 && integer>>53 == 0 && math.Float64bits(float64(integer)) == uint64(v) {
			values[i] = integer
			continue
		}
		if uint64(v) == value.StaleNaN {
			values[i] = StaleMarker
			continue
		}
		d, ok := encoding.ToDecimal(encoding.Float(v, encoding.FloatScale), scale)
		if !ok {
			ToFloats(values[:i], scale) // Undo the conversion so far.
			return i
		}
		values[i] = d
	}
	return len(values)
}

// TryDecimals converts the values to decimals if that is lossless, and reports whether they are now decimals.
func (s *Samples) TryDecimals() bool {
	if s.Scale != encoding.FloatScale {
		return true
	}
	misfit := 0. // the value that ruled out the last scale, and most likely rules out the next
	for scale := range encoding.MaxScale + 1 {
		if _, ok := encoding.ToDecimal(misfit, scale); !ok {
			continue
		}
		n := convertDecimals(s.Values, scale)
		if n == len(s.Values) {
			s.Scale = scale
			return true
		}
		misfit = s.At(n)
	}
	return false
}

// DropStale removes stale markers from the samples from index start on, which are encoded in the given scale.
func (s *Samples) DropStale(start, scale int) {
	n := start
	for n < len(s.Values) && !IsStale(s.Values[n], scale) {
		n++
	}
	for i := n; i < len(s.Values); i++ {
		if IsStale(s.Values[i], scale) {
			continue
		}
		s.Values[n] = s.Values[i]
		if len(s.Times) > 0 {
			s.Times[n] = s.Times[i]
		}
		n++
	}
	s.Times = s.Times[:min(n, len(s.Times))]
	s.Values = s.Values[:n]
}
