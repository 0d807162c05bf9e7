package local

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"sync"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunks"

	"github.com/varvedb/varve/blocks/stored"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/dedup"
	"github.com/varvedb/varve/pkg/replicas"
	"github.com/varvedb/varve/pkg/series"
)

// selection collects the series of one Select call from all parts.
type selection struct {
	*Querier
	hints storage.SelectHints

	series []selectedSeries
	byName map[seriesKey]int32 // Index into series. Nil if there is a single part.
	pieces []piece

	// Buffers for reading the index.
	builder    labels.ScratchBuilder
	hasSymbols bool // The builder has a symbol table, which is expensive to allocate.
	metas      []chunks.Meta
	encoded    []byte
}

type seriesKey struct {
	metric string
	labels stored.SetKey
}

// selectedSeries is the stored.Loader of its own Series.
type selectedSeries struct {
	stored.Series
	sel         *selection
	first, last int32 // Indexes into sel.pieces.
}

// piece holds the chunks that one part has for a series.
type piece struct {
	part   *part
	ref    storage.SeriesRef
	chunks []chunkMeta // Nil for the head, which is asked when the series is loaded.
	memo   *memo
	series storage.ChunkSeries // Replaces the fields above if the part has no index.
	next   int32               // The series' next piece, or 0.
}

// batchSize is the number of series between checks for cancellation.
const batchSize = 1024

func (s *selection) run(ctx context.Context, sorted bool, matchers []*labels.Matcher) (storage.SeriesSet, error) {
	found, fits, err := s.find(ctx, matchers)
	if err != nil {
		return nil, err
	}
	if !fits {
		return streamedSet{s.ChunkQuerier.Select(ctx, sorted, &s.hints, slices.Clone(matchers)...), s}, nil
	}
	for i, p := range s.parts {
		if p.index == nil {
			err = s.addSet(ctx, p.Select(ctx, false, &s.hints, slices.Clone(matchers)...))
		} else {
			err = s.addCandidates(ctx, p, found[i])
		}
		if err != nil {
			return nil, err
		}
	}
	list := make([]*stored.Series, len(s.series))
	for i := range s.series {
		s.series[i].Loader, list[i] = &s.series[i], &s.series[i].Series
	}
	s.byName = nil
	if sorted {
		slices.SortFunc(list, func(a, b *stored.Series) int { return a.Compare(b.Name) })
	}
	if s.hints.Limit > 0 {
		list = list[:min(len(list), s.hints.Limit)]
	}
	return &stored.List[*stored.Series]{Series: list}, nil
}

// candidates lists series of a part, of which those that satisfy filters are selected.
type candidates struct {
	refs    []storage.SeriesRef
	filters []*labels.Matcher
}

// selectedBytes approximates the memory that a selection takes for each series of each part.
const selectedBytes = 144

// find returns the candidates in each part that has an index. It gives up if they are too many for the cache, the
// query's memory budget or its limit, in which case streaming them takes less memory or less time.
func (s *selection) find(ctx context.Context, matchers []*labels.Matcher) (found []candidates, fits bool, err error) {
	maxTotal, total, largest := s.cache.maxEntries(), 0, 0
	if s.hints.Limit > 0 {
		maxTotal = min(maxTotal, min(maxTotal, s.hints.Limit)*len(s.parts))
	}
	found = make([]candidates, len(s.parts))
	for i, p := range s.parts {
		if p.index == nil {
			if s.hints.Limit > 0 && p.ChunkQuerier != storage.NoopChunkedQuerier() {
				return nil, false, nil
			}
			continue
		}
		if found[i], fits, err = findCandidates(ctx, p.index, matchers, maxTotal-total); !fits {
			return nil, false, err
		}
		total, largest = total+len(found[i].refs), max(largest, len(found[i].refs))
	}
	if budget.FromContext(ctx).Reserve(int64(total)*selectedBytes) != nil {
		return nil, false, nil //nolint:nilerr // The caller streams the series instead.
	}
	expected := min(total, 2*largest)
	s.series, s.pieces = make([]selectedSeries, 0, expected), make([]piece, 0, total)
	if len(s.parts) > 1 {
		s.byName = make(map[seriesKey]int32, expected)
	}
	return found, true, nil
}

