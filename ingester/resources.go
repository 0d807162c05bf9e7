package ingester

import (
	"context"

	"github.com/varvedb/varve/pkg/series"
)

// monitor checks the files, the free disk space and the owned slots, which change without notice, and starts the head
// checkpoints and cuts that are due.
func (i *Ingester) monitor(context.Context) {
	if i.fatalErr() != nil {
		return // The loss has been reported.
	}
	i.checkFiles()
	i.checkDisk()
	i.slots.OwnershipChanged()
	i.forEachOpen((*tenantHead).triggerWork) // Writes may have stopped, and maintenance may be busy with an upload.
}

// checkDisk updates freeBytes and diskErr.
func (i *Ingester) checkDisk() {
	dir := i.cfg.Dir
	minFree := i.cfg.MinFreeDisk
	free, err := i.opts.freeDisk(dir)
	i.freeBytes.Store(free)
	if err != nil {
		// The directory may have been deleted, in which case writes to files that are still open would be lost.
		err = series.Errorf(series.Unavailable, "measure free disk space in %s: %w", dir, err)
	} else if free < minFree {
		err = series.Errorf(series.Unavailable, "disk is full: less than %d bytes free in %s", minFree, dir)
	}

	// This runs every second, so only changes are logged.
	prev := i.diskErr.Load()
	switch {
	case err == nil:
		i.diskErr.Store(nil)
		if prev != nil {
			i.log.Info("disk is writable again", "dir", dir, "free_bytes", free)
		}
	case prev == nil || (*prev).Error() != err.Error():
		i.diskErr.Store(&err)
		i.log.Error("disk is not writable, rejecting writes", "err", err, "free_bytes", free)
	}
}
