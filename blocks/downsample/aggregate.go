package downsample

import (
	"cmp"
	"math"
	"slices"

	"github.com/prometheus/prometheus/util/kahansum"

	"github.com/varvedb/varve/blocks/encoding"
)

// Resolution describes one granularity of downsampled data. All widths are in milliseconds.
type Resolution struct {
	Name string
	// Width is the length of an aggregation interval. Intervals are left-open, like PromQL ranges, and aligned to the
	// Unix epoch.
	Width int64
	// The raw samples in the last BoundaryWidth of each interval are kept as "boundary samples", except for the final
	// one, which the aggregate already holds. Grafana's $__rate_interval exceeds the step by one scrape interval, so
	// its ranges start just before an interval ends and need these samples.
	BoundaryWidth int64
	// DistributionWidth is the period over which values are counted (see Distribution), or 0 if they are not.
	DistributionWidth int64
}

// Resolutions lists the supported resolutions, finest first.
var Resolutions = []Resolution{
	{Name: "5m", Width: 5 * minute, BoundaryWidth: minute / 2},
	{Name: "1h", Width: 60 * minute, BoundaryWidth: minute, DistributionWidth: 24 * 60 * minute},
}

const minute = 60_000 // In milliseconds.

// Coarsest returns the resolution with the widest intervals.
func Coarsest() Resolution { return Resolutions[len(Resolutions)-1] }

// ByWidth returns the resolution with the given width in milliseconds, or false if there is none.
func ByWidth(width int64) (Resolution, bool) {
	for _, r := range Resolutions {
		if r.Width == width {
			return r, true
		}
	}
	return Resolution{}, false
}

// HasDistribution reports whether a block that covers [from, to) has value distributions at this resolution. That
// requires whole UTC days, which blocks may not span if the block range is set to less than the usual 2h.
func (r Resolution) HasDistribution(from, to int64) bool {
	return r.DistributionWidth > 0 && from%r.DistributionWidth == 0 && to%r.DistributionWidth == 0
}

// IntervalEnd returns the inclusive end of the interval of the given width that contains t.
func IntervalEnd(t, width int64) int64 {
	end := t - t%width
	if end < t {
		end += width
	}
	return end
}

// MidnightOffset (milliseconds) handles a sample exactly at the start of a block. Intervals are left-open, so that
// sample belongs to the previous day's last interval, yet it is stored with its own day. It gets a separate "midnight
// row" with timestamp From+MidnightOffset. Each day's rows thus lie in (From, To], so a month can be split by day.
const MidnightOffset = 1

// RowEnd returns the end of the interval of the row with timestamp t. That is t itself, except for a midnight row:
// interval ends are even, so clearing the low bit removes MidnightOffset.
func RowEnd(t int64) int64 { return t &^ MidnightOffset }

// Aggregates holds the time-ordered aggregates of one series in columnar form.
type Aggregates struct {
	Scale   int // Number of decimal places of the values, or encoding.FloatScale if they are float64 bits.
	Columns [encoding.ColumnCount][]int64
}

// Len returns the number of rows.
func (a *Aggregates) Len() int { return len(a.Columns[encoding.Time]) }

// Project returns the given columns in the form that encoding.Writer accepts.
func (a *Aggregates) Project(columns []encoding.Column) (rows [][]int64) {
	for _, c := range columns {
		rows = append(rows, a.Columns[c])
	}
	return rows
}

// Monotonic reports whether the series never decreases; see encoding.Kind.
func (a *Aggregates) Monotonic() bool {
	resets := a.Columns[encoding.Resets]
	last := a.Columns[encoding.Last]
	for i, first := range a.Columns[encoding.First] {
		// With NaN values, the extrema may be elsewhere even though there was no reset.
		extremaAtEnds := a.Columns[encoding.Min][i] == first && a.Columns[encoding.Max][i] == last[i]
		decreased := i > 0 && encoding.Float(first, a.Scale) < encoding.Float(last[i-1], a.Scale)
		if resets[i] > 0 || !extremaAtEnds || decreased {
			return false
		}
	}
	return true
}

