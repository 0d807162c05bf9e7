package ingester

import (
	"context"
	"fmt"
	"log/slog"
	"math"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/varvedb/varve/ingester/head"
	"github.com/varvedb/varve/ingester/memory"
	"github.com/varvedb/varve/pkg/loop"
)

// The head does no work of its own, so the ingester decides when to checkpoint it and when to cut blocks. Checkpoints
// and cuts follow the time of the samples, so that a sample backfill needs no more memory than live data. The clock and
// the amount of data set further bounds.
//
//   - A head checkpoint moves closed chunks and late samples from memory to a chunk file. One is due after each chunk
//     range, normally 15 minutes.
//   - A cut moves the samples before a time, the horizon, from the head to TSDB blocks. One is due after each block
//     range, normally 2 hours.

// scheduler checkpoints and cuts one head, and evicts its inactive series (evict.go). It is safe for concurrent use.
// Times are in Unix ms.
type scheduler struct {
	ctx      context.Context // For work in the background.
	cfg      *Config
	db       *head.Head
	limiter  *limiter
	memory   *memory.Monitor
	now      func() time.Time
	log      *slog.Logger
	failures *prometheus.CounterVec // By operation.

	retain     func() (release func(), ok bool) // Keeps the head open. It fails if no work may start.
	checkFiles func() error                     // Fails if the head's files are gone.

	cutTurns *turns // Shared by all tenants.
	progress progress

	// A cut of a large head takes minutes, during which checkpoints must go on.
	checkpointing, cutting atomic.Bool

	checkpointedAt atomic.Int64 // When the last successful checkpoint started, by the clock.
	checkpointedTo atomic.Int64 // The closedBefore of the last checkpoint.
	closedEarlyAt  atomic.Int64 // When a checkpoint last closed all chunks, by the clock.
	cutAt          atomic.Int64 // When the head last had no samples before its cutHorizon, by the clock.
	cutTo          atomic.Int64 // The cutHorizon at that time.
}

// start begins the waits for a checkpoint, a cut and progress.
func (s *scheduler) start(now int64) {
	s.checkpointedAt.Store(now)
	s.cutAt.Store(now)
	s.progress.newest.Store(s.db.Stats().Newest)
	s.progress.advancedAt.Store(now)
}

// noteCut records that the head has no samples before the horizon.
func (s *scheduler) noteCut(horizon, now int64) {
	s.cutTo.Store(horizon)
	s.cutAt.Store(now)
}

// retryBackoff is the longest delay before a failed checkpoint or cut is retried.
const retryBackoff = 10 * time.Second

// triggerWork starts a checkpoint and a cut in the background, if they are due and not running yet.
func (s *scheduler) triggerWork() {
	stats := s.db.Stats()
	now := s.now().UnixMilli()
	if s.checkpointDue(stats, now) {
		s.startWork("checkpoint", &s.checkpointing, s.checkpoint)
	}
	if horizon := s.cutHorizon(stats); stats.Times.Min >= horizon {
		s.noteCut(horizon, now)
	}
	if stats.Unverified || s.cutDue(stats, now) {
		s.startWork("cut", &s.cutting, s.verifyAndCut)
	}
}

// startWork runs work in the background, unless running is set already. After a failure, running stays set during the
// backoff, which keeps every write from triggering another attempt.
func (s *scheduler) startWork(operation string, running *atomic.Bool, work func(context.Context) error) {
	if !running.CompareAndSwap(false, true) {
		return
	}
	release, ok := s.retain() // The reference makes close wait for the work.
	if !ok {
		running.Store(false)
		return
	}
	go func() {
		defer running.Store(false) // After the release, so that finished work never keeps an idle tenant open.
		defer release()
		if err := work(s.ctx); err != nil && s.ctx.Err() == nil {
			s.failures.WithLabelValues(operation).Inc()
			s.log.Error("head maintenance failed, will retry", "operation", operation, "err", err)
			_ = loop.Sleep(s.ctx, min(retryBackoff, s.cfg.MaintenanceInterval))
		}
	}()
}

// closedBefore returns the start of the chunk range that most series have entered, given the newest timestamp. It waits
// for an eighth of a range, about two minutes, so that the chunks of the previous range end up in a single file. For
// example, it returns 11:45 at 12:01, and 12:00 at 12:02.
func closedBefore(newest, chunkRange int64) int64 {
	return head.AlignDown(max(newest, 0)-chunkRange/8, chunkRange)
}

// The cost of a checkpoint depends on the number of series, so the buffered memory at which a checkpoint is due is
// proportional to that number.
const (
	bufferedBytesPerSeries = 128
	memoryFullDivisor      = 4 // Shrinks the buffer while memory is full.
)

