package retention

import (
	"slices"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/pkg/series"
)

// WithAliases returns rules under which aliases can extend the retention of a series, but never shorten it. A selector
// can be read in two ways: on the stored names, or as a query reads it, following metric and label aliases. Each series
// gets the longer periods of the two readings. Where these differ, a generated rule precedes the configured one.
//
// For example, if the metrics old and new are aliases, `old raw 1y` and `{} raw 7d` would keep the series stored as new
// for 7d, although a query for old returns them. A rule that keeps new for 1y is therefore generated between the two.
func (rules Rules) WithAliases(table *alias.Table) (expanded Rules, err error) {
	for i, r := range rules {
		// r governs some series by their stored names. Divide those by the rule that governs them as they are queried.
		// The first matching rule wins, so an exception is useless if an earlier rule shadows it (matches all its
		// series).
		var exceptions Rules
		for k, other := range append(slices.Clip(rules), keepAll) {
			readings := other.asQueried(table)
			coversRule := readings.shadows(r)
			if k < i && coversRule && other.outlasts(r) {
				return nil, series.Errorf(series.Invalid, "rule %d, %s: unreachable, because rule %d, %s, keeps the same "+
					"series under an alias; reverse their order", i+1, r.Text, k+1, other.Text)
			}
			for _, reading := range readings {
				both, ok := r.intersect(reading)
				if ok && !expanded.shadows(both) && !exceptions.shadows(both) {
					exceptions = append(exceptions, both)
				}
			}
			if coversRule {
				break // None of r's series is left for later rules.
			}
		}

		// An exception with r's own periods serves only to keep its series from later exceptions.
		// At the end of the list there are none, so it can be dropped.
		for len(exceptions) > 0 && !exceptions[len(exceptions)-1].outlasts(r) {
			exceptions = exceptions[:len(exceptions)-1]
		}
		expanded = append(expanded, exceptions...)
		expanded = append(expanded, r)
	}
	return expanded, nil
}

// keepAll is the implicit last rule.
var keepAll = Rule{raw: forever, downsampled: forever}

// asQueried returns copies of r whose selectors together match the stored series that a query for r's selector returns.
func (r *Rule) asQueried(table *alias.Table) (readings Rules) {
	added, removed := r.metricsChangedBy(table)
	selectors := [][]*labels.Matcher{r.matchers}
	if len(removed) > 0 {
		pattern := alias.Matchers(nil, removed)[0].Value // The quoted names, joined by "|".
		others := labels.MustNewMatcher(labels.MatchNotRegexp, model.MetricNameLabel, pattern)
		selectors[0] = append(slices.Clip(r.matchers), others)
	}
	if len(added) > 0 {
		selectors = append(selectors, alias.Matchers(r.matchers, added))
	}

	for _, selector := range selectors {
		// A query for {hostname="a"} returns all series that match it as stored, so that selector is itself a reading.
		// {hostname!="a"} is not: a DCGM series stored with Hostname="a" matches it, but a query omits that series.
		if !table.RenamesLabels() || !slices.ContainsFunc(selector, acceptsRenamed) {
			readings = append(readings, r.withMatchers(selector))
		}
		if table.RenamesLabels() {
			for _, matchers := range alias.Selectors(selector) {
				readings = append(readings, r.withMatchers(matchers))
			}
		}
	}
	return readings
}

// metricsChangedBy returns the metrics that r selects only if aliases are followed (added), and those that it selects
// only if they are not (removed). If old and new are aliases, __name__="old" adds new, and __name__!="old" removes it.
func (r *Rule) metricsChangedBy(table *alias.Table) (added, removed []string) {
	for _, name := range table.Names() {
		matchesStored := true
		matchesQueried := true
		for _, m := range r.matchers {
			if m.Name == model.MetricNameLabel {
				matchesStored = matchesStored && m.Matches(name)
				matchesQueried = matchesQueried && matchesMetric(m, name, table)
			}
		}
		switch {
		case matchesQueried && !matchesStored:
			added = append(added, name)
		case matchesStored && !matchesQueried:
			removed = append(removed, name)
		}
	}
	return added, removed
}

// matchesMetric reports whether m selects a metric under any of its names or, if m is negative, excludes it under none.
func matchesMetric(m *labels.Matcher, name string, table *alias.Table) bool {
	if m.Type == labels.MatchEqual || m.Type == labels.MatchRegexp {
		selects := func(a alias.Alias) bool { return m.Matches(a.Name) }
		return m.Matches(name) || slices.ContainsFunc(table.Aliases(name), selects)
	}
	excludes := func(a alias.Alias) bool { return !m.Matches(a.Name) }
	return m.Matches(name) && !slices.ContainsFunc(table.Aliases(name), excludes)
}

// acceptsRenamed reports whether m is on a renamed label, and matches series that have it under the other name.
func acceptsRenamed(m *labels.Matcher) bool {
	isRenamed := alias.Named(m.Name) != alias.Spellings{}
	return isRenamed && m.Matches("")
}

func (r *Rule) withMatchers(matchers []*labels.Matcher) Rule {
	return Rule{matchers: matchers, raw: r.raw, downsampled: r.downsampled}
}

// intersect returns a rule for the series that both r and o match, with the longer of their periods. It returns false
// if there are provably no such series.
func (r *Rule) intersect(o Rule) (both Rule, ok bool) {
	both = Rule{
		matchers:    slices.Clone(r.matchers),
		raw:         max(r.raw, o.raw),
		downsampled: max(r.downsampled, o.downsampled),
	}
	for _, m := range o.matchers {
		if !both.implies(m) {
			both.matchers = append(both.matchers, m)
		}
	}
	both.Text = formatRule(both.matchers.String(), formatPeriod(both.raw), formatPeriod(both.downsampled))
	return both, !both.contradictory()
}

// outlasts reports whether r keeps raw samples or downsampled data for longer than o does.
func (r *Rule) outlasts(o Rule) bool {
	return r.raw > o.raw || r.downsampled > o.downsampled
}
