package ingester

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunks"
	"github.com/prometheus/prometheus/tsdb/index"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/retention"
	"github.com/varvedb/varve/pkg/bucket"
)

// A sender's backlog goes to TSDB's out-of-order head, where queries see it at once. That head is a buffer of bounded
// size, however long the backlog is: it is compacted into blocks when it is half full, and late samples must be retried
// while it is full. Those blocks are uploaded and deleted like any other.

// tsdbOOOWindow is the out-of-order window of TSDB, in ms. It is long enough never to apply, because TSDB measures it
// from the newest sample even if that is in the future. minOOOTime is the real limit.
const tsdbOOOWindow = 1 << 50

// referenceTime returns the tenant's newest timestamp, capped at now. Both are in Unix ms.
func (h *tenantHead) referenceTime(now int64) int64 { return min(h.db.Head().MaxTime(), now) }

// minOOOTime returns the oldest timestamp accepted for an out-of-order sample, in Unix ms.
func (h *tenantHead) minOOOTime(now int64) int64 {
	now = h.ing.trustedTime(now)
	cfg := &h.ing.cfg
	window := cfg.OutOfOrderTimeWindow
	if h.db.Head().MaxTime() > now+cfg.CreationGracePeriod.Milliseconds() {
		// A clock was ahead, so every sample looks out of order to TSDB. Match its tolerance for in-order samples.
		window = max(window, cfg.BlockDuration/2)
	}
	return h.referenceTime(now) - window.Milliseconds()
}

// minInOrderTime returns the oldest timestamp that TSDB accepts in order, in Unix ms. It never decreases.
func (h *tenantHead) minInOrderTime() int64 {
	if oldest, ok := h.db.Head().AppendableMinValidTime(); ok {
		return oldest
	}
	return math.MinInt64
}

// minHeadTime returns a lower bound on the timestamps in the head, in Unix ms, or math.MaxInt64 if it is empty.
func (h *tenantHead) minHeadTime() int64 {
	if h.db.Head().NumSeries() == 0 {
		return math.MaxInt64
	}
	oldest := h.db.Head().MinTime() // Read this first; see addUncounted.
	if c := h.ooo.total(); c.Samples > 0 {
		oldest = min(oldest, c.MinTime)
	}
	return oldest
}

// expiredBy returns the retention rule under which a late sample has already expired, or nil. The day's other raw
// samples may be gone, so its aggregates could not be updated. Times are in Unix ms.
func (h *tenantHead) expiredBy(ls labels.Labels, at, now int64) *retention.Rule {
	day := block.Ranges(h.ing.cfg.BlockDuration.Milliseconds()).Day(at)
	return h.ing.opts.Retention.For(h.name).RawExpired(ls, day.To, time.UnixMilli(h.referenceTime(h.ing.trustedTime(now))))
}

// oooHead tracks the contents of TSDB's out-of-order head. TSDB does not count its samples, and after a truncation it
// reports the start of its window as their minimum time.
type oooHead struct {
	since atomic.Int64 // No later than when the first of the counted samples arrived, in Unix ms.

	mu sync.Mutex // Guards the counts.
	// INVARIANT: Samples are added to filling before they are committed.
	filling    Tally
	compacting Tally // Of the running compaction, or the last one if it failed.

	written atomic.Pointer[oooBlocks] // Nil from the start of a compaction until it has written its blocks.
}

// init accounts for the samples that were replayed from the WBL. Their number is unknown, so they are due at once.
func (h *oooHead) init(head *tsdb.Head) {
	if head.MinOOOTime() <= head.MaxOOOTime() {
		h.add(oneSampleAt(head.MinOOOTime()), 0)
	}
}

func (h *oooHead) add(c Tally, now int64) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.filling.Samples+h.compacting.Samples == 0 {
		h.since.Store(now)
	}
	h.filling.Add(c)
}

// addUncounted records that there may be out-of-order samples from minTime on that were not counted. Concurrent appends
// to one series can turn out to be out of order on commit, which TSDB does not report. Until their range is compacted,
// the head's minimum time covers them. Times are in Unix ms.
func (h *oooHead) addUncounted(minTime, now int64) {
	h.add(oneSampleAt(minTime), now)
}

func (h *oooHead) total() Tally {
	h.mu.Lock()
	defer h.mu.Unlock()
	c := h.filling
	c.Add(h.compacting)
	return c
}

