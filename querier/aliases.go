package querier

import (
	"context"
	"errors"
	"slices"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/pkg/alias"
)

// Aliases are equivalent names of a metric, such as before and after an exporter upgrade. They apply only to PromQL:
// remote read and the series and label endpoints return the stored names. See docs/design/deduplication.md.

// lookupAliases returns the metric name that matchers require, and its aliases unless the request disables them.
func (f *fanout) lookupAliases(ctx context.Context, matchers []*labels.Matcher) (metric string, aliases []alias.Alias) {
	if requestOptions(ctx).NoAliases {
		return "", nil
	}
	for _, m := range matchers {
		if m.Name == model.MetricNameLabel {
			if m.Type != labels.MatchEqual || metric != "" {
				return "", nil
			}
			metric = m.Value
		}
	}
	return metric, f.aliases.Aliases(metric)
}

// hasAliasData reports whether an alias of the selected metric may have samples in [mint, maxt]. It checks only metric
// names, so the samples may belong to other series or lie elsewhere in an overlapping block.
func (f *fanout) hasAliasData(ctx context.Context, mint, maxt int64, matchers []*labels.Matcher) bool {
	_, aliases := f.lookupAliases(ctx, matchers)
	if len(aliases) == 0 {
		return false
	}
	q := f.newSampleQuerier(mint, maxt)
	defer q.Close()
	names := alias.Matchers(nil, aliasNames(aliases))
	values, _, err := q.lazyQuerier.LabelValues(ctx, model.MetricNameLabel, nil, names...)
	return err != nil || len(values) > 0 // on error, assume so; reading the samples will report the error
}

func aliasNames(aliases []alias.Alias) (names []string) {
	for _, n := range aliases {
		names = append(names, n.Name)
	}
	return names
}

// aliasQueryable expands selectors to include metric aliases.
type aliasQueryable struct{ f *fanout }

func (a aliasQueryable) Querier(mint, maxt int64) (storage.Querier, error) {
	return a.f.newAliasQuerier(mint, maxt), nil
}

func (f *fanout) newAliasQuerier(mint, maxt int64) *aliasQuerier {
	return &aliasQuerier{sampleQuerier: f.newSampleQuerier(mint, maxt)}
}

type aliasQuerier struct {
	*sampleQuerier
	padded []*sampleQuerier // opened by Select over the wider time range that merging aliases needs
}

func (q *aliasQuerier) Close() error {
	errs := []error{q.sampleQuerier.Close()}
	for _, p := range q.padded {
		errs = append(errs, p.Close())
	}
	return errors.Join(errs...)
}

func (q *aliasQuerier) Select(
	ctx context.Context, sorted bool, hints *storage.SelectHints, matchers ...*labels.Matcher,
) storage.SeriesSet {
	metric, aliases := q.f.lookupAliases(ctx, matchers)
	if len(aliases) == 0 || hints == nil {
		return q.sampleQuerier.Select(ctx, sorted, hints, matchers...)
	}
	names := append([]alias.Alias{{Name: metric, Factor: 1}}, aliases...)
	matchers = alias.Matchers(matchers, aliasNames(names))
	return &aliasSet{
		SeriesSet: q.sampleQuerier.Select(ctx, sorted, hints, matchers...),
		q:         q, names: names, start: hints.Start, end: hints.End, sorted: sorted,
		pos: -1, annotated: make([]bool, len(names)),
		selectPadded: func() storage.SeriesSet {
			paddedHints := *hints
			paddedHints.Start, paddedHints.End = alias.ReadRange(hints.Start, hints.End)
			padded := q.f.newSampleQuerier(paddedHints.Start, paddedHints.End)
			q.padded = append(q.padded, padded)
			return padded.Select(ctx, false, &paddedHints, matchers...)
		},
	}
}

// aliasSet merges series that differ only in which alias they are stored under. The first call to Next reads the whole
// input. If it finds an alias, it reads again over a wider range, so that the merge does not depend on the query range.
type aliasSet struct {
	storage.SeriesSet
	q            *aliasQuerier
	names        []alias.Alias // the queried name comes first
	start, end   int64         // query range, Unix ms
	sorted       bool
	selectPadded func() storage.SeriesSet // repeats the Select over the wider time range that merging needs

	loaded    bool
	series    []storage.Series
	pos       int
	annotated []bool // whether annos already mentions names[i]
	annos     annotations.Annotations
}

func (s *aliasSet) Next() bool {
	if !s.loaded {
		s.loaded = true
		if s.load(); s.Err() == nil && slices.ContainsFunc(s.series, s.isAlias) {
			s.SeriesSet = s.selectPadded()
			s.load()
			s.merge()
		}
	}
	s.pos++
	return s.pos < len(s.series) && s.Err() == nil
}

func (s *aliasSet) At() storage.Series { return s.series[s.pos] }

func (s *aliasSet) Warnings() annotations.Annotations {
	var all annotations.Annotations
	all.Merge(s.SeriesSet.Warnings())
	return all.Merge(s.annos)
}

func (s *aliasSet) load() {
	s.series = nil
	for s.SeriesSet.Next() {
		s.series = append(s.series, s.SeriesSet.At())
	}
}

func (s *aliasSet) isAlias(stored storage.Series) bool {
	return stored.Labels().Get(model.MetricNameLabel) != s.names[0].Name
}

// merge combines the aliases of each series, in order of precedence.
func (s *aliasSet) merge() {
	var merged []storage.Series
	byKey := map[string]*aliasSeries{}
	for i, name := range s.names {
		for _, stored := range s.series {
			ls := stored.Labels()
			if ls.Get(model.MetricNameLabel) != name.Name {
				continue
			}
			key := alias.SeriesKey(ls)
			if byKey[key] == nil {
				if i > 0 {
					ls = labels.NewBuilder(ls).Set(model.MetricNameLabel, s.names[0].Name).Labels()
				}
				byKey[key] = &aliasSeries{labels: ls, now: s.q.now}
				merged = append(merged, byKey[key])
			}
			byKey[key].names = append(byKey[key].names, alias.Source{Alias: name, Samples: stored})
			if i > 0 && !s.annotated[i] {
				s.annotated[i] = s.annotate(name.Name, stored)
			}
		}
	}
	s.series = merged
	if s.sorted {
		slices.SortFunc(s.series, func(a, b storage.Series) int { return labels.Compare(a.Labels(), b.Labels()) })
	}
}

// annotate notes that the result includes the alias name, if stored has a non-stale sample in the query range. It
// reports whether it added the annotation.
func (s *aliasSet) annotate(name string, stored storage.Series) bool {
	it := stored.Iterator(nil)
	for kind := it.Seek(s.start); kind != chunkenc.ValNone && it.AtT() <= s.end; kind = it.Next() {
		if kind == chunkenc.ValFloat {
			if _, v := it.At(); value.IsStaleNaN(v) {
				continue
			}
		}
		s.annos.Add(alias.Annotation(s.names[0].Name, name))
		return true
	}
	return false
}

// aliasSeries is a series stored under one or more aliases.
type aliasSeries struct {
	labels labels.Labels
	names  []alias.Source // in order of precedence
	now    int64          // Unix ms
}

func (s *aliasSeries) Labels() labels.Labels { return s.labels }

func (s *aliasSeries) Iterator(it chunkenc.Iterator) chunkenc.Iterator {
	if first := s.names[0]; len(s.names) == 1 && first.Factor == 1 {
		return first.Samples.Iterator(it)
	}
	return alias.Merge(it, s.names, s.now)
}
