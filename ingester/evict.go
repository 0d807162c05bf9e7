package ingester

import (
	"context"
	"fmt"
	"math"
	"sync/atomic"
	"time"

	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"golang.org/x/sync/errgroup"
)

// When memory is full or a tenant has too many series, inactive series are evicted: they are written to a block of
// their own and removed from the head ahead of the regular compaction. A series is inactive if it is stale (it ends in
// a staleness marker) or idle (it has had no sample for seriesIdleTimeout).

// evictionConcurrency is the number of tenants that evict at a time. It keeps a tenant that is waiting for queries from
// blocking the others, while limiting the blocks being written when memory is short.
const evictionConcurrency = 4

// runEviction evicts inactive series from the heads above evictionThreshold, or from all heads if memory is full.
func (i *Ingester) runEviction(ctx context.Context) {
	i.evictMu.Lock()
	defer i.evictMu.Unlock()
	defer i.memory.freeing.Store(false)
	var group errgroup.Group
	group.SetLimit(evictionConcurrency)
	for _, t := range i.sortedTenants() {
		group.Go(func() error {
			h, _ := t.retainIfOpen()
			if h == nil {
				return nil
			}
			defer h.release()
			if ctx.Err() == nil && h.needsEviction() {
				if err := h.compactor.evictInactive(ctx); err != nil {
					t.log.Error("failed to evict inactive series", "err", err)
				}
			}
			return nil
		})
	}
	_ = group.Wait() // Errors are logged above.
	if i.memory.freeing.Load() && i.memFull.Load() {
		i.opts.collectGarbage() // Buffers and symbol tables in a sync.Pool survive one cycle.
		i.opts.collectGarbage()
		i.checkMemory()
	}
}

func (h *tenantHead) needsEviction() bool {
	return h.ing.memFull.Load() || h.limiter.headExceeds(evictionThreshold)
}

// progress detects that a head's newest timestamp has stopped advancing, so that no more of its series become idle.
// Times are in Unix ms.
type progress struct {
	newest       atomic.Int64
	advancedAt   atomic.Int64
	blocked      atomic.Bool  // Lack of memory has rejected a sample at least blockedAfter since advancedAt.
	emptiedAtLag atomic.Int64 // The lag when the head was last emptied, or 0 if it has caught up since.
}

const (
	blockedAfter = 5 * time.Second
	// silentAfter frees the memory of a finished backfill before other tenants reach Config.memoryFullTimeout.
	silentAfter = time.Minute
)

// observe records the head's newest timestamp.
func (p *progress) observe(newest, now int64) {
	if newest > p.newest.Load() {
		p.newest.Store(newest)
		p.advancedAt.Store(now)
		p.blocked.Store(false)
		if p.lag() < seriesIdleTimeout.Milliseconds() {
			p.emptiedAtLag.Store(0)
		}
	}
}

// refuse records a rejection for lack of memory, and reports whether the head has thereby become stalled.
func (p *progress) refuse(now int64) bool {
	return now-p.advancedAt.Load() >= blockedAfter.Milliseconds() && !p.blocked.Swap(true)
}

func (p *progress) lag() int64 { return p.advancedAt.Load() - p.newest.Load() }

// shouldEmpty reports whether the head is stalled, and evicting all its series would help. It does not help a live
// sender that has fallen further behind since the last time: its series do not fit, and it would never catch up. The
// same lag means that the last eviction has failed, so it is repeated.
func (p *progress) shouldEmpty(now int64) bool {
	if !p.blocked.Load() {
		return now-p.advancedAt.Load() >= silentAfter.Milliseconds()
	}
	previous := p.emptiedAtLag.Load()
	return previous == 0 || p.lag() <= previous || isHistorical(p.newest.Load(), now)
}

// minEvictionDivisor sets the minimum size of an eviction to 1/20 of the head. Each eviction writes a block, so smaller
// numbers of inactive series are left to the regular compaction.
const minEvictionDivisor = 20

// evictInactive evicts stale series and then, if that is not known to be enough, idle ones.
func (c *headCompactor) evictInactive(ctx context.Context) error {
	head := c.head.db.Head()
	// The series of a backlog leave the head with its out-of-order samples.
	if worthEvicting(uint64(c.head.ooo.total().Samples), head) {
		c.ing.memory.freeing.Store(true)
		if err := c.compactOOO(ctx); err != nil {
			return err
		}
	}
	if worthEvicting(head.NumStaleSeries(), head) {
		if err := c.evict(ctx, c.head.db.CompactStaleHead); err != nil {
			return err
		}
	}
	if !c.head.needsEviction() {
		return nil
	}
	idle, err := c.head.evictableSeries(ctx)
	if err != nil || !worthEvicting(uint64(len(idle)), head) {
		return err
	}
	defer c.head.limiter.idleCache.invalidate()
	return c.evict(ctx, func() error { return c.head.db.CompactSelectedSeries(idle) })
}

