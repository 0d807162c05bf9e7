package days

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"slices"
	"sync"
	"time"

	"github.com/cespare/xxhash/v2"
	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/chunks"
	"github.com/prometheus/prometheus/util/annotations"

	columns "github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/pkg/dedup"
	"github.com/varvedb/varve/pkg/replicas"
	"github.com/varvedb/varve/pkg/series"
)

// Querier reads any samples and labels of days, for all that is not evaluated on columns directly.
type Querier struct {
	r          *Reader
	tenant     string
	days       []*Manifest
	levels     []*Manifest // see WithLevels
	mint, maxt int64       // Unix ms

	mu   sync.Mutex // guards open
	open []*selection
}

// latest is the last time that is asked for: the millisecond after it must be a number, too.
const latest = math.MaxInt64 - 1

// Querier returns a querier of the samples between mint and maxt (Unix ms) of these days. Several of them may have the
// same ones.
func (r *Reader) Querier(tenant string, all []*Manifest, mint, maxt int64) *Querier {
	return &Querier{r: r, tenant: tenant, days: all, mint: mint, maxt: min(maxt, latest)}
}

// WithLevels has the querier find series and labels in these levels, too, which are sorted by time. They are those of
// days whose samples have expired: PromQL shows their series, so Grafana must be able to list them.
func (q *Querier) WithLevels(all []*Manifest) *Querier {
	q.levels = joinAll(around(all, q.mint, q.maxt+1))
	return q
}

// labelled returns the manifests in which labels are looked up, sorted by time.
func (q *Querier) labelled() []*Manifest {
	if len(q.levels) == 0 {
		return q.days
	}
	return slices.SortedFunc(slices.Values(slices.Concat(q.days, q.levels)), byBegin)
}

// Close implements storage.LabelQuerier.
func (q *Querier) Close() error {
	q.mu.Lock()
	defer q.mu.Unlock()
	for _, s := range q.open {
		s.close()
	}
	q.open = nil
	return nil
}

// Select implements storage.Querier. Series are sorted in any case: users see them in the order of TSDB.
func (q *Querier) Select(
	ctx context.Context, _ bool, hints *storage.SelectHints, matchers ...*labels.Matcher,
) storage.SeriesSet {
	s, err := q.sel(ctx, true, hints, matchers)
	if err != nil {
		return storage.ErrSeriesSet(err)
	}
	return samplesOf{s}
}

// Chunks returns the querier as one of chunks. Their bytes name them and do not have their samples: who needs these
// has to iterate over them.
func (q *Querier) Chunks() storage.ChunkQuerier { return chunkQuerier{q} }

type chunkQuerier struct{ *Querier }

// Select implements storage.ChunkQuerier.
func (q chunkQuerier) Select(
	ctx context.Context, sorted bool, hints *storage.SelectHints, matchers ...*labels.Matcher,
) storage.ChunkSeriesSet {
	s, err := q.sel(ctx, sorted, hints, matchers)
	if err != nil {
		return storage.ErrChunkSeriesSet(err)
	}
	return chunksOf{s}
}

// LabelValues implements storage.LabelQuerier. Without matchers, values are those of whole days.
func (q *Querier) LabelValues(
	ctx context.Context, name string, hints *storage.LabelHints, matchers ...*labels.Matcher,
) ([]string, annotations.Annotations, error) {
	found := map[string]struct{}{}
	add := func(value string) { found[value] = struct{}{} }
	_, notes, err := readable(ctx, q.labelled(), func(of []*Manifest) error {
		if name == labels.MetricName {
			defer delete(found, "") // series without one
			return q.metrics(ctx, of, matchers, add)
		}
		return q.eachTable(ctx, of, matchers, func(t *Table, rows []bool) error { return t.eachValue(ctx, name, rows, add) })
	})
	if err != nil {
		return nil, nil, err
	}
	return limited(slices.Sorted(maps.Keys(found)), hints), notes.Merge(q.notes(matchers)), nil
}

