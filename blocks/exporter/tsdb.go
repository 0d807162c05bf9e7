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

	"github.com/varvedb/varve/blocks/days"
	"github.com/varvedb/varve/pkg/bucket"
)

// Blocks returns a target that makes a TSDB block of each day in a folder. The end of a block's name says what is in
// it, so that a second export of the same makes only those that are missing.
func Blocks(dir string) Target { return &blocks{dir: dir, mostOfRun: 64 << 20} }

type blocks struct {
	dir       string
	mostOfRun int // bytes
}

func (b *blocks) atOnce() int  { return runtime.GOMAXPROCS(0) }
func (*blocks) rest() []string { return nil }

// unfinished is how Prometheus names blocks that are being written: it does not read them, and deletes them when it
// starts.
const unfinished = ".tmp-for-creation"

func (b *blocks) begin(ctx context.Context, of days.Span, identity [sha256.Size]byte) (writer, error) {
	if err := os.MkdirAll(b.dir, 0o777); err != nil {
		return nil, err
	}
	there, err := os.ReadDir(b.dir)
	if err != nil {
		return nil, err
	}
	made := &block{ctx: ctx, of: of, mostOfRun: b.mostOfRun}
	if err := errors.Join(made.id.SetTime(ulid.Now()), made.id.SetEntropy(identity[:10])); err != nil {
		return nil, err
	}
	for _, f := range there {
		name, left := strings.CutSuffix(f.Name(), unfinished)
		id, err := ulid.ParseStrict(name)
		switch {
		case err != nil || !bytes.Equal(id.Entropy(), made.id.Entropy()):
		case !left:
			return nil, nil
		default: // of an export that was killed
			if err := os.RemoveAll(filepath.Join(b.dir, f.Name())); err != nil {
				return nil, err
			}
		}
	}
	made.to = filepath.Join(b.dir, made.id.String())
	made.dir = made.to + unfinished
	return made, os.Mkdir(made.dir, 0o777)
}

// block is a TSDB block that is being written. Samples come metric by metric, and a block has them in the order of
// labels, in which UUID goes before __name__. So they are first written in runs, each a sorted block of what fits into
// memory, which TSDB then merges.
type block struct {
	ctx       context.Context
	id        ulid.ULID
	of        days.Span
	to        string // its folder when it is whole
	dir       string // until then
	mostOfRun int    // bytes

	run   []encoded
	bytes int
	runs  []string // folders
}

// encoded is a series as it is written.
type encoded struct {
	labels labels.Labels
	chunks []chunks.Meta
}

func (b *block) close() error { return os.RemoveAll(b.dir) }

func (b *block) add(s sampled) (samples int64, err error) {
	const overhead = 512 // of a series
	all, err := storage.ExpandChunks(storage.NewSeriesToChunkEncoder(s).Iterator(nil))
	if err != nil || len(all) == 0 {
		return 0, err
	}
	b.run = append(b.run, encoded{s.labels, all})
	b.bytes += overhead
	for _, c := range all {
		samples += int64(c.Chunk.NumSamples())
		b.bytes += len(c.Chunk.Bytes())
	}
	if b.bytes >= b.mostOfRun {
		err = b.endRun()
	}
	return samples, err
}

// endRun writes the series in memory as a block.
func (b *block) endRun() error {
	dir := filepath.Join(b.dir, fmt.Sprintf("run-%d", len(b.runs)))
	slices.SortFunc(b.run, func(x, y encoded) int { return labels.Compare(x.labels, y.labels) })
	meta := tsdb.BlockMeta{ULID: ulid.MustNew(ulid.Now(), ulid.DefaultEntropy()), MinTime: b.of.From, MaxTime: b.of.To}
	if err := writeRun(b.ctx, dir, b.run, &meta.Stats); err != nil {
		return err
	}
	b.runs, b.run, b.bytes = append(b.runs, dir), nil, 0
	return writeMeta(dir, meta)
}

// writeRun writes chunks and index of series that are sorted.
func writeRun(ctx context.Context, dir string, all []encoded, stats *tsdb.BlockStats) (err error) {
	data, err := chunks.NewWriter(filepath.Join(dir, bucket.ChunksDir))
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, data.Close()) }()
	ix, err := index.NewWriter(ctx, filepath.Join(dir, bucket.IndexFile))
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, ix.Close()) }()
	symbols := map[string]struct{}{}
	for _, s := range all {
		s.labels.Range(func(l labels.Label) { symbols[l.Name], symbols[l.Value] = struct{}{}, struct{}{} })
	}
	for _, symbol := range slices.Sorted(maps.Keys(symbols)) {
		if err := ix.AddSymbol(symbol); err != nil {
			return err
		}
	}
	for i, s := range all {
		if err := data.WriteChunks(s.chunks...); err != nil {
			return err
		}
		if err := ix.AddSeries(storage.SeriesRef(i), s.labels, s.chunks...); err != nil {
			return err
		}
		count(stats, s.chunks)
	}
	return ctx.Err()
}

// count adds a series to the numbers in a block's meta.json.
func count(stats *tsdb.BlockStats, all []chunks.Meta) {
	stats.NumSeries++
	stats.NumChunks += uint64(len(all))
	for _, c := range all {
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
	document, err := json.MarshalIndent(meta, "", "\t")
	if err != nil {
		return err
	}
	f, err := os.Create(filepath.Join(dir, bucket.MetaFile))
	if err != nil {
		return err
	}
	_, err = f.Write(document)
	return errors.Join(err, f.Sync(), f.Close())
}

func (b *block) end() error {
	if len(b.run) > 0 {
		if err := b.endRun(); err != nil {
			return err
		}
	}
	if len(b.runs) == 0 {
		return nil
	}
	made := b.runs[0]
	if len(b.runs) > 1 {
		log := slog.New(slog.DiscardHandler)
		compactor, err := tsdb.NewLeveledCompactor(b.ctx, nil, log, []int64{24 * time.Hour.Milliseconds()}, nil, nil)
		if err != nil {
			return err
		}
		ids, err := compactor.Compact(b.dir, b.runs, nil)
		if err != nil {
			return err
		}
		made = filepath.Join(b.dir, ids[0].String())
	}
	document, err := os.ReadFile(filepath.Join(made, bucket.MetaFile))
	if err != nil {
		return err
	}
	meta, err := bucket.ParseMeta(document)
	if err != nil {
		return err
	}
	meta.ULID = b.id
	if err := writeMeta(made, meta.BlockMeta); err != nil {
		return err
	}
	return fileutil.Rename(made, b.to)
}
