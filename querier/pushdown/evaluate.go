// Package pushdown executes the scans of a query plan directly on Parquet blocks, so that the PromQL engine receives
// one value per step and group instead of every sample.
//
// Results match the engine's up to floating-point rounding, unless they carry an annotation that says otherwise.
package pushdown

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"runtime"
	"slices"
	"sort"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/util/annotations"
	"golang.org/x/sync/errgroup"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/querier/plan"
)

// ErrUnsupported indicates that the caller must fall back to the PromQL engine.
var ErrUnsupported = errors.New("scan does not support pushdown")

// Evaluate executes req and returns each scan's result series, sorted by labels. Each gap in a series starts with a
// staleness marker. It returns promql.ErrTooManySamples if it would exceed req.MaxSamples, and ErrUnsupported if the
// data requires the engine.
func Evaluate(
	ctx context.Context, r *scan.Reader, req plan.Request,
) ([][]promql.Series, annotations.Annotations, error) {
	mint, maxt := req.Bounds()
	sources, err := r.Sources(ctx, req.Tenant, req.Matchers(), req.Ranges, mint, maxt, true)
	if err != nil {
		return nil, nil, err
	}
	e := &evaluation{Request: req, r: r, sources: sources}
	for _, p := range req.Ranges {
		if p.Resolution > 0 {
			e.columns, e.downsampled, e.distributions, e.histograms = p.Columns, p.Manifest, p.Distributions, p.Histograms
			e.coarse = e.coarse || p.Coarse
		}
	}
	if !e.histograms && slices.ContainsFunc(sources, func(s *scan.Source) bool { return s.Scale == encoding.ChunkScale }) {
		return nil, nil, ErrUnsupported // the engine is just as fast on raw histograms
	}
	if err := e.assignIDs(ctx); err != nil {
		return nil, nil, err
	}
	e.setFactors()
	tasks := e.tasks(runtime.GOMAXPROCS(0))
	workers := make([]*worker, min(runtime.GOMAXPROCS(0), len(tasks)))
	group, groupCtx := errgroup.WithContext(ctx)
	var next atomic.Int64
	for i := range workers {
		w := newWorker(groupCtx, e)
		workers[i] = w
		defer w.close()
		group.Go(func() (err error) {
			defer func() {
				if p := recover(); p != nil { // PromQL functions panic on invalid arguments
					err = fmt.Errorf("evaluate scan of %s: %v", req.Scans[0].Metric, p)
					if _, bug := p.(runtime.Error); !bug {
						err = series.Errorf(series.Invalid, "%v", p)
					}
				}
			}()
			for {
				i := int(next.Add(1)) - 1
				if i >= len(tasks) {
					return w.setLabels()
				}
				if err := w.run(tasks[i]); err != nil {
					return err
				}
			}
		})
	}
	if err := group.Wait(); err != nil {
		return nil, nil, err
	}
	return e.result(workers)
}

// metric returns a series' metric name, mapping aliases to the queried name.
func (e *evaluation) metric(s rowRange) string {
	if len(e.Aliases) > 0 {
		return e.Scans[0].Metric
	}
	if s.Source < 0 {
		return e.StoreSeries[^s.Source].Labels.Get(model.MetricNameLabel)
	}
	return e.sources[s.Source].Metric
}

type evaluation struct {
	plan.Request
	r          *scan.Reader
	sources    []*scan.Source
	numSamples atomic.Int64 // values in memory

	columns       []encoding.Column // aggregate columns to read
	downsampled   *block.Manifest   // any downsampled block in the plan, or nil
	distributions bool              // the plan reads value distributions
	coarse        bool              // some ranges are not aligned with the aggregates
	histograms    bool              // the plan reads downsampled native histograms
	overlaps      atomic.Bool       // some interval has data under several aliases

	labels     sync.Map     // label columns by columnKey
	labelBytes atomic.Int64 // total size of labels
}

