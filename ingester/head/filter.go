package head

import (
	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/blocks/source"
)

// Filter applies matchers to many series. It is not safe for concurrent use.
type Filter []*memoMatcher

// NewFilter returns a Filter for matchers.
func NewFilter(matchers []*labels.Matcher) (f Filter) {
	for _, m := range matchers {
		f = append(f, newMemoMatcher(m))
	}
	return f
}

// SplitMatchers returns the matchers of the metric name, and those of the other labels.
func SplitMatchers(matchers []*labels.Matcher) (onName, others []*labels.Matcher) {
	for _, m := range matchers {
		if m.Name == model.MetricNameLabel {
			onName = append(onName, m)
		} else {
			others = append(others, m)
		}
	}
	return onName, others
}

// memoMatcher applies a matcher to many series. A label such as "status" has few values, so remembering the result for
// each saves most runs of a regular expression.
type memoMatcher struct {
	matcher *labels.Matcher
	results map[string]bool // Nil if remembering does not pay.
}

// maxRemembered is the number of values from which a label is taken to have too many.
const maxRemembered = 256

func newMemoMatcher(m *labels.Matcher) *memoMatcher {
	isRegexp := m.Type == labels.MatchRegexp || m.Type == labels.MatchNotRegexp
	if !isRegexp {
		return &memoMatcher{matcher: m}
	}
	return &memoMatcher{matcher: m, results: map[string]bool{}}
}

func (f *memoMatcher) matches(value string) bool {
	if f.results == nil {
		return f.matcher.Matches(value)
	}
	result, isKnown := f.results[value]
	if isKnown {
		return result
	}
	result = f.matcher.Matches(value)
	f.results[value] = result
	if len(f.results) == maxRemembered {
		f.results = nil
	}
	return result
}

// Passes reports whether a series satisfies all matchers.
func (all Filter) Passes(name source.Name) bool {
	for _, f := range all {
		if !f.matches(name.Get(f.matcher.Name)) {
			return false
		}
	}
	return true
}
