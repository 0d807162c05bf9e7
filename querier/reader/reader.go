// Package reader executes the scans of a query plan. It reads compacted blocks column by column, at the resolutions
// that the plan has chosen, and joins them with the series that the querier's regular read path supplies for all other
// times. The result is a stream of series with one value per step.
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
	"unsafe"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/querystats"
	"github.com/varvedb/varve/pkg/samples"
	"github.com/varvedb/varve/querier/plan"
	"github.com/varvedb/varve/querier/stream"
)

var (
	// ErrNeedsRaw indicates that the blocks in the request's ranges cannot be evaluated directly. The caller must plan
	// the scan again without ranges.
	ErrNeedsRaw = errors.New("scan must read raw samples through the regular read path")
	// ErrUnsupported indicates that the caller must fall back to Prometheus' engine.
	ErrUnsupported = errors.New("threshold scans do not support native histograms")
)

// rowRange locates part of a series. A negative Source refers to StoreSeries[^Source] instead of a file.
type rowRange = scan.RowRange

// Reader evaluates one scan. It is safe for concurrent use.
type Reader struct {
	plan.Request
	blocks   *scan.Reader
	sources  []*scan.Source
	tables   []stream.LabelTable // parallel to sources
	storeIDs []encoding.ID       // parallel to StoreSeries
	metrics  []metricRows
	schema   stream.Schema
	budget   *budget.Budget

	columns       []encoding.Column // aggregate columns that any range reads
	downsampled   *block.Manifest   // any downsampled block in the plan, or nil
	rawFrom       int64             // end of the last downsampled range
	distributions bool              // the plan reads value distributions
	coarse        bool              // some ranges are not aligned with the aggregates
	histograms    bool              // there may be native histograms
	renames       bool              // some results have a label under another name than the stored one
	mixedLabels   bool              // the series have both names of a renamed label, so some may have to be merged
	huge          atomic.Bool       // some sum has a term for which isHuge is true
	overlaps      atomic.Bool       // some interval has data under several aliases

	labelBytes atomic.Int64 // total size of the pinned labels
	labelErr   atomic.Pointer[error]
	rowsRead   atomic.Int64

	mu    sync.Mutex // guards annos
	annos annotations.Annotations
}

// Open finds the series that req selects. r may be nil if req has no ranges. ctx must remain valid while the series and
// their labels are in use. Besides read errors, it returns ErrNeedsRaw, ErrUnsupported or a NeedsMergeError.
func Open(ctx context.Context, r *scan.Reader, req plan.Request) (*Reader, error) {
	rd := &Reader{Request: req, blocks: r, budget: budget.FromContext(ctx)}
	if err := rd.open(ctx); err != nil {
		return nil, err
	}
	if !rd.histograms {
		rd.histograms = rd.findHistograms()
		if rd.histograms && len(rd.Ranges) > 0 && rd.Threshold == nil {
			return nil, ErrNeedsRaw
		}
	}
	if rd.histograms && rd.Threshold != nil {
		return nil, ErrUnsupported
	}
	if err := rd.checkMerges(); err != nil {
		return nil, err
	}
	rd.describe(ctx)
	return rd, cmp.Or(rd.Err(), rd.budget.Reserve(int64(len(rd.StoreSeries))*int64(unsafe.Sizeof(rowRange{}))))
}

// findHistograms reports whether there are native histograms. Looking at a StoreSeries loads its chunks, which is
// cheaper right before they are decoded. Unless rd.MixedTypes is set, it therefore looks at only one series per metric.
func (rd *Reader) findHistograms() bool {
	for _, m := range rd.metrics {
		for _, list := range m.lists {
			if source := list[0].Source; source >= 0 && rd.sources[source].Scale == encoding.ChunkScale {
				return true
			}
			for i := 0; i < len(list) && list[i].Source < 0 && (i == 0 || rd.MixedTypes); i++ {
				if samples.HasHistograms(rd.StoreSeries[^list[i].Source].Series) {
					return true
				}
			}
		}
	}
	return false
}

