package scan

import (
	"context"
	"slices"
	"sync"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunks"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/stored"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/dedup"
	"github.com/varvedb/varve/pkg/replicas"
)

// selection holds the result of a Select call and the state for reading its samples.
type selection struct {
	ctx        context.Context
	mint, maxt int64
	series     []selectedSeries
	pos        int
	annos      annotations.Annotations
	sources    []*Source
	batches    *batches // Nil if series are read in storage order.

	mu          sync.Mutex // Guards the fields below; series may be read concurrently.
	cursors     []*Cursor  // Indexed by source.
	openCursors int        // Number of non-nil cursors.
	cursorBytes int64      // Reserved for them.
	closed      bool
}

type selectedSeries struct {
	name   stored.Name // Not set by SelectMetric.
	ranges []RowRange  // Sorted by time.
}

func (q *Querier) newSelection(
	ctx context.Context, sorted bool, hints *storage.SelectHints, matchers []*labels.Matcher,
) (*selection, error) {
	s := &selection{ctx: ctx, mint: q.mint, maxt: q.maxt, pos: -1, annos: q.dedupWarnings(matchers)}
	onlyLabels := false
	if hints != nil {
		s.mint, s.maxt, onlyLabels = hints.Start, min(hints.End, MaxTime), hints.Func == "series"
	}
	if !onlyLabels {
		s.annos.Merge(RetentionAnnotations(block.Overlapping(q.blocks, s.mint, s.maxt+1), matchers))
	}
	ranges, err := s.find(q, matchers, !onlyLabels)
	if err != nil {
		return nil, err
	}
	s.batches = &batches{budget: budget.FromContext(ctx)}
	if err := s.join(ranges); err != nil {
		return nil, err
	}
	if sorted {
		slices.SortFunc(s.series, func(a, b selectedSeries) int { return a.name.Compare(b.name) })
	}
	if hints != nil && hints.Limit > 0 && len(s.series) > hints.Limit {
		s.series = s.series[:hints.Limit]
	}
	q.track(s)
	return s, nil
}

// find returns the row ranges of all matching series. withSamples is false if only their labels are needed.
func (s *selection) find(q *Querier, matchers []*labels.Matcher, withSamples bool) (ranges []RowRange, err error) {
	find := func(blocks []*block.Manifest) (err error) {
		s.sources, ranges, err = q.reader.Find(s.ctx, q.tenant, matchers, FullRanges(blocks), s.mint, s.maxt, withSamples)
		return err
	}
	candidates := q.blocks
	if !withSamples {
		candidates = q.labelBlocks()
	}
	blocks, annos, err := readPartial(s.ctx, candidates, find)
	if err == nil && len(annos) > 0 {
		s.annos.Merge(annos)
		err = find(blocks)
	}
	s.cursors = make([]*Cursor, len(s.sources))
	return ranges, err
}

// group appends a series for each sequence of adjacent ranges that same considers equal.
func (s *selection) group(ranges []RowRange, same func(a, b RowRange) bool) {
	for len(ranges) > 0 {
		n := 1
		for n < len(ranges) && same(ranges[n], ranges[0]) {
			n++
		}
		s.series = append(s.series, selectedSeries{ranges: ranges[:n]})
		ranges = ranges[n:]
	}
}

func (q *Querier) track(s *selection) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.selections = append(q.selections, s)
}

// maxCursors limits the open cursors of a selection. Each holds two pages, about 300 kB.
const maxCursors = 512

func (s *selection) cursor(source int32) *Cursor {
	if s.cursors[source] == nil {
		if s.openCursors == maxCursors {
			clear(s.cursors)
			budget.FromContext(s.ctx).Release(s.cursorBytes)
			s.openCursors, s.cursorBytes = 0, 0
		}
		s.cursors[source] = s.sources[source].Cursor(s.ctx)
		s.openCursors++
	}
	return s.cursors[source]
}

func (s *selection) close() {
	if s.batches != nil {
		s.batches.close()
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, c := range s.cursors {
		if c != nil {
			c.Close()
		}
	}
	s.closed, s.cursors = true, nil
}

// Next implements storage.SeriesSet. It stops when the query is canceled.
func (s *selection) Next() bool { s.pos++; return s.pos < len(s.series) && s.ctx.Err() == nil }

// Remaining is for stored.Collect.
func (s *selection) Remaining() int { return len(s.series) - s.pos - 1 }

func (s *selection) Err() error { return s.ctx.Err() }

func (s *selection) Warnings() annotations.Annotations { return s.annos }

// metas returns one chunk per block. Ref is repurposed as a weight: the number of TSDB blocks merged into that block.
// If values conflict, replicas.MergeWeighted prefers the higher weight, so backfill cannot overwrite compacted samples.
func (s *selection) metas(entry selectedSeries) []chunks.Meta {
	metas, all := make([]chunks.Meta, 0, len(entry.ranges)), make([]chunk, len(entry.ranges))
	for ranges := entry.ranges; len(ranges) > 0; {
		m, n := s.sources[ranges[0].Source].manifest, 1
		for n < len(ranges) && s.sources[ranges[n].Source].manifest == m {
			n++
		}
		all[len(metas)] = chunk{s, ranges[:n]}
		metas = append(metas, chunks.Meta{
			MinTime: max(m.From, s.mint), MaxTime: min(m.To-1, s.maxt),
			Ref: chunks.ChunkRef(max(1, len(m.Sources))), Chunk: &all[len(metas)],
		})
		ranges = ranges[n:]
	}
	return metas
}

type seriesSet struct{ *selection }

func (s seriesSet) At() storage.Series {
	l := &seriesLoader{sel: s.selection, index: s.pos}
	l.series = stored.Series{Name: s.series[s.pos].name, Loader: l}
	return &l.series
}

// seriesLoader is the stored.Loader of its own series, which saves an allocation.
type seriesLoader struct {
	series stored.Series
	sel    *selection
	index  int
}

func (l *seriesLoader) Load(since int64) (*replicas.Series, error) {
	entry := l.sel.series[l.index]
	for len(entry.ranges) > 0 && l.sel.sources[entry.ranges[0].Source].manifest.To <= since {
		entry.ranges = entry.ranges[1:]
	}
	metas := [][]chunks.Meta{l.sel.metas(entry)}
	return replicas.MergeWeighted(labels.EmptyLabels(), metas, l.sel.mint, l.sel.maxt), nil
}

// Pace implements stored.Pacer.
func (l *seriesLoader) Pace(lastWindow int64) dedup.Pace {
	loaded, _ := l.Load(l.sel.mint) // It cannot fail.
	return dedup.MeasurePace(loaded, lastWindow)
}

type chunkSeriesSet struct{ *selection }

func (s chunkSeriesSet) At() storage.ChunkSeries {
	entry := s.series[s.pos]
	return &storage.ChunkSeriesEntry{Lset: entry.name.Build(nil), ChunkIteratorFn: func(chunks.Iterator) chunks.Iterator {
		return storage.NewListChunkSeriesIterator(s.metas(entry)...)
	}}
}

// maskedRanges returns the time ranges that tombstones mask in ranges, which must belong to one series and block.
func (s *selection) maskedRanges(ranges []RowRange) []block.TimeRange {
	return s.sources[ranges[0].Source].maskedRanges(ranges[0].Row)
}
