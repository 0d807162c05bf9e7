package head

import (
	"math"

	"github.com/varvedb/varve/blocks/source"
)

// hourMillis is the width of the aligned ranges for which a series has checksums. HA deduplication reads whole hours.
const hourMillis = 60 * 60 * 1000

// hourSums holds checksums of a series' samples in the head: first for the hour of Series.pace.Last, and then for the
// hour before. Each checksum is a sum of hashes, so it does not depend on the order in which the samples have arrived.
// The checksums are not stored, because unknownSum is always a safe answer.
//
// INVARIANT: Unless a sum is unknown, it covers exactly the samples of its hour that the head has.
type hourSums [2]uint64

// unknownSum is odd, and all hashes are even.
const unknownSum = 1

// hourOf returns the number of the hour that contains t (Unix ms).
func hourOf(t int64) int64 {
	if t < 0 {
		return (t+1)/hourMillis - 1
	}
	return t / hourMillis
}

// add notes a new sample of a series whose newest sample so far is at last.
func (s *hourSums) add(sample *Sample, last int64) {
	age := hourOf(last) - hourOf(sample.T)
	switch {
	case age >= int64(len(s)):
		return
	case age == -1: // It starts the next hour.
		*s = hourSums{0, s[0]}
	case age < -1: // It follows an empty hour.
		*s = hourSums{}
	}
	sum := &s[max(age, 0)]
	// What a histogram's chunk says about counter resets depends on the order of arrival.
	if *sum == unknownSum || sample.H != nil || sample.FH != nil {
		*sum = unknownSum
		return
	}
	hash := source.Mix(source.Mix(0, uint64(sample.T)), math.Float64bits(sample.V))
	if sample.ST != 0 {
		hash = source.Mix(hash, uint64(sample.ST))
	}
	*sum += hash << 1
}

// forgetSums notes that the head may have lost or gained samples up to t (Unix ms). The caller must hold s.mu.
func (s *Series) forgetSums(t int64) {
	for age := range s.sums {
		if hourOf(s.pace.Last)-int64(age) <= hourOf(t) {
			s.sums[age] = unknownSum
		}
	}
}

// Checksum returns a checksum of the series' samples in the head, in all hours that overlap a time range. It is known
// only for floats in the series' last two hours, and not for an hour that has been cut or restored from a checkpoint.
func (s *Series) Checksum(r Range) (checksum uint64, known bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.pace.Last < r.Min { // If a view has selected the series, a cut has taken those samples since.
		return 0, false
	}
	newest := hourOf(s.pace.Last)
	for hour := hourOf(r.Min); hour <= min(newest, hourOf(r.Max)); hour++ {
		age := newest - hour
		if age >= int64(len(s.sums)) || s.sums[age] == unknownSum {
			return 0, false
		}
		checksum += s.sums[age]
	}
	return checksum, true
}
