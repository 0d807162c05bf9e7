package rangefn

import (
	"math"
	"math/bits"
	"slices"
	"time"
	"unsafe"

	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/querier/plan"
)

// fastPath implements common range functions more efficiently than the engine, mostly on scaled integers.
//
// Each load method prepares for one series, and returns a function that is then called for its ranges in time order. A
// range is the samples with the indexes [low, high). Neither bound ever decreases, so the function can slide: it keeps
// the state of the previous range, and looks only at the samples that enter or leave. Functions that compare values
// work on keys, which are integers that sort like the values, whether those are decimals or floats.
// Samples.Values holds decimals as integers with Scale decimal places, or float bits if Scale is encoding.FloatScale. A
// load method discards the sliding state of the previous series by setting its position (mid or to) to 0.
type fastPath struct {
	*Samples

	total     int64 // sum of samples [from, to)
	magnitude int64 // bitwise OR of the summed magnitudes, to detect overflow
	from, to  int

	floatSum floatSum
	moments  slidingMoments
	sorted   sortedRange
	counts   []int // see countTransitions

	// The state of rate, increase and delta.
	resets   []int // indexes of counter resets
	resetPos int   // first reset that is not before the range
	shape    rangeShape
	factor   float64 // extrapolates a delta over shape, unless the counter is close to zero

	keys     []int64 // per-sample integers that sort like the values
	keyBuf   []int64 // backs keys for float samples
	scratch  []int64
	extremes slidingExtremes

	hasNaNOrNegativeZero bool // set by buildKeys
	found                int  // see contains
}

// load starts a new series and returns its implementation, or nil if there is none. reference is Prometheus'
// implementation, for single steps that a fast path cannot evaluate accurately.
func (f *fastPath) load(w *plan.Window, s *Samples, reference rangeFunc) rangeFunc {
	f.Samples = s
	f.found = 0
	switch w.Func {
	case "count_over_time":
		return func(low, high int, _ int64) (float64, bool) { return float64(high - low), true }
	case "present_over_time":
		return func(int, int, int64) (float64, bool) { return 1, true }
	case "first_over_time":
		return func(low, _ int, _ int64) (float64, bool) { return s.At(low), true }
	case "last_over_time":
		return func(_, high int, _ int64) (float64, bool) { return s.At(high - 1), true }
	case "quantile_over_time":
		return f.loadQuantile(w, reference)
	case "max_over_time":
		return f.loadExtreme(w, 1)
	case "min_over_time":
		return f.loadExtreme(w, -1)
	case "sum_over_time", "avg_over_time":
		return f.loadSum(w.Func == "avg_over_time", reference)
	case "stddev_over_time", "stdvar_over_time":
		return f.loadVariance(w, reference)
	case "deriv", "predict_linear":
		return f.loadRegression(w, reference)
	case "rate", "increase", "delta":
		return f.loadIncrease(w)
	case "irate", "idelta":
		return f.loadLastStep(w.Func == "irate")
	case "changes", "resets":
		f.countTransitions(w.Func == "resets")
		return func(low, high int, _ int64) (float64, bool) { return float64(f.counts[high-1] - f.counts[low]), true }
	}
	return nil
}

// overlaps reports whether each sample is in at least n of the window's ranges.
func overlaps(w *plan.Window, n int64) bool {
	return w.Steps.Len() >= int(n) && w.Range/n >= w.Steps.Step
}

// contains reports whether a value in [low, high) matches, and leaves the index of the first in f.found. match must be
// the same throughout a series, and neither bound may decrease between calls.
func (f *fastPath) contains(low, high int, match func(float64) bool) bool {
	for f.found = max(f.found, low); f.found < high; f.found++ {
		if match(f.At(f.found)) {
			return true
		}
	}
	return false
}

func isZero(v float64) bool      { return v == 0 }
func isNotFinite(v float64) bool { return !(math.Abs(v) <= math.MaxFloat64) }

