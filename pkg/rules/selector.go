package rules

import (
	"regexp"
	"slices"
	"strings"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql/parser"
)

// Selector is a conjunction of label matchers.
type Selector []*labels.Matcher

// Named returns a selector for the metrics with the given names.
func Named(names ...string) Selector {
	if len(names) == 1 {
		return Selector{labels.MustNewMatcher(labels.MatchEqual, model.MetricNameLabel, names[0])}
	}
	quoted := make([]string, len(names))
	for i, name := range names {
		quoted[i] = regexp.QuoteMeta(name)
	}
	return Selector{labels.MustNewMatcher(labels.MatchRegexp, model.MetricNameLabel, strings.Join(quoted, "|"))}
}

// String returns the selector in PromQL syntax.
func (s Selector) String() string { return (&parser.VectorSelector{LabelMatchers: s}).String() }

// Matches reports whether s selects a series.
func (s Selector) Matches(ls labels.Labels) bool {
	return !slices.ContainsFunc(s, func(m *labels.Matcher) bool { return !m.Matches(ls.Get(m.Name)) })
}

// Overlaps reports whether a series may match both selectors.
func (s Selector) Overlaps(o Selector) bool {
	excludes := func(a, b *labels.Matcher) bool {
		values := possibleValues(a)
		return len(values) > 0 && !slices.ContainsFunc(values, b.Matches)
	}
	for _, a := range s {
		for _, b := range o {
			if a.Name == b.Name && (excludes(a, b) || excludes(b, a)) {
				return false
			}
		}
	}
	return true
}

// possibleValues returns all values that m accepts, or nil if they cannot be listed.
func possibleValues(m *labels.Matcher) []string {
	switch m.Type {
	case labels.MatchEqual:
		return []string{m.Value}
	case labels.MatchRegexp:
		return m.SetMatches()
	}
	return nil
}

// ByMetric splits a selector that lists several metric names into one selector for each.
func (s Selector) ByMetric() (split []Selector) {
	for i, m := range s {
		if m.Name != model.MetricNameLabel {
			continue
		}
		for _, name := range possibleValues(m) {
			split = append(split, slices.Concat(s[:i], Named(name), s[i+1:]))
		}
		if len(split) > 0 {
			return split
		}
	}
	return []Selector{s}
}
