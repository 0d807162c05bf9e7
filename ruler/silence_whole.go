package ruler

import (
	"maps"
	"net/url"
	"slices"
	"strings"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"

	"github.com/varvedb/varve/pkg/rules"
)

// A request without an alert name silences a node or a rack as a whole. Its silence still lists the names of the
// tenant's rules, because Prometheus' alerts lack tenantLabel just as the default tenant's do.

// allRulesPrefix begins that list, and tells it from a regular expression that somebody has written by hand.
const allRulesPrefix = "AllVarveRules|"

var placeLabels = []string{"cluster", "rack", "node"}

func (m silenceMatcher) isAllRules() bool {
	isPattern := m.Name == model.AlertNameLabel && m.matchType() == labels.MatchRegexp
	return isPattern && strings.HasPrefix(m.Value, allRulesPrefix)
}

// placeOf returns the selector of the node or rack that a request names.
func placeOf(params url.Values) (place rules.Selector, _ error) {
	for _, label := range subjectOf(params) {
		if !slices.Contains(placeLabels, label) {
			return nil, invalid("unknown parameter %.64q: without alertname, the labels are %s",
				label, strings.Join(placeLabels, ", "))
		}
		place = append(place, labels.MustNewMatcher(labels.MatchEqual, label, params.Get(label)))
	}
	if !params.Has("node") && !params.Has("rack") {
		return nil, invalid("give an alertname, or a node or rack to silence as a whole")
	}
	return place, nil
}

// clustersOf returns the clusters that have a place, given its GPUs. One without GPUs is known only by its alerts.
func (t *silencer) clustersOf(place rules.Selector, gpus promql.Matrix) []string {
	clusters := map[string]bool{}
	for _, s := range gpus {
		clusters[s.Metric.Get("cluster")] = true
	}
	if len(gpus) == 0 {
		for _, i := range t.matching(place) {
			clusters[t.alerts[i].Get("cluster")] = true
		}
	}
	return slices.Collect(maps.Keys(clusters))
}

// matchPlace returns the matchers for all of the tenant's alerts on a place. They always fix the cluster, if only as
// absent, because another cluster may have a node of the same name, or get one before the silence ends.
func (t *silencer) matchPlace(place rules.Selector, clusters []string) ([]silenceMatcher, error) {
	switch {
	case t.incomplete:
		return nil, errRulesIncomplete
	case len(t.alertNames) == 0:
		return nil, invalid("the tenant has no alerting rules")
	case len(clusters) > 1:
		return nil, invalid("%d clusters have %s: name the cluster", len(clusters), place)
	}
	values := map[string]string{"cluster": ""}
	if len(clusters) == 1 {
		values["cluster"] = clusters[0]
	}
	for _, m := range place {
		values[m.Name] = m.Value
	}

	names := allRulesPrefix + rules.AnyOf(slices.Sorted(maps.Keys(t.alertNames)))
	matchers := []silenceMatcher{
		equality(tenantLabel, t.tenantValue),
		{Name: model.AlertNameLabel, Value: names, IsRegex: true, IsEqual: true},
	}
	for _, label := range slices.Sorted(maps.Keys(values)) {
		matchers = append(matchers, equality(label, values[label]))
	}
	return matchers, nil
}
