package encoding

import "math"

// FloatScale marks values stored as float64 bits. Any other scale counts decimal places: 1.25 is 125 at scale 2.
const FloatScale = -1

// MaxScale is the maximum number of decimal places. Values with more usually come from a division and are inexact.
const MaxScale = 9

var powers = [MaxScale + 1]float64{1, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6, 1e7, 1e8, 1e9}

// maxDecimal is the exclusive bound of a 64-bit Parquet decimal, which has 18 digits.
const maxDecimal = 1e18

// ToDecimal returns the integer d for which FromDecimal(d, scale) is bit-identical to v, or false if there is none.
func ToDecimal(v float64, scale int) (d int64, ok bool) {
	shifted := v * powers[scale]
	if !(math.Abs(shifted) < maxDecimal) { // Unlike >=, this also rejects NaN.
		return 0, false
	}
	d = int64(math.RoundToEven(shifted))
	return d, math.Float64bits(FromDecimal(d, scale)) == math.Float64bits(v)
}

// FromDecimal returns d / 10^scale.
func FromDecimal(d int64, scale int) float64 {
	if scale == 0 {
		return float64(d)
	}
	return float64(d) / powers[scale]
}

// Float decodes a stored value: float64 bits if scale is FloatScale, otherwise a decimal.
func Float(v int64, scale int) float64 {
	if scale == FloatScale {
		return math.Float64frombits(uint64(v))
	}
	return FromDecimal(v, scale)
}

// OutlierRatio lets DetectScale choose a smaller scale at the cost of one in OutlierRatio values. Values that do not
// fit their series' scale are stored as floats.
const OutlierRatio = 100

// DetectScale returns the smallest scale that loses at most 1% of the values, compared with the best scale for each.
// It returns FloatScale if more than a third of the values fit no scale. That leaves room for rounding errors, which
// exporters introduce in up to a third of their values when they multiply by 0.001, for example. NaN and infinities are
// ignored.
func DetectScale(values []float64) int {
	counts := [MaxScale + 1]int{} // Number of values by the smallest scale that fits them.
	finite, decimals := 0, 0
	for _, v := range values {
		if math.IsNaN(v) || math.IsInf(v, 0) {
			continue
		}
		finite++
		for scale := range counts {
			if _, ok := ToDecimal(v, scale); ok {
				counts[scale]++
				decimals++
				break
			}
		}
	}
	if 3*decimals < 2*finite {
		return FloatScale
	}

	needed := decimals - finite/OutlierRatio
	fit := 0
	for scale, count := range counts {
		fit += count
		if fit >= needed {
			return scale
		}
	}
	return FloatScale
}
