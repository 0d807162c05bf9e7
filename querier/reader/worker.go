package reader

import (
	"context"
	"math"
	"slices"
	"sort"

	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/tsdb/chunkenc"

	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/samples"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/querystats"
	"github.com/varvedb/varve/querier/merge"
	"github.com/varvedb/varve/querier/plan"
	"github.com/varvedb/varve/querier/rangefn"
	"github.com/varvedb/varve/querier/stream"
)

// For the terms, see [source.Copy], [merge.Periods] and package [downsample]. A threshold scan evaluates a function of
// a subquery such as (x < bool 5)[30d:1m].

// worker evaluates one series at a time, reusing its buffers.
type worker struct {
	ctx        context.Context
	reader     *Reader
	mint, maxt int64
	ranges     samples.Spans // the timestamps whose aggregates the scan needs
	needed     samples.Spans // the raw samples that the scan's ranges may contain
	rawStep    int           // the first step that sees only the raw samples after the last downsampled range
	// outer evaluates the scan's window. inner is the same, except in a threshold scan, where it evaluates the selector.
	inner, outer *call

	samples      rangefn.Samples
	floats       samples.Floats // a view of samples, which would otherwise be allocated for each series
	scratch      merge.Scratch
	aggregates   aggregates
	dist         distSeries
	points       []downsample.Point                   // native histograms
	decoder      histogramDecoder                     // fills points
	inRange      promql.Series                        // the points of one range
	subquery     rangefn.Samples                      // results of a threshold
	subqueryAggs aggregates                           // the same, when some come from value distributions
	duplicates   map[merge.StoredName]map[int64]int64 // see countDuplicates
	needsCounts  bool                                 // see Reader.needsCounts
	keepStale    bool                                 // an instant selector needs stale markers
	valuesOnly   bool                                 // skip reading timestamps
	latestOnly   bool                                 // only the latest sample at the single step is needed

	out       stream.Series
	numSeries int64 // since the last report
	rowsRead  int64 // samples or aggregates, since the last report
	reserved  int64 // bytes of the buffers
}

// The shortest times between two ranges, in ms, for which skipping the samples is faster than decoding them. A read of
// an ingester can leave out whole chunks of a quarter hour. In a Parquet file, each range takes a read of its own.
const (
	minSkippedInChunks = 15 * 60 * 1000
	minSkippedInFiles  = 30 * 60 * 1000
)

func newWorker(ctx context.Context, rd *Reader) *worker {
	w := &worker{ctx: ctx, reader: rd, needsCounts: rd.needsCounts()}
	w.mint, w.maxt = rd.Bounds()
	// Spans that are left at their zero value contain all timestamps, so nothing is skipped.
	if rd.mode != readDistributions { // Distributions widen the ranges.
		w.needed = rd.Inner().Spans().IfApartBy(minSkippedInChunks)
	}
	if rd.mode != readDistributions && !rd.coarse { // In a coarse scan, ranges are not aligned with the aggregates.
		w.ranges = rd.Inner().Spans()
	}

	newCall := func(window *plan.Window) *call {
		c := &call{Func: rangefn.New(window), traits: window.Traits()}
		if rd.coarse {
			c.widthAt = rd.widthAt
			c.isEstimatedAt = rd.isEstimatedAt
		}
		return c
	}
	w.outer = newCall(&rd.Window)
	w.inner = w.outer
	if rd.Threshold != nil {
		w.inner = newCall(rd.Inner())
	}

	// The range of the step at t begins at t-Offset-Range. rawFrom is the end of the last downsampled range.
	w.rawStep = min(w.inner.Steps.Ceil(rd.rawFrom+w.inner.Offset+w.inner.Range), w.inner.Steps.Len())
	w.keepStale = w.inner.IsInstant()
	// IgnoresTimes implies a single step, so every sample in [mint, maxt] is in its range.
	w.valuesOnly = !rd.downsampled && w.inner.IgnoresTimes()
	decodesAll := rd.mode != readSamples || rd.set.MergesAliases()
	w.latestOnly = !decodesAll && w.inner.IsInstant() && w.inner.Steps.Len() == 1
	return w
}

// report adds what the worker has read to the statistics.
func (w *worker) report() {
	stats := querystats.FromContext(w.ctx)
	stats.Series.Add(w.numSeries)
	stats.Samples.Add(w.rowsRead)
	w.reader.rowsRead.Add(w.rowsRead)
	w.numSeries = 0
	w.rowsRead = 0
}

