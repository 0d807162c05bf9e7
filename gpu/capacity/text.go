package capacity

import (
	"cmp"
	"fmt"
	"io"
	"math"
	"slices"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/varvedb/varve/pkg/cliutil"
)

// Widths of a text report, in characters.
const (
	DefaultWidth = 80
	MinWidth     = 40
)

// WriteText writes the report in lines of at most width characters, which must be at least MinWidth. With queries set,
// it adds the PromQL of each figure, which is not wrapped so that it can be copied.
func (r *Report) WriteText(out io.Writer, width int, queries bool) error {
	w := &textWriter{width: width, showQueries: queries}
	r.writeHeading(w)
	r.writeFindings(w)
	r.writeFigures(w, r.visibleFigures())

	for _, f := range r.Forecasts {
		w.section(r.forecastTitle(f))
		w.paragraph("", f.Summary)
		for _, name := range []string{"allocated", "queued", "capacity"} {
			w.query(name, f.Queries[name])
		}
	}

	for _, t := range r.Tables {
		if isWorthShowing(t) {
			r.writeTable(w, t)
		}
	}
	_, err := io.WriteString(out, w.String())
	return err
}

// mainFigures are the IDs of the totals that a brief report has.
var mainFigures = []string{
	"teamCost", "unattributedCost", "operatorCost", "total", "busyShare", "wasteRatio", "wasteCost",
}

// writeBrief is like WriteText, but writes about one screen. It names the tables in place of showing them.
func (r *Report) writeBrief(out io.Writer, width int, queries bool) error {
	w := &textWriter{width: width, showQueries: queries}
	r.writeHeading(w)
	r.writeFindings(w)
	r.writeFigures(w, slices.DeleteFunc(r.visibleFigures(), func(f Figure) bool {
		return !slices.Contains(mainFigures, f.ID)
	}))

	var ids []string
	for _, t := range r.Tables {
		if isWorthShowing(t) {
			ids = append(ids, t.ID)
		}
	}
	if len(ids) > 0 {
		w.section("For all figures and tables, add --all. For one, add --table=NAME --format=text:")
		w.paragraph("  ", strings.Join(ids, ", "))
	}
	_, err := io.WriteString(out, w.String())
	return err
}

// writeTableAsText is like WriteText for a report on one table, which it writes even if it is empty. It leaves out the
// findings and the summary, because such a report has not read all of their inputs.
func (r *Report) writeTableAsText(out io.Writer, width int, queries bool) error {
	w := &textWriter{width: width, showQueries: queries}
	r.writeHeading(w)
	t := *r.Tables[0]
	if r.Purchase != nil {
		w.section(r.Purchase.Summary)
		t = narrowPlan(t)
	}
	t.Warnings = nil // The heading, just above, has them among the report's notes.
	if t.ID == budgetsTable && t.TotalRows > 0 {
		r.writeBudgets(w, &t)
	} else {
		r.writeTable(w, &t)
	}
	_, err := io.WriteString(out, w.String())
	return err
}

func (r *Report) writeHeading(w *textWriter) {
	w.paragraph("", r.title()+", "+r.heading())
	w.paragraph("", r.Prices)
	for _, note := range r.Caveats() {
		w.section(note)
	}
}

func (r *Report) writeFindings(w *textWriter) {
	if len(r.Findings) > 0 {
		w.section("")
	}
	for _, f := range r.Findings {
		w.paragraph("", f.Title+": "+f.Answer)
		w.paragraph("  ", f.Detail)
	}
}

func (r *Report) writeFigures(w *textWriter, figures []Figure) {
	if slices.ContainsFunc(figures, func(f Figure) bool { return f.Value != nil && f.Value != 0.0 }) {
		w.section("")
		w.table(r.figureColumns(figures))
		w.paragraph("", "The busy share leaves out unknown time. The wasted share is that of the time that teams pay for.")
	}
	for _, f := range figures {
		w.query(f.Title, f.Query)
	}
}

func (r *Report) writeTable(w *textWriter, t *Table) {
	w.section(t.Title)
	for _, warning := range t.Warnings {
		w.paragraph("", warning)
	}
	if t.TotalRows == 0 {
		w.paragraph("", "The table has no rows.")
		return
	}
	w.table(r.textColumns(t))
	w.paragraph("", t.Omission())
	if w.showQueries || t.ID != "periods" { // Its note is about the queries.
		w.paragraph("", t.Note)
	}
	for _, c := range t.Columns {
		w.query(c.Title, c.Query)
	}
}

func isWorthShowing(t *Table) bool { return t.TotalRows > 0 && !repeatsTeams(t) }

// repeatsTeams reports whether t is the table of users, but no exporter has named a user.
func repeatsTeams(t *Table) bool {
	const userColumn = 1 // It follows the team; see builder.users.
	return t.ID == "users" && !slices.ContainsFunc(t.Rows, func(row []any) bool { return row[userColumn] != "" })
}

// shortTitles keep text tables narrow.
var shortTitles = map[string]string{
	"idle": "Idle", "wasteCost": "Waste cost", "energyCost": "Energy cost", "fragmentation": "Fragm.",
	"utilization": "Util.", "smActivity": "SM", "tensorActivity": "Tensor",
}

