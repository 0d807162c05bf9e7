package local

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/chunks"

	"github.com/varvedb/varve/blocks/dedup"
	"github.com/varvedb/varve/blocks/replicas"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/ingester/head"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/series"
)

// selection collects the series of one request from the head and the blocks. It implements source.Loader,
// source.Decoder and source.Checksummer.
//
// The head and each block contribute sorted lists of series, from which the request selects. A list is made for the
// request from the index, or else is a cached column with all series of a metric; see column.go. Merging the lists
// joins the parts of each series, and leaves the series in the order of a stream.
type selection struct {
	db         DB
	req        source.Request
	identifier *source.Identifier
	budget     *budget.Budget
	reserved   int64 // Bytes.

	view   *head.View
	blocks []*blockReader  // In time order.
	served series.BlockSet // All local blocks, apart from skipped ones.

	// These are indexed by source.Part.Run. The head comes first, and then the blocks in order.
	lists lists
	runs  []source.Run
	homes []home

	*buffers
	columns   []columnSelector // Nil unless the request selects from the columns of blocks.
	held      []*column
	limit     int // The maximum number of series, or 0 for no limit.
	truncated bool

	// See bound.go.
	charged  int64
	quota    *source.Quota           // Nil unless the scan is thinned.
	admitted map[source.NameKey]bool // By the quota.
	thinned  bool                    // Series have been left out.

	// Buffers for endsWithZero.
	chunks   []replicas.Chunk
	samples  replicas.Series
	iterator chunkenc.Iterator

	// Buffers for reading the index of a block.
	builder labels.ScratchBuilder
	symbols *labels.SymbolTable // Nil until a block needs it, because it is expensive to allocate.
	text    int                 // The bytes of the labels that have been built with symbols.
	metas   []chunks.Meta
	compact []chunkMeta
	encoded []byte
}

// home is where the samples of a run are.
type home struct {
	block *blockReader // Nil for the head.
	// paces describes the head's series, by source.Part.At. They are saved before the blocks are listed, because a later
	// cut changes the pace of a series, but not the view.
	paces []dedup.Tail
}

// buffers holds what a selection has for each series. It is reused, because with little room above a large head, the
// garbage of a few queries makes the collector mark all of it.
type buffers struct {
	source.Combination
	selected []uint32     // Backs source.Run.Selected.
	paces    []dedup.Tail // Backs home.paces.
}

var allBuffers = sync.Pool{New: func() any { return new(buffers) }}

// batchSize is the number of series between checks of the budget and for cancellation.
const batchSize = 1024

// newSelection returns an empty selection, which the caller must close.
func (db DB) newSelection(ctx context.Context, req source.Request) *selection {
	s := &selection{db: db, req: req, identifier: source.NewIdentifier(req.Identity, ""), budget: budget.FromContext(ctx)}
	s.buffers = allBuffers.Get().(*buffers)
	s.selected, s.paces = s.selected[:0], s.paces[:0]
	s.view = db.Head.View(head.Range{Min: req.Start, Max: req.End})
	return s
}

func (s *selection) close() {
	for _, b := range s.blocks {
		b.close()
	}
	s.view.Close()
	s.releaseColumns(0)
	allBuffers.Put(s.buffers)
	s.buffers, s.runs, s.homes = nil, nil, nil
	s.budget.Release(s.reserved)
}

// find selects up to s.limit series. It lists the blocks after reading the head. In the other order, it would miss a
// series that a cut moves to a new block in between.
func (s *selection) find(ctx context.Context) error {
	if err := s.findInHead(ctx); err != nil {
		return err
	}
	if err := s.openBlocks(ctx); err != nil {
		return err
	}
	return s.findInBlocks(ctx)
}

func (s *selection) findInHead(ctx context.Context) error {
	columns := s.candidateColumns()
	if columns.suitBlocks(0) { // The request selects many series, even if the head has none in its time range.
		return s.addHeadColumns(ctx, columns)
	}
	found, err := s.searchHead(ctx, columns.maxSearched())
	if errors.Is(err, head.ErrManyCandidates) {
		return s.addHeadColumns(ctx, columns)
	}
	if err != nil {
		return err
	}
	return s.addList(ctx, s.sorted(list{inHead: found}), nil, nil)
}

// searchHead returns the selected series of the head. See head.View.SelectAmong for maxCandidates.
func (s *selection) searchHead(ctx context.Context, maxCandidates int) (found []*head.Series, _ error) {
	var stop error
	add := func(series *head.Series) bool {
		if s.limit > 0 && len(found) == s.limit {
			s.truncated = true
			return false
		}
		found = append(found, series)
		if stop = s.charge(series.Name()); stop == nil && len(found)%batchSize == 0 {
			stop = s.reserve(batchSize * headSeriesBytes)
		}
		return stop == nil
	}
	if err := cmp.Or(s.selectInHead(ctx, maxCandidates, add), stop); err != nil {
		return nil, err
	}
	return found, s.reserve(len(found) % batchSize * headSeriesBytes)
}

