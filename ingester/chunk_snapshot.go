package ingester

import (
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"

	"github.com/cespare/xxhash/v2"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/chunks"

	"github.com/varvedb/varve/ingester/walrepair"
	"github.com/varvedb/varve/pkg/bucket"
)

// When TSDB closes, it writes each series and its newest chunk to a chunk snapshot, which it then loads instead of the
// WAL. It takes the older chunks from headChunksDir, and notices neither missing chunks nor missing series.
//
// INVARIANT: A chunk snapshot is loaded once, and only if it was sealed after an orderly shutdown and no file that it
// depends on has changed since. Otherwise it is deleted. That loses nothing, because the logs have all samples.
const (
	chunkSnapshotDirs = "chunk_snapshot.*"
	// sealFile is in the snapshot's directory. It holds the number of series and the result of fingerprint.
	sealFile   = "seal"
	sealFormat = "%d %x\n"
)

// canSnapshot reports whether loading a chunk snapshot would restore the head as it is now.
func (h *tenantHead) canSnapshot() bool {
	head := h.db.Head()
	// If a series was deleted and recreated, a replay merges its two references. A snapshot has only one of them, and
	// would orphan the other's head chunks and log records, until those have been compacted.
	merged := h.replay.merged() && (head.MinTime() <= h.replay.newest || h.ooo.hasReplayed())
	// A snapshot does not have the head's maximum time if that comes from an evicted series. See evictionState.init.
	newestEvicted := h.eviction.maxTime.Load() >= head.MaxTime()
	return h.writeErr() == nil && !merged && !newestEvicted
}

// sealChunkSnapshot allows the next start to load the snapshot of a head that has just been closed.
func (t *tenantEnv) sealChunkSnapshot(numSeries uint64) error {
	dir, _, _, err := tsdb.LastChunkSnapshot(t.dir)
	if err != nil {
		return err
	}
	sum, err := t.fingerprint()
	if err != nil {
		return err
	}
	return os.WriteFile(filepath.Join(dir, sealFile), fmt.Appendf(nil, sealFormat, numSeries, sum), 0o666)
}

// fingerprint hashes the files that a chunk snapshot depends on. For logs and blocks, which are verified separately,
// it hashes only names and sizes.
func (t *tenantEnv) fingerprint() (uint64, error) {
	hash := xxhash.New()
	whole := t.glob(chunkSnapshotDirs+"/[0-9]*", headChunksDir+"/*", seriesStateFile)
	for _, name := range slices.Concat(whole, t.glob(logSegments, "wal/checkpoint.*/*", "*/"+bucket.MetaFile)) {
		f, err := os.Open(filepath.Join(t.dir, name))
		if err != nil {
			return 0, err
		}
		var size int64
		if slices.Contains(whole, name) {
			size, err = io.Copy(hash, f)
		} else {
			size, err = f.Seek(0, io.SeekEnd)
		}
		if err := errors.Join(err, f.Close()); err != nil {
			return 0, err
		}
		fmt.Fprintln(hash, name, size)
	}
	return hash.Sum64(), nil
}

// prepareChunkSnapshot readies the directory for loading the chunk snapshot, and returns its number of series. If it
// fails, the snapshot must be deleted.
func (t *tenantDB) prepareChunkSnapshot() (numSeries int64, err error) {
	dir, _, _, err := tsdb.LastChunkSnapshot(t.dir)
	if err != nil {
		return 0, err
	}
	seal, err := os.ReadFile(filepath.Join(dir, sealFile))
	if err != nil {
		return 0, err
	}
	var sealed uint64
	if _, err := fmt.Sscanf(string(seal), sealFormat, &numSeries, &sealed); err != nil {
		return 0, fmt.Errorf("parse seal: %w", err)
	}
	switch sum, err := t.fingerprint(); {
	case err != nil:
		return 0, err
	case sum != sealed:
		return 0, errors.New("files have changed since the shutdown")
	case t.walMaybeTruncated:
		return 0, errors.New("host has crashed")
	}
	// The WAL is not replayed now, but checkpoints read it, and so would the start after a crash.
	if err := walrepair.Check(t.ing.ctx, t.dir); err != nil {
		return 0, err
	}
	if err := walrepair.DropMarkers(t.ing.ctx, t.dir); err != nil {
		return 0, err
	}
	return numSeries, t.dropOOOChunks()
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

func (t *tenantEnv) removeChunkSnapshots() error {
	for _, name := range t.glob(chunkSnapshotDirs) {
		if err := os.RemoveAll(filepath.Join(t.dir, name)); err != nil {
			return fmt.Errorf("delete chunk snapshot: %w", err)
		}
	}
	return nil
}
