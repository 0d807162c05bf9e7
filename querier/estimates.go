package querier

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/samples"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/querier/plan"
	"github.com/varvedb/varve/querier/reader"
)

// Where raw samples have expired, PromQL reads samples that are estimated from the aggregates, so that every function
// has a result. Other readers, such as remote read, never get them, because they cannot be told of the estimate.

type estimatesKey struct{}

// withEstimates returns a context in which Select adds estimated samples.
func withEstimates(ctx context.Context) context.Context {
	return context.WithValue(ctx, estimatesKey{}, true)
}

// selectEstimates returns the matching series whose raw samples have expired, or nil if there are none or ctx does not
// allow estimates.
func (f *fanout) selectEstimates(
	ctx context.Context, hints *storage.SelectHints, matchers []*labels.Matcher,
) *estimateSet {
	if ctx.Value(estimatesKey{}) == nil || f.compacted == nil || hints == nil || f.ingestersCover(hints.Start) {
		return nil
	}
	set, err := f.compacted.estimates(ctx, hints, matchers)
	switch {
	case err == nil:
		return set
	case series.PartialAllowed(ctx) && ctx.Err() == nil && !errors.Is(err, budget.ErrExceeded):
		set = &estimateSet{}
		set.annos.Add(fmt.Errorf("partial response: failed to read downsampled data: %w", err))
		return set
	}
	return &estimateSet{err: iterationError(ctx, err)}
}

func (cr *compactedReader) estimates(
	ctx context.Context, hints *storage.SelectHints, matchers []*labels.Matcher,
) (*estimateSet, error) {
	tenantID, replicaLabels, ok := cr.eligible(ctx)
	sc := plan.Select(matchers, replicaLabels)
	if !ok || sc.KeepsReplicas {
		return nil, nil
	}
	blocks, err := cr.compactedBlocks(ctx, tenantID, replicaLabels)
	if err != nil {
		return nil, fmt.Errorf("query bucket: %w", err)
	}
	sc.Steps, sc.Range = plan.Steps{Start: hints.End, End: hints.End, Step: 1}, hints.End-hints.Start+1
	req := plan.Request{Scan: sc, Tenant: tenantID}
	annos := req.PlanExpired(blocks, plan.SplitRanges(blocks, hints.Start, hints.End))
	if len(req.Ranges) == 0 {
		return nil, nil
	}
	estimates, extra, err := reader.Estimates(ctx, cr.reader, req, plan.IsCounterFunc(hints.Func))
	if err != nil || len(estimates) == 0 {
		return nil, err
	}
	return &estimateSet{isExpired: cr.expiredFunc(ctx, &req, blocks), series: estimates, annos: annos.Merge(extra)}, nil
}

// estimateSet holds the estimated series of a Select.
type estimateSet struct {
	isExpired func(ls labels.Labels, day block.TimeRange) bool
	series    []*reader.Estimate
	annos     annotations.Annotations
	err       error
}

// addTo merges the estimates into raw. The result is sorted as sortSeries does it.
func (s *estimateSet) addTo(raw storage.SeriesSet, byLabels bool) storage.SeriesSet {
	type key struct {
		metric string
		id     encoding.ID
	}
	list := &seriesList{Annotations: s.annos, Error: s.err}
	readAll(list, raw)
	index := make(map[key]int, len(list.Series))
	for i, r := range list.Series {
		index[key{r.Get(model.MetricNameLabel), r.ID()}] = i
	}
	list.Series = slices.Grow(list.Series, len(s.series))
	for _, estimate := range s.series {
		if i, ok := index[key{estimate.Get(model.MetricNameLabel), estimate.ID()}]; ok {
			list.Series[i] = &labeledSeries{&partlyEstimated{list.Series[i], estimate, s}, estimate.Labels(), estimate.ID()}
		} else {
			list.Series = append(list.Series, estimate)
		}
	}
	sortSeries(list.Series, byLabels)
	return list
}

// partlyEstimated combines a series' raw samples with its estimated ones. On a day that has both, the raw samples win,
// unless they arrived after the others had expired.
type partlyEstimated struct {
	raw      storage.Series
	estimate *reader.Estimate
	set      *estimateSet
}

func (s *partlyEstimated) Iterator(chunkenc.Iterator) chunkenc.Iterator {
	var rawDays, estimatedDays []block.TimeRange
	for _, day := range daysWithSamples(s.estimate, daysWithSamples(s.raw, s.estimate.Days())) {
		if s.set.isExpired(s.estimate.Labels(), day) {
			estimatedDays = append(estimatedDays, day)
		} else {
			rawDays = append(rawDays, day)
		}
	}
	return storage.ChainSampleIteratorFromIterators(nil, []chunkenc.Iterator{
		scan.MaskIterator(s.raw.Iterator(nil), estimatedDays), scan.MaskIterator(s.estimate.Iterator(nil), rawDays),
	})
}

// AppendFloats reads in bulk in the usual case, in which there are no raw samples among the estimated days.
func (s *partlyEstimated) AppendFloats(dst *samples.Floats, mint, maxt int64, limit int) error {
	var early samples.Floats
	days := s.estimate.Days()
	if err := samples.Append(&early, s.raw, days[0].From, days[len(days)-1].To-1, 1); err != nil || early.Len() > 0 {
		return samples.AppendByIterator(dst, s, mint, maxt, limit)
	}
	from := dst.Len()
	if err := s.estimate.AppendFloats(dst, mint, maxt, samples.All); err != nil {
		return err
	}
	mid := dst.Len()
	err := samples.Append(dst, s.raw, mint, maxt, samples.All)
	dst.Merge(from, mid) // for raw samples before the estimated days
	return err
}

func (s *partlyEstimated) HasHistograms() bool {
	return s.estimate.HasHistograms() || samples.HasHistograms(s.raw)
}

// daysWithSamples filters the sorted days in place. It ignores read errors, which recur when the query reads s.
func daysWithSamples(s storage.Series, days []block.TimeRange) []block.TimeRange {
	it := s.Iterator(nil)
	return slices.DeleteFunc(days, func(day block.TimeRange) bool {
		return it.Seek(day.From) == chunkenc.ValNone || it.AtT() >= day.To
	})
}
