package queriertest

import (
	"context"
	"errors"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"slices"
	"sync/atomic"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunkenc"

	"github.com/varvedb/varve/ingester/head"
	"github.com/varvedb/varve/ingester/local"
	"github.com/varvedb/varve/pkg/series"
)

// BoundBytes is the local.DB.BoundBytes of an Ingester.
const BoundBytes = 1 << 20

// chunkRange is an ingester's default, in ms.
const chunkRange = Hour / 4

// mirror is an ingester's head with the samples and blocks that a TSDB had at some moment. Tests that use the TSDB as
// their oracle thus check the ingester's read path too.
type mirror struct {
	local.DB
	of       *tsdb.DB
	blocks   []*tsdb.Block // The TSDB's blocks when it was copied.
	appended atomic.Bool   // The TSDB has had a commit since.
}

// Notify implements wlog.WriteNotified.
func (m *mirror) Notify() { m.appended.Store(true) }

// matches reports whether m has what db has now.
func (m *mirror) matches(db *tsdb.DB) bool {
	return m.of == db && !m.appended.Load() && slices.Equal(m.blocks, db.Blocks())
}

// newMirror copies db to a new head in dir. The caller must close the head.
//
// db must have been opened with TSDBOptions, which installs skipBlocks. Blocks are copied as files, and without it,
// copyHead would append their samples to the head as well.
func newMirror(dir string, db *tsdb.DB) (*mirror, error) {
	ctx := context.Background() // The copy outlives the query that needs it first.
	m := &mirror{of: db, blocks: slices.Clone(db.Blocks())}
	db.SetWriteNotified(m)

	for _, b := range m.blocks {
		if err := os.CopyFS(filepath.Join(dir, filepath.Base(b.Dir())), os.DirFS(b.Dir())); err != nil {
			return nil, err
		}
	}
	h, err := head.Open(ctx, dir, head.Options{ChunkRange: chunkRange, Intercept: skipSyncs})
	if err != nil {
		return nil, err
	}
	if err := copyHead(ctx, h, db); err != nil {
		return nil, errors.Join(err, h.Close())
	}
	// Queries then find the last chunk of each series in memory, and the others in a chunk file.
	if err := h.Checkpoint(ctx, math.MinInt64); err != nil {
		return nil, errors.Join(err, h.Close())
	}
	m.DB = local.DB{Head: h, Cache: local.NewCache(64 << 20), BoundBytes: BoundBytes}
	return m, nil
}

// skipSyncs is a head.Options.Intercept that omits fsyncs, because a mirror need not survive a crash.
func skipSyncs(op, _ string, do func() error) error {
	if op == "sync" || op == "sync directory" {
		return nil
	}
	return do()
}

// skipBlocks makes DB.ChunkQuerier read only the head. TSDB has no other way to do so that includes out-of-order
// samples. DB.Querier, which the oracles use, is unaffected.
func skipBlocks(b tsdb.BlockReader, mint, maxt int64) (storage.ChunkQuerier, error) {
	if _, onDisk := b.(*tsdb.Block); onDisk {
		return storage.NoopChunkedQuerier(), nil
	}
	return tsdb.NewBlockChunkQuerier(b, mint, maxt)
}

// copyHead appends the samples in the head of src to dst. It relies on skipBlocks to omit those in blocks.
func copyHead(ctx context.Context, dst *head.Head, src *tsdb.DB) (err error) {
	q, err := src.ChunkQuerier(math.MinInt64, math.MaxInt64)
	if err != nil {
		return err
	}
	defer q.Close()

	var app head.Appender
	app.Begin(ctx, dst)
	defer func() { err = errors.Join(err, app.Commit()) }()
	// The matcher with an empty name and value is TSDB's way to select all series.
	all := q.Select(ctx, false, nil, labels.MustNewMatcher(labels.MatchEqual, "", ""))
	for all.Next() {
		if err := copySeries(&app, all.At()); err != nil {
			return fmt.Errorf("copy %s: %w", all.At().Labels(), err)
		}
	}
	return all.Err()
}

func copySeries(app *head.Appender, src storage.ChunkSeries) error {
	dst := app.GetOrCreate(series.AppendLabels(nil, src.Labels()))
	chunks := src.Iterator(nil)
	for chunks.Next() {
		if err := copyChunk(app, dst, chunks.At().Chunk); err != nil {
			return err
		}
	}
	return chunks.Err()
}

func copyChunk(app *head.Appender, dst *head.Series, src chunkenc.Chunk) error {
	it := src.Iterator(nil)
	for typ := it.Next(); typ != chunkenc.ValNone; typ = it.Next() {
		sample := head.Sample{ST: it.AtST()}
		switch typ {
		case chunkenc.ValHistogram:
			sample.T, sample.H = it.AtHistogram(nil)
		case chunkenc.ValFloatHistogram:
			sample.T, sample.FH = it.AtFloatHistogram(nil)
		default:
			sample.T, sample.V = it.At()
		}
		if _, err := app.Append(dst, &sample); err != nil {
			return err
		}
	}
	return it.Err()
}
