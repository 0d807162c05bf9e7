package alertmanager

import (
	"fmt"
	"maps"
	"net/url"
	"regexp"
	"slices"
	"strings"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"

	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/ruler/host"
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

// orAbsent returns a matcher for the alerts that have a label's value, or lack the label.
func orAbsent(name, value string) silenceMatcher {
	return silenceMatcher{Name: name, Value: regexp.QuoteMeta(value) + "|", IsRegex: true, IsEqual: true}
}

// namedValue returns the value for which equality or orAbsent has made the matcher.
func (m silenceMatcher) namedValue() (value string, ok bool) {
	if m.matchType() == labels.MatchEqual {
		return m.Value, true
	}
	value = strings.NewReplacer(`\\`, `\`, `\`, "").Replace(strings.TrimSuffix(m.Value, "|")) // Undoes QuoteMeta.
	return value, m == orAbsent("cluster", value)
}

// placeOf returns the selector of the node or rack that a request names.
func placeOf(params url.Values) (place rules.Selector, _ error) {
	for _, label := range subjectOf(params) {
		if !slices.Contains(placeLabels, label) {
			return nil, host.Invalid("unknown parameter %.64q: without alertname, the labels are %s",
				label, strings.Join(placeLabels, ", "))
		}
		place = append(place, labels.MustNewMatcher(labels.MatchEqual, label, params.Get(label)))
	}
	if !params.Has("node") && !params.Has("rack") {
		return nil, host.Invalid("give an alertname, or a node or rack to silence as a whole")
	}
	return place, nil
}

// inAnyCluster returns a place without its cluster, and that cluster.
func inAnyCluster(place rules.Selector) (_ rules.Selector, cluster string) {
	i := slices.IndexFunc(place, func(m *labels.Matcher) bool { return m.Name == "cluster" })
	if i < 0 {
		return place, ""
	}
	return slices.Delete(slices.Clone(place), i, i+1), place[i].Value
}

// clustersOf returns the clusters that have a place, given its GPUs. One without GPUs is known only by its alerts, of
// which some may lack the cluster.
func (t *TenantAlerts) clustersOf(place rules.Selector, gpus promql.Matrix) []string {
	clusters := map[string]bool{}
	for _, s := range gpus {
		clusters[s.Metric.Get("cluster")] = true
	}
	if len(gpus) == 0 {
		for _, i := range t.matching(place) {
			clusters[t.alerts[i].Get("cluster")] = true
		}
		if len(clusters) > 1 {
			delete(clusters, "")
		}
	}
	return slices.Collect(maps.Keys(clusters))
}

// matchPlace returns the matchers for all of the tenant's alerts on a place, and warnings about what they leave out.
// gpus has the cluster and the node of the GPUs in all places of that name.
//
// The matchers always fix the cluster, if only as absent, because another cluster may get a node of the same name
// before the silence ends. If none has one now, an alert without a cluster can only be about this place.
func (t *TenantAlerts) matchPlace(
	requested rules.Selector, gpus promql.Matrix,
) (_ []silenceMatcher, warnings []string, _ error) {
	place, cluster := inAnyCluster(requested)
	clusters := t.clustersOf(place, gpus)
	switch {
	case t.incomplete:
		return nil, nil, ErrRulesIncomplete
	case len(t.alertNames) == 0:
		return nil, nil, host.Invalid("the tenant has no alerting rules")
	case cluster == "" && len(clusters) > 1:
		return nil, nil, host.Invalid("%d clusters have %s: name the cluster", len(clusters), place)
	case cluster == "" && len(clusters) == 1:
		cluster = clusters[0]
	}
	if !slices.Contains(clusters, cluster) { // It may be about to be installed, or have no GPUs.
		warnings = append(warnings, fmt.Sprintf("no GPU or alert has %s: check the name, and give its cluster", requested))
	}

	inCluster := equality("cluster", cluster)
	hasNamesake := slices.ContainsFunc(clusters, func(other string) bool { return other != cluster })
	if hasNamesake { // The alerts of a maintenance begin after its silence, so the warning cannot wait for one.
		warnings = append(warnings, fmt.Sprintf("alerts without a cluster are not muted, because %s is ambiguous", place))
	} else if cluster != "" {
		inCluster = orAbsent("cluster", cluster)
	}
	names := allRulesPrefix + series.AnyOf(slices.Sorted(maps.Keys(t.alertNames)))
	matchers := []silenceMatcher{
		equality(tenantLabel, t.tenantValue),
		{Name: model.AlertNameLabel, Value: names, IsRegex: true, IsEqual: true},
		inCluster,
	}
	for _, m := range place {
		matchers = append(matchers, equality(m.Name, m.Value))
	}

	if unmuted := t.unmuted(matchers, place, nodesIn(cluster, gpus)); len(unmuted) > 0 {
		warnings = append(warnings, fmt.Sprintf("these alerts are not muted, because they lack a label of %s: %s; "+
			"silence them by name", requested, strings.Join(unmuted, ", ")))
	}
	return matchers, warnings, nil
}

func nodesIn(cluster string, gpus promql.Matrix) map[string]bool {
	nodes := map[string]bool{}
	for _, s := range gpus {
		if s.Metric.Get("cluster") == cluster && s.Metric.Has("node") {
			nodes[s.Metric.Get("node")] = true
		}
	}
	return nodes
}

// unmuted returns the names of the active alerts that may be about a silenced place or one of its nodes, but lack a
// label of the silence.
func (t *TenantAlerts) unmuted(matchers []silenceMatcher, place rules.Selector, nodes map[string]bool) []string {
	selector, _ := t.selector(Silence{Matchers: matchers})
	names := map[string]bool{}
	for _, alert := range t.alerts {
		hasPlaceLabel := slices.ContainsFunc(place, func(m *labels.Matcher) bool { return alert.Has(m.Name) })
		namesPlace := hasPlaceLabel || nodes[alert.Get("node")]
		isElsewhere := slices.ContainsFunc(selector, func(m *labels.Matcher) bool {
			return alert.Has(m.Name) && !m.Matches(alert.Get(m.Name))
		})
		if namesPlace && !isElsewhere && !selector.Matches(alert) {
			names[alert.Get(model.AlertNameLabel)] = true
		}
	}
	return slices.Sorted(maps.Keys(names))
}
