package levels

import (
	"math"

	columns "github.com/varvedb/varve/blocks/encoding"
	lineage "github.com/varvedb/varve/pkg/alias"
)

// Convert multiplies numbers of a scale, given by column, by a factor, as where a unit has changed. It returns their
// scale then. They stay decimals where the factor is a power of ten, or a whole number.
func Convert(of [][]int64, scale int, factor float64) int {
	if factor == 1 {
		return scale
	}
	if scale != columns.Floats {
		for to := range columns.MaxScale + 1 {
			by := factor * math.Pow10(to-scale)
			whole := int64(math.Round(by))
			if whole < 1 || math.Abs(by-float64(whole)) > 1e-9*by || !fit(of, whole) {
				continue
			}
			multiplyAll(of, whole)
			return to
		}
	}
	toFloats(of, scale)
	for _, all := range of {
		for i, bits := range all {
			all[i] = int64(math.Float64bits(lineage.Multiply(columns.Float(bits, columns.Floats), factor)))
		}
	}
	return columns.Floats
}

func multiplyAll(of [][]int64, by int64) {
	for _, all := range of {
		for i, v := range all {
			if v != Marker {
				all[i] = v * by
			}
		}
	}
}

// fit tells whether all numbers can be multiplied.
func fit(of [][]int64, by int64) bool {
	for _, all := range of {
		for _, v := range all {
			if v != Marker && (v > math.MaxInt64/by || v < -math.MaxInt64/by) {
				return false
			}
		}
	}
	return true
}
