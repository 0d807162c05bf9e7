package ingester

import (
	"context"
	"fmt"
	"log/slog"
	"math"
	"sync"
	"sync/atomic"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/chunks"

	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/series"
)

// The ingester schedules head compactions itself, because TSDB only writes blocks of a single width. Every block has a
// fixed cost, and every local block makes the next compaction slower, so a backfill that sends a month of data per
// minute would outpace 2h blocks. Historical data is therefore compacted into daily blocks.

// headCompactor moves samples from the head to blocks: those that are due, out-of-order ones (ooo.go) and those of
// inactive series (evict.go). It is also TSDB's compactor, so that it can intervene in each write of a block.
//
// INVARIANT: No append commits a sample that a running compaction is about to drop without having written it. TSDB does
// not ensure that, so the compactor uses the head's appendGate; see docs/design/backlog.md.
type headCompactor struct {
	*tenantEnv
	tsdb.Compactor // Set by install.
	head           *tenantHead

	// mu serializes the operations that remove samples from the head or snapshot it. It does not block writes.
	mu           sync.Mutex
	running      atomic.Bool // The goroutine started by trigger is running.
	writingBlock atomic.Bool // A block is being written from the head.
}

// lock acquires mu, unless the head's files were deleted.
func (c *headCompactor) lock() error {
	c.mu.Lock()
	err := c.head.checkFiles()
	if err != nil {
		c.mu.Unlock()
	}
	return err
}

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

func (h *tenantHead) blockWidth(from int64) int64 {
	return blockWidth(from, h.ing.now().UnixMilli(), h.ing.cfg.BlockDuration.Milliseconds(), h.db.Head().NumSeries())
}

// nextBlock returns the inclusive time range of the next block to cut from the head, given the head's newest timestamp.
// The block is due for compaction once that range can no longer receive in-order samples.
func (h *tenantHead) nextBlock(newest int64) (from, to int64, due bool) {
	oldest := h.db.Head().MinTime()
	if oldest > newest {
		return 0, 0, false // The head is empty.
	}
	from, to = firstBlockRange(oldest, newest, h.blockWidth(oldest))
	// TSDB accepts in-order samples up to half a block range behind the newest one.
	return from, to, newest-to > (h.ing.cfg.BlockDuration/2 + h.ing.cfg.CutDelay).Milliseconds()
}

func (h *tenantHead) blockDue() bool {
	_, _, due := h.nextBlock(h.db.Head().MaxTime())
	return due
}

// compactionBackoff is the minimum delay before a failed head compaction is retried.
const compactionBackoff = time.Second

// trigger starts compacting the head in the background if that is due and no compaction is running.
func (c *headCompactor) trigger() {
	due := c.head.blockDue() || c.head.oooDue()
	if !due || c.ing.failed() != nil || !c.running.CompareAndSwap(false, true) {
		return
	}
	if h, _ := c.head.tenant.retainIfOpen(); h == nil { // The reference makes close wait for the compaction.
		c.running.Store(false)
		return
	}
	go func() {
		defer c.head.release()
		defer c.running.Store(false)
		ctx := c.ing.ctx
		if err := c.compactDue(ctx); err != nil && ctx.Err() == nil {
			c.log.Error("failed to compact head", "err", err)
			c.head.suspect.Store(true)
			_ = loop.Sleep(ctx, compactionBackoff)
		}
	}()
}

// compactDue compacts all blocks that are due, and then the out-of-order head.
func (c *headCompactor) compactDue(ctx context.Context) error {
	for ctx.Err() == nil {
		if compacted, err := c.compactNextBlock(); err != nil {
			return err
		} else if !compacted {
			return c.compactOOO(ctx)
		}
	}
	return ctx.Err()
}

// compactNextBlock compacts the head's oldest block if it is due, and reports whether it did.
func (c *headCompactor) compactNextBlock() (compacted bool, err error) {
	if err := c.lock(); err != nil {
		return false, err
	}
	defer c.mu.Unlock()
	// An append that began before the newest sample arrived can still lower the head's minimum time, and truncation
	// would drop what lies before the block.
	newest := c.head.db.Head().MaxTime()
	c.head.gate.wait()
	from, to, due := c.head.nextBlock(newest)
	if !due {
		return false, nil
	}
	unfence, err := c.fenceHeadStart(to + 1)
	if err != nil {
		return false, err
	}
	defer unfence()
	c.head.ooo.addUncounted(from, c.ing.now().UnixMilli())
	if err := c.head.db.CompactHead(tsdb.NewRangeHeadWithIsolationDisabled(c.head.db.Head(), from, to)); err != nil {
		return false, fmt.Errorf("compact head from %s to %s: %w", formatTime(from), formatTime(to), err)
	}
	return true, nil
}

// fenceHeadStart keeps appends from adding an in-order sample ahead of the oldest one at or after from (Unix ms), until
// unfence is called. After a truncation, TSDB moves the head's minimum time up to the oldest sample that its scan has
// seen. An older one that was committed during the scan would be hidden, and dropped by the next truncation. The fence
// is empty unless writes have just resumed after a pause. The caller must hold mu.
func (c *headCompactor) fenceHeadStart(from int64) (unfence func(), err error) {
	start := c.head.minInOrderTime()
	oldest, err := c.oldestInOrder(from)
	if err != nil {
		return nil, err
	}
	return c.head.gate.raiseFence(timeRange{start, oldest}), nil
}

