package input

import (
	"fmt"
	"math"
	"regexp"
	"strconv"
	"strings"
	"time"

	"github.com/alecthomas/units"
	"github.com/prometheus/common/model"
)

var (
	decimal = regexp.MustCompile(`^[+-]?(\d+(_\d+)*\.?\d*|\.\d+)([eE][+-]?\d+)?$`)
	octal   = regexp.MustCompile(`^[+-]?0[\d_]`)
	// In much of the world, 100.000 is a hundred thousand.
	thousands = regexp.MustCompile(`^[+-]?[1-9]\d{0,2}\.\d{3}$`)
)

// Decimal reads a finite number for which three decimals are usual, such as a price or a factor.
func Decimal(text string) (float64, error) {
	text = strings.TrimSpace(text)
	v, err := strconv.ParseFloat(strings.ReplaceAll(text, "_", ""), 64)
	switch {
	case strings.Contains(text, ","):
		return 0, commaError(text)
	case err != nil || !decimal.MatchString(text):
		return 0, fmt.Errorf("expected a number such as 2.5 or 100000, got %q", text)
	case octal.MatchString(text):
		return 0, fmt.Errorf("%q could be octal or decimal; remove the leading zero", text)
	}
	return v, nil
}

func commaError(text string) error {
	return fmt.Errorf("%q has a comma; write a number with a decimal point and no thousands separator, as in 1250.50",
		text)
}

// Number reads a quantity that may be in the thousands. Unlike Decimal, it refuses a point before three digits.
func Number(text string) (float64, error) {
	if text = strings.TrimSpace(text); thousands.MatchString(text) {
		return 0, fmt.Errorf("the point in %q could separate thousands or decimals; write %s or %s0",
			text, strings.Replace(text, ".", "", 1), text)
	}
	return Decimal(text)
}

// Integer reads a whole Number, such as 1000000 or 1e6.
func Integer(text string) (int64, error) {
	v, err := Number(text)
	if err != nil {
		return 0, err
	}
	digits := strings.ReplaceAll(strings.TrimSpace(text), "_", "")
	if exact, err := strconv.ParseInt(digits, 10, 64); err == nil { // A float64 has only 53 bits.
		return exact, nil
	}
	if v != math.Trunc(v) || math.Abs(v) >= math.MaxInt64 {
		return 0, fmt.Errorf("expected an integer, got %q", text)
	}
	return int64(v), nil
}

// Size reads a Number of bytes with a unit, such as 512MiB. As in Prometheus, MB means the same as MiB.
func Size(text string) (int64, error) {
	text = strings.TrimSpace(text)
	number := strings.TrimRight(text, " KMGTPEiB")
	size, err := units.ParseBase2Bytes(number + strings.TrimSpace(text[len(number):]))
	if err != nil {
		return 0, fmt.Errorf("expected a size such as 512MiB or 1.5GiB, got %q", text)
	}
	if thousands.MatchString(number) {
		_, err = Number(number)
	}
	return int64(size), err
}

// Duration reads a duration in Go's format or in Prometheus', which adds days, weeks and years.
func Duration(text string) (time.Duration, error) {
	text = strings.TrimSpace(text)
	if d, err := time.ParseDuration(text); err == nil {
		return d, nil
	}
	d, err := model.ParseDuration(text)
	if err != nil {
		return 0, fmt.Errorf("invalid duration %q: expected a duration such as 90s, 2h or 1d", text)
	}
	return time.Duration(d), nil
}

// Timestamp reads an instant in RFC 3339 format. A space may replace the T, and the offset may lack its colon. Without
// an offset, the writer's time zone would be a guess.
func Timestamp(text string) (t time.Time, ok bool) {
	text = strings.Replace(strings.TrimSpace(text), " ", "T", 1)
	for _, layout := range []string{time.RFC3339, "2006-01-02T15:04:05Z0700"} {
		if t, err := time.Parse(layout, text); err == nil {
			return t, true
		}
	}
	return time.Time{}, false
}

// Time reads a Timestamp, or a date such as 2026-12-20, which means its start in UTC.
func Time(text string) (t time.Time, ok bool) {
	if t, err := time.Parse("2006-1-2", strings.TrimSpace(text)); err == nil {
		return t, true
	}
	return Timestamp(text)
}
