package report

import (
	"slices"
	"strings"
	"time"

	"github.com/varvedb/varve/gpu/capacity/runs"
	"github.com/varvedb/varve/gpu/capacity/table"
	"github.com/varvedb/varve/gpu/run"
)

// Runs is the ID of the table of runs.
const Runs = "runs"

var runTables = []*Definition{{
	ID: Runs, params: append(slices.Clip(ofDividedList), "user", "state", "namespace", "workload", "run"),
	standsAlone: true, pagesItself: true, build: tableOfRuns,
	notes: func(r *reader) []string {
		page := runsOf(r)
		if page.Total == 0 {
			return append(page.Notes, "No such run had GPUs in this time range.")
		}
		return page.Notes
	},
	fill: func(r *reader, report *Report) {
		report.AsOf, report.Month, report.ProvisionalFrom = r.book.Now.Truncate(time.Second), "", time.Time{}
	},
}}

var runsOf = shared(func(r *reader) *runs.Page {
	page, err := runs.List(r.ctx, r.bucket, r.query, *r.book, r.req.Runs, r.req.Limit)
	if !r.check(err) {
		return &runs.Page{}
	}
	return page
})

func tableOfRuns(r *reader) *table.Table {
	page := runsOf(r)
	labels := strings.Fields("cluster namespace workload run name queue team user " +
		"state condition start end failures bound")
	t := tableInOrder("Runs", labels, nil, nil)
	t.Note = "Figures are for the whole run. If goodput is only an upper bound, the column \"bound\" says why."
	t.TotalRows = page.Total
	t.Offset = r.req.Rows.Offset
	t.Columns = append(t.Columns,
		column("gpus", "GPUs", table.Count),
		column("waitSeconds", "Wait", "seconds"),
		column("durationSeconds", "Duration", "seconds"),
		column("interruptions", "Interruptions", table.Count),
		column("goodput", "Goodput", table.Ratio),
		column("cost", "Cost", table.Currency),
		column("gpuHours", "Held", unitHours),
	)
	phases := append(run.Phases(), runs.Open)
	for _, phase := range phases {
		t.Columns = append(t.Columns, column(phase, titleOf(phase), unitHours))
	}
	for _, d := range page.Runs {
		row := []any{
			d.Cluster, d.Namespace, d.Workload, d.Run, d.Name, d.Queue, d.Team, d.User, d.State, d.Condition,
			d.Start.Format(time.RFC3339), d.End.Format(time.RFC3339), strings.Join(d.Failures, ", "), d.UpperBoundReason,
			d.GPUs, d.WaitSeconds, d.DurationSeconds, d.Interruptions, d.Goodput, d.Cost, d.GPUHours,
		}
		for _, phase := range phases {
			row = append(row, d.Phases[phase])
		}
		t.Rows = append(t.Rows, row)
	}
	return t
}
