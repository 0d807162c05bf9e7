package leaves

import (
	"cmp"
	"context"
	"math"
	"slices"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/blocks/days"
	levels "github.com/varvedb/varve/blocks/downsample"
	columns "github.com/varvedb/varve/blocks/encoding"
)

// result is what a worker has of a leaf.
type result struct {
	*Leaf
	naming    naming
	named     [][]column // by source: the labels that name results
	call      *call
	operation operation // of the aggregation; nil for a quantile
	groups    map[string]*group
	single    []promql.Series // without an aggregation; they get their names in the end
	of        []stretch       // the begin of the series of each
	notes     annotations.Annotations

	// The group of the series before, and its labels: series of a cluster or a node follow each other.
	last          *group
	names, values []string
}

// worker evaluates series one after the other.
type worker struct {
	ctx     context.Context
	e       *evaluation
	mint    int64 // Unix ms: the samples that a leaf looks at
	maxt    int64
	metric  string
	cursors []*days.Cursor // by source of the metric
	results []*result      // by leaf
	builder labels.ScratchBuilder

	samples    samples                    // of the series
	windows    windows                    // of the series, if any are read
	counted    counted                    // of the series, if values of whole days are read
	points     []levels.Point             // of the series, if native histograms are read
	steps      []stepValue                // of the series and a leaf
	put        putting                    // appends to steps
	limits     levels.Limits              // of the metric, for samples that are read beside a level
	impossible int64                      // readings that were left out
	doubled    map[string]map[int64]int64 // see noteDoubled
	markers    bool                       // a leaf needs stale markers: it is a selector alone
	// timeless tells that only the values are there: all leaves look at all samples at once, and at no time.
	timeless bool
	chunks   chunkenc.Iterator

	names  []string // of the labels that a result has
	values []string // of these labels
	key    []byte
}