// finish releases the worker's memory and passes on its annotations. It may be called again.
func (w *worker) finish() {
	w.report()
	w.reader.budget.Release(w.reserved)
	w.reserved = 0
	w.reader.mu.Lock()
	defer w.reader.mu.Unlock()
	w.reader.annos.Merge(w.outer.Annotations)
}

// evaluate sets w.out to the result for one series, which may have no points.
func (w *worker) evaluate(s *merge.Series) (err error) {
	w.outer.Metric = s.Labels.Name
	if t := w.reader.Threshold; t != nil && w.reader.mode != readDistributions {
		// The selector may have a value at each step of the subquery.
		if err := w.reserveAtLeast(int64(t.Steps.Len()) * sampleBytes); err != nil {
			return err
		}
	}

	out := &w.out
	copies := s.Copies
	*out = stream.Series{ID: s.ID, Labels: s.Labels, Points: out.Points[:0], Histograms: out.Histograms[:0]}
	switch w.reader.mode {
	case readHistograms:
		if err := w.loadPoints(copies); err != nil {
			return err
		}
		w.rowsRead += int64(len(w.points))
		err = w.evalPoints(out)
	case readDistributions:
		if err := w.loadDist(copies); err != nil {
			return err
		}
		w.rowsRead += int64(len(w.dist.values))
		out.Points, err = w.evalDist(out.Points)
		return err // evalDist has applied any threshold.
	case readAggregates:
		out.Points, err = w.evalAggregates(copies, out.Points)
	case readSamples:
		if err := w.load(copies); err != nil {
			return err
		}
		out.Points, err = w.inner.Eval(w.ctx, &w.samples, out.Points)
	}
	if err != nil {
		return err
	}

	if w.reader.Threshold != nil {
		out.Points, err = w.applyThreshold(out.Points)
	}
	return err
}

// evalAggregates evaluates a series on aggregates. The steps that see only the raw samples after the last downsampled
// block are evaluated on those directly, which saves converting them.
func (w *worker) evalAggregates(copies []source.Copy, dst []stream.Point) ([]stream.Point, error) {
	c := w.inner
	firstRaw := len(copies)
	for firstRaw > 0 && copies[firstRaw-1].From >= w.reader.rawFrom {
		firstRaw--
	}
	if err := w.loadAggregates(copies[:firstRaw]); err != nil {
		return nil, err
	}
	w.rowsRead += int64(w.aggregates.Len())

	hasRaw := firstRaw < len(copies)
	if hasRaw {
		if err := w.load(copies[firstRaw:]); err != nil {
			return nil, err
		}
		// The steps just before rawStep see both kinds of data. Convert the raw samples that they need.
		raw := &w.samples.Samples
		lastNeeded := c.Steps.At(w.rawStep-1) - c.Offset
		if n, _ := slices.BinarySearch(raw.Times, lastNeeded+1); n > 0 {
			w.aggregates.addSamples(&downsample.Samples{Times: raw.Times[:n], Values: raw.Values[:n], Scale: raw.Scale})
		}
	}
	if !w.keepStale {
		w.aggregates.dropEmpty()
	}
	dst = c.overAggregates(&w.aggregates, w.rawStep, w.aggregates.hasSample, dst)

	// Search the aggregates for huge terms only if a result is NaN or very large. Averages and rates are smaller than
	// their terms, hence the wide margin.
	mayHaveOverflowed := func(p stream.Point) bool { return !(math.Abs(p.V) < downsample.Huge/1e30) }
	if slices.ContainsFunc(dst, mayHaveOverflowed) && w.aggregates.hasHugeTerms() {
		// A sum of aggregates may overflow where that of the samples does not, so use raw samples if they still exist.
		if !w.reader.DownsampledOnly {
			return nil, ErrNeedsRaw
		}
		w.reader.huge.Store(true)
	}

	if !hasRaw || w.rawStep == c.Steps.Len() {
		return dst, nil
	}
	before := len(dst)
	dst, err := c.Eval(w.ctx, &w.samples, dst)
	// Eval also returns points before rawStep, which lack the downsampled part of their range.
	incomplete := sort.Search(len(dst)-before, func(i int) bool { return dst[before+i].Step >= w.rawStep })
	return slices.Delete(dst, before, before+incomplete), err
}

