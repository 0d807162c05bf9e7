package leaves

import (
	"math"
	"math/bits"
	"time"

	"github.com/prometheus/prometheus/util/kahansum"

	columns "github.com/varvedb/varve/blocks/encoding"
)

// fast are functions over ranges that take fewer steps than the engine's own. Most work on integers: see samples.
type fast struct {
	*samples
	of func(low, high int, at int64) (float64, bool)

	total    int64 // of the samples [from, to)
	all      int64 // has the highest bit of each of them, and of some before
	from, to int

	falls []int // samples of a counter that are less than the one before
	past  int   // how many of them are before the window

	keys   []int64 // one for each sample: numbers in the same order as the values
	own    []int64 // room for keys of floats
	chosen []int64
	best   []int // samples that are the greatest, or the least, of those after them
	gone   int   // how many of best are before the window
	next   int   // sample that was not looked at for best
}

// load prepares for the samples of a series. It returns false if the engine's function is to be called.
func (f *fast) load(c *call, s *samples) bool {
	f.samples = s
	switch name := c.l.Call.Func.Name; name {
	case "count_over_time":
		f.of = func(low, high int, _ int64) (float64, bool) { return float64(high - low), true }
		return true
	case "last_over_time":
		f.of = func(_, high int, _ int64) (float64, bool) { return f.At(high - 1), true }
		return true
	case "quantile_over_time":
		q := c.params[0][0].F
		f.of = func(low, high int, _ int64) (float64, bool) { return f.quantile(q, low, high), true }
		return q >= 0 && q <= 1 && f.order()
	case "max_over_time", "min_over_time":
		sign := int64(1)
		if name == "min_over_time" {
			sign = -1
		}
		f.best, f.gone, f.next = f.best[:0], 0, 0
		f.of = func(low, high int, _ int64) (float64, bool) { return f.valueOf(f.extreme(sign, low, high)), true }
		if overlap := c.l.window >= 2*c.g.Step && c.g.steps() > 1; !overlap {
			f.of = func(low, high int, _ int64) (float64, bool) {
				return f.valueOf(greatestOf(sign, f.keys[low:high])), true
			}
		}
		return f.order()
	case "sum_over_time":
		f.of = func(low, high int, _ int64) (float64, bool) { return f.sum(low, high), true }
		f.from, f.to = 0, 0
		return f.Decimals()
	case "avg_over_time":
		f.of = func(low, high int, _ int64) (float64, bool) { return f.sum(low, high) / float64(high-low), true }
		f.from, f.to = 0, 0
		return f.Decimals()
	case "rate", "increase":
		seconds := 1.
		if name == "rate" {
			seconds = (time.Duration(c.l.window) * time.Millisecond).Seconds()
		}
		f.of = func(low, high int, at int64) (float64, bool) {
			return f.increase(low, high, at-c.l.offset-c.l.window, at-c.l.offset, seconds)
		}
		f.findFalls()
		return true
	}
	return false
}

// order finds the keys. It returns false if the order of the values is not that of numbers: of NaN, and of 0 and -0.
func (f *fast) order() bool {
	if f.keys = f.Values; f.Scale != columns.Floats {
		return true
	}
	f.own = f.own[:0]
	for i, v := range f.Values {
		if v == math.MinInt64 || f.At(i) != f.At(i) {
			return false
		}
		f.own = append(f.own, flip(v))
	}
	f.keys = f.own
	return true
}

// flip puts the bits of floats into the order of the floats, and back.
func flip(v int64) int64 { return v ^ v>>63&math.MaxInt64 }

// valueOf returns the value that has a key.
func (f *fast) valueOf(key int64) float64 {
	if f.Scale == columns.Floats {
		key = flip(key)
	}
	return columns.Float(key, f.Scale)
}

// quantile returns the q-quantile of samples, 0 <= q <= 1: between two of them it lies on the line that joins them.
func (f *fast) quantile(q float64, low, high int) float64 {
	f.chosen = append(f.chosen[:0], f.keys[low:high]...)
	rank := q * float64(high-low-1)
	below := int(rank)
	part := rank - float64(below)
	choose(f.chosen, below)
	value := f.valueOf(f.chosen[below])
	if part == 0 {
		return value
	}
	return value*(1-part) + f.valueOf(greatestOf(-1, f.chosen[below+1:]))*part
}

