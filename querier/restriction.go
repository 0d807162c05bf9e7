package querier

import (
	"cmp"
	"context"
	"errors"
	"math"
	"slices"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/exemplar"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/metadata"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/index"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/restriction"
	"github.com/varvedb/varve/pkg/series"
)

// restrictedIngesters is the querier's only way to read the ingesters. It applies the restriction of the request, as
// scan.Reader does for the bucket. It must not embed the store, so that a new method cannot bypass the restriction.
type restrictedIngesters struct{ unrestricted IngesterStore }

func (s restrictedIngesters) Querier(
	ctx context.Context, tenant string, mint, maxt int64, skip series.BlockSet,
) (storage.Querier, series.BlockSet, error) {
	q, covered, err := s.unrestricted.Querier(ctx, tenant, mint, maxt, skip)
	if r := restriction.FromContext(ctx); r.Applies() && err == nil {
		q = restrictedQuerier[storage.SeriesSet]{q, r, func(sets []storage.SeriesSet) storage.SeriesSet {
			return storage.NewMergeSeriesSet(sets, 0, storage.ChainedSeriesMerge)
		}}
	}
	return q, covered, err
}

func (s restrictedIngesters) ChunkQuerier(
	ctx context.Context, tenant string, mint, maxt int64, skip series.BlockSet,
) (storage.ChunkQuerier, series.BlockSet, error) {
	q, covered, err := s.unrestricted.ChunkQuerier(ctx, tenant, mint, maxt, skip)
	if r := restriction.FromContext(ctx); r.Applies() && err == nil {
		q = restrictedQuerier[storage.ChunkSeriesSet]{q, r, func(sets []storage.ChunkSeriesSet) storage.ChunkSeriesSet {
			return storage.NewMergeChunkSeriesSet(sets, 0, storage.NewConcatenatingChunkSeriesMerger())
		}}
	}
	return q, covered, err
}

// restrictedQuerier is a storage.Querier or a storage.ChunkQuerier, depending on the type of its sets.
type restrictedQuerier[Set any] struct {
	unrestricted interface {
		storage.LabelQuerier
		Select(context.Context, bool, *storage.SelectHints, ...*labels.Matcher) Set
	}
	restriction restriction.Restriction
	merge       func(sorted []Set) Set
}

func (q restrictedQuerier[Set]) Select(
	ctx context.Context, sorted bool, hints *storage.SelectHints, matchers ...*labels.Matcher,
) Set {
	var sets []Set
	selectors := q.restriction.Narrow(matchers)
	for _, selector := range selectors {
		sets = append(sets, q.unrestricted.Select(ctx, sorted || len(selectors) > 1, hints, selector...))
	}
	return q.merge(sets)
}

func (q restrictedQuerier[Set]) LabelNames(
	ctx context.Context, hints *storage.LabelHints, matchers ...*labels.Matcher,
) ([]string, annotations.Annotations, error) {
	var u labelUnion
	for _, selector := range q.restriction.Narrow(matchers) {
		if err := u.add(q.unrestricted.LabelNames(ctx, hints, selector...)); err != nil {
			return nil, nil, err
		}
	}
	return u.sorted(hints), u.annos, nil
}

func (q restrictedQuerier[Set]) LabelValues(
	ctx context.Context, name string, hints *storage.LabelHints, matchers ...*labels.Matcher,
) ([]string, annotations.Annotations, error) {
	var u labelUnion
	for _, selector := range q.restriction.Narrow(matchers) {
		if err := u.add(q.unrestricted.LabelValues(ctx, name, hints, selector...)); err != nil {
			return nil, nil, err
		}
	}
	return u.sorted(hints), u.annos, nil
}

func (q restrictedQuerier[Set]) SkipBlocks(blocks series.BlockSet) {
	if s, ok := q.unrestricted.(blockSkipper); ok {
		s.SkipBlocks(blocks)
	}
}

func (q restrictedQuerier[Set]) Close() error { return q.unrestricted.Close() }

