package ingester

import (
	"context"
	"math"
	"sync/atomic"
	"time"

	"github.com/oklog/ulid/v2"

	"github.com/varvedb/varve/pkg/series"
)

// watermark is a time before which all of this ingester's samples are visible in the bucket. Package cluster publishes
// it in the ingester's registry entry, so that queries for older data can skip the ingester, even while it is down.
//
// There are two values. Queriers read the published one from the registry. The write path checks the enforced one, and
// must lower the published value before it stores a sample that is older.
type watermark struct {
	// enforced is in Unix ms.
	//
	// INVARIANT: enforced is never below a published value that queriers may still use. Otherwise an older sample could
	// be acknowledged while queries skip this ingester. The write path calls LowerTo before it stores any.
	enforced atomic.Int64
	lower    func(ctx context.Context, oldest int64) error
}

// newWatermark returns a watermark whose published value lower lowers. Without a cluster, lower is nil.
func newWatermark(lower func(ctx context.Context, oldest int64) error) *watermark {
	w := &watermark{lower: lower}
	w.Set(math.MinInt64)
	if lower != nil {
		w.Set(math.MaxInt64) // The previous process may have published any value.
	}
	return w
}

// LowerTo returns nil once no querier relies on a watermark above oldest.
func (w *watermark) LowerTo(ctx context.Context, oldest int64) error {
	if oldest >= w.enforced.Load() {
		return nil
	}
	if err := w.lower(ctx, oldest); err != nil {
		return series.Errorf(series.Unavailable, "lower published watermark to %s: %w", series.FormatTime(oldest), err)
	}
	return nil
}

// raiseTo enforces at least next, and returns the previous value. A higher value stays, because a registry write that
// has timed out may still have published it.
func (w *watermark) raiseTo(next int64) (before int64) {
	for {
		before = w.enforced.Load()
		if w.enforced.CompareAndSwap(before, max(before, next)) {
			return before
		}
	}
}

// TryRaise enforces next (Unix ms), and then reports whether it is safe to publish. Enforcing it first keeps an older
// sample from slipping in after the check. If next is not safe, the previous value is restored.
func (w *watermark) TryRaise(next int64, isSafe func() bool) bool {
	before := w.raiseTo(next)
	if isSafe() {
		return true
	}
	w.enforced.CompareAndSwap(next, before) // Keep a value that was lowered concurrently.
	return false
}

// Get returns the enforced watermark in Unix ms.
func (w *watermark) Get() int64 { return w.enforced.Load() }

// Set sets the enforced watermark in Unix ms. It must not be below a published one that queriers may use.
func (w *watermark) Set(ms int64) { w.enforced.Store(ms) }

// Watermark returns the ingester's watermark. Storing an older sample calls Options.LowerWatermark first.
func (i *Ingester) Watermark() *watermark { return i.watermark }

// WatermarkMargin is how far the watermark trails now minus Config.LocalRetention. It lets clients deliver a few hours
// of backlog without lowering the watermark, which requires a write to the bucket. It also matters while the bucket is
// down: queries within LocalRetention are then served by ingesters alone, so they must never skip this ingester.
const WatermarkMargin = 2 * time.Hour

// NextWatermark returns the highest watermark that could be published now, in Unix ms and truncated to the hour. It
// returns math.MinInt64 if none can be.
func (i *Ingester) NextWatermark() int64 {
	oldest := i.now().Add(-i.cfg.LocalRetention - WatermarkMargin).UnixMilli()
	for _, t := range i.sortedTenants() {
		oldest = min(oldest, t.maxWatermark())
	}
	if oldest < 0 {
		return math.MinInt64
	}
	return oldest - oldest%time.Hour.Milliseconds()
}

// TryRaiseWatermark raises the enforced watermark to next (Unix ms) if all older samples are visible in the bucket, and
// reports whether next is thus safe to publish.
func (i *Ingester) TryRaiseWatermark(next int64) bool {
	return i.watermark.TryRaise(next, func() bool {
		// In-flight requests may have checked the old watermark.
		i.forEachOpen(func(h *tenantHead) { h.db.WaitForAppenders() })
		return i.NextWatermark() >= next
	})
}

// maxWatermark returns the highest watermark that the tenant allows, in Unix ms: its oldest timestamp that is not yet
// visible in the bucket or may still arrive in normal operation. It returns math.MinInt64 if that is unknown.
func (t *tenantDB) maxWatermark() int64 {
	h, state := t.retainIfOpen()
	switch {
	case state == stateClosed: // All of its samples are in the bucket.
		return math.MaxInt64
	case h == nil:
		return math.MinInt64
	}
	defer h.release()
	if h.writeErr() != nil {
		return math.MinInt64 // There may be data loss that has not been reported yet.
	}
	oldest := h.oldestLocalOnly()
	if stats := h.db.Stats(); h.db.NumSeries() > 0 && stats.Newest > math.MinInt64 {
		// Nothing older arrives, unless a sender has had a long outage.
		newest := min(stats.Newest, t.now().UnixMilli())
		oldest = min(oldest, newest-t.cfg.usualLag())
	}
	return oldest
}

// oldestLocal returns the oldest timestamp in the head and the local blocks, in Unix ms, or math.MaxInt64.
func (h *tenantHead) oldestLocal() int64 {
	return h.oldestExcept(func(ulid.ULID) bool { return false })
}

// oldestLocalOnly is like oldestLocal, but ignores the blocks that are visible in the bucket.
// It includes the withdrawn blocks, so that queriers that would miss one keep asking.
func (h *tenantHead) oldestLocalOnly() int64 {
	oldest := h.oldestExcept(h.shipper.VisibleInBucket)
	withdrawn, _ := h.shipper.OldestWithdrawn()
	return min(oldest, withdrawn)
}

func (h *tenantHead) oldestExcept(skip func(block ulid.ULID) bool) int64 {
	// Check the head first. Samples are in a block before they leave the head, so none are missed.
	oldest := h.db.Stats().Times.Min
	for _, b := range h.db.Blocks() {
		if !skip(b.Meta().ULID) {
			oldest = min(oldest, b.MinTime())
		}
	}
	return oldest
}