type textColumn struct {
	title, unit string
	cells       []string
	numeric     bool
	width       int
}

func (r *Report) figureColumns(figures []Figure) []textColumn {
	var titles, values []string
	for _, f := range figures {
		titles = append(titles, f.Title)
		values = append(values, r.format(f.Column, f.Value)+" "+r.unit(f.Column))
	}
	return []textColumn{{cells: titles}, {cells: values}}
}

func (r *Report) textColumns(t *Table) (columns []textColumn) {
	for i, c := range t.Columns {
		title := strings.ToUpper(cmp.Or(shortTitles[c.ID], c.Title))
		column := textColumn{title: title, unit: r.unit(c), numeric: c.Unit != ""}
		for _, row := range t.Rows {
			text := r.format(c, row[i])
			// The columns of FOCUS have no units, and the usual rounding would turn a price of 2.55 into 2.5.
			if v, ok := row[i].(float64); ok && t.ID == focusTable {
				text = strconv.FormatFloat(math.Round(v*millionths)/millionths, 'f', -1, 64)
			}
			column.cells = append(column.cells, text)
		}
		columns = append(columns, column)
	}
	return columns
}

// textWriter lays out text for a terminal. It never leaves anything out.
type textWriter struct {
	strings.Builder
	width       int
	showQueries bool
}

const columnSeparator = "  "

func (w *textWriter) section(title string) {
	fmt.Fprintln(w)
	w.paragraph("", title)
}

func (w *textWriter) paragraph(indent, text string) {
	for _, line := range wrap(text, w.width-len(indent)) {
		fmt.Fprintln(w, indent+line)
	}
}

func (w *textWriter) query(title, expr string) {
	if w.showQueries && expr != "" {
		fmt.Fprintf(w, "  # %s: %s\n", title, expr)
	}
}

// table writes a table that is too wide in several parts, one below the other.
func (w *textWriter) table(columns []textColumn) {
	for i, c := range columns {
		for _, text := range slices.Concat(strings.Fields(c.title), strings.Fields(c.unit), c.cells) {
			columns[i].width = max(columns[i].width, utf8.RuneCountInString(text))
		}
	}
	if tableWidth(columns) <= w.width {
		w.tablePart(columns)
		return
	}

	repeated, rest := w.rowNames(columns)
	part := slices.Clone(repeated)
	for _, c := range rest {
		c.width = min(c.width, w.width-tableWidth(repeated)-len(columnSeparator))
		if tableWidth(part)+len(columnSeparator)+c.width > w.width {
			w.tablePart(part)
			fmt.Fprintln(w)
			part = slices.Clone(repeated)
		}
		part = append(part, c)
	}
	w.tablePart(part)
}

// rowNames returns the columns that identify a row in each part of a table, and the other columns. The identifying
// columns are the leading labels if these take at most half of a line, and otherwise row numbers.
func (w *textWriter) rowNames(columns []textColumn) (repeated, rest []textColumn) {
	n := slices.IndexFunc(columns, func(c textColumn) bool { return c.numeric })
	if n > 0 && tableWidth(columns[:n]) <= w.width/2 {
		return columns[:n], columns[n:]
	}
	rows := len(columns[0].cells)
	numbers := textColumn{title: "#", numeric: true, width: len(strconv.Itoa(rows))}
	for i := range rows {
		numbers.cells = append(numbers.cells, strconv.Itoa(i+1))
	}
	return []textColumn{numbers}, columns
}

func tableWidth(columns []textColumn) int {
	width := len(columnSeparator) * (len(columns) - 1)
	for _, c := range columns {
		width += c.width
	}
	return width
}

func (w *textWriter) tablePart(columns []textColumn) {
	w.row(columns, func(c textColumn) string { return c.title + " " + c.unit })
	for i := range columns[0].cells {
		w.row(columns, func(c textColumn) string { return c.cells[i] })
	}
}

// row takes as many lines as its tallest cell needs.
func (w *textWriter) row(columns []textColumn, cell func(textColumn) string) {
	wrapped := make([][]string, len(columns))
	height := 0
	for i, c := range columns {
		wrapped[i] = wrap(cell(c), c.width)
		height = max(height, len(wrapped[i]))
	}
	for line := range height {
		texts := make([]string, len(columns))
		for i, c := range columns {
			if line < len(wrapped[i]) {
				texts[i] = wrapped[i][line]
			}
			if c.numeric {
				texts[i] = fmt.Sprintf("%*s", c.width, texts[i])
			} else {
				texts[i] = fmt.Sprintf("%-*s", c.width, texts[i])
			}
		}
		fmt.Fprintln(w, strings.TrimRight(strings.Join(texts, columnSeparator), " "))
	}
}

// wrap breaks text into printable lines. It breaks a word only if the word is longer than a line.
func wrap(text string, width int) (lines []string) {
	for word := range strings.FieldsSeq(cliutil.Printable(text)) {
		for piece := range slices.Chunk([]rune(word), max(1, width)) {
			last := len(lines) - 1
			if last >= 0 && utf8.RuneCountInString(lines[last])+1+len(piece) <= width {
				lines[last] += " " + string(piece)
			} else {
				lines = append(lines, string(piece))
			}
		}
	}
	return lines
}
