package local

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/index"

	"github.com/varvedb/varve/pkg/series"
)

// searchBlock returns the selected series of a block, except those without chunks in the time range.
func (s *selection) searchBlock(ctx context.Context, b *blockReader) (found []*cachedSeries, _ error) {
	s.charged = 0
	for _, matchers := range s.req.Selectors {
		c, err := findCandidates(ctx, b.index, matchers)
		if err != nil {
			return nil, err
		}
		if c.postings, err = s.thinCandidates(ctx, b, c.postings); err != nil {
			return nil, err
		}
		if found, err = s.appendSelected(ctx, found, b, c); err != nil || s.truncated {
			return found, err
		}
	}
	return found, nil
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

// appendSelected appends those of the candidates that are selected.
func (s *selection) appendSelected(
	ctx context.Context, found []*cachedSeries, b *blockReader, c candidates,
) ([]*cachedSeries, error) {
	shardKeys := s.req.ShardKeys()
	var refs []storage.SeriesRef
	var entries []entry
	for isLast := false; !isLast && ctx.Err() == nil; isLast = len(refs) < batchSize {
		refs = take(refs[:0], c.postings, batchSize)
		entries = s.db.Cache.lookup(slices.Grow(entries[:0], len(refs)), b.owner, refs)
		bytes := 0
		for i, e := range entries {
			series, err := s.selectCandidate(b, refs[i], e, shardKeys, c.filters)
			if err != nil {
				return nil, fmt.Errorf("get series %d: %w", refs[i], err)
			}
			if series == nil {
				continue
			}
			if s.limit > 0 && len(found) == s.limit {
				s.truncated = true
				return found, s.reserve(bytes)
			}
			if err := s.charge(series.name); err != nil {
				return nil, err
			}
			found = append(found, series)
			// It keeps its labels in memory, even if the cache evicts them.
			bytes += blockSeriesBytes + max(0, series.name.Set.Key().Len()-usualLabelBytes)
		}
		if err := s.reserve(bytes); err != nil {
			return nil, err
		}
	}
	return found, cmp.Or(ctx.Err(), c.postings.Err())
}

// selectCandidate returns a series, or nil if it is not selected. e is what the cache has.
func (s *selection) selectCandidate(
	b *blockReader, ref storage.SeriesRef, e entry, shardKeys uint64, filters []*labels.Matcher,
) (*cachedSeries, error) {
	if e.cachedSeries == nil {
		metas, err := s.decode(b, ref)
		if err != nil || len(metas) == 0 {
			return nil, err
		}
		e = s.db.Cache.add(b.owner, ref, s.encoded, metas)
	}
	rejects := func(m *labels.Matcher) bool { return !m.Matches(e.name.Get(m.Name)) }
	inShard := shardKeys&(1<<e.shardKey) != 0
	if !inShard || slices.ContainsFunc(filters, rejects) || len(clip(e.chunks, s.req.Start, s.req.End)) == 0 {
		return nil, nil
	}
	if s.quota != nil {
		if isAdmitted, err := s.admitFromBlock(b, e); !isAdmitted {
			return nil, err
		}
	}
	return e.cachedSeries, nil
}

// decode reads the entry of a series from the index, and returns its chunks. Unless there are none, it leaves the
// labels in s.encoded.
func (s *selection) decode(b *blockReader, ref storage.SeriesRef) ([]chunkMeta, error) {
	metas, err := s.readChunkMetas(b, ref)
	if err != nil || len(metas) == 0 {
		return nil, err
	}
	if s.symbols == nil || s.text > textPerSymbolTable {
		s.symbols, s.text = labels.NewSymbolTable(), 0
	}
	// A block has given the builder its own symbol table, which would retain the labels until the block is deleted.
	s.builder.SetSymbolTable(s.symbols)
	s.encoded = series.AppendLabels(s.encoded[:0], s.builder.Labels())
	s.text += len(s.encoded)
	return slices.Clone(metas), nil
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
