package pushdown

import (
	"math"
	"math/bits"
	"time"

	"github.com/prometheus/prometheus/util/kahansum"

	"github.com/varvedb/varve/blocks/encoding"
)

// fastPath implements common range functions more efficiently than the engine, mostly on scaled integers.
type fastPath struct {
	*samples
	fn func(low, high int, at int64) (float64, bool)

	total     int64 // sum of samples [from, to)
	magnitude int64 // bitwise OR of the summed magnitudes, to detect overflow
	from, to  int

	resets   []int // indexes of counter resets
	resetPos int   // first reset that is not before the range

	keys     []int64 // per-sample integers that sort like the values
	keyBuf   []int64 // backs keys for float samples
	scratch  []int64
	queue    []int // monotonic queue of min or max candidates
	queuePos int   // first queue entry in the range
	next     int   // next sample to enqueue
}

// load starts a new series. It returns false if the engine's implementation must be used.
func (f *fastPath) load(c *call, s *samples) bool {
	f.samples = s
	switch name := c.scan.Call.Func.Name; name {
	case "count_over_time":
		f.fn = func(low, high int, _ int64) (float64, bool) { return float64(high - low), true }
		return true
	case "last_over_time":
		f.fn = func(_, high int, _ int64) (float64, bool) { return f.At(high - 1), true }
		return true
	case "quantile_over_time":
		q := c.params[0][0].F
		f.fn = func(low, high int, _ int64) (float64, bool) { return f.quantile(q, low, high), true }
		return q >= 0 && q <= 1 && f.buildKeys()
	case "max_over_time", "min_over_time":
		sign := int64(1)
		if name == "min_over_time" {
			sign = -1
		}
		f.queue, f.queuePos, f.next = f.queue[:0], 0, 0
		f.fn = func(low, high int, _ int64) (float64, bool) { return f.keyValue(f.extreme(sign, low, high)), true }
		if overlap := c.scan.Range >= 2*c.steps.Step && c.steps.Len() > 1; !overlap {
			f.fn = func(low, high int, _ int64) (float64, bool) {
				return f.keyValue(extremeKey(sign, f.keys[low:high])), true
			}
		}
		return f.buildKeys()
	case "sum_over_time":
		f.fn = func(low, high int, _ int64) (float64, bool) { return f.sum(low, high), true }
		f.from, f.to = 0, 0
		return f.TryDecimals()
	case "avg_over_time":
		f.fn = func(low, high int, _ int64) (float64, bool) { return f.sum(low, high) / float64(high-low), true }
		f.from, f.to = 0, 0
		return f.TryDecimals()
	case "rate", "increase":
		seconds := 1.
		if name == "rate" {
			seconds = (time.Duration(c.scan.Range) * time.Millisecond).Seconds()
		}
		f.fn = func(low, high int, at int64) (float64, bool) {
			return f.increase(low, high, at-c.scan.Offset-c.scan.Range, at-c.scan.Offset, seconds)
		}
		f.findResets()
		return true
	}
	return false
}

// buildKeys fills keys. It returns false if a value is NaN or -0, which keys cannot order correctly.
func (f *fastPath) buildKeys() bool {
	if f.keys = f.Values; f.Scale != encoding.FloatScale {
		return true
	}
	f.keyBuf = f.keyBuf[:0]
	for i, v := range f.Values {
		if v == math.MinInt64 || f.At(i) != f.At(i) {
			return false
		}
		f.keyBuf = append(f.keyBuf, flip(v))
	}
	f.keys = f.keyBuf
	return true
}

// flip converts between float bits and order-preserving integers. It is its own inverse.
func flip(v int64) int64 { return v ^ v>>63&math.MaxInt64 }

func (f *fastPath) keyValue(key int64) float64 {
	if f.Scale == encoding.FloatScale {
		key = flip(key)
	}
	return encoding.Float(key, f.Scale)
}

// quantile returns the q-quantile of samples [low, high) with linear interpolation, for 0 <= q <= 1.
func (f *fastPath) quantile(q float64, low, high int) float64 {
	f.scratch = append(f.scratch[:0], f.keys[low:high]...)
	rank := q * float64(high-low-1)
	below := int(rank)
	frac := rank - float64(below)
	quickselect(f.scratch, below)
	value := f.keyValue(f.scratch[below])
	if frac == 0 {
		return value
	}
	return value*(1-frac) + f.keyValue(extremeKey(-1, f.scratch[below+1:]))*frac
}

