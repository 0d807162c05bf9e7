// Package reader executes the scans of a query plan. It applies a scan's function to each series of a merge.Set, on raw
// samples or on the aggregates that the plan has chosen. The result is a stream of series with one value per step.
//
// Results match those of Prometheus up to floating-point rounding, unless they carry an annotation that says otherwise.
package reader

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"sort"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/querier/merge"
	"github.com/varvedb/varve/querier/plan"
	"github.com/varvedb/varve/querier/stream"
)

var (
	// ErrNeedsRaw indicates that aggregates do not give the exact result. The caller must plan the scan without them.
	ErrNeedsRaw = errors.New("scan must read raw samples")
	// ErrUnsupported indicates that the caller must fall back to Prometheus' engine.
	ErrUnsupported = errors.New("threshold scans do not support native histograms")
)

// mode is the form in which a scan loads and evaluates each series.
type mode int

const (
	readSamples       mode = iota // raw floats
	readAggregates                // aggregates, and raw floats where there are none
	readDistributions             // daily value distributions, and raw floats where there are none
	readHistograms                // raw or downsampled points that may be native histograms
)

// Reader evaluates one scan. It does no I/O of its own, but pulls samples from the sources behind its merge.Set. It
// is safe for concurrent use.
type Reader struct {
	plan.Request
	set    *merge.Set
	schema stream.Schema
	budget *budget.Budget

	mode        mode
	columns     []encoding.Column // aggregate columns that any range reads
	downsampled bool              // some ranges are downsampled
	rawFrom     int64             // end of the last downsampled range
	coarse      bool              // some ranges are not aligned with the aggregates

	// What the workers have found so far.
	huge           atomic.Bool // some sum has a term for which downsample.IsHuge is true
	aliasesOverlap atomic.Bool // some interval has data under several aliases
	rowsRead       atomic.Int64

	mu    sync.Mutex // guards annos
	annos annotations.Annotations
}

// New returns a reader for the series in set, which were selected as req describes. sawHistograms is set if they are
// known to include native histograms, whatever the set's summary says. New fails with ErrNeedsRaw or ErrUnsupported.
func New(ctx context.Context, req plan.Request, set *merge.Set, sawHistograms bool) (*Reader, error) {
	rd := &Reader{Request: req, set: set, schema: set.Schema(), budget: budget.FromContext(ctx)}
	for _, r := range req.Ranges {
		if !r.IsRaw() {
			rd.addDownsampled(r)
		}
	}
	if sawHistograms || rd.schema.Histograms {
		// A threshold scan evaluates a subquery such as (x < bool 5)[30d:1m] directly on the samples.
		if rd.Threshold != nil {
			return nil, ErrUnsupported
		}
		if rd.downsampled && rd.mode != readHistograms { // The metric has changed its type.
			return nil, ErrNeedsRaw
		}
		rd.mode = readHistograms
	}
	rd.schema.Histograms = rd.mode == readHistograms
	return rd, nil
}

// addDownsampled notes what a downsampled range needs. The planner chooses the same kind of rows for all of them.
func (rd *Reader) addDownsampled(r scan.Range) {
	rd.downsampled = true
	// The ranges are sorted by time, so the last call wins.
	rd.rawFrom = r.TimeRange.To
	switch {
	case r.Histograms:
		rd.mode = readHistograms
	case r.Distributions:
		rd.mode = readDistributions
	default:
		rd.mode = readAggregates
	}
	rd.coarse = rd.coarse || r.Coarse
	if len(r.Columns) > len(rd.columns) { // Ranges differ only in plan.ExtentColumns, so the longest list has all.
		rd.columns = r.Columns
	}
}

// Schema describes the series that Read returns. They retain their metric name, whatever the scan's function.
func (rd *Reader) Schema() stream.Schema { return rd.schema }

// Size estimates the number of samples or aggregates that the scan reads.
func (rd *Reader) Size() int64 { return rd.set.Summary.Rows }

// Split returns up to n-1 increasing IDs that divide the series into parts of about equal size.
func (rd *Reader) Split(n int) (bounds []encoding.ID) {
	quantiles := rd.set.Summary.Quantiles
	if len(quantiles) == 0 {
		return nil
	}
	for i := 1; i < n; i++ {
		bounds = append(bounds, quantiles[i*len(quantiles)/n])
	}
	return slices.Compact(bounds)
}

