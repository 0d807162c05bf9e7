package reader

import (
	"cmp"
	"context"
	"math"
	"slices"
	"sort"

	"github.com/prometheus/prometheus/promql"

	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/pkg/samples"
	"github.com/varvedb/varve/querier/plan"
	"github.com/varvedb/varve/querier/rangefn"
	"github.com/varvedb/varve/querier/stream"
)

// worker evaluates one series at a time, reusing its buffers.
type worker struct {
	ctx        context.Context
	reader     *Reader
	mint, maxt int64
	needed     samples.Spans // the raw samples that the scan's ranges may contain
	metric     string
	cursors    []*scan.Cursor // by source
	// outer evaluates the scan's window. inner is the same, except in a threshold scan, where it evaluates the selector.
	inner, outer *call

	samples      rangefn.Samples
	aggregates   aggregates
	dist         distSeries
	points       []downsample.Point               // native histograms
	inRange      promql.Series                    // the points of one range
	subquery     rangefn.Samples                  // results of a threshold
	subqueryAggs aggregates                       // the same, when some come from value distributions
	duplicates   map[storedSeries]map[int64]int64 // see countDuplicates
	needsCounts  bool                             // see Reader.needsCounts
	keepStale    bool                             // an instant selector needs staleness markers
	valuesOnly   bool                             // skip reading timestamps

	out         stream.Series
	rowsRead    int64 // samples or aggregates, since the last series was returned
	reserved    int64 // bytes of the buffers
	cursorBytes int64 // size of the cursors when it was last measured
}

// minGap is the shortest time between two ranges, in ms, for which skipping the samples is faster than decoding them.
const minGap = 30 * 60 * 1000

func newWorker(ctx context.Context, rd *Reader) *worker {
	w := &worker{ctx: ctx, reader: rd, cursors: make([]*scan.Cursor, len(rd.sources)), needsCounts: rd.needsCounts()}
	w.mint, w.maxt = rd.Bounds()
	if !rd.distributions { // They widen the ranges.
		w.needed = rd.Inner().Spans().IfGapsReach(minGap)
	}
	newCall := func(window *plan.Window) *call {
		c := &call{Func: rangefn.New(window)}
		if rd.coarse {
			c.widthAt = rd.widthAt
		}
		return c
	}
	w.outer = newCall(&rd.Window)
	if w.inner = w.outer; rd.Threshold != nil {
		w.inner = newCall(rd.Inner())
	}
	w.keepStale, w.valuesOnly = w.inner.IsInstant(), rd.downsampled == nil && w.inner.IgnoresTimes()
	return w
}

func (w *worker) close() {
	for i, c := range w.cursors {
		if c != nil {
			c.Close()
			w.cursors[i] = nil
		}
	}
}

// evaluate sets w.out to the result for one series, which may have no points.
func (w *worker) evaluate(metric string, rows []rowRange) error {
	if metric != w.metric {
		w.close()
		w.metric, w.outer.Metric = metric, metric
	}
	s, err := w.labelRow(rows)
	if err != nil {
		return err
	}
	if t := w.reader.Threshold; t != nil && !w.reader.distributions {
		// The selector may have a value at each step of the subquery.
		if err := w.reserveAtLeast(int64(t.Steps.Len()) * sampleBytes); err != nil {
			return err
		}
	}
	out := &w.out
	*out = stream.Series{
		ID: s.ID, Labels: w.reader.labels(s, metric), Points: out.Points[:0], Histograms: out.Histograms[:0],
	}
	switch {
	case w.reader.histograms:
		if err = w.loadPoints(rows); err == nil {
			w.rowsRead += int64(len(w.points))
			err = w.evalPoints(out)
		}
	case w.reader.distributions:
		if err = w.loadDist(rows); err == nil {
			w.rowsRead += int64(len(w.dist.values))
			out.Points, err = w.evalDist(out.Points)
		}
	case w.reader.downsampled != nil:
		out.Points, err = w.evalAggregates(rows, out.Points)
	default:
		if err = w.load(rows, w.needed); err == nil {
			out.Points, err = w.inner.Eval(w.ctx, &w.samples, out.Points)
		}
	}
	if err == nil && w.reader.Threshold != nil && !w.reader.distributions {
		out.Points, err = w.applyThreshold(out.Points)
	}
	return err
}

