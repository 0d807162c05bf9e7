package rules

import (
	"slices"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql/parser"

	"github.com/varvedb/varve/pkg/series"
)

// Selector is a conjunction of label matchers.
type Selector []*labels.Matcher

// Named returns a selector for the metrics with the given names.
func Named(names ...string) Selector {
	if len(names) == 1 {
		return Selector{labels.MustNewMatcher(labels.MatchEqual, model.MetricNameLabel, names[0])}
	}
	return Selector{labels.MustNewMatcher(labels.MatchRegexp, model.MetricNameLabel, series.AnyOf(names))}
}

// String returns the selector in PromQL syntax.
func (s Selector) String() string { return (&parser.VectorSelector{LabelMatchers: s}).String() }

// Matches reports whether s selects a series.
func (s Selector) Matches(ls labels.Labels) bool { return labels.Selector(s).Matches(ls) }

// Overlaps reports whether a series may match both selectors.
func (s Selector) Overlaps(o Selector) bool { return !series.Disjoint(s, o) }

// ByMetric splits a selector that lists several metric names into one selector for each, sorted by name.
func (s Selector) ByMetric() (split []Selector) {
	for i, m := range s {
		if m.Name != model.MetricNameLabel {
			continue
		}
		for _, name := range slices.Sorted(slices.Values(series.PossibleValues(m))) {
			split = append(split, slices.Concat(s[:i], Named(name), s[i+1:]))
		}
		if len(split) > 0 {
			return split
		}
	}
	return []Selector{s}
}