// selectInHead calls add for the selected series of the head, until it returns false.
func (s *selection) selectInHead(ctx context.Context, maxCandidates int, add func(*head.Series) bool) error {
	if s.quota != nil {
		return s.selectThinned(ctx, add)
	}
	wantsMore := true
	addAndNote := func(series *head.Series) bool {
		wantsMore = add(series)
		return wantsMore
	}
	// No series is added twice, because a source.Request must not have selectors that match the same series.
	for _, matchers := range s.req.Selectors {
		err := s.view.SelectAmong(ctx, maxCandidates, matchers, s.req.ShardKeys(), addAndNote)
		if err != nil || !wantsMore {
			return err
		}
	}
	return nil
}

// findInBlocks adds the series of the open blocks, and then joins the parts of all series.
func (s *selection) findInBlocks(ctx context.Context) error {
	if err := s.checkBound(); err != nil {
		return err
	}
	for _, b := range s.blocks {
		if s.truncated {
			break
		}
		if err := s.db.readBlock(b, func() error { return s.findInBlock(ctx, b) }); err != nil {
			return err
		}
		if err := s.checkBound(); err != nil {
			return err
		}
	}
	s.Combine(s.runs, s.req.Identity, s.limit)
	return nil
}

func (s *selection) findInBlock(ctx context.Context, b *blockReader) error {
	if isAdded, err := s.addBlockColumns(ctx, b); isAdded || err != nil {
		return err
	}
	found, err := s.searchBlock(ctx, b)
	if err != nil {
		return err
	}
	return s.addList(ctx, s.sorted(list{inBlock: found}), b, nil)
}

// sorted sets the order of a list.
func (s *selection) sorted(l list) list {
	if n := len(l.inHead) + len(l.inBlock); n > 0 {
		l.order = s.identifier.Order(n, func(index int) source.Name { return l.name(uint32(index)) })
	}
	return l
}

// addList adds those series of a list that are in the request's shards and time range. b is nil for the head. Unless
// column is nil, the series must also match that.
func (s *selection) addList(ctx context.Context, l list, b *blockReader, column *columnSelector) error {
	if l.order == nil {
		return nil
	}
	filters := listFilters{{}}
	if column != nil {
		if filters = column.filtersOf(ctx, s.db.Cache, &l); len(filters) == 0 {
			return ctx.Err()
		}
	}
	for _, label := range source.Truncate(s.req.UsedLabels, maxDictionaries) { // list.get goes through all of them.
		if d := s.db.Cache.dictionary(&l, label); d != nil {
			l.dictionaries = append(l.dictionaries, d)
		}
	}

	selected, paces := s.selected, s.paces
	if filters[0].passesAll() && s.req.ShardKeys() == head.AllShards {
		// Growing step by step would leave several times as much garbage.
		selected, paces = slices.Grow(selected, l.order.Len()), slices.Grow(paces, len(l.inHead))
	}
	isWholeBlock := b != nil && s.req.Start <= b.times.Min && b.times.Max <= s.req.End
	for position, index := range l.order.InShards(&s.req) {
		if position%batchSize == 0 && ctx.Err() != nil {
			return ctx.Err()
		}
		if !filters.passes(&l, index) {
			continue
		}
		if b == nil {
			pace, inRange, err := s.view.Check(l.inHead[index])
			if err != nil {
				return err
			}
			if !inRange {
				continue
			}
			paces = append(paces, pace)
		} else if !isWholeBlock && len(clip(l.inBlock[index].chunks, s.req.Start, s.req.End)) == 0 {
			continue
		}
		selected = append(selected, position)
	}

	if n := len(s.lists); n > 0 {
		l.firstRow = s.lists[n-1].firstRow + uint32(s.lists[n-1].order.Len())
	}
	run := source.Run{Order: l.order, Selected: selected[len(s.selected):], FirstRow: l.firstRow}
	s.lists, s.runs = append(s.lists, l), append(s.runs, run)
	s.homes = append(s.homes, home{block: b, paces: paces[len(s.paces):]})
	s.selected, s.paces = selected, paces
	if column == nil { // The search has reserved the memory.
		return nil
	}
	return s.reserve(len(run.Selected) * columnSeriesBytes)
}

// The approximate memory that a query holds for each series of the head, a block or a column, apart from its chunks.
const (
	headSeriesBytes   = 192
	blockSeriesBytes  = 384
	columnSeriesBytes = 96
	// usualLabelBytes is the text up to which a series of a block is assumed to share its labels with other metrics.
	usualLabelBytes = 512
)

func (s *selection) reserve(bytes int) error {
	if err := s.budget.Reserve(int64(bytes)); err != nil {
		return err
	}
	s.reserved += int64(bytes)
	return nil
}

// values returns the sorted values of a label.
func (s *selection) values(label string) (values []string) {
	for _, ref := range s.Refs {
		if value := s.lists.Name(ref.Row).Get(label); value != "" {
			values = append(values, value)
		}
	}
	return source.Union(values)
}
