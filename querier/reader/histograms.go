package reader

import (
	"slices"
	"time"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/tsdb/chunkenc"

	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/querier/merge"
	"github.com/varvedb/varve/querier/rangefn"
	"github.com/varvedb/varve/querier/stream"
)

// A scan that may meet native histograms reads each series as a list of points, and runs Prometheus' function on each
// range. Downsampling retains some samples as points, each with the count and sum of the samples skipped after it. The
// function's result is then corrected for the skipped samples.

// loadPoints reads one series into w.points.
func (w *worker) loadPoints(copies []source.Copy) error {
	w.points = w.points[:0]
	w.decoder.startSeries()
	for period := range merge.Periods(copies) {
		appendPeriod := w.appendMergedPoints
		if merge.IsDownsampled(period[0]) {
			appendPeriod = w.appendDownsampledPoints
		}
		if err := appendPeriod(period); err != nil {
			return err
		}
	}
	return nil
}

func (w *worker) appendDownsampledPoints(period []source.Copy) error {
	for _, c := range period {
		cursor, err := merge.Columns(c).Open()
		if err != nil {
			return err
		}
		if w.points, err = cursor.Histograms(c.Ref, w.points); err != nil {
			return err
		}
	}
	return nil
}

func (w *worker) appendMergedPoints(period []source.Copy) error {
	merged, err := w.reader.set.Samples(period)
	if err != nil {
		return err
	}
	mint, maxt := w.reader.set.Bounds(period[0])
	// A counter reset hint refers to the preceding sample, which downsampling may have dropped. AppendPoints clears the
	// hints, so that the engine detects resets from the values.
	if w.reader.downsampled {
		w.points, err = downsample.AppendPoints(w.points, merged.Iterator(nil), mint, maxt)
	} else {
		w.points, err = w.appendRawPoints(w.points, merged.Iterator(nil), mint, maxt)
	}
	return err
}

// histogramsPerCheck is the number of histograms that are decoded between checks of the budget and the context.
const histogramsPerCheck = 1 << 10

// appendRawPoints is like downsample.AppendPoints, but keeps counter reset hints.
func (w *worker) appendRawPoints(
	dst []downsample.Point, it chunkenc.Iterator, mint, maxt int64,
) ([]downsample.Point, error) {
	periodStart := len(dst)
	for kind := it.Seek(mint); kind != chunkenc.ValNone && it.AtT() <= maxt; kind = it.Next() {
		var p downsample.Point
		if kind == chunkenc.ValFloat {
			p.T, p.F = it.At()
		} else {
			followsOtherPeriod := periodStart > 0 && len(dst) == periodStart
			p = w.decoder.decode(it, followsOtherPeriod, w.reader.SkipBuckets)
		}
		dst = append(dst, p)
		if p.H != nil && len(dst)%histogramsPerCheck == 0 {
			if err := w.reserveAtLeast(int64(len(dst) * p.H.Size())); err != nil {
				return dst, err
			}
			if err := w.ctx.Err(); err != nil {
				return dst, err
			}
		}
	}
	return dst, it.Err()
}

// histogramDecoder decodes the histograms of one series in time order, across all of its periods.
type histogramDecoder struct {
	current     histogram.FloatHistogram
	previous    histogram.FloatHistogram // The last one whose buckets were skipped, with its buckets.
	hasPrevious bool
}

func (d *histogramDecoder) startSeries() { d.hasPrevious = false }

// decode returns the histogram at the iterator's position. With skipBuckets, it has only the fields that
// promql.HistogramStatsIterator returns.
func (d *histogramDecoder) decode(it chunkenc.Iterator, followsOtherPeriod, skipBuckets bool) downsample.Point {
	t, h := it.AtFloatHistogram(&d.current)
	if value.IsStaleNaN(h.Sum) {
		// A Point represents every stale marker as a float.
		return downsample.Point{T: t, F: h.Sum}
	}
	if followsOtherPeriod && h.CounterResetHint == histogram.NotCounterReset {
		// The hint refers to the preceding sample of its own chunk, but the other period may end with a later one.
		h.CounterResetHint = histogram.UnknownCounterReset
	}
	if !skipBuckets {
		return downsample.Point{T: t, H: h.Copy()}
	}

	// Some resets show only in the buckets: from [100, 1] to [1, 101], the count grows. The hint must preserve them.
	stats := &histogram.FloatHistogram{CounterResetHint: h.CounterResetHint, Schema: h.Schema, Count: h.Count, Sum: h.Sum}
	if h.CounterResetHint == histogram.UnknownCounterReset && d.hasPrevious {
		stats.CounterResetHint = histogram.NotCounterReset
		if h.DetectReset(&d.previous) {
			stats.CounterResetHint = histogram.CounterReset
		}
	}
	h.CopyTo(&d.previous)
	d.hasPrevious = true
	return downsample.Point{T: t, H: stats}
}