// bufferSize returns the head.Stats.BufferedBytes from which a checkpoint is due.
func (s *scheduler) bufferSize() int64 {
	bytes := max(s.cfg.minBufferSize, bufferedBytesPerSeries*int64(s.db.NumSeries()))
	if s.memory.Full() {
		return bytes / memoryFullDivisor
	}
	return bytes
}

func (s *scheduler) checkpointDue(stats head.Stats, now int64) bool {
	cfg := s.cfg
	rangeEnded := closedBefore(stats.Times.Max, cfg.chunkRange()) > s.checkpointedTo.Load()
	worthAFile := stats.BufferedBytes >= cfg.minBufferSize/32 // A small sample backfill ends a range with each request.
	overdue := stats.Changed && now-s.checkpointedAt.Load() >= 2*cfg.chunkRange()
	scheduled := rangeEnded && worthAFile
	bufferFull := stats.BufferedBytes >= s.bufferSize()
	return stats.NeedsRepair || overdue || scheduled || bufferFull || s.mustCloseChunks(now)
}

// earlyCloseInterval keeps the chunk files of tight memory well below maxHeadFiles.
const earlyCloseInterval = 2 * time.Minute

// mustCloseChunks reports whether the open chunks must leave memory before their range ends. Full memory stops new
// series, but those of a flood are admitted with one sample, and would then grow into the memory of queries.
func (s *scheduler) mustCloseChunks(now int64) bool {
	return s.memory.Tight() && now-s.closedEarlyAt.Load() >= earlyCloseInterval.Milliseconds()
}

func (s *scheduler) checkpoint(ctx context.Context) error {
	if err := s.checkFiles(); err != nil {
		return err
	}
	chunkRange := s.cfg.chunkRange()
	now := s.now().UnixMilli()
	closed := closedBefore(s.db.Stats().Times.Max, chunkRange)
	// A chunk that is still open a whole range later belongs to a series that has ended. Closing the chunk any sooner
	// would split the chunks of a lagging sender in different places on each ingester.
	closeBefore := min(closed, now) - chunkRange
	if s.mustCloseChunks(now) {
		closeBefore = allSamples
		s.closedEarlyAt.Store(now)
	}
	if err := s.db.Checkpoint(ctx, closeBefore); err != nil {
		return err
	}
	s.checkpointedAt.Store(now)
	s.checkpointedTo.Store(closed)
	return nil
}

// dayMillis is the width of historical blocks. It matches the bucket's daily blocks, which are aligned to UTC. Every
// block has a fixed cost, so a sample backfill that sends a month of data per minute would outpace 2h blocks.
const dayMillis = int64(24 * time.Hour / time.Millisecond)

// isHistorical reports whether end is more than a day before now, so its upload is not urgent. Times are in Unix ms.
func isHistorical(end, now int64) bool { return now-end > dayMillis }

// maxDailyBlockSeries is the head size from which daily blocks are no longer used. At that size the per-series cost
// outweighs the fixed cost, and a full day would take too much memory and produce an unwieldy block.
const maxDailyBlockSeries = 30_000

// blockWidth returns the width of the block that starts at from: a day for historical data in a small head, and
// defaultWidth otherwise. Times are in ms.
func blockWidth(from, now, defaultWidth int64, numSeries uint64) int64 {
	endOfDay := from - from%dayMillis + dayMillis
	if defaultWidth < dayMillis && numSeries < maxDailyBlockSeries && isHistorical(endOfDay, now) {
		return dayMillis
	}
	return defaultWidth
}

func (s *scheduler) blockWidth(from int64) int64 {
	return blockWidth(from, s.now().UnixMilli(), s.cfg.BlockDuration.Milliseconds(), s.db.NumSeries())
}

// maxHeadFiles is the number of chunk files from which the whole head is cut. It normally has a dozen, but a sender
// could keep filling the same hour.
const maxHeadFiles = 256

// cutHorizon returns the end of the last block range that is due. A range is due half a range after its end, when all
// senders have usually moved on. For example, 10:00-12:00 is due once there is a sample at 13:00 plus CutDelay.
func (s *scheduler) cutHorizon(stats head.Stats) int64 {
	if stats.Files >= maxHeadFiles {
		return allSamples
	}
	cfg := s.cfg
	due := max(stats.Times.Max, 0) - (cfg.BlockDuration/2 + cfg.CutDelay).Milliseconds()
	blockStart := head.AlignDown(due, s.blockWidth(due))
	return head.AlignDown(blockStart, cfg.chunkRange()) // The head can only be cut between chunk ranges.
}

// lateFilesPerCut is the number of chunk files from which a backlog is cut without waiting for the next block range.
const lateFilesPerCut = 32

