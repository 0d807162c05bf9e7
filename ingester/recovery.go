package ingester

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/chunks"
	"github.com/prometheus/prometheus/tsdb/fileutil"

	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/ingester/walrepair"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/disk"
)

// repair fixes the corruption that a crash or a disk fault may have left in the logs and blocks. TSDB itself would
// either fail to open, or truncate the WAL at the first corrupt record. Unreadable data is quarantined. repair returns
// an upper bound on the number of series in the logs.
func (t *tenantDB) repair() (int64, error) {
	// Even without an out-of-order window, TSDB accepts in-order samples up to half a block range behind the head.
	window := max(t.ing.cfg.OutOfOrderTimeWindow, t.ing.cfg.BlockDuration/2).Milliseconds()
	report, err := walrepair.Repair(t.ing.ctx, t.dir, t.log, func(report walrepair.Report) error {
		if !slices.ContainsFunc(report.Faults, losesAckedData) {
			return nil
		}
		return t.reportWALLoss(walLossRange(report, window, t.ing.now().UnixMilli()))
	})
	t.ing.metrics.observeRepair(report) // Also on error: repaired faults will not be found again.
	if err != nil {
		return 0, err
	}
	if t.walMaybeTruncated {
		mint := max(report.Newest-window, t.persistedBefore())
		if err := t.reportWALLoss(lossRange{mint, t.ing.now().UnixMilli()}); err != nil {
			return 0, err
		}
		t.walMaybeTruncated = false
	}
	if t.detectMissingLogs() {
		if err := t.reportWALLoss(lossRange{t.persistedBefore(), t.ing.now().UnixMilli()}); err != nil {
			return 0, err
		}
	}
	if err := t.restoreSeriesState(); err != nil {
		return 0, err
	}
	for _, name := range blockDirs(t.dir) {
		if err := t.quarantineIfCorrupt(name); err != nil {
			return 0, err
		}
	}
	return report.Series, nil
}

// losesAckedData reports whether a fault may have destroyed acknowledged records. A torn tail is left by a crash during
// a write that was never acknowledged.
func losesAckedData(f walrepair.Fault) bool { return f.Kind != walrepair.TornTail && !f.Restored }

// reportWALLoss reports lost log records. Call it before repairing the log, because a crash after the repair would
// leave no evidence of the loss. It does nothing if this process has opened the tenant before: the tenant is then being
// reopened after a failed WAL write, and the corrupt records were never acknowledged.
func (t *tenantDB) reportWALLoss(l lossRange) error {
	if t.everOpened { // Only the goroutine that opens the tenant writes this field.
		return nil
	}
	return t.reportLoss(l)
}

// reportLoss reports lost samples to the cluster or, without one, records them locally.
func (t *tenantDB) reportLoss(l lossRange) error {
	if t.ing.opts.OnDataLoss != nil {
		return t.ing.opts.OnDataLoss()
	}
	return t.recordLoss(l)
}

// hasFile reports whether any path in the tenant's directory matches the glob pattern.
func (t *tenantDB) hasFile(pattern string) bool {
	matches, err := fs.Glob(os.DirFS(t.dir), pattern) // Not filepath.Glob, because "*" is a valid tenant ID.
	return err == nil && len(matches) > 0
}

// noWBLFile exists while the tenant has no WBL (the log of out-of-order samples) because out-of-order ingestion is
// disabled. It keeps the WBL from being reported as missing when the feature is enabled later.
const noWBLFile = "no-wbl"

// syncNoWBLMarker creates or removes noWBLFile after the TSDB has been opened. Failures are retried on the next open.
func (t *tenantDB) syncNoWBLMarker() {
	var err error
	switch hasWBL := t.hasFile("wbl/*"); {
	case !hasWBL && !t.hasFile(noWBLFile):
		err = disk.WriteFile(filepath.Join(t.dir, noWBLFile), nil)
	case hasWBL && t.hasFile(noWBLFile):
		err = os.Remove(filepath.Join(t.dir, noWBLFile))
	}
	if err != nil {
		t.log.Warn("failed to record whether the WBL exists, will retry on next open", "file", noWBLFile, "err", err)
	}
}

