package tally

import (
	"fmt"
	"slices"
	"strings"

	"github.com/prometheus/common/model"

	"github.com/varvedb/varve/gpu/failure"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/gpu/run"
	"github.com/varvedb/varve/pkg/tenant"
)

// Most series that reports read are sums, which lack some labels of their parts. The sums by team match {node!="n1"},
// although they include that node's time. So a scope never reads a sum that lacks a label which the credential's
// matchers name. It reads finer series instead if there are any, and otherwise nothing.

// Sets of the labels that sums lack.
const (
	ofGPU      = " gpu uuid"
	ofPlace    = " rack node" + ofGPU
	ofState    = " state ownership failure failed_node"
	ofWorkload = " workload user"
)

// sums says which labels of their parts the metrics with a prefix lack. The first prefix that fits counts. The parts of
// other metrics have no further labels.
var sums = []struct {
	prefix string
	lacks  func(label string) bool
}{
	{ledger.GPUSeconds, anyOf("pod")},
	{ledger.GPUJoules, anyOf("pod")},
	{ledger.WorkloadSeconds, anyOf("pod" + ofPlace)},
	{"varve:ledger_team_", anyOf("pod" + ofPlace + ofWorkload)},
	// The labels of an owner are configurable, so they cannot be listed.
	{ledger.RackSeconds, allBut(model.MetricNameLabel + " cluster model rack state ownership")},
	{ledger.StrandedSeconds, anyOf(ofPlace + ofState)},
	{"varve:ledger_token", anyOf("pod model" + ofPlace + ofState)},
	{"varve:usage_workload_", anyOf("pod" + ofPlace + ofState)},
	{"varve:usage_team_", anyOf("pod" + ofPlace + ofState + ofWorkload)},
	{run.MetricInfo, anyOf("")}, // It is no amount, and only describes the workloads that other series have shown.
	{"varve:run_team_", anyOf("pod model run" + ofPlace + ofState + ofWorkload)},
	{"varve:run_", anyOf("pod model" + ofPlace + ofState)},
	{failure.MetricWorkloads, anyOf("pod model" + ofPlace + ofState)},
	{failure.MetricRecords, anyOf(ofGPU)},
	{failure.MetricOutages, anyOf(ofGPU)},
}

func anyOf(names string) func(label string) bool {
	list := strings.Fields(names)
	return func(label string) bool { return slices.Contains(list, label) }
}

func allBut(names string) func(label string) bool {
	has := anyOf(names)
	return func(label string) bool { return !has(label) }
}

// sumLacks reports whether the series of a metric add up parts that can differ in a label.
func sumLacks(metric, label string) bool {
	for _, sum := range sums {
		if strings.HasPrefix(metric, sum.prefix) {
			return sum.lacks(label)
		}
	}
	return false
}

// Restrict makes the scope read only series of which a credential's matchers permit every part.
func (s *Scope) Restrict(r tenant.Restriction) {
	s.PerGPU, s.restricted = false, nil
	for _, m := range r.Matchers {
		rulesOutSums := m.Name == model.MetricNameLabel && !m.Matches(ledger.TeamSeconds)
		s.PerGPU = s.PerGPU || rulesOutSums || sumLacks(ledger.TeamSeconds, m.Name)
		s.restricted = append(s.restricted, m.Name)
	}
}

// UncheckedLabels returns the labels that the credential's matchers name, but that the series which the scope reads for
// a metric have summed away. If there are any, Selector selects none of those sums.
func (s *Scope) UncheckedLabels(metric string) []string {
	isChecked := func(label string) bool { return !sumLacks(s.Metric(metric), label) }
	return slices.DeleteFunc(slices.Clone(s.restricted), isChecked)
}

// DescribeUnchecked returns a note if a metric has UncheckedLabels. subject names its figures, in the plural.
func (s *Scope) DescribeUnchecked(subject, metric string) []string {
	unchecked := s.UncheckedLabels(metric)
	if len(unchecked) == 0 {
		return nil
	}
	return []string{fmt.Sprintf("%s are hidden, because this credential has a matcher on %s, and they are not recorded "+
		"by that label.", subject, unchecked[0])}
}