// cutDue reports whether to cut the samples before the horizon. Samples that arrive after their range was cut are
// collected for a while, because each cut would otherwise write a tiny block.
func (s *scheduler) cutDue(stats head.Stats, now int64) bool {
	horizon := s.cutHorizon(stats)
	if stats.Times.Min >= horizon {
		return false
	}
	rangeEnded := horizon > s.cutTo.Load()
	overdue := now-s.cutAt.Load() >= s.cfg.BlockDuration.Milliseconds()
	return rangeEnded || overdue || s.db.FilesBefore(horizon) >= lateFilesPerCut
}

// verifyAndCut verifies the chunk files even if no cut is due, so that a loss is reported soon after a start.
func (s *scheduler) verifyAndCut(ctx context.Context) error {
	if err := s.db.Verify(ctx); err != nil {
		return err
	}
	return s.cutDueBlocks(ctx)
}

// cutDueBlocks cuts the samples before the horizon until none are due.
func (s *scheduler) cutDueBlocks(ctx context.Context) error {
	for {
		stats := s.db.Stats()
		now := s.now().UnixMilli()
		if !s.cutDue(stats, now) {
			return nil
		}
		horizon := s.cutHorizon(stats)
		// A series that the cut leaves empty stays in the head if it has had a sample since keepSince. A sample from a
		// wrong clock can put the horizon in the future, so cap keepSince to keep the active series.
		keepSince := min(horizon, s.limiter.idleCutoff(now))
		if err := s.cut(ctx, horizon, keepSince); err != nil {
			return err
		}
		// The horizon may be allSamples, which no later horizon could exceed.
		s.noteCut(min(horizon, stats.Times.Max), now)
	}
}

// Values for the before and keepSince arguments of cut.
const (
	allSamples   = math.MaxInt64 // Cut samples of any age.
	keepNoSeries = math.MaxInt64 // Remove every series that the cut leaves empty.
)

// cutAll moves all samples to blocks, and removes all series, except for what is written meanwhile.
func (s *scheduler) cutAll(ctx context.Context) error {
	return s.cut(ctx, allSamples, keepNoSeries)
}

// Full heads leave less than a third of the memory limit, in which one block may be written while another is uploaded.
const (
	blockMemoryDivisor = 10
	minBlockBytes      = 16 << 20 // The buffers of a cut take about as much, so smaller blocks would save little.
)

// cut moves samples to blocks; see head.CutOptions. The caller must hold a reference to the tenant.
func (s *scheduler) cut(ctx context.Context, before, keepSince int64) error {
	if err := s.checkFiles(); err != nil {
		return err
	}
	if err := s.db.Verify(ctx); err != nil { // The cut would wait for that, and hold up the other tenants meanwhile.
		return err
	}
	release, err := s.cutTurns.take(ctx, s.limiter.tenantBytes())
	if err != nil {
		return err
	}
	defer release()
	defer s.limiter.idle.invalidate() // The cached count may include series that are gone now.
	opts := head.CutOptions{Before: before, KeepSince: keepSince, BlockWidth: s.blockWidth}
	if s.cfg.MemoryLimit > 0 {
		opts.MaxBlockBytes = max(s.cfg.MemoryLimit/blockMemoryDivisor, minBlockBytes)
	}
	if err := s.db.Cut(ctx, opts); err != nil {
		return fmt.Errorf("cut blocks of tenant %s: %w", s.limiter.tenant, err)
	}
	return nil
}

// Limits on how far a backlog or sample backfill may run ahead of cuts and uploads.
const (
	// maxHeadBlockRanges allows for one block being cut, one being filled, and one in between.
	maxHeadBlockRanges = 3
	// maxUncutFiles bounds the chunk files with samples that are due to be cut into a block. A daily block is cut from
	// up to 96, one for each chunk range of 15 minutes.
	maxUncutFiles = 128
	// maxLocalBlocks bounds the blocks that wait on disk until queriers have discovered their uploads.
	maxLocalBlocks = 1000
)

// backlogFull reports whether late samples must wait for checkpoints, cuts or uploads to catch up.
func (s *scheduler) backlogFull(stats head.Stats) bool {
	// A checkpoint, which moves samples from memory to a chunk file, is due at bufferSize, so twice that size means that
	// checkpoints are behind.
	return stats.BufferedBytes >= 2*s.bufferSize() ||
		stats.Blocks >= maxLocalBlocks ||
		s.db.FilesBefore(s.cutHorizon(stats)) >= maxUncutFiles
}

// backfillMustWait is like backlogFull for a sample backfill, whose samples are old but not late.
func (s *scheduler) backfillMustWait() bool {
	stats := s.db.Stats()
	if stats.Times.Empty() {
		return s.backlogFull(stats)
	}
	// cutTo is where the last cut ended. Older samples are late ones that accumulate for a later cut, so they do not
	// mean that cuts are behind.
	oldest := max(stats.Times.Min, s.cutTo.Load())
	headTooWide := stats.Times.Max-oldest > maxHeadBlockRanges*s.blockWidth(oldest)
	return headTooWide || s.backlogFull(stats)
}
