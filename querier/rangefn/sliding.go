package rangefn

import (
	"github.com/varvedb/varve/blocks/encoding"
)

// SlidingSum sums a column over a sliding range.
type SlidingSum struct {
	fast   fastPath
	column Samples
}

// Load starts a new column; see downsample.Samples for the meaning of scale.
func (t *SlidingSum) Load(values []int64, scale int) {
	t.column.Values, t.column.Scale = values, scale
	t.fast.Samples = &t.column
	// With an empty previous range, fastPath.sum discards its running total at the next call.
	t.fast.from, t.fast.to = 0, 0
}

// Eval returns the sum of [low, high). Neither bound may decrease between calls.
func (t *SlidingSum) Eval(low, high int) float64 {
	if low >= high {
		return 0
	}
	// Only decimals slide. Subtracting floats would leave rounding errors, so their range is summed anew.
	if t.fast.Scale != encoding.FloatScale {
		return t.fast.sum(low, high)
	}
	return t.fast.sumFloats(low, high)
}

// SlidingExtreme finds a column's minimum or maximum over a sliding range.
type SlidingExtreme struct {
	fast   fastPath
	column Samples
	sign   int64
}

// Load starts a new column. sign is 1 for the maximum and -1 for the minimum.
func (e *SlidingExtreme) Load(values []int64, scale int, sign int64) {
	e.column.Values, e.column.Scale = values, scale
	e.fast.Samples = &e.column
	e.sign = sign
	// These are positions in the previous column. At 0, fastPath.extreme and extremeValue start over.
	e.fast.extremes.mid = 0
	e.fast.found = 0
	e.fast.buildKeys(sign)
}

// Eval returns the extreme of [low, high). Neither bound may decrease between calls.
func (e *SlidingExtreme) Eval(low, high int) float64 {
	return e.fast.extremeValue(e.fast.extreme(e.sign, low, high), low, high)
}
