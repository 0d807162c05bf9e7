package capacity

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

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

// findings derives the findings from the report's tables and forecasts. It leaves out those without data.
func (b builder) findings(r *Report) []Finding {
	all := []Finding{r.failureCost(), r.saving()}
	if !b.SeesSubset() { // Whatever is hidden may rank higher.
		all = []Finding{r.mostWaste(b.wasteHasCost()), r.failureCost(), r.worstGPU(), r.runOut(), r.saving(), r.firstMove()}
	}
	return slices.DeleteFunc(all, func(f Finding) bool { return f.Answer == "" })
}

// record maps the column IDs of a table to the cells of one row.
type record map[string]any

// records returns the rows of a table, which must exist. Build derives the findings before it drops tables or rows.
func (r *Report) records(tableID string) (records []record) {
	t := r.Tables[slices.IndexFunc(r.Tables, func(t *Table) bool { return t.ID == tableID })]
	for _, row := range t.Rows {
		records = append(records, t.record(row))
	}
	return records
}

func (t *Table) record(row []any) record {
	rec := record{}
	for i, c := range t.Columns {
		rec[c.ID] = row[i]
	}
	return rec
}

func (rec record) text(id string) string {
	s, _ := rec[id].(string)
	return s
}

func (rec record) number(id string) float64 {
	v, _ := rec[id].(float64)
	return v
}

// money formats a cost that may be absent, in which case it returns "".
func (r *Report) money(cost any) string {
	if cost == nil {
		return ""
	}
	return r.format(Column{Unit: unitCurrency}, cost) + " " + r.Currency
}

func (r *Report) mostWaste(byCost bool) Finding {
	wasted := func(team record) float64 { return team.number(ledger.Idle) + team.number(ledger.Stalled) }
	teams := slices.DeleteFunc(r.records("teams"), func(t record) bool { return t.text("team") == "" || wasted(t) == 0 })
	if len(teams) == 0 {
		return Finding{}
	}
	basis, rank := unitHours, wasted
	if byCost {
		basis, rank = "cost", func(team record) float64 { return team.number("wasteCost") }
	}
	team := slices.MaxFunc(teams, func(a, b record) int { return cmp.Compare(rank(a), rank(b)) })
	// A GPU is blocked if a hardware fault has stopped its workload, but counts as idle until the fault is noticed. A
	// little waste beside much blocked time is probably that delay, for which the team is not to blame.
	if wasted(team) < team.number(ledger.Blocked)/4 {
		return Finding{}
	}
	detail := fmt.Sprintf("%s GPU-hours were idle or stalled, %s of its allocation",
		r.format(Column{}, wasted(team)), r.format(Column{Unit: unitRatio}, team["wasteRatio"]))
	if cost := r.money(team["wasteCost"]); cost != "" {
		detail += ", at a cost of " + cost
	}
	name := team.text("team")
	return Finding{
		ID: "waste", Title: "Team with the most waste, by " + basis, Answer: name, Detail: detail + ".",
		Labels: map[string]string{"team": name},
	}
}

func (r *Report) failureCost() Finding {
	failures := r.records("failures")
	if len(failures) == 0 || failures[0]["lost"] == nil { // Hidden hours must not add up to 0.
		return Finding{}
	}
	hours := func(id string) string {
		sum := 0.0
		for _, f := range failures {
			sum += f.number(id)
		}
		return r.format(Column{}, sum)
	}
	answer := hours("lost") + " GPU-hours"
	if i := slices.IndexFunc(r.Summary, func(f Figure) bool { return f.ID == "failureCost" }); i >= 0 {
		answer = cmp.Or(r.money(r.Summary[i].Value), answer)
	}
	var parts []string
	for _, id := range []string{ledger.Unhealthy, "missing", ledger.Blocked, ledger.Unavailable} {
		if isHidden := failures[0][id] == nil; !isHidden {
			parts = append(parts, hours(id)+" "+id)
		}
	}
	last := len(parts) - 1
	detail := fmt.Sprintf("Failures: %d. GPU-hours lost: %s and %s.",
		len(failures), strings.Join(parts[:last], ", "), parts[last])
	return Finding{ID: "failures", Title: "Cost of failures", Answer: answer, Detail: detail}
}

func (r *Report) saving() Finding {
	workloads := r.records(oversizedTable)
	if len(workloads) == 0 {
		return Finding{}
	}
	hours := 0.0
	cost := 0.0
	for _, w := range workloads {
		hours += w.number("freed")
		cost += w.number("saving")
	}
	freed := r.format(Column{}, hours) + " GPU-hours"
	f := Finding{ID: "saving", Title: "Saving with MIG", Answer: freed}
	// Answer with money only if the saving of every workload has a price.
	if !slices.ContainsFunc(workloads, func(w record) bool { return w["saving"] == nil }) {
		f.Answer = r.money(cost)
	}
	f.Detail = fmt.Sprintf("%s would fit a smaller profile, which frees %s.",
		cliutil.Plural(len(workloads), "workload"), freed)
	return f
}

func (r *Report) worstGPU() Finding {
	// builder.offenders puts the GPUs with the most failures first.
	for _, device := range r.records("offenders") {
		// The ranking uses the larger of these two counts, so report the larger.
		failures := device.number("recentFailures")
		span := "six months"
		if device.number("failures") > failures {
			failures = device.number("failures")
			span = "this time range"
		}
		if failures < minRepeats || device.text("status") == statusRemoved {
			continue
		}
		name := device.text("uuid")
		detail := fmt.Sprintf("It has failed %.0f times in %s", failures, span)
		if device.text("node") != "" && device.text("gpu") != "" {
			name = fmt.Sprintf("%s, GPU %s", device.text("node"), device.text("gpu"))
		}
		if status := device.text("status"); status != "" {
			detail += ", and is " + status
		}
		return Finding{
			ID: "replace", Title: "GPU to replace first", Answer: name, Detail: detail + ".",
			Labels: map[string]string{"uuid": device.text("uuid")},
		}
	}
	return Finding{}
}

// runOut reports on the cluster or model that runs out first.
func (r *Report) runOut() Finding {
	forecasts := slices.DeleteFunc(slices.Clone(r.Forecasts), func(f Forecast) bool { return f.Trend == nil })
	if len(forecasts) == 0 {
		return Finding{}
	}
	f := slices.MinFunc(forecasts, func(a, b Forecast) int {
		// "never" sorts after every date.
		return strings.Compare(cmp.Or(a.Trend.RunsOut, "never"), cmp.Or(b.Trend.RunsOut, "never"))
	})
	t := f.Trend
	finding := Finding{ID: "runOut", Title: "Capacity runs out"}
	if len(r.Forecasts) > 1 && t.RunsOut != "" {
		finding.Title += " first for " + cmp.Or(f.Subject, "the unnamed cluster")
	}
	switch {
	case t.Demand >= t.Capacity:
		finding.Answer = "It already has"
		finding.Detail = fmt.Sprintf("Demand is %.0f GPUs, and capacity is %.0f.", t.Demand, t.Capacity)
	case t.RunsOut == "":
		finding.Answer = "Not within two years"
		finding.Detail = fmt.Sprintf("%d of %d clusters and models have a forecast.", len(forecasts), len(r.Forecasts))
		if len(forecasts) == len(r.Forecasts) {
			finding.Detail = "Demand is not growing fast enough to reach it."
		}
	default:
		finding.Answer = "Around " + t.RunsOut
		finding.Detail = "Past errors suggest " + t.span() + "."
	}
	return finding
}
