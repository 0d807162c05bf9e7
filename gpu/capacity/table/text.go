package table

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/varvedb/varve/pkg/cliutil"
)

// TextWriter lays out text for a terminal. It never leaves anything out.
type TextWriter struct {
	strings.Builder
	Width    int    // In characters.
	Currency string // The caption of money.
}

const columnSeparator = "  "

// Section begins with an empty line and a title.
func (w *TextWriter) Section(title string) {
	fmt.Fprintln(w)
	w.Paragraph("", title)
}

// Paragraph wraps a text.
func (w *TextWriter) Paragraph(indent, text string) {
	for _, line := range wrap(text, w.Width-len(indent)) {
		fmt.Fprintln(w, indent+line)
	}
}

type textColumn struct {
	title, unit string
	cells       []string
	numeric     bool
	width       int
}

// Table writes the titles of the columns, and the rows. A table that is too wide comes in parts, one below the other.
func (w *TextWriter) Table(t *Table) {
	var columns []textColumn
	for i, c := range t.Columns {
		title := strings.ToUpper(cmp.Or(c.ShortTitle, c.Title))
		column := textColumn{title: title, unit: c.Caption(w.Currency), numeric: c.Unit != ""}
		for _, row := range t.Rows {
			column.cells = append(column.cells, c.Format(row[i]))
		}
		columns = append(columns, column)
	}
	for i, c := range columns {
		for _, text := range slices.Concat(strings.Fields(c.title), strings.Fields(c.unit), c.cells) {
			columns[i].width = max(columns[i].width, utf8.RuneCountInString(text))
		}
	}
	if tableWidth(columns) <= w.Width {
		w.tablePart(columns)
		return
	}

	repeated, rest := w.rowNames(columns)
	part := slices.Clone(repeated)
	for _, c := range rest {
		c.width = min(c.width, w.Width-tableWidth(repeated)-len(columnSeparator))
		if tableWidth(part)+len(columnSeparator)+c.width > w.Width {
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
func (w *TextWriter) rowNames(columns []textColumn) (repeated, rest []textColumn) {
	n := slices.IndexFunc(columns, func(c textColumn) bool { return c.numeric })
	if n > 0 && tableWidth(columns[:n]) <= w.Width/2 {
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

func (w *TextWriter) tablePart(columns []textColumn) {
	w.row(columns, func(c textColumn) string { return c.title + " " + c.unit })
	for i := range columns[0].cells {
		w.row(columns, func(c textColumn) string { return c.cells[i] })
	}
}

// row takes as many lines as its tallest cell needs.
func (w *TextWriter) row(columns []textColumn, cell func(textColumn) string) {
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
