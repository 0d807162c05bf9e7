package capacity

import (
	"slices"
	"strings"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/gpu/failure"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/gpu/run"
	"github.com/varvedb/varve/pkg/tenant"
)

// A sum of series that a request cannot see would be 0, as if nothing had happened. Such figures are left blank. A
// figure has the same ID in the summary and in every table, so one list serves for all.

const hardwareLabels = "cluster model rack node gpu uuid"

// origins says from which series figures are summed.
var origins = []struct {
	figures, metric string
	// labels lists all labels that say whose the series are. It is empty for series that can have an owner.
	labels string
}{
	{"total busy idle stalled blocked unhealthy unknown", ledger.TeamSeconds, ""},
	{"totalCost teamCost operatorCost wasteCost", ledger.TeamSeconds, ""},
	{"lost missing failureCost", ledger.GPUSeconds, ""},
	{"free unavailable unattributedCost", ledger.TeamSeconds, hardwareLabels},
	{"failures recentFailures failureRate", failure.MetricFailedParts, hardwareLabels},
	{"fragmentation", ledger.StrandedSeconds, "cluster model"},
	{"energy energyCost", ledger.TeamJoules, ""},
	{"utilization smActivity tensorActivity", ledger.TeamActiveSeconds, ""},
	{"peakMemory", ledger.TeamMemoryBytes, ""},
	{"goodput meanWait interruptionRate", run.TeamSeconds, ""},
}

// hiddenFigures returns the IDs of the figures whose series the credential or the choice of a team rules out.
func (r *Request) hiddenFigures(restriction tenant.Restriction) (ids []string) {
	for _, o := range origins {
		hasOwner := o.labels == ""
		rulesOut := func(m *labels.Matcher) bool {
			if m.Name == model.MetricNameLabel {
				return !m.Matches(r.Metric(o.metric))
			}
			return !hasOwner && !slices.Contains(strings.Fields(o.labels), m.Name)
		}
		isForbidden := slices.ContainsFunc(restriction.Matchers, rulesOut) || len(r.UncheckedLabels(o.metric)) > 0
		if (r.Team != "" && !hasOwner) || isForbidden {
			ids = append(ids, strings.Fields(o.figures)...)
		}
	}
	return ids
}

// blank removes the values of some figures wherever they appear.
func (r *Report) blank(ids []string) {
	for i, f := range r.Summary {
		if slices.Contains(ids, f.ID) {
			r.Summary[i] = Figure{Column: f.Column, isHidden: true}
		}
	}
	for _, t := range r.Tables {
		for i, c := range t.Columns {
			if slices.Contains(ids, c.ID) {
				for _, row := range t.Rows {
					row[i] = nil
				}
			}
		}
	}
}

// visibleFigures returns the summary for people, to whom a blank figure would look like a fault.
func (r *Report) visibleFigures() []Figure {
	return slices.DeleteFunc(slices.Clone(r.Summary), func(f Figure) bool { return f.isHidden })
}