// LabelNames implements storage.LabelQuerier. Without matchers, names are those of whole days.
func (q *Querier) LabelNames(
	ctx context.Context, hints *storage.LabelHints, matchers ...*labels.Matcher,
) ([]string, annotations.Annotations, error) {
	found := map[string]struct{}{}
	_, notes, err := readable(ctx, q.labelled(), func(of []*Manifest) error {
		return q.eachTable(ctx, of, matchers, func(t *Table, rows []bool) error {
			found[labels.MetricName] = struct{}{}
			for _, name := range t.Names() {
				if _, ok := found[name]; ok {
					continue
				}
				if err := t.eachValue(ctx, name, rows, func(string) { found[name] = struct{}{} }); err != nil {
					return err
				}
			}
			return nil
		})
	})
	if err != nil {
		return nil, nil, err
	}
	return limited(slices.Sorted(maps.Keys(found)), hints), notes.Merge(q.notes(matchers)), nil
}

// readable calls read for all days. If that fails, and the request allows partial answers, read is called for each day
// alone. Those that can be read are returned, with a warning for each other one.
func readable(
	ctx context.Context, all []*Manifest, read func([]*Manifest) error,
) (of []*Manifest, notes annotations.Annotations, err error) {
	err = read(all)
	if err == nil || !series.PartialAllowed(ctx) || ctx.Err() != nil {
		return all, nil, err
	}
	for _, m := range all {
		if err := read([]*Manifest{m}); err != nil {
			notes.Add(fmt.Errorf("the answer lacks a day: %w", err))
		} else {
			of = append(of, m)
		}
	}
	return of, notes, ctx.Err()
}

func limited(all []string, hints *storage.LabelHints) []string {
	if hints != nil && hints.Limit > 0 && len(all) > hints.Limit {
		return all[:hints.Limit]
	}
	return all
}

// isName tells whether a matcher is about the name of the metric.
func isName(m *labels.Matcher) bool { return m.Name == labels.MetricName }

func isNoName(m *labels.Matcher) bool { return !isName(m) }

// metrics calls add with the metrics of which any series matches, some more than once.
func (q *Querier) metrics(
	ctx context.Context, of []*Manifest, matchers []*labels.Matcher, add func(string),
) error {
	all := around(of, q.mint, q.maxt+1)
	if slices.ContainsFunc(matchers, isNoName) {
		sources, parts, err := q.r.Find(ctx, q.tenant, matchers, Wholes(all), q.mint, q.maxt, false)
		for _, p := range parts {
			add(sources[p.Source].Metric)
		}
		return err
	}
	for _, m := range all {
		for _, o := range m.Data {
			for _, name := range metricsOf(o, matchers) {
				add(name)
			}
		}
	}
	return nil
}

