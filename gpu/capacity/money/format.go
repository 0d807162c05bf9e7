package money

import (
	"math"
	"strconv"
	"strings"
)

// Format rounds an amount to two decimals, as in 1,234.50.
func Format(v float64) string { return FormatPrice(Round(v)) }

// FormatPrice is like Format, but keeps further decimals, as in 0.085 per kWh.
func FormatPrice(v float64) string {
	whole, fraction, _ := strings.Cut(strconv.FormatFloat(math.Abs(v), 'f', -1, 64), ".")
	text := WithCommas(whole) + "." + fraction + strings.Repeat("0", max(0, 2-len(fraction)))
	if v < 0 {
		return "-" + text
	}
	return text
}

// WithCommas separates the thousands of an unsigned integer.
func WithCommas(digits string) string {
	for i := len(digits) - 3; i > 0; i -= 3 {
		digits = digits[:i] + "," + digits[i:]
	}
	return digits
}
