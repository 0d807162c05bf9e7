package cliutil

import (
	"fmt"
	"math"
	"regexp"
	"time"

	"github.com/prometheus/common/model"

	"github.com/varvedb/varve/pkg/input"
)

// TimeFlag is the value of a time flag, which ParseTime accepts.
type TimeFlag string

// UnmarshalText implements encoding.TextUnmarshaler.
func (f *TimeFlag) UnmarshalText(text []byte) error {
	*f = TimeFlag(text)
	_, err := ParseTime(string(text), time.Time{}, 0)
	return err
}

// Millis is ParseTime for the flag.
func (f TimeFlag) Millis(now time.Time, defaultMillis int64) int64 {
	ms, _ := ParseTime(string(f), now, defaultMillis) // UnmarshalText has checked it.
	return ms
}

// dateWithoutDashes matches 2026, 202612 and 20261220, which as Unix seconds would be in 1970.
var dateWithoutDashes = regexp.MustCompile(`^20\d\d(\d\d){0,2}$`)

// ParseTime converts the value of a time flag to Unix ms. It returns defaultMillis if text is empty.
func ParseTime(text string, now time.Time, defaultMillis int64) (int64, error) {
	switch text {
	case "":
		return defaultMillis, nil
	case "now":
		return now.UnixMilli(), nil
	}
	if t, ok := input.Time(text); ok {
		return t.UnixMilli(), nil
	}
	if d, err := model.ParseDuration(text[1:]); err == nil {
		switch text[0] {
		case '-':
			return now.Add(-time.Duration(d)).UnixMilli(), nil
		case '+':
			return now.Add(time.Duration(d)).UnixMilli(), nil
		}
	}
	const maxSeconds = 1e12 // A larger number is probably in milliseconds.
	if seconds, err := input.Decimal(text); err == nil && math.Abs(seconds) < maxSeconds {
		if dateWithoutDashes.MatchString(text) {
			return 0, fmt.Errorf("%s could be a date or Unix seconds; write a date as 2026-12-20, or seconds as %[1]s.0", text)
		}
		return int64(math.Round(seconds * 1000)), nil
	}
	return 0, fmt.Errorf("invalid time %q: expected a value such as 2026-12-20T14:00:00Z, 2026-12-20, 1797775200 or -7d",
		text)
}
