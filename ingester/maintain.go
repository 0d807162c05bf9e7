package ingester

import (
	"context"
	"errors"
	"sync/atomic"

	"github.com/varvedb/varve/ingester/clock"
	"github.com/varvedb/varve/pkg/loop"
)

// runMaintenance reopens the tenant if it has failed, uploads its blocks, and closes it if it is idle. Errors are
// logged, and the work is retried on the next run.
func (t *tenantDB) runMaintenance(ctx context.Context) {
	if err := t.maintain(ctx); err != nil && ctx.Err() == nil {
		t.log.Error("tenant maintenance failed, will retry", "err", err)
	}
}

func (t *tenantDB) maintain(ctx context.Context) error {
	t.tooOld.save(t.dir, t.now().UnixMilli())
	if t.failedToOpen() && t.dataDir.Err() == nil {
		if err := t.reopen(); err != nil {
			return err
		}
	}

	h, _ := t.retainIfOpen()
	if h == nil {
		return nil
	}
	h.rewindTimers(t.now().UnixMilli())
	idle := t.cfg.IdleTimeout > 0 && t.now().UnixMilli()-h.lastWrite.Load() >= t.cfg.IdleTimeout.Milliseconds()
	err := h.maintain(ctx, idle)
	h.release() // closeIdle does nothing while there is a reference.
	if err != nil || !idle {
		return err
	}
	return t.closeIdle(ctx)
}

// maintain does a head's periodic work. An idle head is emptied, so that its tenant can be closed.
func (h *tenantHead) maintain(ctx context.Context, idle bool) error {
	// Stranded samples are so far in the future that no regular cut would reach them.
	mustEmpty := idle || h.hasStrandedSamples(h.now().UnixMilli())
	var cutErr error
	if mustEmpty && !h.isEmpty() {
		cutErr = h.scheduler.cutAll(ctx) // If the disk is full, the uploads below may free space.
	}
	h.scheduler.triggerWork()
	return errors.Join(cutErr, h.upload(ctx, verifyDueUploads))
}

// rewindTimers moves the times that the head has noted back to now (Unix ms), if the clock has been set back since.
// Whatever waits for one of them to age then starts its wait again, instead of waiting for the clock to catch up.
func (h *tenantHead) rewindTimers(now int64) {
	s := h.scheduler
	for _, noted := range []*atomic.Int64{&h.lastWrite, &s.checkpointedAt, &s.cutAt, &s.progress.advancedAt} {
		if t := noted.Load(); clock.IsFuture(t, now) {
			noted.CompareAndSwap(t, now)
		}
	}
	h.shipper.RewindTimers(now)
}

// hasStrandedSamples reports whether the head has samples from a clock that was far ahead. No newer sample would ever
// push them into a block, so they could be neither uploaded nor erased.
func (h *tenantHead) hasStrandedSamples(now int64) bool {
	newest := h.db.Stats().Times.Max
	if newest <= now+dayMillis+h.cfg.CreationGracePeriod.Milliseconds() {
		return false
	}
	// advancedAt is the wall time at which the newest timestamp last grew.
	// As long as samples from the future keep arriving, the fault is with this ingester's clock, which is behind.
	return now-h.scheduler.progress.advancedAt.Load() >= h.cfg.BlockDuration.Milliseconds()
}

// Values for the verifyAll argument of upload.
const (
	verifyDueUploads = false
	verifyAllUploads = true
)

// upload uploads the pending blocks, and deletes those that are no longer needed.
func (h *tenantHead) upload(ctx context.Context, verifyAll bool) error {
	return h.shipper.UploadPending(ctx, h.db, verifyAll, h.dropBlockFromInventory)
}

// flush implements Flush. A closed tenant has nothing to upload. A tenant that failed to open may have samples to
// upload, so it causes an error.
func (t *tenantDB) flush(ctx context.Context) error {
	h, err := t.retain(forRead)
	if h == nil {
		return err
	}
	defer h.release()

	// Upload before cutting, to fail early if the bucket is down. The cluster repeats a flush until the bucket is back,
	// and each attempt would otherwise leave another block on disk.
	if err := h.upload(ctx, verifyDueUploads); err != nil {
		return err
	}
	// The last argument only decides which series are idle, and may leave the head.
	if err := h.scheduler.cut(ctx, allSamples, h.limiter.idleCutoff(h.newest())); err != nil {
		return err
	}
	return h.upload(ctx, verifyAllUploads)
}

// requestEviction has the tenant's inactive series evicted soon, if that is needed.
func (t *tenantDB) requestEviction() { loop.Notify(t.evictCh) }

// evictIfNeeded evicts inactive series if memory is full or the head has too many.
func (t *tenantDB) evictIfNeeded(ctx context.Context) {
	t.evictMu.Lock()
	defer t.evictMu.Unlock()
	h, _ := t.retainIfOpen()
	if h == nil {
		return
	}
	defer h.release()
	if ctx.Err() != nil || !h.scheduler.needsEviction() {
		return
	}
	if err := h.scheduler.evictInactive(ctx); err != nil {
		t.log.Error("failed to evict inactive series", "err", err)
	}
}
