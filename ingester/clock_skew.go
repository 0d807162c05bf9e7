package ingester

import (
	"context"
	"time"

	"github.com/varvedb/varve/pkg/series"
)

// A clock that was ahead once leaves samples from the future. How late a sample is must not be measured from them: all that
// is sent would be refused until that time has come.

// followClock widens TSDB's window for late samples by what the newest sample is too new, and narrows it again as time goes on.
func (t *tenantDB) followClock(now time.Time) error {
	latest := now.Add(t.owner.cfg.CreationGracePeriod).UnixMilli()
	if t.db.Head().MaxTime() <= latest && t.ahead.Load() == 0 {
		return nil
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	newest, before := t.db.Head().MaxTime(), t.ahead.Load()
	ahead := tooNew(newest, latest)
	if ahead == before {
		return nil
	}
	exemplars := int64(t.owner.cfg.MaxExemplars)
	if !t.exemplars.Load() {
		exemplars = min(exemplars, smallRing)
	}
	if err := t.configure(exemplars, ahead); err != nil {
		return series.Errorf(series.Unavailable, "tenant %s: widen the window for late samples: %w", t.name, err)
	}
	t.ahead.Store(ahead)
	if before == 0 {
		t.lateCut.Store(now.UnixMilli())
		t.log.Warn("the newest sample is in the future: a clock was ahead. Late is what is late by the clock of now", "newest", formatTime(newest))
	}
	return nil
}

// cutLate writes late samples into blocks once in a block's time while the newest one is far in the future: for TSDB
// all that comes is late then, and it cuts nothing until that time has come.
func (t *tenantDB) cutLate(ctx context.Context, now time.Time) error {
	since := now.UnixMilli() - t.lateCut.Load()
	if t.ahead.Load() == 0 || since < t.owner.cfg.BlockDuration.Milliseconds() {
		return nil
	}
	if err := t.cutLateSamples(ctx); err != nil {
		return err
	}
	t.lateCut.Store(now.UnixMilli())
	return nil
}

// tooNew returns by how much newest is beyond latest, in whole hours, so that it changes seldom. All are ms.
func tooNew(newest, latest int64) int64 {
	if newest <= latest {
		return 0
	}
	hour := time.Hour.Milliseconds()
	return (newest - latest + hour - 1) / hour * hour
}

// newest returns the time (Unix ms) from which it is measured how late a sample is: that of the tenant's newest
// sample, or now (Unix ms) if that sample is of the future.
func (t *tenantDB) newest(now int64) int64 { return min(t.db.Head().MaxTime(), now) }

// oldest returns the time (Unix ms) of the oldest sample that may come out of order now (Unix ms).
func (t *tenantDB) oldest(now int64) int64 {
	window := t.owner.cfg.OutOfOrderTimeWindow
	if t.ahead.Load() != 0 {
		// For TSDB each sample is out of order then. What is in order it takes up to half a block late, whatever the
		// window is.
		window = max(window, t.owner.cfg.BlockDuration/2)
	}
	return t.newest(now) - window.Milliseconds()
}

// clocksApart is how much earlier than this ingester a distributor may take a sample to be of now.
const clocksApart = time.Minute

// lateWindow returns the window for late samples (ms) that TSDB gets. TSDB counts from the newest sample, which may be
// of the future. With that on top it is the ingester's own check that decides.
func (c *Config) lateWindow() int64 {
	if c.OutOfOrderTimeWindow == 0 {
		return 0 // TSDB keeps no log of late samples then
	}
	return (c.OutOfOrderTimeWindow + c.CreationGracePeriod + clocksApart).Milliseconds()
}
