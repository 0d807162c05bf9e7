package cliutil

import (
	"fmt"
	"math"
	"strconv"
	"time"

	"github.com/prometheus/common/model"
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

// ParseTime converts the value of a time flag to Unix ms. It returns defaultMillis if text is empty.
func ParseTime(text string, now time.Time, defaultMillis int64) (int64, error) {
	switch text {
	case "":
		return defaultMillis, nil
	case "now":
		return now.UnixMilli(), nil
	}
	for _, layout := range []string{time.RFC3339, time.DateOnly} {
		if t, err := time.Parse(layout, text); err == nil {
			return t.UnixMilli(), nil
		}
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
	if seconds, err := strconv.ParseFloat(text, 64); err == nil && math.Abs(seconds) < maxSeconds {
		return int64(math.Round(seconds * 1000)), nil
	}
	return 0, fmt.Errorf("invalid time %q: expected a value such as 2026-12-20T14:00:00Z, 2026-12-20, 1797775200 or -7d",
		text)
}
