package downsample

import (
	"math"

	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/pkg/alias"
)

// Convert multiplies all values in place by a unit conversion factor and returns their new scale (number of decimal
// places). Decimals are converted to floats only if no scale can represent the products.
func Convert(columns [][]int64, scale int, factor float64) int {
	if factor == 1 {
		return scale
	}
	if scale != encoding.FloatScale {
		for newScale := range encoding.MaxScale + 1 {
			multiplier := factor * math.Pow10(newScale-scale)
			integer := int64(math.Round(multiplier))
			if integer < 1 || math.Abs(multiplier-float64(integer)) > 1e-9*multiplier || !canMultiply(columns, integer) {
				continue
			}
			multiplyAll(columns, integer)
			return newScale
		}
	}
	columnsToFloats(columns, scale)
	for _, values := range columns {
		for i, bits := range values {
			values[i] = int64(math.Float64bits(alias.Multiply(encoding.Float(bits, encoding.FloatScale), factor)))
		}
	}
	return encoding.FloatScale
}

func multiplyAll(columns [][]int64, multiplier int64) {
	for _, values := range columns {
		for i, v := range values {
			if v != StaleMarker {
				values[i] = v * multiplier
			}
		}
	}
}

func canMultiply(columns [][]int64, multiplier int64) bool {
	for _, values := range columns {
		for _, v := range values {
			if v != StaleMarker && (v > math.MaxInt64/multiplier || v < -math.MaxInt64/multiplier) {
				return false
			}
		}
	}
	return true
}
