package tally

import (
	"math"
	"strconv"
	"strings"
)

// TimeFormat is the layout of times in text for people.
const TimeFormat = "2006-01-02 15:04"

// FormatMoney rounds an amount to two decimals, as in 1,234.50.
func FormatMoney(v float64) string { return FormatPrice(RoundMoney(v)) }

// FormatPrice is like FormatMoney, but keeps further decimals, as in 0.085 per kWh.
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

// Cell returns nil for an undefined figure, such as a ratio of nothing, which JSON cannot encode as a number.
func Cell(v float64) any {
	if math.IsNaN(v) || math.IsInf(v, 0) {
		return nil
	}
	return v
}
