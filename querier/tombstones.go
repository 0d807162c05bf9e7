package querier

import (
	"cmp"
	"context"
	"slices"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/scan"
)

// The bucket store applies tombstones to its own blocks. Ingesters are unaware of tombstones, so their results are
// masked here.

// tombstoneStore is an optional interface for a Store that can list the tombstones overlapping a time range.
type tombstoneStore interface {
	Tombstones(tenant string, mint, maxt int64) []*block.Tombstone
}

func listTombstones(s Store, tenant string, mint, maxt int64) []*block.Tombstone {
	if lister, ok := s.(tombstoneStore); ok {
		return lister.Tombstones(tenant, mint, maxt)
	}
	return nil
}

// maskQuerier wraps q to mask tombstoned samples. Label names and values may still include those of deleted series.
func maskQuerier[Q storage.LabelQuerier](q Q, tombstones []*block.Tombstone, mint, maxt int64) Q {
	if len(tombstones) == 0 {
		return q
	}
	m := mask{tombstones, block.TimeRange{From: mint, To: maxt + 1}}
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
func (m *mask) deletedRanges(ls labels.Labels) (deleted []block.TimeRange, fullyDeleted bool) {
	for _, t := range m.tombstones {
		differs := func(lm *labels.Matcher) bool { return !lm.Matches(ls.Get(lm.Name)) }
		if !slices.ContainsFunc(t.Series, differs) {
			deleted = append(deleted, block.TimeRange{From: t.From, To: t.To})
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
	return &maskedSet{SeriesSet: q.Querier.Select(ctx, sorted, hints, matchers...), mask: q.mask}
}

type maskedSet struct {
	storage.SeriesSet
	mask
	cur storage.Series
}

func (s *maskedSet) Next() bool {
	for s.SeriesSet.Next() {
		s.cur = s.SeriesSet.At()
		deleted, fullyDeleted := s.deletedRanges(s.cur.Labels())
		if len(deleted) > 0 {
			s.cur = maskedSeries{s.cur, deleted}
		}
		if !fullyDeleted {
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
		deleted, fullyDeleted := s.deletedRanges(s.cur.Labels())
		if len(deleted) > 0 {
			samples := &seekableSeries{labels: s.cur.Labels()}
			s.err = samples.addAll(s.cur.Iterator(nil))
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