// oldestInOrder returns the start of the head's oldest in-order chunk that ends at or after from, or math.MaxInt64.
// Times are in Unix ms.
func (c *headCompactor) oldestInOrder(from int64) (int64, error) {
	oldest := int64(math.MaxInt64)
	var metas []chunks.Meta
	remaining := tsdb.NewRangeHead(c.head.db.Head(), from, math.MaxInt64)
	err := bucket.EachSeries(c.ing.ctx, remaining, &metas, func(storage.SeriesRef, labels.Labels) error {
		if len(metas) > 0 {
			oldest = min(oldest, metas[0].MinTime)
		}
		return nil
	})
	if err != nil {
		return 0, fmt.Errorf("find oldest sample in head of tenant %s: %w", c.name, err)
	}
	return oldest, nil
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
func (h *tenantHead) backlogged() bool {
	oldest, newest := h.db.Head().MinTime(), h.db.Head().MaxTime()
	headTooWide := newest > oldest && newest-oldest > maxHeadBlockRanges*h.blockWidth(oldest)
	return headTooWide || len(h.db.Blocks()) >= maxLocalBlocks
}

// Most compactions finish within backfillTimeout, so a backfill request waits that long before it fails with a
// retryable error.
const (
	backfillTimeout      = time.Second
	backfillPollInterval = 10 * time.Millisecond
)

// throttleBackfill delays a request that contains only historical samples while the tenant is backlogged. Other
// requests never wait.
func (h *tenantHead) throttleBackfill(ctx context.Context, b *series.Batch, now int64) error {
	if !h.backlogged() {
		return nil
	}
	// Samples that are too old will be rejected anyway, so there is no point in delaying them.
	if newest := batchMaxTime(b); !isHistorical(newest, now) || newest < h.minOOOTime(now) {
		return nil
	}
	for deadline := time.Now().Add(backfillTimeout); h.backlogged(); time.Sleep(backfillPollInterval) {
		if ctx.Err() != nil || time.Now().After(deadline) {
			return series.Errorf(series.Unavailable,
				"tenant %s: backfill is outpacing compaction and upload (head starts at %s, %d local blocks); "+
					"send more slowly, and check the ingester's log for errors if this persists",
				h.name, formatTime(h.db.Head().MinTime()), len(h.db.Blocks()))
		}
		h.compactor.trigger()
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
func (c *headCompactor) compactHead(ctx context.Context) error {
	if err := c.lock(); err != nil {
		return err
	}
	defer c.mu.Unlock()
	open := c.head.gate.close()
	defer open()
	head := c.head.db.Head()
	// Capture the bounds, because compaction changes both the head's minimum and maximum time.
	mint, maxt := head.MinTime(), head.MaxTime()
	if mint <= maxt {
		c.head.ooo.addUncounted(mint, c.ing.now().UnixMilli())
	}
	for mint <= maxt {
		if err := ctx.Err(); err != nil {
			return err
		}
		from, to := firstBlockRange(mint, maxt, c.head.blockWidth(mint))
		if err := c.head.db.CompactHead(tsdb.NewRangeHead(head, from, to)); err != nil {
			return fmt.Errorf("compact head of tenant %s from %s to %s: %w",
				c.name, formatTime(from), formatTime(to), err)
		}
		// Skip the empty ranges, of which a sample from a wrong clock can leave thousands. The head's minimum time does
		// not skip them while a series has only out-of-order samples.
		oldest, err := c.oldestInOrder(to + 1)
		if err != nil {
			return err
		}
		mint = max(to+1, min(oldest, maxt))
	}
	return c.compactOOOLocked(ctx)
}

// firstBlockRange returns the longest prefix of [mint, maxt] that lies within one aligned block of the given width.
func firstBlockRange(mint, maxt, width int64) (from, to int64) {
	end := mint - mint%width + width
	return mint, min(end-1, maxt)
}

// chunkSegmentSize limits the size of a block's chunk files. TSDB preallocates each file. If that exceeded MinFreeDisk,
// a nearly full disk could accept writes but never compact or upload them.
func (c Config) chunkSegmentSize() int64 { return min(max(c.MinFreeDisk/2, 8<<20), 128<<20) }

// install implements tsdb.NewCompactorFunc.
func (c *headCompactor) install(
	_ context.Context, reg prometheus.Registerer, _ *slog.Logger, _ []int64, pool chunkenc.Pool, _ *tsdb.Options,
) (_ tsdb.Compactor, err error) {
	c.Compactor, err = c.newBlockWriter(c.ing.ctx, reg, pool)
	return c, err
}

// Write waits for in-flight appends before it writes a block from the head. An append that started while the block's
// range was still writable could otherwise add a sample after its series was written, and head truncation would then
// drop that sample. TSDB only does this itself if isolation is enabled.
func (c *headCompactor) Write(
	dest string, b tsdb.BlockReader, mint, maxt int64, base *tsdb.BlockMeta,
) ([]ulid.ULID, error) {
	c.writingBlock.Store(true)
	defer c.writingBlock.Store(false)
	head, outOfOrder := b.(*tsdb.OOOCompactionHead)
	if !outOfOrder {
		// Next, TSDB moves the labels of all series to a table of its own. Ours would retain those of deleted series.
		c.head.symbols.Store(labels.NewSymbolTable())
	}
	c.head.gate.wait()
	if outOfOrder {
		return c.writeOOO(dest, head, base)
	}
	if base == nil || !isEvictionBlock(base) {
		return c.Compactor.Write(dest, b, mint, maxt, base)
	}
	c.head.eviction.beginWrite(c.head.referenceTime(c.ing.now().UnixMilli()))
	ids, err := c.Compactor.Write(dest, b, mint, maxt, base)
	if err == nil {
		c.head.eviction.endWrite(c.ing.now())
	}
	return ids, err
}
