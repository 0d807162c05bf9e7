package reader

import (
	"cmp"
	"context"
	"slices"
	"sort"
	"sync"
	"unsafe"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/blocks/stored"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/samples"
	"github.com/varvedb/varve/querier/plan"
	"github.com/varvedb/varve/querier/stream"
)

// Estimates returns the series of the downsampled blocks in req.Ranges, with estimated samples in place of the expired
// ones; see sampleModel. req must be for a bare selector and be planned with PlanExpired. counter indicates
// that the query treats the series as counters.
//
// Aggregates are read as the iterators reach them, so ctx must remain valid until then.
func Estimates(
	ctx context.Context, r *scan.Reader, req plan.Request, counter bool,
) (all []*Estimate, annos annotations.Annotations, err error) {
	rd := &Reader{Request: req, blocks: r, budget: budget.FromContext(ctx)}
	if err := rd.open(ctx); err != nil {
		return nil, nil, err
	}
	rd.histograms = false // they are estimated rather than rounded
	shared := &estimator{ctx: ctx, reader: rd, counter: counter}
	for i, s := range rd.sources { // Load the labels now, because later errors would go unnoticed.
		if len(s.Series) > 0 {
			rd.tables[i].Append(nil, s.Series[0].Row)
		}
	}
	for merger := rd.merge(IDRange{}); merger.next() && ctx.Err() == nil; {
		all = append(all, &Estimate{shared, rd.labels(merger.rows[0], merger.metric), slices.Clone(merger.rows)})
		if err := rd.budget.Reserve(estimateBytes + int64(len(merger.rows))*int64(unsafe.Sizeof(rowRange{}))); err != nil {
			return nil, nil, err
		}
	}
	if err := cmp.Or(ctx.Err(), rd.Err()); err != nil {
		return nil, nil, err
	}
	if len(all) > 0 {
		rd.annotateCoarse(&annos)
	}
	return all, annos, nil
}

// estimateBytes approximates the memory that a query holds for an Estimate, apart from its rows.
const estimateBytes = 512

// estimator reads aggregates for all series of one Estimates call. It is safe for concurrent use.
type estimator struct {
	ctx     context.Context
	reader  *Reader
	counter bool

	mu   sync.Mutex // guards idle and err
	idle []*worker  // Concurrent reads take a worker each, because they would keep rewinding shared cursors.
	// err is set once the query is canceled or out of memory. Later reads fail too, because some callers rely on that.
	err error
}

// withWorker calls f with a worker that nothing else is using.
func (e *estimator) withWorker(f func(*worker) error) error {
	e.mu.Lock()
	if len(e.idle) == 0 {
		e.idle = append(e.idle, newWorker(e.ctx, e.reader))
	}
	w := e.idle[len(e.idle)-1]
	w.measureCursors()
	e.err = cmp.Or(e.err, e.ctx.Err(), w.grow(int64(cap(w.segments))*int64(unsafe.Sizeof(segment{}))))
	if err := e.err; err != nil {
		e.mu.Unlock()
		return err
	}
	e.idle = e.idle[:len(e.idle)-1]
	e.mu.Unlock()

	err := f(w)
	e.mu.Lock()
	defer e.mu.Unlock()
	e.idle = append(e.idle, w)
	return err
}

// segment is a group of consecutive samples: an aggregate, a staleness marker, or a retained native histogram with the
// samples skipped after it.
type segment struct {
	summary
	histogram, next *histogram.FloatHistogram // next is the following retained histogram
}

