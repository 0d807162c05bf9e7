package ingester

import (
	"context"
	"time"

	"github.com/varvedb/varve/pkg/series"
)

// adjustForSkew handles a head whose newest sample is in the future, as happens after a clock was set too far ahead.
// TSDB measures its out-of-order window from the newest sample, so it would reject all current samples as too old. To
// prevent that, the window is widened by the skew, and narrowed again as time catches up.
func (t *tenantDB) adjustForSkew(now time.Time) error {
	latest := now.Add(t.ing.cfg.CreationGracePeriod).UnixMilli()
	if t.db.Head().MaxTime() <= latest && t.skew.Load() == 0 {
		return nil
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	newest, before := t.db.Head().MaxTime(), t.skew.Load()
	skew := futureSkew(newest, latest)
	if skew == before {
		return nil
	}
	if err := t.applyConfig(t.exemplarCapacity(), skew); err != nil {
		return series.Errorf(series.Unavailable, "adjust out-of-order time window of tenant %s: %w", t.name, err)
	}
	t.skew.Store(skew)
	if before == 0 {
		t.lastOOOCompaction.Store(now.UnixMilli())
		t.log.Warn("newest sample is in the future, widening the out-of-order window", "newest", formatTime(newest))
	}
	return nil
}

// compactOOOIfSkewed compacts the out-of-order head once per block range while the newest sample is in the future. In
// that state TSDB treats every new sample as out of order, and no regular compaction becomes due.
func (t *tenantDB) compactOOOIfSkewed(ctx context.Context, now time.Time) error {
	since := now.UnixMilli() - t.lastOOOCompaction.Load()
	if t.skew.Load() == 0 || since < t.ing.cfg.BlockDuration.Milliseconds() {
		return nil
	}
	if err := t.compactOOO(ctx); err != nil {
		return err
	}
	t.lastOOOCompaction.Store(now.UnixMilli())
	return nil
}

// futureSkew returns how far the newest sample is beyond latest, the highest acceptable timestamp. It rounds up to
// whole hours, so that TSDB rarely needs to be reconfigured. All values are in ms.
func futureSkew(newest, latest int64) int64 {
	if newest <= latest {
		return 0
	}
	hour := time.Hour.Milliseconds()
	return (newest - latest + hour - 1) / hour * hour
}

// referenceTime returns the time from which the out-of-order window is measured: the tenant's newest timestamp, capped
// at now. Both are in Unix ms.
func (t *tenantDB) referenceTime(now int64) int64 { return min(t.db.Head().MaxTime(), now) }

// minOOOTime returns the oldest timestamp accepted for an out-of-order sample, in Unix ms.
func (t *tenantDB) minOOOTime(now int64) int64 {
	window := t.ing.cfg.OutOfOrderTimeWindow
	if t.skew.Load() != 0 {
		// Every sample now looks out of order to TSDB. Match its tolerance for in-order samples, which is half a block
		// range regardless of the window.
		window = max(window, t.ing.cfg.BlockDuration/2)
	}
	return t.referenceTime(now) - window.Milliseconds()
}

// maxClockSkew is how far a distributor's clock may be ahead of the ingester's.
const maxClockSkew = time.Minute

// tsdbOOOWindow returns the out-of-order window to configure in TSDB, in ms. TSDB measures it from the newest sample,
// which may be slightly in the future. It is padded by that much, so that TSDB never rejects what minOOOTime allows.
func (c *Config) tsdbOOOWindow() int64 {
	if c.OutOfOrderTimeWindow == 0 {
		return 0 // Disables out-of-order ingestion.
	}
	return (c.OutOfOrderTimeWindow + c.CreationGracePeriod + maxClockSkew).Milliseconds()
}
