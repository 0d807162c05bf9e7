package local

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"math"
	"math/bits"
	"slices"
	"sync"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunks"
	"github.com/prometheus/prometheus/tsdb/index"

	"github.com/varvedb/varve/blocks/dedup"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/replicas"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/series"
)

// selection collects the series of one request from all parts. It implements source.Loader.
type selection struct {
	*Snapshot
	budget   *budget.Budget
	reserved int64 // Bytes.

	names     []source.Name
	chains    []chain             // Parallel to names.
	byName    map[seriesKey]int32 // Index into names. Nil if there is a single part.
	pieces    []piece
	limit     int // On names; zero means none.
	truncated bool

	// Buffers for reading the index.
	builder labels.ScratchBuilder
	symbols *labels.SymbolTable // Nil until a block needs it, because it is expensive to allocate.
	metas   []chunks.Meta
	encoded []byte
}

type seriesKey struct {
	metric string
	labels source.SetKey
}

// chain holds the indexes of the first and the last piece of a series.
type chain struct{ first, last int32 }

// piece holds the chunks that one part has for a series.
type piece struct {
	part   *part
	ref    storage.SeriesRef
	series *cachedSeries
	next   int32 // The series' next piece, or 0.
}

// batchSize is the number of series between checks for cancellation.
const batchSize = 1024

// find selects up to limit series, or all if it is zero.
func (s *selection) find(ctx context.Context, limit int) error {
	s.limit = limit
	for _, p := range s.parts {
		for _, matchers := range s.req.Selectors {
			if err := s.addPart(ctx, p, matchers); err != nil || s.truncated {
				return err
			}
		}
	}
	s.byName = nil
	return nil
}

func (s *selection) addPart(ctx context.Context, p *part, matchers []*labels.Matcher) error {
	found, err := findCandidates(ctx, p.index, matchers)
	if err != nil {
		return err
	}
	return s.addCandidates(ctx, p, found)
}

// selectedBytes approximates the memory that a query holds for each series of each part, apart from its chunks.
const selectedBytes = 384

// reserve charges n more pieces to the budget.
func (s *selection) reserve(n int) error {
	bytes := int64(n) * selectedBytes
	if err := s.budget.Reserve(bytes); err != nil {
		return err
	}
	s.reserved += bytes
	return nil
}

func (s *selection) release() { s.budget.Release(s.reserved) }