// HasHugeValues reports whether any column has a value that IsHuge. A sum of such values depends on their order, and
// an average cannot be derived from it, so it takes raw samples to match Prometheus.
func (a *Aggregates) HasHugeValues() bool {
	if a.Scale != encoding.FloatScale {
		return false
	}
	isHuge := func(bits int64) bool { return IsHuge(fromBits(bits)) }
	for c, values := range a.Columns {
		if encoding.Column(c).IsScaled() && slices.ContainsFunc(values, isHuge) {
			return true
		}
	}
	return false
}

// UnifyScale converts the non-empty columns to a common scale. The aggregates from index start on are in the given
// scale, and the earlier ones are in a.Scale. Unlike Samples.MergeTail, it does not sort the rows.
func (a *Aggregates) UnifyScale(start, scale int) {
	switch {
	case start == 0:
		a.Scale = scale
		return
	case start == a.Len() || scale == a.Scale:
		return
	}
	var head, tail [][]int64
	for c, values := range a.Columns {
		if encoding.Column(c).IsScaled() && len(values) > 0 {
			head = append(head, values[:start])
			tail = append(tail, values[start:])
		}
	}
	// Aim for the larger number of decimal places. rescale returns FloatScale instead if its input is floats or would
	// lose precision, and the other side must then follow.
	headScale := rescale(head, a.Scale, max(a.Scale, scale))
	a.Scale = rescale(tail, scale, headScale)
	rescale(head, headScale, a.Scale) // The tail may have needed floats.
}

func (a *Aggregates) reset(scale int) {
	a.Scale = scale
	for c := range a.Columns {
		a.Columns[c] = a.Columns[c][:0]
	}
}

// Builder downsamples one series at a time. Each call to Build overwrites the previous results.
type Builder struct {
	Resolution
	From, To int64 // Time range of the block in Unix milliseconds.
	// IsCounter says that the series is a counter. It rarely repeats a value, so it gets no distribution.
	IsCounter bool

	Aggregates   Aggregates
	Boundary     Samples
	Distribution Distribution // Empty for a counter, or if the block has none; see [Resolution.HasDistribution].
	acc          accumulator
}

// accumulator is the aggregate of the current interval.
type accumulator struct {
	end                              int64
	count                            int64
	sum, min, max                    int64
	first, firstTime, last, lastTime int64
	correction                       int64 // Sum of the values preceding each counter reset.
	resets, changes                  int64
	stale                            int64   // See encoding.Stale.
	magnitude                        int64   // OR of all absolute values, for overflow detection.
	floatSum, sumComp                float64 // The Comp fields are Kahan summation compensations.
	// overflow replaces a sum of finite values that overflowed, so that readers can tell it from an infinite sample.
	overflow                        float64
	floatCorrection, correctionComp float64
}

// Build downsamples a series. If a decimal sum might overflow, it returns false, and the caller must retry with floats.
func (b *Builder) Build(s *Samples) bool {
	b.Aggregates.reset(s.Scale)
	b.Boundary = Samples{Times: b.Boundary.Times[:0], Values: b.Boundary.Values[:0], Scale: s.Scale}
	b.acc = accumulator{end: math.MinInt64}
	for i, t := range s.Times {
		v := s.Values[i]
		if t > b.acc.end {
			if !b.flush() {
				return false
			}
			b.acc = accumulator{end: IntervalEnd(t, b.Width)}
		}
		switch {
		case IsStale(v, s.Scale):
			// Store the distance to the end of the interval, plus 1 because 0 means no marker. Of several markers in a row,
			// the first has the greatest distance and counts.
			b.acc.stale = max(b.acc.stale, 1+b.acc.end-t)
			continue
		case s.Scale == encoding.FloatScale:
			b.acc.addFloat(t, v)
		default:
			b.acc.addDecimal(t, v)
		}
		if b.acc.end-t < b.BoundaryWidth {
			b.Boundary.add(t, v)
		}
	}
	b.Distribution.reset(s.Scale)
	if !b.IsCounter && b.HasDistribution(b.From, b.To) {
		b.Distribution.build(s, b.DistributionWidth)
	}
	return b.flush()
}

// rowTime returns the timestamp of the row for the interval that ends at end; see MidnightOffset.
func (b *Builder) rowTime(end int64) int64 {
	if end == b.From {
		return end + MidnightOffset
	}
	return end
}

// start sets the fields that the first sample of an interval determines.
func (a *accumulator) start(t, v int64) {
	a.first, a.firstTime = v, t
	a.last, a.lastTime = v, t
	a.min, a.max = v, v
}

