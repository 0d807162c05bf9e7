package cliutil

import (
	"encoding/csv"
	"io"
	"strings"
)

// CSVWriter writes RFC 4180 CSV that is safe to open in a spreadsheet. The web UI's csvCell follows the same rule.
type CSVWriter struct {
	out *csv.Writer
	row []string
}

// NewCSVWriter returns a writer that buffers its output until Flush.
func NewCSVWriter(w io.Writer) *CSVWriter { return &CSVWriter{out: csv.NewWriter(w)} }

// Text adds cells to the row. Text that a spreadsheet would run as a formula gets an apostrophe in front.
func (w *CSVWriter) Text(cells ...string) {
	for _, text := range cells {
		if text != "" && strings.IndexByte("=+-@\t\r", text[0]) >= 0 {
			text = "'" + text
		}
		w.row = append(w.row, text)
	}
}

// Number adds a formatted number to the row. It keeps its sign.
func (w *CSVWriter) Number(formatted string) { w.row = append(w.row, formatted) }

// EndRow writes the cells that have been added.
func (w *CSVWriter) EndRow() error {
	err := w.out.Write(w.row)
	w.row = w.row[:0]
	return err
}

// Flush completes the output.
func (w *CSVWriter) Flush() error {
	w.out.Flush()
	return w.out.Error()
}
