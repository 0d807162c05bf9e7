package ingester

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strconv"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/chunks"
	"github.com/prometheus/prometheus/tsdb/tombstones"

	"github.com/varvedb/varve/pkg/disk"
)

// Logs that are deleted while they are written: the operating system takes every write, and keeps none once the
// process ends. What was acknowledged is in the head still.

// checkLogs stops writes if a folder of the head is gone. TSDB makes them when it opens, and never removes them.
func (t *tenantDB) checkLogs() {
	if t.unlogged.Load() {
		return
	}
	for _, log := range t.logs() {
		if _, err := os.Stat(log); errors.Is(err, fs.ErrNotExist) {
			t.unlogged.Store(true)
			t.fail(fmt.Errorf("its folder was deleted: %w", err))
			if err := t.standIn(); err != nil {
				t.log.Error("TSDB may not be able to go on until what it has is saved", "err", err)
			}
			return
		}
	}
}

// logsAreGone looks at the disk, and tells whether a folder of the head was deleted. To cut late samples, TSDB writes
// chunks of the head, and panics if their folder is gone.
func (t *tenantDB) logsAreGone() bool {
	t.checkLogs()
	return t.unlogged.Load()
}

// logs returns the folders in which an open tenant has its logs, and the chunks of its head that are full.
func (t *tenantDB) logs() []string {
	logs := []string{filepath.Join(t.dir, "wal"), filepath.Join(t.dir, headChunksDir)}
	if t.owner.cfg.OutOfOrderTimeWindow > 0 {
		logs = append(logs, filepath.Join(t.dir, "wbl"))
	}
	return logs
}

// standIn lets TSDB write full chunks of the head though their folder was deleted. It panics if it cannot begin a file there, or if the number after the last
// one there is not the next of its own. So there is one again that has the last number. It has no chunks: if the process is killed, the next one sets the folder
// aside, which lacks some, and takes all from the log.
func (t *tenantDB) standIn() error {
	dir := filepath.Join(t.dir, headChunksDir)
	if err := os.MkdirAll(dir, 0o777); err != nil {
		return fmt.Errorf("make the deleted folder of tenant %s again: %w", t.name, err)
	}
	open, err := disk.OpenFiles(dir)
	if err != nil {
		return fmt.Errorf("find the deleted chunks of tenant %s: %w", t.name, err)
	}
	last := 0
	for _, name := range open {
		if n, err := strconv.Atoi(name); err == nil {
			last = max(last, n)
		}
	}
	file, err := os.OpenFile(filepath.Join(dir, fmt.Sprintf("%06d", last)), os.O_CREATE|os.O_EXCL|os.O_WRONLY, 0o666)
	if errors.Is(err, fs.ErrExist) {
		return nil // it was not deleted, or this was done before
	}
	if err == nil {
		_, err = file.WriteString("deleted while it was in use\n")
		err = errors.Join(err, file.Close())
	}
	if err != nil {
		return fmt.Errorf("stand in for deleted chunks of tenant %s: %w", t.name, err)
	}
	return nil
}

// salvage puts the head of a tenant whose logs were deleted into blocks: it is nowhere else. Blocks may have been deleted with
// the logs, so a loss is told all the same. An error means that some of the head is in memory only, or that the loss could not
// be told; it may be tried again.
func (t *tenantDB) salvage(ctx context.Context) error {
	if !t.unlogged.Load() || t.salvaged.Load() || !t.peek() {
		return nil
	}
	defer t.release()
	t.emptying.Lock()
	defer t.emptying.Unlock()
	t.gate.Lock() // requests that began before writes were stopped
	defer t.gate.Unlock()
	untold := t.loseDeleted()
	if err := t.standIn(); err != nil { // closing the head may begin a file
		return err
	}
	if err := errors.Join(t.copyHead(ctx), t.metadata.keep(), untold); err != nil {
		return fmt.Errorf("save what was in deleted logs: %w", err)
	}
	t.salvaged.Store(true)
	t.log.Warn("the logs were deleted; what the head had is in blocks now")
	t.owner.checkDisk()
	return nil
}

