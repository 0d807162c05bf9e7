package walrepair

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"path/filepath"

	"github.com/prometheus/prometheus/tsdb/chunks"
	"github.com/prometheus/prometheus/tsdb/wlog"
	"github.com/prometheus/prometheus/util/compression"
)

// Trim replaces the WAL of the TSDB directory dir with a checkpoint of the samples from mint (Unix ms) on, and of the
// series that those or the WBL need. It must follow Repair. If it fails or crashes, the WAL stays valid.
func Trim(ctx context.Context, dir string, mint int64, logger *slog.Logger) (err error) {
	walDir := filepath.Join(dir, "wal")
	needed := map[chunks.HeadSeriesRef]uint64{} // A sparse bitmap, which fits in the CPU cache.
	need := func(_ []byte, info recordInfo) {
		for _, ref := range info.sampleRefs {
			needed[ref/64] |= 1 << (ref % 64)
		}
	}
	needRecent := func(rec []byte, info recordInfo) {
		if info.samples > 0 && info.maxT >= mint {
			need(rec, info)
		}
	}
	if checkpoint, _, err := wlog.LastCheckpoint(walDir); err == nil {
		if err := newScanner(needRecent).scanLog(ctx, checkpoint, -1); err != nil {
			return err
		}
	}
	if err := newScanner(needRecent).scanLog(ctx, walDir, -1); err != nil {
		return err
	}
	if err := newScanner(need).scanLog(ctx, filepath.Join(dir, wlog.WblDirName), -1); err != nil {
		return err
	}

	first, last, err := wlog.Segments(walDir)
	if err != nil {
		return fmt.Errorf("list WAL segments: %w", err)
	}
	wal, err := wlog.New(logger, nil, walDir, compression.Snappy) // Starts the segment that must follow a checkpoint.
	if err != nil {
		return fmt.Errorf("open WAL: %w", err)
	}
	defer func() { err = errors.Join(err, wal.Close()) }()
	keep := func(ref chunks.HeadSeriesRef) bool { return needed[ref/64]&(1<<(ref%64)) != 0 }
	if _, err := wlog.Checkpoint(logger, wal, first, last, keep, mint, true, true); err != nil {
		return fmt.Errorf("create checkpoint: %w", err)
	}
	return errors.Join(wal.Truncate(last+1), wlog.DeleteCheckpoints(walDir, last))
}
