package ingester

import (
	"context"
	"encoding/json"
	"os"
	"path/filepath"
	"sync/atomic"
	"time"

	"github.com/varvedb/varve/pkg/disk"
)

// Senders do not retry samples that are rejected as too old. If the clock is far ahead, a single sample that a
// recording rule writes would make all current samples look that old. Their age is therefore measured with a clock that
// does not jump, the steadyClock.
//
// For example, if the wall clock jumps from 12:00 to 15:00, the steady clock runs on from 12:00, with an Offset of 3h.
// It follows the wall clock again once that is set back, or has kept this offset for clockProbation.

const (
	// maxClockStep is the largest change of the wall clock that is believed at once.
	maxClockStep = 10 * time.Minute
	// clockProbation is the uptime after which a larger one is believed. Downtime cannot be told from such a change, so
	// it extends the out-of-order window for this long.
	clockProbation = 7 * 24 * time.Hour
	// clockFile keeps the steadyClock across restarts. The name is not a valid tenant ID.
	clockFile = "clock~"
)

// steadyClock is a reading of a clock that advances with the uptime, and follows only plausible changes of the wall
// clock.
type steadyClock struct {
	Time    int64         `json:"time"`    // Unix ms.
	Offset  int64         `json:"offset"`  // The wall clock minus Time at the last jump, in ms.
	Doubted time.Duration `json:"doubted"` // The uptime since that jump.
	uptime  time.Duration // Options.Uptime at the time of this reading.
}

// savedClock is the content of clockFile.
type savedClock struct {
	steadyClock
	// HasInventory is always saved as true. Every start rewrites the file, so a build that does not know the field
	// gives itself away by dropping it.
	HasInventory bool `json:"has_inventory"`
}

// at returns the reading for a later uptime, at which the wall clock shows now (Unix ms).
func (c steadyClock) at(uptime time.Duration, now int64) steadyClock {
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
		return steadyClock{Time: now, uptime: uptime}
	}
	return c
}

// trustedTime returns the wall time now (Unix ms), less any jump ahead that is still in doubt.
func (i *Ingester) trustedTime(now int64) int64 {
	last := i.steady.Load()
	if now-last.Time <= maxClockStep.Milliseconds() { // Spares each late sample a call to Uptime.
		return now
	}
	return min(now, last.at(i.opts.Uptime(), now).Time)
}

// loadClock continues from the last reading of the previous process. Without one, the wall clock is believed.
// The downtime is not added to the reading, so one of more than maxClockStep looks like a jump ahead.
// It returns what was saved, or the zero value.
func (i *Ingester) loadClock() savedClock {
	saved := savedClock{steadyClock: steadyClock{uptime: i.opts.Uptime()}}
	data, err := os.ReadFile(filepath.Join(i.cfg.Dir, clockFile))
	if err != nil {
		return savedClock{}
	}
	if err := json.Unmarshal(data, &saved); err != nil {
		return savedClock{}
	}
	i.steady.Store(&saved.steadyClock)
	return saved
}

// tickClock takes and saves a reading. Calls must not overlap.
func (i *Ingester) tickClock(context.Context) {
	now := i.now().UnixMilli()
	last := i.steady.Load()
	next := last.at(i.opts.Uptime(), now)
	i.steady.Store(&next)
	jumpedAhead := next.Offset != last.Offset && next.Offset > 0
	if jumpedAhead {
		i.log.Info("extending the out-of-order window for a week, after downtime or a jump of the clock",
			"by", time.Duration(now-next.Time)*time.Millisecond)
	}

	data, _ := json.Marshal(savedClock{steadyClock: next, HasInventory: true}) // It cannot fail.
	// An outdated reading only extends the window, and a failing disk is reported elsewhere.
	_ = disk.WriteFile(filepath.Join(i.cfg.Dir, clockFile), data)
}

// rewindTimers moves the times that the head has noted back to now (Unix ms), if the clock has been set back since.
// Whatever waits for one of them to age then starts its wait again, instead of waiting for the clock to catch up.
func (h *tenantHead) rewindTimers(now int64) {
	timers := []*atomic.Int64{&h.lastWrite, &h.schedule.checkpointedAt, &h.schedule.cutAt, &h.progress.advancedAt}
	for _, noted := range timers {
		if t := noted.Load(); isFuture(t, now) {
			noted.CompareAndSwap(t, now)
		}
	}
	h.shipper.rewindTimers(now)
}

// isFuture reports whether t can only have come from a clock that was ahead. Times are in Unix ms.
func isFuture(t, now int64) bool { return t > now+maxClockStep.Milliseconds() }

// hasStrandedSamples reports whether the head has samples from a clock that was far ahead. No newer sample would ever
// push them into a block, so they could be neither uploaded nor erased.
func (h *tenantHead) hasStrandedSamples(now int64) bool {
	newest := h.db.Stats().Times.Max
	if newest <= now+dayMillis+h.ing.cfg.CreationGracePeriod.Milliseconds() {
		return false
	}
	// advancedAt is the wall time at which the newest timestamp last grew.
	// As long as such samples keep arriving, it is this ingester's clock that is behind.
	return now-h.progress.advancedAt.Load() >= h.ing.cfg.BlockDuration.Milliseconds()
}
