package samples

import (
	"iter"
	"math"
)

// Spans is a periodic set of timestamps: [Origin+k*Period, Origin+k*Period+Length) for all k >= 0, in ms. The zero
// value contains every timestamp. A query whose ranges are shorter than its step needs only such a set of samples.
type Spans struct{ Origin, Period, Length int64 }

// NoSpans returns a set that contains no timestamp of a sample.
//
// The zero value already means all timestamps, so this set starts at the end of time instead.
func NoSpans() Spans { return Spans{Origin: math.MaxInt64 - 1, Period: 1, Length: 1} }

// Next returns the first timestamp at or after t in the set, and the last one in the same span.
func (s Spans) Next(t int64) (first, last int64) {
	if s.Period == 0 {
		return t, math.MaxInt64
	}
	t = max(t, s.Origin)
	start := t - (t-s.Origin)%s.Period
	if t >= start+s.Length {
		start += s.Period
	}
	return max(t, start), start + s.Length - 1
}

// Previous returns the last timestamp at or before t in the set, or one before Origin if there is none.
func (s Spans) Previous(t int64) int64 {
	if s.Period == 0 || t < s.Origin {
		return t
	}
	return t - max(0, (t-s.Origin)%s.Period-(s.Length-1))
}

// Overlaps reports whether the set has a timestamp in [mint, maxt].
func (s Spans) Overlaps(mint, maxt int64) bool {
	first, _ := s.Next(mint)
	return first <= maxt
}

// Within yields the closed intervals that the set has in common with [mint, maxt].
func (s Spans) Within(mint, maxt int64) iter.Seq2[int64, int64] {
	return func(yield func(first, last int64) bool) {
		first, last := s.Next(mint)
		for first <= maxt {
			if !yield(first, min(last, maxt)) || last >= maxt {
				return
			}
			first, last = s.Next(last + 1)
		}
	}
}

// IfApartBy returns s if its spans are at least distance ms apart, and otherwise the set of all timestamps.
//
// Each span takes a read of its own, so skipping a short gap costs more than it saves.
func (s Spans) IfApartBy(distance int64) Spans {
	if s.Period-s.Length < distance {
		return Spans{}
	}
	return s
}
