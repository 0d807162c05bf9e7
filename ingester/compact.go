package ingester

import (
	"context"
	"fmt"
	"math"
	"sync/atomic"
	"time"

	"github.com/varvedb/varve/ingester/head"
	"github.com/varvedb/varve/pkg/loop"
)

// The head does no work of its own, so the ingester decides when to checkpoint it and when to cut blocks. Both follow
// the time of the samples, so that a sample backfill needs no more memory than live data. The clock and the amount of
// data set further bounds.
//
//   - A checkpoint moves closed chunks and late samples from memory to a chunk file. One is due after each chunk range,
//     normally 15 minutes.
//   - A cut moves the samples before a time, the horizon, from the head to TSDB blocks. One is due after each block
//     range, normally 2 hours.

// schedule holds the state of those decisions for one head. Times are in Unix ms.
type schedule struct {
	// A cut of a large head takes minutes, during which checkpoints must go on.
	checkpointing, cutting atomic.Bool

	checkpointedAt atomic.Int64 // When the last successful checkpoint started, by the clock.
	checkpointedTo atomic.Int64 // The closedBefore of the last checkpoint.
	cutAt          atomic.Int64 // When the head last had no samples before its cutHorizon, by the clock.
	cutTo          atomic.Int64 // The cutHorizon at that time.
}

func (s *schedule) init(now int64) {
	s.checkpointedAt.Store(now)
	s.cutAt.Store(now)
}

// noteCut records that the head has no samples before the horizon.
func (s *schedule) noteCut(horizon, now int64) {
	s.cutTo.Store(horizon)
	s.cutAt.Store(now)
}

// retryBackoff is the longest delay before a failed checkpoint or cut is retried.
const retryBackoff = 10 * time.Second

// triggerWork starts a checkpoint and a cut in the background, if they are due and not running yet.
func (h *tenantHead) triggerWork() {
	stats := h.db.Stats()
	now := h.ing.now().UnixMilli()
	if h.checkpointDue(stats, now) {
		h.startWork("checkpoint", &h.schedule.checkpointing, h.checkpoint)
	}
	if horizon := h.cutHorizon(stats); stats.Times.Min >= horizon {
		h.schedule.noteCut(horizon, now)
	}
	if h.cutDue(stats, now) {
		h.startWork("cut", &h.schedule.cutting, h.cutDueBlocks)
	}
}

// startWork runs work in the background, unless running is set already. After a failure, running stays set during the
// backoff, which keeps every write from triggering another attempt.
func (h *tenantHead) startWork(operation string, running *atomic.Bool, work func(context.Context) error) {
	if h.ing.fatalErr() != nil || !running.CompareAndSwap(false, true) {
		return
	}
	if open, _ := h.tenant.retainIfOpen(); open == nil { // The reference makes close wait for the work.
		running.Store(false)
		return
	}
	go func() {
		defer running.Store(false) // After the release, so that finished work never keeps an idle tenant open.
		defer h.release()
		ctx := h.ing.ctx
		if err := work(ctx); err != nil && ctx.Err() == nil {
			h.ing.metrics.headFailures.WithLabelValues(operation).Inc()
			h.log.Error("head maintenance failed, will retry", "operation", operation, "err", err)
			_ = loop.Sleep(ctx, min(retryBackoff, h.ing.cfg.MaintenanceInterval))
		}
	}()
}

// closedBefore returns the start of the chunk range that most series have entered, given the newest timestamp. It waits
// for an eighth of a range, about two minutes, so that the chunks of the previous one end up in a single file. For
// example, it returns 11:45 at 12:01, and 12:00 at 12:02.
func closedBefore(newest, chunkRange int64) int64 {
	return head.AlignDown(max(newest, 0)-chunkRange/8, chunkRange)
}

// The cost of a checkpoint depends on the number of series, so the memory that it waits for is proportional.
const (
	bufferedBytesPerSeries = 128
	memoryFullDivisor      = 4 // Shrinks the buffer while memory is full.
)

// bufferSize returns the head.Stats.BufferedBytes from which a checkpoint is due.
func (h *tenantHead) bufferSize() int64 {
	bytes := max(h.ing.cfg.minBufferSize, bufferedBytesPerSeries*int64(h.db.NumSeries()))
	if h.ing.memory.Full() {
		return bytes / memoryFullDivisor
	}
	return bytes
}

func (h *tenantHead) checkpointDue(stats head.Stats, now int64) bool {
	cfg := &h.ing.cfg
	rangeEnded := closedBefore(stats.Times.Max, cfg.chunkRange()) > h.schedule.checkpointedTo.Load()
	worthAFile := stats.BufferedBytes >= cfg.minBufferSize/32 // A small sample backfill ends a range with each request.
	overdue := stats.Changed && now-h.schedule.checkpointedAt.Load() >= 2*cfg.chunkRange()
	scheduled := rangeEnded && worthAFile
	bufferFull := stats.BufferedBytes >= h.bufferSize()
	return stats.NeedsRepair || overdue || scheduled || bufferFull
}

