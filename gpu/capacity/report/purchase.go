package report

import (
	"cmp"
	"math"
	"slices"

	"github.com/varvedb/varve/gpu/capacity/demand"
	"github.com/varvedb/varve/gpu/capacity/table"
)

// Purchase is the ID of the table of a purchase plan.
const Purchase = "purchase"

var purchaseTables = []*Definition{{
	ID: Purchase, params: []string{"date", "share", "purchase_price"}, standsAlone: true,
	build: tableOfPlan, writeText: writePlan,
	notes: func(r *reader) []string { return planOf(r).Notes },
	fill: func(r *reader, report *Report) {
		history, span := r.book.Scope, historyOf(r).Span
		history.Start, history.End = span.Start, span.End
		report.Start, report.End, report.Purchase = span.Start, span.End, planOf(r)
		report.ProvisionalFrom = history.FirstProvisional(span.Start, span.End)
	},
}}

var forecastsPart = &Definition{
	ID: "forecasts", params: ofList,
	fill:  func(r *reader, report *Report) { report.Forecasts = forecastsOf(r) },
	notes: func(r *reader) []string { return historyOf(r).Notes },
}

// historyOf is empty for a team or a restricted credential, which does not see the whole demand and capacity.
var historyOf = shared(func(r *reader) *demand.History {
	if r.book.SeesSubset() {
		return &demand.History{}
	}
	history, err := demand.Read(r.ctx, r.query, r.book)
	if !r.check(err) {
		return &demand.History{}
	}
	return history
})

var forecastsOf = shared(func(r *reader) []demand.Forecast { return historyOf(r).Forecasts() })

var planOf = shared(func(r *reader) *demand.Plan {
	if r.book.SeesSubset() {
		r.refuse("a purchase plan needs the demand of all teams, so it is not available for one team or to a " +
			"restricted credential")
	}
	plan, err := historyOf(r).Plan(r.req.Purchase)
	if err != nil {
		r.check(cmp.Or(r.book.CheckNames(r.ctx, r.query), err)) // A misspelled cluster has no history either.
		return &demand.Plan{}
	}
	return plan
})

func tableOfPlan(r *reader) *table.Table {
	plan := planOf(r)
	t := &table.Table{
		Title: "Purchase plan", Rows: make([][]any, len(plan.Lines)),
		Note: "Varve has tried the forecast on this site's past, as far ahead as the history allows. Each range allows " +
			"for the largest miss, and the error is the mean miss in GPUs. Both are scaled up for a later date.",
	}
	add := func(c table.Column, cell func(demand.Line) any) {
		t.Columns = append(t.Columns, c)
		for i, l := range plan.Lines {
			t.Rows[i] = append(t.Rows[i], cell(l))
		}
	}
	text := func(id string, value func(demand.Line) string) {
		add(labelColumns(id)[0], func(l demand.Line) any { return value(l) })
	}
	number := func(id, title, unit string, value func(demand.Line) float64) {
		add(column(id, title, unit), func(l demand.Line) any { return table.Cell(value(l)) })
	}
	withRange := func(id, title, unit string, value func(demand.Line) demand.Range) {
		number(id, title, unit, func(l demand.Line) float64 { return value(l).Value })
		number(id+"Low", titleOf(id)+", low", unit, func(l demand.Line) float64 { return value(l).Low })
		number(id+"High", titleOf(id)+", high", unit, func(l demand.Line) float64 { return value(l).High })
	}

	text("cluster", func(l demand.Line) string { return l.Cluster })
	text("model", func(l demand.Line) string { return l.Model })
	text("waste", func(l demand.Line) string {
		if l.HasWaste {
			return "today"
		}
		return "none"
	})
	number("owned", "Owned", table.Count, func(l demand.Line) float64 { return l.Owned })
	withRange("needed", "Needed", table.Count, func(l demand.Line) demand.Range { return l.Needed })
	withRange("buy", "Buy", table.Count, demand.Line.Buy)
	if slices.ContainsFunc(plan.Lines, func(l demand.Line) bool { return !math.IsNaN(l.Price) }) {
		per := map[string]string{"year": " per year"}[plan.CostPer]
		number("price", "GPU price"+per, table.Currency, func(l demand.Line) float64 { return l.Price })
		withRange("cost", "Cost"+per, table.Currency, demand.Line.Cost)
	}
	number("availability", "Availability", table.Ratio, func(l demand.Line) float64 { return l.Availability })
	t.Columns[t.Index("availability")].Style = table.Fine
	number("error", "Error", table.Count, func(l demand.Line) float64 { return l.Error })
	number("trials", "Trials", table.Count, func(l demand.Line) float64 { return l.Trials })
	text("bound", func(l demand.Line) string {
		if l.IsLowerBound {
			return "lower"
		}
		return ""
	})
	text("date", func(demand.Line) string { return plan.Date })
	number("share", "Share of hours", table.Ratio, func(demand.Line) float64 { return plan.Share })
	return t
}

// writePlan writes the summary, and the columns that fit a terminal.
func writePlan(w *textWriter, t *table.Table) {
	shown := []string{"model", "waste", "owned", "needed", "buy", "buyLow", "buyHigh", "cost"}
	cluster := t.Index("cluster")
	if slices.ContainsFunc(t.Rows, func(row []any) bool { return row[cluster] != t.Rows[0][cluster] }) {
		shown = append(shown, "cluster")
	}
	narrow := t.Only(shown...)
	narrow.Note = "Low and high allow for the method's largest miss on this site's past. " +
		"For all figures, use --format=csv."
	w.out.Section(w.report.Purchase.Summary)
	w.table(narrow)
}
