package querier

import (
	"cmp"
	"context"
	"math"
	"slices"

	"github.com/prometheus/prometheus/model/exemplar"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/chunks"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/blocks/stored"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/replicas"
)

// The bucket store applies tombstones to its own blocks. Ingesters are unaware of tombstones, so their results are
// masked here.

// tombstoneStore is an optional interface for a Store that can list the tombstones overlapping a time range.
type tombstoneStore interface {
	Tombstones(tenant string, mint, maxt int64) []*block.Tombstone
}

// listTombstones returns the tombstones that overlap [mint, maxt] (Unix ms). It fails if one of them is corrupt.
func listTombstones(s Store, tenant string, mint, maxt int64) ([]*block.Tombstone, error) {
	lister, ok := s.(tombstoneStore)
	if !ok {
		return nil, nil
	}
	tombstones := lister.Tombstones(tenant, mint, maxt)
	for _, t := range tombstones {
		if t.Err != nil {
			return nil, t.Err
		}
	}
	return tombstones, nil
}

// maskExemplars removes the exemplars that the tombstones cover.
func maskExemplars(results []exemplar.QueryResult, tombstones []*block.Tombstone) []exemplar.QueryResult {
	for _, t := range tombstones {
		for i, r := range results {
			if t.Matches(r.SeriesLabels.Get) {
				deleted := func(e exemplar.Exemplar) bool { return e.Ts >= t.From && e.Ts < t.To }
				results[i].Exemplars = slices.DeleteFunc(slices.Clone(r.Exemplars), deleted)
			}
		}
	}
	return slices.DeleteFunc(results, func(r exemplar.QueryResult) bool { return len(r.Exemplars) == 0 })
}

// maskQuerier wraps q to mask tombstoned samples. Label names and values may still include those of deleted series.
func maskQuerier[Q storage.LabelQuerier](q Q, tombstones []*block.Tombstone, mint, maxt int64) Q {
	if len(tombstones) == 0 {
		return q
	}
	m := mask{tombstones, block.TimeRange{From: mint, To: min(maxt, scan.MaxTime) + 1}}
	switch inner := any(q).(type) {
	case storage.Querier:
		return any(storage.Querier(maskedQuerier{inner, m})).(Q)
	case storage.ChunkQuerier:
		return any(storage.ChunkQuerier(maskedChunkQuerier{inner, m})).(Q)
	}
	return q
}

type mask struct {
	tombstones []*block.Tombstone
	queryRange block.TimeRange
}

// deletedRanges returns the tombstoned ranges of a series, and whether one of them covers the whole query range.
func (m *mask) deletedRanges(get func(label string) string) (deleted []block.TimeRange, fullyDeleted bool) {
	for _, t := range m.tombstones {
		if t.Matches(get) {
			deleted = append(deleted, t.TimeRange())
			fullyDeleted = fullyDeleted || t.From <= m.queryRange.From && t.To >= m.queryRange.To
		}
	}
	return deleted, fullyDeleted
}

type maskedQuerier struct {
	storage.Querier
	mask
}

func (q maskedQuerier) Select(
	ctx context.Context, sorted bool, hints *storage.SelectHints, matchers ...*labels.Matcher,
) storage.SeriesSet {
	var emptied map[uint64]bool
	if hints != nil && hints.Func == "series" {
		var err error
		if emptied, err = q.emptiedSeries(ctx, *hints, matchers); err != nil {
			return storage.ErrSeriesSet(err)
		}
		if hints.Limit > 0 {
			raised := *hints
			raised.Limit += len(emptied)
			hints = &raised
		}
	}
	return &maskedSet{SeriesSet: q.Querier.Select(ctx, sorted, hints, matchers...), mask: q.mask, emptied: emptied}
}

// emptiedSeries returns the label hashes of the matching series that have only masked samples in the hints' range. A
// series lookup returns no samples, so this reads them for the series that the tombstones select.
func (q maskedQuerier) emptiedSeries(
	ctx context.Context, hints storage.SelectHints, matchers []*labels.Matcher,
) (map[uint64]bool, error) {
	ctx = budget.NewContext(ctx, nil) // the samples are not retained
	emptied := map[uint64]bool{}
	for _, t := range q.tombstones {
		for _, s := range t.SelectorsFor(matchers) {
			sampleHints := &storage.SelectHints{Start: hints.Start, End: hints.End}
			set := q.Querier.Select(ctx, false, sampleHints, slices.Concat(s, matchers)...)
			for set.Next() {
				deleted, _ := q.deletedRanges(set.At().Labels().Get)
				it := maskedSeries{set.At(), deleted}.Iterator(nil)
				if it.Seek(hints.Start) == chunkenc.ValNone || it.AtT() > hints.End {
					emptied[set.At().Labels().Hash()] = true
				}
				if it.Err() != nil {
					return nil, it.Err()
				}
			}
			if set.Err() != nil {
				return nil, set.Err()
			}
		}
	}
	return emptied, nil
}

type maskedSet struct {
	storage.SeriesSet
	mask
	emptied map[uint64]bool // label hashes of further series to omit
	cur     storage.Series
}

func (s *maskedSet) Next() bool {
	for s.SeriesSet.Next() {
		mint, maxt := s.queryRange.From, s.queryRange.To-1
		cur := stored.From(s.SeriesSet.At(), mint, maxt)
		deleted, fullyDeleted := s.deletedRanges(cur.Get)
		if len(deleted) == 0 {
			s.cur = cur
			return true
		}
		if !fullyDeleted && (len(s.emptied) == 0 || !s.emptied[cur.Labels().Hash()]) {
			s.cur = &stored.Series{Name: cur.Name, Loader: stored.Samples(maskedSeries{cur, deleted}, mint, maxt)}
			return true
		}
	}
	return false
}

func (s *maskedSet) At() storage.Series { return s.cur }

type maskedSeries struct {
	storage.Series
	deleted []block.TimeRange
}

func (s maskedSeries) Iterator(chunkenc.Iterator) chunkenc.Iterator {
	return scan.MaskIterator(s.Series.Iterator(nil), s.deleted)
}

type maskedChunkQuerier struct {
	storage.ChunkQuerier
	mask
}

func (q maskedChunkQuerier) Select(
	ctx context.Context, sorted bool, hints *storage.SelectHints, matchers ...*labels.Matcher,
) storage.ChunkSeriesSet {
	return &maskedChunkSet{ChunkSeriesSet: q.ChunkQuerier.Select(ctx, sorted, hints, matchers...), mask: q.mask}
}

// maskedChunkSet re-encodes the series that have deleted samples.
type maskedChunkSet struct {
	storage.ChunkSeriesSet
	mask
	cur storage.ChunkSeries
	err error
}

func (s *maskedChunkSet) Next() bool {
	for s.err == nil && s.ChunkSeriesSet.Next() {
		s.cur = s.ChunkSeriesSet.At()
		deleted, fullyDeleted := s.deletedRanges(s.cur.Labels().Get)
		if len(deleted) > 0 {
			var metas []chunks.Meta
			metas, s.err = storage.ExpandChunks(s.cur.Iterator(nil))
			samples := replicas.Merge(s.cur.Labels(), [][]chunks.Meta{metas}, math.MinInt64, math.MaxInt64)
			s.cur = storage.NewSeriesToChunkEncoder(maskedSeries{samples, deleted})
		}
		if !fullyDeleted {
			return s.err == nil
		}
	}
	return false
}

func (s *maskedChunkSet) Err() error { return cmp.Or(s.err, s.ChunkSeriesSet.Err()) }

func (s *maskedChunkSet) At() storage.ChunkSeries { return s.cur }
