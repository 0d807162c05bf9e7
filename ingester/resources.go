package ingester

import (
	"cmp"
	"context"
	runtimemetrics "runtime/metrics"
	"time"

	"github.com/varvedb/varve/pkg/series"
)

// heapStats describes the process's heap, in bytes.
type heapStats struct {
	live int64 // Objects marked live by the last GC cycle.
	used int64 // Live objects plus everything allocated since, including garbage.
}

func readHeapStats() heapStats {
	s := []runtimemetrics.Sample{{Name: "/gc/heap/live:bytes"}, {Name: "/memory/classes/heap/objects:bytes"}}
	runtimemetrics.Read(s)
	return heapStats{live: int64(s[0].Value.Uint64()), used: int64(s[1].Value.Uint64())}
}

// full reports whether new series must be rejected. Memory becomes full above 80% of limit, and stays full until a GC
// cycle finds at most 65% live. cmd/varve limits heap growth between cycles to 20%, so garbage alone cannot take the
// heap from 65% back to 80%. The rest of the limit is for stacks, fragmentation and GC metadata.
func (h heapStats) full(wasFull bool, limit int64) bool {
	if limit == 0 {
		return false
	}
	return h.used > limit/5*4 || wasFull && h.live > limit/20*13
}

// monitorLoop keeps diskErr and memFull up to date, and detects deleted head directories.
func (i *Ingester) monitorLoop(ctx context.Context) {
	diskTicker := time.NewTicker(cmp.Or(i.opts.diskInterval, time.Second))
	defer diskTicker.Stop()
	memTicker := time.NewTicker(100 * time.Millisecond) // New series can consume 100 MB per second.
	defer memTicker.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-diskTicker.C:
			i.checkDisk()
			i.forEachOpen((*tenantDB).checkHeadDirs)
			i.OwnershipChanged()
			if i.memFull.Load() {
				// TSDB memory-maps full chunks only once a minute. At two million samples per second, hundreds of
				// megabytes accumulate in that time.
				i.forEachOpen(func(t *tenantDB) { t.db.ForceHeadMMap() })
			}
		case <-memTicker.C:
			i.checkMemory()
		}
	}
}

// checkDisk updates freeBytes and diskErr, and reacquires the directory lock if it was deleted.
func (i *Ingester) checkDisk() {
	dir, minFree := i.cfg.Dir, i.cfg.MinFreeDisk
	free, err := i.opts.freeDisk(dir)
	i.freeBytes.Store(free)
	if err != nil {
		// The directory may have been deleted, in which case writes to files that are still open would be lost.
		err = series.Errorf(series.Unavailable, "measure free disk space in %s: %w", dir, err)
	} else if err = i.ensureLock(); err == nil && free < minFree {
		err = series.Errorf(series.Unavailable, "disk is full: less than %d bytes free in %s", minFree, dir)
	}
	prev := i.diskErr.Load()
	switch {
	case err == nil:
		if i.diskErr.Store(nil); prev != nil {
			i.log.Info("disk is writable again", "dir", dir, "free_bytes", free)
		}
	case prev == nil || (*prev).Error() != err.Error():
		i.diskErr.Store(&err)
		i.log.Error("disk is not writable, rejecting writes", "err", err, "free_bytes", free)
	}
}

// checkMemory updates memFull, and triggers an eviction when memory becomes full.
func (i *Ingester) checkMemory() {
	i.memCheckMu.Lock() // Keeps an older reading from overwriting a newer one.
	defer i.memCheckMu.Unlock()
	h, wasFull := i.opts.readHeap(), i.memFull.Load()
	full := h.full(wasFull, i.cfg.MemoryLimit)
	if full == wasFull {
		return
	}
	i.memFullSince.Store(i.now().UnixMilli())
	i.memFull.Store(full)
	log := i.log.With("heap_bytes", h.used, "live_bytes", h.live, "memory_limit", i.cfg.MemoryLimit)
	if full {
		log.Error("memory is full, rejecting new series")
		i.notifyEviction()
	} else {
		log.Info("memory is no longer full, accepting new series")
	}
}
