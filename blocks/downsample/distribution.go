package downsample

import (
	"bytes"
	"math"
	"slices"
	"strconv"

	"github.com/varvedb/varve/blocks/encoding"
)

// Distributions record what a subquery sees if it has this step and lookback delta, which are the PromQL defaults.
// Both are in milliseconds.
const (
	DistributionStep     = minute
	DistributionLookback = 5 * minute
)

// Distribution holds the values that a series had on each day, for quantiles and queries such as "time spent idle".
//
// A day has one row per value, stamped with the end of the day. The row counts both the samples with that value and
// the "minutes": the subquery steps strictly between the two midnights that see one of these samples.
//
// The steps around midnight depend on two days, which are downsampled independently, so the querier resolves them:
//   - For the day's last sample, Carry is the number of steps from the next midnight on that are within its lookback.
//   - A sample exactly at midnight is counted in the midnight row (see MidnightOffset), with one minute.
//   - Otherwise the midnight row is empty, and its Carry is the number of steps before the day's first sample or stale
//     marker. The row is omitted in the usual case that the first sample follows within one step.
type Distribution struct {
	Ends, Values, Counts, Minutes, Carry []int64 // Sorted by Ends.

	Scale   int  // Number of decimal places of Values, or encoding.FloatScale.
	Rounded bool // Set by Builder if rounding changed a value.

	scratch []int64
}

// Columns returns the rows in the form that encoding.Writer accepts.
func (d *Distribution) Columns() [][]int64 {
	return [][]int64{d.Ends, d.Values, d.Counts, d.Minutes, d.Carry}
}

func (d *Distribution) truncate(n int) {
	d.Ends = d.Ends[:n]
	d.Values = d.Values[:n]
	d.Counts = d.Counts[:n]
	d.Minutes = d.Minutes[:n]
	d.Carry = d.Carry[:n]
}

func (d *Distribution) addRow(end, value, count, minutes, carry int64) {
	d.Ends = append(d.Ends, end)
	d.Values = append(d.Values, value)
	d.Counts = append(d.Counts, count)
	d.Minutes = append(d.Minutes, minutes)
	d.Carry = append(d.Carry, carry)
}

func (d *Distribution) reset(scale int) {
	d.truncate(0)
	d.Scale = scale
	d.Rounded = false
}

// build adds the rows of each day of a series. width is the length of a day.
func (d *Distribution) build(s *Samples, width int64) {
	times, values := s.Times, s.Values
	for len(times) > 0 {
		end := IntervalEnd(times[0]+1, width) // A sample at midnight belongs to the day that it starts.
		n, _ := slices.BinarySearch(times, end)
		d.addDay(end-width, end, times[:n], values[:n])
		times, values = times[n:], values[n:]
	}
}

// maxExactValues is the number of distinct values per series and day above which values are rounded.
const maxExactValues = 128

// A value that occurs in more than one in frequentValueRatio samples is never rounded, because it may be a threshold
// used in queries.
const frequentValueRatio = 16

// addDay appends the rows for the samples and stale markers in [from, to).
func (d *Distribution) addDay(from, to int64, times, values []int64) {
	// nextStep returns the number of the first step at or after t. Step 0 is at from.
	nextStep := func(t int64) int64 { return (t - from + DistributionStep - 1) / DistributionStep }

	// The midnight row; see Distribution.
	stepsBefore := nextStep(times[0])
	startsStale := IsStale(values[0], d.Scale)
	switch {
	case stepsBefore == 0 && !startsStale:
		d.addRow(from+MidnightOffset, values[0], 1, 1, 0)
	case stepsBefore > 1 || startsStale:
		d.addRow(from+MidnightOffset, 0, 0, 0, min(stepsBefore, DistributionLookback/DistributionStep))
	}

	start := len(d.Ends)
	d.count(to, values)
	rowOf := func(value int64) int {
		i, _ := slices.BinarySearch(d.Values[start:], value)
		return start + i
	}
	for i, t := range times {
		if IsStale(values[i], d.Scale) {
			continue
		}
		// The steps in [t, until) see this sample. One at 00:10:30 whose successor is at 00:13:00 has two minutes,
		// 00:11 and 00:12.
		until := t + DistributionLookback
		if i+1 < len(times) {
			until = min(until, times[i+1])
		} else {
			d.Carry[rowOf(values[i])] = max(0, nextStep(until)-nextStep(to))
		}
		if t == from {
			d.Counts[rowOf(values[i])]-- // The midnight row has this sample.
		}
		// Step 0 and the steps from to on are left to the midnight row and to Carry.
		if steps := nextStep(min(until, to)) - max(1, nextStep(t)); steps > 0 {
			d.Minutes[rowOf(values[i])] += steps
		}
	}

	if len(d.Ends)-start > maxExactValues {
		d.round(start, int64(len(values)/frequentValueRatio))
	}
}