// copyHead writes all that the head has into blocks in the tenant's folder, and leaves the head as it is.
func (t *tenantDB) copyHead(ctx context.Context) error {
	for _, part := range t.partsOfHead() {
		if err := t.copyPart(ctx, t.dir, part); err != nil {
			return err
		}
	}
	return nil
}

// partsOfHead returns the head in parts that lie in one block each.
func (t *tenantDB) partsOfHead() (parts []headCopy) {
	head, width := t.db.Head(), t.owner.cfg.BlockDuration.Milliseconds()
	if head.NumSeries() == 0 {
		return nil
	}
	mint, maxt := min(head.MinTime(), head.MinOOOTime()), max(head.MaxTime(), head.MaxOOOTime())
	for mint <= maxt {
		from, to := window(mint, maxt, width)
		parts = append(parts, headCopy{head: head, from: from, to: to})
		mint = to + 1
	}
	return parts
}

// copyPart writes a part of the head into a block in dir, if there is something in it.
func (t *tenantDB) copyPart(ctx context.Context, dir string, part headCopy) error {
	compactor, err := t.newWriter(ctx)
	if err != nil {
		return err
	}
	if _, err := compactor.Write(dir, part, part.from, part.to+1, nil); err != nil {
		from, to := formatTime(part.from), formatTime(part.to)
		return fmt.Errorf("write head of tenant %s from %s to %s: %w", t.name, from, to, err)
	}
	return nil
}

// newWriter returns what writes a block without TSDB's knowledge.
func (t *tenantDB) newWriter(ctx context.Context) (*tsdb.LeveledCompactor, error) {
	width := t.owner.cfg.BlockDuration.Milliseconds()
	return tsdb.NewLeveledCompactorWithOptions(ctx, nil, t.log, []int64{width}, nil, tsdb.LeveledCompactorOptions{
		MaxBlockChunkSegmentSize: segmentSize,
		FloatChunkEncoding:       func() chunkenc.Encoding { return chunkenc.EncXOR2 },
	})
}

// headCopy is a part of a head as a block, late samples included. from and to are its first and last ms.
type headCopy struct {
	head     *tsdb.Head
	from, to int64
	// room, if it is set, is asked at each series, and its error ends the copy.
	room func() error
}

// Index implements tsdb.BlockReader.
func (h headCopy) Index() (tsdb.IndexReader, error) {
	index := tsdb.NewHeadAndOOOIndexReader(h.head, h.from, h.from, h.to, 0)
	if h.room == nil {
		return index, nil
	}
	return sieve{index, func(_ *[]chunks.Meta, err error) error { return cmp.Or(h.room(), err) }}, nil
}

// sieve is an index of which each series goes through pass: its chunks, and the error of reading them.
type sieve struct {
	tsdb.IndexReader
	pass func(metas *[]chunks.Meta, err error) error
}

// Series implements tsdb.IndexReader.
func (s sieve) Series(ref storage.SeriesRef, b *labels.ScratchBuilder, metas *[]chunks.Meta) error {
	return s.pass(metas, s.IndexReader.Series(ref, b, metas))
}

// Chunks implements tsdb.BlockReader.
func (h headCopy) Chunks() (tsdb.ChunkReader, error) {
	return tsdb.NewHeadAndOOOChunkReader(h.head, h.from, h.to, nil, nil, 0), nil
}

// Tombstones implements tsdb.BlockReader.
func (h headCopy) Tombstones() (tombstones.Reader, error) { return tombstones.NewMemTombstones(), nil }

// Meta implements tsdb.BlockReader.
func (h headCopy) Meta() tsdb.BlockMeta { return tsdb.BlockMeta{MinTime: h.from, MaxTime: h.to + 1} }

// Size implements tsdb.BlockReader.
func (h headCopy) Size() int64 { return 0 }
