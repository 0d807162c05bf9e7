package capacity

import (
	"strings"
	"time"

	"github.com/varvedb/varve/gpu/capacity/runs"
	"github.com/varvedb/varve/gpu/run"
)

const (
	runsTable   = "runs"
	runsPerPage = "50" // The default limit at RunsPath.
)

// reportOfRuns returns a report that has only the table of some runs.
func (r *Request) reportOfRuns(page *runs.Page) *Report {
	labels := strings.Fields("cluster namespace workload run name queue team user " +
		"state condition start end failures bound")
	t := table(runsTable, "Runs", labels, nil, nil, measure{})
	t.Note = "Figures are for the whole run. If goodput is only an upper bound, the column \"bound\" says why."
	t.TotalRows = page.Total
	t.IsEstimate = r.IsEstimate
	t.offset = r.runs.Offset
	t.Columns = append(t.Columns,
		Column{ID: "gpus", Title: "GPUs", Unit: unitCount},
		Column{ID: "waitSeconds", Title: "Wait", Unit: "seconds"},
		Column{ID: "durationSeconds", Title: "Duration", Unit: "seconds"},
		Column{ID: "interruptions", Title: "Interruptions", Unit: unitCount},
		Column{ID: "goodput", Title: "Goodput", Unit: unitRatio},
		Column{ID: "cost", Title: "Cost", Unit: unitCurrency},
		Column{ID: "gpuHours", Title: "Held", Unit: unitHours},
	)
	phases := append(run.Phases(), runs.Open)
	for _, phase := range phases {
		t.Columns = append(t.Columns, Column{ID: phase, Title: titleOf(phase), Unit: unitHours})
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
	notes := page.Notes
	if page.Total == 0 {
		notes = append(notes, "No such run had GPUs in this time range.")
	}
	report := r.emptyReport(r.Span(), r.Now, notes)
	report.Tables = []*Table{t}
	return report
}
