package querier

import (
	"cmp"
	"slices"
	"strings"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"

	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/stored"
	"github.com/varvedb/varve/querier/plan"
)

// seriesList is the result of a Select. Unless that asks for label order, series are ordered by metric name and ID.
type seriesList = stored.List[plan.Series]

// asSeries adapts a series of a foreign storage.Queryable. The querier's own are returned as they are.
func asSeries(s storage.Series) plan.Series {
	if own, ok := s.(plan.Series); ok {
		return own
	}
	return withLabels(s, s.Labels(), &encoding.Hasher{})
}

// readAll appends the series of set to list.
func readAll(list *seriesList, set storage.SeriesSet) {
	for list.Error == nil && set.Next() {
		list.Series = stored.Collect(list.Series, asSeries(set.At()), set)
	}
	list.Annotations.Merge(set.Warnings())
	list.Error = cmp.Or(list.Error, set.Err())
}

// sortSeries sorts by labels, or else by metric name and ID.
func sortSeries(series []plan.Series, byLabels bool) {
	type keyed struct {
		plan.Series
		labels labels.Labels
		metric string
		id     encoding.ID
	}
	keys := make([]keyed, len(series))
	for i, s := range series {
		if keys[i].Series = s; byLabels {
			keys[i].labels = s.Labels()
		} else {
			keys[i].metric, keys[i].id = s.Get(model.MetricNameLabel), s.ID()
		}
	}
	slices.SortFunc(keys, func(a, b keyed) int {
		if byLabels {
			return labels.Compare(a.labels, b.labels)
		}
		return cmp.Or(strings.Compare(a.metric, b.metric), a.id.Compare(b.id))
	})
	for i := range keys {
		series[i] = keys[i].Series
	}
}

// labeledSeries is a Series whose labels have been built.
type labeledSeries struct {
	chunkenc.Iterable
	labels labels.Labels
	id     encoding.ID
}

func withLabels(samples chunkenc.Iterable, ls labels.Labels, hasher *encoding.Hasher) plan.Series {
	return &labeledSeries{samples, ls, hasher.ID(ls)}
}

func (s *labeledSeries) Labels() labels.Labels  { return s.labels }
func (s *labeledSeries) ID() encoding.ID        { return s.id }
func (s *labeledSeries) Get(name string) string { return s.labels.Get(name) }

func (s *labeledSeries) AppendLabels(dst []labels.Label) []labels.Label {
	s.labels.Range(func(l labels.Label) { dst = append(dst, l) })
	return dst
}
