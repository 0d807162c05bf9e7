package ingester

import (
	"math"

	"github.com/varvedb/varve/ingester/head"
	"github.com/varvedb/varve/pkg/series"
)

// Old samples arrive in two ways:
//
//   - A backlog is what one sender delivers after an outage. Its samples are late: well behind the tenant's newest
//     sample, or older than the newest sample of their own series.
//   - A sample backfill replays history in order. Its samples are far behind the clock, but are not late.
//
// Both kinds of samples go into the head like any other sample, so queries see them at once. However long a backlog or
// a backfill is, it takes bounded memory and disk space, because the sender is asked to retry while head checkpoints,
// cuts or uploads are behind.

// sampleWindow decides which samples of a request are too old. Times are in Unix ms.
// By default, oldestLate is a week before reference, and current is an hour before reference. A short out-of-order
// window reverses their order. A sample between the two times is then accepted unless its series has a newer sample.
type sampleWindow struct {
	reference int64 // The tenant's newest timestamp, capped at now.
	// current is the time from which a sample is not late, unless its series has a newer sample.
	current int64
	// oldestLate is the start of the out-of-order time window.
	oldestLate int64
}

// oldest returns a time before which no sample is accepted.
func (w sampleWindow) oldest() int64 { return min(w.current, w.oldestLate) }

// windowFor returns the window for a batch that arrives at now, given head.Stats.Newest.
func (h *tenantHead) windowFor(b *series.Batch, newest, now int64) sampleWindow {
	// Measuring from the first series, instead of from now, lets a new tenant start a sample backfill at any age.
	if newest == math.MinInt64 { // The tenant has no local samples yet.
		newest = firstTime(b)
	}
	cfg := h.cfg
	// Discount a recent forward jump of the wall clock.
	now = h.steady.Trusted(now)
	window := cfg.OutOfOrderTimeWindow
	if newest > now+cfg.CreationGracePeriod.Milliseconds() { // A clock was ahead, so current samples may look late.
		window = max(window, cfg.BlockDuration/2)
	}
	reference := min(newest, now)
	return sampleWindow{
		reference:  reference,
		current:    head.Before(reference, cfg.BlockDuration.Milliseconds()/2),
		oldestLate: head.Before(reference, window.Milliseconds()),
	}
}

// firstTime returns the oldest timestamp of the first series in b that has samples, or math.MaxInt64.
func firstTime(b *series.Batch) int64 {
	for i := range b.Entries {
		e := &b.Entries[i]
		if e.Samples.Len()+e.Histograms.Len() > 0 {
			return oldestSince(&series.Batch{Samples: b.SamplesOf(e), Histograms: b.HistogramsOf(e)}, math.MinInt64)
		}
	}
	return math.MaxInt64
}

// batchMaxTime returns the newest timestamp in b, or math.MaxInt64 if b has no samples.
func batchMaxTime(b *series.Batch) int64 {
	if len(b.Samples)+len(b.Histograms) == 0 {
		return math.MaxInt64
	}
	newest := int64(math.MinInt64)
	for i := range b.Samples {
		newest = max(newest, b.Samples[i].T)
	}
	for i := range b.Histograms {
		newest = max(newest, b.Histograms[i].T)
	}
	return newest
}

// oldestSince returns the oldest timestamp in b that is at least from, or math.MaxInt64 if there is none.
func oldestSince(b *series.Batch, from int64) int64 {
	oldest := int64(math.MaxInt64)
	for i := range b.Samples {
		if t := b.Samples[i].T; t >= from {
			oldest = min(oldest, t)
		}
	}
	for i := range b.Histograms {
		if t := b.Histograms[i].T; t >= from {
			oldest = min(oldest, t)
		}
	}
	return oldest
}
