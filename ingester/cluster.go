package ingester

import (
	"math"
	"time"

	"github.com/varvedb/varve/ingester/placement"
	"github.com/varvedb/varve/pkg/series"
)

// Slots returns the ingester's slots.
func (i *Ingester) Slots() *placement.Slots { return i.slots }

// refreshHeldSlots releases the slots whose samples are all visible in the bucket, if that is due.
func (i *Ingester) refreshHeldSlots() error {
	return i.slots.Refresh(func() error {
		for _, t := range i.sortedTenants() {
			if err := t.holdSlots(); err != nil {
				return err
			}
		}
		return nil
	})
}

// holdSlots holds the slots of the tenant's samples that are not yet visible in the bucket. It fails if they cannot be
// determined.
func (t *tenantDB) holdSlots() error {
	h, state := t.retainIfOpen()
	switch {
	case state == stateClosed || state == stateClosing: // All of its samples are in the bucket.
		return nil
	case h == nil:
		return series.Errorf(series.Unavailable, "tenant %s is not open", t.name)
	}
	defer h.release()
	h.db.WaitForAppenders() // In-flight appends may have claimed their slots before the refresh began.
	// Scan the head first. Samples are in a block before they leave the head, so none are missed.
	for s := range h.db.AllSeries() {
		t.slots.Hold(t.slots.OfSeries(t.name, s))
	}
	return t.shipper.HoldSlots(t.ctx, h.db.Blocks())
}

// Watermark returns the ingester's watermark. Storing an older sample calls Options.LowerWatermark first.
func (i *Ingester) Watermark() *placement.Watermark { return i.watermark }

// WatermarkMargin is how far the watermark trails now minus Config.LocalRetention. The margin lets clients deliver a
// few hours of backlog without lowering the watermark, which requires a write to the bucket. It also matters while the
// bucket is down: queries within LocalRetention are then served by ingesters alone, so those queries must never skip
// this ingester.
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