func newWorker(ctx context.Context, e *evaluation) *worker {
	w := &worker{ctx: ctx, e: e, cursors: make([]*days.Cursor, len(e.sources)), builder: labels.NewScratchBuilder(16)}
	w.mint, w.maxt = e.Span()
	w.put = func(step int, v float64) { w.steps = append(w.steps, stepValue{step, v}) }
	w.timeless = e.level == nil && !slices.ContainsFunc(e.Leaves, func(l *Leaf) bool {
		mint, maxt := l.Span()
		return !l.timeless() || mint != w.mint || maxt != w.maxt
	})
	for _, l := range e.Leaves {
		w.markers = w.markers || l.bare()
		r := &result{
			Leaf: l, naming: namingOf(l, e.Hidden), named: make([][]column, len(e.sources)),
			call: newCall(l), groups: map[string]*group{},
		}
		if l.Aggregation != nil {
			r.operation = aggregations[l.Aggregation.Op].add
		}
		if e.coarse {
			r.call.widen(e.widthAt)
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

// task evaluates some series.
func (w *worker) task(t task) error {
	if t.metric != w.metric {
		w.close()
		w.metric = t.metric
	}
	if t.swept {
		return w.sweep(t.lists[0])
	}
	load, evaluate := w.load, w.series
	switch {
	case w.e.histograms:
		load, evaluate = w.loadPoints, w.seriesOfPoints
	case w.e.values:
		load, evaluate = w.loadCounted, w.seriesOfCounted
	case w.e.level != nil:
		load, evaluate = w.loadWindows, w.seriesOfWindows
	}
	if w.e.level != nil {
		w.limits = w.e.level.LimitsOf(w.metric)
	}
	return t.each(func(of []stretch) error {
		if err := cmp.Or(w.ctx.Err(), load(of)); err != nil {
			return err
		}
		return evaluate(w.e.byName(of))
	})
}

// load reads the samples of one series.
func (w *worker) load(of []stretch) error {
	n := 0
	for i, s := range of {
		n += int(s.N)
		if i > 0 && s.From == of[i-1].From && s.N > of[i-1].N { // the few exceptions of a day come after its other samples
			of[i-1], of[i] = s, of[i-1]
		}
	}
	w.samples.reset(n)
	for _, s := range of {
		begin, scale := len(w.samples.Values), columns.Floats
		var err error
		if s.Source < 0 {
			err = w.live(w.e.Live[^s.Source])
		} else {
			if err = w.read(s); err == nil {
				scale = w.e.sources[s.Source].ScaleOf(w.samples.Values[begin:])
			}
		}
		if err != nil {
			return err
		}
		if w.timeless {
			w.samples.Times = w.samples.Times[:0]
		}
		if scale == columns.Floats && !w.markers {
			w.samples.DropMarkers(begin, scale)
		}
		w.samples.Join(begin, scale)
	}
	return nil
}

// loadWindows reads the windows of one series, and its samples where there are none.
func (w *worker) loadWindows(of []stretch) error {
	w.windows.reset(w.e.columns)
	return eachPiece(of, w.loadPiece)
}

// eachPiece calls f with what each time has of a series.
func eachPiece(of []stretch, f func([]stretch) error) error {
	for len(of) > 0 {
		n := 1
		for n < len(of) && of[n].From == of[0].From {
			n++
		}
		if err := f(of[:n]); err != nil {
			return err
		}
		of = of[n:]
	}
	return nil
}

// loadPiece is loadWindows for one time.
func (w *worker) loadPiece(of []stretch) error {
	if w.e.ofLevel(of[0]) {
		return w.loadLevel(of)
	}
	if err := w.load(of); err != nil {
		return err
	}
	w.impossible += int64(w.windows.addSamples(&w.samples.Samples, w.limits))
	return nil
}

// loadLevel appends the windows that a level has of a series, and the samples at their edges.
func (w *worker) loadLevel(of []stretch) error {
	begin := w.windows.Len()
	if w.doubled = nil; len(w.e.Others) > 0 {
		w.e.sortByName(of)
	}
	for _, s := range of {
		from, more := w.e.sources[s.Source], w.windows.Len()
		if from.Rows != columns.Windows {
			continue
		}
		if err := w.cursor(s).Windows(s, w.mint, w.maxt, &w.windows.Windows); err != nil {
			return err
		}
		w.windows.beginAll(from.Window())
		if more > begin { // days of a month may be in files of different kinds, or have different names
			if from.Piece().Twins {
				w.windows.keepFullest(begin, more)
			} else {
				w.dropDoubled(begin, more, w.e.sources[of[0].Source].Metric, from.Metric)
			}
			w.windows.sort(begin)
		}
	}
	if left := w.windows.Of[columns.Impossible]; len(left) > 0 {
		for _, n := range left[begin:] {
			w.impossible += n
		}
	}
	for _, s := range of {
		if w.e.sources[s.Source].Rows == columns.Samples {
			if err := w.loadEdges(s); err != nil {
				return err
			}
		}
	}
	return nil
}

// loadEdges appends the samples at the edges of windows.
func (w *worker) loadEdges(s stretch) (err error) {
	from, edges := w.e.sources[s.Source], &w.windows.edges
	begin := len(edges.Values)
	if edges.Times, edges.Values, err = w.cursor(s).Samples(s, w.mint, w.maxt, edges.Times, edges.Values); err != nil {
		return err
	}
	if doubled := w.doubled[from.Metric]; doubled != nil {
		n := begin
		for i, t := range edges.Times[begin:] {
			if doubled[levels.EndOf(t, from.Window())] == 0 {
				edges.Times[n], edges.Values[n] = t, edges.Values[begin+i]
				n++
			}
		}
		edges.Times, edges.Values = edges.Times[:n], edges.Values[:n]
	}
	edges.Join(begin, from.ScaleOf(edges.Values[begin:]))
	return nil
}

// cursor returns the one of a stretch's source.
func (w *worker) cursor(s stretch) *days.Cursor {
	if w.cursors[s.Source] == nil {
		w.cursors[s.Source] = w.e.sources[s.Source].Cursor(w.ctx)
	}
	return w.cursors[s.Source]
}

// read appends those samples of a stretch of columns that a leaf looks at.
func (w *worker) read(s stretch) (err error) {
	c := w.cursor(s)
	if w.timeless && s.Inside {
		w.samples.Values, err = c.Values(s, w.samples.Values)
		return err
	}
	w.samples.Times, w.samples.Values, err = c.Samples(s, w.mint, w.maxt, w.samples.Times, w.samples.Values)
	return err
}

// live appends the samples of a series that is not in columns.
func (w *worker) live(s Live) error {
	w.chunks = s.Samples.Iterator(w.chunks)
	for kind := w.chunks.Seek(s.From); kind != chunkenc.ValNone; kind = w.chunks.Next() {
		if kind != chunkenc.ValFloat {
			return ErrUnable // histograms
		}
		t, v := w.chunks.At()
		if t > s.To {
			return nil
		}
		w.samples.Times, w.samples.Values = append(w.samples.Times, t), append(w.samples.Values, int64(math.Float64bits(v)))
	}
	return w.chunks.Err()
}

// series evaluates all leaves for the series whose samples are loaded. Selectors go first: functions do not see stale
// markers.
func (w *worker) series(s stretch) error {
	return w.leaves(s, func(r *result, put putting) {
		if len(w.samples.Values) > 0 {
			r.call.each(&w.samples, put)
		}
	}, func() {
		if w.markers {
			w.samples.DropMarkers(0, w.samples.Scale)
		}
	})
}

// seriesOfWindows is series for one whose windows are loaded.
func (w *worker) seriesOfWindows(s stretch) error {
	return w.leaves(s, func(r *result, put putting) { r.call.eachOfWindows(&w.windows, put) }, w.windows.dropEmpty)
}

// putting takes the value of a leaf at a step.
type putting func(step int, v float64)

// leaves evaluates the leaves by each. clean is called before those that do not see stale markers.
func (w *worker) leaves(s stretch, each func(r *result, put putting), clean func()) error {
	dirty := true
	for _, bare := range []bool{true, false} {
		for _, r := range w.results {
			if r.bare() != bare {
				continue
			}
			if !bare && dirty {
				clean()
				dirty = false
			}
			if err := w.leaf(r, s, each); err != nil {
				return err
			}
		}
	}
	return nil
}

// stepValue is the value of a leaf at a step.
type stepValue struct {
	step int
	v    float64
}

// leaf evaluates a leaf for the series whose samples are loaded.
func (w *worker) leaf(r *result, s stretch, each func(r *result, put putting)) error {
	w.steps = w.steps[:0]
	each(r, w.put)
	if len(r.call.notes) > 0 {
		r.notes.Merge(r.call.notes)
	}
	held := r.call.grown()
	switch {
	case len(w.steps) == 0:
	case r.Aggregation == nil:
		out := output{points: make([]promql.FPoint, 0, min(len(w.steps)+1, r.Grid.steps()))}
		for _, at := range w.steps {
			out.add(r.Grid, at.step, at.v)
		}
		held += len(out.points)
		r.single, r.of = append(r.single, promql.Series{Floats: out.end(r.Grid)}), append(r.of, s)
	default:
		g, err := w.group(r, s)
		if err != nil {
			return err
		}
		held += g.add(w.steps, r.operation)
	}
	return w.hold(held)
}

// hold counts values that are held in memory.
func (w *worker) hold(n int) error {
	if n > 0 && w.e.held.Add(int64(n)) > w.e.MaxSamples {
		return promql.ErrTooManySamples("query execution")
	}
	return nil
}

// group returns the group of a series.
func (w *worker) group(r *result, s stretch) (*group, error) {
	if err := w.name(r, s); err != nil {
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
		g = &group{labels: w.labels(r.naming), steps: r.Grid.steps()}
		r.groups[string(w.key)] = g
	}
	r.last, r.names, r.values = g, append(r.names[:0], w.names...), append(r.values[:0], w.values...)
	return g, nil
}

// nameSingle names the results without an aggregation, day by day: the labels of a day lie together in memory.
func (w *worker) nameSingle() error {
	for _, r := range w.results {
		order := make([]int, len(r.single))
		for i := range order {
			order[i] = i
		}
		slices.SortFunc(order, func(a, b int) int { return cmp.Compare(r.of[a].Source, r.of[b].Source) })
		for _, i := range order {
			if err := w.name(r, r.of[i]); err != nil {
				return err
			}
			r.single[i].Metric = w.labels(r.naming)
		}
	}
	return nil
}

type columnOf struct {
	table *days.Table
	label string
}

// column returns the values of a label. The query holds on to them: series of all days are named in turns, and the
// reader may keep less than all columns. What goes beyond what that keeps counts as samples of 16 bytes.
func (w *worker) column(t *days.Table, label string) (*columns.Labels, error) {
	name := columnOf{t, label}
	if column, ok := w.e.labels.Load(name); ok {
		return column.(*columns.Labels), nil
	}
	column, err := t.Column(w.ctx, label)
	if err != nil {
		return nil, err
	}
	if _, held := w.e.labels.LoadOrStore(name, column); !held && column != nil {
		if size := days.SizeOf(column); w.e.labelBytes.Add(size) > w.e.r.Keeps() {
			if err := w.hold(int(size / 16)); err != nil {
				return nil, err
			}
		}
	}
	return column, nil
}

// column is that of a label of a day's series.
type column struct {
	name string
	*columns.Labels
}

// name finds the labels that the result of a series has: w.names and w.values.
func (w *worker) name(r *result, s stretch) error {
	w.names, w.values = w.names[:0], w.values[:0]
	if metric := w.e.metric(s); r.naming.named && metric != "" {
		w.names, w.values = append(w.names, labels.MetricName), append(w.values, metric)
	}
	if s.Source < 0 {
		w.e.Live[^s.Source].Labels.Range(func(l labels.Label) {
			if r.naming.has(l.Name) {
				w.names, w.values = append(w.names, l.Name), append(w.values, l.Value)
			}
		})
		return nil
	}
	if r.named[s.Source] == nil {
		all := []column{}
		t := w.e.sources[s.Source].Table
		for _, name := range t.Names() {
			if !r.naming.has(name) {
				continue
			}
			values, err := w.column(t, name)
			if err != nil {
				return err
			}
			all = append(all, column{name, values})
		}
		r.named[s.Source] = all
	}
	for _, c := range r.named[s.Source] {
		if v := c.Values[c.Of[s.Row]]; v != "" {
			w.names, w.values = append(w.names, c.name), append(w.values, v)
		}
	}
	return nil
}

// labels returns the labels that name has found.
func (w *worker) labels(n naming) labels.Labels {
	w.builder.Reset()
	for i, name := range w.names {
		w.builder.Add(name, w.values[i])
	}
	if n.named { // it came first
		w.builder.Sort()
	}
	return w.builder.Labels()
}
