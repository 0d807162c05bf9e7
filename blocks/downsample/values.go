package levels

import (
	"math"
	"slices"

	columns "github.com/varvedb/varve/blocks/encoding"
)

// Values says how many samples of a day have which value, for questions such as how long a GPU was idle.
type Values struct {
	Ends, Values, Counts []int64 // of rows, by end
	Intervals            []int64 // ms for which each sample stands: see coverage
	Scale                int
	Rounded              bool // a Builder has changed a value
}

// Reset drops all.
func (v *Values) Reset() {
	*v = Values{v.Ends[:0], v.Values[:0], v.Counts[:0], v.Intervals[:0], columns.Floats, false}
}

// lookback (ms) is for how long PromQL takes a sample for the latest one at most, by default.
const lookback = 5 * 60_000

// coverage adds up for how long a series has a value: from each sample to the next one, or to a stale marker, but for
// no longer than the lookback. So a scrape that was missed counts, as in a subquery, and a pause between two jobs does
// not.
type coverage struct {
	sum  int64 // ms
	gap  int64 // ms that the sample before was the latest one
	at   int64 // Unix ms of the latest sample
	open bool  // that sample is not counted yet
}

// until counts the latest sample up to a time.
func (c *coverage) until(t int64) {
	if c.open {
		c.gap, c.open = min(t-c.at, lookback), false
		c.sum += c.gap
	}
}

// endDay counts the last sample of a day. The next day counts from its own first sample, which is due one gap later.
func (c *coverage) endDay(end int64) { c.until(max(end, c.at+c.gap)) }

// Len returns how many rows there are.
func (v *Values) Len() int { return len(v.Ends) }

// mostExact is up to how many different values of a day are kept as they are.
const mostExact = 128

// A value is kept as it is, too, if one in so many samples has it: it may be the limit that somebody asks about.
const frequent = 16

// add appends the values of a day. It changes their order.
func (v *Values) add(end, interval int64, all []int64) {
	begin := v.Len()
	v.count(all)
	if len(v.Values)-begin > mostExact {
		v.round(begin, int64(len(all)/frequent))
	}
	for range v.Values[begin:] {
		v.Ends, v.Intervals = append(v.Ends, end), append(v.Intervals, interval)
	}
}

// count appends the different values in their order, and how often each is there.
func (v *Values) count(all []int64) {
	var near [256]int64 // most gauges have a few values that are close together, which need no sorting
	if least := slices.Min(all); uint64(slices.Max(all)-least) < uint64(len(near)) {
		for _, value := range all {
			near[value-least]++
		}
		for i, n := range near {
			if n > 0 {
				v.Values, v.Counts = append(v.Values, least+int64(i)), append(v.Counts, n)
			}
		}
		return
	}
	slices.Sort(all)
	for i, value := range all {
		if i == 0 || value != all[i-1] {
			v.Values, v.Counts = append(v.Values, value), append(v.Counts, 0)
		}
		v.Counts[len(v.Counts)-1]++
	}
}

// round rounds the values from begin on, and joins those that become the same. A value that more than so many samples
// have stays as it is.
func (v *Values) round(begin int, many int64) {
	round, n := rounded, begin
	if v.Scale == columns.Floats {
		round = roundedFloat
	}
	for i := begin; i < len(v.Values); i++ {
		value, count := round(v.Values[i]), v.Counts[i]
		if count > many {
			value = v.Values[i]
		}
		v.Rounded = v.Rounded || value != v.Values[i]
		if n > begin && v.Values[n-1] == value {
			v.Counts[n-1] += count
			continue
		}
		v.Values[n], v.Counts[n] = value, count
		n++
	}
	v.Values, v.Counts = v.Values[:n], v.Counts[:n]
}

// exactUpTo is up to which decimal none is rounded.
const exactUpTo = 1000

// rounded returns the nearest number with few digits, at most 0.13 % away. Limits have few digits, too, so what is
// exactly at a limit, as the power of a GPU that is capped, stays there.
func rounded(v int64) int64 {
	if v < 0 {
		return -rounded(-v)
	}
	unit := int64(1)
	for v/unit >= 10*exactUpTo {
		unit *= 10
	}
	switch first := v / unit; {
	case first < exactUpTo:
		return v
	case first < 2*exactUpTo:
		unit *= 2
	case first < 5*exactUpTo:
		unit *= 5
	default:
		unit *= 10
	}
	return (v + unit/2) / unit * unit
}

// roundedFloat is rounded for the bits of a float.
func roundedFloat(bits int64) int64 {
	f := columns.Float(bits, columns.Floats)
	if size := math.Abs(f); !(size > 1e-280 && size < 1e280) { // 0, NaN and infinities stay
		return bits
	}
	places := 9 - int(math.Floor(math.Log10(math.Abs(f))))
	if places < 0 {
		f = float64(rounded(int64(f/math.Pow10(-places)))) * math.Pow10(-places)
	} else {
		f = float64(rounded(int64(f*math.Pow10(places)))) / math.Pow10(places)
	}
	return int64(math.Float64bits(f))
}
