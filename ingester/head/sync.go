package head

import (
	"fmt"
	"runtime"

	"github.com/prometheus/prometheus/tsdb/wlog"
)

// Commits only write to the operating system. Requests then wait for the disk together, which is called a group commit:
// the first one syncs all that has been logged so far, and those that arrive meanwhile share the next sync. No lock is
// held during a sync, so appends, reads and checkpoints continue.

// Sync returns once everything that was committed before the call would survive a power cut. If it fails, so do all
// commits until the next checkpoint; see [Head.Err].
func (h *Head) Sync() error {
	h.mu.Lock()
	closing, current, err := h.closingWAL, h.wal, h.walErr
	h.mu.Unlock()
	if err != nil {
		return err
	}
	// The previous WAL may have the caller's samples, or the definitions of their series.
	if closing != nil {
		if err := h.syncWAL(closing); err != nil {
			return err
		}
	}
	return h.syncWAL(current)
}

// syncWAL syncs w, and records a failure for Err.
func (h *Head) syncWAL(w *wal) error {
	err := w.sync()
	if err == nil {
		return nil
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	// closeWAL has recorded the failure of any other WAL, and a checkpoint may have repaired that failure since.
	inUse := w == h.wal || w == h.closingWAL
	if inUse && h.walErr == nil {
		h.walErr = err
	}
	return err
}

// sync returns once all records so far are on disk. A failure is final: the kernel may have dropped the pages that it
// could not write, and would report success for another attempt.
func (w *wal) sync() error {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.mostUnsynced = max(w.mostUnsynced, w.unsynced())
	yielded := false
	for needed := w.logged; w.synced < needed; {
		switch {
		case w.syncing: // That sync may have begun too early to count, so the loop checks again.
			w.syncEnded.Wait()
		case w.err != nil:
			return w.err
		case !yielded && w.unsynced() < w.mostUnsynced/2:
			// Let requests that are ready to run join, until half of the usual number wait. A sync for only the first
			// would be followed by one for all the others, during which the CPUs would have nothing to do.
			yielded = true
			w.mu.Unlock()
			runtime.Gosched()
			w.mu.Lock()
		default:
			w.leadSync()
		}
	}
	return w.err
}

// unsynced returns the number of requests whose samples are not on disk yet. The caller must hold mu.
func (w *wal) unsynced() uint64 { return w.summary.records - w.durable.Load() }

// leadSync syncs on behalf of all waiting requests. The caller must hold mu, which is released meanwhile.
func (w *wal) leadSync() {
	logged, summary := w.logged, w.summary
	w.syncing = true
	w.mu.Unlock()
	err := w.syncLog(summary)
	w.mu.Lock()
	w.syncing = false
	w.syncEnded.Broadcast()
	if err != nil {
		w.err = fmt.Errorf("sync WAL: %w", err)
		return
	}
	w.synced = logged
	w.durable.Store(summary.records)
}

// syncLog syncs the main log, which is all that replay needs, and then updates the summary. In the other order, a power
// cut could look like the loss of acknowledged records.
func (w *wal) syncLog(summary walSummary) error {
	if err := w.fs.do("sync", wlog.SegmentName(w.log.Dir(), 0), w.log.Sync); err != nil {
		return err
	}
	return w.fs.writeAt(w.summaryFile, summary.encode(nil), 0)
}
