// Package local reads the head and the blocks of an ingester's TSDB. Unlike TSDB's queriers, it decodes the index entry
// of a series only once, joins blocks by hashing instead of sorting, and builds no labels.Labels.
package local

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/chunks"
	"github.com/prometheus/prometheus/tsdb/tombstones"

	"github.com/varvedb/varve/blocks/stored"
	"github.com/varvedb/varve/pkg/series"
)

// Configure prepares the options of a TSDB for Open. Afterwards, DB.ChunkQuerier reads only the head. That method is
// the only way to open the head safely while it is being truncated.
func Configure(opts *tsdb.Options) {
	opts.BlockChunkQuerierFunc = func(b tsdb.BlockReader, mint, maxt int64) (storage.ChunkQuerier, error) {
		if _, onDisk := b.(*tsdb.Block); onDisk {
			return storage.NoopChunkedQuerier(), nil
		}
		return openPart(b, mint, maxt)
	}
}

// part is the head or a block, opened for a query.
type part struct {
	storage.ChunkQuerier // TSDB's querier, which closes the readers.
	id                   ulid.ULID
	owner                owner
	isHead               bool
	reader               tsdb.BlockReader
	mint, maxt           int64 // Inclusive bounds on the samples that can be read.
	// index is nil if only TSDB's querier can read the part: it has out-of-order samples or TSDB tombstones.
	index  tsdb.IndexReader
	chunks tsdb.ChunkReader
}

func openPart(b tsdb.BlockReader, mint, maxt int64) (*part, error) {
	r := &recordingReader{BlockReader: b}
	q, err := tsdb.NewBlockChunkQuerier(r, mint, maxt)
	if err != nil {
		return nil, err
	}
	if r.tombstones != nil && r.tombstones.Total() > 0 {
		return &part{ChunkQuerier: q}, nil
	}
	meta := b.Meta()
	return &part{
		ChunkQuerier: q, id: meta.ULID, reader: b, mint: meta.MinTime, maxt: meta.MaxTime, index: r.index, chunks: r.chunks,
	}, nil
}

// recordingReader remembers the readers that were opened through it.
type recordingReader struct {
	tsdb.BlockReader
	index      tsdb.IndexReader
	chunks     tsdb.ChunkReader
	tombstones tombstones.Reader
}

func (r *recordingReader) Index() (_ tsdb.IndexReader, err error) {
	r.index, err = r.BlockReader.Index()
	return r.index, err
}

func (r *recordingReader) Chunks() (_ tsdb.ChunkReader, err error) {
	r.chunks, err = r.BlockReader.Chunks()
	return r.chunks, err
}

func (r *recordingReader) Tombstones() (_ tombstones.Reader, err error) {
	r.tombstones, err = r.BlockReader.Tombstones()
	return r.tombstones, err
}

// Querier is a storage.Querier whose series are of type *stored.Series.
type Querier struct {
	storage.ChunkQuerier // TSDB's merge of all parts, for label queries and for streaming.

	// Blocks lists the blocks that the TSDB had when the querier was opened. Those in its time range stay readable
	// until it is closed.
	Blocks series.BlockSet

	cache      *Cache
	parts      []*part // Blocks in time order, and then the head.
	mint, maxt int64
}

// Open returns a querier for the samples in [mint, maxt] (Unix ms) of a TSDB whose options went through Configure.
// Blocks are read through wrap, except that those in skip are ignored.
func Open(
	db *tsdb.DB, cache *Cache, wrap func(tsdb.BlockReader) tsdb.BlockReader, mint, maxt int64,
	skip series.BlockSet,
) (*Querier, error) {
	// Open the head first. Samples are in a block before they leave the head, so none are missed.
	headQuerier, err := db.ChunkQuerier(mint, maxt)
	if err != nil {
		return nil, err
	}
	head, ok := headQuerier.(*part)
	if !ok {
		head = &part{ChunkQuerier: headQuerier}
	}
	head.owner, head.isHead, head.mint = ownerOf(db.Head()), true, max(head.mint, db.Head().MinTime())
	q := &Querier{cache: cache, mint: mint, maxt: maxt}
	for blocks := slices.Clone(db.Blocks()); ; {
		if err = q.openBlocks(blocks, skip, wrap); err == nil {
			break
		}
		// A block may have been deleted or replaced since it was listed.
		previous := blocks
		if blocks = slices.Clone(db.Blocks()); !errors.Is(err, tsdb.ErrClosing) || slices.Equal(blocks, previous) {
			return nil, errors.Join(err, head.Close())
		}
	}
	q.parts = append(q.parts, head)
	all := make([]storage.ChunkQuerier, len(q.parts))
	for i, p := range q.parts {
		all[i] = p.ChunkQuerier
	}
	merge := storage.NewCompactingChunkSeriesMergerWithFloatEncoding(
		storage.ChainedSeriesMerge, func() chunkenc.Encoding { return chunkenc.EncXOR2 })
	q.ChunkQuerier = storage.NewMergeChunkQuerier(all, nil, merge)
	return q, nil
}

