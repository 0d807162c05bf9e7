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
	needed := map[chunks.HeadSeriesRef]bool{}
	dec := newDecoder()
	need := func(rec []byte, _ recordInfo) {
		for _, ref := range sampleRefs(&dec, rec) {
			needed[ref] = true
		}
	}
	needRecent := func(rec []byte, info recordInfo) {
		if info.samples > 0 && info.maxT >= mint {
			need(rec, info)
		}
	}
	if checkpoint, _, err := wlog.LastCheckpoint(walDir); err == nil {
		if err := visitLog(ctx, checkpoint, needRecent); err != nil {
			return err
		}
	}
	if err := visitLog(ctx, walDir, needRecent); err != nil {
		return err
	}
	if err := visitLog(ctx, filepath.Join(dir, wlog.WblDirName), need); err != nil {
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
	keep := func(ref chunks.HeadSeriesRef) bool { return needed[ref] }
	if _, err := wlog.Checkpoint(logger, wal, first, last, keep, mint, true, true); err != nil {
		return fmt.Errorf("create checkpoint: %w", err)
	}
	return errors.Join(wal.Truncate(last+1), wlog.DeleteCheckpoints(walDir, last))
}

// visitLog calls visit for each valid record of the segments in dir.
func visitLog(ctx context.Context, dir string, visit func(rec []byte, info recordInfo)) error {
	indexes, err := listSegments(dir)
	if err != nil {
		return fmt.Errorf("list segments: %w", err)
	}
	for _, i := range indexes {
		if _, err := newScanner(visit).scanFile(ctx, wlog.SegmentName(dir, i)); err != nil {
			return err
		}
	}
	return nil
}
