package leaves

import (
	"cmp"
	"slices"
	"time"

	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"

	"github.com/varvedb/varve/blocks/days"
	levels "github.com/varvedb/varve/blocks/downsample"
)

// Of a metric with native histograms, a leaf is the selector with its function, and the engine does the rest. The
// engine's own function gets the samples that a level has kept. Its result is then corrected by those that were
// skipped.

// lowestOf returns the leaves without what stands around their selectors and functions.
func lowestOf(all []*Leaf) (lowest []*Leaf) {
	for _, l := range all {
		if l.lowest != nil {
			l = l.lowest
		}
		alone := *l
		alone.Aggregation = nil // that of absent
		lowest = append(lowest, &alone)
	}
	return lowest
}

// histograms chooses a level of native histograms. The stores read all other time.
func (q *Question) histograms(o offer) days.Piece {
	o.levels = slices.DeleteFunc(o.levels, func(m *days.Manifest) bool {
		return m.Window > 0 && m.Form(q.Leaves[0].Metric) != days.Histograms
	})
	unknown := func(l *Leaf) bool { return l.function() == "changes" } // among skipped samples
	if o.samples = nil; len(o.levels) == 0 || len(q.Others) > 0 || slices.ContainsFunc(q.Leaves, unknown) {
		return days.Piece{}
	}
	p := q.windows(o)
	p.Edges, p.Histograms = false, true
	return p
}

// loadPoints reads one series.
func (w *worker) loadPoints(of []stretch) (err error) {
	w.points = w.points[:0]
	for _, s := range of {
		if s.Source < 0 {
			live := &w.e.Live[^s.Source]
			w.points, err = levels.Points(w.points, live.Samples.Iterator(nil), live.From, live.To)
		} else {
			more := len(w.points)
			w.points, err = w.cursor(s).Histograms(s, w.points)
			if p := w.e.sources[s.Source].Piece(); p.Twins {
				begin := levels.UpTo(w.points[:more], p.Span.From-1)
				w.points = append(w.points[:begin], levels.Fullest(w.points[begin:more], w.points[more:], p.Window)...)
			}
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// seriesOfPoints evaluates all leaves for the series that was read.
func (w *worker) seriesOfPoints(s stretch) error {
	for _, r := range w.results {
		var out promql.Series
		open := false // the step before has a value
		for step := range r.Grid.steps() {
			at, held := r.Grid.at(step), 1
			v, ok := r.call.ofPoints(w.points, at)
			switch {
			case ok && v.H != nil:
				out.Histograms, held = append(out.Histograms, promql.HPoint{T: at, H: v.H}), v.H.Size()/16
			case ok:
				out.Floats = append(out.Floats, promql.FPoint{T: at, F: v.F})
				r.call.noteName()
			case open:
				out.Floats = append(out.Floats, promql.FPoint{T: at, F: stale})
			default:
				continue
			}
			open = ok
			if err := cmp.Or(w.hold(held), w.ctx.Err()); err != nil {
				return err
			}
		}
		r.notes.Merge(r.call.notes)
		if len(out.Floats)+len(out.Histograms) > 0 {
			r.single, r.of = append(r.single, out), append(r.of, s)
		}
	}
	return nil
}

// ofPoints returns the value of the leaf at a time (Unix ms), false if there is none.
func (c *call) ofPoints(all []levels.Point, at int64) (promql.Sample, bool) {
	end := at - c.l.offset
	begin := end - c.l.window
	if c.l.Call == nil {
		n := levels.UpTo(all, end)
		if n == 0 {
			return promql.Sample{}, false
		}
		p := all[n-1] // if samples were skipped after it, nothing finer is left, and it holds for them
		return promql.Sample{F: p.F, H: p.H}, !value.IsStaleNaN(p.F) && (p.T > begin || p.Skipped > 0)
	}
	from, to := c.sums.widen(begin, end)
	some := all[levels.UpTo(all, from):levels.UpTo(all, to)]
	if slices.ContainsFunc(some, func(p levels.Point) bool { return p.Skipped > 0 }) {
		return c.ofThinned(some, from, to)
	}
	c.fill(all[levels.UpTo(all, begin):levels.UpTo(all, end)], false)
	return c.engine(c.l.function(), c.l.args, at)
}

// ofThinned is ofPoints for a range in which samples were skipped.
func (c *call) ofThinned(some []levels.Point, begin, end int64) (v promql.Sample, ok bool) {
	name := c.l.function()
	n := c.fill(some, name == "sum_over_time" || name == "avg_over_time")
	factor := float64(c.l.window) / float64(end-begin) // 1, unless the range was widened
	switch name {
	case "count_over_time":
		return promql.Sample{F: n * factor}, true
	case "avg_over_time":
		factor = 1 / n
		fallthrough
	case "sum_over_time":
		v, ok = c.engine("sum_over_time", c.l.args, end)
	case "rate":
		name, factor = "increase", factor/(time.Duration(c.l.window)*time.Millisecond).Seconds()
		fallthrough
	case "increase", "delta":
		all := c.matrix[0].Histograms
		first, last := all[0], all[len(all)-1]
		// Over a range from the first sample to the last one, the engine does not extrapolate.
		over := *c.l.args[0].(*parser.MatrixSelector)
		over.Range = time.Duration(last.T-first.T) * time.Millisecond
		if v, ok = c.engine(name, parser.Expressions{&over}, last.T+c.l.offset); ok {
			factor *= extension(v.H.Count, first.H.Count, first.T, last.T, n, begin, end, name == "increase")
		}
	default:
		return c.engine(name, c.l.args, end+c.l.offset)
	}
	if ok {
		v.H.Mul(factor)
	}
	return v, ok
}

// fill makes points the samples that the engine's function gets. With sums, each sum of skipped ones is a sample, too.
// It returns how many samples the points stand for.
func (c *call) fill(some []levels.Point, sums bool) (n float64) {
	s := &c.matrix[0]
	s.Floats, s.Histograms = s.Floats[:0], s.Histograms[:0]
	for _, p := range some {
		switch {
		case p.H != nil:
			s.Histograms = append(s.Histograms, promql.HPoint{T: p.T, H: p.H})
		case value.IsStaleNaN(p.F):
			continue
		default:
			s.Floats = append(s.Floats, promql.FPoint{T: p.T, F: p.F})
		}
		if n += float64(1 + p.Skipped); sums && p.Sum != nil {
			s.Histograms = append(s.Histograms, promql.HPoint{T: p.T, H: p.Sum})
		}
	}
	return n
}

// engine calls a function of the engine with what fill has made.
func (c *call) engine(name string, args parser.Expressions, at int64) (promql.Sample, bool) {
	if len(c.matrix[0].Floats)+len(c.matrix[0].Histograms) == 0 {
		return promql.Sample{}, false
	}
	c.helper.Ts = at
	out, notes := promql.FunctionCalls[name](c.params, c.matrix, args, &c.helper)
	if c.notes.Merge(notes); len(out) == 0 {
		return promql.Sample{}, false
	}
	return out[0], true
}
