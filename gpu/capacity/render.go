package capacity

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/pkg/cliutil"
)

// format returns a cell as people read it.
func (r *Report) format(c Column, value any) string {
	v, isNumber := value.(float64)
	text, _ := value.(string)
	switch {
	case c.ID == "status" && text == "": // The failure or outage has ended. A "-" would suggest a missing value.
		return ""
	case !isNumber:
		return cmp.Or(cliutil.Printable(text), "-")
	case c.Unit == unitCurrency || c.Unit == unitAmount:
		return tally.FormatMoney(v)
	case v < 0:
		return "-" + r.format(c, -v)
	case c.ID == availabilityID:
		return fmt.Sprintf("%.3f%%", 100*v)
	case c.Unit == unitRatio:
		return fmt.Sprintf("%.1f%%", 100*v)
	case v == math.Trunc(v) || (v >= 100 && c.Unit != unitRate):
		return tally.WithCommas(fmt.Sprintf("%.0f", math.Round(v)))
	case v < 1:
		return fmt.Sprintf("%.2f", v)
	}
	return fmt.Sprintf("%.1f", v)
}

// unit returns the unit to show beside a column's title.
func (r *Report) unit(c Column) string {
	switch c.Unit {
	case unitCurrency:
		return r.Currency
	case unitRatio, unitCount, unitAmount:
		return ""
	}
	return c.Unit
}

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

// Omission says which rows the table lacks, if any.
func (t *Table) Omission() string {
	if len(t.Rows) == t.TotalRows {
		return ""
	}
	if t.ID == runsTable || t.offset > 0 {
		return fmt.Sprintf("Showing %d of %d rows, from --offset=%d. For all, use --limit=0.",
			len(t.Rows), t.TotalRows, t.offset)
	}
	return fmt.Sprintf("Showing the first %d of %d rows. For all, use --limit=0 or --table=%s.",
		len(t.Rows), t.TotalRows, t.ID)
}

// Caveats returns the notes, and says which hours are provisional.
func (r *Report) Caveats() []string {
	return append(slices.Clip(r.Notes), tally.DescribeProvisional(r.ProvisionalFrom)...)
}

func (r *Report) forecastTitle(f Forecast) string {
	title := "Forecast"
	if f.Subject != "" {
		title += " for " + cliutil.Printable(f.Subject)
	}
	return title + ", as of " + r.AsOf.Format(time.DateOnly)
}