// evalPoints evaluates the scan on w.points.
func (w *worker) evalPoints(out *stream.Series) error {
	if len(w.points) == 0 {
		return nil
	}
	c := w.outer
	bytes := int64(0)
	for _, p := range w.points {
		if p.H != nil {
			bytes += int64(p.H.Size())
		}
	}
	for step := range c.Steps.Len() {
		v, ok := w.evalPointsAt(c.Steps.At(step))
		switch {
		case ok && v.H != nil:
			out.Histograms = append(out.Histograms, stream.HPoint{Step: step, H: v.H})
			bytes += int64(v.H.Size())
		case ok:
			out.Points = append(out.Points, stream.Point{Step: step, V: v.F})
			c.CheckCounterName()
		}
		if err := w.grow(bytes); err != nil {
			return err
		}
		if err := w.ctx.Err(); err != nil {
			return err
		}
	}
	return nil
}

// evalPointsAt returns the scan's value at a timestamp, or false if there is none.
func (w *worker) evalPointsAt(at int64) (promql.Sample, bool) {
	c := w.outer
	all := w.points
	end := at - c.Offset
	start := end - c.Range
	if c.IsInstant() {
		n := downsample.CountUpTo(all, end)
		if n == 0 {
			return promql.Sample{}, false
		}
		p := all[n-1] // also represents any samples skipped after it
		// DownsampleHistograms skips only samples between two that it keeps, and keeps stale markers. With Skipped, the
		// series thus goes on past end, and p stands in for its latest sample even if p precedes the lookback window.
		ok := !value.IsStaleNaN(p.F) && (p.T > start || p.Skipped > 0)
		if c.Func.Func == "timestamp" {
			return promql.Sample{F: float64(p.T) / 1000}, ok
		}
		return promql.Sample{F: p.F, H: p.H}, ok
	}

	low, high := downsample.CountUpTo(all, start), downsample.CountUpTo(all, end)
	followsSkipped := low > 0 && all[low-1].Skipped != 0
	if low == high && !followsSkipped { // The range has no samples, and widening must not extend the series.
		return promql.Sample{}, false
	}
	// Where only downsampled data exists, the range grows to whole intervals: (10:20, 11:20] to (10:00, 12:00].
	wideStart, wideEnd := c.widen(start, end)
	points := all[downsample.CountUpTo(all, wideStart):downsample.CountUpTo(all, wideEnd)]
	if slices.ContainsFunc(points, func(p downsample.Point) bool { return p.Skipped > 0 }) {
		return w.evalDownsampled(points, wideStart, wideEnd)
	}
	w.fill(all[low:high], false)
	return c.Call(c.Func.Func, c.Args, at, w.inRange)
}

// evalDownsampled evaluates a range in which samples were skipped.
func (w *worker) evalDownsampled(points []downsample.Point, start, end int64) (v promql.Sample, ok bool) {
	c := w.outer
	name := c.Func.Func
	n := w.fill(points, name == "sum_over_time" || name == "avg_over_time")
	factor := float64(c.Range) / float64(end-start) // 1, unless the range was widened
	switch name {
	case "count_over_time":
		return promql.Sample{F: n * factor}, true
	case "avg_over_time":
		factor = 1 / n
		fallthrough
	case "sum_over_time":
		v, ok = c.Call("sum_over_time", c.Args, end, w.inRange)
	case "rate":
		name = "increase"
		factor /= (time.Duration(c.Range) * time.Millisecond).Seconds()
		fallthrough
	case "increase", "delta":
		// The extrapolation depends on the number of samples, which the engine would take to be only the retained ones.
		// It is therefore applied here, with n.
		// all is not empty, because samples are skipped only after a histogram.
		all := w.inRange.Histograms
		first, last := all[0], all[len(all)-1]
		// Use exactly the sampled range, so that the engine does not extrapolate.
		selector := *c.Args[0].(*parser.MatrixSelector)
		selector.Range = time.Duration(last.T-first.T) * time.Millisecond
		v, ok = c.Call(name, parser.Expressions{&selector}, last.T+c.Offset, w.inRange)
		if ok {
			factor *= rangefn.ExtrapolationFactor(v.H.Count, first.H.Count, first.T, last.T, n, start, end, name == "increase")
		}
	default:
		return c.Call(name, c.Args, end+c.Offset, w.inRange)
	}
	if ok {
		// v.H is set: the range has a histogram, and the engine returns nothing for a mix with floats.
		v.H.Mul(factor)
	}
	return v, ok
}

// fill loads points into w.inRange and returns the number of raw samples they represent. With withSums, it adds each
// sum of skipped samples as an extra sample.
func (w *worker) fill(points []downsample.Point, withSums bool) (n float64) {
	s := &w.inRange
	s.Floats = s.Floats[:0]
	s.Histograms = s.Histograms[:0]
	for _, p := range points {
		switch {
		case p.H != nil:
			s.Histograms = append(s.Histograms, promql.HPoint{T: p.T, H: p.H})
		case value.IsStaleNaN(p.F):
			continue
		default:
			s.Floats = append(s.Floats, promql.FPoint{T: p.T, F: p.F})
		}
		n += float64(1 + p.Skipped)
		if withSums && p.Sum != nil {
			s.Histograms = append(s.Histograms, promql.HPoint{T: p.T, H: p.Sum})
		}
	}
	return n
}
