package ingester

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"sync/atomic"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/chunks"
	"github.com/prometheus/prometheus/tsdb/wlog"

	"github.com/varvedb/varve/ingester/walrepair"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/disk"
	"github.com/varvedb/varve/pkg/series"
)

// replay describes how a head is loaded, and tracks the progress. It is safe for concurrent use.
type replay struct {
	chunkSnapshot bool  // The head is loaded from a chunk snapshot instead of the WAL.
	series        int64 // An upper bound on the series to load.
	segments      int64 // Of the WAL and WBL.

	seriesRead, seriesCreated, segmentsRead atomic.Int64

	newest int64 // The head's maximum time after the replay, in Unix ms. Set by restore.
}

func (r *replay) String() string {
	series := r.seriesCreated.Load()
	step, percent := "replaying WAL", 100*r.segmentsRead.Load()/max(r.segments, 1)
	if r.chunkSnapshot {
		step, percent = "loading snapshot", 100*series/max(r.series, 1)
	}
	return fmt.Sprintf("%s (%d%%, %d series)", step, min(percent, 99), series)
}

// repair fixes the corruption that a crash or a disk fault may have left in the logs and blocks, and decides how to
// load the head. Unreadable data is quarantined.
func (t *tenantDB) repair() (*replay, error) {
	for _, name := range blockDirs(t.dir) {
		if err := t.quarantineIfCorrupt(name); err != nil {
			return nil, err
		}
	}
	if t.hasFile(chunkSnapshotDirs) {
		numSeries, err := t.prepareChunkSnapshot()
		if err == nil {
			return &replay{chunkSnapshot: true, series: numSeries}, nil
		}
		t.log.Info("not using chunk snapshot", "reason", err)
		if err := t.removeChunkSnapshots(); err != nil {
			return nil, err
		}
	}
	numSeries, err := t.repairLogs()
	return &replay{series: numSeries, segments: int64(len(t.glob(logSegments)))}, err
}

// repairLogs prepares the logs for a replay, and returns an upper bound on their number of series. TSDB itself would
// either fail to open, or truncate the WAL at the first corrupt record.
func (t *tenantDB) repairLogs() (int64, error) {
	// Even without an out-of-order window, TSDB accepts in-order samples up to half a block range behind the head.
	inOrderWindow := t.ing.cfg.BlockDuration.Milliseconds() / 2
	window := max(t.ing.cfg.OutOfOrderTimeWindow.Milliseconds(), inOrderWindow)
	if !t.hasFile(backlogFile) {
		window = min(window, t.ing.cfg.usualLag())
	}
	report, err := walrepair.Repair(t.ing.ctx, t.dir, t.log, func(report walrepair.Report) error {
		if !slices.ContainsFunc(report.Faults, losesAckedData) {
			return nil
		}
		return t.reportWALLoss(walLossRange(report, inOrderWindow, window, t.ing.now().UnixMilli()))
	})
	t.ing.metrics.observeRepair(report) // Also on error: repaired faults will not be found again.
	if err != nil {
		return 0, err
	}
	if t.walMaybeTruncated {
		mint := max(report.Newest-window, t.persistedBefore())
		if err := t.reportWALLoss(series.LostRange{From: mint, To: t.ing.now().UnixMilli()}); err != nil {
			return 0, err
		}
		t.walMaybeTruncated = false
	}
	missingLogs := t.detectMissingLogs()
	if missingLogs {
		if err := t.reportWALLoss(series.LostRange{From: t.persistedBefore(), To: t.ing.now().UnixMilli()}); err != nil {
			return 0, err
		}
	}
	if err := t.restoreSeriesState(); err != nil {
		return 0, err
	}
	// If the logs have lost records, the head chunks may have the only copy of some samples.
	keepChunks := missingLogs || slices.ContainsFunc(report.Faults, losesAckedData)
	if err := t.rebuildOOOFromWBL(keepChunks); err != nil {
		return 0, err
	}
	if !keepChunks {
		t.trimWAL(report.Series)
	}
	return report.Series, nil
}

// losesAckedData reports whether a fault may have destroyed acknowledged records. A torn tail is left by a crash during
// a write that was never acknowledged.
func losesAckedData(f walrepair.Fault) bool { return f.Kind != walrepair.TornTail && !f.Restored }

// reportWALLoss reports lost log records. Call it before repairing the log, because a crash after the repair would
// leave no evidence of the loss. It does nothing if this process has opened the tenant before: the tenant is then being
// reopened after a failed WAL write, and the corrupt records were never acknowledged.
func (t *tenantDB) reportWALLoss(l series.LostRange) error {
	if t.everOpened { // Only the goroutine that opens the tenant writes this field.
		return nil
	}
	return t.ing.opts.OnDataLoss(l)
}

