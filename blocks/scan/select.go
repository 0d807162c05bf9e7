package scan

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"

	"github.com/cespare/xxhash/v2"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunks"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/encoding"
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

	mu          sync.Mutex // Guards the fields below; series may be read concurrently.
	cursors     []*Cursor  // Indexed by source.
	openCursors int        // Number of non-nil cursors.
	points      []promql.FPoint
	decoded     []map[int64]FloatIterator // Samples decoded by readAhead, by source and first row; nil if disabled.
	closed      bool
}

type selectedSeries struct {
	labels labels.Labels
	ranges []RowRange // Sorted by time.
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
	if !onlyLabels && s.estimateSamples(ranges) <= maxReadAheadSamples {
		s.decoded = make([]map[int64]FloatIterator, len(s.sources))
	}
	if err := s.disambiguateIDs(ranges); err != nil {
		return nil, err
	}
	metric := func(rr RowRange) string { return s.sources[rr.Source].Metric }
	slices.SortFunc(ranges, func(a, b RowRange) int {
		return cmp.Or(
			cmp.Compare(metric(a), metric(b)), a.ID.Compare(b.ID), cmp.Compare(a.From, b.From),
			cmp.Compare(s.sources[a.Source].manifest.Name(), s.sources[b.Source].manifest.Name()),
		)
	})
	s.group(ranges, func(a, b RowRange) bool { return a.ID == b.ID && metric(a) == metric(b) })
	if err := s.loadLabels(); err != nil {
		return nil, err
	}
	if sorted {
		s.sort()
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

// disambiguateIDs mixes the values of each block's SingleReplicaLabels into the series IDs. Stored IDs omit these HA
// replica labels, so {replica="a"} in one block and {replica="b"} in the next would otherwise become one series.
func (s *selection) disambiguateIDs(ranges []RowRange) error {
	var b []byte
	for i := range ranges {
		src := s.sources[ranges[i].Source]
		b = b[:0]
		for _, name := range src.manifest.SingleReplicaLabels {
			column, err := src.Table.Column(s.ctx, name)
			if err != nil {
				return err
			}
			if column != nil && column.Values[column.Indexes[ranges[i].Row]] != "" {
				b = append(append(append(b, name...), 0xff), column.Values[column.Indexes[ranges[i].Row]]...)
			}
		}
		if len(b) > 0 {
			ranges[i].ID.Hash ^= xxhash.Sum64(b)
		}
	}
	return nil
}

// sort orders the series by labels and merges equal ones, which can have different IDs in different blocks.
func (s *selection) sort() {
	slices.SortStableFunc(s.series, func(a, b selectedSeries) int { return labels.Compare(a.labels, b.labels) })
	joined := s.series[:0]
	for _, entry := range s.series {
		if n := len(joined); n > 0 && labels.Equal(joined[n-1].labels, entry.labels) {
			ranges := slices.Concat(joined[n-1].ranges, entry.ranges)
			slices.SortStableFunc(ranges, func(a, b RowRange) int { return cmp.Compare(a.From, b.From) })
			joined[n-1].ranges = ranges
			continue
		}
		joined = append(joined, entry)
	}
	s.series = joined
}

// maxReadAheadSamples is the size up to which a selection is decoded eagerly, at 16 bytes per sample. Series are
// consumed in label order but stored in ID order, so reading them lazily decodes a whole page for each one. An instant
// query over 1,500 series took 104 ms of CPU lazily and 23 ms eagerly.
const maxReadAheadSamples = 4 << 20

// maxCursors limits the open cursors of a selection. Each holds two pages, about 300 kB.
const maxCursors = 512

// estimateSamples estimates the number of samples that ranges have in the selected time range.
func (s *selection) estimateSamples(ranges []RowRange) (n int64) {
	for _, rr := range ranges {
		m := s.sources[rr.Source].manifest
		n += int64(rr.N) * (min(s.maxt+1, m.To) - max(s.mint, m.From)) / (m.To - m.From)
	}
	return n
}

// readAhead decodes all selected series of a source in storage order.
func (s *selection) readAhead(source int32) error {
	var ranges []RowRange
	for _, entry := range s.series {
		for _, rr := range entry.ranges {
			if rr.Source == source {
				ranges = append(ranges, rr)
			}
		}
	}
	slices.SortFunc(ranges, func(a, b RowRange) int { return cmp.Compare(a.First, b.First) })
	byFirstRow := make(map[int64]FloatIterator, len(ranges))
	for _, rr := range ranges {
		points, starts, err := s.readRange(rr)
		if err != nil {
			return err
		}
		byFirstRow[rr.First] = FloatIterator{Points: slices.Clone(points), Starts: slices.Clone(starts)}
	}
	if s.cursors[source] != nil {
		s.cursors[source].Close()
	}
	s.decoded[source], s.cursors[source] = byFirstRow, nil
	s.openCursors--
	return nil
}

// readRange returns the float samples of rr with tombstones applied. The result is valid until the next call.
func (s *selection) readRange(rr RowRange) (points []promql.FPoint, starts []int64, err error) {
	c := s.cursor(rr.Source)
	if s.points, err = c.points(rr, s.mint, s.maxt, s.points[:0]); err != nil {
		return nil, nil, err
	}
	if starts, err = c.startTimestamps(); err != nil || len(c.src.masks) == 0 {
		return s.points, starts, err
	}
	points, starts = maskPoints(c.src.maskedRanges(rr.Row), s.points, starts)
	return points, starts, nil
}

func (s *selection) cursor(source int32) *Cursor {
	if s.cursors[source] == nil {
		if s.openCursors == maxCursors {
			clear(s.cursors)
			s.openCursors = 0
		}
		s.cursors[source] = s.sources[source].Cursor(s.ctx)
		s.openCursors++
	}
	return s.cursors[source]
}

// loadLabels resolves the labels of all series one table at a time, because a table's columns can take hundreds of
// megabytes.
func (s *selection) loadLabels() error {
	byTable := map[*encoding.SeriesTable][]int{}
	var tables []*SeriesTable // A stable order improves cache hits for concurrent queries.
	for i, entry := range s.series {
		t := s.sources[entry.ranges[0].Source].Table
		if byTable[t.SeriesTable] == nil {
			tables = append(tables, t)
		}
		byTable[t.SeriesTable] = append(byTable[t.SeriesTable], i)
	}
	builder := labels.NewScratchBuilder(32)
	for _, t := range tables {
		sets, err := t.LabelSets(s.ctx)
		if err != nil {
			return err
		}
		for _, i := range byTable[t.SeriesTable] {
			rr := s.series[i].ranges[0]
			s.series[i].labels = sets.Labels(&builder, s.sources[rr.Source].Metric, rr.Row)
		}
	}
	return nil
}

func (s *selection) close() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.closed, s.cursors = true, nil
}

// Next implements storage.SeriesSet. It stops when the query is canceled.
func (s *selection) Next() bool { s.pos++; return s.pos < len(s.series) && s.ctx.Err() == nil }

func (s *selection) Err() error { return s.ctx.Err() }

func (s *selection) Warnings() annotations.Annotations { return s.annos }

// metas returns one chunk per block. Ref is repurposed as a weight: the number of TSDB blocks merged into that block.
// If values conflict, replicas.MergeWeighted prefers the higher weight, so backfill cannot overwrite compacted samples.
func (s *selection) metas(entry selectedSeries) (metas []chunks.Meta) {
	for ranges := entry.ranges; len(ranges) > 0; {
		m, n := s.sources[ranges[0].Source].manifest, 1
		for n < len(ranges) && s.sources[ranges[n].Source].manifest == m {
			n++
		}
		metas = append(metas, chunks.Meta{
			MinTime: max(m.From, s.mint), MaxTime: min(m.To-1, s.maxt),
			Ref: chunks.ChunkRef(max(1, len(m.Sources))), Chunk: &chunk{s, ranges[:n]},
		})
		ranges = ranges[n:]
	}
	return metas
}

type seriesSet struct{ *selection }

func (s seriesSet) At() storage.Series {
	entry := s.series[s.pos]
	return replicas.MergeWeighted(entry.labels, [][]chunks.Meta{s.metas(entry)}, s.mint, s.maxt)
}

type chunkSeriesSet struct{ *selection }

func (s chunkSeriesSet) At() storage.ChunkSeries {
	entry := s.series[s.pos]
	return &storage.ChunkSeriesEntry{Lset: entry.labels, ChunkIteratorFn: func(chunks.Iterator) chunks.Iterator {
		return storage.NewListChunkSeriesIterator(s.metas(entry)...)
	}}
}

// maskedRanges returns the time ranges that tombstones mask in ranges, which must belong to one series and block.
func (s *selection) maskedRanges(ranges []RowRange) []block.TimeRange {
	return s.sources[ranges[0].Source].maskedRanges(ranges[0].Row)
}

// read decodes the float samples of ranges into dst and returns their histogram chunks.
func (s *selection) read(ranges []RowRange, dst *FloatIterator) (histograms []dedup.Chunks, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closed {
		return nil, errors.New("BUG: read from a closed querier")
	}
	dst.Reset()
	for _, rr := range ranges {
		src := s.sources[rr.Source]
		if src.Scale == encoding.ChunkScale {
			h, err := src.histograms(s.ctx, rr)
			if err != nil {
				return nil, err
			}
			histograms = append(histograms, h)
			continue
		}
		if s.decoded != nil {
			if s.decoded[rr.Source] == nil {
				if err := s.readAhead(rr.Source); err != nil {
					return nil, err
				}
			}
			buffered := s.decoded[rr.Source][rr.First]
			dst.Add(buffered.Points, buffered.Starts)
			continue
		}
		points, starts, err := s.readRange(rr)
		if err != nil {
			return nil, err
		}
		dst.Add(points, starts)
	}
	return histograms, nil
}
