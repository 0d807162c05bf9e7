package columns

import "math"

// Floats is the scale of values that are kept as floats.
const Floats = -1

// MaxScale is the largest scale of decimals: readings with more places are results of a division.
const MaxScale = 9

var powers = [MaxScale + 1]float64{1, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6, 1e7, 1e8, 1e9}

// maxDecimal is what 18 digits can hold, the most in a Parquet decimal of 64 bits.
const maxDecimal = 1e18

// ToDecimal returns the integer d for which FromDecimal(d, scale) has the very bits of v, and false if there is none.
func ToDecimal(v float64, scale int) (d int64, ok bool) {
	shifted := v * powers[scale]
	if !(math.Abs(shifted) < maxDecimal) {
		return 0, false
	}
	d = int64(math.RoundToEven(shifted))
	return d, math.Float64bits(FromDecimal(d, scale)) == math.Float64bits(v)
}

// FromDecimal returns d divided by 10 to the power of scale.
func FromDecimal(d int64, scale int) float64 {
	if scale == 0 {
		return float64(d)
	}
	return float64(d) / powers[scale]
}

// Float returns the value that stands in a file of a scale as v: a decimal, or the bits of a float.
func Float(v int64, scale int) float64 {
	if scale == Floats {
		return math.Float64frombits(uint64(v))
	}
	return FromDecimal(v, scale)
}

// exceptions is the part of a metric's values, one in so many, that may fit no decimal of the metric's scale. They are
// kept as floats.
const exceptions = 100

// ScaleOf returns the smallest scale that fits nearly all of these values, or Floats. Values that no metric of decimals
// can have, as NaN and infinities, have no say.
func ScaleOf(values []float64) int {
	least := [MaxScale + 1]int{} // how many values need at least this scale
	n := 0
	for _, v := range values {
		if math.IsNaN(v) || math.IsInf(v, 0) {
			continue
		}
		n++
		for scale := range least {
			if _, ok := ToDecimal(v, scale); ok {
				least[scale]++
				break
			}
		}
	}
	fit := 0
	for scale, more := range least {
		if fit += more; fit >= n-n/exceptions {
			return scale
		}
	}
	return Floats
}
