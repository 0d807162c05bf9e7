package levels

import (
	"math"
	"slices"

	"github.com/prometheus/prometheus/model/value"

	columns "github.com/varvedb/varve/blocks/encoding"
)

// Samples are those of one series, by time. Their values stay decimals as long as these have one scale: they are
// integers, which are exact and fast to add up and to compare.
type Samples struct {
	Times  []int64 // Unix ms; none if nobody looks at them
	Values []int64 // see columns.Float; stale markers are Marker among decimals
	Scale  int
}

// Marker is a stale marker among decimals.
const Marker = math.MinInt64

// At returns a value.
func (s *Samples) At(i int) float64 { return columns.Float(s.Values[i], s.Scale) }

func (s *Samples) add(t, v int64) { s.Times, s.Values = append(s.Times, t), append(s.Values, v) }

// Join makes samples from begin on, which were appended with values of a scale, like those before.
func (s *Samples) Join(begin, scale int) {
	if begin == len(s.Values) {
		return
	}
	if begin == 0 {
		s.Scale = scale
		return
	}
	switch { // a few may not have been in a column of decimals
	case scale == columns.Floats && s.Scale != scale && toDecimals(s.Values[begin:], s.Scale):
		scale = s.Scale
	case s.Scale == columns.Floats && s.Scale != scale && toDecimals(s.Values[:begin], scale):
		s.Scale = scale
	}
	if scale != s.Scale {
		ToFloats(s.Values[begin:], scale)
		ToFloats(s.Values[:begin], s.Scale)
		s.Scale = columns.Floats
	}
	if len(s.Times) == 0 || s.Times[begin-1] < s.Times[begin] {
		return
	}
	// Two files have a part each.
	first, _ := slices.BinarySearch(s.Times[:begin], s.Times[begin])
	times, values := slices.Clone(s.Times[first:]), slices.Clone(s.Values[first:])
	old, more := 0, begin-first
	for i := first; i < len(s.Times); i++ {
		from := &old
		if old == begin-first || more < len(times) && times[more] < times[old] {
			from = &more
		}
		s.Times[i], s.Values[i] = times[*from], values[*from]
		*from++
	}
}

// IsMarker tells whether a value of a scale is a stale marker.
func IsMarker(v int64, scale int) bool {
	if scale == columns.Floats {
		return uint64(v) == value.StaleNaN
	}
	return v == Marker
}

// ToFloats makes values of a scale bits of floats.
func ToFloats(values []int64, scale int) {
	if scale == columns.Floats {
		return
	}
	for i, d := range values {
		if values[i] = int64(math.Float64bits(columns.FromDecimal(d, scale))); d == Marker {
			values[i] = int64(value.StaleNaN)
		}
	}
}

// toDecimals makes bits of floats decimals of a scale. It returns false, and leaves them as they are, if one is none.
func toDecimals(values []int64, scale int) bool {
	for i, v := range values {
		d, ok := columns.ToDecimal(columns.Float(v, columns.Floats), scale)
		if uint64(v) == value.StaleNaN {
			d, ok = Marker, true
		}
		if !ok {
			ToFloats(values[:i], scale)
			return false
		}
		values[i] = d
	}
	return true
}

// Decimals tells whether the values are decimals, after it has tried to make them so.
func (s *Samples) Decimals() bool {
	for scale := 0; s.Scale == columns.Floats && scale <= columns.MaxScale; scale++ {
		if toDecimals(s.Values, scale) {
			s.Scale = scale
		}
	}
	return s.Scale != columns.Floats
}

// DropMarkers drops the stale markers among samples from begin on, whose values have a scale.
func (s *Samples) DropMarkers(begin, scale int) {
	n := begin
	for i := begin; i < len(s.Values); i++ {
		if IsMarker(s.Values[i], scale) {
			continue
		}
		if s.Values[n] = s.Values[i]; len(s.Times) > 0 {
			s.Times[n] = s.Times[i]
		}
		n++
	}
	s.Times, s.Values = s.Times[:min(n, len(s.Times))], s.Values[:n]
}
