package tally

import (
	"fmt"
	"slices"
	"strings"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/pkg/tenant"
)

// Most series that reports read are sums, which lack some labels of their parts, so a credential with a matcher on such
// a label cannot see them. A scope then reads finer series if there are any. Otherwise the figures are left blank.

// Sets of the labels that sums lack.
const (
	ofPlace    = " rack node gpu uuid"
	ofState    = " state ownership failure failed_node"
	ofWorkload = " workload user"
)

// sums says which labels of their parts the metrics with a prefix lack. The first prefix that fits counts.
var sums = []struct{ prefix, lacks string }{
	{ledger.GPUSeconds, "pod"},
	{ledger.GPUJoules, "pod"},
	{"varve:ledger_team_", "pod" + ofPlace + ofWorkload},
	{ledger.StrandedSeconds, ofPlace + ofState},
	{"varve:ledger_served_", "pod" + ofPlace + ofState},
	{"varve:usage_workload_", "pod" + ofPlace + ofState},
	{"varve:usage_team_", "pod" + ofPlace + ofState + ofWorkload},
	{"varve:run_team_", "pod model run" + ofPlace + ofState + ofWorkload},
	{"varve:run_", "pod model" + ofPlace + ofState},
}

// sumLacks reports whether the series of a metric add up parts that can differ in a label.
func sumLacks(metric, label string) bool {
	for _, sum := range sums {
		if strings.HasPrefix(metric, sum.prefix) {
			return slices.Contains(strings.Fields(sum.lacks), label)
		}
	}
	return false
}

// Restrict makes the scope read the series of GPUs if a credential's matchers cannot select the sums by team.
func (s *Scope) Restrict(r tenant.Restriction) {
	s.PerGPU, s.matchers = false, r.Matchers
	for _, m := range r.Matchers {
		rulesOutSums := m.Name == model.MetricNameLabel && !m.Matches(ledger.TeamSeconds)
		s.PerGPU = s.PerGPU || rulesOutSums || sumLacks(ledger.TeamSeconds, m.Name)
	}
}

// uncheckedLabels returns the labels that the credential's matchers name, but that the series which the scope reads for
// a metric have summed away. If there are any, the credential sees none of those sums.
func (s *Scope) uncheckedLabels(metric string) (names []string) {
	for _, m := range s.matchers {
		if sumLacks(s.Metric(metric), m.Name) {
			names = append(names, m.Name)
		}
	}
	return names
}

// Sees reports whether the credential can see any series of a metric. Otherwise their sum would be 0, as if nothing had
// happened.
func (s *Scope) Sees(metric string) bool {
	rulesOut := func(m *labels.Matcher) bool { return m.Name == model.MetricNameLabel && !m.Matches(s.Metric(metric)) }
	return !slices.ContainsFunc(s.matchers, rulesOut) && len(s.uncheckedLabels(metric)) == 0
}

// SeesUnowned is like Sees for the series of a metric that have no owner, such as those of free GPUs.
func (s *Scope) SeesUnowned(metric string) bool {
	namesOwner := func(m *labels.Matcher) bool {
		return m.Name != model.MetricNameLabel && !slices.Contains(strings.Fields("cluster model"+ofPlace), m.Name)
	}
	return s.Sees(metric) && s.Team == "" && s.Department == "" && !slices.ContainsFunc(s.matchers, namesOwner)
}

// DescribeUnchecked returns a note if a metric has uncheckedLabels. subject names its figures, in the plural.
func (s *Scope) DescribeUnchecked(subject, metric string) []string {
	unchecked := s.uncheckedLabels(metric)
	if len(unchecked) == 0 {
		return nil
	}
	return []string{fmt.Sprintf("%s are hidden, because this credential has a matcher on %s, and they are not recorded "+
		"by that label.", subject, unchecked[0])}
}