// evalAggregates evaluates a series on aggregates. The steps that see only the raw samples after the last downsampled
// block are evaluated on those directly, which saves converting them.
func (w *worker) evalAggregates(rows []rowRange, dst []stream.Point) ([]stream.Point, error) {
	c, rawFrom := w.inner, w.reader.rawFrom
	n := slices.IndexFunc(rows, func(s rowRange) bool { return s.From >= rawFrom })
	if n < 0 {
		n = len(rows)
	}
	if err := cmp.Or(w.loadAggregates(rows[:n]), w.load(rows[n:], w.needed)); err != nil {
		return nil, err
	}
	w.rowsRead += int64(w.aggregates.Len())
	split := min(c.Steps.Ceil(rawFrom+c.Offset+c.Range), c.Steps.Len())
	raw := w.samples.Samples
	if n, _ = slices.BinarySearch(raw.Times, c.Steps.At(split-1)-c.Offset+1); n > 0 {
		w.aggregates.addSamples(&downsample.Samples{Times: raw.Times[:n], Values: raw.Values[:n], Scale: raw.Scale})
	}
	if !w.keepStale {
		w.aggregates.dropEmpty()
	}
	dst = c.overAggregates(&w.aggregates, split, w.aggregates.hasSample, dst)
	mayHaveOverflowed := func(p stream.Point) bool { return !(math.Abs(p.V) < huge/1e30) }
	if slices.ContainsFunc(dst, mayHaveOverflowed) && w.aggregates.hasHugeTerms() {
		if !w.reader.DownsampledOnly {
			return nil, ErrNeedsRaw
		}
		w.reader.huge.Store(true)
	}
	if split == c.Steps.Len() {
		return dst, nil
	}
	before := len(dst)
	dst, err := c.Eval(w.ctx, &w.samples, dst)
	n = sort.Search(len(dst)-before, func(i int) bool { return dst[before+i].Step >= split })
	return slices.Delete(dst, before, before+n), err
}

func (w *worker) evalDist(dst []stream.Point) ([]stream.Point, error) {
	if w.reader.Threshold != nil {
		return w.evalThreshold(dst)
	}
	return w.evalQuantile(dst), w.ctx.Err()
}

// applyThreshold replaces the selector's values in points with the results of a threshold scan.
func (w *worker) applyThreshold(points []stream.Point) ([]stream.Point, error) {
	t, kept := w.reader.Threshold, points[:0]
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
	bytes += int64(cap(w.samples.Values)+cap(w.subquery.Values)+cap(w.dist.samples.Values))*sampleBytes +
		int64(cap(w.out.Points)+cap(w.dist.values))*16 + int64(cap(w.aggregates.starts)*(2+len(w.reader.columns)))*8
	return w.reserveAtLeast(bytes + w.cursorBytes)
}

// measureCursors updates w.cursorBytes.
func (w *worker) measureCursors() {
	w.cursorBytes = 0
	for _, c := range w.cursors {
		if c != nil {
			w.cursorBytes += c.MemorySize()
		}
	}
}

// reserveAtLeast raises the worker's reservation to bytes.
func (w *worker) reserveAtLeast(bytes int64) error {
	if bytes <= w.reserved {
		return nil
	}
	err := w.reader.budget.Reserve(bytes - w.reserved)
	if err == nil {
		w.reserved = bytes
	}
	return err
}

// sampleBytes is the size of a buffered sample, including a copy in Prometheus' representation.
const sampleBytes = 32

// load reads at least the needed raw samples of one series.
func (w *worker) load(rows []rowRange, needed samples.Spans) error {
	n := 0
	for i, s := range rows {
		if s.Source < 0 {
			continue
		}
		n += int(s.N)
		// A day may have two files: one of decimals, and one with the few values that need floats. Read the larger first.
		if i > 0 && s.From == rows[i-1].From && s.N > rows[i-1].N {
			rows[i-1], rows[i] = s, rows[i-1]
		}
	}
	if err := w.reserveAtLeast(w.cursorBytes + int64(n)*sampleBytes); err != nil {
		return err
	}
	w.samples.Reset(n)
	for _, s := range rows {
		start, scale := len(w.samples.Values), encoding.FloatScale
		var err error
		if s.Source < 0 {
			ss := &w.reader.StoreSeries[^s.Source]
			err = w.samples.AppendSeries(ss.Series, ss.From, ss.To, needed)
		} else if err = w.read(s, needed); err == nil {
			scale = w.reader.sources[s.Source].ApplyFactor(w.samples.Values[start:])
		}
		if err != nil {
			return err
		}
		if w.rowsRead += int64(len(w.samples.Values) - start); w.valuesOnly {
			w.samples.Times = w.samples.Times[:0]
		}
		if scale == encoding.FloatScale && !w.keepStale {
			w.samples.DropStale(start, scale)
		}
		w.samples.MergeTail(start, scale)
	}
	return nil
}