// evictableSeries returns the series that are idle as of the newest sample. If those are too few to relieve a stalled
// head, it goes by the clock instead. That selects all series of a backfill, but never one with current samples, which
// could lose its place to a flood of new series.
func (h *tenantHead) evictableSeries(ctx context.Context) ([]storage.SeriesRef, error) {
	head, now := h.db.Head(), h.ing.now().UnixMilli()
	idle, err := h.limiter.idleSeries(ctx, head.MaxTime())
	stuck := h.ing.memFull.Load() && h.progress.shouldEmpty(now)
	if err != nil || !stuck || worthEvicting(uint64(len(idle)), head) {
		return idle, err
	}
	if head.MaxTime() < h.limiter.idleCutoff(now) {
		h.progress.emptiedAtLag.Store(h.progress.lag())
	}
	return h.limiter.idleSeries(ctx, now)
}

// worthEvicting reports whether evicting n series justifies writing a block.
func worthEvicting(n uint64, head *tsdb.Head) bool {
	return n > 0 && n >= head.NumSeries()/minEvictionDivisor
}

// evict runs compact, a TSDB method that moves series from the head into blocks, and updates the evictionState.
func (c *headCompactor) evict(ctx context.Context, compact func() error) error {
	c.ing.memory.freeing.Store(true)
	if err := c.lock(); err != nil {
		return err
	}
	defer c.mu.Unlock()
	// TSDB does not evict series that have out-of-order samples in the head.
	if err := c.compactOOOLocked(ctx); err != nil {
		return err
	}
	head := c.head.db.Head()
	before := head.NumSeries()
	err := c.head.readerGate.run(ctx, &c.writingBlock, compact)
	c.head.eviction.finish()
	if err != nil {
		return fmt.Errorf("evict series of tenant %s: %w", c.name, err)
	}
	evicted := before - min(before, head.NumSeries())
	c.log.Info("evicted inactive series", "evicted", evicted, "series_before", before)
	return nil
}

// evictionState tracks which samples may have been evicted. When an evicted series returns, TSDB would accept a second
// value for one of its timestamps, because it never checks blocks. maybeEvicted tells appends when to do so.
type evictionState struct {
	// maxTime is the newest timestamp, in Unix ms, at which blocks may have samples that the head lacks.
	maxTime atomic.Int64
	// lastRefAtEviction is lastRef as of the end of the last eviction. A series with a higher reference was created
	// since, so it may be an evicted one that returned. It is 0 during an eviction and after startup, when any may be.
	lastRefAtEviction atomic.Uint64
	// lastRef is the highest reference assigned to a new series.
	lastRef atomic.Uint64
	// removingSince is when TSDB started removing evicted series from the head, in Unix ms, or 0 if it is not doing so.
	// No series may be created in that phase: TSDB logs the deletions last, so a replay would apply one to a series
	// that was recreated in the meantime.
	removingSince atomic.Int64
	// writtenAt is the same instant on the monotonic clock.
	writtenAt atomic.Pointer[time.Time]
}

// init restores the state from db's eviction blocks. Such a block ends at a block boundary, which may be in the future,
// so maxTime is capped at the newest sample and at now.
func (e *evictionState) init(db *tsdb.DB, now time.Time) {
	var maxt int64
	for _, b := range db.Blocks() {
		if meta := b.Meta(); isEvictionBlock(&meta) {
			maxt = max(maxt, meta.MaxTime)
		}
	}
	if newest := db.Head().MaxTime(); newest > math.MinInt64 {
		maxt = min(maxt, newest, now.UnixMilli())
	}
	e.maxTime.Store(maxt)
}

// beginWrite is called before an eviction block is written. newest is the tenant's newest timestamp, capped at
// now: a timestamp in the future would force every append to check the blocks until that time.
func (e *evictionState) beginWrite(newest int64) {
	e.removingSince.Store(0)
	e.lastRefAtEviction.Store(0)
	e.maxTime.Store(max(e.maxTime.Load(), newest))
}

// endWrite is called after an eviction block was written or turned out to be empty. Next, TSDB either writes another
// block or removes the series.
func (e *evictionState) endWrite(now time.Time) {
	e.writtenAt.Store(new(time.Now()))
	e.removingSince.Store(now.UnixMilli())
}

// finish is called after TSDB has removed the evicted series.
func (e *evictionState) finish() {
	e.lastRefAtEviction.Store(e.lastRef.Load())
	e.removingSince.Store(0)
}

func (e *evictionState) trackNewSeries(ref storage.SeriesRef) {
	for old := e.lastRef.Load(); uint64(ref) > old; old = e.lastRef.Load() {
		if e.lastRef.CompareAndSwap(old, uint64(ref)) {
			return
		}
	}
}

// maybeEvicted reports whether a block may have a sample of the series at the given time that the head lacks. ref is 0
// if the series is not in the head.
func (e *evictionState) maybeEvicted(ref storage.SeriesRef, at int64) bool {
	if at > e.maxTime.Load() {
		return false
	}
	return ref == 0 || uint64(ref) > e.lastRefAtEviction.Load()
}

func isEvictionBlock(b *tsdb.BlockMeta) bool {
	return b.Compaction.FromStaleSeries() || b.Compaction.FromSelectedSeries()
}
