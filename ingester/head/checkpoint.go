package head

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/golang/snappy"
	"github.com/prometheus/prometheus/tsdb/encoding"

	"github.com/varvedb/varve/pkg/invariants"
)

// Checkpoint moves the closed chunks and the late samples from memory to a chunk file, and replaces the WAL with a
// description of what is left: the series and their open chunks. It first closes the chunks that start before the given
// time (Unix ms), so that series which have ended free their memory. It also clears Stats.NeedsRepair.
//
// Appends and reads continue meanwhile. If it fails, nothing is lost, and it can be repeated.
func (h *Head) Checkpoint(ctx context.Context, closeBefore int64) error {
	h.checkpointMu.Lock()
	defer h.checkpointMu.Unlock()
	// If a loss cannot be reported yet, the damaged pages stay. Memory must be freed all the same.
	repairErr := h.repairIfSuspect(ctx)
	return errors.Join(repairErr, h.checkpoint(ctx, closeBefore))
}

// repairIfSuspect drops the damaged pages of the chunk files if a read has met one. The caller must hold checkpointMu.
func (h *Head) repairIfSuspect(ctx context.Context) error {
	h.mu.Lock()
	suspect := h.suspect
	h.mu.Unlock()
	if !suspect {
		return nil
	}
	return h.dropDamagedPages(ctx)
}

// checkpoint is Checkpoint without the repair. The caller must hold checkpointMu.
//
// The order of its steps keeps every sample durable and readable throughout: the old WALs are deleted only after commit
// has made the new files durable, and chunks leave memory only after publish has shown their file to all readers.
func (h *Head) checkpoint(ctx context.Context, closeBefore int64) error {
	if h.covered != nil {
		if err := h.opts.OnCut(); err != nil {
			return err
		}
	}
	// Everything in the earlier WALs is in memory by now, so the checkpoint will have it. The checkpoint will also have
	// some of the samples that are appended while it is written. Replay recognizes those samples as duplicates.
	if err := h.startNextWAL(); err != nil {
		return err
	}
	// Checkpoint N replaces the WALs before N. checkpointMu suffices to read h.wal, h.files and h.covered.
	c := &checkpoint{
		head:        h,
		number:      h.wal.number,
		closeBefore: closeBefore,
		columns:     h.index.columns(),
		open:        emptyRange(),
	}
	// readChunks searches a chunk file by metric ID and then by series ID. Each column is already sorted by series ID.
	slices.SortFunc(c.columns, func(a, b column) int { return cmp.Compare(a.metric.id, b.metric.id) })
	// Leave out the chunks that a cut has copied to blocks since the last checkpoint.
	c.files, c.dropped = h.covered.apply(h.files)

	if err := c.write(ctx); err != nil {
		c.discard()
		return fmt.Errorf("write head checkpoint %d: %w", c.number, err)
	}
	// Even a failed commit may take effect, so a retry must use a new number instead of overwriting these files.
	h.wal.awaitsCheckpoint = false
	if err := c.commit(); err != nil { // The commit may have taken effect, so the checkpoint's files must stay.
		c.unmap()
		return fmt.Errorf("commit head checkpoint %d: %w", c.number, err)
	}

	c.publish()
	c.freeMemory()
	h.searchCache.clear() // The cache may refer to the freed chunks.
	h.warnIfNotRemoved(h.removeObsolete(c.number))
	return nil
}

// warnIfNotRemoved logs a failed cleanup. The files only take space, so the head must keep working.
func (h *Head) warnIfNotRemoved(err error) {
	if err != nil {
		h.opts.Logger.Warn("failed to remove obsolete files of the head, will retry", "err", err)
	}
}

// startNextWAL switches appends to a new WAL.
func (h *Head) startNextWAL() error {
	previous := h.wal
	if previous.awaitsCheckpoint && previous.failure() == nil {
		// Keep the WAL that a failed checkpoint has started, or each attempt on a full disk would leave one behind. The
		// retry then also contains samples of that WAL, which replay recognizes as duplicates.
		return nil
	}
	next, err := h.createWAL(previous.number + 1)
	if err != nil {
		return err
	}
	next.awaitsCheckpoint = true
	h.betweenAppends(func() {
		if previous.log != nil { // Otherwise Open has failed to create it.
			h.earlierWALs[previous.number] = previous.durable.Load()
			h.closingWAL = previous
		}
		h.wal = next
		// recent describes what was appended to the current WAL, and earlier everything else in memory.
		h.earlier.add(h.recent)
		h.recent = nothingBuffered()
	})
	if previous.log != nil {
		h.closeWAL(previous)
	}
	return nil
}