// maxFiltered is the number of series up to which checking their labels is preferred to scanning the index.
const maxFiltered = 256

// findCandidates returns at most limit candidates, or false. For a matcher such as pod!="" or pod=~"a.*", the index
// visits every value of the label, however few series the other matchers leave. Such matchers become filters instead.
func findCandidates(
	ctx context.Context, r tsdb.IndexReader, matchers []*labels.Matcher, limit int,
) (c candidates, ok bool, err error) {
	var lookups []*labels.Matcher
	for _, m := range matchers {
		if (m.Type == labels.MatchEqual || m.Type == labels.MatchRegexp && len(m.SetMatches()) > 0) && !m.Matches("") {
			lookups = append(lookups, m)
		} else {
			c.filters = append(c.filters, m)
		}
	}
	if len(lookups) > 0 && len(c.filters) > 0 {
		if c.refs, ok, err = expandPostings(ctx, r, lookups, min(limit, maxFiltered)); ok || err != nil {
			return c, ok, err
		}
	}
	c.filters = nil
	c.refs, ok, err = expandPostings(ctx, r, slices.Clone(matchers), limit)
	return c, ok, err
}

// expandPostings returns the matching series, or false if there are more than limit. It may reorder matchers.
func expandPostings(
	ctx context.Context, r tsdb.IndexReader, matchers []*labels.Matcher, limit int,
) (refs []storage.SeriesRef, ok bool, err error) {
	postings, err := tsdb.PostingsForMatchers(ctx, r, matchers...)
	if err != nil {
		return nil, false, err
	}
	for postings.Next() {
		if len(refs) == limit {
			return nil, false, nil
		}
		refs = append(refs, postings.At())
	}
	return refs, postings.Err() == nil, postings.Err()
}

// addCandidates adds the selected series of a part, except those without chunks in the time range.
func (s *selection) addCandidates(ctx context.Context, p *part, c candidates) error {
	entries := make([]entry, 0, min(len(c.refs), batchSize))
	for batch := range slices.Chunk(c.refs, batchSize) {
		if err := ctx.Err(); err != nil {
			return err
		}
		entries = s.cache.lookup(entries[:0], p.owner, batch)
		for i, e := range entries {
			e, inRange, err := s.resolve(p, batch[i], e)
			if errors.Is(err, storage.ErrNotFound) {
				continue // The series has left the head.
			} else if err != nil {
				return fmt.Errorf("get series %d: %w", batch[i], err)
			}
			rejects := func(m *labels.Matcher) bool { return !m.Matches(e.name.Get(m.Name)) }
			if inRange && !slices.ContainsFunc(c.filters, rejects) {
				s.add(e.name, piece{part: p, ref: batch[i], chunks: e.chunks, memo: e.memo})
			}
		}
	}
	return nil
}

// resolve returns the entry of a series, limited to the time range, and whether it has chunks there. e is what the
// cache has. Looking up a series in the head takes several CPU cache misses, so a known sample in the range settles it.
func (s *selection) resolve(p *part, ref storage.SeriesRef, e entry) (_ entry, inRange bool, err error) {
	cached := e.name.Set != nil
	if cached && p.isHead {
		if t := e.memo.sampleTime.Load(); t != math.MinInt64 && max(p.mint, s.hints.Start) <= t &&
			t <= min(p.maxt, s.hints.End) {
			return e, true, nil
		}
	}
	if !cached && !p.isHead && !s.hasSymbols {
		s.builder, s.hasSymbols = labels.NewScratchBuilder(32), true
	}
	if !cached || p.isHead {
		if err := p.index.Series(ref, &s.builder, &s.metas); err != nil || len(s.metas) == 0 {
			return e, false, err
		}
	}
	if !cached {
		for i := 0; !p.isHead && i < len(s.metas); i++ {
			m := s.metas[i]
			e.chunks = append(slices.Grow(e.chunks, len(s.metas)-i), chunkMeta{uint64(m.Ref), m.MinTime, m.MaxTime})
		}
		s.encoded = series.AppendLabels(s.encoded[:0], s.builder.Labels())
		e = s.cache.add(p.owner, ref, s.encoded, e.chunks)
	}
	if p.isHead {
		return e, slices.ContainsFunc(s.metas, s.overlaps), nil
	}
	e.chunks = s.clip(e.chunks)
	return e, len(e.chunks) > 0, nil
}