// describe sets rd.schema.
func (rd *Reader) describe(ctx context.Context) {
	var known sync.Map
	rd.schema.Histograms = rd.histograms
	rd.schema.Has = func(name string) bool {
		if name == model.MetricNameLabel || rd.renames && alias.Named(name) != (alias.Spellings{}) {
			return true
		}
		has, ok := known.Load(name)
		if !ok {
			has = rd.hasLabel(ctx, name, func(string) bool { return true })
			known.Store(name, has)
		}
		return has.(bool)
	}
	rd.schema.MixedMetadata = len(rd.metrics) > 1 ||
		rd.schema.Has(model.MetricTypeLabel) || rd.schema.Has(model.MetricUnitLabel)
	if !rd.schema.MixedMetadata {
		rd.schema.IDScheme = rd.idScheme(ctx)
	}
}

// Schema describes the series that Read returns. They retain their metric name, whatever the scan's function.
func (rd *Reader) Schema() stream.Schema { return rd.schema }

// Read returns the series in a range of IDs, ordered by metric name and ID. If keep is not nil, it reads only the
// series that keep accepts. The iterator may return ErrNeedsRaw, or samples.ErrHistograms if the scan must be opened
// again with MixedTypes.
func (rd *Reader) Read(ctx context.Context, from, to *encoding.ID, keep func(*stream.Labels) bool) stream.Iterator {
	w, merger, stats := newWorker(ctx, rd), rd.merge(IDRange{from, to}), querystats.FromContext(ctx)
	var numSeries int64
	report := func() {
		stats.Series.Add(numSeries)
		stats.Samples.Add(w.rowsRead)
		rd.rowsRead.Add(w.rowsRead)
		numSeries, w.rowsRead = 0, 0
	}
	return func() (*stream.Series, error) {
		for merger.next() {
			if keep != nil {
				if w.out.Labels = rd.labels(merger.rows[0], merger.metric); !keep(&w.out.Labels) {
					continue
				}
			}
			if err := cmp.Or(w.evaluate(merger.metric, merger.rows), w.grow(0)); err != nil {
				return nil, err
			}
			if numSeries++; numSeries+w.rowsRead > reportInterval {
				w.measureCursors()
				if report(); ctx.Err() != nil {
					return nil, ctx.Err()
				}
			}
			if len(w.out.Points)+len(w.out.Histograms) > 0 {
				return &w.out, nil
			}
		}
		report()
		w.close()
		rd.budget.Release(w.reserved)
		rd.mu.Lock()
		defer rd.mu.Unlock()
		rd.annos.Merge(w.outer.Annotations)
		w.reserved, w.outer.Annotations = 0, nil
		return nil, nil
	}
}

// reportInterval is the number of series and rows after which Read updates the statistics and checks for cancellation.
const reportInterval = 1 << 12

// Err returns the error, if any, that kept a label from being loaded. Series that Read has returned are then invalid.
func (rd *Reader) Err() error {
	if err := rd.labelErr.Load(); err != nil {
		return *err
	}
	return nil
}

// RowsRead returns the number of samples or aggregates that have been decoded.
func (rd *Reader) RowsRead() int64 { return rd.rowsRead.Load() }

// Annotations returns the annotations for the series that have been read.
func (rd *Reader) Annotations() (annos annotations.Annotations) {
	if rd.huge.Load() {
		annos.Add(fmt.Errorf("%w: sums and averages of %s may be wrong, because its values are close to overflowing "+
			"and raw samples have expired", annotations.PromQLInfo, block.Selector(rd.Matchers)))
	}
	rd.annotateAliases(&annos)
	rd.annotateCoarse(&annos)
	return annos
}