func (f *fastPath) loadQuantile(w *plan.Window, reference rangeFunc) rangeFunc {
	f.buildKeys(1)
	f.sorted.to = 0
	slides := overlaps(w, minSortedOverlap)
	return func(low, high int, at int64) (float64, bool) {
		switch q := w.Param(0, at); {
		case !(q >= 0 && q <= 1):
			return reference(low, low+1, at) // The result and its warning do not depend on the samples.
		case slides:
			return sortedQuantile(q, f.sorted.slide(f.keys, low, high), f.Scale), true
		default:
			return f.quantile(q, low, high), true
		}
	}
}

// loadExtreme loads the maximum, or the minimum if sign is -1.
func (f *fastPath) loadExtreme(w *plan.Window, sign int64) rangeFunc {
	f.buildKeys(sign)
	f.extremes.mid = 0
	if !overlaps(w, 2) {
		return func(low, high int, _ int64) (float64, bool) {
			return f.extremeValue(extremeKey(sign, f.keys[low:high]), low, high), true
		}
	}
	return func(low, high int, _ int64) (float64, bool) {
		return f.extremeValue(f.extreme(sign, low, high), low, high), true
	}
}

// extremeValue returns the value of the extreme key in [low, high). As in Prometheus, the first zero wins whatever its
// sign, and the last NaN if there are no numbers.
func (f *fastPath) extremeValue(key int64, low, high int) float64 {
	v := keyValue(key, f.Scale)
	if !f.hasNaNOrNegativeZero {
		return v
	}
	if math.IsNaN(v) {
		return f.At(high - 1)
	}
	if v == 0 && f.contains(low, high, isZero) {
		return f.At(f.found)
	}
	return v
}

func (f *fastPath) loadSum(mean bool, reference rangeFunc) rangeFunc {
	f.from, f.to = 0, 0
	f.floatSum.mid = 0
	if f.TryDecimals() {
		return func(low, high int, _ int64) (float64, bool) {
			if mean {
				return f.sum(low, high) / float64(high-low), true
			}
			return f.sum(low, high), true
		}
	}
	return func(low, high int, at int64) (float64, bool) {
		if f.contains(low, high, downsample.IsHuge) {
			return reference(low, high, at)
		}
		total := f.floatSum.eval(f.Samples, low, high)
		if mean {
			n := float64(high - low)
			return total.sum/n + total.err/n, true
		}
		return total.sum + total.err, true
	}
}

func (f *fastPath) loadVariance(w *plan.Window, reference rangeFunc) rangeFunc {
	f.moments.mid = 0
	f.moments.overlaps = overlaps(w, minMomentsOverlap)
	root := w.Func == "stddev_over_time"
	return func(low, high int, at int64) (float64, bool) {
		v, reliable := f.moments.variance(f.Samples, low, high)
		switch {
		case reliable && root:
			return math.Sqrt(v), true
		case reliable:
			return v, true
		case f.contains(low, high, isNotFinite):
			return math.NaN(), true
		}
		return reference(low, high, at)
	}
}

func (f *fastPath) loadRegression(w *plan.Window, reference rangeFunc) rangeFunc {
	if !overlaps(w, minMomentsOverlap) { // sliding would save little, and it rounds differently
		return nil
	}
	f.moments.mid = 0
	f.moments.overlaps = true
	predict := w.Func == "predict_linear"
	return func(low, high int, at int64) (float64, bool) {
		if high-low < 2 {
			return 0, false
		}
		if predict {
			fit := f.moments.regression(f.Samples, low, high, at)
			ahead := w.Param(0, at)
			v := fit.slope*ahead + fit.intercept
			if accurate(v, fit.slopeErr*math.Abs(ahead)+fit.interceptErr) {
				return v, true
			}
		} else {
			fit := f.moments.regression(f.Samples, low, high, f.Times[low])
			if accurate(fit.slope, fit.slopeErr) {
				return fit.slope, true
			}
		}

		// A value that is not finite makes the result NaN. But with samples on both sides of the step, Prometheus may
		// predict an infinity instead.
		mayBeInfinite := predict && f.Times[low] < at && at < f.Times[high-1]
		if !mayBeInfinite && f.contains(low, high, isNotFinite) {
			return math.NaN(), true
		}
		return reference(low, high, at)
	}
}