// detectMissingLogs reports whether the entire WAL or WBL is missing, in which case TSDB would silently start a new
// one. TSDB creates both logs together with headChunksDir, so that directory shows that they once existed.
func (t *tenantDB) detectMissingLogs() (missing bool) {
	if !t.hasFile(headChunksDir) {
		return false
	}
	for _, log := range []string{"wal", "wbl"} {
		if !t.hasFile(log + "/[0-9c]*") { // Segments or checkpoints.
			t.ing.metrics.walCorruptions.WithLabelValues(string(walrepair.MissingSegment)).Inc()
			t.log.Error("WAL or WBL is missing, samples not yet in blocks are lost", "dir", filepath.Join(t.dir, log))
			missing = true
		}
	}
	return missing
}

// rebuildOOOFromWBL makes TSDB restore out-of-order samples from the WBL alone, which has all that are not in blocks.
// TSDB would otherwise skip the samples of chunks that a crash kept from reaching the disk (see walrepair.DropMarkers),
// and load chunks that were compacted long ago, such as those of a whole backlog.
func (t *tenantDB) rebuildOOOFromWBL(keepChunks bool) error {
	if err := walrepair.DropMarkers(t.ing.ctx, t.dir); err != nil {
		return err
	}
	if keepChunks || !t.hasFile(headChunksDir+"/*") {
		return nil
	}
	// TSDB repairs unreadable chunks itself.
	if found, _ := scanHeadChunks(filepath.Join(t.dir, headChunksDir)); !found.outOfOrder {
		return nil
	}
	return t.discard(t.ing.ctx, []string{headChunksDir}) // WAL replay rebuilds the in-order chunks.
}

// backlogFile exists if the logs may have a backlog. It holds a time in Unix ms before which the head has no in-order
// samples. It is in the WAL's directory because it is only valid for that WAL.
const backlogFile = "wal/backlog"

// markBacklog updates backlogFile if late samples from minTime (Unix ms) on are older than usual, or than any in-order
// sample can be. The caller must hold createMu.
func (h *tenantHead) markBacklog(minTime int64) error {
	head := h.db.Head()
	inOrderFrom := head.MinTime() - h.ing.cfg.BlockDuration.Milliseconds()/2
	if minTime >= max(inOrderFrom, head.MaxTime()-h.ing.cfg.usualLag()) || inOrderFrom <= h.markedBacklog {
		return nil
	}
	if err := disk.WriteFile(filepath.Join(h.dir, backlogFile), strconv.AppendInt(nil, inOrderFrom, 10)); err != nil {
		return series.Errorf(series.Unavailable, "record backlog of tenant %s: %w", h.name, err)
	}
	h.markedBacklog = inOrderFrom
	return nil
}

// trimWAL keeps series that have left the head out of the replay, which would create all numSeries of the WAL at once.
// Trimming only saves memory and work, so a failure is merely logged.
func (t *tenantDB) trimWAL(numSeries int64) {
	path := filepath.Join(t.dir, backlogFile)
	truncated, _, _ := wlog.ReadMinValidTime(filepath.Dir(path))
	// TSDB logs late samples in the WAL too, and truncates that only after in-order blocks. Before the first such block,
	// replay would take a backlog for in-order samples. The file stays, because the WBL may have more of the backlog.
	data, _ := os.ReadFile(path)
	mint, _ := strconv.ParseInt(string(data), 10, 64) // 0 means that there is nothing to trim.
	// Each checkpoint drops two thirds of the WAL, so little is left of a backlog after three.
	if truncated > mint+3*t.ing.cfg.BlockDuration.Milliseconds() && os.Remove(path) == nil {
		mint = 0
	}
	// The WAL also has hours of churn more than the head. Trimming rewrites it, so that is only done if it may not fit.
	if i := t.ing; i.cfg.MemoryLimit > 0 && i.opts.readHeap().live+numSeries*seriesBytes > i.percentOfLimit(fullPercent) {
		mint = max(mint, truncated, t.inOrderBlocksEnd()) // Replay skips older samples anyway.
	}
	if mint == 0 {
		return
	}
	if err := walrepair.Trim(t.ing.ctx, t.dir, mint, t.log); err != nil {
		t.log.Warn("failed to trim WAL, replaying all of it", "err", err)
	}
}

// releaseReplayedLabels frees the labels of series that were replayed and then removed, such as evicted ones. TSDB
// would keep them until it writes the next block. That takes a pass over the head, so it is only done if memory is low.
func (h *tenantHead) releaseReplayedLabels() {
	i, head := h.ing, h.db.Head()
	removed := uint64(h.replay.seriesCreated.Load()) > head.NumSeries()
	if removed && i.cfg.MemoryLimit > 0 && i.opts.readHeap().used > i.percentOfLimit(recoveredPercent) {
		head.RebuildSymbolTable(h.log)
	}
}