// closeWAL closes h.closingWAL. The checkpoint is about to replace that WAL, so a failure does not stop the checkpoint.
func (h *Head) closeWAL(w *wal) {
	if err := errors.Join(h.syncWAL(w), w.close()); err != nil {
		h.opts.Logger.Warn("failed to close WAL", "wal", w.number, "err", err)
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	h.earlierWALs[w.number] = w.durable.Load()
	h.closingWAL = nil
}

// checkpoint is a checkpoint in progress. Its file is a sequence of frames, each with entries that are compressed with
// Snappy. All chunk files depend on the checkpoint, so its file is written twice.
type checkpoint struct {
	head        *Head
	number      uint32
	closeBefore int64
	columns     []column // The series to write, by metric. The new WAL has the definitions and samples of any others.

	files   []*chunkFile // The chunk files that the checkpoint lists.
	dropped []*chunkFile // The chunk files that have been cut entirely.
	added   *chunkFile   // The chunk file that the checkpoint has written, or nil.
	written [][]uint32   // By column and series, the bytes of closed chunks that are in that file.
	open    Range        // The times of the chunks that stay in memory.

	out        *frameWriter
	entries    encoding.Encbuf
	compressed []byte
	floatState []byte
}

// checkpointFrameSize is the size of a frame's entries before compression.
const checkpointFrameSize = 64 << 10

func (c *checkpoint) path(kind string) string { return c.head.fs.path(c.number, kind) }

// write writes and syncs the chunk file, and both copies of the checkpoint under temporary names.
func (c *checkpoint) write(ctx context.Context) (err error) {
	h := c.head
	chunksOut, err := newFrameWriter(h.fs, c.path(kindChunks))
	if err != nil {
		return err
	}
	defer chunksOut.close()
	chunks := &chunkFileWriter{out: chunksOut, chunkRange: h.opts.ChunkRange, spans: map[int64]*Range{}}
	c.out, err = newFrameWriter(h.fs, c.path(kindCheckpoint+tmpSuffix), c.path(kindCheckpointCopy+tmpSuffix))
	if err != nil {
		return err
	}
	defer c.out.close()

	for set := range h.index.setsByID.all() {
		putSet(&c.entries, set)
		if err := c.flushIfFull(ctx); err != nil {
			return err
		}
	}
	for _, column := range c.columns {
		if err := c.writeColumn(ctx, chunks, column); err != nil {
			return err
		}
	}

	if c.added, err = chunks.finish(c.number); err != nil {
		return err
	}
	if c.added != nil {
		if err := h.mapFile(c.added); err != nil {
			return err
		}
		c.files = append(c.files, c.added)
	}
	for _, f := range c.files {
		putFile(&c.entries, f)
		if err := c.flushIfFull(ctx); err != nil {
			return err
		}
	}
	c.entries.PutByte(tagEnd)
	if err := c.flush(); err != nil {
		return err
	}
	if err := c.out.sync(); err != nil {
		return err
	}
	return h.fs.syncDir(h.fs.dir()) // The chunk file must be durable before a checkpoint refers to it.
}

// writeColumn writes a metric and its series to the checkpoint, and their closed chunks to the chunk file.
func (c *checkpoint) writeColumn(ctx context.Context, chunks *chunkFileWriter, column column) error {
	putMetric(&c.entries, column.metric)
	written := make([]uint32, len(column.series))
	for i, s := range column.series {
		closed := c.addSeries(s)
		written[i] = uint32(len(closed))
		if err := chunks.add(s, closed); err != nil {
			return err
		}
		if err := c.flushIfFull(ctx); err != nil {
			return err
		}
	}
	c.written = append(c.written, written)
	return nil
}

// addSeries adds a series and its open chunk to the checkpoint, and returns the chunks for the chunk file.
func (c *checkpoint) addSeries(s *Series) chunkList {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.seal(c.closeBefore, c.head.opts.ChunkRange)
	if invariants.Enabled {
		s.checkLast()
	}
	// The pace tells HA deduplication how regularly the samples in the head are spaced, so the pace must forget the
	// samples that a cut has moved to blocks.
	if covered := c.head.covered; covered != nil {
		s.pace.Trim(covered.maxTime)
		s.forgetSums(covered.maxTime)
	}
	state := seriesState{pace: s.pace, stale: s.stale}
	if s.hasOpenFloats() {
		c.floatState = s.appendFloatState(c.floatState[:0])
		state.open = chunk{encoding: encFloatState, data: c.floatState}
	} else if s.hasOpenHistograms() {
		state.open = s.extra.histograms.chunk()
	}
	if s.hasOpen() {
		c.open = c.open.union(s.openTimes())
	}
	putSeries(&c.entries, s)
	putState(&c.entries, state)
	return s.buf.closed()
}

func (c *checkpoint) flushIfFull(ctx context.Context) error {
	if c.entries.Len() < checkpointFrameSize {
		return nil
	}
	if err := ctx.Err(); err != nil {
		return err
	}
	return c.flush()
}

func (c *checkpoint) flush() error {
	c.compressed = snappy.Encode(c.compressed[:cap(c.compressed)], c.entries.Get())
	c.entries.Reset()
	return c.out.write(c.compressed)
}

// discard frees the space of a checkpoint that has not been committed. The next checkpoint removes whatever is left.
func (c *checkpoint) discard() {
	c.unmap()
	for _, kind := range []string{kindChunks, kindCheckpoint + tmpSuffix, kindCheckpointCopy + tmpSuffix} {
		_ = c.head.fs.remove(c.path(kind))
	}
}

func (c *checkpoint) unmap() {
	if c.added != nil && c.added.refs != nil {
		c.added.refs.release()
	}
}

// commit makes c the checkpoint that Open loads. The commit takes effect with the first rename.
func (c *checkpoint) commit() error {
	fs := c.head.fs
	for _, kind := range []string{kindCheckpoint, kindCheckpointCopy} {
		if err := fs.rename(c.path(kind+tmpSuffix), c.path(kind)); err != nil {
			return err
		}
	}
	return fs.syncDir(fs.dir())
}

// publish shows the new list of chunk files to appenders and views.
func (c *checkpoint) publish() {
	h := c.head
	h.betweenAppends(func() {
		h.files = c.files
		h.lastCheckpoint = c.number
		clear(h.earlierWALs)
		if c.added != nil {
			for view := range h.views { // Open views have yet to read some of the chunks that are about to leave memory.
				view.pin(c.added)
			}
		}
		for _, b := range h.blocks {
			b.forgetSeries() // Frees a cache that only late samples need.
		}
		h.earlier = buffered{times: c.open}
		h.changed = !h.recent.times.Empty()
		h.walErr = h.wal.failure() // Only a failure of the new WAL still matters.
	})
	h.covered = nil
	for _, f := range c.dropped {
		f.refs.release()
	}
}

// freeMemory drops the chunks that are now in the chunk file.
func (c *checkpoint) freeMemory() {
	for k, column := range c.columns {
		written := c.written[k]
		for i, s := range column.series {
			if written[i] == 0 {
				continue
			}
			s.mu.Lock()
			// Only this function drops closed chunks, under checkpointMu, so the written bytes still come first.
			s.buf.dropClosed(int(written[i]))
			// Views ignore files after s.filed, so it must change under the same lock, or they would miss these chunks.
			s.filed = c.number
			s.mu.Unlock()
		}
	}
}

// removeObsolete deletes what the given checkpoint, which must be durable and list h.files, does not need.
func (h *Head) removeObsolete(checkpoint uint32) error {
	entries, err := h.fs.list()
	if err != nil {
		return err
	}
	var errs []error
	for _, e := range entries {
		obsolete := e.number < checkpoint || strings.HasSuffix(e.kind, tmpSuffix)
		if e.kind == kindChunks {
			obsolete = !slices.ContainsFunc(h.files, func(f *chunkFile) bool { return f.number == e.number })
		}
		if obsolete {
			errs = append(errs, h.fs.remove(h.fs.path(e.number, e.kind)))
		}
	}
	return errors.Join(errs...)
}
