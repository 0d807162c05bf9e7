// Package local reads the head and the blocks of an ingester's TSDB, for a source.Source. Unlike TSDB's queriers, it
// decodes the index entry of a series only once, and builds no labels.Labels.
package local

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"
	"sync"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunks"
	"github.com/prometheus/prometheus/tsdb/index"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/replicas"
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
	mint, maxt           int64 // Inclusive bounds on the samples that can be read.
	openIndex            func() (tsdb.IndexReader, error)
	index                tsdb.IndexReader
	chunks               tsdb.ChunkReader // Nil if late is set.
	late                 *lateHead        // Set if the head has out-of-order samples in the time range.
}

func openPart(b tsdb.BlockReader, mint, maxt int64) (*part, error) {
	r := &recordingReader{BlockReader: b}
	q, err := tsdb.NewBlockChunkQuerier(r, mint, maxt)
	if err != nil {
		return nil, err
	}
	meta := b.Meta()
	if meta.Stats.NumTombstones > 0 { // Varve writes none, so someone has copied this block here.
		return nil, errors.Join(errors.New("block has TSDB tombstones; load it with varve import instead"), q.Close())
	}
	return &part{
		ChunkQuerier: q, id: meta.ULID, mint: meta.MinTime, maxt: meta.MaxTime,
		openIndex: b.Index, index: r.index, chunks: r.chunks,
	}, nil
}

// lateHead reads the in-order and the out-of-order chunks of a head together.
type lateHead struct {
	head        *tsdb.Head
	mint, maxt  int64
	inOrderFrom int64                     // Earlier in-order samples are in blocks, and may leave the head.
	compacted   chunks.ChunkDiskMapperRef // Likewise for the out-of-order chunks up to this one.
}

func (h *lateHead) index() (tsdb.IndexReader, error) {
	return tsdb.NewHeadAndOOOIndexReader(h.head, h.inOrderFrom, h.mint, h.maxt, h.compacted), nil
}

// appendChunks loads the chunks of a series. They cannot be cached, because TSDB reuses their references.
func (h *lateHead) appendChunks(dst []replicas.Chunk, metas []chunks.Meta) ([]replicas.Chunk, error) {
	reader := tsdb.NewHeadAndOOOChunkReader(h.head, h.mint, h.maxt, nil, nil, 0)
	defer reader.Close()
	for _, m := range metas {
		chunk, merged, maxTime, err := reader.ChunkOrIterableWithCopy(m)
		if err != nil {
			return nil, fmt.Errorf("read chunk %d of the head: %w", m.Ref, err)
		}
		if merged == nil {
			merged = chunk
		}
		dst = append(dst, replicas.Chunk{Samples: merged, MinTime: m.MinTime, MaxTime: maxTime, Weight: 1})
	}
	return dst, nil
}

// recordingReader remembers the readers that were opened through it.
type recordingReader struct {
	tsdb.BlockReader
	index  tsdb.IndexReader
	chunks tsdb.ChunkReader
}

func (r *recordingReader) Index() (_ tsdb.IndexReader, err error) {
	r.index, err = r.BlockReader.Index()
	return r.index, err
}

