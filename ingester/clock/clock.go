// Package clock provides a clock that does not jump.
//
// Senders do not retry samples that are rejected as too old. If the clock is far ahead, a single sample that a
// recording rule writes would make all current samples look that old. Their age is therefore measured with a clock that
// does not jump, the Steady.
//
// For example, if the wall clock jumps from 12:00 to 15:00, the steady clock runs on from 12:00, with an Offset of 3h.
// The steady clock follows the wall clock again once the wall clock is set back, or has kept this offset for
// clockProbation.
package clock

import (
	"encoding/json"
	"log/slog"
	"os"
	"path/filepath"
	"sync/atomic"
	"time"

	"github.com/varvedb/varve/pkg/disk"
)

const (
	// maxClockStep is the largest change of the wall clock that is believed at once.
	maxClockStep = 10 * time.Minute
	// clockProbation is the uptime after which a larger change is believed. Downtime cannot be told from such a change, so
	// downtime extends the out-of-order window for this long.
	clockProbation = 7 * 24 * time.Hour
	// File keeps the Steady across restarts. The name is not a valid tenant ID.
	File = "clock~"
)

// Steady advances with the uptime, and follows only plausible changes of the wall clock. It is safe for concurrent
// use.
type Steady struct {
	file   string
	now    func() time.Time
	uptime func() time.Duration
	log    *slog.Logger
	last   atomic.Pointer[reading]
}

// New returns a clock that is saved in dir. uptime is monotonic.
func New(dir string, now func() time.Time, uptime func() time.Duration, log *slog.Logger) *Steady {
	c := &Steady{file: filepath.Join(dir, File), now: now, uptime: uptime, log: log}
	c.last.Store(&reading{Time: now().UnixMilli(), uptime: uptime()})
	return c
}

// reading is the content of File.
type reading struct {
	Time    int64         `json:"time"`    // Unix ms.
	Offset  int64         `json:"offset"`  // The wall clock minus Time at the last jump, in ms.
	Doubted time.Duration `json:"doubted"` // The uptime since that jump.
	uptime  time.Duration // At the time of this reading.
}

// at returns the reading for a later uptime, at which the wall clock shows now (Unix ms).
func (c reading) at(uptime time.Duration, now int64) reading {
	near := func(a, b int64) bool { return max(a-b, b-a) <= maxClockStep.Milliseconds() }
	elapsed := uptime - c.uptime
	c.Time += elapsed.Milliseconds()
	c.Doubted += elapsed
	c.uptime = uptime

	jumped := !near(now, c.Time+c.Offset)
	if jumped {
		c.Offset = now - c.Time
		c.Doubted = 0
	}
	if near(now, c.Time) || c.Doubted >= clockProbation {
		return reading{Time: now, uptime: uptime}
	}
	return c
}

// Trusted returns the wall time now (Unix ms), less any jump ahead that is still in doubt.
func (c *Steady) Trusted(now int64) int64 {
	last := c.last.Load()
	if now-last.Time <= maxClockStep.Milliseconds() { // Spares each late sample a call to uptime.
		return now
	}
	return min(now, last.at(c.uptime(), now).Time)
}

// Load continues from the last reading of the previous process. Without one, the wall clock is believed.
// The downtime is not added to the reading, so one of more than maxClockStep looks like a jump ahead.
func (c *Steady) Load() {
	saved := reading{uptime: c.uptime()}
	exists, err := disk.ReadJSON(c.file, &saved)
	if err != nil {
		c.log.Error("last reading of the clock is unreadable, using the time of its file", "err", err)
		info, err := os.Stat(c.file)
		if err != nil {
			return
		}
		saved = reading{Time: info.ModTime().UnixMilli(), uptime: c.uptime()}
	}
	if exists {
		c.last.Store(&saved)
	}
}

// Tick takes and saves a reading. Calls must not overlap.
func (c *Steady) Tick() {
	now := c.now().UnixMilli()
	last := c.last.Load()
	next := last.at(c.uptime(), now)
	c.last.Store(&next)
	jumpedAhead := next.Offset != last.Offset && next.Offset > 0
	if jumpedAhead {
		c.log.Info("extending the out-of-order window for a week, after downtime or a jump of the clock",
			"by", time.Duration(now-next.Time)*time.Millisecond)
	}

	data, _ := json.Marshal(next) // It cannot fail.
	// An outdated reading only extends the window, and a failing disk is reported elsewhere.
	_ = disk.WriteFile(c.file, data)
}

// IsFuture reports whether t can only have come from a clock that was ahead. Times are in Unix ms.
func IsFuture(t, now int64) bool { return t > now+maxClockStep.Milliseconds() }