// detectMissingLogs reports whether the entire WAL or WBL is missing, in which case TSDB would silently start a new
// one. TSDB creates both logs together with headChunksDir, so that directory shows that they once existed.
func (t *tenantDB) detectMissingLogs() (missing bool) {
	if !t.hasFile(headChunksDir) {
		return false
	}
	expectWBL := t.ing.cfg.OutOfOrderTimeWindow > 0 && !t.hasFile(noWBLFile)
	for _, log := range []string{"wal", "wbl"} {
		if !t.hasFile(log+"/[0-9c]*") && (log == "wal" || expectWBL) { // Segments or checkpoints.
			t.ing.metrics.walCorruptions.WithLabelValues(string(walrepair.MissingSegment)).Inc()
			t.log.Error("WAL or WBL is missing, samples not yet in blocks are lost", "dir", filepath.Join(t.dir, log))
			missing = true
		}
	}
	return missing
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
	if state.LastSeriesID, err = maxSeriesRef(filepath.Join(t.dir, headChunksDir)); err != nil {
		// WAL replay rebuilds the chunks that are still needed.
		return t.quarantine(headChunksDir, fmt.Errorf("find highest series reference: %w", err))
	}
	state.CleanShutdown = true // Otherwise TSDB ignores the value and scans the WAL.
	if data, err = json.Marshal(state); err != nil {
		return err
	}
	if err := os.MkdirAll(filepath.Dir(path), 0o777); err != nil {
		return fmt.Errorf("create WAL directory: %w", err)
	}
	return disk.WriteFile(path, data)
}

// maxSeriesRef returns the highest series reference in the head chunk files in dir.
func maxSeriesRef(dir string) (maxRef uint64, err error) {
	mapper, err := chunks.NewChunkDiskMapper(nil, dir, chunkenc.NewPool(), chunks.DefaultWriteBufferSize, 0)
	if err != nil {
		return 0, err
	}
	err = mapper.IterateAllChunks(func(
		ref chunks.HeadSeriesRef, _ chunks.ChunkDiskMapperRef, _, _ int64, _ uint16, _ chunkenc.Encoding, _ bool,
	) error {
		maxRef = max(maxRef, uint64(ref))
		return nil
	})
	return maxRef, errors.Join(err, mapper.Close())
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
	if id, parseErr := ulid.Parse(name); parseErr != nil || !t.visibleInBucket(id) || !t.inBucket(id) {
		t.ing.held.addUnknown() // The block could hold any series, so HeldSlots returns all slots from now on.
		mint, maxt, ok := t.blockTimeRange(name)
		if !ok {
			maxt = int64(id.Time()) // The block's creation time.
			mint = maxt - (2*t.ing.cfg.BlockDuration + t.ing.cfg.OutOfOrderTimeWindow).Milliseconds()
		}
		if err := t.reportLoss(lossRange{mint, maxt}); err != nil {
			return fmt.Errorf("report loss of block %s: %w", name, err)
		}
	}
	return t.quarantine(name, err)
}

// inBucket reports whether the bucket has the data of a local block that cannot be opened. It returns false on error or
// timeout.
func (t *tenantDB) inBucket(id ulid.ULID) bool {
	ctx, cancel := context.WithTimeout(t.ing.ctx, 10*time.Second)
	defer cancel()
	var b tsdb.BlockMeta
	b.ULID, b.Compaction.Sources = id, []ulid.ULID{id}
	b.MinTime, b.MaxTime, _ = t.blockTimeRange(id.String()) // The lookup is by time range.
	missing, err := catalog.MissingTSDBBlocks(ctx, t.ing.bucket, t.name, []tsdb.BlockMeta{b})
	return err == nil && len(missing) == 0
}

// quarantine moves an unreadable entry of the tenant's directory into quarantineDir.
func (t *tenantDB) quarantine(name string, cause error) error {
	dest := filepath.Join(t.dir, quarantineDir, name)
	t.log.Error("quarantining unreadable data", "name", name, "dest", dest, "err", cause)
	t.ing.metrics.quarantined.Inc()
	if err := os.MkdirAll(filepath.Dir(dest), 0o777); err != nil {
		return fmt.Errorf("create quarantine directory: %w", err)
	}
	if err := os.RemoveAll(dest); err != nil {
		return fmt.Errorf("remove previously quarantined %s: %w", name, err)
	}
	if err := fileutil.Rename(filepath.Join(t.dir, name), dest); err != nil {
		return fmt.Errorf("quarantine %s: %w", name, err)
	}
	return nil
}

// blockDirs returns the names of the block directories in dir, or nil if dir cannot be read.
func blockDirs(dir string) []string {
	entries, err := os.ReadDir(dir)
	if err != nil {
		return nil
	}
	var names []string
	for _, e := range entries {
		if _, err := ulid.ParseStrict(e.Name()); err == nil && e.IsDir() {
			names = append(names, e.Name())
		}
	}
	return names
}