func (h *tenantHead) checkpoint(ctx context.Context) error {
	if err := h.checkFiles(); err != nil {
		return err
	}
	chunkRange := h.ing.cfg.chunkRange()
	now := h.ing.now().UnixMilli()
	closed := closedBefore(h.db.Stats().Times.Max, chunkRange)
	// A chunk that is still open a whole range later belongs to a series that has ended. Closing it any sooner would
	// split the chunks of a lagging sender in different places on each ingester.
	if err := h.db.Checkpoint(ctx, min(closed, now)-chunkRange); err != nil {
		return err
	}
	h.schedule.checkpointedAt.Store(now)
	h.schedule.checkpointedTo.Store(closed)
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

func (h *tenantHead) blockWidth(from int64) int64 {
	return blockWidth(from, h.ing.now().UnixMilli(), h.ing.cfg.BlockDuration.Milliseconds(), h.db.NumSeries())
}

// maxHeadFiles is the number of chunk files from which the whole head is cut. It normally has a dozen, but a sender
// could keep filling the same hour.
const maxHeadFiles = 256

// cutHorizon returns the end of the last block range that is due. A range is due half a range after its end, when all
// senders have usually moved on. For example, 10:00-12:00 is due once there is a sample at 13:00 plus CutDelay.
func (h *tenantHead) cutHorizon(stats head.Stats) int64 {
	if stats.Files >= maxHeadFiles {
		return allSamples
	}
	cfg := &h.ing.cfg
	due := max(stats.Times.Max, 0) - (cfg.BlockDuration/2 + cfg.CutDelay).Milliseconds()
	blockStart := head.AlignDown(due, h.blockWidth(due))
	return head.AlignDown(blockStart, cfg.chunkRange()) // The head can only be cut between chunk ranges.
}

// lateFilesPerCut is the number of chunk files from which a backlog is cut without waiting for the next block range.
const lateFilesPerCut = 32

// cutDue reports whether to cut the samples before the horizon. Those that arrive after their range was cut are
// collected for a while, because each cut would otherwise write a tiny block.
func (h *tenantHead) cutDue(stats head.Stats, now int64) bool {
	horizon := h.cutHorizon(stats)
	if stats.Times.Min >= horizon {
		return false
	}
	rangeEnded := horizon > h.schedule.cutTo.Load()
	overdue := now-h.schedule.cutAt.Load() >= h.ing.cfg.BlockDuration.Milliseconds()
	return rangeEnded || overdue || h.db.FilesBefore(horizon) >= lateFilesPerCut
}

// cutDueBlocks cuts the samples before the horizon until none are due.
func (h *tenantHead) cutDueBlocks(ctx context.Context) error {
	for {
		stats := h.db.Stats()
		now := h.ing.now().UnixMilli()
		if !h.cutDue(stats, now) {
			return nil
		}
		horizon := h.cutHorizon(stats)
		// A series that the cut leaves empty stays in the head if it has had a sample since keepSince. A sample from a
		// wrong clock can put the horizon in the future, so cap it to keep the active series.
		keepSince := min(horizon, h.limiter.idleCutoff(now))
		if err := h.cut(ctx, horizon, keepSince); err != nil {
			return err
		}
		// The horizon may be allSamples, which no later one could exceed.
		h.schedule.noteCut(min(horizon, stats.Times.Max), now)
	}
}

// Values for the before and keepSince arguments of tenantHead.cut.
const (
	allSamples   = math.MaxInt64 // Cut samples of any age.
	keepNoSeries = math.MaxInt64 // Remove every series that the cut leaves empty.
)

// cutAll moves all samples to blocks, and removes all series, except for what is written meanwhile.
func (h *tenantHead) cutAll(ctx context.Context) error {
	return h.cut(ctx, allSamples, keepNoSeries)
}

// cut moves samples to blocks; see head.CutOptions. The caller must hold a reference to the tenant.
func (h *tenantHead) cut(ctx context.Context, before, keepSince int64) error {
	if err := h.checkFiles(); err != nil {
		return err
	}
	defer h.limiter.idle.invalidate() // It may count series that are gone now.
	err := h.db.Cut(ctx, head.CutOptions{Before: before, KeepSince: keepSince, BlockWidth: h.blockWidth})
	if err != nil {
		return fmt.Errorf("cut blocks of tenant %s: %w", h.name, err)
	}
	return nil
}

// chunkSegmentSize limits the size of a block's chunk files. TSDB preallocates each file. If that exceeded MinFreeDisk,
// a nearly full disk could accept writes but never cut or upload them.
func (c Config) chunkSegmentSize() int64 { return min(max(c.MinFreeDisk/2, 8<<20), 128<<20) }