// openBlocks sets q.Blocks and q.parts. If it fails, it leaves nothing open.
func (q *Querier) openBlocks(
	blocks []*tsdb.Block, skip series.BlockSet, wrap func(tsdb.BlockReader) tsdb.BlockReader,
) error {
	q.Blocks, q.parts = make(series.BlockSet, len(blocks)), nil
	for _, b := range blocks {
		if skip.Has(b.Meta().ULID) {
			continue
		}
		q.Blocks[b.Meta().ULID] = struct{}{}
		if !b.OverlapsClosedInterval(q.mint, q.maxt) {
			continue
		}
		p, err := openPart(wrap(b), q.mint, q.maxt)
		if err != nil {
			for _, opened := range q.parts {
				err = errors.Join(err, opened.Close())
			}
			return fmt.Errorf("open block %s: %w", b, err)
		}
		p.owner, q.parts = ownerOf(b), append(q.parts, p)
	}
	return nil
}

// ReadsHead reports whether q holds the head open, which keeps TSDB from removing series.
func (q *Querier) ReadsHead() bool {
	return q.parts[len(q.parts)-1].ChunkQuerier != storage.NoopChunkedQuerier()
}

// Select implements storage.Querier.
func (q *Querier) Select(
	ctx context.Context, sorted bool, hints *storage.SelectHints, matchers ...*labels.Matcher,
) storage.SeriesSet {
	s := &selection{Querier: q, hints: storage.SelectHints{Start: q.mint, End: q.maxt, DisableTrimming: true}}
	if hints != nil {
		// Step must not be copied. It enables TSDB's cache of head chunks, which makes concurrent reads unsafe.
		s.hints.Start, s.hints.End, s.hints.Limit = hints.Start, hints.End, hints.Limit
	}
	set, err := s.run(ctx, sorted, matchers)
	if err != nil {
		return storage.ErrSeriesSet(err)
	}
	return set
}

// Chunks returns q as a storage.ChunkQuerier.
func (q *Querier) Chunks() storage.ChunkQuerier { return chunkQuerier{q} }

type chunkQuerier struct{ *Querier }

func (q chunkQuerier) Select(
	ctx context.Context, sorted bool, hints *storage.SelectHints, matchers ...*labels.Matcher,
) storage.ChunkSeriesSet {
	if hints == nil || !hints.DisableTrimming { // Only TSDB's querier cuts chunks at the ends of the range.
		return q.ChunkQuerier.Select(ctx, sorted, hints, matchers...)
	}
	return chunkSeriesSet{q.Querier.Select(ctx, sorted, hints, matchers...)}
}

type chunkSeriesSet struct{ storage.SeriesSet }

func (s chunkSeriesSet) At() storage.ChunkSeries {
	return chunkSeries{s.SeriesSet.At().(*stored.Series)}
}

type chunkSeries struct{ *stored.Series }

// Iterator returns chunks that do not overlap. Otherwise one ingester could have several votes on a sample.
func (s chunkSeries) Iterator(chunks.Iterator) chunks.Iterator {
	loaded, err := s.Load(math.MinInt64)
	if err != nil {
		return errChunkIterator{err}
	}
	metas := loaded.Weighted()
	for i := 1; i < len(metas); i++ {
		if metas[i].MinTime <= metas[i-1].MaxTime {
			if metas, err = loaded.Chunks(chunkenc.EncXOR2); err != nil {
				return errChunkIterator{err}
			}
			break
		}
	}
	return storage.NewListChunkSeriesIterator(metas...)
}

type errChunkIterator struct{ err error }

func (errChunkIterator) At() chunks.Meta { return chunks.Meta{} }
func (errChunkIterator) Next() bool      { return false }
func (it errChunkIterator) Err() error   { return it.err }