// loadSegments sets w.segments to at least the needed segments of a series' rows in one scan range, in time order.
func (w *worker) loadSegments(rows []rowRange, needed samples.Spans) error {
	if metric := w.reader.metric(rows[0]); metric != w.metric {
		w.close()
		w.metric = metric
	}
	dst := w.segments[:0]
	var floats, histograms []rowRange
	for _, s := range rows {
		if w.reader.sources[s.Source].Scale == encoding.ChunkScale {
			histograms = append(histograms, s)
		} else {
			floats = append(floats, s)
		}
	}
	if err := w.loadPoints(histograms); err != nil {
		return err
	}
	for i, p := range w.points {
		s := segment{summary: sampleSummary(p.T, p.F), histogram: p.H}
		if p.Skipped > 0 && i+1 < len(w.points) {
			next := w.points[i+1]
			s.n, s.lastAt, s.next = float64(1+p.Skipped), next.T-(next.T-p.T)/int64(1+p.Skipped), next.H
		}
		dst = append(dst, s)
	}
	if err := w.loadAggregates(floats); err != nil {
		return err
	}
	var parts []summary
	for i := range w.aggregates.Len() {
		if !needed.Overlaps(w.aggregates.starts[i]+1, w.aggregates.Columns[encoding.Time][i]) {
			continue
		}
		if w.aggregates.Columns[encoding.Count][i] > 0 {
			parts = w.aggregates.split(i, parts)
			for _, s := range parts {
				dst = append(dst, segment{summary: s})
			}
		}
		if at, stale := w.aggregates.staleAt(i); stale {
			dst = append(dst, segment{summary: sampleSummary(at, staleNaN)})
		}
	}
	if len(w.points) > 0 && w.aggregates.Len() > 0 { // the metric changed its type within a month
		sort.SliceStable(dst, func(i, k int) bool { return dst[i].firstAt < dst[k].firstAt })
	}
	w.segments = dst
	return nil
}

// Estimate is a plan.Series of estimated samples.
type Estimate struct {
	estimator *estimator
	labels    stream.Labels
	rows      []rowRange
}

// Labels implements storage.Series.
func (s *Estimate) Labels() labels.Labels {
	return stored.BuildLabels(s.labels.List(make([]labels.Label, 0, 32)))
}

// ID implements plan.Series.
func (s *Estimate) ID() encoding.ID { return s.rows[0].ID }

// Get implements plan.Series.
func (s *Estimate) Get(name string) string { return s.labels.Get(name) }

// AppendLabels implements plan.Series.
func (s *Estimate) AppendLabels(dst []labels.Label) []labels.Label {
	return append(dst, s.labels.List(dst[len(dst):])...)
}

// Days returns the UTC days in which the series may have samples.
func (s *Estimate) Days() (days []block.TimeRange) {
	for _, r := range s.estimator.reader.Ranges {
		for from := r.TimeRange.From; from < r.TimeRange.To; from = days[len(days)-1].To {
			to := min(downsample.IntervalEnd(from+1, plan.DayMillis), r.TimeRange.To)
			days = append(days, block.TimeRange{From: from, To: to})
		}
	}
	return days
}

// HasHistograms implements samples.Reader.
func (s *Estimate) HasHistograms() bool {
	return slices.ContainsFunc(s.rows, func(r rowRange) bool {
		return s.estimator.reader.sources[r.Source].Scale == encoding.ChunkScale
	})
}

// AppendFloats implements samples.Reader. It estimates only the needed samples.
func (s *Estimate) AppendFloats(dst *samples.Floats, mint, maxt int64, limit int) error {
	if s.HasHistograms() {
		return samples.AppendByIterator(dst, s, mint, maxt, limit)
	}
	return s.estimator.withWorker(func(w *worker) error {
		model := &w.model
		return forEachRange(s.rows, func(rows []rowRange) error {
			err := w.loadSegments(rows, dst.Needed)
			for i := 0; err == nil && i < len(w.segments); i++ {
				seg := &w.segments[i]
				from, to := max(mint, seg.firstAt), min(maxt, seg.lastAt)
				switch {
				case seg.n == 1 && from <= to: // Most segments are boundary samples.
					dst.Add(from, seg.last, 0)
				case dst.Needed.Overlaps(from, to):
					model.fit(seg.summary, s.estimator.counter)
					for from, to := range dst.Needed.Within(from, to) {
						model.appendSamples(dst, from, to)
					}
				}
				mint = max(mint, seg.lastAt+1) // Segments may overlap if a label was renamed.
			}
			return err
		})
	})
}

