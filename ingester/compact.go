package ingester

import (
	"context"
	"fmt"
	"log/slog"
	"math"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/chunks"

	"github.com/varvedb/varve/pkg/series"
)

// The ingester schedules head compactions itself, because TSDB only writes blocks of a single width. Every block has a
// fixed cost, and every local block makes the next compaction slower, so a backfill that sends a month of data per
// minute would outpace 2h blocks. Historical data is therefore compacted into daily blocks.

// dayMillis is the width of historical blocks. It matches the bucket's daily blocks, which are aligned to UTC.
const dayMillis = int64(24 * time.Hour / time.Millisecond)

// isHistorical reports whether end is more than a day before now, so its upload is not urgent. Times are in Unix ms.
func isHistorical(end, now int64) bool { return now-end > dayMillis }

// maxDailyBlockSeries is the head size from which daily blocks are no longer used. At that size the per-series cost
// outweighs the fixed cost, and a full day would take too much memory and produce an unwieldy block.
const maxDailyBlockSeries = 30_000

// blockWidth returns the width of the block that starts at from: a day for historical data in a small head, and
// defaultWidth otherwise. Times are in ms.
func blockWidth(from, now, defaultWidth int64, numSeries uint64) int64 {
	if defaultWidth < dayMillis && numSeries < maxDailyBlockSeries && isHistorical(from-from%dayMillis+dayMillis, now) {
		return dayMillis
	}
	return defaultWidth
}

func (t *tenantDB) blockWidth(from int64) int64 {
	return blockWidth(from, t.ing.now().UnixMilli(), t.ing.cfg.BlockDuration.Milliseconds(), t.db.Head().NumSeries())
}

// nextBlock returns the inclusive time range of the next block to cut from the head, given the head's newest timestamp.
// The block is due for compaction once that range can no longer receive in-order samples.
func (t *tenantDB) nextBlock(newest int64) (from, to int64, due bool) {
	oldest := t.db.Head().MinTime()
	if oldest > newest {
		return 0, 0, false // The head is empty.
	}
	from, to = firstBlockRange(oldest, newest, t.blockWidth(oldest))
	// TSDB accepts in-order samples up to half a block range behind the newest one.
	return from, to, newest-to > t.ing.cfg.BlockDuration.Milliseconds()/2
}

func (t *tenantDB) blockDue() bool {
	_, _, due := t.nextBlock(t.db.Head().MaxTime())
	return due
}

// compactionBackoff is the minimum delay before a failed head compaction is retried.
const compactionBackoff = time.Second

// triggerCompaction starts compacting the head in the background if that is due and no compaction is running.
func (t *tenantDB) triggerCompaction() {
	if !t.blockDue() && !t.oooDue() || t.ing.failed() != nil || !t.compacting.CompareAndSwap(false, true) {
		return
	}
	if !t.retainIfOpen() { // The reference makes close wait for the compaction.
		t.compacting.Store(false)
		return
	}
	go func() {
		defer t.release()
		defer t.compacting.Store(false)
		ctx := t.ing.ctx
		if err := t.compactDue(ctx); err != nil && ctx.Err() == nil {
			t.log.Error("failed to compact head", "err", err)
			select {
			case <-ctx.Done():
			case <-time.After(compactionBackoff):
			}
		}
	}()
}

// compactDue compacts all blocks that are due, and then the out-of-order head.
func (t *tenantDB) compactDue(ctx context.Context) error {
	for ctx.Err() == nil {
		if compacted, err := t.compactNextBlock(); err != nil {
			return err
		} else if !compacted {
			return t.compactOOO(ctx)
		}
	}
	return ctx.Err()
}

// compactNextBlock compacts the head's oldest block if it is due, and reports whether it did.
func (t *tenantDB) compactNextBlock() (compacted bool, err error) {
	t.compactMu.Lock()
	defer t.compactMu.Unlock()
	if err := t.checkFiles(); err != nil {
		return false, err
	}
	// An append that began before the newest sample arrived can still lower the head's minimum time, and truncation
	// would drop what lies before the block.
	newest := t.db.Head().MaxTime()
	t.waitForAppends()
	from, to, due := t.nextBlock(newest)
	if !due {
		return false, nil
	}
	unfence, err := t.fenceHeadStart(to + 1)
	if err != nil {
		return false, err
	}
	defer unfence()
	t.ooo.addUncounted(from, t.ing.now().UnixMilli())
	if err := t.db.CompactHead(tsdb.NewRangeHeadWithIsolationDisabled(t.db.Head(), from, to)); err != nil {
		return false, fmt.Errorf("compact head from %s to %s: %w", formatTime(from), formatTime(to), err)
	}
	return true, nil
}