func (w *worker) evalDist(dst []stream.Point) ([]stream.Point, error) {
	if w.reader.Threshold != nil {
		return w.evalThreshold(dst)
	}
	return w.evalQuantile(dst), w.ctx.Err()
}

// applyThreshold replaces the selector's values in points with the results of a threshold scan.
func (w *worker) applyThreshold(points []stream.Point) ([]stream.Point, error) {
	t := w.reader.Threshold
	kept := points[:0]
	for _, p := range points {
		if v, ok := t.Apply(p.V); ok {
			kept = append(kept, stream.Point{Step: p.Step, V: v})
		}
	}
	w.subquery.SetPoints(t.Steps, kept)
	return w.outer.Eval(w.ctx, &w.subquery, points[:0])
}

// grow makes the query's budget cover the buffers, given the size of what the current series holds elsewhere.
func (w *worker) grow(bytes int64) error {
	const (
		pairBytes = 16 // a stream.Point or a weighted value
		cellBytes = 8  // one column of an aggregate
	)
	columns := 2 + len(w.reader.columns) // including the start and the end of the interval
	bytes += int64(cap(w.samples.Values)+cap(w.subquery.Values)+cap(w.dist.samples.Values)) * sampleBytes
	bytes += int64(cap(w.out.Points)+cap(w.dist.values)) * pairBytes
	bytes += int64(cap(w.aggregates.starts)*columns) * cellBytes
	return w.reserveAtLeast(bytes)
}

// reserveAtLeast raises the worker's reservation to bytes.
func (w *worker) reserveAtLeast(bytes int64) error {
	if bytes <= w.reserved {
		return nil
	}
	if err := w.reader.budget.Reserve(bytes - w.reserved); err != nil {
		return err
	}
	w.reserved = bytes
	return nil
}

// sampleBytes is the size of a buffered sample, including a copy in Prometheus' representation.
const sampleBytes = 32

// load reads at least the needed raw samples of one series.
func (w *worker) load(copies []source.Copy) error {
	n := 0
	for _, c := range copies {
		// Only copies in Parquet files are counted in advance. N is their number of rows.
		if merge.Columns(c) != nil {
			n += int(c.N)
		}
	}
	if err := w.reserveAtLeast(int64(n) * sampleBytes); err != nil {
		return err
	}
	w.samples.Reset(n)
	for period := range merge.Periods(copies) {
		appendPeriod := w.appendMerged
		if w.reader.set.IsClean(period) {
			appendPeriod = w.appendColumns
		}
		if err := appendPeriod(period); err != nil {
			return err
		}
	}
	return nil
}

// appendMerged appends the samples of one period, with all rules of package merge applied.
func (w *worker) appendMerged(period []source.Copy) error {
	merged, err := w.reader.set.SamplesWith(&w.scratch, period)
	if err != nil {
		return err
	}
	s := &w.samples
	start := len(w.samples.Values)
	// With valuesOnly, the earlier samples have no timestamps, so pad Times to the length of Values.
	w.floats.Times = slices.Grow(s.Times, start-len(s.Times))[:start]
	w.floats.Values = s.Values
	w.floats.Starts = w.floats.Starts[:0]
	w.floats.Needed = w.needed
	if slices.ContainsFunc(period, func(c source.Copy) bool { return merge.Columns(c) != nil }) {
		w.floats.Needed = w.needed.IfApartBy(minSkippedInFiles)
	}
	mint, maxt := w.reader.set.Bounds(period[0])
	if err := w.appendNeeded(merged, mint, maxt); err != nil {
		return err
	}
	s.Times, s.Values = w.floats.Times, w.floats.Values
	w.finishAppend(start, encoding.FloatScale)
	return nil
}

// usualAge is the age, in ms, within which nearly every series has its latest sample.
const usualAge = 60 * 1000

// appendNeeded appends at least the needed samples in [mint, maxt] to w.floats. The lookback of an instant selector
// often reaches into an older chunk, so it looks there only if it must.
func (w *worker) appendNeeded(merged chunkenc.Iterable, mint, maxt int64) error {
	at := w.inner.Steps.Start - w.inner.Offset
	if w.latestOnly && at <= maxt && at-usualAge > mint {
		before := w.floats.Len()
		if err := samples.Append(&w.floats, merged, at-usualAge, at, samples.All); err != nil || w.floats.Len() > before {
			return err
		}
	}
	return samples.Append(&w.floats, merged, mint, maxt, samples.All)
}

