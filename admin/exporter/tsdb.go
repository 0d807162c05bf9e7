package exporter

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"maps"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunks"
	"github.com/prometheus/prometheus/tsdb/fileutil"
	"github.com/prometheus/prometheus/tsdb/index"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/series"
)

// NewTSDBTarget returns a Target that writes one TSDB block per day to dir. Each block records a hash of its inputs and
// export options, so repeating an export writes only the missing blocks. Blocks never overlap: those of an earlier
// export are merged with the new ones, and an overlap with any other block is an error.
func NewTSDBTarget(dir string) Target { return &tsdbTarget{dir: dir, maxRunBytes: 64 << 20} }

type tsdbTarget struct {
	dir         string
	maxRunBytes int
}

func (t *tsdbTarget) concurrency() int { return runtime.GOMAXPROCS(0) }
func (*tsdbTarget) skipped() []string  { return nil }

// tmpSuffix marks incomplete blocks. Prometheus ignores them and deletes them on startup.
const tmpSuffix = ".tmp-for-creation"

// newWriter implements Target. It returns a nil writer if the directory already has this export.
func (t *tsdbTarget) newWriter(ctx context.Context, tr block.TimeRange, fingerprint [sha256.Size]byte) (writer, error) {
	if err := os.MkdirAll(t.dir, 0o777); err != nil {
		return nil, err
	}
	entries, err := os.ReadDir(t.dir)
	if err != nil {
		return nil, err
	}
	w := &tsdbWriter{ctx: ctx, timeRange: tr, maxRunBytes: t.maxRunBytes}
	// The fingerprint replaces the random part of the ULID, so that a rerun recognizes its own temporary directory.
	if err := errors.Join(w.id.SetTime(ulid.Now()), w.id.SetEntropy(fingerprint[:10])); err != nil {
		return nil, err
	}
	w.hints = []string{fmt.Sprintf("%s%x", exportHint, fingerprint[:16])}

	for _, f := range entries {
		name, isTmp := strings.CutSuffix(f.Name(), tmpSuffix)
		id, err := ulid.ParseStrict(name)
		if err != nil {
			continue
		}
		dir := filepath.Join(t.dir, f.Name())
		if !isTmp {
			err = w.adopt(dir)
		} else if bytes.Equal(id.Entropy(), w.id.Entropy()) { // Left over from an interrupted export.
			err = os.RemoveAll(dir)
		}
		if err != nil {
			return nil, err
		}
	}

	ownHint := w.hints[0]
	adoptedHints := w.hints[1:]
	if len(w.replaces) == 1 && slices.Contains(adoptedHints, ownHint) { // The only existing block has this export.
		return nil, nil
	}
	w.finalDir = filepath.Join(t.dir, w.id.String())
	w.tmpDir = w.finalDir + tmpSuffix
	return w, os.Mkdir(w.tmpDir, 0o777)
}

// exportHint starts the compaction hints that mark a block as exported. One fingerprint follows in each.
const exportHint = "varve-export-"

// adopt arranges for the block in dir to be merged into the new block, if they overlap.
func (w *tsdbWriter) adopt(dir string) error {
	meta, err := bucket.ReadMetaFile(dir)
	if errors.Is(err, fs.ErrNotExist) { // The writer of another day has just replaced it.
		return nil
	}
	if err != nil {
		return fmt.Errorf("read block %s: %w", dir, err)
	}
	if !w.timeRange.Overlaps(block.TimeRange{From: meta.MinTime, To: meta.MaxTime}) {
		return nil
	}
	if !slices.ContainsFunc(meta.Compaction.Hints, func(h string) bool { return strings.HasPrefix(h, exportHint) }) {
		return series.Errorf(series.Invalid, "block %s overlaps %s and was not written by an export; "+
			"use another directory or time range", dir, cliutil.Day(w.timeRange.From))
	}
	w.replaces = append(w.replaces, dir)
	w.hints = append(w.hints, meta.Compaction.Hints...)
	return nil
}

// tsdbWriter writes one TSDB block using an external merge sort. Series arrive by metric name, but TSDB orders them by
// all labels, and names such as UUID sort before __name__. Up to maxRunBytes of series at a time are sorted and written
// as a temporary block, called a run. The TSDB compactor then merges the runs and counts their samples.
type tsdbWriter struct {
	ctx         context.Context
	id          ulid.ULID
	timeRange   block.TimeRange
	finalDir    string
	tmpDir      string
	maxRunBytes int
	hints       []string // See exportHint.
	replaces    []string // Directories of earlier exports to merge into the block.

	run      []encodedSeries
	runBytes int
	runs     []string // Directories of flushed runs.
}

