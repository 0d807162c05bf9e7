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

// Fail rejects all further writes, and asks the process to shut down. It returns err.
func (d *dataDir) Fail(err error) error {
	if d.failure.CompareAndSwap(nil, &err) {
		d.opts.Logger.Error("files were deleted while in use, stopping", "err", err)
		d.opts.Shutdown()
	}
	return err
}

// FatalErr returns the error of the first call to Fail, or nil.
func (d *dataDir) FatalErr() error {
	if err := d.failure.Load(); err != nil {
		return *err
	}
	return nil
}

// CheckLock calls Fail if the lock file was deleted, because another process could then use the directory.
func (d *dataDir) CheckLock() error {
	info, err := os.Stat(filepath.Join(d.opts.Path, lockFile))
	replaced := err == nil && !os.SameFile(info, d.lockInfo)
	if errors.Is(err, fs.ErrNotExist) || replaced {
		return d.Fail(series.Errorf(series.Unavailable, "lock file in %s was deleted", d.opts.Path))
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
	lost := series.LostRange{MinTime: h.oldestLocalOnly(), MaxTime: max(h.now().UnixMilli(), h.newest())}
	// The range is empty if all samples are visible in the bucket: oldestLocalOnly is math.MaxInt64 then.
	if lost.MinTime <= lost.MaxTime {
		err = errors.Join(err, h.dir.ReportLoss(lost))
	}
	return h.dataDir.Fail(err)
}

// checkFiles fails the ingester if a file that it uses was deleted.
func (i *Ingester) checkFiles() {
	i.forEachOpen(func(h *tenantHead) { _ = h.checkFiles() })
	_ = i.dataDir.CheckLock() // Last, so that losses are reported before the shutdown begins.
}

// ReportLoss reports that samples of the tenant are lost.
func (t *tenantDir) ReportLoss(lost series.LostRange) error {
	lost.Tenant = t.Name
	return t.root.opts.OnDataLoss(lost)
}