func (s restrictedIngesters) ExemplarQuerier(ctx context.Context, tenant string) (storage.ExemplarQuerier, error) {
	q, err := s.unrestricted.ExemplarQuerier(ctx, tenant)
	r := restriction.FromContext(ctx)
	if !r.Applies() || err != nil {
		return q, err
	}
	return exemplarFunc(func(start, end int64, selectors ...[]*labels.Matcher) ([]exemplar.QueryResult, error) {
		var narrowed [][]*labels.Matcher
		for _, matchers := range selectors {
			narrowed = append(narrowed, r.Narrow(matchers)...)
		}
		return q.Select(start, end, narrowed...)
	}), nil
}

// exemplarFunc implements storage.ExemplarQuerier.
type exemplarFunc func(start, end int64, selectors ...[]*labels.Matcher) ([]exemplar.QueryResult, error)

func (f exemplarFunc) Select(start, end int64, selectors ...[]*labels.Matcher) ([]exemplar.QueryResult, error) {
	return f(start, end, selectors...)
}

// FamilySuffixes lists the suffixes that each metric type appends to its family name.
var FamilySuffixes = map[model.MetricType][]string{
	model.MetricTypeCounter:        {"_total"},
	model.MetricTypeInfo:           {"_info"},
	model.MetricTypeSummary:        {"_sum", "_count"},
	model.MetricTypeHistogram:      {"_bucket", "_sum", "_count"},
	model.MetricTypeGaugeHistogram: {"_bucket", "_sum", "_count", "_gsum", "_gcount"},
}

// Metadata has no labels, so a restriction permits that of the metrics of which the ingesters hold a permitted series.
func (s restrictedIngesters) Metadata(
	ctx context.Context, tenant, family string,
) (map[string][]metadata.Metadata, error) {
	all, incomplete := s.unrestricted.Metadata(ctx, tenant, family)
	if !restriction.FromContext(ctx).Applies() || len(all) == 0 {
		return all, incomplete
	}
	q, _, err := s.Querier(ctx, tenant, 0, math.MaxInt64, nil)
	if err != nil {
		return nil, err
	}
	defer q.Close()
	metrics, warnings, err := q.LabelValues(ctx, model.MetricNameLabel, nil)
	if err != nil {
		return nil, err
	}
	permitted := map[string][]metadata.Metadata{}
	for name, entries := range all {
		exists := func(suffix string) bool {
			_, ok := slices.BinarySearch(metrics, name+suffix)
			return ok
		}
		for _, m := range entries {
			if exists("") || slices.ContainsFunc(FamilySuffixes[m.Type], exists) {
				permitted[name] = append(permitted[name], m)
			}
		}
	}
	return permitted, cmp.Or(incomplete, errors.Join(warnings.AsErrors()...))
}

// HeadStats indexes the permitted series in the head's time range. It does not count their chunks.
func (s restrictedIngesters) HeadStats(
	ctx context.Context, tenant, label string, limit int,
) (*tsdb.Stats, int64, error) {
	head, chunks, err := s.unrestricted.HeadStats(ctx, tenant, label, limit)
	if !restriction.FromContext(ctx).Applies() {
		return head, chunks, err
	}
	if err != nil || head == nil || head.MinTime > head.MaxTime {
		return nil, 0, err
	}
	q, _, err := s.Querier(ctx, tenant, head.MinTime, head.MaxTime, nil)
	if err != nil {
		return nil, 0, err
	}
	defer q.Close()
	stats, postings := &tsdb.Stats{MinTime: head.MinTime, MaxTime: head.MaxTime}, index.NewMemPostings()
	set := q.Select(ctx, false, &storage.SelectHints{Start: head.MinTime, End: head.MaxTime, Func: "series"})
	for ctx.Err() == nil && set.Next() {
		if err := budget.FromContext(ctx).Reserve(selectedSeriesBytes); err != nil {
			return nil, 0, err
		}
		stats.NumSeries++
		postings.Add(storage.SeriesRef(stats.NumSeries), set.At().Labels())
	}
	stats.IndexPostingStats = postings.Stats(label, limit, labels.SizeOfLabels)
	return stats, 0, cmp.Or(set.Err(), ctx.Err(), errors.Join(set.Warnings().AsErrors()...))
}
