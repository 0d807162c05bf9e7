// Package cliutil formats command output: progress, tables, sizes, counts and times. Times are always in UTC. It also
// has the flags that commands share.
package cliutil

import (
	"fmt"
	"time"
)

// Day formats a Unix ms timestamp as a date.
func Day(t int64) string { return time.UnixMilli(t).UTC().Format(time.DateOnly) }

// Time formats a Unix ms timestamp with second precision.
func Time(t int64) string { return time.UnixMilli(t).UTC().Format(time.DateTime) }

// Bytes formats a size, such as "1.5 GiB".
func Bytes(n int64) string {
	const units = "KMGTP"
	value := float64(n)
	unit := -1 // Index into units, or -1 for plain bytes.
	for value >= 1024 && unit < len(units)-1 {
		value /= 1024
		unit++
	}
	if unit < 0 {
		return fmt.Sprintf("%d B", n)
	}
	return fmt.Sprintf("%.1f %ciB", value, units[unit])
}

// Count formats a number, such as "1.5 million".
func Count(n int64) string {
	switch {
	case n >= 1e9:
		return fmt.Sprintf("%.1f billion", float64(n)/1e9)
	case n >= 1e6:
		return fmt.Sprintf("%.1f million", float64(n)/1e6)
	}
	return fmt.Sprint(n)
}

// Plural formats a count with a regular noun, such as "2 blocks".
func Plural(n int, noun string) string {
	if n == 1 {
		return "1 " + noun
	}
	return fmt.Sprintf("%d %ss", n, noun)
}