// count appends a row with the count of each distinct value, in ascending order. It ignores stale markers.
func (d *Distribution) count(end int64, values []int64) {
	d.scratch = append(d.scratch[:0], values...)
	d.scratch = slices.DeleteFunc(d.scratch, func(v int64) bool { return IsStale(v, d.Scale) })
	values = d.scratch
	if len(values) == 0 {
		return
	}
	var buckets [256]int64 // Most gauges span a narrow range, which allows a counting sort.
	// The difference may overflow an int64, but is exact as a uint64.
	if lo := slices.Min(values); uint64(slices.Max(values)-lo) < uint64(len(buckets)) {
		for _, value := range values {
			buckets[value-lo]++
		}
		for i, n := range buckets {
			if n > 0 {
				d.addRow(end, lo+int64(i), n, 0, 0)
			}
		}
		return
	}
	slices.Sort(values)
	for i, value := range values {
		if i == 0 || value != values[i-1] {
			d.addRow(end, value, 0, 0, 0)
		}
		d.Counts[len(d.Counts)-1]++
	}
}

// round rounds the values from index start on and merges rows that become equal. Values that occur more than maxCount
// times stay exact.
func (d *Distribution) round(start int, maxCount int64) {
	round := roundDecimal
	n := start
	if d.Scale == encoding.FloatScale {
		round = roundFloat
	}
	// Compact the rows in place: [start, n) is the output so far. Only adjacent rows are merged, so a value can end up
	// with two rows: if 1233 is frequent, then 1231, 1233, 1237 become 1235, 1233, 1235.
	for i := start; i < len(d.Values); i++ {
		value := d.Values[i]
		count := d.Counts[i]
		minutes := d.Minutes[i]
		carry := d.Carry[i]
		if count <= maxCount {
			value = round(value)
		}
		d.Rounded = d.Rounded || value != d.Values[i]
		if n > start && d.Values[n-1] == value {
			n--
			count += d.Counts[n]
			minutes += d.Minutes[n]
			carry += d.Carry[n]
		}
		d.Values[n] = value
		d.Counts[n] = count
		d.Minutes[n] = minutes
		d.Carry[n] = carry
		n++
	}
	d.truncate(n)
}

// roundDecimal returns v if it has at most three significant digits, and otherwise the midpoint of the two such
// numbers around it. The error is at most 0.5%, and no comparison with a three-digit threshold changes its result.
func roundDecimal(v int64) int64 {
	if v < 0 {
		return -roundDecimal(-v)
	}
	unit := int64(1)
	for v/unit >= 1000 {
		unit *= 10
	}
	if v%unit == 0 {
		return v
	}
	return v - v%unit + unit/2
}

// roundFloat is like roundDecimal for float64 bits. It works on the shortest decimal form, which orders values exactly
// as the parsed thresholds are ordered. Scaling by powers of ten would misplace values next to a threshold.
func roundFloat(bits int64) int64 {
	f := fromBits(bits)
	var buf [32]byte
	text, exponent := scientific(buf[:0], f)
	if exponent <= threeDigits {
		return bits
	}
	// For example, 1.23789e+04 becomes 1.235e+04.
	text[threeDigits] = '5'
	text = append(text[:threeDigits+1], text[exponent:]...)
	midpoint, _ := strconv.ParseFloat(string(text), 64) // Always valid.
	return int64(math.Float64bits(math.Copysign(midpoint, f)))
}

const threeDigits = len("1.23")

// scientific formats the magnitude of f as in 1.23e+04, and returns the index of the "e", or -1 if f is not finite.
func scientific(buf []byte, f float64) (text []byte, exponent int) {
	text = strconv.AppendFloat(buf, math.Abs(f), 'e', -1, 64)
	return text, bytes.IndexByte(text, 'e')
}

// SurvivesRounding reports whether comparisons with threshold give the same results on rounded distributions as on the
// original values. That is the case if it has at most three significant digits.
func SurvivesRounding(threshold float64) bool {
	_, exponent := scientific(nil, threshold)
	return exponent <= threeDigits
}