// rangeShape is what extrapolation depends on. It rarely changes between steps, because scrapes are regular.
type rangeShape struct {
	toStart, toEnd int64 // ms between the bounds and the nearest samples
	sampled        int64 // ms between the first and the last sample
	samples        int
}

// loadIncrease loads rate, increase or delta.
func (f *fastPath) loadIncrease(w *plan.Window) rangeFunc {
	seconds := 1.
	counter := w.Func != "delta"
	if w.Func == "rate" {
		seconds = (time.Duration(w.Range) * time.Millisecond).Seconds()
	}
	f.resets = f.resets[:0]
	f.resetPos = 0
	if counter {
		f.findResets()
	}
	return func(low, high int, at int64) (float64, bool) {
		n := high - low
		s := f.Samples
		if n < 2 {
			return 0, false
		}
		firstValue := s.At(low)
		delta := s.At(high-1) - firstValue
		// Add the value that each reset in the range discarded: 5, 7, 2 is an increase of 2 - 5 + 7.
		for i := f.resetPos; i < len(f.resets) && f.resets[i] < high; i++ {
			if f.resets[i] <= low {
				f.resetPos++
			} else {
				delta += s.At(f.resets[i] - 1)
			}
		}

		first, last := s.Times[low], s.Times[high-1]
		start, end := at-w.Offset-w.Range, at-w.Offset
		if counter && mayReachZero(delta, firstValue, float64(n)) {
			factor := ExtrapolationFactor(delta, firstValue, first, last, float64(n), start, end, true)
			return delta * (factor / seconds), true
		}
		shape := rangeShape{toStart: first - start, toEnd: end - last, sampled: last - first, samples: n}
		// The cached factor stays valid across series, because a fastPath is always loaded with the same window.
		if shape != f.shape {
			f.shape = shape
			f.factor = ExtrapolationFactor(0, 0, first, last, float64(n), start, end, false) / seconds
		}
		return delta * f.factor, true
	}
}

// loadLastStep loads idelta, or irate if perSecond is set.
func (f *fastPath) loadLastStep(perSecond bool) rangeFunc {
	return func(low, high int, _ int64) (float64, bool) {
		if high-low < 2 {
			return 0, false
		}
		prev, last := f.At(high-2), f.At(high-1)
		if !perSecond {
			return last - prev, true
		}
		if last < prev { // a counter reset
			prev = 0
		}
		return (last - prev) / (float64(f.Times[high-1]-f.Times[high-2]) / 1000), true
	}
}

// countTransitions sets counts[i] to the number of changes, or only of decreases, up to sample i.
func (f *fastPath) countTransitions(decreases bool) {
	f.counts = resized(f.counts, len(f.Values))
	n := 0
	prev := f.At(0)
	for i := range f.counts {
		v := f.At(i)
		if decreases {
			n += BoolToInt(v < prev)
		} else {
			n += BoolToInt(v != prev) & BoolToInt(!math.IsNaN(v) || !math.IsNaN(prev))
		}
		f.counts[i] = n
		prev = v
	}
}

// buildKeys fills keys. NaN sorts first, or last if sign is -1, and -0 sorts before 0.
func (f *fastPath) buildKeys(sign int64) {
	f.keys = f.Values
	f.hasNaNOrNegativeZero = false
	if f.Scale != encoding.FloatScale {
		return
	}
	const negativeZeroBits = math.MinInt64
	// Both extreme integers are the keys of some NaN, so keyValue still returns NaN for them.
	nanKey := int64(math.MinInt64)
	if sign < 0 {
		nanKey = math.MaxInt64
	}
	keys := resized(f.keyBuf, len(f.Values))
	for i, v := range f.Values {
		keys[i] = flip(v)
		if math.IsNaN(math.Float64frombits(uint64(v))) {
			keys[i] = nanKey
			f.hasNaNOrNegativeZero = true
		} else if v == negativeZeroBits {
			f.hasNaNOrNegativeZero = true
		}
	}
	f.keys = keys
	f.keyBuf = keys
}