// Read returns the series in a range of IDs, ordered by metric name and ID. If keep is not nil, it reads only the
// series that keep accepts. The iterator may return ErrNeedsRaw, or samples.ErrHistograms if the reader must be created
// again with histograms.
func (rd *Reader) Read(ctx context.Context, from, to *encoding.ID, keep func(*stream.Labels) bool) stream.Iterator {
	var w *worker // Created on demand, because it is large and most scans of alerts find nothing.
	merged := rd.set.Read(ctx, source.IDRange{From: from, To: to})
	return func() (*stream.Series, error) {
		for {
			s, err := merged.Next()
			if s == nil {
				if w != nil {
					w.finish()
				}
				return nil, err
			}
			if keep != nil && !keep(&s.Labels) {
				continue
			}
			if w == nil {
				w = newWorker(ctx, rd)
			}
			err = w.evaluate(s)
			budgetErr := w.grow(0) // The buffers may have grown even if the evaluation failed.
			if err != nil {
				return nil, err
			}
			if budgetErr != nil {
				return nil, budgetErr
			}
			w.numSeries++
			if w.numSeries+w.rowsRead > reportInterval {
				w.report()
				if ctx.Err() != nil {
					return nil, ctx.Err()
				}
			}
			if len(w.out.Points)+len(w.out.Histograms) > 0 {
				return &w.out, nil
			}
		}
	}
}

// reportInterval is the number of series and rows after which Read updates the statistics and checks for cancellation.
const reportInterval = 1 << 12

// Err returns the error, if any, that kept a label from being loaded. Series that Read has returned are then invalid.
func (rd *Reader) Err() error {
	_, err := rd.set.Status()
	return err
}

// RowsRead returns the number of samples or aggregates that have been decoded.
func (rd *Reader) RowsRead() int64 { return rd.rowsRead.Load() }

// Annotations returns the annotations for the series that have been read. It reads annos without the lock, so it must
// not run concurrently with an iterator from Read.
func (rd *Reader) Annotations() annotations.Annotations {
	annos, _ := rd.set.Status()
	annos.Merge(rd.annos)
	if rd.huge.Load() {
		annos.Add(fmt.Errorf("%w: sums and averages of %s may be wrong, because its values are close to overflowing "+
			"and raw samples have expired", annotations.PromQLInfo, block.Selector(rd.Matchers)))
	}
	if rd.aliasesOverlap.Load() {
		annos.Add(fmt.Errorf("%w: aliases of %s were merged per downsampling interval; "+
			"set max_source_resolution=0s to merge raw samples", annotations.PromQLInfo, cmp.Or(rd.Metric, "DCGM metrics")))
	}
	rd.annotateCoarse(&annos)
	rd.annotateEstimated(&annos)
	return annos
}

// widthAt returns the width, in ms, of the interval that a range bound at t may split, or 0 if bounds there are exact.
func (rd *Reader) widthAt(t int64) int64 {
	if p := rangeAt(rd.Ranges, t); p != nil && p.Coarse {
		return plan.Granularity(*p)
	}
	return 0
}

// isEstimatedAt reports whether the interval that contains t may have estimated aggregates.
func (rd *Reader) isEstimatedAt(t int64) bool {
	r := rangeAt(rd.Ranges, t)
	return r != nil && r.Estimated
}

// rangeAt returns the scan range whose aggregates cover t, or nil. Like PromQL ranges, the intervals of aggregates are
// left-open, so a scan range covers (From, To].
func rangeAt(ranges []scan.Range, t int64) *scan.Range {
	i := sort.Search(len(ranges), func(i int) bool { return ranges[i].TimeRange.To >= t })
	if i == len(ranges) || t <= ranges[i].TimeRange.From {
		return nil
	}
	return &ranges[i]
}

// annotateCoarse reports the period in which ranges or steps split intervals.
func (rd *Reader) annotateCoarse(annos *annotations.Annotations) {
	var from, to, width int64
	verb := "widened"
	for _, r := range rd.Ranges {
		if !r.Coarse {
			continue
		}
		if r.Estimated {
			verb = "rounded"
		}
		if width == 0 {
			from = r.TimeRange.From
		}
		to = r.TimeRange.To
		width = max(width, plan.Granularity(r))
	}
	if width == 0 {
		return
	}
	annos.Add(fmt.Errorf("%w: raw samples from %s to %s are no longer available; ranges in this period are %s to "+
		"intervals of %s", annotations.PromQLInfo, plan.FormatTime(from), plan.FormatTime(to), verb,
		model.Duration(time.Duration(width)*time.Millisecond)))
}

// annotateEstimated reports the period that has estimated aggregates.
func (rd *Reader) annotateEstimated(annos *annotations.Annotations) {
	estimated := slices.DeleteFunc(slices.Clone(rd.Ranges), func(r scan.Range) bool { return !r.Estimated })
	if len(estimated) == 0 {
		return
	}
	from, to := estimated[0].TimeRange.From, estimated[len(estimated)-1].TimeRange.To
	annos.Add(fmt.Errorf("%w: data from %s to %s was imported as aggregates; sample times are estimated, "+
		"and the value of a gauge is its mean over an interval", annotations.PromQLInfo,
		plan.FormatTime(from), plan.FormatTime(to)))
}

var staleNaN = math.Float64frombits(value.StaleNaN)