func (h *oooHead) beginCompaction() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.compacting.Add(h.filling)
	h.filling = Tally{}
	h.written.Store(nil)
}

// endCompaction is called after a compaction that began at the given Unix ms has succeeded.
func (h *oooHead) endCompaction(began int64) {
	h.since.Store(began)
	h.mu.Lock()
	defer h.mu.Unlock()
	h.compacting = Tally{}
}

// The cost of a compaction depends on the number of series in the head, so it waits for a number of out-of-order
// samples that is proportional. A series keeps up to 32 of them uncompressed, at 40 bytes each.
const (
	oooSamplesPerSeries = 128
	// oooMemoryFullDivisor shrinks the out-of-order head while memory is full.
	oooMemoryFullDivisor = 32
)

// oooThreshold returns the number of samples from which the out-of-order head is compacted. It can hold twice as many.
func (h *tenantHead) oooThreshold() int64 {
	samples := max(h.ing.cfg.minOOOCompaction, oooSamplesPerSeries*int64(h.db.Head().NumSeries()))
	if h.ing.memFull.Load() {
		return samples / oooMemoryFullDivisor
	}
	return samples
}

// oooDue reports whether the out-of-order head should be compacted without waiting for the next in-order block.
func (h *tenantHead) oooDue() bool {
	c := h.ooo.total()
	age := h.ing.now().UnixMilli() - h.ooo.since.Load()
	return c.Samples > 0 && (c.Samples >= h.oooThreshold() || age >= h.ing.cfg.BlockDuration.Milliseconds())
}

var errOOOHeadFull = errors.New("backlog is outpacing compaction and upload; retry later, " +
	"and check the ingester's log for errors if this persists")

// oooFull reports whether out-of-order samples must wait for compaction or uploads to catch up.
func (h *tenantHead) oooFull() bool {
	return h.ooo.total().Samples >= 2*h.oooThreshold() || len(h.db.Blocks()) >= maxLocalBlocks
}

// compactOOO writes the head's out-of-order samples to blocks.
func (c *headCompactor) compactOOO(ctx context.Context) error {
	if err := c.lock(); err != nil {
		return err
	}
	defer c.mu.Unlock()
	return c.compactOOOLocked(ctx)
}

func (c *headCompactor) compactOOOLocked(ctx context.Context) error {
	began := c.ing.now().UnixMilli()
	c.head.ooo.beginCompaction()
	unfence, err := c.fenceHeadStart(math.MinInt64) // Also waits for the commits of the samples counted so far.
	if err != nil {
		return err
	}
	defer unfence()
	head := c.head.db.Head()
	before := c.head.deletedSeries.Load()
	if err := c.head.db.CompactOOOHead(ctx); err != nil {
		return fmt.Errorf("compact out-of-order head of tenant %s: %w", c.name, err)
	}
	c.head.ooo.endCompaction(began)
	if worthEvicting(c.head.deletedSeries.Load()-before, head) {
		// TSDB would keep the labels of the removed series until the next in-order block.
		c.head.symbols.Store(labels.NewSymbolTable())
		head.RebuildSymbolTable(c.log)
	}
	c.head.limiter.idleCache.invalidate() // It may count series that had only late samples, which are gone now.
	if err := c.head.createMu.Acquire(ctx, 1); err != nil {
		return err
	}
	defer c.head.createMu.Release(1)
	c.head.lookups = lookupCache{}
	return nil
}

// oooBlocks describes the output of a compaction of the out-of-order head.
type oooBlocks struct {
	ids       []ulid.ULID
	lastChunk chunks.ChunkDiskMapperRef // The blocks have all out-of-order chunks up to this one.
}

// lastCompactedChunk returns the reference up to which out-of-order chunks must be read from db's blocks, or 0. Once
// TSDB has loaded those blocks, it removes the chunks without regard to queriers that were opened afterward.
func (h *oooHead) lastCompactedChunk(db *tsdb.DB) chunks.ChunkDiskMapperRef {
	w := h.written.Load()
	if w == nil {
		return 0
	}
	if slices.ContainsFunc(db.Blocks(), func(b *tsdb.Block) bool { return slices.Contains(w.ids, b.Meta().ULID) }) {
		return w.lastChunk
	}
	return 0
}