// result merges the workers' partial results.
func (e *evaluation) result(workers []*worker) (results [][]promql.Series, annos annotations.Annotations, err error) {
	for i, sc := range e.Scans {
		var out []promql.Series
		var groups []map[string]*group
		for _, w := range workers {
			partial := w.results[i]
			annos.Merge(partial.annos)
			groups = append(groups, partial.groups)
			out = append(out, partial.series...)
		}
		if sc.Aggregation != nil && len(groups) > 0 {
			operation := aggregations[sc.Aggregation.Op]
			for _, g := range mergeGroups(groups, operation.merge) {
				if param, ok := plan.AsNumber(sc.Aggregation.Param); ok {
					operation.value = func(c *cell) float64 { return g.quantile(param.Val, c) }
				}
				if s := g.series(sc.Steps, operation.value); len(s.Floats) > 0 { // worker.sweep can leave empty groups
					out = append(out, s)
				}
			}
			if sc.Aggregation.Op == parser.AVG && e.downsampled == nil && slices.ContainsFunc(out, overflows) {
				return nil, nil, ErrUnsupported
			}
		}
		if sc.Absent {
			out = invert(sc, out)
		}
		slices.SortFunc(out, func(a, b promql.Series) int { return labels.Compare(a.Metric, b.Metric) })
		results = append(results, out)
	}
	e.annotateOutOfRange(&annos, workers)
	e.annotateAliases(&annos)
	e.annotateCoarse(&annos)
	return results, annos, nil
}

func (e *evaluation) annotateOutOfRange(annos *annotations.Annotations, workers []*worker) {
	metric, n := cmp.Or(e.Scans[0].Metric, block.Selector(e.Scans[0].Matchers).String()), int64(0)
	for _, w := range workers {
		n += w.outOfRange
	}
	if n > 0 {
		annos.Add(fmt.Errorf("%w: excluded %d out-of-range samples of %s; set max_source_resolution=0s to include them",
			annotations.PromQLInfo, n, metric))
	}
}

func (e *evaluation) isDownsampled(s rowRange) bool {
	return s.Source >= 0 && e.sources[s.Source].Resolution() > 0
}

// widthAt returns the interval, in ms, that range bounds at t are rounded to, or 0 if they are exact.
func (e *evaluation) widthAt(t int64) int64 {
	if p := rangeAt(e.Ranges, t); p != nil && p.Coarse {
		return plan.Granularity(*p)
	}
	return 0
}

// rangeAt returns the scan range whose aggregates cover t, or nil.
func rangeAt(ranges []scan.Range, t int64) *scan.Range {
	i := sort.Search(len(ranges), func(i int) bool { return ranges[i].TimeRange.To >= t })
	if i == len(ranges) || t <= ranges[i].TimeRange.From {
		return nil
	}
	return &ranges[i]
}

// annotateCoarse reports the period for which range bounds were rounded.
func (e *evaluation) annotateCoarse(annos *annotations.Annotations) {
	var from, to, width int64
	for _, r := range e.Ranges {
		if !r.Coarse {
			continue
		}
		if width == 0 {
			from = r.TimeRange.From
		}
		to, width = r.TimeRange.To, max(width, plan.Granularity(r))
	}
	if width > 0 {
		annos.Add(fmt.Errorf("%w: raw samples from %s to %s are no longer available; "+
			"ranges in this period are rounded to intervals of %s", annotations.PromQLInfo,
			formatTime(from), formatTime(to), model.Duration(time.Duration(width)*time.Millisecond)))
	}
}

func formatTime(ms int64) string { return time.UnixMilli(ms).UTC().Format(time.RFC3339) }

// overflows reports whether s has an infinite value. Pushdown computes avg from a sum, which can overflow where the
// engine's mean would not.
func overflows(s promql.Series) bool {
	return slices.ContainsFunc(s.Floats, func(p promql.FPoint) bool { return math.IsInf(p.F, 0) })
}
