// Package tell has what commands tell people: how far long work is, and sizes, counts and times in words.
package tell

import (
	"fmt"
	"time"
)

// Day returns the date of a time in Unix ms.
func Day(t int64) string { return time.UnixMilli(t).UTC().Format(time.DateOnly) }

// Time returns a time in Unix ms to the second.
func Time(t int64) string { return time.UnixMilli(t).UTC().Format(time.DateTime) }

// Bytes returns a size, such as 1.5 GiB.
func Bytes(n int64) string {
	const units = "KMGTP"
	value, unit := float64(n), -1
	for value >= 1024 && unit < len(units)-1 {
		value, unit = value/1024, unit+1
	}
	if unit < 0 {
		return fmt.Sprintf("%d B", n)
	}
	return fmt.Sprintf("%.1f %ciB", value, units[unit])
}

// Count returns a large number, such as 1.5 million.
func Count(n int64) string {
	for _, unit := range []struct {
		size float64
		name string
	}{{1e9, " billion"}, {1e6, " million"}} {
		if float64(n) >= unit.size {
			return fmt.Sprintf("%.1f%s", float64(n)/unit.size, unit.name)
		}
	}
	return fmt.Sprint(n)
}

// Many returns how many there are of something, such as 2 days.
func Many(n int, what string) string {
	if n == 1 {
		return "1 " + what
	}
	return fmt.Sprintf("%d %ss", n, what)
}