func (s *selection) overlaps(m chunks.Meta) bool {
	return m.MaxTime >= s.hints.Start && m.MinTime <= s.hints.End
}

// clip returns those of the time-ordered chunks that overlap the time range.
func (s *selection) clip(metas []chunkMeta) []chunkMeta {
	for len(metas) > 0 && metas[0].maxt < s.hints.Start {
		metas = metas[1:]
	}
	for len(metas) > 0 && metas[len(metas)-1].mint > s.hints.End {
		metas = metas[:len(metas)-1]
	}
	return metas
}

// addSet adds the series that TSDB's querier has selected from a part.
func (s *selection) addSet(ctx context.Context, set storage.ChunkSeriesSet) error {
	for ctx.Err() == nil && set.Next() {
		s.add(s.nameOf(set.At()), piece{series: set.At()})
	}
	return errors.Join(set.Err(), ctx.Err())
}

func (s *selection) nameOf(cs storage.ChunkSeries) stored.Name {
	s.encoded = series.AppendLabels(s.encoded[:0], cs.Labels())
	return stored.ParseName(slices.Clone(s.encoded))
}

func (s *selection) add(name stored.Name, p piece) {
	at := int32(len(s.pieces))
	s.pieces = append(s.pieces, p)
	if s.byName != nil {
		key := seriesKey{name.Metric, name.Set.Key()}
		if i, ok := s.byName[key]; ok {
			s.pieces[s.series[i].last].next, s.series[i].last = at, at
			return
		}
		s.byName[key] = int32(len(s.series))
	}
	s.series = append(s.series, selectedSeries{Series: stored.Series{Name: name}, sel: s, first: at, last: at})
}

// pieces yields the series' pieces in the order of their parts.
func (s *selectedSeries) pieces(yield func(*piece) bool) {
	for i := s.first; yield(&s.sel.pieces[i]) && i != s.last; {
		i = s.sel.pieces[i].next
	}
}

// Load implements stored.Loader.
func (s *selectedSeries) Load(since int64) (_ *replicas.Series, err error) {
	n := 0
	for p := range s.pieces {
		if n += len(p.chunks); p.chunks == nil {
			n += 3 // The usual number in the head.
		}
	}
	metas := make([]chunks.Meta, 0, n)
	for p := range s.pieces {
		if metas, err = s.sel.appendChunks(metas, p, since); err != nil {
			return nil, err
		}
	}
	return s.sel.merge(metas), nil
}

// Pace implements stored.Pacer.
func (s *selectedSeries) Pace(lastWindow int64) dedup.Pace {
	pace := dedup.EmptyPace()
	for p := range s.pieces {
		if pace = pace.Join(s.sel.pace(p, lastWindow)); pace.Step == 0 {
			break
		}
	}
	return pace
}