// magnitude returns the absolute value of v without a branch. It is too low by one if v is negative.
func magnitude(v int64) int64 { return v ^ v>>63 }

func (a *accumulator) addDecimal(t, v int64) {
	if a.count == 0 {
		a.start(t, v)
	}
	if v < a.last {
		a.correction += a.last
		a.resets++
		a.magnitude |= magnitude(a.last)
	}
	if v != a.last {
		a.changes++
	}
	a.min, a.max = min(a.min, v), max(a.max, v)
	a.sum += v
	a.magnitude |= magnitude(v)
	a.count++
	a.last = v
	a.lastTime = t
	a.stale = 0
}

// addFloat adds a value given as float64 bits. As in PromQL, min and max are NaN only if all values are.
func (a *accumulator) addFloat(t, bits int64) {
	v := math.Float64frombits(uint64(bits))
	if a.count == 0 {
		a.start(t, bits)
	}
	last := fromBits(a.last)
	if v < last {
		a.floatCorrection, a.correctionComp = kahansum.Inc(last, a.floatCorrection, a.correctionComp)
		a.resets++
	}
	if v != last && !(math.IsNaN(v) && math.IsNaN(last)) {
		a.changes++
	}
	if lo := fromBits(a.min); v < lo || math.IsNaN(lo) {
		a.min = bits
	}
	if hi := fromBits(a.max); v > hi || math.IsNaN(hi) {
		a.max = bits
	}
	sum, comp := kahansum.Inc(v, a.floatSum, a.sumComp)
	if math.IsInf(sum, 0) && !math.IsInf(v, 0) && !math.IsInf(a.floatSum, 0) {
		a.overflow = math.Copysign(math.MaxFloat64, sum)
	}
	a.floatSum, a.sumComp = sum, comp
	a.count++
	a.last = bits
	a.lastTime = t
	a.stale = 0
}

// fillEmpty sets the unused fields of an empty aggregate close to those of the previous one, which compresses better
// than zeros.
func (a *accumulator) fillEmpty(prev *Aggregates) {
	var last int64
	if n := prev.Len(); n > 0 {
		last = prev.Columns[encoding.Last][n-1]
	}
	a.start(a.end, last)
}

func fromBits(bits int64) float64 { return math.Float64frombits(uint64(bits)) }

// maxDecimal is the exclusive bound of a stored decimal.
const maxDecimal = 1e18

// flush appends the current aggregate. It returns false if a sum might overflow its column.
func (b *Builder) flush() bool {
	a := &b.acc
	// a.magnitude is at least the largest absolute decimal, less one. Times the count, it thus bounds both the sum and
	// the correction, and the factor of 2 leaves a margin.
	if b.Aggregates.Scale == encoding.FloatScale {
		a.sum = int64(math.Float64bits(cmp.Or(a.overflow, a.floatSum+a.sumComp)))
		a.correction = int64(math.Float64bits(a.floatCorrection + a.correctionComp))
	} else if float64(a.magnitude)*2*float64(a.count) >= maxDecimal {
		return false
	}
	if a.count == 0 && a.stale == 0 {
		return true // No interval has started yet.
	}
	if a.count == 0 { // The interval has only stale markers.
		a.fillEmpty(&b.Aggregates)
	}
	// The last sample is in the aggregate, so it need not be a boundary sample too.
	if n := len(b.Boundary.Times); n > 0 && a.count > 0 && b.Boundary.Times[n-1] == a.lastTime {
		b.Boundary.Times = b.Boundary.Times[:n-1]
		b.Boundary.Values = b.Boundary.Values[:n-1]
	}

	dst := &b.Aggregates.Columns
	put := func(c encoding.Column, v int64) { dst[c] = append(dst[c], v) }
	put(encoding.Time, b.rowTime(a.end))
	put(encoding.Count, a.count)
	put(encoding.Sum, a.sum)
	put(encoding.Min, a.min)
	put(encoding.Max, a.max)
	put(encoding.First, a.first)
	put(encoding.FirstTime, a.firstTime)
	put(encoding.Last, a.last)
	put(encoding.LastTime, a.lastTime)
	put(encoding.ResetCorrection, a.correction)
	put(encoding.Resets, a.resets)
	put(encoding.Changes, a.changes)
	put(encoding.Stale, a.stale)
	return true
}
