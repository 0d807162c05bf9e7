package local

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"math/bits"
	"slices"
	"sync"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/chunks"
	"github.com/prometheus/prometheus/tsdb/index"

	"github.com/varvedb/varve/blocks/dedup"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/replicas"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/ingester/head"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/series"
)

// selection collects the series of one request from the head and the blocks. It implements source.Loader,
// source.Pacer and source.Checksummer.
//
// Each selected series has a row, which is its index in names. What one block has of a series is a piece. The pieces of
// all series share one slice, in which the pieces of each series are linked into a chain.
type selection struct {
	db       DB
	req      source.Request
	budget   *budget.Budget
	reserved int64 // Bytes.

	view   *head.View
	blocks []*blockReader  // In time order.
	served series.BlockSet // All local blocks, apart from skipped ones.

	// These are indexed by row. The series from the head come first.
	names  []source.Name
	inHead []headSeries
	chains []chain // Nil if no block is open.

	// byName holds the row of each series, and identifier makes its keys. Both are nil if all series come from one place.
	byName     map[source.NameKey]int32
	identifier *source.Identifier

	pieces    []piece // The first is unused, so that index 0 can end a chain.
	limit     int     // The maximum number of series, or 0 for no limit.
	truncated bool

	// See bound.go.
	charged int64
	quota   *source.Quota // Nil unless the scan is thinned.
	thinned bool          // Series have been left out.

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

type headSeries struct {
	*head.Series
	// pace describes the evenly spaced samples at the end of the series, for HA deduplication. It is saved before the
	// blocks are listed, because a later cut changes Series.Pace, but not the view.
	pace dedup.Tail
}

// chain holds the indexes of the first and the last piece of a series, or zeros.
type chain struct{ first, last int32 }

// piece holds the chunks that one block has for a series.
type piece struct {
	block  *blockReader
	series *cachedSeries
	next   int32 // The series' next piece, or 0.
}

// batchSize is the number of series between checks of the budget and for cancellation.
const batchSize = 1024

// newSelection returns an empty selection, which the caller must close.
func (db DB) newSelection(ctx context.Context, req source.Request) *selection {
	s := &selection{db: db, req: req, budget: budget.FromContext(ctx)}
	s.inHead = *headSeriesBuffers.Get().(*[]headSeries)
	s.view = db.Head.View(head.Range{Min: req.Start, Max: req.End})
	return s
}

func (s *selection) close() {
	for _, b := range s.blocks {
		b.close()
	}
	s.view.Close()
	clear(s.inHead)
	headSeriesBuffers.Put(new(s.inHead[:0]))
	s.inHead = nil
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

var headSeriesBuffers = sync.Pool{New: func() any { return new([]headSeries) }}

func (s *selection) findInHead(ctx context.Context) error {
	var overBudget error
	add := func(series *head.Series) bool {
		if s.limit > 0 && len(s.inHead) == s.limit {
			s.truncated = true
			return false
		}
		s.inHead = append(s.inHead, headSeries{Series: series, pace: series.Pace()})
		overBudget = s.charge(series.Name())
		if len(s.inHead)%batchSize == 0 && overBudget == nil {
			overBudget = s.reserve(batchSize * headSeriesBytes)
		}
		return overBudget == nil
	}
	if err := cmp.Or(s.selectInHead(ctx, add), overBudget); err != nil {
		return err
	}
	inLastBatch := len(s.inHead) % batchSize
	if err := s.reserve(inLastBatch * headSeriesBytes); err != nil {
		return err
	}
	s.names = make([]source.Name, len(s.inHead))
	for row, series := range s.inHead {
		s.names[row] = series.Name()
	}
	return nil
}

// selectInHead calls add for the selected series of the head, until it returns false.
func (s *selection) selectInHead(ctx context.Context, add func(*head.Series) bool) error {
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
		if err := s.view.Select(ctx, matchers, s.req.ShardKeys(), addAndNote); err != nil || !wantsMore {
			return err
		}
	}
	return nil
}

func (s *selection) findInBlocks(ctx context.Context) error {
	if len(s.blocks) == 0 {
		return nil
	}
	s.pieces = make([]piece, 1)
	s.chains = make([]chain, len(s.names))
	if len(s.names) > 0 || len(s.blocks) > 1 {
		s.byName = make(map[source.NameKey]int32, len(s.names))
		s.identifier = source.NewIdentifier(s.req.Identity, "")
		defer func() { s.byName, s.identifier = nil, nil }()
	}
	for row, name := range s.names {
		s.byName[s.identifier.NameKey(name)] = int32(row)
	}
	for _, b := range s.blocks {
		for _, matchers := range s.req.Selectors {
			if s.truncated {
				return nil
			}
			err := s.db.readBlock(b, func() error {
				found, err := findCandidates(ctx, b.index, matchers)
				if err != nil {
					return err
				}
				if found.postings, err = s.thinCandidates(ctx, b, found.postings); err != nil {
					return err
				}
				return s.addCandidates(ctx, b, found)
			})
			if err != nil {
				return err
			}
		}
	}
	return nil
}

// The approximate memory that a query holds for each series of the head or of a block, apart from its chunks.
const (
	headSeriesBytes  = 192
	blockSeriesBytes = 384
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

// grow makes room for n more pieces, most of which are expected to belong to series that are already selected.
func (s *selection) grow(n int) {
	s.pieces = slices.Grow(s.pieces, n)
	newRows := max(0, n-len(s.names))
	s.names = slices.Grow(s.names, newRows)
	s.chains = slices.Grow(s.chains, newRows)
}

// values returns the sorted values of a label.
func (s *selection) values(label string) (values []string) {
	for _, name := range s.names {
		if value := name.Get(label); value != "" {
			values = append(values, value)
		}
	}
	return source.Union(values)
}

// candidates lists series of a block, of which those that satisfy filters are selected.
type candidates struct {
	postings index.Postings
	filters  []*labels.Matcher
}

// maxFiltered is the number of series up to which checking their labels is preferred to scanning the index. It covers
// an HA pair's series of one node.
const maxFiltered = 4096

// findCandidates looks up matchers in an index. For a matcher such as pod!="" or pod=~"a.*", the index visits every
// value of the label, however few series the other matchers leave. Such matchers become filters instead.
func findCandidates(ctx context.Context, r tsdb.IndexReader, matchers []*labels.Matcher) (c candidates, err error) {
	var lookups []*labels.Matcher
	for _, m := range matchers {
		listsValues := m.Type == labels.MatchEqual || (m.Type == labels.MatchRegexp && len(m.SetMatches()) > 0)
		if listsValues && !m.Matches("") {
			lookups = append(lookups, m)
		} else {
			c.filters = append(c.filters, m)
		}
	}
	if len(lookups) > 0 && len(c.filters) > 0 {
		if c.postings, err = tsdb.PostingsForMatchers(ctx, r, lookups...); err != nil {
			return c, err
		}
		refs := take(nil, c.postings, maxFiltered+1)
		if len(refs) <= maxFiltered && c.postings.Err() == nil {
			return candidates{postings: index.NewListPostings(refs), filters: c.filters}, nil
		}
	}
	postings, err := matchingPostings(ctx, r, matchers)
	return candidates{postings: postings}, err
}

func matchingPostings(ctx context.Context, r tsdb.IndexReader, matchers []*labels.Matcher) (index.Postings, error) {
	if len(matchers) == 0 { // TSDB would select nothing.
		name, value := index.AllPostingsKey()
		return r.Postings(ctx, name, value)
	}
	return tsdb.PostingsForMatchers(ctx, r, slices.Clone(matchers)...) // TSDB reorders the matchers.
}

func matchingRefs(ctx context.Context, r tsdb.IndexReader, matchers []*labels.Matcher) ([]storage.SeriesRef, error) {
	postings, err := matchingPostings(ctx, r, matchers)
	if err != nil {
		return nil, err
	}
	return index.ExpandPostings(postings)
}

// take appends series until refs has n series. If refs ends up with fewer, the postings have ended or failed.
func take(refs []storage.SeriesRef, p index.Postings, n int) []storage.SeriesRef {
	for len(refs) < n && p.Next() {
		refs = append(refs, p.At())
	}
	return refs
}

var refBuffers = sync.Pool{New: func() any { return new([]storage.SeriesRef) }}

// addCandidates adds the selected series of a block, except those without chunks in the time range.
func (s *selection) addCandidates(ctx context.Context, b *blockReader, c candidates) error {
	// Without a limit, take all postings at once: knowing their number saves growing the selection repeatedly.
	n := math.MaxInt
	if s.limit > 0 {
		n = batchSize
	}
	buf := refBuffers.Get().(*[]storage.SeriesRef)
	defer refBuffers.Put(buf)
	for {
		refs := take((*buf)[:0], c.postings, n)
		*buf = refs
		if err := s.addRefs(ctx, b, refs, c.filters); err != nil || s.truncated {
			return err
		}
		if len(refs) < n {
			return c.postings.Err()
		}
	}
}

func (s *selection) addRefs(
	ctx context.Context, b *blockReader, refs []storage.SeriesRef, filters []*labels.Matcher,
) error {
	// shardKeys has a bit for each of the MaxShards keys, so the share of set bits estimates the share of selected
	// series.
	shardKeys := s.req.ShardKeys()
	numWanted := len(source.Truncate(refs, s.limit))
	expectedInShards := numWanted * bits.OnesCount64(shardKeys) / encoding.MaxShards
	s.grow(expectedInShards)

	entries := make([]entry, 0, min(len(refs), batchSize))
	for batch := range slices.Chunk(refs, batchSize) {
		if s.truncated || ctx.Err() != nil {
			return ctx.Err()
		}
		before := len(s.pieces)
		entries = s.db.Cache.lookup(entries[:0], b.owner, batch)
		for i := 0; i < len(batch) && !s.truncated; i++ {
			err := s.addCandidate(b, batch[i], entries[i], shardKeys, filters)
			if err != nil {
				return fmt.Errorf("get series %d: %w", batch[i], err)
			}
		}
		bytes := 0
		for _, p := range s.pieces[before:] { // They keep their labels in memory, even if the cache evicts them.
			bytes += blockSeriesBytes + max(0, p.series.name.Set.Key().Len()-usualLabelBytes)
		}
		if err := s.reserve(bytes); err != nil {
			return err
		}
	}
	return nil
}

// addCandidate adds a series if it is selected. e is what the cache has.
func (s *selection) addCandidate(
	b *blockReader, ref storage.SeriesRef, e entry, shardKeys uint64, filters []*labels.Matcher,
) (err error) {
	if e.cachedSeries == nil {
		e, err = s.decode(b, ref)
		if err != nil {
			return err
		}
		if e.cachedSeries == nil { // The series has no chunks.
			return nil
		}
	}
	rejects := func(m *labels.Matcher) bool { return !m.Matches(e.name.Get(m.Name)) }
	inShard := shardKeys&(1<<e.shardKey) != 0
	if !inShard || slices.ContainsFunc(filters, rejects) {
		return nil
	}
	if len(clip(e.chunks, s.req.Start, s.req.End)) == 0 {
		return nil
	}
	if s.quota != nil {
		if isAdmitted, err := s.admitFromBlock(b, e); !isAdmitted {
			return err
		}
	}
	known := len(s.names)
	s.add(e.name, piece{block: b, series: e.cachedSeries})
	if len(s.names) > known {
		return s.charge(e.name)
	}
	return nil
}

// decode reads the entry of a series from the index and caches it. The result is zero if the block has no chunks to
// offer.
func (s *selection) decode(b *blockReader, ref storage.SeriesRef) (entry, error) {
	metas, err := s.readChunkMetas(b, ref)
	if err != nil || len(metas) == 0 {
		return entry{}, err
	}
	if s.symbols == nil || s.text > textPerSymbolTable {
		s.symbols, s.text = labels.NewSymbolTable(), 0
	}
	// A block has given the builder its own symbol table, which would retain the labels until the block is deleted.
	s.builder.SetSymbolTable(s.symbols)
	s.encoded = series.AppendLabels(s.encoded[:0], s.builder.Labels())
	s.text += len(s.encoded)
	return s.db.Cache.add(b.owner, ref, s.encoded, slices.Clone(metas)), nil
}

// textPerSymbolTable bounds the labels that a selection holds on to by decoding them. A table keeps all its strings.
const textPerSymbolTable = 1 << 20

// readChunkMetas returns the chunks of a series, which are valid until the next call. Its labels are in s.builder.
func (s *selection) readChunkMetas(b *blockReader, ref storage.SeriesRef) ([]chunkMeta, error) {
	if err := b.index.Series(ref, &s.builder, &s.metas); err != nil {
		return nil, err
	}
	s.compact = s.compact[:0]
	for _, m := range s.metas {
		s.compact = append(s.compact, chunkMeta{ref: uint64(m.Ref), mint: m.MinTime, maxt: m.MaxTime})
	}
	return s.compact, nil
}

// clip returns those of the time-ordered chunks that overlap [mint, maxt].
func clip(metas []chunkMeta, mint, maxt int64) []chunkMeta {
	for len(metas) > 0 && metas[0].maxt < mint {
		metas = metas[1:]
	}
	for len(metas) > 0 && metas[len(metas)-1].mint > maxt {
		metas = metas[:len(metas)-1]
	}
	return metas
}

// add appends a piece to the chain of its series.
func (s *selection) add(name source.Name, added piece) {
	var key source.NameKey
	if s.byName != nil {
		key = s.identifier.NameKey(name)
	}
	row, selected := s.byName[key]
	if !selected {
		if s.limit > 0 && len(s.names) == s.limit {
			s.truncated = true
			return
		}
		row = int32(len(s.names))
		s.names = append(s.names, name)
		s.chains = append(s.chains, chain{})
		if s.byName != nil {
			s.byName[key] = row
		}
	}

	at := int32(len(s.pieces))
	s.pieces = append(s.pieces, added)
	c := &s.chains[row]
	if c.first == 0 {
		c.first = at
	} else {
		s.pieces[c.last].next = at
	}
	c.last = at
}