// eachTable calls f for each day that has series that match, with their rows in the table, nil for all.
func (q *Querier) eachTable(
	ctx context.Context, of []*Manifest, matchers []*labels.Matcher, f func(t *Table, rows []bool) error,
) error {
	for _, m := range around(of, q.mint, q.maxt+1) {
		if len(m.Data) == 0 && m.damage == nil {
			continue // all has expired
		}
		t, err := q.r.table(ctx, q.tenant, m)
		if err != nil {
			return err
		}
		var rows []bool
		if slices.ContainsFunc(matchers, isName) || len(m.hidden(nil))+len(m.Erased(nil)) > 0 {
			rows, err = t.used(ctx, matchers, q.mint, q.maxt)
		} else {
			rows, err = t.matching(ctx, matchers)
		}
		if err == nil && (rows == nil || slices.Contains(rows, true)) {
			err = f(t, rows)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// eachValue calls f for each value that a label has in these rows, nil for all; for some more than once.
func (t *Table) eachValue(ctx context.Context, name string, rows []bool, f func(string)) error {
	column, err := t.Column(ctx, name)
	if column == nil || err != nil {
		return err
	}
	seen := make([]bool, len(column.Values))
	for row, of := range column.Of {
		if !seen[of] && (rows == nil || rows[row]) {
			if seen[of] = true; column.Values[of] != "" {
				f(column.Values[of])
			}
		}
	}
	return nil
}

// notes tells who asks for one of the HA twins, or for their labels, of which days these are one series.
func (q *Querier) notes(matchers []*labels.Matcher) (notes annotations.Annotations) {
	for _, m := range slices.Backward(around(q.days, q.mint, q.maxt+1)) {
		for _, of := range matchers {
			if slices.Contains(m.ReplicaLabels, of.Name) {
				day := time.UnixMilli(m.To).UTC().Format(time.RFC3339)
				return notes.Add(fmt.Errorf("HA twins are kept as one series before %s, which has no label %s", day, of.Name))
			}
		}
	}
	return nil
}

// selection is what days have of the series that match.
type selection struct {
	ctx        context.Context
	mint, maxt int64
	all        []found
	at         int
	notes      annotations.Annotations
	sources    []*Source

	mu      sync.Mutex // guards what follows: series of one set may be read at one time
	cursors []*Cursor  // by source
	open    int        // how many there are
	points  []promql.FPoint
	ahead   []map[int64]samplesIterator // by source and first row, where all is read at once
	closed  bool
}

// found is one series.
type found struct {
	labels labels.Labels
	parts  []Stretch // by time
}

// sel looks up the series that match.
func (q *Querier) sel(
	ctx context.Context, sorted bool, hints *storage.SelectHints, matchers []*labels.Matcher,
) (*selection, error) {
	s := &selection{ctx: ctx, mint: q.mint, maxt: q.maxt, at: -1, notes: q.notes(matchers)}
	onlyLabels := false
	if hints != nil {
		s.mint, s.maxt, onlyLabels = hints.Start, min(hints.End, latest), hints.Func == "series"
	}
	if !onlyLabels {
		s.notes.Merge(Notes(around(q.days, s.mint, s.maxt+1), matchers))
	}
	parts, err := s.find(q, matchers, !onlyLabels)
	if err != nil {
		return nil, err
	}
	if !onlyLabels && s.samples(parts) <= mostAhead {
		s.ahead = make([]map[int64]samplesIterator, len(s.sources))
	}
	if err := s.tellApart(parts); err != nil {
		return nil, err
	}
	metric := func(p Stretch) string { return s.sources[p.Source].Metric }
	slices.SortFunc(parts, func(a, b Stretch) int {
		return cmp.Or(
			cmp.Compare(metric(a), metric(b)), a.ID.Compare(b.ID), cmp.Compare(a.From, b.From),
			cmp.Compare(s.sources[a.Source].day.object, s.sources[b.Source].day.object),
		)
	})
	s.group(parts, func(a, b Stretch) bool { return a.ID == b.ID && metric(a) == metric(b) })
	if err := s.name(); err != nil {
		return nil, err
	}
	if sorted {
		s.sort()
	}
	if hints != nil && hints.Limit > 0 && len(s.all) > hints.Limit {
		s.all = s.all[:hints.Limit]
	}
	q.opened(s)
	return s, nil
}

// find looks up the parts of all series that match. Without load, only their labels will be read.
func (s *selection) find(q *Querier, matchers []*labels.Matcher, load bool) (parts []Stretch, err error) {
	find := func(of []*Manifest) (err error) {
		s.sources, parts, err = q.r.Find(s.ctx, q.tenant, matchers, Wholes(of), s.mint, s.maxt, load)
		return err
	}
	all := q.days
	if !load {
		all = q.labelled()
	}
	of, notes, err := readable(s.ctx, all, find)
	if err == nil && len(notes) > 0 {
		s.notes.Merge(notes)
		err = find(of)
	}
	s.cursors = make([]*Cursor, len(s.sources))
	return parts, err
}

// group makes series of parts that stand side by side.
func (s *selection) group(parts []Stretch, same func(a, b Stretch) bool) {
	for len(parts) > 0 {
		n := 1
		for n < len(parts) && same(parts[n], parts[0]) {
			n++
		}
		s.all = append(s.all, found{parts: parts[:n]})
		parts = parts[n:]
	}
}

// opened notes what is to be closed with the querier.
func (q *Querier) opened(s *selection) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.open = append(q.open, s)
}

// ofMetric looks up all series of a metric, for a querier of one day. They come in the order of that day's table, and
// without labels, which take longer than their samples.
func (q *Querier) ofMetric(ctx context.Context, metric string) (*selection, error) {
	s := &selection{ctx: ctx, mint: q.mint, maxt: q.maxt, at: -1}
	parts, err := s.find(q, []*labels.Matcher{labels.MustNewMatcher(labels.MatchEqual, labels.MetricName, metric)}, true)
	if err != nil {
		return nil, err
	}
	slices.SortStableFunc(parts, func(a, b Stretch) int { return cmp.Compare(a.Row, b.Row) })
	s.group(parts, func(a, b Stretch) bool { return a.Row == b.Row })
	q.opened(s)
	return s, nil
}

// tellApart gives other IDs to series whose IDs lack a label that they have: on another day it may have another value.
func (s *selection) tellApart(parts []Stretch) error {
	var b []byte
	for i := range parts {
		of := s.sources[parts[i].Source]
		b = b[:0]
		for _, name := range of.day.Unpaired {
			column, err := of.Table.Column(s.ctx, name)
			if err != nil {
				return err
			}
			if column != nil && column.Values[column.Of[parts[i].Row]] != "" {
				b = append(append(append(b, name...), 0xff), column.Values[column.Of[parts[i].Row]]...)
			}
		}
		if len(b) > 0 {
			parts[i].ID.All ^= xxhash.Sum64(b)
		}
	}
	return nil
}

// sort sorts the series by their labels, and joins those with the same ones: IDs of two days may be made in two ways.
func (s *selection) sort() {
	slices.SortStableFunc(s.all, func(a, b found) int { return labels.Compare(a.labels, b.labels) })
	joined := s.all[:0]
	for _, f := range s.all {
		if n := len(joined); n > 0 && labels.Equal(joined[n-1].labels, f.labels) {
			all := slices.Concat(joined[n-1].parts, f.parts)
			slices.SortStableFunc(all, func(a, b Stretch) int { return cmp.Compare(a.From, b.From) })
			joined[n-1].parts = all
			continue
		}
		joined = append(joined, f)
	}
	s.all = joined
}

// mostAhead is up to how many samples, of 16 bytes, a selection reads at once. Series are asked for in the order of their
// labels, and lie in another one: a moment of 1,500 series took 104 ms of CPU one by one, as each needed another page, and
// 23 ms at once.
const mostAhead = 4 << 20

// mostCursors bounds the cursors that a selection keeps: each has a page of times and one of values, some 300 kB.
const mostCursors = 512

// samples returns how many samples these parts have in the time that is read, roughly.
func (s *selection) samples(parts []Stretch) (n int64) {
	for _, p := range parts {
		day := s.sources[p.Source].day
		n += int64(p.N) * (min(s.maxt+1, day.To) - max(s.mint, day.From)) / (day.To - day.From)
	}
	return n
}

// readAhead reads all series of a source, in the order in which they lie there.
func (s *selection) readAhead(source int32) error {
	var parts []Stretch
	for _, f := range s.all {
		for _, p := range f.parts {
			if p.Source == source {
				parts = append(parts, p)
			}
		}
	}
	slices.SortFunc(parts, func(a, b Stretch) int { return cmp.Compare(a.First, b.First) })
	all := make(map[int64]samplesIterator, len(parts))
	for _, p := range parts {
		points, starts, err := s.readPart(p)
		if err != nil {
			return err
		}
		all[p.First] = samplesIterator{all: slices.Clone(points), starts: slices.Clone(starts)}
	}
	if s.cursors[source] != nil {
		s.cursors[source].Close()
	}
	s.ahead[source], s.cursors[source] = all, nil
	s.open--
	return nil
}

// readPart reads the floats of a part. They are valid until the next call.
func (s *selection) readPart(p Stretch) (points []promql.FPoint, starts []int64, err error) {
	c := s.cursor(p.Source)
	if s.points, err = c.Points(p, s.mint, s.maxt, s.points[:0]); err != nil {
		return nil, nil, err
	}
	if starts, err = c.Starts(); err != nil || len(c.of.erased) == 0 {
		return s.points, starts, err
	}
	points, starts = outsideOf(c.of.gaps(p.Row), s.points, starts)
	return points, starts, nil
}

// outsideOf returns the samples that are in no gap, with their start timestamps, if there are any.
func outsideOf(gaps []Span, points []promql.FPoint, starts []int64) ([]promql.FPoint, []int64) {
	n := 0
	for i, p := range points {
		if in(gaps, p.T) {
			continue
		}
		if points[n] = p; i < len(starts) {
			starts[n] = starts[i]
		}
		n++
	}
	return points[:n], starts[:min(n, len(starts))]
}

// cursor returns the one of a source, open.
func (s *selection) cursor(source int32) *Cursor {
	if s.cursors[source] == nil {
		if s.open == mostCursors {
			clear(s.cursors)
			s.open = 0
		}
		s.cursors[source] = s.sources[source].Cursor(s.ctx)
		s.open++
	}
	return s.cursors[source]
}

// name reads the labels of all series, table by table: the columns of one take up to some hundred megabytes.
func (s *selection) name() error {
	byTable := map[*columns.Table][]int{}
	var tables []*Table // in order of time, so that what another query reads next is kept
	for i, f := range s.all {
		t := s.sources[f.parts[0].Source].Table
		if byTable[t.Table] == nil {
			tables = append(tables, t)
		}
		byTable[t.Table] = append(byTable[t.Table], i)
	}
	builder := labels.NewScratchBuilder(32)
	for _, t := range tables {
		rows, err := t.rows(s.ctx)
		if err != nil {
			return err
		}
		for _, i := range byTable[t.Table] {
			part := s.all[i].parts[0]
			s.all[i].labels = rows.labels(&builder, s.sources[part.Source].Metric, part.Row)
		}
	}
	return nil
}

// rows are all labels of a day.
type rows struct {
	names   []string // sorted, that of the metric's name included
	columns []*columns.Labels
}

func (t *Table) rows(ctx context.Context) (r rows, err error) {
	r.names = slices.Clone(t.Names())
	i, _ := slices.BinarySearch(r.names, labels.MetricName)
	r.names = slices.Insert(r.names, i, labels.MetricName)
	r.columns = make([]*columns.Labels, len(r.names))
	for i, name := range r.names {
		if name != labels.MetricName {
			if r.columns[i], err = t.Column(ctx, name); err != nil {
				return r, err
			}
		}
	}
	return r, nil
}

// labels returns those of a row, with the name of a metric, if it is given.
func (r *rows) labels(b *labels.ScratchBuilder, metric string, row uint32) labels.Labels {
	b.Reset()
	for i, name := range r.names {
		value := metric
		if c := r.columns[i]; c != nil {
			value = c.Values[c.Of[row]]
		}
		if value != "" {
			b.Add(name, value)
		}
	}
	return b.Labels()
}

func (s *selection) close() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.closed, s.cursors = true, nil
}

// Next is that of the set. It ends with the query.
func (s *selection) Next() bool { s.at++; return s.at < len(s.all) && s.ctx.Err() == nil }

// Err is that of the set.
func (s *selection) Err() error { return s.ctx.Err() }

// Warnings is that of the set.
func (s *selection) Warnings() annotations.Annotations { return s.notes }

// metas returns the series as chunks, one for each manifest. Where they have different values for a moment, that of the
// most sources stays: what is there does not change when other blocks come late.
func (s *selection) metas(f found) (metas []chunks.Meta) {
	for parts := f.parts; len(parts) > 0; {
		day, n := s.sources[parts[0].Source].day, 1
		for n < len(parts) && s.sources[parts[n].Source].day == day {
			n++
		}
		metas = append(metas, chunks.Meta{
			MinTime: max(day.From, s.mint), MaxTime: min(day.To-1, s.maxt),
			Ref: chunks.ChunkRef(max(1, len(day.Sources))), Chunk: &chunk{s, parts[:n]},
		})
		parts = parts[n:]
	}
	return metas
}

// samplesOf implements storage.SeriesSet.
type samplesOf struct{ *selection }

func (s samplesOf) At() storage.Series {
	f := s.all[s.at]
	return replicas.MergeWeighted(f.labels, [][]chunks.Meta{s.metas(f)}, s.mint, s.maxt)
}

// chunksOf implements storage.ChunkSeriesSet.
type chunksOf struct{ *selection }

func (s chunksOf) At() storage.ChunkSeries {
	f := s.all[s.at]
	return &storage.ChunkSeriesEntry{Lset: f.labels, ChunkIteratorFn: func(chunks.Iterator) chunks.Iterator {
		return storage.NewListChunkSeriesIterator(s.metas(f)...)
	}}
}

// chunk is what a day has of a series, as a chunk that is decoded by who iterates over it.
type chunk struct {
	of    *selection
	parts []Stretch // of one day
}

// Bytes tells the chunk from others, in which other samples may be.
func (c *chunk) Bytes() []byte {
	id := c.parts[0].ID.Bytes()
	s := c.of.sources[c.parts[0].Source]
	return append(append(id[:], s.Metric...), s.day.object...)
}

// Encoding names one whose chunks are always encoded anew for others.
func (c *chunk) Encoding() chunkenc.Encoding {
	if slices.ContainsFunc(c.parts, func(p Stretch) bool { return c.of.sources[p.Source].Scale == columns.Chunks }) {
		return chunkenc.EncFloatHistogramST
	}
	return chunkenc.EncXOR2
}

func (c *chunk) Appender() (chunkenc.Appender, error) {
	return nil, errors.New("columns do not change")
}
func (c *chunk) Compact()     {}
func (c *chunk) Reset([]byte) {}

// NumSamples implements chunkenc.Chunk.
func (c *chunk) NumSamples() (n int) {
	for _, p := range c.parts {
		n += int(p.N)
	}
	return n
}

// Iterator implements chunkenc.Chunk.
func (c *chunk) Iterator(it chunkenc.Iterator) chunkenc.Iterator {
	floats, ok := it.(*samplesIterator)
	if !ok {
		floats = &samplesIterator{}
	}
	histograms, err := c.of.read(c.parts, floats)
	if err != nil {
		return failed{chunkenc.NewNopIterator(), err}
	}
	if len(histograms) == 0 {
		return floats
	}
	all := []chunkenc.Iterator{floats}
	// Histograms end where floats do, and where the chunk says: else Next would find samples that Seek does not.
	gaps := append(c.of.gaps(c.parts), Span{c.of.maxt + 1, math.MaxInt64})
	for _, h := range histograms {
		all = append(all, Outside(h.Iterator(nil), gaps))
	}
	return storage.ChainSampleIteratorFromIterators(nil, all)
}

// gaps returns the times of which no samples of some parts are shown, which are of one series and day.
func (s *selection) gaps(parts []Stretch) []Span {
	return s.sources[parts[0].Source].gaps(parts[0].Row)
}

// failed is an iterator over samples that could not be read.
type failed struct {
	chunkenc.Iterator
	err error
}

func (f failed) Err() error { return f.err }

// read reads the floats of some parts, and returns their chunks of histograms.
func (s *selection) read(parts []Stretch, to *samplesIterator) (histograms []dedup.Chunks, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closed {
		return nil, errors.New("BUG: columns are read after their querier was closed")
	}
	to.reset()
	for _, p := range parts {
		of := s.sources[p.Source]
		if of.Scale == columns.Chunks {
			h, err := of.histograms(s.ctx, p)
			if err != nil {
				return nil, err
			}
			histograms = append(histograms, h)
			continue
		}
		if s.ahead != nil {
			if s.ahead[p.Source] == nil {
				if err := s.readAhead(p.Source); err != nil {
					return nil, err
				}
			}
			known := s.ahead[p.Source][p.First]
			to.add(known.all, known.starts)
			continue
		}
		points, starts, err := s.readPart(p)
		if err != nil {
			return nil, err
		}
		to.add(points, starts)
	}
	return histograms, nil
}

// histograms reads chunks.
func (s *Source) histograms(ctx context.Context, p Stretch) (all dedup.Chunks, err error) {
	err = s.r.twice(s.object, s.Bytes, func() error {
		all = nil
		return s.EachChunk(s.r.objects.At(ctx, s.object, s.Bytes), p.First, int64(p.N), func(b []byte) error {
			if len(b) < 3 { // an encoding, and the number of samples
				return fmt.Errorf("a chunk has %d bytes", len(b))
			}
			c, err := chunkenc.FromData(chunkenc.Encoding(b[0]), b[1:])
			all = append(all, chunks.Meta{Chunk: c, MinTime: s.day.From, MaxTime: s.day.To - 1})
			return err
		})
	})
	return all, s.failed(ctx, err)
}

// Samples returns how many samples a stretch of the source has. Of histograms it has to read them.
func (s *Source) Samples(ctx context.Context, p Stretch) (n int64, err error) {
	if s.Scale != columns.Chunks {
		return int64(p.N), nil
	}
	all, err := s.histograms(ctx, p)
	for _, c := range all {
		n += int64(c.Chunk.NumSamples())
	}
	return n, err
}

// samplesIterator iterates over floats.
type samplesIterator struct {
	all    []promql.FPoint
	starts []int64 // start timestamps, none if it is shorter
	next   int     // of the sample after the current one
}

func (s *samplesIterator) reset() { s.all, s.starts, s.next = s.all[:0], s.starts[:0], 0 }

// add adds the samples of another file, which may lie between those that are there. starts are their start timestamps,
// if there are any.
func (s *samplesIterator) add(points []promql.FPoint, starts []int64) {
	begin := len(s.all)
	s.all = append(s.all, points...)
	if len(starts) > 0 || len(s.starts) > 0 {
		s.starts = append(s.starts, make([]int64, len(s.all)-len(s.starts))...)
		if len(starts) > 0 {
			copy(s.starts[begin:], starts)
		}
	}
	if begin == 0 || len(points) == 0 || s.all[begin-1].T < s.all[begin].T {
		return
	}
	if len(s.starts) == 0 {
		slices.SortStableFunc(s.all, byTime)
		return
	}
	type started struct {
		promql.FPoint
		start int64
	}
	both := make([]started, len(s.all))
	for i, p := range s.all {
		both[i] = started{p, s.starts[i]}
	}
	slices.SortStableFunc(both, func(a, b started) int { return byTime(a.FPoint, b.FPoint) })
	for i, p := range both {
		s.all[i], s.starts[i] = p.FPoint, p.start
	}
}

func byTime(a, b promql.FPoint) int { return cmp.Compare(a.T, b.T) }

// Next implements chunkenc.Iterator.
func (s *samplesIterator) Next() chunkenc.ValueType {
	if s.next >= len(s.all) {
		s.next = len(s.all) + 1
		return chunkenc.ValNone
	}
	s.next++
	return chunkenc.ValFloat
}

// Seek implements chunkenc.Iterator.
func (s *samplesIterator) Seek(t int64) chunkenc.ValueType {
	if s.next > len(s.all) {
		return chunkenc.ValNone
	}
	from := max(0, s.next-1)
	i, _ := slices.BinarySearchFunc(s.all[from:], t, func(p promql.FPoint, t int64) int { return cmp.Compare(p.T, t) })
	s.next = from + i
	return s.Next()
}

func (s *samplesIterator) At() (int64, float64) { p := s.all[s.next-1]; return p.T, p.F }
func (s *samplesIterator) AtT() int64           { return s.all[s.next-1].T }
func (s *samplesIterator) Err() error           { return nil }

// AtST implements chunkenc.Iterator.
func (s *samplesIterator) AtST() int64 { return s.startOf(s.next - 1) }

// startOf returns the start timestamp of a sample, 0 if it has none.
func (s *samplesIterator) startOf(i int) int64 {
	if i >= len(s.starts) {
		return 0
	}
	return s.starts[i]
}

// endsWith tells whether the samples from one on are those of o, bit by bit.
func (s *samplesIterator) endsWith(o *samplesIterator, from int) bool {
	if len(s.all)-from != len(o.all) {
		return false
	}
	for i, p := range o.all {
		q := s.all[from+i]
		if p.T != q.T || math.Float64bits(p.F) != math.Float64bits(q.F) || o.startOf(i) != s.startOf(from+i) {
			return false
		}
	}
	return true
}

// AtHistogram implements chunkenc.Iterator. There are floats only.
func (s *samplesIterator) AtHistogram(*histogram.Histogram) (int64, *histogram.Histogram) {
	panic("BUG: a float is read as a histogram")
}

// AtFloatHistogram implements chunkenc.Iterator. There are floats only.
func (s *samplesIterator) AtFloatHistogram(*histogram.FloatHistogram) (int64, *histogram.FloatHistogram) {
	panic("BUG: a float is read as a histogram")
}