func (r *recordingReader) Chunks() (_ tsdb.ChunkReader, err error) {
	r.chunks, err = r.BlockReader.Chunks()
	return r.chunks, err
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

// DB is a TSDB whose options have gone through Configure.
type DB struct {
	*tsdb.DB
	Cache *Cache
	// Wrap, if set, returns the reader for a block.
	Wrap func(tsdb.BlockReader) tsdb.BlockReader
	// CompactedOOO returns the reference up to which the head's out-of-order chunks are in the blocks that are loaded,
	// or 0. It may be nil if they are never compacted during a query.
	CompactedOOO func(*tsdb.DB) chunks.ChunkDiskMapperRef
}

// Open returns the snapshot that serves req. The caller must call exactly one of Scan, Labels and Close.
func (db DB) Open(req source.Request) (*Snapshot, error) {
	// Open the head first. Samples are in a block before they leave the head, so none are missed.
	head, err := db.openHead(req.Start, req.End)
	if err != nil {
		return nil, err
	}
	s := &Snapshot{req: req, cache: db.Cache}
	for blocks := slices.Clone(db.Blocks()); ; {
		if err = s.openBlocks(blocks, db.Wrap); err == nil {
			break
		}
		// A block may have been deleted or replaced since it was listed.
		previous := blocks
		if blocks = slices.Clone(db.Blocks()); !errors.Is(err, tsdb.ErrClosing) || slices.Equal(blocks, previous) {
			if head != nil {
				err = errors.Join(err, head.Close())
			}
			return nil, err
		}
	}
	if head != nil {
		s.parts = append(s.parts, head)
	}
	return s, nil
}

// openHead returns nil if the head does not overlap the time range.
func (db DB) openHead(mint, maxt int64) (*part, error) {
	q, err := db.ChunkQuerier(mint, maxt)
	if err != nil || q == storage.NoopChunkedQuerier() {
		return nil, err
	}
	head, inOrder := q.(*part)
	if inOrder {
		head.mint = max(head.mint, db.Head().MinTime())
	} else {
		head = &part{ChunkQuerier: q, mint: min(db.Head().MinTime(), db.Head().MinOOOTime()), maxt: math.MaxInt64}
		head.late = db.lateHead(mint, maxt)
		head.openIndex = head.late.index
		head.index, _ = head.late.index() // It cannot fail, and holds nothing.
	}
	head.owner, head.isHead = ownerOf(db.Head()), true
	return head, nil
}

// lateHead must be called after TSDB's querier was opened, which keeps all that is not yet in a block in the head.
func (db DB) lateHead(mint, maxt int64) *lateHead {
	h := &lateHead{head: db.Head(), mint: mint, maxt: maxt, inOrderFrom: mint}
	if truncating, _, truncatedBefore := h.head.IsQuerierCollidingWithTruncation(mint, maxt); truncating {
		h.inOrderFrom = truncatedBefore
	}
	h.inOrderFrom = max(h.inOrderFrom, h.head.MinTime()) // Read last, in case a truncation has just ended.
	if db.CompactedOOO != nil {
		h.compacted = db.CompactedOOO(db.DB)
	}
	return h
}

// openBlocks sets s.blocks and s.parts. If it fails, it leaves nothing open.
func (s *Snapshot) openBlocks(blocks []*tsdb.Block, wrap func(tsdb.BlockReader) tsdb.BlockReader) error {
	s.blocks, s.parts = make(series.BlockSet, len(blocks)), nil
	for _, b := range blocks {
		if s.req.SkipUploaded && s.req.SkipAbove == 0 && s.req.Uploaded.Has(b.Meta().ULID) {
			continue
		}
		s.blocks[b.Meta().ULID] = struct{}{}
		if !b.OverlapsClosedInterval(s.req.Start, s.req.End) {
			continue
		}
		var reader tsdb.BlockReader = b
		if wrap != nil {
			reader = wrap(b)
		}
		p, err := openPart(reader, s.req.Start, s.req.End)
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
func (s *Snapshot) ReadsHead() bool { return len(s.parts) > 0 && s.parts[len(s.parts)-1].isHead }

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
	s.skipLargeBlocks(ctx)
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

// skipLargeBlocks applies source.Request.SkipAbove.
func (s *Snapshot) skipLargeBlocks(ctx context.Context) {
	if !s.req.SkipUploaded || s.req.SkipAbove == 0 {
		return
	}
	var kept []*part
	for _, p := range s.parts {
		selectsMany := func(matchers []*labels.Matcher) bool {
			c, err := findCandidates(ctx, p.index, matchers) // Reading the block reports an error.
			return err == nil && len(take(nil, c.postings, s.req.SkipAbove+1)) > s.req.SkipAbove
		}
		if p.isHead || !s.req.Uploaded.Has(p.id) || !slices.ContainsFunc(s.req.Selectors, selectsMany) {
			kept = append(kept, p)
			continue
		}
		_ = p.Close() // See Close.
		delete(s.blocks, p.id)
	}
	s.parts = kept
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
	switch {
	case name != "":
		values, _, err = p.LabelValues(ctx, name, nil, slices.Clone(matchers)...)
	case len(matchers) == 0:
		values, _, err = p.LabelNames(ctx, nil)
	default:
		values, err = p.matchingNames(ctx, matchers)
	}
	// TSDB finds nothing unless the time range overlaps the in-order samples.
	if err == nil && len(values) == 0 && p.late != nil {
		return p.lateLabels(ctx, name, matchers)
	}
	return values, err
}

// lateLabels is like labels, but checks each series of the head. The time range that TSDB reports for out-of-order
// samples can include all of the past, so the whole index would add today's labels to every request.
func (p *part) lateLabels(ctx context.Context, name string, matchers []*labels.Matcher) ([]string, error) {
	if name != "" {
		matchers = append(slices.Clip(matchers), labels.MustNewMatcher(labels.MatchNotEqual, name, ""))
	}
	refs, err := matchingRefs(ctx, p.index, matchers)
	if err != nil {
		return nil, err
	}
	var builder labels.ScratchBuilder
	var inRange []chunks.Meta
	found := map[string]bool{}
	for i := 0; i < len(refs) && ctx.Err() == nil; i++ {
		switch err := p.index.Series(refs[i], &builder, &inRange); {
		case errors.Is(err, storage.ErrNotFound): // It has left the head.
		case err != nil:
			return nil, err
		case len(inRange) == 0:
		case name != "":
			found[builder.Labels().Get(name)] = true
		default:
			builder.Labels().Range(func(l labels.Label) { found[l.Name] = true })
		}
	}
	return slices.Collect(maps.Keys(found)), ctx.Err()
}

// matchingNames returns the label names of the matching series. TSDB would decode all of those, so if they are many, it
// looks for one series with each name instead.
func (p *part) matchingNames(ctx context.Context, matchers []*labels.Matcher) (found []string, _ error) {
	names, _, err := p.LabelNames(ctx, nil)
	if len(names) == 0 { // Unlike the postings, this considers the head's time range.
		return nil, err
	}
	refs, err := matchingRefs(ctx, p.index, matchers)
	if err != nil {
		return nil, err
	}
	if found, err = p.index.LabelNamesFor(ctx, index.NewListPostings(source.Truncate(refs, maxExactSeries))); err != nil {
		return nil, err
	}
	if len(refs) <= maxExactSeries {
		return found, nil
	}
	for i := 0; i < len(names) && err == nil; i++ {
		if slices.Contains(found, names[i]) {
			continue
		}
		both := index.Intersect(index.NewListPostings(refs), p.index.PostingsForAllLabelValues(ctx, names[i]))
		if both.Next() {
			found = append(found, names[i])
		}
		err = both.Err()
	}
	return found, err
}