// Iterator implements storage.Series.
func (s *Estimate) Iterator(chunkenc.Iterator) chunkenc.Iterator {
	return &estimateIterator{estimator: s.estimator, rows: s.rows}
}

// estimateIterator holds the segments of one scan range at a time, and computes only the samples that it stops at.
type estimateIterator struct {
	estimator *estimator
	rows      []rowRange // of the scan ranges not yet loaded
	segments  []segment  // starting with the current one
	model     sampleModel
	index     int // of the current sample in model
	t         int64
	kind      chunkenc.ValueType
	err       error
}

func (it *estimateIterator) Next() chunkenc.ValueType {
	switch {
	case it.kind == chunkenc.ValNone:
		mint, _ := it.estimator.reader.Bounds()
		return it.Seek(mint)
	case it.index+1 == it.model.count:
		return it.Seek(it.t + 1)
	}
	it.index++
	it.t = it.model.time(it.index)
	return it.kind
}

func (it *estimateIterator) Seek(t int64) chunkenc.ValueType {
	if it.kind != chunkenc.ValNone && t <= it.t {
		return it.kind
	}
	if it.kind == chunkenc.ValNone || t > it.model.lastAt {
		if it.kind = chunkenc.ValNone; !it.seekSegment(t) {
			return it.kind
		}
		it.model.fit(it.segments[0].summary, it.estimator.counter)
		if it.kind = chunkenc.ValFloat; it.segments[0].histogram != nil {
			it.kind = chunkenc.ValFloatHistogram
		}
	}
	it.index = it.model.countUpTo(max(t, it.model.firstAt) - 1)
	it.t = it.model.time(it.index)
	return it.kind
}

// seekSegment advances to the first segment with a sample at or after t. It returns false if there is none.
func (it *estimateIterator) seekSegment(t int64) bool {
	for {
		it.segments = it.segments[sort.Search(len(it.segments), func(i int) bool { return it.segments[i].lastAt >= t }):]
		if len(it.segments) > 0 || len(it.rows) == 0 || it.err != nil {
			return len(it.segments) > 0
		}
		n := rowsInRange(it.rows)
		if it.estimator.reader.sources[it.rows[0].Source].Range().TimeRange.To > t {
			it.err = it.estimator.withWorker(func(w *worker) error {
				err := w.loadSegments(it.rows[:n], samples.Spans{})
				if err == nil {
					it.segments, w.segments = w.segments, nil
				}
				return err
			})
		}
		it.rows = it.rows[n:]
	}
}

func (it *estimateIterator) At() (int64, float64) { return it.t, it.model.value(it.index) }
func (it *estimateIterator) AtT() int64           { return it.t }
func (it *estimateIterator) AtST() int64          { return 0 }
func (it *estimateIterator) Err() error           { return it.err }

func (it *estimateIterator) AtHistogram(*histogram.Histogram) (int64, *histogram.Histogram) {
	panic("BUG: estimated histograms have float counts")
}

// AtFloatHistogram interpolates linearly between the retained histograms.
func (it *estimateIterator) AtFloatHistogram(h *histogram.FloatHistogram) (int64, *histogram.FloatHistogram) {
	if h == nil {
		h = &histogram.FloatHistogram{}
	}
	s := &it.segments[0]
	if it.index == 0 || s.next == nil {
		s.histogram.CopyTo(h)
		return it.t, h
	}
	// Scale the difference, so that rounding errors cannot make an unchanged bucket decrease.
	s.next.CopyTo(h)
	_, _, _, err := h.Sub(s.histogram)
	if err == nil {
		_, _, _, err = h.Mul(float64(it.index) / s.n).Add(s.histogram)
	}
	if h.CounterResetHint = s.histogram.CounterResetHint; err != nil {
		it.err = err
	}
	return it.t, h
}
