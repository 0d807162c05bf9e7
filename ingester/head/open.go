package head

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"os"
	"path/filepath"

	"github.com/oklog/ulid/v2"
	"golang.org/x/sync/semaphore"
)

// ErrUnrecoverable means that both copies of the checkpoint are missing, or damaged in the same place. The samples in
// Dir cannot be attributed to their series then. Open succeeds once the caller has moved Dir away.
var ErrUnrecoverable = errors.New("both copies of the head checkpoint are missing or damaged")

// Open loads or creates the head in dir, and opens the TSDB blocks there. It passes any damage to opts.OnDamage, but
// leaves most of the chunk files to [Head.Verify]. No other head may be using dir.
func Open(ctx context.Context, dir string, opts Options) (*Head, error) {
	if opts.ChunkRange <= 0 {
		return nil, fmt.Errorf("chunk range must be positive, got %d ms", opts.ChunkRange)
	}
	opts.setDefaults()
	h := &Head{
		opts:    opts,
		cutMu:   semaphore.NewWeighted(1),
		fs:      fileSystem{root: dir, do: opts.Intercept},
		index:   newSeriesIndex(opts.OnSeries),
		views:   map[*View]struct{}{},
		newest:  math.MinInt64,
		recent:  nothingBuffered(),
		earlier: nothingBuffered(),

		earlierWALs: map[uint32]uint64{},
	}
	if err := h.load(ctx); err != nil {
		return nil, errors.Join(err, h.Close())
	}
	return h, nil
}

func (o *Options) setDefaults() {
	if o.Logger == nil {
		o.Logger = slog.New(slog.DiscardHandler)
	}
	if o.MaxBlocks == 0 {
		o.MaxBlocks = math.MaxInt
	}
	if o.OnSeries == nil {
		o.OnSeries = func(*Series, int, int, MetricSize) {}
	}
	if o.OnDamage == nil {
		o.OnDamage = func(Damage) error { return nil }
	}
	if o.OnCut == nil {
		o.OnCut = func() error { return nil }
	}
	if o.OnBlockError == nil {
		o.OnBlockError = func(ulid.ULID, error) {}
	}
	if o.Intercept == nil {
		o.Intercept = func(_, _ string, do func() error) error { return do() }
	}
}

// load takes none of the locks that it would otherwise need, because nobody else has the head yet.
func (h *Head) load(ctx context.Context) error {
	checkpoint, wals, err := h.openDir(ctx)
	if err != nil {
		return err
	}

	r := &replayer{head: h, checkpoint: checkpoint, app: Appender{ctx: ctx, head: h, added: nothingBuffered()}}
	if h.opts.Expected.exceeds(checkpoint, wals) {
		if err := r.report(Damage{Path: h.fs.dir(), Lost: AllTime()}); err != nil {
			return err
		}
	}
	h.lastCheckpoint = checkpoint
	if checkpoint > 0 {
		if err := r.loadCheckpoint(ctx); err != nil {
			return fmt.Errorf("load head checkpoint %d: %w", checkpoint, err)
		}
	}
	h.unverified = h.files
	if err := h.withRepair(ctx, h.checkFileEnds); err != nil {
		return err
	}
	// The blocks are not loaded yet, which saves the replay from searching them. The WAL has only samples that were not in
	// a block when they were appended. If a crash has interrupted a cut since, the head keeps those samples although a
	// block has them too.
	var lastWAL uint32
	// wals is sorted, so lastWAL ends up as the highest number in use, or 0 in a new directory.
	for _, number := range wals {
		lastWAL = number
		if err := h.withRepair(ctx, func() error { return r.replayWAL(ctx, number) }); err != nil {
			return err
		}
	}
	r.finish()
	h.warnIfNotRemoved(h.removeUnfinishedBlocks())
	if err := h.LoadBlocks(); err != nil {
		return err
	}
	// Removals are not logged, so the replay may have restored series whose samples have all been cut.
	removeEmpty := func() error {
		const keepNone = math.MaxInt64
		_, err := h.removeEmptySeries(r.possiblyEmpty, keepNone)
		return err
	}
	if err := h.withRepair(ctx, removeEmpty); err != nil {
		return err
	}

	h.warnIfNotRemoved(h.removeObsolete(checkpoint))
	if h.wal, err = h.createWAL(lastWAL + 1); err != nil {
		// The disk may be full. Reading and deleting blocks must work all the same, or the disk would stay full.
		// This placeholder has no files and fails all commits, until a checkpoint creates WAL lastWAL+1.
		h.wal = &wal{number: lastWAL, err: err}
		h.walErr = err
		return nil
	}
	if len(r.reported) == 0 && h.repairs == 0 {
		return nil
	}
	// A checkpoint restores the second copies, and keeps the damage from being reported again. The head works even if this
	// checkpoint fails.
	if err := h.Checkpoint(ctx, keepChunksOpen); err != nil {
		h.opts.Logger.Warn("failed to replace damaged files of the head", "err", err)
	}
	return nil
}

// openDir creates Dir if necessary, and returns what to load from it; see planRecovery.
func (h *Head) openDir(ctx context.Context) (checkpoint uint32, wals []uint32, _ error) {
	entries, err := h.fs.list()
	if errors.Is(err, os.ErrNotExist) {
		return 0, nil, h.createDir()
	}
	if err != nil {
		return 0, nil, err
	}
	// The previous process may have died before it synced the rename of a checkpoint. Sync it now, before load deletes
	// the WALs that the checkpoint replaces.
	if err := errors.Join(h.fs.syncDir(h.fs.root), h.fs.syncDir(h.fs.dir())); err != nil {
		return 0, nil, err
	}
	if entries, err = h.moveMisfits(entries); err != nil {
		return 0, nil, err
	}
	return h.planRecovery(ctx, entries)
}

// createDir creates Dir together with the summary of its first WAL, so that an empty Dir is a sign of damage.
// A summary is a small file next to each WAL; see walSummary, and files.go for all kinds of files.
func (h *Head) createDir() error {
	fs := h.fs
	tmp := fs.dir() + tmpSuffix
	if err := fs.do("create directory", tmp, func() error { return os.MkdirAll(tmp, 0o777) }); err != nil {
		return err
	}
	name := filepath.Base(fs.path(1, kindSummary))
	if err := fs.writeAtomically(filepath.Join(tmp, name), newSummary().encode(nil)); err != nil {
		return err
	}
	if err := fs.rename(tmp, fs.dir()); err != nil {
		return err
	}
	return fs.syncDir(fs.root)
}
