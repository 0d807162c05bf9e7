package capacity

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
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
func (r *Report) findings() []Finding {
	all := []Finding{r.mostWaste(), r.worstGPU(), r.runOut()}
	return slices.DeleteFunc(all, func(f Finding) bool { return f.Answer == "" })
}

// record maps the column IDs of a table to the cells of one row.
type record map[string]any

func (r *Report) records(tableID string) (records []record) {
	t := r.Tables[slices.IndexFunc(r.Tables, func(t *Table) bool { return t.ID == tableID })]
	for _, row := range t.Rows {
		rec := record{}
		for i, c := range t.Columns {
			rec[c.ID] = row[i]
		}
		records = append(records, rec)
	}
	return records
}

func (rec record) text(id string) string {
	s, _ := rec[id].(string)
	return s
}

func (rec record) number(id string) float64 {
	v, _ := rec[id].(float64)
	return v
}

func (r *Report) mostWaste() Finding {
	for _, team := range r.records("teams") {
		if team.text("team") == "" || team.number("idle") == 0 {
			continue
		}
		detail := fmt.Sprintf("%s GPU-hours were allocated but idle, %s of its allocation",
			r.format(Column{}, team["idle"]), r.format(Column{Unit: unitRatio}, team["idleRatio"]))
		if team.number("idleCost") > 0 {
			detail += fmt.Sprintf(", at a cost of %s %s", r.format(Column{Unit: unitCurrency}, team["idleCost"]), r.Currency)
		}
		name := team.text("team")
		return Finding{"waste", "Team with the most waste", name, detail + ".", map[string]string{"team": name}}
	}
	return Finding{}
}

func (r *Report) worstGPU() Finding {
	for _, gpu := range r.records("offenders") {
		failures, span := gpu.number("recentFailures"), "six months"
		if gpu.number("failures") > failures {
			failures, span = gpu.number("failures"), "this time range"
		}
		if failures < minRepeats || gpu.text("status") == statusRemoved {
			continue
		}
		name, detail := gpu.text("uuid"), fmt.Sprintf("It has failed %.0f times in %s", failures, span)
		if gpu.text("node") != "" && gpu.text("gpu") != "" {
			name = fmt.Sprintf("%s, GPU %s", gpu.text("node"), gpu.text("gpu"))
		}
		if status := gpu.text("status"); status != "" {
			detail += ", and is " + status
		}
		return Finding{"replace", "GPU to replace first", name, detail + ".", map[string]string{"uuid": gpu.text("uuid")}}
	}
	return Finding{}
}

// runOut reports on the cluster that runs out first.
func (r *Report) runOut() Finding {
	forecasts := slices.DeleteFunc(slices.Clone(r.Forecasts), func(f Forecast) bool { return f.Trend == nil })
	if len(forecasts) == 0 {
		return Finding{}
	}
	f := slices.MinFunc(forecasts, func(a, b Forecast) int {
		return strings.Compare(cmp.Or(a.Trend.RunsOut, "never"), cmp.Or(b.Trend.RunsOut, "never"))
	})
	t, finding := f.Trend, Finding{ID: "runOut", Title: "Capacity runs out"}
	if len(r.Forecasts) > 1 && t.RunsOut != "" {
		finding.Title += " first in " + cmp.Or(f.Cluster, "the unnamed cluster")
	}
	switch {
	case t.Demand >= t.Capacity:
		finding.Answer = "It already has"
		finding.Detail = fmt.Sprintf("Demand is %.0f GPUs, and capacity is %.0f.", t.Demand, t.Capacity)
	case t.RunsOut == "":
		finding.Answer = "Not within two years"
		finding.Detail = fmt.Sprintf("%d of %d clusters have a forecast.", len(forecasts), len(r.Forecasts))
		if len(forecasts) == len(r.Forecasts) {
			finding.Detail = "Demand is not growing fast enough to reach it."
		}
	default:
		finding.Answer, finding.Detail = "Around "+t.RunsOut, "Past errors suggest "+t.span()+"."
	}
	return finding
}