// writeOOO writes all chunks that TSDB is about to remove from the out-of-order head.
//
// TSDB removes every chunk up to the last one that its scan of the head has cut, but asks only for the series and time
// ranges that it saw during that scan. Appends continue meanwhile, so a series that the scan has passed or never listed
// can cut an earlier chunk, which would be lost. The set of chunks is final by the time of TSDB's first call, so that
// call scans again and writes everything. The calls for further time ranges do nothing.
func (c *headCompactor) writeOOO(
	dest string, head *tsdb.OOOCompactionHead, base *tsdb.BlockMeta,
) (ids []ulid.ULID, err error) {
	if c.head.ooo.written.Load() != nil {
		return nil, nil
	}
	plans, err := c.head.planOOOBlocks(head)
	if err != nil {
		return nil, fmt.Errorf("scan out-of-order head: %w", err)
	}
	for _, start := range slices.Sorted(maps.Keys(plans)) {
		p := plans[start]
		reader := oooBlockReader{head.CloneForTimeRange(p.mint, p.maxt), c.head.db.Head(), p.series}
		written, err := c.Compactor.Write(dest, reader, p.mint, p.maxt+1, base)
		if err != nil {
			for _, id := range ids { // The retry writes them again.
				err = errors.Join(err, os.RemoveAll(filepath.Join(dest, id.String())))
			}
			return nil, err
		}
		ids = append(ids, written...)
	}
	c.head.ooo.written.Store(&oooBlocks{ids, head.LastMmapRef()})
	return ids, nil
}

// oooBlockPlan is a block to write from the out-of-order head.
type oooBlockPlan struct {
	mint, maxt int64 // Inclusive, in Unix ms.
	series     []storage.SeriesRef
}

// planOOOBlocks divides the chunks of head among aligned blocks, and returns those by the start of their range.
func (h *tenantHead) planOOOBlocks(head *tsdb.OOOCompactionHead) (map[int64]*oooBlockPlan, error) {
	ix, err := head.CloneForTimeRange(math.MinInt64, math.MaxInt64).Index()
	if err != nil {
		return nil, err
	}
	defer ix.Close()
	now, numSeries := h.ing.now().UnixMilli(), h.db.Head().NumSeries()
	plans := map[int64]*oooBlockPlan{}
	add := func(ref storage.SeriesRef, mint, maxt int64) {
		for mint <= maxt {
			width := blockWidth(mint, now, h.ing.cfg.BlockDuration.Milliseconds(), numSeries)
			from, to := firstBlockRange(mint, maxt, width)
			p := plans[from-from%width]
			if p == nil {
				p = &oooBlockPlan{mint: from, maxt: to}
				plans[from-from%width] = p
			}
			p.mint, p.maxt = min(p.mint, from), max(p.maxt, to)
			if n := len(p.series); n == 0 || p.series[n-1] != ref {
				p.series = append(p.series, ref)
			}
			mint = to + 1
		}
	}
	var builder labels.ScratchBuilder
	var metas []chunks.Meta
	err = bucket.EachSeries(h.ing.ctx, h.db.Head(), nil, func(ref storage.SeriesRef, _ labels.Labels) error {
		if err := ix.Series(ref, &builder, &metas); err != nil {
			return err
		}
		for _, m := range metas {
			add(ref, m.MinTime, m.MaxTime)
		}
		return nil
	})
	return plans, err
}

// oooBlockReader reads the given series from an OOOCompactionHead, instead of those that it has listed.
type oooBlockReader struct {
	*tsdb.OOOCompactionHead
	head   *tsdb.Head
	series []storage.SeriesRef
}

func (r oooBlockReader) Index() (tsdb.IndexReader, error) {
	headIndex, err := r.head.Index()
	if err != nil {
		return nil, err
	}
	defer headIndex.Close()
	sorted, err := index.ExpandPostings(headIndex.SortedPostings(index.NewListPostings(r.series)))
	if err != nil {
		return nil, err
	}
	ix, err := r.OOOCompactionHead.Index()
	return listedIndex{ix, sorted}, err
}

// listedIndex returns a fixed list of series for every label. The compactor only asks for all series.
type listedIndex struct {
	tsdb.IndexReader
	sorted []storage.SeriesRef
}

func (x listedIndex) Postings(context.Context, string, ...string) (index.Postings, error) {
	return index.NewListPostings(x.sorted), nil
}
