package capacity

import (
	"cmp"
	"encoding/csv"
	"fmt"
	"io"
	"math"
	"slices"
	"strconv"
	"strings"
	"text/tabwriter"
	"time"
	"unicode"
)

// format returns a cell as people read it.
func (r *Report) format(c Column, value any) string {
	v, ok := value.(float64)
	switch text, _ := value.(string); {
	case c.ID == "status" && text == "":
		return ""
	case !ok:
		return cmp.Or(printable(text), "-")
	case v < 0:
		return "-" + r.format(c, -v)
	case c.Unit == unitRatio:
		return fmt.Sprintf("%.1f%%", 100*v)
	case v == math.Trunc(v) || (v >= 100 && c.Unit != unitRate) || (v >= 1 && c.Unit == unitCurrency):
		digits := fmt.Sprintf("%.0f", math.Round(v))
		for i := len(digits) - 3; i > 0; i -= 3 {
			digits = digits[:i] + "," + digits[i:]
		}
		return digits
	case v < 1:
		return fmt.Sprintf("%.2f", v)
	}
	return fmt.Sprintf("%.1f", v)
}

// printable keeps a label's value from controlling the terminal.
func printable(text string) string {
	return strings.Map(func(r rune) rune {
		if unicode.IsControl(r) {
			return unicode.ReplacementChar
		}
		return r
	}, text)
}

// unit returns the unit to show beside a column's title.
func (r *Report) unit(c Column) string {
	switch c.Unit {
	case unitCurrency:
		return r.Currency
	case unitRatio, unitCount:
		return ""
	}
	return c.Unit
}

const timeFormat = "2006-01-02 15:04"

func (r *Report) heading() string {
	span := fmt.Sprintf("%s to %s, %s", r.Start.Format(timeFormat), r.End.Format(timeFormat), r.Timezone)
	if r.Team != "" {
		return "team " + printable(r.Team) + ", " + span
	}
	return span
}

// Omission says which rows the table lacks, if any.
func (t *Table) Omission() string {
	if len(t.Rows) == t.TotalRows {
		return ""
	}
	return fmt.Sprintf("Showing the first %d of %d rows. For all, use --limit=0 or --table=%s.",
		len(t.Rows), t.TotalRows, t.ID)
}

// Caveats returns the notes, and says which hours are provisional.
func (r *Report) Caveats() []string {
	if r.ProvisionalFrom.IsZero() {
		return r.Notes
	}
	return append(slices.Clip(r.Notes), fmt.Sprintf(
		"Hours from %s on are provisional: some have yet to be recomputed after an import, late samples or an outage.",
		r.ProvisionalFrom.Format(timeFormat)))
}

// WriteText writes the report as text tables. With queries set, it adds the PromQL of each figure.
func (r *Report) WriteText(out io.Writer, queries bool) error {
	w := tabwriter.NewWriter(out, 0, 0, 2, ' ', 0)
	line := func(text string) {
		if text != "" {
			fmt.Fprintln(w, text)
		}
	}
	query := func(title, expr string) {
		if queries && expr != "" {
			fmt.Fprintf(w, "  # %s: %s\n", title, expr)
		}
	}
	fmt.Fprintf(w, "GPU capacity, %s\n", r.heading())
	line(printable(r.Prices))
	for _, f := range r.Findings {
		fmt.Fprintf(w, "\n%s: %s\n  %s\n", printable(f.Title), printable(f.Answer), printable(f.Detail))
	}
	fmt.Fprintln(w)
	for _, f := range r.Summary {
		fmt.Fprintf(w, "%s\t%s\n", f.Title, strings.TrimSpace(r.format(f.Column, f.Value)+" "+r.unit(f.Column)))
	}
	for _, f := range r.Summary {
		query(f.Title, f.Query)
	}
	for _, f := range r.Forecasts {
		fmt.Fprintf(w, "\n%s\n%s\n", r.forecastTitle(f), strings.ReplaceAll(f.Summary, ". ", ".\n"))
		for _, name := range []string{"allocated", "queued", "capacity"} {
			query(name, f.Queries[name])
		}
	}
	for _, t := range r.Tables {
		if t.TotalRows == 0 {
			continue
		}
		var titles, units []string
		for _, c := range t.Columns {
			titles, units = append(titles, strings.ToUpper(cmp.Or(shortTitles[c.ID], c.Title))), append(units, r.unit(c))
		}
		fmt.Fprintf(w, "\n%s\n%s\n%s\n", t.Title, strings.Join(titles, "\t"), strings.Join(units, "\t"))
		for _, row := range t.Rows {
			cells := make([]string, len(row))
			for i, value := range row {
				cells[i] = r.format(t.Columns[i], value)
			}
			line(strings.Join(cells, "\t"))
		}
		line(t.Omission())
		if queries || t.ID != "periods" { // Its note is about the queries.
			line(t.Note)
		}
		for _, c := range t.Columns {
			query(c.Title, c.Query)
		}
	}
	fmt.Fprintln(w)
	for _, note := range r.Caveats() {
		line(note)
	}
	return w.Flush()
}

// shortTitles keep text tables narrow.
var shortTitles = map[string]string{
	"idle": "Idle", "wasteCost": "Waste cost", "energyCost": "Energy cost", "fragmentation": "Fragm.",
	"utilization": "Util.", "smActivity": "SM", "tensorActivity": "Tensor",
}

func (r *Report) forecastTitle(f Forecast) string {
	title := "Forecast"
	if f.Subject != "" {
		title += " for " + printable(f.Subject)
	}
	return title + ", as of " + r.AsOf.Format(time.DateOnly)
}

// WriteCSV writes the table with the IDs of its columns. An undefined figure is an empty field.
func (t *Table) WriteCSV(out io.Writer) error {
	records := make([][]string, 1+len(t.Rows))
	for i, c := range t.Columns {
		records[0] = append(records[0], c.ID)
		for k, row := range t.Rows {
			text, _ := row[i].(string)
			if v, ok := row[i].(float64); ok {
				text = strconv.FormatFloat(v, 'f', -1, 64)
			} else if text != "" && strings.ContainsRune("=+-@\t\r", rune(text[0])) { // A spreadsheet would evaluate it.
				text = "'" + text
			}
			records[k+1] = append(records[k+1], text)
		}
	}
	return csv.NewWriter(out).WriteAll(records)
}