// open finds the selected series and orders them.
func (rd *Reader) open(ctx context.Context) error {
	rd.restrictToShard()
	if err := rd.findSources(ctx); err != nil {
		return err
	}
	if err := rd.resolveLabelAliases(ctx); err != nil {
		return err
	}
	for _, p := range rd.Ranges {
		if p.Resolution > 0 {
			rd.downsampled, rd.distributions, rd.histograms = p.Manifest, p.Distributions, p.Histograms
			rd.rawFrom = p.TimeRange.To
			if rd.coarse = rd.coarse || p.Coarse; len(p.Columns) > len(rd.columns) {
				rd.columns = p.Columns
			}
		}
	}
	rd.setFactors()
	if err := rd.assignIDs(ctx); err != nil {
		return err
	}
	rd.openTables(ctx)
	rd.groupByMetric()
	return nil
}

// restrictToShard drops the series of other shards before they are looked at.
func (rd *Reader) restrictToShard() {
	if rd.Shard == (encoding.Shard{}) {
		return
	}
	rd.StoreSeries = slices.DeleteFunc(rd.StoreSeries, func(s plan.StoreSeries) bool { return !rd.Shard.Contains(s.ID()) })
	for i := range rd.Ranges {
		rd.Ranges[i].Shard = rd.Shard
	}
}

func (rd *Reader) findSources(ctx context.Context) error {
	if len(rd.Ranges) == 0 {
		return nil
	}
	mint, maxt := rd.Bounds()
	rd.sources = nil
	for _, matchers := range rd.Selectors() {
		sources, err := rd.blocks.SourcesWithin(ctx, rd.budget, rd.Tenant, matchers, rd.Ranges, mint, maxt, true)
		if err != nil {
			return err
		}
		if offset := int32(len(rd.sources)); offset > 0 {
			for _, s := range sources {
				for i := range s.Series {
					s.Series[i].Source += offset
				}
			}
		}
		rd.sources = append(rd.sources, sources...)
	}
	return nil
}

// metric returns a series' metric name, mapping aliases to the queried name.
func (rd *Reader) metric(s rowRange) string {
	if len(rd.Aliases) > 0 {
		return rd.Metric
	}
	if s.Source < 0 {
		return rd.StoreSeries[^s.Source].Get(model.MetricNameLabel)
	}
	return rd.sources[s.Source].Metric
}

func (rd *Reader) isDownsampled(s rowRange) bool {
	return s.Source >= 0 && rd.sources[s.Source].Resolution() > 0
}

// widthAt returns the width, in ms, of the interval that a range bound at t may split, or 0 if bounds there are exact.
func (rd *Reader) widthAt(t int64) int64 {
	if p := rangeAt(rd.Ranges, t); p != nil && p.Coarse {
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

// annotateCoarse reports the period in which ranges or steps split intervals.
func (rd *Reader) annotateCoarse(annos *annotations.Annotations) {
	var from, to, width int64
	for _, r := range rd.Ranges {
		if !r.Coarse {
			continue
		}
		if width == 0 {
			from = r.TimeRange.From
		}
		to, width = r.TimeRange.To, max(width, plan.Granularity(r))
	}
	if width == 0 {
		return
	}
	annos.Add(fmt.Errorf("%w: raw samples from %s to %s are no longer available; ranges in this period are widened to "+
		"intervals of %s", annotations.PromQLInfo, formatTime(from), formatTime(to),
		model.Duration(time.Duration(width)*time.Millisecond)))
}

func formatTime(ms int64) string { return time.UnixMilli(ms).UTC().Format(time.RFC3339) }

// isHuge reports whether v is finite, but large enough that a sum with it may overflow. Such a sum depends on the order
// of its terms, and an average cannot be derived from it, so it takes raw samples to match Prometheus.
func isHuge(v float64) bool { return math.Abs(v) > huge && !math.IsInf(v, 0) }

const huge = 1e290

var staleNaN = math.Float64frombits(value.StaleNaN)