// seriesStateFile is where TSDB records the last series reference that it assigned.
const seriesStateFile = "wal/series_state.json"

// restoreSeriesState rebuilds seriesStateFile from the head chunks if it is missing or unreadable. Without it, TSDB
// would continue from the highest reference in the WAL. The head chunks can still contain already compacted
// out-of-order samples of series that are no longer in any log. If their references were reused, the next replay would
// attribute those samples to the wrong series.
func (t *tenantDB) restoreSeriesState() error {
	path := filepath.Join(t.dir, seriesStateFile)
	var state tsdb.SeriesLifecycleState
	data, err := os.ReadFile(path)
	if err == nil {
		err = json.Unmarshal(data, &state)
	}
	if err == nil || !t.hasFile(headChunksDir+"/*") {
		return nil
	}
	found, err := scanHeadChunks(filepath.Join(t.dir, headChunksDir))
	if err != nil {
		// WAL replay rebuilds the chunks that are still needed.
		return t.quarantine(headChunksDir, fmt.Errorf("find highest series reference: %w", err))
	}
	state.LastSeriesID = found.maxRef
	state.CleanShutdown = true // Otherwise TSDB ignores the value and scans the WAL.
	if data, err = json.Marshal(state); err != nil {
		return err
	}
	if err := os.MkdirAll(filepath.Dir(path), 0o777); err != nil {
		return fmt.Errorf("create WAL directory: %w", err)
	}
	return disk.WriteFile(path, data)
}

// headChunks summarizes the head chunk files.
type headChunks struct {
	maxRef     uint64 // The highest series reference.
	outOfOrder bool   // Whether any chunk is out of order.
}

func openHeadChunks(dir string) (*chunks.ChunkDiskMapper, error) {
	return chunks.NewChunkDiskMapper(nil, dir, chunkenc.NewPool(), chunks.DefaultWriteBufferSize, 0)
}

func scanHeadChunks(dir string) (found headChunks, err error) {
	mapper, err := openHeadChunks(dir)
	if err != nil {
		return found, err
	}
	err = mapper.IterateAllChunks(func(
		ref chunks.HeadSeriesRef, _ chunks.ChunkDiskMapperRef, _, _ int64, _ uint16, _ chunkenc.Encoding, ooo bool,
	) error {
		found.maxRef = max(found.maxRef, uint64(ref))
		found.outOfOrder = found.outOfOrder || ooo
		return nil
	})
	return found, errors.Join(err, mapper.Close())
}

// quarantineIfCorrupt quarantines a local block if it is too corrupt to open. Unless queriers can read the block from
// the bucket, it first reports data loss.
func (t *tenantDB) quarantineIfCorrupt(name string) error {
	block, err := tsdb.OpenBlock(t.log, filepath.Join(t.dir, name), nil, nil)
	switch {
	case err == nil:
		return block.Close()
	case bucket.Classify(err) == bucket.Transient:
		return fmt.Errorf("open block %s: %w", name, err)
	}
	if id, parseErr := ulid.Parse(name); parseErr != nil || !t.shipper.visibleInBucket(id) || !t.inBucket(id) {
		t.ing.held.addUnknown()  // The block could hold any series, so HeldSlots returns all slots from now on.
		maxt := int64(id.Time()) // The block's creation time.
		mint := maxt - (2*t.ing.cfg.BlockDuration + t.ing.cfg.OutOfOrderTimeWindow).Milliseconds()
		if meta, err := t.blockMeta(name); err == nil {
			mint, maxt = meta.MinTime, meta.MaxTime
		}
		if err := t.ing.opts.OnDataLoss(series.LostRange{From: mint, To: maxt}); err != nil {
			return fmt.Errorf("report loss of block %s: %w", name, err)
		}
	}
	return t.quarantine(name, err)
}

// inBucket reports whether the bucket has the data of a local block that cannot be opened. It returns false on error or
// timeout.
func (t *tenantEnv) inBucket(id ulid.ULID) bool {
	ctx, cancel := context.WithTimeout(t.ing.ctx, 10*time.Second)
	defer cancel()
	var b tsdb.BlockMeta
	b.ULID, b.Compaction.Sources = id, []ulid.ULID{id}
	if meta, err := t.blockMeta(id.String()); err == nil {
		b.MinTime, b.MaxTime = meta.MinTime, meta.MaxTime // The lookup is by time range.
	}
	missing, err := t.ing.catalog.MissingTSDBBlocks(ctx, t.name, []tsdb.BlockMeta{b})
	return err == nil && len(missing) == 0
}