// loadAggregates reads one series as aggregates, converting any raw samples.
func (w *worker) loadAggregates(rows []rowRange) error {
	w.aggregates.reset(w.reader.columns)
	return forEachRange(rows, w.loadRange)
}

// forEachRange calls f with a series' rows in each scan range.
func forEachRange(rows []rowRange, f func([]rowRange) error) error {
	for len(rows) > 0 {
		n := rowsInRange(rows)
		if err := f(rows[:n]); err != nil {
			return err
		}
		rows = rows[n:]
	}
	return nil
}

// rowsInRange returns how many of rows are in the same scan range as the first.
func rowsInRange(rows []rowRange) int {
	n := 1
	for n < len(rows) && rows[n].From == rows[0].From {
		n++
	}
	return n
}

func (w *worker) loadRange(rows []rowRange) error {
	if w.reader.isDownsampled(rows[0]) {
		return w.loadDownsampled(rows)
	}
	if err := w.load(rows, w.needed); err != nil {
		return err
	}
	w.aggregates.addSamples(&w.samples.Samples)
	return nil
}

// loadDownsampled appends a series' aggregates and boundary samples.
func (w *worker) loadDownsampled(rows []rowRange) error {
	start := w.aggregates.Len()
	if w.duplicates = nil; w.reader.merges() {
		w.reader.sortByPrecedence(rows)
	}
	for _, s := range rows {
		src, mid := w.reader.sources[s.Source], w.aggregates.Len()
		if src.RowType != encoding.AggregateRows {
			continue
		}
		if err := w.cursor(s).Aggregates(s, w.mint, w.maxt, &w.aggregates.Aggregates); err != nil {
			return err
		}
		w.aggregates.pad()
		w.aggregates.setBounds(src.Resolution())
		if mid > start { // a series can span several files or aliases within a month
			w.dropDuplicates(start, mid, w.reader.storedAs(rows[0]), w.reader.storedAs(s))
			w.aggregates.sort(start)
		}
	}
	for _, s := range rows {
		if w.reader.sources[s.Source].RowType == encoding.SampleRows {
			if err := w.loadBoundary(s); err != nil {
				return err
			}
		}
	}
	return nil
}

func (w *worker) loadBoundary(s rowRange) (err error) {
	src, boundary := w.reader.sources[s.Source], &w.aggregates.boundary
	start := len(boundary.Values)
	boundary.Times, boundary.Values, err = w.cursor(s).Samples(s, w.mint, w.maxt, boundary.Times, boundary.Values)
	if err != nil {
		return err
	}
	if duplicates := w.duplicates[w.reader.storedAs(s)]; duplicates != nil {
		n := start
		for i, t := range boundary.Times[start:] {
			if duplicates[downsample.IntervalEnd(t, src.Resolution())] == 0 {
				boundary.Times[n], boundary.Values[n] = t, boundary.Values[start+i]
				n++
			}
		}
		boundary.Times, boundary.Values = boundary.Times[:n], boundary.Values[:n]
	}
	boundary.MergeTail(start, src.ApplyFactor(boundary.Values[start:]))
	return nil
}

func (w *worker) cursor(s rowRange) *scan.Cursor {
	if w.cursors[s.Source] == nil {
		w.cursors[s.Source] = w.reader.sources[s.Source].Cursor(w.ctx)
	}
	return w.cursors[s.Source]
}

// read appends the needed samples of s within the query bounds.
func (w *worker) read(s rowRange, needed samples.Spans) (err error) {
	c := w.cursor(s)
	if w.valuesOnly && s.Inside {
		w.samples.Values, err = c.Values(s, w.samples.Values)
		return err
	}
	w.samples.Times, w.samples.Values, err = c.SamplesIn(needed, s, w.mint, w.maxt, w.samples.Times, w.samples.Values)
	return err
}
