package pushdown

import (
	"cmp"
	"context"
	"math"
	"slices"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/querier/plan"
)

// result is one worker's partial result for a scan.
type result struct {
	*plan.Scan
	projection   projection
	labelColumns [][]column // projected label columns, by source
	call         *call
	operation    operation // nil for quantile
	groups       map[string]*group
	series       []promql.Series // unaggregated results; setLabels fills in their labels
	rows         []rowRange      // parallel to series
	annos        annotations.Annotations

	// The previous series' group and labels. Series from the same cluster or node are adjacent, so this often saves a
	// lookup.
	last          *group
	names, values []string
}

// worker evaluates one series at a time, reusing its buffers.
type worker struct {
	ctx     context.Context
	e       *evaluation
	mint    int64
	maxt    int64
	metric  string
	cursors []*scan.Cursor // by source
	results []*result      // by scan
	builder labels.ScratchBuilder

	samples    samples
	aggregates aggregates
	dist       distSeries
	points     []downsample.Point         // native histograms
	steps      []stepValue                // output of the current series and scan
	emit       emitFunc                   // appends to steps
	validRange downsample.ValidRange      // applied to raw samples that are mixed with downsampled data
	outOfRange int64                      // number of excluded samples
	duplicates map[string]map[int64]int64 // see countDuplicates
	keepStale  bool                       // an instant selector needs staleness markers
	// valuesOnly skips reading timestamps. It is set if every scan ignores them and covers all samples.
	valuesOnly bool
	chunks     chunkenc.Iterator

	names  []string // output of project
	values []string
	key    []byte
}

