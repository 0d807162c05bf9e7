package ingester

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"sync"
	"sync/atomic"

	"github.com/varvedb/varve/blocks/versions"
	"github.com/varvedb/varve/ingester/admit"
	"github.com/varvedb/varve/ingester/head"
	"github.com/varvedb/varve/pkg/series"
)

// tenantHead is a tenant's open head and all state that is only valid for it. Reopening the tenant replaces it as a
// whole. Using it requires a reference; see tenantDB.retain. Its fields do not change once it is open.
type tenantHead struct {
	*tenantEnv
	tenant *tenantDB

	db    *head.Head
	epoch uint64 // Random nonzero ID of this head, to detect outdated series references.

	// Each of these parts is safe for concurrent use.
	schedule   schedule // When to checkpoint, and when to cut blocks from the head.
	limiter    *limiter
	shipper    *shipper
	progress   progress     // Detects that the newest timestamp has stopped advancing.
	origins    origins      // Detects series that relabeling has given the same labels.
	versions   versions.Log // Counts changes by hour, for the results cache.
	exemplars  *exemplarStore
	histograms histogramMemory

	lastWrite    atomic.Int64 // Unix ms.
	filesDeleted atomic.Bool  // See checkFiles.

	inventoryMu sync.Mutex  // Keeps updateInventory from replacing a newer entry by an older one.
	inInventory atomic.Bool // The saved inventory allows for further samples.
	closed      atomic.Bool
}

// openHead opens the head in t's directory, and reports what it lacks of expected.
func openHead(t *tenantDB, expected head.Inventory) (_ *tenantHead, err error) {
	h := &tenantHead{
		tenantEnv: t.tenantEnv,
		tenant:    t,
		shipper:   t.shipper,
		epoch:     rand.Uint64() | 1,
	}
	h.limiter = &limiter{
		tenant:     t.name,
		cfg:        &t.ing.cfg,
		slots:      t.ing.slots,
		memory:     t.ing.memory,
		now:        t.ing.now,
		otherBytes: func() int64 { return h.histograms.total.Load() + h.exemplars.size() + t.metadata.bytes.Load() },
		priority:   map[string]admit.Holding{},
	}
	t.ing.memory.Charge(headBytes)
	// While the head loads, the tenant's status shows this counter as its progress.
	t.seriesLoaded.Store(&h.limiter.created)
	defer t.seriesLoaded.Store(nil)
	cfg := &t.ing.cfg
	// Once maxLocalBlocks blocks are on disk, late samples are held off (see late.go). MaxBlocks is higher, so that the
	// head can still write blocks of current samples.
	h.db, err = head.Open(t.ing.ctx, t.dir, head.Options{
		ChunkRange:   cfg.chunkRange(),
		UsualLag:     cfg.usualLag(),
		HostCrashed:  t.hostCrashed,
		Expected:     expected,
		SegmentSize:  cfg.chunkSegmentSize(),
		MaxBlocks:    2 * maxLocalBlocks,
		Logger:       t.log,
		OnSeries:     h.onSeries,
		OnDamage:     t.reportDamage,
		OnCut:        h.saveInventory,
		OnBlockError: t.shipper.onBlockError,
		Intercept:    t.ing.opts.intercept,
	})
	if err != nil {
		h.refund()
		return nil, err
	}
	if err := h.restore(); err != nil {
		return nil, errors.Join(err, h.close())
	}
	return h, nil
}

// restore derives the rest of the state from the loaded head.
func (h *tenantHead) restore() error {
	now := h.ing.now().UnixMilli()
	h.lastWrite.Store(now)
	h.progress.newest.Store(h.newest())
	h.progress.advancedAt.Store(now)
	h.schedule.init(now)

	// Exemplars must not outlive their samples, which may have been deleted since.
	dir := filepath.Join(h.dir, exemplarsDir)
	h.exemplars = openExemplarStore(dir, h.ing.cfg.MaxExemplars, h.oldestLocal(), h.ing.now(), h.log)
	h.limiter.head = h.db
	// Queriers must keep asking this ingester for the slots of the blocks that are not yet visible in the bucket.
	return h.shipper.addBlockSlots(h.db.Blocks(), h.ing.slots.Hold)
}

// onSeries implements head.Options.OnSeries. delta is negative if s has left the head.
func (h *tenantHead) onSeries(s *head.Series, delta, labelBytes int, total head.MetricSize) {
	h.limiter.count(s, delta, labelBytes, total)
	if delta < 0 {
		h.origins.remove(s.ID())
		h.histograms.remove(s.ID())
	}
}

// newest returns the newest timestamp in the head and the local blocks, in Unix ms, or math.MinInt64.
func (h *tenantHead) newest() int64 { return h.db.Stats().Newest }

// isEmpty reports whether everything has left the head.
func (h *tenantHead) isEmpty() bool { return h.db.NumSeries() == 0 && h.db.Stats().Times.Empty() }

// release gives up a reference.
func (h *tenantHead) release() { h.tenant.release() }

// refund tells the memory monitor that the head is gone.
func (h *tenantHead) refund() { h.ing.memory.Charge(-headBytes - h.limiter.bytes.Load()) }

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