// appendColumns appends the samples of a clean period as they are stored, which keeps decimals exact.
func (w *worker) appendColumns(period []source.Copy) error {
	// A day may have two files: one of decimals, and one with the few values that need floats. Read the larger first.
	if len(period) == 2 && period[1].N > period[0].N {
		period[0], period[1] = period[1], period[0]
	}
	for _, c := range period {
		columns := merge.Columns(c)
		start := len(w.samples.Values)
		cursor, err := columns.Open()
		if err != nil {
			return err
		}
		s := &w.samples
		// A copy that is not entirely inside the scan's time range needs its timestamps in order to be cut.
		if w.valuesOnly && c.Inside {
			s.Values, err = cursor.Values(c.Ref, s.Values)
		} else {
			needed := w.needed.IfApartBy(minSkippedInFiles)
			s.Times, s.Values, err = cursor.SamplesIn(needed, c.Ref, w.mint, w.maxt, s.Times, s.Values)
		}
		if err != nil {
			return err
		}
		w.finishAppend(start, columns.ApplyFactor(s.Values[start:]))
	}
	return nil
}

// finishAppend merges the samples from index start on, which have the given scale, with the earlier ones.
func (w *worker) finishAppend(start, scale int) {
	w.rowsRead += int64(len(w.samples.Values) - start)
	if w.valuesOnly {
		w.samples.Times = w.samples.Times[:0]
	}
	if scale == encoding.FloatScale && !w.keepStale {
		w.samples.DropStale(start, scale)
	}
	w.samples.MergeTail(start, scale)
}

// loadAggregates reads one series as aggregates, converting any raw samples.
func (w *worker) loadAggregates(copies []source.Copy) error {
	w.aggregates.reset(w.reader.columns)
	for period := range merge.Periods(copies) {
		if err := w.loadPeriod(period); err != nil {
			return err
		}
	}
	return nil
}

func (w *worker) loadPeriod(copies []source.Copy) error {
	if merge.IsDownsampled(copies[0]) {
		return w.loadDownsampled(copies)
	}
	if err := w.load(copies); err != nil {
		return err
	}
	w.aggregates.addSamples(&w.samples.Samples)
	return nil
}

// loadDownsampled appends a series' aggregates and boundary samples.
func (w *worker) loadDownsampled(copies []source.Copy) error {
	set := w.reader.set
	start := w.aggregates.Len()
	w.duplicates = nil
	if set.MergesAliases() {
		set.SortByPrecedence(copies)
	}
	for _, s := range copies {
		src := merge.Columns(s)
		mid := w.aggregates.Len()
		if src.RowType != encoding.AggregateRows {
			continue
		}
		cursor, err := src.Open()
		if err != nil {
			return err
		}
		if err := cursor.AggregatesIn(w.ranges, s.Ref, w.mint, w.maxt, &w.aggregates.Aggregates); err != nil {
			return err
		}
		w.aggregates.pad()
		w.aggregates.setBounds(src.Resolution())
		if mid > start { // a series can span several files or aliases within a month
			w.dropDuplicates(start, mid, set.StoredName(copies[0]), set.StoredName(s))
			w.aggregates.sort(start)
		}
	}

	// Boundary samples come second, because they need w.duplicates to be complete.
	for _, s := range copies {
		if merge.Columns(s).RowType == encoding.SampleRows {
			if err := w.loadBoundary(s); err != nil {
				return err
			}
		}
	}
	return nil
}

// loadBoundary appends the boundary samples of a copy, except in intervals where another alias has won.
func (w *worker) loadBoundary(s source.Copy) (err error) {
	src := merge.Columns(s)
	boundary := &w.aggregates.boundary
	start := len(boundary.Values)
	cursor, err := src.Open()
	if err != nil {
		return err
	}
	boundary.Times, boundary.Values, err = cursor.Samples(s.Ref, w.mint, w.maxt, boundary.Times, boundary.Values)
	if err != nil {
		return err
	}
	if duplicates := w.duplicates[w.reader.set.StoredName(s)]; duplicates != nil {
		n := start
		for i, t := range boundary.Times[start:] {
			if duplicates[downsample.IntervalEnd(t, src.Resolution())] == 0 {
				boundary.Times[n] = t
				boundary.Values[n] = boundary.Values[start+i]
				n++
			}
		}
		boundary.Times = boundary.Times[:n]
		boundary.Values = boundary.Values[:n]
	}
	boundary.MergeTail(start, src.ApplyFactor(boundary.Values[start:]))
	return nil
}