// quickselect partitions keys around the element that belongs at index n. The inner loops are branch-free.
func quickselect(keys []int64, n int) {
	for low, high := 0, len(keys); high-low > 1; {
		a, b, c := keys[low], keys[(low+high)/2], keys[high-1]
		pivot := max(min(a, b), min(max(a, b), c))
		rest := keys[low:high]
		less := 0
		for i, k := range rest {
			rest[i], rest[less] = rest[less], k
			less += boolToInt(k < pivot)
		}
		if n < low+less {
			high = low + less
			continue
		}
		rest = rest[less:]
		same := 0
		for i, k := range rest {
			rest[i], rest[same] = rest[same], k
			same += boolToInt(k == pivot)
		}
		if low += less + same; n < low {
			return
		}
	}
}

// boolToInt compiles to branch-free code.
func boolToInt(b bool) int {
	if b {
		return 1
	}
	return 0
}

// extremeKey returns the largest key, or the smallest if sign is -1.
func extremeKey(sign int64, keys []int64) int64 {
	best := keys[0]
	if sign < 0 {
		for _, k := range keys {
			best = min(best, k)
		}
		return best
	}
	for _, k := range keys {
		best = max(best, k)
	}
	return best
}

// extreme is like extremeKey for overlapping ranges. Neither bound may decrease between calls.
func (f *fastPath) extreme(sign int64, low, high int) int64 {
	for f.next = max(f.next, low); f.next < high; f.next++ {
		for len(f.queue) > f.queuePos && sign*f.keys[f.queue[len(f.queue)-1]] <= sign*f.keys[f.next] {
			f.queue = f.queue[:len(f.queue)-1]
		}
		f.queue = append(f.queue, f.next)
	}
	for f.queue[f.queuePos] < low {
		f.queuePos++ // shifting the queue would cost O(range) per step
	}
	return f.keys[f.queue[f.queuePos]]
}

// sum returns the sum of samples [low, high). Neither bound may decrease between calls. The running sum is an integer,
// so it accumulates no error; if it could overflow, the range is summed as floats instead.
func (f *fastPath) sum(low, high int) float64 {
	if low >= f.to {
		f.total, f.magnitude, f.from, f.to = 0, 0, low, low
	}
	total, magnitude := f.total, f.magnitude
	for _, d := range f.Values[f.to:high] {
		total += d
		magnitude |= d ^ d>>63
	}
	for _, d := range f.Values[f.from:low] {
		total -= d
	}
	f.total, f.magnitude, f.from, f.to = total, magnitude, low, high
	if bits.Len64(uint64(magnitude))+bits.Len(uint(high-low)) < 64 {
		return encoding.FromDecimal(total, f.Scale)
	}
	sum, comp := 0., 0.
	for i := low; i < high; i++ {
		sum, comp = kahansum.Inc(f.At(i), sum, comp)
	}
	return sum + comp
}

func (f *fastPath) findResets() {
	f.resets, f.resetPos = f.resets[:0], 0
	if f.Scale == encoding.FloatScale {
		for i := 1; i < len(f.Values); i++ {
			if f.At(i) < f.At(i-1) {
				f.resets = append(f.resets, i)
			}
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

// increase returns the counter's extrapolated increase divided by seconds. low must not decrease between calls.
func (f *fastPath) increase(low, high int, start, end int64, seconds float64) (float64, bool) {
	if high-low < 2 {
		return 0, false
	}
	firstValue := f.At(low)
	delta := f.At(high-1) - firstValue
	for f.resetPos < len(f.resets) && f.resets[f.resetPos] <= low {
		f.resetPos++
	}
	for _, i := range f.resets[f.resetPos:] {
		if i >= high {
			break
		}
		delta += f.At(i - 1)
	}
	factor := extrapolationFactor(delta, firstValue, f.Times[low], f.Times[high-1], float64(high-low), start, end, true)
	return delta * (factor / seconds), true
}

// extrapolationFactor scales a delta over n samples in [first, last] to the range (start, end]. It matches Prometheus'
// extrapolatedRate bit for bit: extrapolate to a range bound if a sample is close to it, otherwise by half an interval,
// and never below zero for a counter.
func extrapolationFactor(
	delta, firstValue float64, first, last int64, n float64, start, end int64, counter bool,
) float64 {
	toStart, toEnd := float64(first-start)/1000, float64(end-last)/1000
	sampled := float64(last-first) / 1000
	interval := sampled / (n - 1)
	if toStart >= interval*1.1 {
		toStart = interval / 2
	}
	if counter && delta > 0 && firstValue >= 0 {
		toStart = min(toStart, sampled*(firstValue/delta))
	}
	if toEnd >= interval*1.1 {
		toEnd = interval / 2
	}
	return (sampled + toStart + toEnd) / sampled
}