func newWorker(ctx context.Context, e *evaluation) *worker {
	w := &worker{ctx: ctx, e: e, cursors: make([]*scan.Cursor, len(e.sources)), builder: labels.NewScratchBuilder(16)}
	w.mint, w.maxt = e.Bounds()
	w.emit = func(step int, v float64) { w.steps = append(w.steps, stepValue{step, v}) }
	w.valuesOnly = e.downsampled == nil && !slices.ContainsFunc(e.Scans, func(sc *plan.Scan) bool {
		mint, maxt := sc.Bounds()
		return !valuesOnly(sc) || mint != w.mint || maxt != w.maxt
	})
	for _, sc := range e.Scans {
		w.keepStale = w.keepStale || sc.IsInstant()
		r := &result{
			Scan: sc, projection: newProjection(sc, e.ReplicaLabels), labelColumns: make([][]column, len(e.sources)),
			call: newCall(sc), groups: map[string]*group{},
		}
		if sc.Aggregation != nil {
			r.operation = aggregations[sc.Aggregation.Op].add
		}
		if e.coarse {
			r.call.enableRounding(e.widthAt)
		}
		w.results = append(w.results, r)
	}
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

func (w *worker) run(t task) error {
	if t.metric != w.metric {
		w.close()
		w.metric = t.metric
	}
	if t.sweep {
		return w.sweep(t.lists[0])
	}
	load, evaluate := w.load, w.evalSamples
	switch {
	case w.e.histograms:
		load, evaluate = w.loadPoints, w.evalPoints
	case w.e.distributions:
		load, evaluate = w.loadDist, w.evalDist
	case w.e.downsampled != nil:
		load, evaluate = w.loadAggregates, w.evalAggregates
	}
	if w.e.downsampled != nil {
		w.validRange = w.e.downsampled.ValidRange(w.metric)
	}
	return t.forEachSeries(func(rows []rowRange) error {
		if err := cmp.Or(w.ctx.Err(), load(rows)); err != nil {
			return err
		}
		return evaluate(w.e.preferredRows(rows))
	})
}

// load reads the raw samples of one series.
func (w *worker) load(rows []rowRange) error {
	n := 0
	for i, s := range rows {
		n += int(s.N)
		// A day may have two files: one of decimals, and one with the few values that need floats. Read the larger first.
		if i > 0 && s.From == rows[i-1].From && s.N > rows[i-1].N {
			rows[i-1], rows[i] = s, rows[i-1]
		}
	}
	w.samples.reset(n)
	for _, s := range rows {
		start, scale := len(w.samples.Values), encoding.FloatScale
		var err error
		if s.Source < 0 {
			err = w.readStoreSeries(w.e.StoreSeries[^s.Source])
		} else if err = w.read(s); err == nil {
			scale = w.e.sources[s.Source].ApplyFactor(w.samples.Values[start:])
		}
		if err != nil {
			return err
		}
		if w.valuesOnly {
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
	w.aggregates.reset(w.e.columns)
	return forEachRange(rows, w.loadRange)
}

// forEachRange calls f with a series' rows in each scan range.
func forEachRange(rows []rowRange, f func([]rowRange) error) error {
	for len(rows) > 0 {
		n := 1
		for n < len(rows) && rows[n].From == rows[0].From {
			n++
		}
		if err := f(rows[:n]); err != nil {
			return err
		}
		rows = rows[n:]
	}
	return nil
}

func (w *worker) loadRange(rows []rowRange) error {
	if w.e.isDownsampled(rows[0]) {
		return w.loadDownsampled(rows)
	}
	if err := w.load(rows); err != nil {
		return err
	}
	w.outOfRange += int64(w.aggregates.addSamples(&w.samples.Samples, w.validRange))
	return nil
}

// loadDownsampled appends a series' aggregates and boundary samples.
func (w *worker) loadDownsampled(rows []rowRange) error {
	start := w.aggregates.Len()
	if w.duplicates = nil; len(w.e.Aliases) > 0 {
		w.e.sortByPrecedence(rows)
	}
	for _, s := range rows {
		src, mid := w.e.sources[s.Source], w.aggregates.Len()
		if src.RowType != encoding.AggregateRows {
			continue
		}
		if err := w.cursor(s).Aggregates(s, w.mint, w.maxt, &w.aggregates.Aggregates); err != nil {
			return err
		}
		w.aggregates.setBounds(src.Resolution())
		if mid > start { // a series can span several files or aliases within a month
			if src.Range().HAReplicas {
				w.aggregates.dedup(start, mid)
			} else {
				w.dropDuplicates(start, mid, w.e.sources[rows[0].Source].Metric, src.Metric)
			}
			w.aggregates.sort(start)
		}
	}
	if excluded := w.aggregates.Columns[encoding.OutOfRange]; len(excluded) > 0 {
		for _, n := range excluded[start:] {
			w.outOfRange += n
		}
	}
	for _, s := range rows {
		if w.e.sources[s.Source].RowType == encoding.SampleRows {
			if err := w.loadBoundary(s); err != nil {
				return err
			}
		}
	}
	return nil
}

func (w *worker) loadBoundary(s rowRange) (err error) {
	src, boundary := w.e.sources[s.Source], &w.aggregates.boundary
	start := len(boundary.Values)
	boundary.Times, boundary.Values, err = w.cursor(s).Samples(s, w.mint, w.maxt, boundary.Times, boundary.Values)
	if err != nil {
		return err
	}
	if duplicates := w.duplicates[src.Metric]; duplicates != nil {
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
		w.cursors[s.Source] = w.e.sources[s.Source].Cursor(w.ctx)
	}
	return w.cursors[s.Source]
}

// read appends the samples of s within the query bounds.
func (w *worker) read(s rowRange) (err error) {
	c := w.cursor(s)
	if w.valuesOnly && s.Inside {
		w.samples.Values, err = c.Values(s, w.samples.Values)
		return err
	}
	w.samples.Times, w.samples.Values, err = c.Samples(s, w.mint, w.maxt, w.samples.Times, w.samples.Values)
	return err
}

func (w *worker) readStoreSeries(s plan.StoreSeries) error {
	w.chunks = s.Samples.Iterator(w.chunks)
	for kind := w.chunks.Seek(s.From); kind != chunkenc.ValNone; kind = w.chunks.Next() {
		if kind != chunkenc.ValFloat {
			return ErrUnsupported // histograms
		}
		t, v := w.chunks.At()
		if t > s.To {
			return nil
		}
		w.samples.Times, w.samples.Values = append(w.samples.Times, t), append(w.samples.Values, int64(math.Float64bits(v)))
	}
	return w.chunks.Err()
}

// evalSamples evaluates all scans on the loaded raw samples.
func (w *worker) evalSamples(s rowRange) error {
	return w.evalScans(s, func(r *result, emit emitFunc) {
		if len(w.samples.Values) > 0 {
			r.call.evalSamples(&w.samples, emit)
		}
	}, func() {
		if w.keepStale {
			w.samples.DropStale(0, w.samples.Scale)
		}
	})
}

// evalAggregates evaluates all scans on the loaded aggregates.
func (w *worker) evalAggregates(s rowRange) error {
	eval := func(r *result, emit emitFunc) { r.call.evalAggregates(&w.aggregates, emit) }
	return w.evalScans(s, eval, w.aggregates.dropEmpty)
}

// emitFunc receives a scan's value at a step.
type emitFunc func(step int, v float64)

// evalScans evaluates instant selectors first, then calls dropStale and evaluates range functions, which must not see
// staleness markers.
func (w *worker) evalScans(s rowRange, eval func(r *result, emit emitFunc), dropStale func()) error {
	hasStale := true
	for _, instant := range []bool{true, false} {
		for _, r := range w.results {
			if r.IsInstant() != instant {
				continue
			}
			if !instant && hasStale {
				dropStale()
				hasStale = false
			}
			if err := w.evalScan(r, s, eval); err != nil {
				return err
			}
		}
	}
	return nil
}

type stepValue struct {
	step int
	v    float64
}

// evalScan evaluates one scan on the loaded series and adds the output to r.
func (w *worker) evalScan(r *result, s rowRange, eval func(r *result, emit emitFunc)) error {
	w.steps = w.steps[:0]
	eval(r, w.emit)
	if len(r.call.annos) > 0 {
		r.annos.Merge(r.call.annos)
	}
	n := r.call.growth()
	switch {
	case len(w.steps) == 0:
	case r.Aggregation == nil:
		out := output{points: make([]promql.FPoint, 0, min(len(w.steps)+1, r.Steps.Len()))}
		for _, sv := range w.steps {
			out.add(r.Steps, sv.step, sv.v)
		}
		n += len(out.points)
		r.series, r.rows = append(r.series, promql.Series{Floats: out.end(r.Steps)}), append(r.rows, s)
	default:
		g, err := w.group(r, s)
		if err != nil {
			return err
		}
		n += g.add(w.steps, r.operation)
	}
	return w.reserve(n)
}

// reserve counts n values against the sample limit.
func (w *worker) reserve(n int) error {
	if n > 0 && w.e.numSamples.Add(int64(n)) > w.e.MaxSamples {
		return promql.ErrTooManySamples("query execution")
	}
	return nil
}

// group returns the series' aggregation group, creating it if needed.
func (w *worker) group(r *result, s rowRange) (*group, error) {
	if err := w.project(r, s); err != nil {
		return nil, err
	}
	if r.last != nil && slices.Equal(w.values, r.values) && slices.Equal(w.names, r.names) {
		return r.last, nil
	}
	w.key = w.key[:0]
	for i, v := range w.values {
		w.key = append(append(append(append(w.key, w.names[i]...), 0xff), v...), 0xff)
	}
	g := r.groups[string(w.key)]
	if g == nil {
		g = &group{labels: w.labels(r.projection), steps: r.Steps.Len()}
		r.groups[string(w.key)] = g
	}
	r.last, r.names, r.values = g, append(r.names[:0], w.names...), append(r.values[:0], w.values...)
	return g, nil
}

// setLabels fills in the labels of unaggregated results, in source order for memory locality.
func (w *worker) setLabels() error {
	for _, r := range w.results {
		order := make([]int, len(r.series))
		for i := range order {
			order[i] = i
		}
		slices.SortFunc(order, func(a, b int) int { return cmp.Compare(r.rows[a].Source, r.rows[b].Source) })
		for _, i := range order {
			if err := w.project(r, r.rows[i]); err != nil {
				return err
			}
			r.series[i].Metric = w.labels(r.projection)
		}
	}
	return nil
}

type columnKey struct {
	table *scan.SeriesTable
	label string
}

// column returns a label column and pins it until the query ends. A query alternates between blocks, which would thrash
// the reader's cache. Pinned bytes beyond the cache size count against the sample limit, at 16 bytes per sample.
func (w *worker) column(t *scan.SeriesTable, label string) (*encoding.LabelColumn, error) {
	name := columnKey{t, label}
	if column, ok := w.e.labels.Load(name); ok {
		return column.(*encoding.LabelColumn), nil
	}
	column, err := t.Column(w.ctx, label)
	if err != nil {
		return nil, err
	}
	if _, loaded := w.e.labels.LoadOrStore(name, column); !loaded && column != nil {
		if size := scan.ColumnSize(column); w.e.labelBytes.Add(size) > w.e.r.CacheSize() {
			if err := w.reserve(int(size / 16)); err != nil {
				return nil, err
			}
		}
	}
	return column, nil
}

type column struct {
	name string
	*encoding.LabelColumn
}

// project loads a series' result labels into w.names and w.values.
func (w *worker) project(r *result, s rowRange) error {
	w.names, w.values = w.names[:0], w.values[:0]
	if metric := w.e.metric(s); r.projection.keepName && metric != "" {
		w.names, w.values = append(w.names, model.MetricNameLabel), append(w.values, metric)
	}
	if s.Source < 0 {
		w.e.StoreSeries[^s.Source].Labels.Range(func(l labels.Label) {
			if r.projection.keeps(l.Name) {
				w.names, w.values = append(w.names, l.Name), append(w.values, l.Value)
			}
		})
		return nil
	}
	if r.labelColumns[s.Source] == nil {
		columns := []column{}
		t := w.e.sources[s.Source].Table
		for _, name := range t.Names() {
			if !r.projection.keeps(name) {
				continue
			}
			values, err := w.column(t, name)
			if err != nil {
				return err
			}
			columns = append(columns, column{name, values})
		}
		r.labelColumns[s.Source] = columns
	}
	for _, c := range r.labelColumns[s.Source] {
		if v := c.Values[c.Indexes[s.Row]]; v != "" {
			w.names, w.values = append(w.names, c.name), append(w.values, v)
		}
	}
	return nil
}

// labels builds a label set from the output of project.
func (w *worker) labels(n projection) labels.Labels {
	w.builder.Reset()
	for i, name := range w.names {
		w.builder.Add(name, w.values[i])
	}
	if n.keepName { // __name__ was added first, possibly out of order
		w.builder.Sort()
	}
	return w.builder.Labels()
}

// valuesOnly reports whether the scan has a single step and ignores sample timestamps.
func valuesOnly(sc *plan.Scan) bool {
	return valueFuncs[sc.FuncName()] && sc.Inner == nil && sc.Comparison == nil && sc.Steps.Len() == 1
}

// valueFuncs is the set of functions that ignore timestamps.
var valueFuncs = map[string]bool{
	"avg_over_time": true, "count_over_time": true, "max_over_time": true, "min_over_time": true,
	"quantile_over_time": true, "stddev_over_time": true, "stdvar_over_time": true, "sum_over_time": true,
}
