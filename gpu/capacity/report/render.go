package report

import (
	"fmt"
	"slices"
	"time"

	"github.com/varvedb/varve/gpu/capacity/demand"
	"github.com/varvedb/varve/gpu/capacity/table"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/pkg/cliutil"
)

func (r *Report) title() string {
	if r.IsEstimate {
		return "GPU capacity estimate"
	}
	return "GPU capacity"
}

func (r *Report) heading() string {
	span := fmt.Sprintf("%s to %s, %s", r.Start.Format(tally.TimeFormat), r.End.Format(tally.TimeFormat), r.Timezone)
	if r.Team != "" {
		return "team " + cliutil.Printable(r.Team) + ", " + span
	}
	return span
}

// omission says which rows a table lacks, if any.
func omission(t *table.Table) string {
	if len(t.Rows) == t.TotalRows {
		return ""
	}
	if t.ID == Runs || t.Offset > 0 {
		return fmt.Sprintf("Showing %d of %d rows, from --offset=%d. For all, use --limit=0.",
			len(t.Rows), t.TotalRows, t.Offset)
	}
	return fmt.Sprintf("Showing the first %d of %d rows. For all, use --limit=0 or --table=%s.",
		len(t.Rows), t.TotalRows, t.ID)
}

// Caveats returns the notes, and says which hours are provisional.
func (r *Report) Caveats() []string {
	return append(slices.Clip(r.Notes), tally.DescribeProvisional(r.ProvisionalFrom)...)
}

func (r *Report) forecastTitle(f demand.Forecast) string {
	title := "Forecast"
	if f.Subject != "" {
		title += " for " + cliutil.Printable(f.Subject)
	}
	return title + ", as of " + r.AsOf.Format(time.DateOnly)
}
