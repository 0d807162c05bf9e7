package ingester

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/varvedb/varve/pkg/series"
)

// Writes to files that someone has deleted keep succeeding, but disappear on exit. The ingester does not try to rescue
// them: it reports the loss and stops, and the next process starts from what is left.

// fail rejects all further writes, and asks the process to shut down. It returns err, as will Close.
func (i *Ingester) fail(err error) error {
	if i.failure.CompareAndSwap(nil, &err) {
		i.log.Error("files were deleted while in use, stopping", "err", err)
		i.opts.Shutdown()
	}
	return err
}

// fatalErr returns the error of the first call to fail, or nil.
func (i *Ingester) fatalErr() error {
	if err := i.failure.Load(); err != nil {
		return *err
	}
	return nil
}

// checkLock fails the ingester if its lock file was deleted, because another process could then use the directory.
func (i *Ingester) checkLock() error {
	info, err := os.Stat(filepath.Join(i.cfg.Dir, lockFile))
	replaced := err == nil && !os.SameFile(info, i.lockInfo)
	if errors.Is(err, fs.ErrNotExist) || replaced {
		return i.fail(series.Errorf(series.Unavailable, "lock file in %s was deleted", i.cfg.Dir))
	}
	return nil
}

// checkFiles reports data loss and fails the ingester if the head's WAL is gone.
func (h *tenantHead) checkFiles() error {
	if !h.db.FilesDeleted() {
		return nil
	}
	h.filesDeleted.Store(true) // First, so that no later sample is acknowledged.
	err := h.writeErr()
	// Local blocks may have been deleted along with the WAL, so report all samples that are not visible in the bucket.
	lost := series.LostRange{MinTime: h.oldestLocalOnly(), MaxTime: max(h.ing.now().UnixMilli(), h.newest())}
	// The range is empty if all samples are visible in the bucket: oldestLocalOnly is math.MaxInt64 then.
	if lost.MinTime <= lost.MaxTime {
		err = errors.Join(err, h.reportLoss(lost))
	}
	return h.ing.fail(err)
}

// checkFiles fails the ingester if a file that it uses was deleted.
func (i *Ingester) checkFiles() {
	i.forEachOpen(func(h *tenantHead) { _ = h.checkFiles() })
	_ = i.checkLock() // Last, so that losses are reported before the shutdown begins.
}

// reportLoss reports that samples of the tenant are lost; see Options.OnDataLoss.
func (t *tenantEnv) reportLoss(lost series.LostRange) error {
	lost.Tenant = t.name
	return t.ing.opts.OnDataLoss(lost)
}
