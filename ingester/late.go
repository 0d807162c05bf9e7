package ingester

import (
	"context"
	"errors"
	"math"
	"time"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/retention"
	"github.com/varvedb/varve/ingester/head"
	"github.com/varvedb/varve/pkg/series"
)

// Old samples arrive in two ways:
//
//   - A backlog is what one sender delivers after an outage. Its samples are late: well behind the tenant's newest
//     sample, or older than the newest sample of their own series.
//   - A sample backfill replays history in order. Its samples are far behind the clock, but are not late.
//
// Both go into the head like any other sample, so queries see them at once. However long they are, they take bounded
// memory and disk space, because the sender is asked to retry while checkpoints, cuts or uploads are behind.

// sampleWindow decides which samples of a request are too old. Times are in Unix ms.
// By default, oldestLate is a week before reference, and current an hour. A short out-of-order window reverses their
// order. A sample between them is then accepted unless its series has a newer one.
type sampleWindow struct {
	reference int64 // The tenant's newest timestamp, capped at now.
	// current is the time from which a sample is not late, unless its series has a newer one.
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

// admitIfLate reports whether the current sample may be stored despite its age, and rejects it if not.
func (a *batchAppender) admitIfLate(at int64) bool {
	late := at < a.window.current || a.seriesHasNewer(at)
	if !late {
		return true
	}
	if at < a.window.oldestLate {
		a.rejectOutsideWindow(at)
		return false
	}
	if rule := a.expiredBy(at); rule != nil {
		a.rejectExpired(at, rule)
		return false
	}
	if a.backlogFull {
		a.shed("append late sample of", func() error { return errBacklogFull })
		return false
	}
	return true
}

func (a *batchAppender) seriesHasNewer(at int64) bool {
	if a.series == nil {
		return false
	}
	last, _ := a.series.Last()
	return last > at
}

// expiredBy returns the retention rule under which a late sample of the current series has already expired, or nil. The
// day's other raw samples may be gone, so its aggregates could not be updated.
func (a *batchAppender) expiredBy(at int64) *retention.Rule {
	day := block.Ranges(a.head.cfg.BlockDuration.Milliseconds()).Day(at)
	label := func(name string) string { return string(a.labels().Get(name)) }
	return a.head.retention.For(a.head.name).RawExpired(label, day.To, time.UnixMilli(a.window.reference))
}

var errBacklogFull = errors.New("backlog is outpacing compaction and upload; retry later, " +
	"and check the ingester's log for errors if this persists")

// Limits on how far a backlog or sample backfill may run ahead of cuts and uploads.
const (
	// maxHeadBlockRanges allows for one block being cut, one being filled, and one in between.
	maxHeadBlockRanges = 3
	// maxUncutFiles bounds the chunk files with samples that are due to be cut into a block. A daily block is cut from
	// up to 96, one for each chunk range of 15 minutes.
	maxUncutFiles = 128
	// maxLocalBlocks bounds the blocks that wait on disk until queriers have discovered their uploads.
	maxLocalBlocks = 1000
)

// backlogFull reports whether late samples must wait for checkpoints, cuts or uploads to catch up.
func (s *scheduler) backlogFull(stats head.Stats) bool {
	// A checkpoint, which moves samples from memory to a chunk file, is due at bufferSize, so twice that means it is
	// behind.
	return stats.BufferedBytes >= 2*s.bufferSize() ||
		stats.Blocks >= maxLocalBlocks ||
		s.db.FilesBefore(s.cutHorizon(stats)) >= maxUncutFiles
}

// backfillMustWait is like backlogFull for a sample backfill, whose samples are old but not late.
func (s *scheduler) backfillMustWait() bool {
	stats := s.db.Stats()
	if stats.Times.Empty() {
		return s.backlogFull(stats)
	}
	// cutTo is where the last cut ended. Older samples are late ones that accumulate for a later cut, so they do not
	// mean that cuts are behind.
	oldest := max(stats.Times.Min, s.cutTo.Load())
	headTooWide := stats.Times.Max-oldest > maxHeadBlockRanges*s.blockWidth(oldest)
	return headTooWide || s.backlogFull(stats)
}

// Most cuts finish within backfillTimeout, so a sample backfill request waits that long before it fails with a
// retryable error.
const (
	backfillTimeout      = time.Second
	backfillPollInterval = 10 * time.Millisecond
)

// throttleSampleBackfill delays a request whose samples are all more than a day old while backfillMustWait holds. It
// never delays other requests.
func (h *tenantHead) throttleSampleBackfill(ctx context.Context, b *series.Batch, now int64) error {
	if !h.scheduler.backfillMustWait() {
		return nil
	}
	newest := batchMaxTime(b)
	if !isHistorical(newest, now) {
		return nil
	}
	if newest < h.windowFor(b, h.newest(), now).oldest() {
		return nil // All samples will be rejected as too old, so there is no point in delaying them.
	}

	deadline := time.Now().Add(backfillTimeout)
	for h.scheduler.backfillMustWait() {
		if ctx.Err() != nil || time.Now().After(deadline) {
			return series.Errorf(series.Unavailable,
				"tenant %s: backfill is outpacing compaction and upload (head starts at %s, %d local blocks); "+
					"send more slowly, and check the ingester's log for errors if this persists",
				h.name, series.FormatTime(h.db.Stats().Times.Min), len(h.db.Blocks()))
		}
		h.scheduler.triggerWork()
		time.Sleep(backfillPollInterval)
	}
	return nil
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
