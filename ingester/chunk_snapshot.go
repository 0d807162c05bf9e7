package ingester

import (
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strconv"

	"github.com/cespare/xxhash/v2"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/chunks"

	"github.com/varvedb/varve/ingester/walrepair"
)

// chunkSnapshotDirs matches the snapshots that TSDB writes when it closes, and then loads instead of the WAL. One has
// each series and its newest chunk. TSDB takes the older chunks from headChunksDir, and notices neither missing chunks
// nor missing series.
//
// INVARIANT: A chunk snapshot is loaded once, and only if it was sealed after an orderly shutdown and no file that it
// depends on has changed since. Otherwise it is deleted. That loses nothing, because the logs have all samples.
const chunkSnapshotDirs = "chunk_snapshot.*"

// canUseChunkSnapshot reports whether loading a chunk snapshot would restore the head as it is now.
func (h *tenantHead) canUseChunkSnapshot() bool {
	head, r := h.db.Head(), h.replay
	// If a series was deleted and recreated, a replay merges its two references. A snapshot has only one of them, and
	// would orphan the other's head chunks and log records, until all replayed samples have been compacted.
	replayedOOO := h.ooo.since.Load() == 0 && h.ooo.total().Samples > 0 // See oooHead.init.
	merged := r.seriesRead.Load() > r.seriesCreated.Load() && (head.MinTime() <= r.newest || replayedOOO)
	// A snapshot does not have the head's maximum time if that comes from an evicted series. See evictionState.init.
	newestEvicted := h.eviction.maxTime.Load() >= head.MaxTime()
	return h.writeErr() == nil && !h.suspect.Load() && !merged && !newestEvicted
}

// sealPath returns the path of the chunk snapshot's seal, a file that holds the number of series. Its name is a hash of
// the files that the snapshot depends on, so it is not found once any of them has changed.
func (t *tenantEnv) sealPath() (string, error) {
	dir, _, _, err := tsdb.LastChunkSnapshot(t.dir)
	if err != nil {
		return "", err
	}
	hash := xxhash.New()
	for _, name := range t.glob(
		chunkSnapshotDirs+"/[0-9]*", headChunksDir+"/*", logSegments, "wal/checkpoint.*/*", seriesStateFile, "*/meta.json",
	) {
		f, err := os.Open(filepath.Join(t.dir, name))
		if err != nil {
			return "", err
		}
		size, err := io.Copy(hash, f)
		if err := errors.Join(err, f.Close()); err != nil {
			return "", err
		}
		fmt.Fprintln(hash, name, size)
	}
	return filepath.Join(dir, fmt.Sprintf("seal-%x", hash.Sum64())), nil
}

// sealChunkSnapshot allows the next start to load the snapshot of a head that has just been closed.
func (t *tenantEnv) sealChunkSnapshot(numSeries uint64) error {
	path, err := t.sealPath()
	if err != nil {
		return err
	}
	return os.WriteFile(path, strconv.AppendUint(nil, numSeries, 10), 0o666)
}

// prepareChunkSnapshot returns the number of series in the chunk snapshot, or the reason why it must not be loaded.
func (t *tenantDB) prepareChunkSnapshot() (numSeries int64, err error) {
	path, err := t.sealPath()
	if err != nil {
		return 0, err
	}
	seal, err := os.ReadFile(path)
	if err != nil || t.walMaybeTruncated {
		return 0, errors.New("the shutdown was not clean, or files have changed since")
	}
	// The WBL is replayed in any case. This also detects corruption from before the shutdown.
	if err := walrepair.DropMarkers(t.ing.ctx, t.dir); err != nil {
		return 0, err
	}
	if err := t.dropOOOChunks(); err != nil {
		return 0, err
	}
	return strconv.ParseInt(string(seal), 10, 64)
}

// dropOOOChunks rewrites headChunksDir without its out-of-order chunks. See rebuildOOOFromWBL for the reason.
func (t *tenantEnv) dropOOOChunks() error {
	dir, tmp := filepath.Join(t.dir, headChunksDir), filepath.Join(t.dir, trashDir)
	if found, err := scanHeadChunks(dir); err != nil || !found.outOfOrder {
		return err
	}
	defer os.RemoveAll(tmp)
	if err := copyInOrderChunks(dir, filepath.Join(tmp, "new")); err != nil {
		return fmt.Errorf("copy in-order head chunks: %w", err)
	}
	if err := os.Rename(dir, filepath.Join(tmp, "old")); err != nil {
		return err
	}
	return os.Rename(filepath.Join(tmp, "new"), dir)
}

func copyInOrderChunks(from, to string) (err error) {
	src, err := openHeadChunks(from)
	if err != nil {
		return err
	}
	defer src.Close()
	dst, err := openHeadChunks(to)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, dst.Close()) }()
	return src.IterateAllChunks(func(
		series chunks.HeadSeriesRef, ref chunks.ChunkDiskMapperRef, mint, maxt int64, _ uint16, _ chunkenc.Encoding, ooo bool,
	) error {
		if ooo {
			return nil
		}
		chunk, err := src.Chunk(ref)
		if err == nil {
			dst.WriteChunk(series, mint, maxt, chunk, false, func(writeErr error) { err = writeErr }) // Synchronous.
		}
		return err
	})
}

func (t *tenantEnv) removeChunkSnapshots() (err error) {
	for _, name := range t.glob(chunkSnapshotDirs) {
		err = errors.Join(err, os.RemoveAll(filepath.Join(t.dir, name)))
	}
	return err
}
