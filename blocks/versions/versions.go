// Package versions detects changes to a tenant's samples. Each hour of sample time has a version: a number that changes
// whenever a read of that hour might return something else, and that does not return to an earlier value.
//
// Each source of samples counts its changes in a Log, starting from a random number. The version of an hour is the sum
// over all sources, so it also changes when a source restarts, appears or disappears.
package versions

import (
	"math/rand/v2"
	"sync"
	"time"
)

// Hour is the time span that shares a version, in ms.
const Hour = int64(time.Hour / time.Millisecond)

const hoursPerDay = 24

// MaxHours limits the length of Hours. It is about 15 years.
const MaxHours = 1 << 17

// HourOf returns the number of the hour that contains t (Unix ms), counted from the Unix epoch.
func HourOf(t int64) int64 { return floorDiv(t, Hour) }

func floorDiv(a, b int64) int64 {
	if a%b < 0 {
		return a/b - 1
	}
	return a / b
}

// Hours holds the versions of consecutive hours.
type Hours struct {
	First  int64 // see HourOf
	Values []uint64
}

// ForDays returns zero versions for the UTC days that overlap [mint, maxt] (Unix ms), unless they exceed MaxHours.
func ForDays(mint, maxt int64) (_ Hours, ok bool) {
	first := floorDiv(HourOf(mint), hoursPerDay)
	last := floorDiv(HourOf(maxt), hoursPerDay)
	n := (last - first + 1) * hoursPerDay
	if n <= 0 || n > MaxHours {
		return Hours{}, false
	}
	return Hours{First: first * hoursPerDay, Values: make([]uint64, n)}, true
}

// Bounds returns the first and the last timestamp of the hours, in Unix ms.
func (h Hours) Bounds() (mint, maxt int64) {
	return h.First * Hour, (h.First+int64(len(h.Values)))*Hour - 1
}

// Within returns the part of h.Values for the hours that overlap [mint, maxt] (Unix ms).
func (h Hours) Within(mint, maxt int64) []uint64 { return h.span(spanOf(mint, maxt)) }

func (h Hours) span(s span) []uint64 {
	from := max(s.first-h.First, 0)
	to := min(s.last-h.First+1, int64(len(h.Values)))
	if from >= to {
		return nil
	}
	return h.Values[from:to]
}

// span is an inclusive range of hours.
type span struct{ first, last int64 }

func spanOf(mint, maxt int64) span { return span{first: HourOf(mint), last: HourOf(maxt)} }

// maxSpans bounds the size of a Log. A full Log starts over, which changes the version of every hour.
const maxSpans = 1 << 13

// Log counts the changes of one source. The zero value is ready to use. It is safe for concurrent use.
type Log struct {
	mu      sync.Mutex
	base    uint64
	changes map[span]uint64 // nil until base is chosen
	items   map[Item]bool
}

// Record counts a change to the samples in [mint, maxt] (Unix ms). Call it after the change is visible to reads and
// before it is acknowledged. Readers get the versions before they read, so whatever they miss changes a version later.
func (l *Log) Record(mint, maxt int64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.record(mint, maxt)
}

func (l *Log) record(mint, maxt int64) {
	if len(l.changes) >= maxSpans {
		l.changes = nil
	}
	if l.changes != nil { // Otherwise the next AddTo chooses a new base, which changes every version anyway.
		l.changes[spanOf(mint, maxt)]++
	}
}

// Item is something that affects reads of [MinTime, MaxTime] (Unix ms), such as a block.
type Item struct {
	ID               string // identifies the content
	State            uint64 // changes with the way in which the content is read
	MinTime, MaxTime int64
}

// Track records a change for each item that was added or removed since the last call. It retains items.
func (l *Log) Track(items map[Item]bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for item := range items {
		if !l.items[item] { // Added.
			l.record(item.MinTime, item.MaxTime)
		}
	}
	for item := range l.items {
		if !items[item] { // Removed.
			l.record(item.MinTime, item.MaxTime)
		}
	}
	l.items = items
}

// AddTo adds the source's versions to dst.
func (l *Log) AddTo(dst Hours) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.changes == nil {
		l.base = rand.Uint64()
		l.changes = map[span]uint64{}
	}
	add(dst.Values, l.base)
	for s, n := range l.changes {
		add(dst.span(s), n)
	}
}

func add(values []uint64, n uint64) {
	for i := range values {
		values[i] += n
	}
}

// Link gives all hours that overlap [mint, maxt] (Unix ms) one version, which changes if any of theirs does.
// It serves days whose raw samples have expired, where one new sample can change how the whole day is read.
func (h Hours) Link(mint, maxt int64) {
	values := h.Within(mint, maxt)
	sum := uint64(0)
	for _, v := range values {
		sum += v
	}
	clear(values)
	add(values, sum)
}