// fence is a time range that appends must stay out of until lifted is closed.
type fence struct {
	timeRange
	lifted chan struct{}
}

// fenceHeadStart keeps appends from adding an in-order sample ahead of the oldest one at or after from (Unix ms), until
// unfence is called. After a truncation, TSDB moves the head's minimum time up to the oldest sample that its scan has
// seen. An older one that was committed during the scan would be hidden, and dropped by the next truncation. The fence
// is empty unless writes have just resumed after a pause. The caller must hold compactMu.
func (t *tenantDB) fenceHeadStart(from int64) (unfence func(), err error) {
	f := &fence{timeRange{t.minInOrderTime(), math.MaxInt64}, make(chan struct{})}
	var metas []chunks.Meta
	remaining := tsdb.NewRangeHead(t.db.Head(), from, math.MaxInt64)
	err = forEachSeries(t.ing.ctx, remaining, &metas, func(storage.SeriesRef, labels.Labels) error {
		if len(metas) > 0 {
			f.to = min(f.to, metas[0].MinTime)
		}
		return nil
	})
	if err != nil {
		return nil, fmt.Errorf("find oldest sample in head of tenant %s: %w", t.name, err)
	}
	t.fence.Store(f)
	t.waitForAppends()
	return func() {
		t.fence.Store(nil)
		close(f.lifted)
	}, nil
}

// enterBarrier read-locks appendBarrier once no fence is in the way of b. It fails if ctx is done first.
func (t *tenantDB) enterBarrier(ctx context.Context, b *series.Batch) error {
	for {
		t.appendBarrier.RLock()
		f := t.fence.Load()
		if f == nil || oldestSince(b, f.from) >= f.to {
			return nil
		}
		t.appendBarrier.RUnlock()
		select {
		case <-f.lifted:
		case <-ctx.Done():
			return series.Errorf(series.Unavailable, "wait for head compaction: %w", context.Cause(ctx))
		}
	}
}

// Limits on how far a backfill may run ahead of compaction and uploads. They bound memory, WAL and disk usage.
const (
	// maxHeadBlockRanges allows for one block being compacted, one being filled, and one in between.
	maxHeadBlockRanges = 3
	// maxLocalBlocks bounds the blocks that wait on disk until queriers have discovered their uploads. TSDB examines
	// all of them after each compaction.
	maxLocalBlocks = 1000
)

// backlogged reports whether backfill must wait for compaction or uploads to catch up.
func (t *tenantDB) backlogged() bool {
	oldest, newest := t.db.Head().MinTime(), t.db.Head().MaxTime()
	headTooWide := newest > oldest && newest-oldest > maxHeadBlockRanges*t.blockWidth(oldest)
	return headTooWide || len(t.db.Blocks()) >= maxLocalBlocks
}

// Most compactions finish within backfillTimeout, so a backfill request waits that long before it fails with a
// retryable error.
const (
	backfillTimeout      = time.Second
	backfillPollInterval = 10 * time.Millisecond
)

