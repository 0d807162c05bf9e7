package ingester

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strconv"

	"github.com/varvedb/varve/pkg/disk"
)

// This file handles directories that are deleted while the TSDB is open. Writes to the unlinked files keep succeeding,
// but the data disappears on exit. The acknowledged samples are still in memory, so salvage writes them to blocks.

// checkHeadDirs stops writes if one of the head's directories is gone. TSDB creates them on open and never removes
// them.
func (t *tenantDB) checkHeadDirs() {
	if t.dirDeleted.Load() {
		return
	}
	for _, dir := range headFiles() {
		if _, err := os.Stat(filepath.Join(t.dir, dir)); errors.Is(err, fs.ErrNotExist) {
			t.dirDeleted.Store(true)
			t.failWrites(fmt.Errorf("directory deleted while in use, so new samples would be lost on restart: %w", err))
			if err := t.restoreHeadChunksDir(); err != nil {
				t.log.Error("failed to recreate deleted head chunks directory, TSDB may panic on its next chunk write", "err", err)
			}
			return
		}
	}
}

// headDirsDeleted checks the disk and reports whether one of the head's directories was deleted. Call it before
// compacting the out-of-order head, which writes head chunks and panics if their directory is gone.
func (t *tenantDB) headDirsDeleted() bool {
	t.checkHeadDirs()
	return t.dirDeleted.Load()
}

// restoreHeadChunksDir recreates a deleted head chunks directory. TSDB numbers its next chunk file by listing the
// directory, and panics if it cannot create the file or the number does not follow the last one that it has open. The
// directory therefore gets a placeholder file with that last number.
//
// The placeholder is deliberately invalid. If the process is killed, the next one quarantines the incomplete directory
// and rebuilds the chunks from the WAL.
func (t *tenantDB) restoreHeadChunksDir() error {
	dir := filepath.Join(t.dir, headChunksDir)
	if err := os.MkdirAll(dir, 0o777); err != nil {
		return fmt.Errorf("recreate head chunks directory of tenant %s: %w", t.name, err)
	}
	open, err := disk.OpenFiles(dir)
	if err != nil {
		return fmt.Errorf("list open head chunk files of tenant %s: %w", t.name, err)
	}
	last := 0
	for _, name := range open {
		if n, err := strconv.Atoi(name); err == nil {
			last = max(last, n)
		}
	}
	file, err := os.OpenFile(filepath.Join(dir, fmt.Sprintf("%06d", last)), os.O_CREATE|os.O_EXCL|os.O_WRONLY, 0o666)
	if errors.Is(err, fs.ErrExist) {
		return nil // The file was not deleted, or the placeholder already exists.
	}
	if err == nil {
		_, err = file.WriteString("deleted while it was in use\n")
		err = errors.Join(err, file.Close())
	}
	if err != nil {
		return fmt.Errorf("write head chunk placeholder of tenant %s: %w", t.name, err)
	}
	return nil
}

// salvage writes the head to blocks if its directories were deleted, because memory then holds the only copy. Blocks
// may have been deleted too, so it also reports data loss. An error means that some samples are still only in memory,
// or that the loss was not reported; the call can be retried.
func (t *tenantDB) salvage(ctx context.Context) error {
	if !t.dirDeleted.Load() || t.salvaged.Load() || !t.retainIfOpen() {
		return nil
	}
	defer t.release()
	t.compactMu.Lock()
	defer t.compactMu.Unlock()
	t.writeGate.Lock() // Wait for appends that started before writes were stopped.
	defer t.writeGate.Unlock()
	reportErr := t.reportDeletedBlocks()
	if err := t.restoreHeadChunksDir(); err != nil { // Closing the head may create a chunk file.
		return err
	}
	if err := errors.Join(t.writeHead(ctx), t.metadata.restore(), reportErr); err != nil {
		return fmt.Errorf("salvage head: %w", err)
	}
	t.salvaged.Store(true)
	t.log.Warn("head directories were deleted while in use, saved in-memory samples to blocks")
	t.ing.checkDisk()
	return nil
}

// writeHead writes the entire head to blocks in the tenant's directory, without truncating it.
func (t *tenantDB) writeHead(ctx context.Context) error {
	for _, r := range t.headRanges() {
		if err := t.writeHeadRange(ctx, t.dir, r); err != nil {
			return err
		}
	}
	return nil
}
