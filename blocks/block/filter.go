package block

import (
	"fmt"
	"slices"
	"strings"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/pkg/promparser"
	"github.com/varvedb/varve/pkg/series"
)

// Filter describes the series that retention has removed from a block, with one clause per retention rule. The first
// matching clause decides whether a series is hidden; series that match no clause are visible.
type Filter []Clause

// Clause marks the series that match a selector as hidden or visible.
type Clause struct {
	Series Selector `json:"series"`
	Hidden bool     `json:"hidden,omitempty"`
}

// Selector is a conjunction of label matchers.
type Selector []*labels.Matcher

// String returns the selector in PromQL syntax.
func (s Selector) String() string {
	texts := make([]string, 0, len(s))
	for _, m := range s {
		texts = append(texts, m.String())
	}
	return "{" + strings.Join(texts, ",") + "}"
}

// Matches reports whether s selects a series. value returns the value of one of its labels, or "" if it is absent.
func (s Selector) Matches(value func(name string) string) bool {
	for _, m := range s {
		if !m.Matches(value(m.Name)) {
			return false
		}
	}
	return true
}

// AcceptsMetric reports whether a metric name satisfies the matchers on __name__.
func (s Selector) AcceptsMetric(name string) bool {
	for _, m := range s {
		if m.Name == model.MetricNameLabel && !m.Matches(name) {
			return false
		}
	}
	return true
}

// Uses returns the first of the label names that s matches on, or "" if there is none.
func (s Selector) Uses(names []string) string {
	for _, m := range s {
		if slices.Contains(names, m.Name) {
			return m.Name
		}
	}
	return ""
}

// MarshalText implements encoding.TextMarshaler, using PromQL syntax. It fails for a selector that is too large to
// be parsed again.
func (s Selector) MarshalText() ([]byte, error) {
	text := s.String()
	return []byte(text), new(promparser.Limiter).Check(text)
}

// UnmarshalText implements encoding.TextUnmarshaler. Equal selectors share their matchers, so the caller must not
// modify the result.
func (s *Selector) UnmarshalText(text []byte) error {
	key := string(text)
	if shared := sharedSelectors.get(key); shared != nil {
		*s = shared
		return nil
	}
	matchers, err := promparser.Parser{}.ParseMetricSelector(key)
	if err != nil {
		return fmt.Errorf("parse selector %s: %w", text, err)
	}
	*s = sharedSelectors.put(key, matchers)
	return nil
}

// Restrict simplifies f for series known to satisfy matchers: it drops the clauses that cannot match them and the
// conditions that matchers already decide. An empty result means that f hides none of those series.
//
// For example, given job="a", a clause for {job="b"} is dropped, and one for {job="a",gpu="0"} becomes {gpu="0"}.
func (f Filter) Restrict(matchers []*labels.Matcher) (restricted Filter) {
	for _, c := range f {
		if series.Disjoint(c.Series, matchers) {
			continue
		}
		// An equality matcher fixes the value of its label. Had a condition on that label rejected the value, Disjoint
		// would have ruled out the clause, so those conditions all hold and can be dropped.
		undecided := c.Series
		for _, known := range matchers {
			if known.Type == labels.MatchEqual {
				sameLabel := func(m *labels.Matcher) bool { return m.Name == known.Name }
				undecided = slices.DeleteFunc(slices.Clone(undecided), sameLabel)
			}
		}
		restricted = append(restricted, Clause{Series: undecided, Hidden: c.Hidden})
		if len(undecided) == 0 {
			break // The clause matches all remaining series, so no later one applies.
		}
	}

	// Series are visible by default, so visible clauses at the end have no effect.
	for len(restricted) > 0 && !restricted[len(restricted)-1].Hidden {
		restricted = restricted[:len(restricted)-1]
	}
	return restricted
}

// Hides reports whether f hides a series.
func (f Filter) Hides(ls labels.Labels) bool {
	for _, c := range f {
		if c.Series.Matches(ls.Get) {
			return c.Hidden
		}
	}
	return false
}

// hidesAll reports whether f provably hides every series: no clause exempts any, and the last one matches all.
func (f Filter) hidesAll() bool {
	endsWithCatchAll := len(f) > 0 && len(f[len(f)-1].Series) == 0
	isVisible := func(c Clause) bool { return !c.Hidden }
	return endsWithCatchAll && !slices.ContainsFunc(f, isVisible)
}

// Equal reports whether f and o have the same clauses in the same order.
func (f Filter) Equal(o Filter) bool {
	return slices.EqualFunc(f, o, func(a, b Clause) bool {
		return a.Hidden == b.Hidden && a.Series.String() == b.Series.String()
	})
}

// MetricSelector returns matchers that select all series of a metric.
func MetricSelector(metric string) []*labels.Matcher {
	return []*labels.Matcher{labels.MustNewMatcher(labels.MatchEqual, model.MetricNameLabel, metric)}
}

// Without returns a copy of m that treats the series hidden by filters as expired, or m itself if it already has those
// filters. The copy is only for reading and must not be published.
func (m *Manifest) Without(filters ...Filter) *Manifest {
	view := *m
	view.Expired = UnionFilters(m.Expired, filters)
	if len(view.Expired) == len(m.Expired) {
		return m
	}
	return view.WithoutMetrics(func(metric string) bool {
		mayHide := func(f Filter) bool { return f.mayHideMetric(metric) } // Spares most metrics the slower test.
		return slices.ContainsFunc(view.Expired, mayHide) && !view.RetainsAny(MetricSelector(metric))
	})
}

