package plan

import (
	"slices"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/pkg/alias"
)

// Request is a scan and the data to evaluate it on.
type Request struct {
	*Scan
	// MaxResolution is the width of the coarsest aggregates that may be read, in ms.
	MaxResolution int64
	Ranges        []scan.Range // set by Plan; sorted by time
	// Aliases lists the other names that the metric is stored under.
	Aliases []alias.Alias
	// MergesLabels is set if the series have both names of a renamed label.
	MergesLabels bool
	// DownsampledOnly is set by Plan if some of the raw samples have expired.
	DownsampledOnly bool
	// Notes say why periods are not read from more compact data. Where they overlap, the last one applies.
	Notes []Note
}

// WithMetric returns a request for the same series under another metric name, without aliases.
func (req *Request) WithMetric(name string) *Request {
	sc := *req.Scan
	if name != sc.Metric { // Otherwise keep the matchers: a selector without aliases may have several on the name.
		sc.Metric = name
		sc.Matchers = withName(slices.Clone(sc.Matchers), name)
	}
	return &Request{Scan: &sc, MaxResolution: req.MaxResolution}
}

// withName replaces the matchers on the metric name, in place.
func withName(matchers []*labels.Matcher, name string) []*labels.Matcher {
	isName := func(m *labels.Matcher) bool { return m.Name == model.MetricNameLabel }
	return append(slices.DeleteFunc(matchers, isName), block.MetricSelector(name)...)
}

// metricNames returns the queried metric name followed by its aliases.
func (req *Request) metricNames() []string {
	return append([]string{req.Metric}, alias.Names(req.Aliases)...)
}

// Selectors returns disjoint selectors for the stored series that the scans read, under any of their aliases.
func (req *Request) Selectors() [][]*labels.Matcher {
	selectors := req.labelSelectors()
	if len(req.Aliases) == 0 {
		return selectors
	}
	for i := range selectors {
		selectors[i] = alias.Matchers(selectors[i], req.metricNames())
	}
	return selectors
}

// labelSelectors is like Selectors, but ignores metric aliases.
func (req *Request) labelSelectors() [][]*labels.Matcher {
	matchers := slices.Clone(req.Matchers)
	if req.LabelAliases {
		// A matcher on a renamed label, such as Hostname, must also find the series that have its other name.
		return alias.Selectors(matchers)
	}
	return [][]*labels.Matcher{matchers}
}

// selectorsByName is like Selectors, with separate selectors for each metric name.
func (req *Request) selectorsByName() [][]*labels.Matcher {
	selectors := req.labelSelectors()
	for _, o := range req.Aliases {
		selectors = append(selectors, req.selectorsFor(o.Name)...)
	}
	return selectors
}

// selectorsFor returns labelSelectors with the metric name replaced.
func (req *Request) selectorsFor(name string) [][]*labels.Matcher {
	selectors := req.labelSelectors()
	for i, matchers := range selectors {
		selectors[i] = withName(matchers, name)
	}
	return selectors
}

// RetentionAnnotations returns annotations for matching series that have expired from the planned ranges. Most aliases
// were never stored, so they are reported only if a retention rule singles them out by name.
func (req *Request) RetentionAnnotations(aliases []alias.Alias) annotations.Annotations {
	var manifests []*block.Manifest
	for _, p := range req.Ranges {
		manifests = append(manifests, p.Manifest)
	}
	annotate := func(selectors [][]*labels.Matcher) (annos annotations.Annotations) {
		for _, matchers := range selectors {
			annos.Merge(scan.RetentionAnnotations(manifests, matchers))
		}
		return annos
	}
	annos := annotate(req.labelSelectors())
	if len(annos) > 0 {
		return annos
	}
	// If a made-up metric has expired too, the rule applies to metrics in general, and says nothing about the aliases.
	const madeUpName = "any"
	if len(annotate(req.selectorsFor(madeUpName))) > 0 {
		return annos
	}
	for _, o := range aliases {
		annos.Merge(annotate(req.selectorsFor(o.Name)))
	}
	return annos
}

// metricsIn returns the names that occur in a block.
func metricsIn(m *block.Manifest, names []string) (found []string) {
	for _, name := range names {
		hasMetric := func(f block.File) bool { return f.Metrics.Has(name) }
		if slices.ContainsFunc(m.Data, hasMetric) {
			found = append(found, name)
		}
	}
	return found
}

// StoredAs returns the names, among a metric's own and its aliases, that a day may have. If the day has none of them,
// it returns the metric's own name.
func StoredAs(metric string, aliases []alias.Alias, day *catalog.Period) []alias.Alias {
	own := alias.Alias{Name: metric, Factor: 1}
	stored := slices.DeleteFunc(append(slices.Clone(aliases), own), func(a alias.Alias) bool {
		return !day.MayHaveMetric(a.Name)
	})
	if len(stored) == 0 {
		return []alias.Alias{own}
	}
	return stored
}

// HasAliases reports whether any block that may be chosen for the periods contains one of the aliases.
func HasAliases(aliases []alias.Alias, periods []*catalog.Period) bool {
	if len(aliases) == 0 {
		return false
	}
	names := alias.Names(aliases)
	hasAlias := func(m *block.Manifest) bool { return len(metricsIn(m, names)) > 0 }
	for _, p := range periods {
		if slices.ContainsFunc(p.Derived(), hasAlias) {
			return true
		}
	}
	return false
}