// choose puts the key to n that would stand there if they were sorted, after those that are less, and before those that
// are greater. Its loops have no branches that a processor could not foresee.
func choose(keys []int64, n int) {
	for low, high := 0, len(keys); high-low > 1; {
		a, b, c := keys[low], keys[(low+high)/2], keys[high-1]
		pivot := max(min(a, b), min(max(a, b), c))
		some := keys[low:high]
		less := 0
		for i, k := range some {
			some[i], some[less] = some[less], k
			less += one(k < pivot)
		}
		if n < low+less {
			high = low + less
			continue
		}
		some = some[less:]
		same := 0
		for i, k := range some {
			some[i], some[same] = some[same], k
			same += one(k == pivot)
		}
		if low += less + same; n < low {
			return
		}
	}
}

// one returns 1 for true, without a branch.
func one(holds bool) int {
	if holds {
		return 1
	}
	return 0
}

// greatestOf returns the greatest of some keys, or, if sign is -1, the least.
func greatestOf(sign int64, keys []int64) int64 {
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

// extreme does so for windows that overlap. Neither low nor high may be less than before.
func (f *fast) extreme(sign int64, low, high int) int64 {
	for f.next = max(f.next, low); f.next < high; f.next++ {
		for len(f.best) > f.gone && sign*f.keys[f.best[len(f.best)-1]] <= sign*f.keys[f.next] {
			f.best = f.best[:len(f.best)-1]
		}
		f.best = append(f.best, f.next)
	}
	for f.best[f.gone] < low {
		f.gone++ // they stay in the list: moving the others would cost the whole window at each step
	}
	return f.keys[f.best[f.gone]]
}

// sum returns the sum of samples. Neither low nor high may be less than before: each sample is added once, and taken
// away once. As they are integers, no error grows. Where a sum could be too large for one, all samples are added as
// floats.
func (f *fast) sum(low, high int) float64 {
	if low >= f.to {
		f.total, f.all, f.from, f.to = 0, 0, low, low
	}
	total, all := f.total, f.all
	for _, d := range f.Values[f.to:high] {
		total += d
		all |= d ^ d>>63
	}
	for _, d := range f.Values[f.from:low] {
		total -= d
	}
	f.total, f.all, f.from, f.to = total, all, low, high
	if bits.Len64(uint64(all))+bits.Len(uint(high-low)) < 64 {
		return columns.FromDecimal(total, f.Scale)
	}
	sum, lost := 0., 0.
	for i := low; i < high; i++ {
		sum, lost = kahansum.Inc(f.At(i), sum, lost)
	}
	return sum + lost
}

// findFalls prepares for increases.
func (f *fast) findFalls() {
	f.falls, f.past = f.falls[:0], 0
	if f.Scale == columns.Floats {
		for i := 1; i < len(f.Values); i++ {
			if f.At(i) < f.At(i-1) {
				f.falls = append(f.falls, i)
			}
		}
		return
	}
	last := f.Values[0]
	for i, d := range f.Values {
		if d < last {
			f.falls = append(f.falls, i)
		}
		last = d
	}
}

// increase returns what a counter grew by from start to end (Unix ms), divided by seconds. low may not be less than
// before.
func (f *fast) increase(low, high int, start, end int64, seconds float64) (float64, bool) {
	if high-low < 2 {
		return 0, false
	}
	from := f.At(low)
	grown := f.At(high-1) - from
	for f.past < len(f.falls) && f.falls[f.past] <= low {
		f.past++
	}
	for _, i := range f.falls[f.past:] {
		if i >= high {
			break
		}
		grown += f.At(i - 1)
	}
	by := extension(grown, from, f.Times[low], f.Times[high-1], float64(high-low), start, end, true)
	return grown * (by / seconds), true
}

// extension returns by how much more than n samples show a range from start to end has: their times are first and last,
// all in Unix ms. It follows the rule of Prometheus' engine, to the last bit: what the samples show is extended to the
// edges of the range where the samples come near to them, else by half an interval, and not to where a counter would be
// negative.
func extension(grown, from float64, first, last int64, n float64, start, end int64, counter bool) float64 {
	toStart, toEnd := float64(first-start)/1000, float64(end-last)/1000
	sampled := float64(last-first) / 1000
	interval := sampled / (n - 1)
	if toStart >= interval*1.1 {
		toStart = interval / 2
	}
	if counter && grown > 0 && from >= 0 {
		toStart = min(toStart, sampled*(from/grown))
	}
	if toEnd >= interval*1.1 {
		toEnd = interval / 2
	}
	return (sampled + toStart + toEnd) / sampled
}
