package exporter

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/chunks"
	"github.com/prometheus/prometheus/tsdb/fileutil"
	"github.com/prometheus/prometheus/tsdb/index"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/bucket"
)

// NewTSDBTarget returns a Target that writes one TSDB block per day to dir. The random part of each ULID is replaced by
// a hash of the inputs and export options, so repeating an export writes only the missing blocks.
func NewTSDBTarget(dir string) Target { return &tsdbTarget{dir: dir, maxRunBytes: 64 << 20} }

type tsdbTarget struct {
	dir         string
	maxRunBytes int
}

func (t *tsdbTarget) concurrency() int { return runtime.GOMAXPROCS(0) }
func (*tsdbTarget) skipped() []string  { return nil }

// tmpSuffix marks incomplete blocks. Prometheus ignores them and deletes them on startup.
const tmpSuffix = ".tmp-for-creation"

func (t *tsdbTarget) newWriter(ctx context.Context, tr block.TimeRange, fingerprint [sha256.Size]byte) (writer, error) {
	if err := os.MkdirAll(t.dir, 0o777); err != nil {
		return nil, err
	}
	entries, err := os.ReadDir(t.dir)
	if err != nil {
		return nil, err
	}
	w := &tsdbWriter{ctx: ctx, timeRange: tr, maxRunBytes: t.maxRunBytes}
	if err := errors.Join(w.id.SetTime(ulid.Now()), w.id.SetEntropy(fingerprint[:10])); err != nil {
		return nil, err
	}
	for _, f := range entries {
		name, isTmp := strings.CutSuffix(f.Name(), tmpSuffix)
		id, err := ulid.ParseStrict(name)
		switch {
		case err != nil || !bytes.Equal(id.Entropy(), w.id.Entropy()):
		case !isTmp:
			return nil, nil
		default: // Left over from an interrupted export.
			if err := os.RemoveAll(filepath.Join(t.dir, f.Name())); err != nil {
				return nil, err
			}
		}
	}
	w.finalDir = filepath.Join(t.dir, w.id.String())
	w.tmpDir = w.finalDir + tmpSuffix
	return w, os.Mkdir(w.tmpDir, 0o777)
}

// tsdbWriter writes one TSDB block using an external merge sort. Series arrive by metric name, but TSDB orders them by
// all labels, and names such as UUID sort before __name__. Up to maxRunBytes of series at a time are sorted and written
// as a temporary block, called a run. The TSDB compactor then merges the runs.
type tsdbWriter struct {
	ctx         context.Context
	id          ulid.ULID
	timeRange   block.TimeRange
	finalDir    string
	tmpDir      string
	maxRunBytes int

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
	w.run = append(w.run, encodedSeries{s.labels, metas})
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
	if err := writeRun(w.ctx, dir, w.run, &meta.Stats); err != nil {
		return err
	}
	w.runs, w.run, w.runBytes = append(w.runs, dir), nil, 0
	return writeMeta(dir, meta)
}

// writeRun writes the chunks and index for run, which must be sorted by labels.
func writeRun(ctx context.Context, dir string, run []encodedSeries, stats *tsdb.BlockStats) (err error) {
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
		s.labels.Range(func(l labels.Label) { symbols[l.Name], symbols[l.Value] = struct{}{}, struct{}{} })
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
		addSeriesStats(stats, s.chunks)
	}
	return ctx.Err()
}

func addSeriesStats(stats *tsdb.BlockStats, metas []chunks.Meta) {
	stats.NumSeries++
	stats.NumChunks += uint64(len(metas))
	for _, c := range metas {
		n := uint64(c.Chunk.NumSamples())
		stats.NumSamples += n
		if c.Chunk.Encoding() == chunkenc.EncXOR {
			stats.NumFloatSamples += n
		} else {
			stats.NumHistogramSamples += n
		}
	}
}

func writeMeta(dir string, meta tsdb.BlockMeta) error {
	meta.Version = 1
	meta.Compaction = tsdb.BlockMetaCompaction{Level: 1, Sources: []ulid.ULID{meta.ULID}}
	buf, err := json.MarshalIndent(meta, "", "\t")
	if err != nil {
		return err
	}
	f, err := os.Create(filepath.Join(dir, bucket.MetaFile))
	if err != nil {
		return err
	}
	_, err = f.Write(buf)
	return errors.Join(err, f.Sync(), f.Close())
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
	result := w.runs[0]
	if len(w.runs) > 1 {
		log := slog.New(slog.DiscardHandler)
		compactor, err := tsdb.NewLeveledCompactor(w.ctx, nil, log, []int64{24 * time.Hour.Milliseconds()}, nil, nil)
		if err != nil {
			return err
		}
		ids, err := compactor.Compact(w.tmpDir, w.runs, nil)
		if err != nil {
			return err
		}
		result = filepath.Join(w.tmpDir, ids[0].String())
	}
	buf, err := os.ReadFile(filepath.Join(result, bucket.MetaFile))
	if err != nil {
		return err
	}
	meta, err := bucket.ParseMeta(buf)
	if err != nil {
		return err
	}
	meta.ULID = w.id
	if err := writeMeta(result, meta.BlockMeta); err != nil {
		return err
	}
	return fileutil.Rename(result, w.finalDir)
}
