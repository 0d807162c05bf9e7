package ingester

import (
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"path/filepath"
	"sync"
	"sync/atomic"

	"github.com/oklog/ulid/v2"

	"github.com/varvedb/varve/blocks/versions"
	"github.com/varvedb/varve/ingester/admit"
	"github.com/varvedb/varve/ingester/datadir"
	"github.com/varvedb/varve/ingester/exemplars"
	"github.com/varvedb/varve/ingester/head"
	"github.com/varvedb/varve/ingester/shipper"
	"github.com/varvedb/varve/pkg/series"
)

// tenantHead is a tenant's open head and all state that is only valid for it. Reopening the tenant replaces it as a
// whole. Using it requires a reference; see tenantDB.retain. Its fields do not change once it is open.
type tenantHead struct {
	*tenantEnv
	name string
	dir  *datadir.Tenant
	log  *slog.Logger

	// These belong to the tenant, and outlive the head.
	shipper         *shipper.Shipper
	metadata        *metadataLog
	tooOld          *tooOldLog
	release         func() // Gives up a reference.
	requestEviction func()

	db    *head.Head
	epoch uint64 // Random nonzero ID of this head, to detect outdated series references.

	// Each of these parts is safe for concurrent use.
	limiter   *limiter
	scheduler *scheduler
	origins   origins      // Detects series that relabeling has given the same labels.
	versions  versions.Log // Counts changes by hour, for the results cache.
	exemplars *exemplars.Store

	lastWrite    atomic.Int64 // Unix ms.
	filesDeleted atomic.Bool  // See checkFiles.

	inventoryMu sync.Mutex  // Keeps updateInventory from replacing a newer entry by an older entry.
	inInventory atomic.Bool // The saved disk inventory allows for further samples.
	closed      atomic.Bool
}

// openHead opens the head in the tenant's directory, and reports as lost whatever expected lists and the directory
// lacks.
func (t *tenantDB) openHead(expected head.Inventory) (_ *tenantHead, err error) {
	h := &tenantHead{
		tenantEnv: t.tenantEnv, name: t.name, dir: t.dir, log: t.log, epoch: rand.Uint64() | 1,
		shipper: t.shipper, metadata: t.metadata.Load(), tooOld: &t.tooOld,
		release: t.release, requestEviction: t.requestEviction,
	}
	h.limiter = &limiter{
		tenant: t.name, cfg: t.cfg, slots: t.slots, memory: t.memory, now: t.now, priority: map[string]admit.Holding{},
		otherBytes: func() int64 { return h.exemplars.Size() + h.metadata.bytes.Load() },
	}
	t.memory.Charge(headBytes)
	// While the head loads, the tenant's status shows this counter as its progress.
	t.seriesLoaded.Store(&h.limiter.created)
	defer t.seriesLoaded.Store(nil)
	// Once maxLocalBlocks blocks are on disk, late samples are held off. MaxBlocks is higher, so that the head
	// can still write blocks of current samples.
	h.db, err = head.Open(t.ctx, t.dir.Path, head.Options{
		ChunkRange:   t.cfg.chunkRange(),
		HostCrashed:  t.hostCrashed,
		Expected:     expected,
		SegmentSize:  t.cfg.chunkSegmentSize(),
		MaxBlocks:    2 * maxLocalBlocks,
		Logger:       t.log,
		OnSeries:     h.onSeries,
		OnDamage:     t.dir.ReportDamage,
		OnCut:        h.saveInventory,
		OnBlockError: t.shipper.OnBlockError,
		Intercept:    t.intercept,
	})
	if err != nil {
		h.refund()
		return nil, err
	}

	now := t.now()
	h.lastWrite.Store(now.UnixMilli())
	h.limiter.head = h.db
	if h.limiter.atLimit() { // Idle series would otherwise look active, and could return without room.
		h.limiter.updateIdleCount(h.newest())
	}
	h.scheduler = &scheduler{
		ctx: t.ctx, cfg: t.cfg, db: h.db, limiter: h.limiter, memory: t.memory, now: t.now, log: t.log,
		failures: t.metrics.headFailures, retain: t.retainForWork, checkFiles: h.checkFiles,
		cutTurns: t.cutTurns,
	}
	h.scheduler.start(now.UnixMilli())
	// Exemplars must not outlive their samples, which may have been deleted since.
	dir := filepath.Join(t.dir.Path, exemplars.Dir)
	h.exemplars = exemplars.Open(dir, t.cfg.MaxExemplars, h.oldestLocal(), now, t.log)
	// Queriers must keep asking this ingester for the slots of the blocks that are not yet visible in the bucket.
	if err := h.shipper.HoldSlots(t.ctx, h.db.Blocks()); err != nil {
		return nil, errors.Join(err, h.close())
	}
	return h, nil
}

// onSeries implements head.Options.OnSeries. delta is negative if s has left the head.
func (h *tenantHead) onSeries(s *head.Series, delta, labelBytes int, total head.MetricSize) {
	h.limiter.count(s, delta, labelBytes, total)
	if delta < 0 {
		h.origins.remove(s.ID())
	}
}

// newest returns the newest timestamp in the head and the local blocks, in Unix ms, or math.MinInt64.
func (h *tenantHead) newest() int64 { return h.db.Stats().Newest }

// isEmpty reports whether everything has left the head.
func (h *tenantHead) isEmpty() bool { return h.db.NumSeries() == 0 && h.db.Stats().Times.Empty() }

// refund tells the memory monitor that the head is gone.
func (h *tenantHead) refund() { h.memory.Charge(-headBytes - h.limiter.bytes.Load()) }

// close closes the head. There must be no references left.
func (h *tenantHead) close() error {
	h.refund()
	if err := errors.Join(h.checkFiles(), h.db.Close()); err != nil {
		return fmt.Errorf("close tenant %s: %w", h.name, err)
	}
	h.closed.Store(true)
	h.updateInventory()
	return nil
}

// writeErr returns an Unavailable error if a sample would not survive a crash.
func (h *tenantHead) writeErr() error {
	if h.filesDeleted.Load() {
		return series.Errorf(series.Unavailable, "directory %s of tenant %s, or the WAL in it, was deleted", head.Dir, h.name)
	}
	if err := h.db.Err(); err != nil {
		return series.Errorf(series.Unavailable, "tenant %s rejects writes until its WAL has been replaced: %w", h.name, err)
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

// oldestLocal returns the oldest timestamp in the head and the local blocks, in Unix ms, or math.MaxInt64.
func (h *tenantHead) oldestLocal() int64 {
	return h.oldestExcept(func(ulid.ULID) bool { return false })
}

// oldestLocalOnly is like oldestLocal, but ignores the blocks that are visible in the bucket.
// It includes the withdrawn blocks, so that queriers that would miss such a block keep asking this ingester.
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