// UnionFilters returns a copy of filters, extended by the non-empty filters in extra that it does not already contain.
func UnionFilters(filters, extra []Filter) []Filter {
	filters = slices.Clone(filters)
	for _, f := range extra {
		if len(f) > 0 && !slices.ContainsFunc(filters, f.Equal) {
			filters = append(filters, f)
		}
	}
	return filters
}

func restrictAll(filters []Filter, matchers []*labels.Matcher) (restricted []Filter) {
	for _, f := range filters {
		restricted = UnionFilters(restricted, []Filter{f.Restrict(matchers)})
	}
	return restricted
}

// Hidden returns the Expired filters that apply to the matching series. It is empty if no such series has expired.
func (m *Manifest) Hidden(matchers []*labels.Matcher) []Filter {
	return restrictAll(slices.DeleteFunc(slices.Clone(m.Expired), m.isObsolete), matchers)
}

// isObsolete reports whether f uses a label that deduplication has removed. Such a filter in Expired was applied before
// that, and would now misfire: {replica!="a"} would match every series.
func (m *Manifest) isObsolete(f Filter) bool {
	return slices.ContainsFunc(f, func(c Clause) bool { return c.Series.Uses(m.RemovedReplicaLabels) != "" })
}

// Missing returns filters that describe every matching series that retention may have removed from the block.
// Unlike Hidden, it includes PartiallyExpired, so some of those series may be present and visible.
//
// A filter moves from Expired to PartiallyExpired when its block is merged with one that lacks it, such as a backfill.
// It must not hide the new series, but still records that older ones are gone.
func (m *Manifest) Missing(matchers []*labels.Matcher) []Filter {
	return UnionFilters(restrictAll(m.Expired, matchers), restrictAll(m.PartiallyExpired, matchers))
}

// HasEstimates reports whether any matching series may have estimated aggregates; see Manifest.Estimated.
func (m *Manifest) HasEstimates(matchers []*labels.Matcher) bool {
	return slices.ContainsFunc(m.Estimated, func(f Filter) bool { return len(f.Restrict(matchers)) > 0 })
}

// FullyRetained reports whether none of the block's data has expired.
func (m *Manifest) FullyRetained() bool { return len(m.Expired)+len(m.PartiallyExpired) == 0 }

// AffectedBy reports whether f may hide series that are still visible in the block.
func (m *Manifest) AffectedBy(f Filter) bool {
	// A compactor asks this about every block in every pass, so first rule out the usual cases without allocating.
	isApplied := slices.ContainsFunc(m.Expired, f.Equal) && !m.isObsolete(f)
	if len(f) == 0 || isApplied {
		return false
	}
	for metric := range metricsOf(m.filesWithSamples()).All() {
		if !f.mayHideMetric(metric) {
			continue
		}
		selector := MetricSelector(metric)
		restricted := f.Restrict(selector)
		// f hides series of this metric, and no equal filter has been applied to it yet.
		if len(restricted) > 0 && !slices.ContainsFunc(m.Hidden(selector), restricted.Equal) {
			return true
		}
	}
	return false
}

// mayHideMetric returns false only if f hides no series of a metric.
func (f Filter) mayHideMetric(metric string) bool {
	isOnLabel := func(m *labels.Matcher) bool { return m.Name != model.MetricNameLabel }
	for _, c := range f {
		if !c.Series.AcceptsMetric(metric) {
			continue
		}
		if c.Hidden {
			return true
		}
		if keepsAll := !slices.ContainsFunc(c.Series, isOnLabel); keepsAll {
			return false
		}
	}
	return false
}

// Covers reports whether every matching series from which retention may have removed samples in m is provably subject
// to retention in o too. It compares only the filters (see Missing), not the samples or the sources. For example, a
// block from which nothing has expired covers one from which x has, but not the reverse.
//
// A false result means only that the filters do not prove it. With nil matchers, all series count.
func (m *Manifest) Covers(o *Manifest, matchers []*labels.Matcher) bool {
	return allWithin(m.Missing(matchers), o.Missing(matchers))
}

// Exceeds reports whether m covers o and may also have matching series that retention has removed from o. It is the
// strict form of Covers: a block covers itself, but does not exceed itself.
func (m *Manifest) Exceeds(o *Manifest, matchers []*labels.Matcher) bool {
	if !m.Covers(o, matchers) {
		return false
	}
	if !o.Covers(m, matchers) {
		return true
	}
	// The same filters have been applied to both. But where one is Expired in o and only PartiallyExpired in m, m may
	// have backfilled series that o hides.
	return !allWithin(o.Hidden(matchers), m.Hidden(matchers))
}

// allWithin reports whether each of filters is within one of others.
func allWithin(filters, others []Filter) bool {
	for _, f := range filters {
		if !slices.ContainsFunc(others, f.within) {
			return false
		}
	}
	return true
}

// within reports whether o provably hides every series that f hides.
func (f Filter) within(o Filter) bool {
	if o.hidesAll() {
		return true
	}
	if len(f) > len(o) {
		return false
	}
	// If o begins with the selectors of f, a series that f hides is decided by the clause with the same index in o.
	for i, c := range f {
		hiddenOnlyByF := c.Hidden && !o[i].Hidden
		if hiddenOnlyByF || c.Series.String() != o[i].Series.String() {
			return false
		}
	}
	return true
}

// RetainsAny reports whether any matching series may have survived retention.
func (m *Manifest) RetainsAny(matchers []*labels.Matcher) bool {
	return !slices.ContainsFunc(m.Hidden(matchers), Filter.hidesAll)
}
