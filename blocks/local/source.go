// Package local reads the head and the blocks of an ingester's TSDB, for a source.Source. Unlike TSDB's queriers, it
// decodes the index entry of a series only once, and builds no labels.Labels.
package local

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"sync"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/tombstones"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/budget"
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
	meta := b.Meta()
	p := &part{ChunkQuerier: q, id: meta.ULID, reader: b, mint: meta.MinTime, maxt: meta.MaxTime}
	if r.tombstones == nil || r.tombstones.Total() == 0 {
		p.index, p.chunks = r.index, r.chunks
	}
	return p, nil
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

// Snapshot holds the head and the blocks of a TSDB open for one request.
type Snapshot struct {
	// OnClose, if set, is called at the end of Close.
	OnClose func()

	req    source.Request
	cache  *Cache
	parts  []*part         // Blocks in time order, and then the head.
	blocks series.BlockSet // All that the TSDB had, apart from skipped ones.
}

// Open returns the snapshot that serves req. The TSDB's options must have gone through Configure. Blocks are read
// through wrap. The caller must call exactly one of Scan, Labels and Close.
func Open(
	db *tsdb.DB, cache *Cache, wrap func(tsdb.BlockReader) tsdb.BlockReader, req source.Request,
) (*Snapshot, error) {
	// Open the head first. Samples are in a block before they leave the head, so none are missed.
	head, err := openHead(db, req.Start, req.End)
	if err != nil {
		return nil, err
	}
	s := &Snapshot{req: req, cache: cache}
	for blocks := slices.Clone(db.Blocks()); ; {
		if err = s.openBlocks(blocks, wrap); err == nil {
			break
		}
		// A block may have been deleted or replaced since it was listed.
		previous := blocks
		if blocks = slices.Clone(db.Blocks()); !errors.Is(err, tsdb.ErrClosing) || slices.Equal(blocks, previous) {
			return nil, errors.Join(err, head.Close())
		}
	}
	s.parts = append(s.parts, head)
	return s, nil
}

func openHead(db *tsdb.DB, mint, maxt int64) (*part, error) {
	q, err := db.ChunkQuerier(mint, maxt)
	if err != nil {
		return nil, err
	}
	head, inOrder := q.(*part)
	if inOrder {
		head.mint = max(head.mint, db.Head().MinTime())
	} else {
		head = &part{ChunkQuerier: q, mint: min(db.Head().MinTime(), db.Head().MinOOOTime()), maxt: math.MaxInt64}
	}
	head.owner, head.isHead = ownerOf(db.Head()), true
	return head, nil
}

// openBlocks sets s.blocks and s.parts. If it fails, it leaves nothing open.
func (s *Snapshot) openBlocks(blocks []*tsdb.Block, wrap func(tsdb.BlockReader) tsdb.BlockReader) error {
	s.blocks, s.parts = make(series.BlockSet, len(blocks)), nil
	for _, b := range blocks {
		if s.req.SkipUploaded && s.req.Uploaded.Has(b.Meta().ULID) {
			continue
		}
		s.blocks[b.Meta().ULID] = struct{}{}
		if !b.OverlapsClosedInterval(s.req.Start, s.req.End) {
			continue
		}
		p, err := openPart(wrap(b), s.req.Start, s.req.End)
		if err != nil {
			s.Close()
			return fmt.Errorf("open block %s: %w", b, err)
		}
		p.owner = ownerOf(b)
		s.parts = append(s.parts, p)
	}
	return nil
}

// ReadsHead reports whether s holds the head open, which keeps TSDB from removing series.
func (s *Snapshot) ReadsHead() bool {
	return s.parts[len(s.parts)-1].ChunkQuerier != storage.NoopChunkedQuerier()
}

// Close releases the head and the blocks.
func (s *Snapshot) Close() {
	for _, p := range s.parts {
		_ = p.Close() // The readers only count references, and fail only if they are closed twice.
	}
	if s.OnClose != nil {
		s.OnClose()
	}
}

// Scan is source.Source.Scan for the snapshot's request. Closing the result, or an error, closes the snapshot.
func (s *Snapshot) Scan(ctx context.Context) (source.Selection, error) {
	sel := &selection{Snapshot: s, budget: budget.FromContext(ctx)}
	closeAll := sync.OnceFunc(func() {
		sel.release()
		s.Close()
	})
	limit := 0
	if s.req.LabelsOnly { // Stopping early would cost a series the samples that it has in later parts.
		limit = s.req.Limit
	}
	if err := sel.find(ctx, limit); err != nil {
		closeAll()
		return nil, err
	}
	req := s.req
	req.Probe = slices.DeleteFunc(slices.Clone(req.Probe), func(r block.TimeRange) bool { return !s.overlaps(r) })
	list, err := source.NewList(req, sel.names, sel)
	if err != nil {
		closeAll()
		return nil, err
	}
	list.Info.Blocks, list.Info.Truncated = s.blocks, sel.truncated
	for _, p := range s.parts {
		if !p.isHead {
			list.Info.Opened = append(list.Info.Opened, p.id)
		}
	}
	list.OnClose = closeAll
	return list, nil
}

// overlaps reports whether any part may have samples in r.
func (s *Snapshot) overlaps(r block.TimeRange) bool {
	return slices.ContainsFunc(s.parts, func(p *part) bool { return p.mint < r.To && r.From <= p.maxt })
}

// maxExactSeries is the number of series up to which Labels inspects them individually. It covers one GPU node, which
// has about 1,200 series.
const maxExactSeries = 1_500

// Labels is source.Source.Labels for the snapshot's request, and closes the snapshot. The values of a few series are
// exact for the time range, so that a dashboard of one node does not list the pods that have left it.
func (s *Snapshot) Labels(ctx context.Context, name string) ([]string, error) {
	defer s.Close()
	if name != "" {
		sel := &selection{Snapshot: s, budget: budget.FromContext(ctx)}
		defer sel.release()
		if err := sel.find(ctx, maxExactSeries); err != nil {
			return nil, err
		}
		if !sel.truncated {
			return source.Truncate(sel.values(name), s.req.Limit), nil
		}
	}
	var all []string
	for _, p := range s.parts {
		for _, matchers := range s.req.Selectors {
			values, err := p.labels(ctx, name, matchers)
			if err != nil {
				return nil, err
			}
			all = append(all, values...)
		}
	}
	all = source.Truncate(source.Union(all), s.req.Limit)
	for i := range all {
		all[i] = strings.Clone(all[i]) // It may point into a memory-mapped block.
	}
	return all, nil
}

// labels returns label values or names from the part's index. It sets no limit, because TSDB applies that before it
// sorts.
func (p *part) labels(ctx context.Context, name string, matchers []*labels.Matcher) (values []string, err error) {
	if name == "" {
		values, _, err = p.LabelNames(ctx, nil, slices.Clone(matchers)...)
	} else {
		values, _, err = p.LabelValues(ctx, name, nil, slices.Clone(matchers)...)
	}
	return values, err
}