// flip converts between float bits and order-preserving integers. It is its own inverse. As integers, the bits of
// negative floats sort backward, so it inverts all of their bits but the sign.
func flip(v int64) int64 { return v ^ ((v >> 63) & math.MaxInt64) }

// keyValue returns the value that a key stands for, given the scale of the samples.
func keyValue(key int64, scale int) float64 {
	if scale == encoding.FloatScale {
		key = flip(key)
	}
	return encoding.Float(key, scale)
}

// quantile returns the q-quantile of samples [low, high) with linear interpolation, for 0 <= q <= 1.
func (f *fastPath) quantile(q float64, low, high int) float64 {
	f.scratch = append(f.scratch[:0], f.keys[low:high]...)
	return selectQuantile(q, f.scratch, f.Scale)
}

// selectQuantile is like sortedQuantile for unsorted keys, which it overwrites. Only the two around the quantile reach
// their sorted position.
func selectQuantile(q float64, keys []int64, scale int) float64 {
	below := int(q * float64(len(keys)-1))
	quickselect(keys, below)
	if above := keys[below+1:]; len(above) > 0 {
		above[0] = extremeKey(-1, above)
	}
	return sortedQuantile(q, keys, scale)
}

// quickselect partitions keys around the element that belongs at index n. The inner loops are branch-free.
func quickselect(keys []int64, n int) {
	for low, high := 0, len(keys); high-low > 1; {
		a, b := keys[low], keys[(low+high)/2]
		pivot := max(min(a, b), min(max(a, b), keys[high-1])) // the median of three

		// Move the keys below the pivot to the front. Each key is swapped, but the front grows only if it belongs there.
		rest := keys[low:high]
		less := 0
		for i, k := range rest {
			rest[i], rest[less] = rest[less], k
			less += BoolToInt(k < pivot)
		}
		if n < low+less {
			high = low + less
			continue
		}

		// Move the keys that equal the pivot next. That ensures progress even if all keys are equal.
		rest = rest[less:]
		same := 0
		for i, k := range rest {
			rest[i], rest[same] = rest[same], k
			same += BoolToInt(k == pivot)
		}
		low += less + same
		if n < low {
			return
		}
	}
}

// BoolToInt returns 1 for true and 0 for false. It compiles to branch-free code.
func BoolToInt(b bool) int {
	if b {
		return 1
	}
	return 0
}

// extremeKey returns the largest key, or the smallest if sign is -1.
func extremeKey(sign int64, keys []int64) int64 {
	if sign < 0 {
		return slices.Min(keys)
	}
	return slices.Max(keys)
}

// slidingExtremes is the state of fastPath.extreme. It is a two-stack queue: the range is split at mid, with suffix
// maxima before it and a running maximum after it. When low reaches mid, the suffix maxima are rebuilt for the whole
// range. Unlike a monotonic queue, this needs no unpredictable branches.
type slidingExtremes struct {
	older   []int64 // older[i] is the maximum of the i+1 keys before mid
	newer   int64   // the maximum of keys [mid, to)
	mid, to int
}

// extreme is like extremeKey for overlapping ranges. Neither bound may decrease between calls.
func (f *fastPath) extreme(sign int64, low, high int) int64 {
	e := &f.extremes
	invert := sign >> 63 // All ones for the minimum. Inverting the bits of the keys reverses their order.
	if low >= e.mid {
		*e = slidingExtremes{older: resized(e.older, high-low), newer: math.MinInt64, mid: high, to: high}
		best := int64(math.MinInt64)
		for i := range e.older {
			best = max(best, f.keys[high-1-i]^invert)
			e.older[i] = best
		}
	}
	newer := e.newer
	for _, k := range f.keys[e.to:high] {
		newer = max(newer, k^invert)
	}
	e.newer = newer
	e.to = high
	return max(e.older[e.mid-1-low], newer) ^ invert
}

