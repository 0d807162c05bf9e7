// Package report defines the tables of capacity reports, and builds reports from them; see docs/guides/capacity.md.
//
// A Definition has all that there is to know about one table. Its functions ask a reader for what they need, so a
// report runs only the queries of the parts that were asked for, and a read that several parts share runs once.
//
// Most queries read the ledger: the recorded series that assign each second of each GPU to a state and an owner. A
// correction is always a billing correction; see package billing.
package report

import (
	"context"
	"slices"
	"strings"
	"time"

	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/demand"
	"github.com/varvedb/varve/gpu/capacity/runs"
	"github.com/varvedb/varve/gpu/capacity/table"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

// Request describes a report.
type Request struct {
	Book billing.Book
	// Table is the table whose rows are chosen, or nil. Parts has the IDs of all else that the report is to have.
	Table *Definition
	Parts []string

	Period string // day, week, month or quarter.
	Rows   table.Listing
	Limit  int    // The most rows in a table, or 0 for all.
	Format string // json, csv, text or html.

	// Budgets are in the server's currency and time zone. BudgetEnd is the range's end there, or zero if it has none.
	BudgetCurrency string
	BudgetEnd      time.Time

	Runs     runs.Options
	Purchase demand.Options
}

// Report is a capacity report. Its queries are instant queries at End, unless their table says otherwise.
type Report struct {
	Start    time.Time `json:"start"`
	End      time.Time `json:"end"`
	Timezone string    `json:"timezone"`
	Team     string    `json:"team,omitempty"`
	Month    string    `json:"month,omitempty"` // Set if the range names one month.
	Period   string    `json:"period"`
	Currency string    `json:"currency"`
	// IsEstimate says that the request has brought its own prices, so that no cost is what anybody owes.
	IsEstimate bool `json:"estimate,omitempty"`
	// Prices states the prices behind the costs, for people to read.
	Prices string `json:"prices,omitempty"`
	// AsOf is the time of the forecasts and of the GPUs' status.
	AsOf time.Time `json:"asOf"`
	// ProvisionalFrom is the first time in the report whose ledger has yet to be recomputed, or zero.
	ProvisionalFrom time.Time `json:"provisionalFrom,omitzero"`

	Findings  []Finding         `json:"findings"`
	Summary   []Figure          `json:"summary"`
	Tables    []*table.Table    `json:"tables"`
	Forecasts []demand.Forecast `json:"forecasts"`
	// Purchase is set only with the table of that name.
	Purchase *demand.Plan `json:"purchase,omitempty"`
	// Notes say what the figures lack or assume.
	Notes []string `json:"notes"`
}

// Figure is a single number. Its value is nil if it is undefined.
type Figure struct {
	table.Column
	Value    any  `json:"value"`
	isHidden bool // The request cannot see its series.
}

// Build runs the queries of a report and computes it.
func Build(ctx context.Context, source billing.Source, req Request) (*Report, error) {
	book := &req.Book
	// A credential that cannot see the recorded sums gets its report from the series of the individual GPUs.
	book.Restrict(tenant.RestrictionFromContext(ctx))
	if req.Table == nil || !req.Table.loadsStatements || book.Department != "" {
		if err := book.Load(ctx, source.Bucket); err != nil {
			return nil, err
		}
	}
	if err := book.CheckDepartment(); err != nil {
		return nil, err
	}

	r := newReader(ctx, source, &req)
	defer r.fail(nil)
	report := &Report{
		Start: book.Start, End: book.End, Timezone: book.Start.Location().String(), Team: book.Team, Period: req.Period,
		Currency: book.Currency, IsEstimate: book.IsEstimate, AsOf: book.AsOf.Truncate(time.Second),
		ProvisionalFrom: book.FirstProvisional(book.Start, book.End),
		// JSON would show nil as null.
		Findings: []Finding{}, Summary: []Figure{}, Tables: []*table.Table{}, Forecasts: []demand.Forecast{},
		Notes: []string{},
	}
	if book.LastMonth == "" {
		report.Month = book.Month
	}
	definitions := req.definitions()
	if len(definitions) == 0 {
		return nil, series.Errorf(series.Invalid, "these parts cannot be limited to a department: %s",
			strings.Join(req.Parts, ", "))
	}
	tables, notes := make([]*table.Table, len(definitions)), make([][]string, len(definitions))
	err := r.inParallel(len(definitions), func(i int) {
		tables[i], notes[i] = definitions[i].make(r, report)
	})
	if err != nil {
		return nil, err
	}

	report.Tables = append(report.Tables, slices.DeleteFunc(tables, func(t *table.Table) bool { return t == nil })...)
	if !slices.ContainsFunc(report.Tables, func(t *table.Table) bool { return t.TotalRows > 0 }) {
		if err := book.CheckNames(ctx, source.Query); err != nil {
			return nil, err
		}
	}
	report.Prices = r.prices
	warnings := book.Disclose(r.sortedWarnings())
	for _, note := range slices.Concat(book.DescribeSettings(), slices.Concat(notes...), warnings) {
		if !slices.Contains(report.Notes, note) {
			report.Notes = append(report.Notes, note)
		}
	}
	return report, nil
}

// definitions returns those of the request's table and parts, in the order of a report.
func (req *Request) definitions() []*Definition {
	return slices.DeleteFunc(slices.Clone(definitions), func(d *Definition) bool {
		isAsked := d == req.Table || slices.Contains(req.Parts, d.ID)
		return !isAsked || (req.Book.Department != "" && !d.Takes("department"))
	})
}

// isAbout reports whether a table is the one whose rows are chosen.
func (req *Request) isAbout(id string) bool { return req.Table != nil && req.Table.ID == id }
