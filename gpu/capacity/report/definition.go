package report

import (
	"fmt"
	"slices"
	"strings"

	"github.com/varvedb/varve/gpu/capacity/table"
	"github.com/varvedb/varve/gpu/capacity/tally"
)

// Definition defines a table, or one of the other parts of a report.
type Definition struct {
	ID string
	// params are those of the optional parameters that apply.
	params []string
	// build returns the table with all rows in their own order, or nil if a report is to go without it. Figures that the
	// request cannot see are blank; see measure.
	build func(*reader) *table.Table
	// notes, if set, say what the figures lack or assume.
	notes func(*reader) []string
	// fill, if set, sets the fields of the report that only this part has. A table that stands alone may set any.
	fill func(*reader, *Report)
	// writeText, if set, replaces the usual text of a table that is asked for by itself.
	writeText func(*textWriter, *table.Table)

	standsAlone     bool // No report has the table beside other parts.
	loadsStatements bool // The table has a range of its own.
	ranksOwners     bool // Its own order follows the parameter sort, if that is waste or cost.
	pagesItself     bool // build applies the request's choice of rows.
	isCharted       bool // Beside other parts, it has all rows, whatever the limit.
}

// definitions are in the order of a report.
var definitions = slices.Concat(
	[]*Definition{findingsPart, summaryPart, forecastsPart},
	billTables, ownerTables, oversizedTables, tokenTables, goodputTables, quotaTables, moveTables,
	failureTables, outageTables, offenderTables, reliabilityTables, fleetTables, departmentTables,
	budgetTables, growthTables, purchaseTables, runTables, focusTables,
)

// Sets of optional parameters.
var (
	ofRange = []string{"range", "start"}
	// ofReport are those of a report without a table, besides department.
	ofReport = append(slices.Clip(ofRange), "limit", "sort", "period", "energy_price", "parts")
	ofList   = append(slices.Clip(ofReport), "order", "offset", "search")
	// ofDividedList are those of a list that can be limited to a department.
	ofDividedList = append(slices.Clip(ofList), "department")
)

// Takes reports whether a parameter has an effect on the table. A nil definition stands for a report without a table.
func (d *Definition) Takes(param string) bool {
	if d == nil && (param == "department" || slices.Contains(ofReport, param)) {
		return true
	}
	isOptional := slices.ContainsFunc(definitions, func(d *Definition) bool { return slices.Contains(d.params, param) })
	switch {
	case !isOptional:
		return true
	case d == nil, param == "parts" && d.standsAlone:
		return false
	}
	return slices.Contains(d.params, param)
}

// FindTable returns the definition of a table.
func FindTable(id string) (*Definition, error) {
	if !slices.Contains(tableIDs(), id) {
		return nil, fmt.Errorf("table must be one of %s, got %.80q", strings.Join(tableIDs(), ", "), id)
	}
	return definitions[slices.IndexFunc(definitions, func(d *Definition) bool { return d.ID == id })], nil
}

func tableIDs() (ids []string) {
	for _, d := range definitions {
		if d.build != nil {
			ids = append(ids, d.ID)
		}
	}
	return ids
}

// AllParts returns the IDs of the parts that a whole report has.
func AllParts() (ids []string) {
	for _, d := range definitions {
		if !d.standsAlone {
			ids = append(ids, d.ID)
		}
	}
	return ids
}

// make adds the part to a report, but returns its table, if any, and its notes.
func (d *Definition) make(r *reader, report *Report) (t *table.Table, notes []string) {
	if d.build != nil {
		t = d.build(r)
	}
	if t != nil {
		t = d.finish(r, *t)
	}
	if d.fill != nil {
		d.fill(r, report)
	}
	if d.notes != nil {
		notes = d.notes(r)
	}
	return t, notes
}

// finish returns a table with the rows that the request chooses. t is a copy, because other parts may share the table.
func (d *Definition) finish(r *reader, t table.Table) *table.Table {
	req := r.req
	t.ID, t.IsEstimate = d.ID, r.book.IsEstimate
	t.Columns, t.Rows = slices.Clone(t.Columns), slices.Clone(t.Rows)
	if r.book.Department != "" {
		for i := range t.Columns {
			t.Columns[i].Query = "" // The ledger has no departments.
		}
	}
	isReordered := req.Rows.Sort != "" || req.Rows.IsAscending
	if isStreamed := !isReordered && (req.Format == "json" || req.Format == "csv"); t.Stream != nil && !isStreamed {
		const cellBytes = 64
		if r.check(tally.Hold(r.ctx, t.TotalRows*len(t.Columns)*cellBytes)) {
			t.Rows, t.Stream = slices.Collect(t.Stream), nil
		}
	}
	if d == req.Table && !d.pagesItself {
		d.arrange(r, &t)
	}
	t.TotalRows = max(t.TotalRows, len(t.Rows))
	if isPaged := !d.pagesItself && (d == req.Table || !d.isCharted); isPaged {
		if d == req.Table {
			t.Offset = req.Rows.Offset
		}
		t.Rows = table.Page(t.Rows, t.Offset, req.Limit)
	}
	if req.Format != "csv" {
		return &t
	}
	t.RoundMoney()                                  // This writes to shared rows, but a CSV has no other part.
	if t.IsEstimate && t.Index(focusEstimate) < 0 { // CSV has no room for notes, so a last column marks every row.
		return t.With(table.Column{ID: "estimate"}, func([]any) any { return "true" })
	}
	return &t
}

// RanksOwners reports whether a value of the parameter sort is an order of teams, users and workloads.
func RanksOwners(sort string) bool { return sort == "waste" || sort == "cost" }

// arrange searches and sorts the rows of the request's table.
func (d *Definition) arrange(r *reader, t *table.Table) {
	rows := r.req.Rows
	t.Search(rows)
	i := t.Index(rows.Sort)
	// As in a whole report, a ranking of owners leaves the other tables as they are.
	keepsOrder := rows.Sort == "" || (RanksOwners(rows.Sort) && (d.ranksOwners || i < 0))
	switch {
	case keepsOrder && !rows.IsAscending:
	case i >= 0:
		t.Sort(i, rows.IsAscending)
	case keepsOrder:
		slices.Reverse(t.Rows)
	default:
		r.refuse("sort must be the ID of a column of the table %s, got %q", d.ID, rows.Sort)
	}
}
