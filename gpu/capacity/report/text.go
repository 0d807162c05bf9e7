package report

import (
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/varvedb/varve/gpu/capacity/table"
)

// Widths of a text report, in characters.
const (
	DefaultWidth = 80
	MinWidth     = 40
)

// TextOptions say how to write a report as text.
type TextOptions struct {
	Width int // At least MinWidth.
	// ShowsQueries adds the PromQL of each figure, which is not wrapped so that it can be copied.
	ShowsQueries bool
	// IsBrief writes about one screen, from the parts in BriefParts. It names the tables in place of showing them.
	IsBrief bool
	// Table is that of the request, which is written even if it is empty.
	Table *Definition
}

// BriefParts returns the parts that a brief report needs.
func BriefParts() []string { return []string{findingsPart.ID, summaryPart.ID} }

// mainFigures are the IDs of the totals that a brief report has.
var mainFigures = []string{
	"teamCost", "unattributedCost", "operatorCost", "total", "busyShare", "wasteRatio", "wasteCost",
}

// WriteText writes the report for a terminal.
func (r *Report) WriteText(out io.Writer, opts TextOptions) error {
	w := &textWriter{report: r, opts: opts, out: &table.TextWriter{Width: opts.Width, Currency: r.Currency}}
	w.heading()
	w.findings()
	w.figures(slices.DeleteFunc(r.visibleFigures(), func(f Figure) bool {
		return opts.IsBrief && !slices.Contains(mainFigures, f.ID)
	}))
	for _, f := range r.Forecasts {
		w.out.Section(r.forecastTitle(f))
		w.out.Paragraph("", f.Summary)
		for _, name := range []string{"allocated", "queued", "capacity"} {
			w.query(name, f.Queries[name])
		}
	}
	for _, t := range r.Tables {
		if isAsked := opts.Table != nil && opts.Table.ID == t.ID; isAsked {
			w.askedTable(*t)
		} else if t.TotalRows > 0 && !repeatsTeams(t) {
			w.table(t)
		}
	}
	if opts.IsBrief {
		w.out.Section("For all figures and tables, add --all. For one, add --table=NAME --format=text:")
		w.out.Paragraph("  ", strings.Join(tableIDs(), ", "))
	}
	_, err := io.WriteString(out, w.out.String())
	return err
}

// repeatsTeams reports whether t is the table of users, but no exporter has named a user.
func repeatsTeams(t *table.Table) bool {
	return t.ID == "users" && !slices.ContainsFunc(t.Rows, func(row []any) bool { return row[t.Index("user")] != "" })
}

type textWriter struct {
	report *Report
	opts   TextOptions
	out    *table.TextWriter
}

func (w *textWriter) heading() {
	w.out.Paragraph("", w.report.title()+", "+w.report.heading())
	w.out.Paragraph("", w.report.Prices)
	for _, note := range w.report.Caveats() {
		w.out.Section(note)
	}
}

func (w *textWriter) findings() {
	if len(w.report.Findings) > 0 {
		w.out.Section("")
	}
	for _, f := range w.report.Findings {
		w.out.Paragraph("", f.Title+": "+f.Answer)
		w.out.Paragraph("  ", f.Detail)
	}
}

func (w *textWriter) figures(figures []Figure) {
	if slices.ContainsFunc(figures, func(f Figure) bool { return f.Value != nil && f.Value != 0.0 }) {
		t := &table.Table{Columns: make([]table.Column, 2)}
		for _, f := range figures {
			t.Rows = append(t.Rows, []any{f.Title, f.Format(f.Value) + " " + f.Caption(w.report.Currency)})
		}
		w.out.Section("")
		w.out.Table(t)
		w.out.Paragraph("",
			"The busy share leaves out unknown time. The wasted share is that of the time that teams pay for.")
	}
	for _, f := range figures {
		w.query(f.Title, f.Query)
	}
}

func (w *textWriter) askedTable(t table.Table) {
	t.Warnings = nil // The heading, just above, has them among the report's notes.
	if write := w.opts.Table.writeText; write != nil && t.TotalRows > 0 {
		write(w, &t)
	} else {
		w.table(&t)
	}
}

func (w *textWriter) table(t *table.Table) {
	w.out.Section(t.Title)
	for _, warning := range t.Warnings {
		w.out.Paragraph("", warning)
	}
	if t.TotalRows == 0 {
		w.out.Paragraph("", "The table has no rows.")
		return
	}
	w.out.Table(t)
	w.out.Paragraph("", omission(t))
	if w.opts.ShowsQueries || t.ID != "periods" { // Its note is about the queries.
		w.out.Paragraph("", t.Note)
	}
	for _, c := range t.Columns {
		w.query(c.Title, c.Query)
	}
}

func (w *textWriter) query(title, expr string) {
	if w.opts.ShowsQueries && expr != "" {
		fmt.Fprintf(w.out, "  # %s: %s\n", title, expr)
	}
}