// grow makes room for n more pieces, most of which are expected to belong to series of the earlier parts.
func (s *selection) grow(n int) {
	s.pieces = slices.Grow(s.pieces, n)
	n = max(0, n-len(s.names))
	s.names, s.chains = slices.Grow(s.names, n), slices.Grow(s.chains, n)
	if s.byName == nil && len(s.parts) > 1 {
		s.byName = make(map[seriesKey]int32, n)
	}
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

// candidates lists series of a part, of which those that satisfy filters are selected.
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
		if refs := take(nil, c.postings, maxFiltered+1); len(refs) <= maxFiltered && c.postings.Err() == nil {
			return candidates{index.NewListPostings(refs), c.filters}, nil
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
	return tsdb.PostingsForMatchers(ctx, r, slices.Clone(matchers)...) // It reorders them.
}

func matchingRefs(ctx context.Context, r tsdb.IndexReader, matchers []*labels.Matcher) ([]storage.SeriesRef, error) {
	postings, err := matchingPostings(ctx, r, matchers)
	if err != nil {
		return nil, err
	}
	return index.ExpandPostings(postings)
}

// take appends series until refs has n. If they are fewer, the postings have ended or failed.
func take(refs []storage.SeriesRef, p index.Postings, n int) []storage.SeriesRef {
	for len(refs) < n && p.Next() {
		refs = append(refs, p.At())
	}
	return refs
}

var refBuffers = sync.Pool{New: func() any { return new([]storage.SeriesRef) }}

// addCandidates adds the selected series of a part, except those without chunks in the time range.
func (s *selection) addCandidates(ctx context.Context, p *part, c candidates) error {
	n := math.MaxInt // Knowing the number of series saves growing the selection.
	if s.limit > 0 {
		n = batchSize
	}
	buf := refBuffers.Get().(*[]storage.SeriesRef)
	defer refBuffers.Put(buf)
	for {
		refs := take((*buf)[:0], c.postings, n)
		*buf = refs
		if err := s.addRefs(ctx, p, refs, c.filters); err != nil || s.truncated {
			return err
		}
		if len(refs) < n {
			return c.postings.Err()
		}
	}
}

func (s *selection) addRefs(ctx context.Context, p *part, refs []storage.SeriesRef, filters []*labels.Matcher) error {
	shardKeys := s.req.ShardKeys()
	s.grow(len(source.Truncate(refs, s.limit)) * bits.OnesCount64(shardKeys) / encoding.MaxShards)
	entries := make([]entry, 0, min(len(refs), batchSize))
	for batch := range slices.Chunk(refs, batchSize) {
		if s.truncated || ctx.Err() != nil {
			return ctx.Err()
		}
		before := len(s.pieces)
		entries = s.cache.lookup(entries[:0], p.owner, batch)
		for i := 0; i < len(batch) && !s.truncated; i++ {
			err := s.addCandidate(p, batch[i], entries[i], shardKeys, filters)
			if err != nil && !errors.Is(err, storage.ErrNotFound) { // Unless the series has left the head.
				return fmt.Errorf("get series %d: %w", batch[i], err)
			}
		}
		if err := s.reserve(len(s.pieces) - before); err != nil {
			return err
		}
	}
	return nil
}

// addCandidate adds a series if it is selected. e is what the cache has.
func (s *selection) addCandidate(
	p *part, ref storage.SeriesRef, e entry, shardKeys uint64, filters []*labels.Matcher,
) (err error) {
	if e.cachedSeries == nil {
		if e, err = s.decode(p, ref); e.cachedSeries == nil {
			return err
		}
	}
	rejects := func(m *labels.Matcher) bool { return !m.Matches(e.name.Get(m.Name)) }
	if shardKeys&(1<<e.shardKey) == 0 || slices.ContainsFunc(filters, rejects) {
		return nil
	}
	found := piece{part: p, ref: ref, series: e.cachedSeries}
	inRange := len(s.clip(e.chunks)) > 0
	if p.isHead {
		inRange, err = s.inHeadRange(&found)
	}
	if inRange {
		s.add(e.name, found)
	}
	return err
}

// decode reads the entry of a series from the index and caches it. It is zero if the part has no chunks to offer.
func (s *selection) decode(p *part, ref storage.SeriesRef) (entry, error) {
	if !p.isHead && s.symbols == nil {
		s.symbols = labels.NewSymbolTable()
	}
	if err := p.index.Series(ref, &s.builder, &s.metas); err != nil || len(s.metas) == 0 {
		return entry{}, err
	}
	var metas []chunkMeta
	for i := 0; !p.isHead && i < len(s.metas); i++ {
		m := s.metas[i]
		metas = append(slices.Grow(metas, len(s.metas)-i), chunkMeta{uint64(m.Ref), m.MinTime, m.MaxTime})
	}
	s.builder.SetSymbolTable(s.symbols) // A block has set its own, which would retain the labels until it is deleted.
	s.encoded = series.AppendLabels(s.encoded[:0], s.builder.Labels())
	return s.cache.add(p.owner, ref, s.encoded, metas), nil
}

// inHeadRange reports whether a series of the head has chunks in the time range. Looking it up takes several CPU cache
// misses, so a known sample in the range settles it.
func (s *selection) inHeadRange(p *piece) (bool, error) {
	t := p.series.sampleTime.Load()
	if t != math.MinInt64 && max(p.part.mint, s.req.Start) <= t && t <= min(p.part.maxt, s.req.End) {
		return true, nil
	}
	if err := p.part.index.Series(p.ref, &s.builder, &s.metas); err != nil {
		return false, err
	}
	return slices.ContainsFunc(s.metas, s.overlaps), nil
}

func (s *selection) overlaps(m chunks.Meta) bool {
	return m.MaxTime >= s.req.Start && m.MinTime <= s.req.End
}

// clip returns those of the time-ordered chunks that overlap the time range.
func (s *selection) clip(metas []chunkMeta) []chunkMeta {
	for len(metas) > 0 && metas[0].maxt < s.req.Start {
		metas = metas[1:]
	}
	for len(metas) > 0 && metas[len(metas)-1].mint > s.req.End {
		metas = metas[:len(metas)-1]
	}
	return metas
}

// add appends a piece to the chain of its series.
func (s *selection) add(name source.Name, p piece) {
	at, key := int32(len(s.pieces)), seriesKey{name.Metric, name.Set.Key()}
	if i, ok := s.byName[key]; ok {
		s.pieces = append(s.pieces, p)
		s.pieces[s.chains[i].last].next = at
		s.chains[i].last = at
		return
	}
	if s.limit > 0 && len(s.names) == s.limit {
		s.truncated = true
		return
	}
	if s.byName != nil {
		s.byName[key] = int32(len(s.names))
	}
	s.pieces = append(s.pieces, p)
	s.names = append(s.names, name)
	s.chains = append(s.chains, chain{at, at})
}

// piecesOf yields the pieces of a series in the order of their parts.
func (s *selection) piecesOf(ref source.Ref) iter.Seq[*piece] {
	return func(yield func(*piece) bool) {
		c := s.chains[ref.Row]
		for i := c.first; yield(&s.pieces[i]) && i != c.last; {
			i = s.pieces[i].next
		}
	}
}

// AppendChunks implements source.Loader.
func (s *selection) AppendChunks(dst []replicas.Chunk, ref source.Ref, since int64) (_ []replicas.Chunk, err error) {
	start := len(dst)
	for p := range s.piecesOf(ref) {
		if dst, err = s.appendPiece(dst, p, since); err != nil {
			return nil, err
		}
	}
	for i := start + 1; i < len(dst); i++ {
		if dst[i].MinTime <= dst[i-1].MaxTime { // Out-of-order samples, or a block that is still in the head too.
			union := replicas.Chunk{Samples: s.merge(slices.Clone(dst[start:])), Weight: 1}
			union.MinTime, union.MaxTime = s.req.Start, s.req.End
			return append(dst[:start], union), nil
		}
	}
	return dst, nil
}

// Pace implements source.Loader.
func (s *selection) Pace(ref source.Ref, lastWindow int64) dedup.Pace {
	pace := dedup.EmptyPace()
	for p := range s.piecesOf(ref) {
		if pace = pace.Join(s.pace(p, lastWindow)); pace.Step == 0 {
			break
		}
	}
	return pace
}

// pace returns the pace of a piece, and reads its chunks only if no earlier query has measured the same hours.
func (s *selection) pace(p *piece, lastWindow int64) dedup.Pace {
	m := &p.series.memo
	if p.part.late != nil { // Late samples can change the first ones of an hour.
		return dedup.Pace{}
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	from := max(s.req.Start, p.part.mint)
	if m.paceFrom <= from && m.paceTo >= min(lastWindow, p.part.maxt) {
		return m.pace.Since(from)
	}
	loaded, err := s.appendPiece(nil, p, from)
	if err != nil {
		return dedup.Pace{} // AppendChunks reports it.
	}
	m.pace = dedup.MeasurePace(s.merge(loaded), lastWindow)
	m.paceFrom, m.paceTo = from, lastWindow
	if p.part.isHead && m.pace.Step > 0 {
		m.paceTo = min(lastWindow, m.pace.Last) // Later hours may yet get samples.
	}
	return m.pace
}

func (s *selection) merge(loaded []replicas.Chunk) *replicas.Series {
	return replicas.Merge(loaded, s.req.Start, s.req.End)
}

func (s *selection) appendPiece(dst []replicas.Chunk, p *piece, since int64) (_ []replicas.Chunk, err error) {
	if p.part.isHead {
		return s.appendHeadChunks(dst, p, since)
	}
	for _, c := range s.clip(p.series.chunks) {
		if c.maxt < since {
			continue
		}
		m := c.meta()
		if m.Chunk, _, err = p.part.chunks.ChunkOrIterable(m); err != nil {
			return nil, fmt.Errorf("read chunk %d of local block %s: %w", c.ref, p.part.id, err)
		}
		dst = append(dst, replicas.FromMeta(m))
	}
	return dst, nil
}

// headLookup holds the buffers for looking up a series in the head.
type headLookup struct {
	part    *part
	index   tsdb.IndexReader // Of part, whose own is not safe for concurrent use. That of a head need not be closed.
	builder labels.ScratchBuilder
	metas   []chunks.Meta
}

var headLookups = sync.Pool{New: func() any { return &headLookup{} }}

func (s *selection) appendHeadChunks(dst []replicas.Chunk, p *piece, since int64) ([]replicas.Chunk, error) {
	lookup := headLookups.Get().(*headLookup)
	defer headLookups.Put(lookup)
	if lookup.part != p.part {
		index, err := p.part.openIndex()
		if err != nil {
			return nil, err
		}
		lookup.part, lookup.index = p.part, index
	}
	if err := lookup.index.Series(p.ref, &lookup.builder, &lookup.metas); errors.Is(err, storage.ErrNotFound) {
		return dst, nil // It has left the head, which it can do only if it has no samples that the querier may read.
	} else if err != nil {
		return nil, fmt.Errorf("get series %d: %w", p.ref, err)
	}
	metas := slices.DeleteFunc(lookup.metas, func(m chunks.Meta) bool { return !s.overlaps(m) || m.MaxTime < since })
	defer clear(metas) // The pool must not keep chunks alive.
	if len(metas) == 0 {
		return dst, nil
	}
	if p.part.late != nil {
		return p.part.late.appendChunks(dst, metas)
	}
	if err := s.loadHeadChunks(p, metas); err != nil {
		return nil, err
	}
	last := metas[len(metas)-1]
	if last.MaxTime <= s.req.End {
		p.series.sampleTime.Store(last.MaxTime)
	} else {
		p.series.sampleTime.Store(last.MinTime)
	}
	for _, m := range metas {
		dst = append(dst, replicas.FromMeta(m))
	}
	return dst, nil
}

// loadHeadChunks sets the Chunk and the MaxTime of each of metas, and caches the closed ones.
func (s *selection) loadHeadChunks(p *piece, metas []chunks.Meta) (err error) {
	cached := p.series.closedChunks()
	numClosed, missed := 0, false
	for i := range metas {
		m := &metas[i]
		if m.MaxTime != math.MaxInt64 { // An open chunk is still being appended to, so it must be copied each time.
			numClosed++
			for len(cached) > 0 && cached[0].MinTime < m.MinTime {
				cached = cached[1:]
			}
			if len(cached) > 0 && cached[0].Ref == m.Ref {
				*m = cached[0]
				continue
			}
			missed = true
		}
		m.Chunk, _, m.MaxTime, err = p.part.chunks.(tsdb.ChunkReaderWithCopy).ChunkOrIterableWithCopy(*m)
		if err != nil {
			return fmt.Errorf("read chunk %d of the head: %w", m.Ref, err)
		}
	}
	if missed {
		return s.cache.setClosed(&p.series.memo, metas[:numClosed])
	}
	return nil
}
