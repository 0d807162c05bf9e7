package rangefn

import (
	"slices"
)

// minSortedOverlap is the number of steps per range from which keeping the range sorted is faster than a selection at
// each step.
const minSortedOverlap = 12

// sortedRange keeps the keys of a sliding range sorted.
type sortedRange struct {
	sorted   []int64 // keys [from, to)
	from, to int

	spare, leaving, entering []int64
}

// slide returns keys[low:high] in sorted order. Neither bound may decrease between calls.
// Setting r.to to 0 starts a new series. Keys are integers that sort like the values; see fastPath.
func (r *sortedRange) slide(keys []int64, low, high int) []int64 {
	if low >= r.to {
		r.sorted = r.sorted[:0]
		r.from, r.to = low, low
	}
	r.leaving = append(r.leaving[:0], keys[r.from:low]...)
	r.entering = append(r.entering[:0], keys[r.to:high]...)
	r.from, r.to = low, high
	slices.Sort(r.leaving)
	slices.Sort(r.entering)

	// Apply the changes in ascending order, and copy the unchanged keys between them in bulk.
	rest := r.sorted
	merged := r.spare[:0]
	leaving, entering := r.leaving, r.entering
	for len(leaving)+len(entering) > 0 {
		switch {
		case len(leaving) == 0 || (len(entering) > 0 && entering[0] < leaving[0]):
			i := lowerBound(rest, entering[0])
			merged = append(merged, rest[:i]...)
			merged = append(merged, entering[0])
			rest = rest[i:]
			entering = entering[1:]
		case len(entering) == 0 || leaving[0] < entering[0]:
			i := lowerBound(rest, leaving[0])
			merged = append(merged, rest[:i]...)
			rest = rest[i+1:]
			leaving = leaving[1:]
		default: // The same key leaves and enters.
			leaving = leaving[1:]
			entering = entering[1:]
		}
	}
	r.spare = r.sorted
	r.sorted = append(merged, rest...)
	return r.sorted
}

// lowerBound is slices.BinarySearch without branches, which would be mispredicted half of the time.
func lowerBound(sorted []int64, key int64) int {
	i := 0
	for n := len(sorted); n > 0; n /= 2 {
		mask := -BoolToInt(sorted[i+n/2] < key) // All ones if the key is in the upper half.
		i += (n - n/2) & mask
	}
	return i
}

// sortedQuantile returns the q-quantile of sorted keys with linear interpolation, for 0 <= q <= 1.
func sortedQuantile(q float64, keys []int64, scale int) float64 {
	rank := q * float64(len(keys)-1)
	below := int(rank)
	value := keyValue(keys[below], scale)
	frac := rank - float64(below)
	if frac == 0 {
		return value
	}
	return value*(1-frac) + keyValue(keys[below+1], scale)*frac
}
