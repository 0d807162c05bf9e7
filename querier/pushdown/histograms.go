package pushdown

import (
	"cmp"
	"slices"
	"time"

	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"

	"github.com/varvedb/varve/blocks/downsample"
)

// For native histograms, only the selector and its function are pushed down. Downsampling retains some samples as
// points, each with the count and sum of the samples skipped after it. The engine's function runs on the points, and
// the result is corrected for the skipped samples.

// loadPoints reads the row ranges of one series into w.points.
func (w *worker) loadPoints(rows []rowRange) (err error) {
	w.points = w.points[:0]
	for _, s := range rows {
		if s.Source < 0 { // Not read from Parquet: the complement of Source is an index into StoreSeries.
			ss := &w.e.StoreSeries[^s.Source]
			w.points, err = downsample.AppendPoints(w.points, ss.Samples.Iterator(nil), ss.From, ss.To)
		} else {
			mid := len(w.points)
			w.points, err = w.cursor(s).Histograms(s, w.points)
			if p := w.e.sources[s.Source].Range(); p.HAReplicas { // Another HA replica may cover the same time.
				start := downsample.CountUpTo(w.points[:mid], p.TimeRange.From-1)
				w.points = append(w.points[:start], downsample.MergePoints(w.points[start:mid], w.points[mid:], p.Resolution)...)
			}
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// evalPoints evaluates all scans on the loaded series.
func (w *worker) evalPoints(s rowRange) error {
	for _, r := range w.results {
		var out promql.Series
		active := false // the previous step had a value
		for step := range r.Steps.Len() {
			at, size := r.Steps.At(step), 1
			v, ok := r.call.evalPoints(w.points, at)
			switch {
			case ok && v.H != nil:
				out.Histograms, size = append(out.Histograms, promql.HPoint{T: at, H: v.H}), v.H.Size()/16
			case ok:
				out.Floats = append(out.Floats, promql.FPoint{T: at, F: v.F})
				r.call.checkCounterName()
			case active:
				out.Floats = append(out.Floats, promql.FPoint{T: at, F: staleNaN})
			default:
				continue
			}
			active = ok
			if err := cmp.Or(w.reserve(size), w.ctx.Err()); err != nil {
				return err
			}
		}
		r.annos.Merge(r.call.annos)
		if len(out.Floats)+len(out.Histograms) > 0 {
			r.series, r.rows = append(r.series, out), append(r.rows, s)
		}
	}
	return nil
}

// evalPoints returns the scan's value at a timestamp, or false if there is none.
func (c *call) evalPoints(all []downsample.Point, at int64) (promql.Sample, bool) {
	end := at - c.scan.Offset
	start := end - c.scan.Range
	if c.scan.Call == nil {
		n := downsample.CountUpTo(all, end)
		if n == 0 {
			return promql.Sample{}, false
		}
		p := all[n-1] // also represents any samples skipped after it
		return promql.Sample{F: p.F, H: p.H}, !value.IsStaleNaN(p.F) && (p.T > start || p.Skipped > 0)
	}
	from, to := c.aggEval.roundRange(start, end)
	points := all[downsample.CountUpTo(all, from):downsample.CountUpTo(all, to)]
	if slices.ContainsFunc(points, func(p downsample.Point) bool { return p.Skipped > 0 }) {
		return c.evalDownsampled(points, from, to)
	}
	c.fill(all[downsample.CountUpTo(all, start):downsample.CountUpTo(all, end)], false)
	return c.callEngine(c.scan.FuncName(), c.scan.Args, at)
}

// evalDownsampled evaluates a range in which samples were skipped.
func (c *call) evalDownsampled(points []downsample.Point, start, end int64) (v promql.Sample, ok bool) {
	name := c.scan.FuncName()
	n := c.fill(points, name == "sum_over_time" || name == "avg_over_time")
	factor := float64(c.scan.Range) / float64(end-start) // 1, unless the range was rounded
	switch name {
	case "count_over_time":
		return promql.Sample{F: n * factor}, true
	case "avg_over_time":
		factor = 1 / n
		fallthrough
	case "sum_over_time":
		v, ok = c.callEngine("sum_over_time", c.scan.Args, end)
	case "rate":
		name, factor = "increase", factor/(time.Duration(c.scan.Range)*time.Millisecond).Seconds()
		fallthrough
	case "increase", "delta":
		all := c.matrix[0].Histograms
		first, last := all[0], all[len(all)-1]
		// Use exactly the sampled range, so that the engine does not extrapolate.
		selector := *c.scan.Args[0].(*parser.MatrixSelector)
		selector.Range = time.Duration(last.T-first.T) * time.Millisecond
		if v, ok = c.callEngine(name, parser.Expressions{&selector}, last.T+c.scan.Offset); ok {
			factor *= extrapolationFactor(v.H.Count, first.H.Count, first.T, last.T, n, start, end, name == "increase")
		}
	default:
		return c.callEngine(name, c.scan.Args, end+c.scan.Offset)
	}
	if ok {
		v.H.Mul(factor)
	}
	return v, ok
}

// fill loads points into c.matrix and returns the number of raw samples they represent. With withSums, it adds each sum
// of skipped samples as an extra sample.
func (c *call) fill(points []downsample.Point, withSums bool) (n float64) {
	s := &c.matrix[0]
	s.Floats, s.Histograms = s.Floats[:0], s.Histograms[:0]
	for _, p := range points {
		switch {
		case p.H != nil:
			s.Histograms = append(s.Histograms, promql.HPoint{T: p.T, H: p.H})
		case value.IsStaleNaN(p.F):
			continue
		default:
			s.Floats = append(s.Floats, promql.FPoint{T: p.T, F: p.F})
		}
		if n += float64(1 + p.Skipped); withSums && p.Sum != nil {
			s.Histograms = append(s.Histograms, promql.HPoint{T: p.T, H: p.Sum})
		}
	}
	return n
}

// callEngine applies a PromQL function to c.matrix.
func (c *call) callEngine(name string, args parser.Expressions, at int64) (promql.Sample, bool) {
	if len(c.matrix[0].Floats)+len(c.matrix[0].Histograms) == 0 {
		return promql.Sample{}, false
	}
	c.helper.Ts = at
	out, annos := promql.FunctionCalls[name](c.params, c.matrix, args, &c.helper)
	if c.annos.Merge(annos); len(out) == 0 {
		return promql.Sample{}, false
	}
	return out[0], true
}
