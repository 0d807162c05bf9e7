package downsample

import (
	"math"

	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/pkg/alias"
)

// A decimal is a value times 10^scale: 1.25 is 125 at scale 2. At encoding.FloatScale, the integers hold float64 bits
// instead. A decimal must convert back to exactly the float of its sample. Readers compare values across days, files
// and ingesters, so an error in the last bit makes a constant counter look reset. Decimals therefore come only from
// encoding.ToDecimal, which checks each value, and from multiplyExactly.

// exactLimit bounds the integers of up to 15 digits. At any scale, those map one to one to floats.
const exactLimit = 1e15

// multiplyExactly multiplies decimals in place. If a product would reach exactLimit, it changes nothing and returns
// false.
func multiplyExactly(columns [][]int64, multiplier int64) bool {
	limit := (exactLimit - 1) / multiplier
	for _, values := range columns {
		for _, v := range values {
			if v != StaleMarker && (v > limit || v < -limit) {
				return false
			}
		}
	}
	for _, values := range columns {
		for i, v := range values {
			if v != StaleMarker {
				values[i] = v * multiplier
			}
		}
	}
	return true
}

// rescale converts values in place between two scales, and returns the scale that they then have. It falls back to
// floats if the new scale has fewer decimal places, or if a value would reach exactLimit.
func rescale(columns [][]int64, from, to int) int {
	if from == to {
		return to
	}
	if from != encoding.FloatScale && from < to && multiplyExactly(columns, int64(math.Pow10(to-from))) {
		return to
	}
	for _, values := range columns {
		ToFloats(values, from)
	}
	return encoding.FloatScale
}

// Convert multiplies all values in place by a unit conversion factor and returns their new scale (number of decimal
// places). The results equal those of alias.Multiply, which converts samples that must be merged.
func Convert(columns [][]int64, scale int, factor float64) int {
	if factor == 1 {
		return scale
	}
	if multiplier, newScale, ok := decimalFactor(scale, factor); ok && multiplyExactly(columns, multiplier) {
		return newScale
	}
	for _, values := range columns {
		ToFloats(values, scale)
		for i, bits := range values {
			values[i] = int64(math.Float64bits(alias.Multiply(fromBits(bits), factor)))
		}
	}
	return encoding.FloatScale
}

// ConvertAlias is like Convert, but gives the results of alias.Alias.Convert. samples returns how many samples a value
// is the sum of.
func ConvertAlias(columns [][]int64, scale int, a alias.Alias, samples func(column, row int) float64) int {
	if !a.MayBePercent || !anyExceeds(columns, scale, a, samples) {
		return Convert(columns, scale, a.Factor)
	}
	for column, values := range columns {
		ToFloats(values, scale)
		for row, bits := range values {
			values[row] = int64(math.Float64bits(a.Convert(fromBits(bits), samples(column, row))))
		}
	}
	return encoding.FloatScale
}

func anyExceeds(columns [][]int64, scale int, a alias.Alias, samples func(column, row int) float64) bool {
	for column, values := range columns {
		for row, v := range values {
			if v != StaleMarker && a.Exceeds(encoding.Float(v, scale), samples(column, row)) {
				return true
			}
		}
	}
	return false
}

// decimalFactor expresses a factor as a multiplier and a new scale, in the two cases in which alias.Multiply gives the
// exact decimal result: the products are integers, or integers are divided by a power of ten.
func decimalFactor(scale int, factor float64) (multiplier int64, newScale int, ok bool) {
	if scale == encoding.FloatScale {
		return 0, 0, false
	}
	// For example, 1.25 is 125 at scale 2. Times 1000, it is 125 * 10 at scale 0.
	if factor > 1 && factor < exactLimit && math.Mod(factor, math.Pow10(scale)) == 0 {
		return int64(factor / math.Pow10(scale)), 0, true
	}
	if scale != 0 {
		return 0, 0, false
	}
	// For example, 125 times 0.001 is 125 at scale 3.
	for places := 1; places <= encoding.MaxScale; places++ {
		if 1/factor == math.Pow10(places) {
			return 1, places, true
		}
	}
	return 0, 0, false
}
