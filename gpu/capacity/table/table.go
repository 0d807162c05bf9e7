// Package table holds tables of text and numbers. It searches, sorts and pages them, and writes them as JSON, CSV and
// text. It knows nothing about what they show.
package table

import (
	"encoding/json/jsontext"
	"encoding/json/v2"
	"iter"
	"math"
	"slices"
)

// Table has a string or a number, which may be nil, in each cell.
type Table struct {
	ID      string   `json:"id"`
	Title   string   `json:"title"`
	Note    string   `json:"note,omitempty"`
	Columns []Column `json:"columns"`
	Rows    [][]any  `json:"rows"`
	// Stream, if set, yields the rows in place of Rows, the same ones each time. Only JSON and CSV read it.
	Stream iter.Seq[[]any] `json:"-"`
	// Warnings say why the rows cannot be trusted, even if there are none.
	Warnings []string `json:"warnings,omitempty"`
	// IsEstimate repeats that of the report, because CSV holds only the table.
	IsEstimate bool `json:"estimate,omitempty"`
	// TotalRows is more than the number of Rows if the table has been shortened.
	TotalRows int `json:"totalRows"`
	// Offset is the number of rows before the first of Rows.
	Offset int `json:"-"`
	// Bill names the columns that identify a bill, if the table breaks down bills; see RoundMoney.
	Bill []string `json:"-"`
}

// Column describes a column of a table, or a single figure. A column of labels has neither unit nor query.
type Column struct {
	ID    string `json:"id"`
	Title string `json:"title"`
	Unit  string `json:"unit,omitempty"`
	Query string `json:"query,omitempty"`

	ShortTitle string `json:"-"` // If set, it keeps text narrow.
	Style      Style  `json:"-"`
}

// The units that decide how a number is shown. Any other unit is only a caption.
const (
	Currency = "currency"
	Amount   = "amount" // Money or a quantity, as another column of the row says.
	Ratio    = "ratio"
	Count    = "count"
)

// Style is a departure from how the cells of a unit are shown.
type Style int

// Styles.
const (
	// Fine numbers keep more decimals than others of their unit, as a unit price or an availability must.
	Fine Style = iota + 1
	// Plain numbers have six decimals at most, and no commas.
	Plain
	// Remark is for text that is usually empty, where a dash would suggest a missing value.
	Remark
)

// Cell returns nil for an undefined figure, such as a ratio of nothing, which JSON cannot encode as a number.
func Cell(v float64) any {
	if math.IsNaN(v) || math.IsInf(v, 0) {
		return nil
	}
	return v
}

// Index returns the position of a column, or -1.
func (t *Table) Index(id string) int {
	return slices.IndexFunc(t.Columns, func(c Column) bool { return c.ID == id })
}

// With returns a copy of t with a further column.
func (t *Table) With(c Column, cell func(row []any) any) *Table {
	wider := *t
	wider.Columns = append(slices.Clip(t.Columns), c)
	wider.Rows = make([][]any, len(t.Rows))
	for k, row := range t.Rows {
		wider.Rows[k] = append(slices.Clip(row), cell(row))
	}
	return &wider
}

// Only returns a copy of t with only some of its columns.
func (t *Table) Only(ids ...string) *Table {
	narrow := *t
	narrow.Columns, narrow.Rows = nil, make([][]any, len(t.Rows))
	for i, c := range t.Columns {
		if slices.Contains(ids, c.ID) {
			narrow.Columns = append(narrow.Columns, c)
			for k, row := range t.Rows {
				narrow.Rows[k] = append(narrow.Rows[k], row[i])
			}
		}
	}
	return &narrow
}

// Record maps the IDs of a table's columns to the cells of one row.
type Record map[string]any

// Record returns a row by the IDs of the columns.
func (t *Table) Record(row []any) Record {
	rec := Record{}
	for i, c := range t.Columns {
		rec[c.ID] = row[i]
	}
	return rec
}

// Records returns all rows as records.
func (t *Table) Records() (records []Record) {
	for _, row := range t.Rows {
		records = append(records, t.Record(row))
	}
	return records
}

// Text returns a cell, or "" if it is no text.
func (rec Record) Text(id string) string {
	s, _ := rec[id].(string)
	return s
}

// Number returns a cell, or 0 if it is no number.
func (rec Record) Number(id string) float64 {
	v, _ := rec[id].(float64)
	return v
}

// Texts returns the cells of a row in some columns of text.
func (t *Table) Texts(row []any, ids []string) []string {
	texts := make([]string, len(ids))
	for i, id := range ids {
		texts[i], _ = row[t.Index(id)].(string)
	}
	return texts
}

// allRows yields the rows, whether the table holds or streams them.
func (t *Table) allRows() iter.Seq[[]any] {
	if t.Stream != nil {
		return t.Stream
	}
	return slices.Values(t.Rows)
}

// MarshalJSONTo implements json.MarshalerTo. It encodes one row at a time.
func (t *Table) MarshalJSONTo(enc *jsontext.Encoder) error {
	type fields Table // It lacks this method.
	return json.MarshalEncode(enc, struct {
		*fields
		Rows rowStream `json:"rows"`
	}{(*fields)(t), rowStream(t.allRows())})
}

type rowStream iter.Seq[[]any]

// MarshalJSONTo implements json.MarshalerTo.
func (rows rowStream) MarshalJSONTo(enc *jsontext.Encoder) error {
	if err := enc.WriteToken(jsontext.BeginArray); err != nil {
		return err
	}
	for row := range rows {
		if err := json.MarshalEncode(enc, row); err != nil {
			return err
		}
	}
	return enc.WriteToken(jsontext.EndArray)
}