// sum returns the sum of samples [low, high). Neither bound may decrease between calls. The running sum is an integer,
// so it accumulates no error; if it could overflow, the range is summed as floats instead.
func (f *fastPath) sum(low, high int) float64 {
	if low >= f.to {
		f.total = 0
		f.magnitude = 0
		f.from, f.to = low, low
	}
	total, magnitude := f.total, f.magnitude
	for _, d := range f.Values[f.to:high] {
		total += d
		magnitude |= d ^ (d >> 63) // |d|, less 1 if d is negative
	}
	for _, d := range f.Values[f.from:low] {
		total -= d
	}
	f.total, f.magnitude = total, magnitude
	f.from, f.to = low, high
	// total may have wrapped around on the way, but it is exact whenever the sum of the current range fits.
	// Fewer than 2^b terms of magnitude at most 2^a sum to less than 2^(a+b). magnitude keeps the bits of samples that
	// have left the range, which can only cause a needless fallback.
	fitsInt64 := bits.Len64(uint64(magnitude))+bits.Len(uint(high-low)) < 64
	if fitsInt64 {
		return encoding.FromDecimal(total, f.Scale)
	}
	return f.sumFloats(low, high)
}

// sumFloats returns the compensated sum of samples [low, high).
func (f *fastPath) sumFloats(low, high int) float64 {
	var total compensated
	for i := low; i < high; i++ {
		total = total.add(f.At(i))
	}
	return total.sum + total.err
}

func (f *fastPath) findResets() {
	if f.Scale == encoding.FloatScale {
		last := f.At(0)
		for i, bits := range f.Values {
			v := math.Float64frombits(uint64(bits))
			if v < last {
				f.resets = append(f.resets, i)
			}
			last = v
		}
		return
	}
	last := f.Values[0]
	for i, d := range f.Values {
		if d < last {
			f.resets = append(f.resets, i)
		}
		last = d
	}
}

// mayReachZero reports whether the ExtrapolationFactor of a counter may depend on its values, because a counter is not
// extrapolated below zero. Otherwise the factor depends only on the rangeShape.
func mayReachZero(delta, firstValue, n float64) bool {
	// Zero lies firstValue / (delta / (n-1)) intervals before the first sample, and extrapolation covers less than 1.1.
	return delta > 0 && firstValue*(n-1) <= 2*delta
}

// ExtrapolationFactor scales a delta over n samples in [first, last] to the range (start, end]. It matches Prometheus'
// extrapolatedRate bit for bit: extrapolate to a range bound if a sample is close to it, otherwise by half an interval,
// and never below zero for a counter.
func ExtrapolationFactor(
	delta, firstValue float64, first, last int64, n float64, start, end int64, counter bool,
) float64 {
	toStart, toEnd := float64(first-start)/1000, float64(end-last)/1000
	sampled := float64(last-first) / 1000
	interval := sampled / (n - 1)
	threshold := interval * 1.1
	if toStart >= threshold {
		toStart = interval / 2
	}
	if counter && delta > 0 && firstValue >= 0 {
		toStart = min(toStart, sampled*(firstValue/delta))
	}
	if toEnd >= threshold {
		toEnd = interval / 2
	}
	return (sampled + toStart + toEnd) / sampled
}

// Quantile returns the q-quantile of values with linear interpolation, for 0 <= q <= 1. It overwrites values. NaN sorts
// first, as in Prometheus.
func Quantile(q float64, values []float64) float64 {
	// Convert the values to keys in place, which saves an allocation.
	keys := unsafe.Slice((*int64)(unsafe.Pointer(unsafe.SliceData(values))), len(values))
	for i, v := range values {
		keys[i] = flip(keys[i])
		if math.IsNaN(v) {
			keys[i] = math.MinInt64
		}
	}
	return selectQuantile(q, keys, encoding.FloatScale)
}