type encodedSeries struct {
	labels labels.Labels
	chunks []chunks.Meta
}

func (w *tsdbWriter) close() error { return os.RemoveAll(w.tmpDir) }

func (w *tsdbWriter) add(s outputSeries) (samples int64, err error) {
	const overhead = 512 // Estimated bytes per series.
	metas, err := storage.ExpandChunks(storage.NewSeriesToChunkEncoder(s).Iterator(nil))
	if err != nil || len(metas) == 0 {
		return 0, err
	}
	w.run = append(w.run, encodedSeries{labels: s.labels, chunks: metas})
	w.runBytes += overhead
	for _, c := range metas {
		samples += int64(c.Chunk.NumSamples())
		w.runBytes += len(c.Chunk.Bytes())
	}
	if w.runBytes >= w.maxRunBytes {
		err = w.flushRun()
	}
	return samples, err
}

func (w *tsdbWriter) flushRun() error {
	dir := filepath.Join(w.tmpDir, fmt.Sprintf("run-%d", len(w.runs)))
	slices.SortFunc(w.run, func(x, y encodedSeries) int { return labels.Compare(x.labels, y.labels) })
	meta := tsdb.BlockMeta{ULID: ulid.Make(), MinTime: w.timeRange.From, MaxTime: w.timeRange.To}
	if err := writeRun(w.ctx, dir, w.run); err != nil {
		return err
	}
	w.runs = append(w.runs, dir)
	w.run = nil
	w.runBytes = 0
	return writeMeta(dir, meta)
}

// writeRun writes the chunks and index for run, which must be sorted by labels.
func writeRun(ctx context.Context, dir string, run []encodedSeries) (err error) {
	chunkWriter, err := chunks.NewWriter(filepath.Join(dir, bucket.ChunksDir))
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, chunkWriter.Close()) }()
	ix, err := index.NewWriter(ctx, filepath.Join(dir, bucket.IndexFile))
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, ix.Close()) }()

	symbols := map[string]struct{}{}
	for _, s := range run {
		s.labels.Range(func(l labels.Label) {
			symbols[l.Name] = struct{}{}
			symbols[l.Value] = struct{}{}
		})
	}
	for _, symbol := range slices.Sorted(maps.Keys(symbols)) {
		if err := ix.AddSymbol(symbol); err != nil {
			return err
		}
	}
	for i, s := range run {
		if err := chunkWriter.WriteChunks(s.chunks...); err != nil {
			return err
		}
		if err := ix.AddSeries(storage.SeriesRef(i), s.labels, s.chunks...); err != nil {
			return err
		}
	}
	return ctx.Err()
}

func writeMeta(dir string, meta tsdb.BlockMeta) error {
	meta.Version = 1
	meta.Compaction = tsdb.BlockMetaCompaction{Level: 1, Sources: []ulid.ULID{meta.ULID}, Hints: meta.Compaction.Hints}
	return bucket.WriteMeta(&bucket.Meta{BlockMeta: meta}, dir)
}

func (w *tsdbWriter) commit() error {
	if len(w.run) > 0 {
		if err := w.flushRun(); err != nil {
			return err
		}
	}
	if len(w.runs) == 0 {
		return nil
	}

	compactor, err := tsdb.NewLeveledCompactor(w.ctx, nil, slog.New(slog.DiscardHandler), []int64{dayMillis}, nil, nil)
	if err != nil {
		return err
	}
	ids, err := compactor.Compact(w.tmpDir, append(w.runs, w.replaces...), nil)
	if err != nil {
		return err
	}

	result := filepath.Join(w.tmpDir, ids[0].String())
	meta, err := bucket.ReadMetaFile(result)
	if err != nil {
		return err
	}
	meta.ULID = w.id
	meta.Compaction.Hints = slices.Compact(slices.Sorted(slices.Values(w.hints)))
	if err := writeMeta(result, meta.BlockMeta); err != nil {
		return err
	}
	if err := fileutil.Rename(result, w.finalDir); err != nil {
		return err
	}
	// The replaced blocks go last. An interruption then leaves overlapping blocks, which the next export merges.
	for _, dir := range w.replaces { // Moving a block is atomic, unlike deleting it. close removes w.tmpDir.
		if err := os.Rename(dir, filepath.Join(w.tmpDir, filepath.Base(dir))); err != nil {
			return err
		}
	}
	return nil
}