// throttleBackfill delays a request that contains only historical samples while the tenant is backlogged. Other
// requests never wait.
func (t *tenantDB) throttleBackfill(ctx context.Context, b *series.Batch, now int64) error {
	if !t.backlogged() {
		return nil
	}
	// Samples that are too old will be rejected anyway, so there is no point in delaying them.
	if newest := batchMaxTime(b); !isHistorical(newest, now) || newest < t.minOOOTime(now) {
		return nil
	}
	for deadline := time.Now().Add(backfillTimeout); t.backlogged(); time.Sleep(backfillPollInterval) {
		if ctx.Err() != nil || time.Now().After(deadline) {
			return series.Errorf(series.Unavailable,
				"tenant %s: backfill is outpacing compaction and upload (head starts at %s, %d local blocks); "+
					"send more slowly, and check the ingester's log for errors if this persists",
				t.name, formatTime(t.db.Head().MinTime()), len(t.db.Blocks()))
		}
		t.triggerCompaction()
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

// compactHead compacts the entire head, including out-of-order samples, into aligned blocks. Writes fail while it runs.
// The caller must hold a reference to the tenant (see retain).
func (t *tenantDB) compactHead(ctx context.Context) error {
	t.compactMu.Lock()
	defer t.compactMu.Unlock()
	t.writeGate.Lock()
	defer t.writeGate.Unlock()
	if err := t.checkFiles(); err != nil {
		return err
	}
	head := t.db.Head()
	// Capture the bounds, because compaction changes both the head's minimum and maximum time.
	mint, maxt := head.MinTime(), head.MaxTime()
	if mint <= maxt {
		t.ooo.addUncounted(mint, t.ing.now().UnixMilli())
	}
	for mint <= maxt {
		if err := ctx.Err(); err != nil {
			return err
		}
		from, to := firstBlockRange(mint, maxt, t.blockWidth(mint))
		if err := t.db.CompactHead(tsdb.NewRangeHead(head, from, to)); err != nil {
			return fmt.Errorf("compact head of tenant %s from %s to %s: %w",
				t.name, formatTime(from), formatTime(to), err)
		}
		mint = max(to+1, head.MinTime())
	}
	return t.compactOOOLocked(ctx)
}

// firstBlockRange returns the longest prefix of [mint, maxt] that lies within one aligned block of the given width.
func firstBlockRange(mint, maxt, width int64) (from, to int64) {
	end := mint - mint%width + width
	return mint, min(end-1, maxt)
}

// barrierCompactor waits for in-flight appends before it writes a block from the head. An append that started while the
// block's range was still writable could otherwise add a sample after its series was written, and head truncation would
// then drop that sample. TSDB only does this itself if isolation is enabled.
type barrierCompactor struct {
	tsdb.Compactor
	tenant *tenantDB
}

// maxChunkSegmentSize limits the size of a block's chunk files. TSDB preallocates each file, and its default of 512 MiB
// exceeds the default Config.MinFreeDisk, so a nearly full disk could accept writes but never compact or upload them.
const maxChunkSegmentSize = 128 << 20

// newCompactor returns a barrierCompactor that wraps the equivalent of TSDB's default compactor. It forwards only the
// options that tsdbOptions sets.
func (t *tenantDB) newCompactor(
	_ context.Context, r prometheus.Registerer, l *slog.Logger,
	ranges []int64, pool chunkenc.Pool, opts *tsdb.Options,
) (tsdb.Compactor, error) {
	c, err := tsdb.NewLeveledCompactorWithOptions(t.ing.ctx, r, l, ranges, pool, tsdb.LeveledCompactorOptions{
		EnableOverlappingCompaction: opts.EnableOverlappingCompaction,
		MaxBlockChunkSegmentSize:    maxChunkSegmentSize,
		FloatChunkEncoding:          func() chunkenc.Encoding { return opts.FloatChunkEncoding },
	})
	if err != nil {
		return nil, err
	}
	return barrierCompactor{c, t}, nil
}

func (c barrierCompactor) Write(
	dest string, b tsdb.BlockReader, mint, maxt int64, base *tsdb.BlockMeta,
) ([]ulid.ULID, error) {
	c.tenant.writingBlock.Store(true)
	defer c.tenant.writingBlock.Store(false)
	head, outOfOrder := b.(*tsdb.OOOCompactionHead)
	if !outOfOrder {
		// Next, TSDB moves the labels of all series to a table of its own. Ours would retain those of deleted series.
		c.tenant.symbols.Store(labels.NewSymbolTable())
	}
	c.tenant.waitForAppends()
	if outOfOrder {
		return c.writeOOO(dest, head, base)
	}
	if base == nil || !isEvictionBlock(base) {
		return c.Compactor.Write(dest, b, mint, maxt, base)
	}
	c.tenant.eviction.beginWrite(c.tenant.referenceTime(c.tenant.ing.now().UnixMilli()))
	ids, err := c.Compactor.Write(dest, b, mint, maxt, base)
	if err == nil {
		c.tenant.eviction.endWrite(c.tenant.ing.now())
	}
	return ids, err
}

// waitForAppends returns once all in-flight appends have finished. New appends block in the meantime.
func (t *tenantDB) waitForAppends() {
	t.appendBarrier.Lock()
	defer t.appendBarrier.Unlock()
}
