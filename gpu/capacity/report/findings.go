package report

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/varvedb/varve/gpu/capacity/demand"
	"github.com/varvedb/varve/gpu/capacity/table"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/pkg/cliutil"
)

// Finding is the short answer to one of the questions for which people open a report.
type Finding struct {
	ID     string `json:"id"`
	Title  string `json:"title"`
	Answer string `json:"answer"`
	Detail string `json:"detail"`
	// Labels identify the team or the GPU that Answer names.
	Labels map[string]string `json:"labels,omitempty"`
}

var findingsPart = &Definition{
	ID: "findings", params: ofDividedList,
	fill: func(r *reader, report *Report) {
		finders := []func(*reader) Finding{budgetFinding, mostWaste, failureCost, worstGPU, runOut, saving, firstMove}
		if r.book.Department != "" { // The others are not read by department.
			finders = []func(*reader) Finding{budgetFinding}
		} else if r.book.SeesSubset() { // Whatever is hidden may rank higher.
			finders = []func(*reader) Finding{budgetFinding, failureCost, saving}
		}
		all := make([]Finding, len(finders))
		_ = r.inParallel(len(finders), func(i int) { all[i] = finders[i](r) }) // Build gets the error too.
		report.Findings = slices.DeleteFunc(all, func(f Finding) bool { return f.Answer == "" })
	},
	notes: func(r *reader) []string {
		if r.book.Department != "" {
			return billNotes(r)
		}
		return slices.Concat(billNotes(r), unreliableOf(r))
	},
}

func formatNumber(v float64) string { return table.Column{}.Format(v) }

// formatCost returns "" for a cost that is absent.
func formatCost(r *reader, cost any) string {
	if cost == nil {
		return ""
	}
	return table.Column{Unit: table.Currency}.Format(cost) + " " + r.book.Currency
}

func mostWaste(r *reader) Finding {
	wasted := func(team table.Record) float64 { return team.Number(ledger.Idle) + team.Number(ledger.Stalled) }
	isBlameless := func(t table.Record) bool { return t.Text("team") == "" || wasted(t) == 0 }
	teams := slices.DeleteFunc(teams(r).Records(), isBlameless)
	if len(teams) == 0 {
		return Finding{}
	}
	basis, rank := unitHours, wasted
	if wasteHasCost(r) {
		basis, rank = "cost", func(team table.Record) float64 { return team.Number("wasteCost") }
	}
	team := slices.MaxFunc(teams, func(a, b table.Record) int { return cmp.Compare(rank(a), rank(b)) })
	// A GPU is blocked if a hardware fault has stopped its workload, but counts as idle until the fault is noticed. A
	// little waste beside much blocked time is probably that delay, for which the team is not to blame.
	if wasted(team) < team.Number(ledger.Blocked)/4 {
		return Finding{}
	}
	detail := fmt.Sprintf("%s GPU-hours were idle or stalled, %s of its allocation",
		formatNumber(wasted(team)), table.Column{Unit: table.Ratio}.Format(team["wasteRatio"]))
	if cost := formatCost(r, team["wasteCost"]); cost != "" {
		detail += ", at a cost of " + cost
	}
	name := team.Text("team")
	return Finding{
		ID: "waste", Title: "Team with the most waste, by " + basis, Answer: name, Detail: detail + ".",
		Labels: map[string]string{"team": name},
	}
}

func failureCost(r *reader) Finding {
	totals := failureTotals(r)
	cost, lost := totals[0], totals[len(totals)-1]
	if len(failuresOf(r)) == 0 || lost.isHidden {
		return Finding{}
	}
	answer := formatNumber(lost.value("")) + " GPU-hours"
	if r.book.IsPriced() {
		answer = cmp.Or(formatCost(r, table.Cell(cost.value(""))), answer)
	}
	var parts []string
	for _, m := range lostStateMeasures(r, allLosses(r)) {
		if !m.isHidden {
			parts = append(parts, formatNumber(m.value(""))+" "+m.column.ID)
		}
	}
	last := len(parts) - 1
	detail := fmt.Sprintf("Failures: %d. GPU-hours lost: %s and %s.",
		len(failuresOf(r)), strings.Join(parts[:last], ", "), parts[last])
	return Finding{ID: "failures", Title: "Cost of failures", Answer: answer, Detail: detail}
}

func saving(r *reader) Finding {
	workloads := oversized(r).Records()
	if len(workloads) == 0 {
		return Finding{}
	}
	hours := 0.0
	cost := 0.0
	for _, w := range workloads {
		hours += w.Number("freed")
		cost += w.Number("saving")
	}
	freed := formatNumber(hours) + " GPU-hours"
	f := Finding{ID: "saving", Title: "Saving with MIG", Answer: freed}
	// Answer with money only if the saving of every workload has a price.
	if !slices.ContainsFunc(workloads, func(w table.Record) bool { return w["saving"] == nil }) {
		f.Answer = formatCost(r, cost)
	}
	f.Detail = fmt.Sprintf("%s would fit a smaller profile, which frees %s.",
		cliutil.Plural(len(workloads), "workload"), freed)
	return f
}

func worstGPU(r *reader) Finding {
	// offenders puts the GPUs with the most failures first.
	for _, device := range offenders(r).Records() {
		// The ranking uses the larger of these two counts, so report the larger.
		failures := device.Number("recentFailures")
		span := "six months"
		if device.Number("failures") > failures {
			failures = device.Number("failures")
			span = "this time range"
		}
		if failures < minRepeats || device.Text("status") == statusRemoved {
			continue
		}
		name := device.Text("uuid")
		detail := fmt.Sprintf("It has failed %.0f times in %s", failures, span)
		if device.Text("node") != "" && device.Text("gpu") != "" {
			name = fmt.Sprintf("%s, GPU %s", device.Text("node"), device.Text("gpu"))
		}
		if status := device.Text("status"); status != "" {
			detail += ", and is " + status
		}
		return Finding{
			ID: "replace", Title: "GPU to replace first", Answer: name, Detail: detail + ".",
			Labels: map[string]string{"uuid": device.Text("uuid")},
		}
	}
	return Finding{}
}

// runOut reports on the cluster or model that runs out first.
func runOut(r *reader) Finding {
	all := forecastsOf(r)
	f := demand.FirstToRunOut(all)
	if f == nil {
		return Finding{}
	}
	t := f.Trend
	finding := Finding{ID: "runOut", Title: "Capacity runs out"}
	if len(all) > 1 && t.RunsOut != "" {
		finding.Title += " first for " + cmp.Or(f.Subject, "the unnamed cluster")
	}
	switch {
	case t.HasRunOut:
		finding.Answer = "It already has"
		finding.Detail = t.DescribeDemand()
	case t.RunsOut == "":
		forecasts := slices.DeleteFunc(slices.Clone(all), func(f demand.Forecast) bool { return f.Trend == nil })
		finding.Answer = "Not within two years"
		finding.Detail = fmt.Sprintf("%d of %d clusters and models have a forecast.", len(forecasts), len(all))
		if len(forecasts) == len(all) {
			finding.Detail = "Demand is not growing fast enough to reach it."
		}
	default:
		finding.Answer = "Around " + t.RunsOut
		finding.Detail = "Past errors suggest " + t.Span() + "."
	}
	return finding
}
