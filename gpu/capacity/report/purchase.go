package report

import (
	"math"
	"slices"

	"github.com/varvedb/varve/gpu/capacity/purchase"
	"github.com/varvedb/varve/gpu/capacity/table"
)

// Purchase is the ID of the table of a purchase plan.
const Purchase = "purchase"

var purchaseTables = []*Definition{{
	ID: Purchase, params: []string{"date", "share", "purchase_price"}, standsAlone: true,
	build: tableOfPlan, writeText: writePlan,
	notes: func(r *reader) []string { return planOf(r).Notes },
	fill: func(r *reader, report *Report) {
		plan, history := planOf(r), r.book.Scope
		history.Start, history.End = plan.History.Start, plan.History.End
		report.Start, report.End, report.Purchase = history.Start, history.End, plan
		report.ProvisionalFrom = history.FirstProvisional(history.Start, history.End)
	},
}}

var planOf = shared(func(r *reader) *purchase.Plan {
	plan, err := purchase.Make(r.ctx, r.query, *r.book, r.req.Purchase)
	if !r.check(err) {
		return &purchase.Plan{}
	}
	return plan
})

func tableOfPlan(r *reader) *table.Table {
	plan := planOf(r)
	t := &table.Table{
		Title: "Purchase plan", Rows: make([][]any, len(plan.Lines)),
		Note: "Varve has tried the method on this site's past, equally far ahead. Each range allows for the largest miss, " +
			"and the error is the mean miss in GPUs. The latest date that can be planned is " + plan.LatestDate + ".",
	}
	add := func(c table.Column, cell func(purchase.Line) any) {
		t.Columns = append(t.Columns, c)
		for i, l := range plan.Lines {
			t.Rows[i] = append(t.Rows[i], cell(l))
		}
	}
	text := func(id string, value func(purchase.Line) string) {
		add(labelColumns(id)[0], func(l purchase.Line) any { return value(l) })
	}
	number := func(id, title, unit string, value func(purchase.Line) float64) {
		add(column(id, title, unit), func(l purchase.Line) any { return table.Cell(value(l)) })
	}
	withRange := func(id, title, unit string, value func(purchase.Line) purchase.Range) {
		number(id, title, unit, func(l purchase.Line) float64 { return value(l).Value })
		number(id+"Low", titleOf(id)+", low", unit, func(l purchase.Line) float64 { return value(l).Low })
		number(id+"High", titleOf(id)+", high", unit, func(l purchase.Line) float64 { return value(l).High })
	}

	text("cluster", func(l purchase.Line) string { return l.Cluster })
	text("model", func(l purchase.Line) string { return l.Model })
	text("waste", func(l purchase.Line) string { return map[bool]string{true: "today", false: "none"}[l.HasWaste] })
	number("owned", "Owned", table.Count, func(l purchase.Line) float64 { return l.Owned })
	withRange("needed", "Needed", table.Count, func(l purchase.Line) purchase.Range { return l.Needed })
	withRange("buy", "Buy", table.Count, purchase.Line.Buy)
	if slices.ContainsFunc(plan.Lines, func(l purchase.Line) bool { return !math.IsNaN(l.Price) }) {
		per := map[string]string{"year": " per year"}[plan.CostPer]
		number("price", "GPU price"+per, table.Currency, func(l purchase.Line) float64 { return l.Price })
		withRange("cost", "Cost"+per, table.Currency, purchase.Line.Cost)
	}
	number("availability", "Availability", table.Ratio, func(l purchase.Line) float64 { return l.Availability })
	t.Columns[t.Index("availability")].Style = table.Fine
	number("error", "Error", table.Count, func(l purchase.Line) float64 { return l.Error })
	number("trials", "Trials", table.Count, func(l purchase.Line) float64 { return l.Trials })
	text("method", func(l purchase.Line) string { return l.Method })
	text("bound", func(l purchase.Line) string { return map[bool]string{true: "lower"}[l.IsLowerBound] })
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
