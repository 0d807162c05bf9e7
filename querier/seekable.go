package querier

import (
	"cmp"
	"context"
	"slices"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/chunks"

	"github.com/varvedb/varve/pkg/dedup"
	"github.com/varvedb/varve/pkg/replicas"
	"github.com/varvedb/varve/pkg/series"
)

// chunkSkipper is an optional interface for a Store whose iterators already skip chunks on Seek; see seekable.
type chunkSkipper interface{ SeekSkipsChunks() }

// seekable wraps a Store so that Seek skips whole chunks, which TSDB's iterators do not. Deduplication then decodes
// almost nothing from the HA replicas whose samples it discards. Iterators may return samples outside the querier's
// range.
type seekable struct{ Store }

func (s seekable) Querier(
	ctx context.Context, tenant string, mint, maxt int64, skip series.BlockSet,
) (storage.Querier, series.BlockSet, error) {
	if _, ok := s.Store.(chunkSkipper); ok {
		return s.Store.Querier(ctx, tenant, mint, maxt, skip)
	}
	q, covered, err := s.ChunkQuerier(ctx, tenant, mint, maxt, skip)
	if err != nil {
		return nil, nil, err
	}
	return seekableQuerier{q}, covered, nil
}

type seekableQuerier struct{ storage.ChunkQuerier }

func (q seekableQuerier) Select(
	ctx context.Context, sorted bool, hints *storage.SelectHints, matchers ...*labels.Matcher,
) storage.SeriesSet {
	untrimmed := *hints
	untrimmed.DisableTrimming = true // avoid re-encoding the first and last chunks
	return &seekableSet{ChunkSeriesSet: q.ChunkQuerier.Select(ctx, sorted, &untrimmed, matchers...)}
}

type seekableSet struct {
	storage.ChunkSeriesSet
	it  chunks.Iterator
	err error
	cur *seekableSeries
}

func (s *seekableSet) Next() bool {
	if s.err != nil || !s.ChunkSeriesSet.Next() {
		return false
	}
	src := s.ChunkSeriesSet.At()
	s.cur = &seekableSeries{labels: src.Labels()}
	s.it = src.Iterator(s.it)
	s.err = s.cur.addAll(s.it)
	return s.err == nil
}

func (s *seekableSet) At() storage.Series { return s.cur }

func (s *seekableSet) Err() error { return cmp.Or(s.err, s.ChunkSeriesSet.Err()) }

// chunkedSeries is a series that exposes its chunks. Meta.Ref is repurposed as a weight: the number of identical stored
// copies of the chunk. If chunks disagree on a sample's value, the weights count as votes.
type chunkedSeries interface{ Weighted() []chunks.Meta }

// mergeChunks returns a merge function that decodes identical chunks only once. Duplicates are common because ingesters
// retain data after uploading it.
func mergeChunks(mint, maxt int64) storage.VerticalSeriesMergeFunc {
	return func(all ...storage.Series) storage.Series {
		metas := make([][]chunks.Meta, 0, len(all))
		for _, s := range all {
			c, ok := s.(chunkedSeries)
			if !ok {
				return storage.ChainedSeriesMerge(all...)
			}
			metas = append(metas, c.Weighted())
		}
		merged := replicas.MergeWeighted(all[0].Labels(), metas, mint, maxt)
		for _, s := range all {
			if r, ok := s.(*replicas.Series); ok {
				merged.InheritStandby(r)
			}
		}
		return merged
	}
}

// seekableSeries holds a series as runs: time-ordered lists of non-overlapping chunks. There is usually only one.
type seekableSeries struct {
	labels labels.Labels
	runs   []dedup.Chunks
}

func (s *seekableSeries) addAll(it chunks.Iterator) error {
	for it.Next() {
		s.add(it.At())
	}
	return it.Err()
}

// add appends c to the first run that it does not overlap. Chunks must be added in order of MinTime.
func (s *seekableSeries) add(c chunks.Meta) {
	c.Ref = 1 // the weight; see chunkedSeries
	for i, run := range s.runs {
		if run[len(run)-1].MaxTime < c.MinTime {
			s.runs[i] = append(run, c)
			return
		}
	}
	s.runs = append(s.runs, dedup.Chunks{c})
}

func (s *seekableSeries) Labels() labels.Labels { return s.labels }

func (s *seekableSeries) Weighted() []chunks.Meta {
	if len(s.runs) == 1 {
		return s.runs[0]
	}
	return slices.Concat(s.runs...)
}

func (s *seekableSeries) Iterator(it chunkenc.Iterator) chunkenc.Iterator {
	switch len(s.runs) {
	case 0:
		return chunkenc.NewNopIterator()
	case 1:
		return s.runs[0].Iterator(it)
	}
	var runs []chunkenc.Iterator
	for i := range s.runs {
		runs = append(runs, s.runs[i].Iterator(nil))
	}
	return storage.ChainSampleIteratorFromIterators(it, runs)
}