// pace returns the pace of a piece, and reads its chunks only if no earlier query has measured the same hours.
func (s *selection) pace(p *piece, lastWindow int64) dedup.Pace {
	m := p.memo
	if m == nil {
		return dedup.Pace{}
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	from := max(s.hints.Start, p.part.mint)
	if m.paceFrom <= from && m.paceTo >= min(lastWindow, p.part.maxt) {
		return m.pace.Since(from)
	}
	metas, err := s.appendChunks(nil, p, from)
	if err != nil {
		return dedup.Pace{} // Load reports it.
	}
	m.pace, m.paceFrom, m.paceTo = dedup.MeasurePace(s.merge(metas), lastWindow), from, lastWindow
	if p.part.isHead && m.pace.Step > 0 {
		m.paceTo = min(lastWindow, m.pace.Last) // Later hours may yet get samples.
	}
	return m.pace
}

func (s *selection) merge(metas []chunks.Meta) *replicas.Series {
	return replicas.Merge(labels.EmptyLabels(), [][]chunks.Meta{metas}, s.hints.Start, s.hints.End)
}

func (s *selection) appendChunks(dst []chunks.Meta, p *piece, since int64) (_ []chunks.Meta, err error) {
	if p.series != nil {
		metas, err := storage.ExpandChunks(p.series.Iterator(nil))
		return append(dst, metas...), err
	}
	if p.part.isHead {
		return s.appendHeadChunks(dst, p, since)
	}
	for _, c := range p.chunks {
		if c.maxt < since {
			continue
		}
		m := c.meta()
		if m.Chunk, _, err = p.part.chunks.ChunkOrIterable(m); err != nil {
			return nil, fmt.Errorf("read chunk %d of local block %s: %w", c.ref, p.part.id, err)
		}
		dst = append(dst, m)
	}
	return dst, nil
}

// headLookup holds the buffers for looking up a series in the head.
type headLookup struct {
	builder labels.ScratchBuilder
	metas   []chunks.Meta
}

var headLookups = sync.Pool{New: func() any { return &headLookup{} }}

func (s *selection) appendHeadChunks(dst []chunks.Meta, p *piece, since int64) ([]chunks.Meta, error) {
	index, err := p.part.reader.Index() // The part's own is not safe for concurrent use.
	if err != nil {
		return nil, err
	}
	defer index.Close()
	lookup := headLookups.Get().(*headLookup)
	defer headLookups.Put(lookup)
	if err := index.Series(p.ref, &lookup.builder, &lookup.metas); errors.Is(err, storage.ErrNotFound) {
		return dst, nil // It has left the head, which it can do only if it has no samples that the querier may read.
	} else if err != nil {
		return nil, fmt.Errorf("get series %d: %w", p.ref, err)
	}
	cached, start, numClosed, missed := p.memo.closedChunks(), len(dst), 0, false
	for _, m := range lookup.metas {
		if !s.overlaps(m) || m.MaxTime < since {
			continue
		}
		isOpen := m.MaxTime == math.MaxInt64
		for !isOpen && len(cached) > 0 && cached[0].MinTime < m.MinTime {
			cached = cached[1:]
		}
		if !isOpen && len(cached) > 0 && cached[0].Ref == m.Ref {
			m = cached[0]
		} else { // An open chunk is still being appended to, so it must be copied.
			m.Chunk, _, m.MaxTime, err = p.part.chunks.(tsdb.ChunkReaderWithCopy).ChunkOrIterableWithCopy(m)
			if missed = missed || !isOpen; err != nil {
				return nil, fmt.Errorf("read chunk %d of the head: %w", m.Ref, err)
			}
		}
		if dst = append(dst, m); !isOpen {
			numClosed++
		}
	}
	if len(dst) > start {
		t := dst[len(dst)-1].MaxTime
		if t > s.hints.End {
			t = dst[len(dst)-1].MinTime
		}
		p.memo.sampleTime.Store(t)
	}
	if missed {
		err = s.cache.setClosed(p.part.owner, p.memo, dst[start:][:numClosed])
	}
	return dst, err
}

// streamedSet adapts the series of TSDB's querier one by one.
type streamedSet struct {
	storage.ChunkSeriesSet
	sel *selection
}

func (s streamedSet) At() storage.Series {
	cs := s.ChunkSeriesSet.At()
	return &stored.Series{Name: s.sel.nameOf(cs), Loader: streamedSeries{cs, s.sel}}
}

type streamedSeries struct {
	storage.ChunkSeries
	sel *selection
}

func (s streamedSeries) Load(int64) (*replicas.Series, error) {
	metas, err := storage.ExpandChunks(s.Iterator(nil))
	if err != nil {
		return nil, err
	}
	return s.sel.merge(metas), nil
}
