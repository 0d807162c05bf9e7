package downsample

import (
	"math"
	"slices"

	"github.com/varvedb/varve/blocks/encoding"
)

// Distribution counts how often each value of a series occurred on each day, for queries such as "time spent idle".
type Distribution struct {
	Ends, Values, Counts []int64 // Each row is the end of a day, a value and its count. Sorted by Ends.
	Intervals            []int64 // Mean time in ms that each sample of that day stands for; see coverage.
	Scale                int     // Number of decimal places of Values, or encoding.FloatScale.
	Rounded              bool    // Set by Builder if rounding changed a value.
}

func (d *Distribution) reset() {
	*d = Distribution{d.Ends[:0], d.Values[:0], d.Counts[:0], d.Intervals[:0], encoding.FloatScale, false}
}

// lookback is PromQL's default lookback delta in milliseconds.
const lookback = 5 * minute

// coverage accumulates the time during which a series has a value. A sample lasts until the next sample or stale
// marker, but at most lookback. As in a PromQL subquery, a missed scrape thus counts, but a pause between jobs does
// not.
type coverage struct {
	sum          int64 // Total in ms.
	lastDuration int64 // Duration of the previous sample in ms.
	lastTime     int64 // Timestamp of the latest sample.
	open         bool  // The latest sample is not yet included in sum.
}

func (c *coverage) closeAt(t int64) {
	if c.open {
		c.lastDuration, c.open = min(t-c.lastTime, lookback), false
		c.sum += c.lastDuration
	}
}

// endDay extends the day's last sample to the next expected scrape, where the next day's coverage starts.
func (c *coverage) endDay(end int64) { c.closeAt(max(end, c.lastTime+c.lastDuration)) }

func (d *Distribution) numRows() int { return len(d.Ends) }

// maxExactValues is the number of distinct values per series and day above which values are rounded.
const maxExactValues = 128

// A value that occurs in more than one in frequentValueRatio samples is never rounded, because it may be a threshold
// used in queries.
const frequentValueRatio = 16

// add appends the distribution of the day that ends at end. It may reorder values.
func (d *Distribution) add(end, interval int64, values []int64) {
	start := d.numRows()
	d.count(values)
	if len(d.Values)-start > maxExactValues {
		d.round(start, int64(len(values)/frequentValueRatio))
	}
	for range d.Values[start:] {
		d.Ends, d.Intervals = append(d.Ends, end), append(d.Intervals, interval)
	}
}

// count appends the distinct values in ascending order, with their counts.
func (d *Distribution) count(values []int64) {
	var buckets [256]int64 // Most gauges span a narrow range, which allows a counting sort.
	if lo := slices.Min(values); uint64(slices.Max(values)-lo) < uint64(len(buckets)) {
		for _, value := range values {
			buckets[value-lo]++
		}
		for i, n := range buckets {
			if n > 0 {
				d.Values, d.Counts = append(d.Values, lo+int64(i)), append(d.Counts, n)
			}
		}
		return
	}
	slices.Sort(values)
	for i, value := range values {
		if i == 0 || value != values[i-1] {
			d.Values, d.Counts = append(d.Values, value), append(d.Counts, 0)
		}
		d.Counts[len(d.Counts)-1]++
	}
}

// round rounds the values from index start on and merges rows that become equal. Values that occur more than maxCount
// times stay exact.
func (d *Distribution) round(start int, maxCount int64) {
	round, n := roundDecimal, start
	if d.Scale == encoding.FloatScale {
		round = roundFloat
	}
	for i := start; i < len(d.Values); i++ {
		value, count := round(d.Values[i]), d.Counts[i]
		if count > maxCount {
			value = d.Values[i]
		}
		d.Rounded = d.Rounded || value != d.Values[i]
		if n > start && d.Values[n-1] == value {
			d.Counts[n-1] += count
			continue
		}
		d.Values[n], d.Counts[n] = value, count
		n++
	}
	d.Values, d.Counts = d.Values[:n], d.Counts[:n]
}

// Decimals (values scaled to integers) up to exactUpTo are never rounded.
const exactUpTo = 1000

// roundDecimal reduces v to three or four significant digits, with an error of at most 0.13%. Round numbers stay exact,
// which matters because query thresholds, such as a GPU's power cap, tend to be round.
func roundDecimal(v int64) int64 {
	if v < 0 {
		return -roundDecimal(-v)
	}
	unit := int64(1)
	for v/unit >= 10*exactUpTo {
		unit *= 10
	}
	switch leading := v / unit; {
	case leading < exactUpTo:
		return v
	case leading < 2*exactUpTo:
		unit *= 2
	case leading < 5*exactUpTo:
		unit *= 5
	default:
		unit *= 10
	}
	return (v + unit/2) / unit * unit
}

// roundFloat is like roundDecimal for float64 bits.
func roundFloat(bits int64) int64 {
	f := encoding.Float(bits, encoding.FloatScale)
	if size := math.Abs(f); !(size > 1e-280 && size < 1e280) { // Includes 0, NaN and infinities.
		return bits
	}
	places := 9 - int(math.Floor(math.Log10(math.Abs(f))))
	if places < 0 {
		f = float64(roundDecimal(int64(f/math.Pow10(-places)))) * math.Pow10(-places)
	} else {
		f = float64(roundDecimal(int64(f*math.Pow10(places)))) / math.Pow10(places)
	}
	return int64(math.Float64bits(f))
}
