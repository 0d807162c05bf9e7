package capacity

import (
	"math"
	"slices"

	"github.com/varvedb/varve/gpu/capacity/purchase"
	"github.com/varvedb/varve/gpu/capacity/tally"
)

const purchaseTable = "purchase"

// reportOfPlan returns a report that has only the table of a purchase plan. Its range is the plan's history.
func (r Request) reportOfPlan(plan *purchase.Plan) *Report {
	r.Start, r.End = plan.History.Start, plan.History.End
	t := tableOfPlan(plan)
	t.IsEstimate = r.IsEstimate
	report := r.emptyReport(r.Span(), r.AsOf, append(r.DescribeEstimate(), plan.Notes...))
	report.ProvisionalFrom = r.FirstProvisional(r.Start, r.End)
	report.Tables, report.Purchase = []*Table{t}, plan
	return report
}

func tableOfPlan(plan *purchase.Plan) *Table {
	t := &Table{
		ID: purchaseTable, Title: "Purchase plan", Rows: make([][]any, len(plan.Lines)), TotalRows: len(plan.Lines),
		Note: "Varve has tried the method on this site's past, equally far ahead. Each range allows for the largest miss, " +
			"and the error is the mean miss in GPUs. The latest date that can be planned is " + plan.LatestDate + ".",
	}
	add := func(c Column, cell func(purchase.Line) any) {
		t.Columns = append(t.Columns, c)
		for i, l := range plan.Lines {
			t.Rows[i] = append(t.Rows[i], cell(l))
		}
	}
	text := func(id string, value func(purchase.Line) string) {
		add(Column{ID: id, Title: titleOf(id)}, func(l purchase.Line) any { return value(l) })
	}
	number := func(id, title, unit string, value func(purchase.Line) float64) {
		add(Column{ID: id, Title: title, Unit: unit}, func(l purchase.Line) any { return tally.Cell(value(l)) })
	}
	withRange := func(id, title, unit string, value func(purchase.Line) purchase.Range) {
		number(id, title, unit, func(l purchase.Line) float64 { return value(l).Value })
		number(id+"Low", titleOf(id)+", low", unit, func(l purchase.Line) float64 { return value(l).Low })
		number(id+"High", titleOf(id)+", high", unit, func(l purchase.Line) float64 { return value(l).High })
	}

	text("cluster", func(l purchase.Line) string { return l.Cluster })
	text("model", func(l purchase.Line) string { return l.Model })
	text("waste", func(l purchase.Line) string { return map[bool]string{true: "today", false: "none"}[l.HasWaste] })
	number("owned", "Owned", unitCount, func(l purchase.Line) float64 { return l.Owned })
	withRange("needed", "Needed", unitCount, func(l purchase.Line) purchase.Range { return l.Needed })
	withRange("buy", "Buy", unitCount, purchase.Line.Buy)
	if slices.ContainsFunc(plan.Lines, func(l purchase.Line) bool { return !math.IsNaN(l.Price) }) {
		per := map[string]string{"year": " per year"}[plan.CostPer]
		number("price", "GPU price"+per, unitCurrency, func(l purchase.Line) float64 { return l.Price })
		withRange("cost", "Cost"+per, unitCurrency, purchase.Line.Cost)
	}
	number(availabilityID, "Availability", unitRatio, func(l purchase.Line) float64 { return l.Availability })
	number("error", "Error", unitCount, func(l purchase.Line) float64 { return l.Error })
	number("trials", "Trials", unitCount, func(l purchase.Line) float64 { return l.Trials })
	text("method", func(l purchase.Line) string { return l.Method })
	text("bound", func(l purchase.Line) string { return map[bool]string{true: "lower"}[l.IsLowerBound] })
	return t
}

// narrowPlan keeps the columns of a plan that fit a terminal.
func narrowPlan(t Table) Table {
	shown := []string{"model", "waste", "owned", "needed", "buy", "buyLow", "buyHigh", "cost"}
	const clusterColumn = 0
	if slices.ContainsFunc(t.Rows, func(row []any) bool { return row[clusterColumn] != t.Rows[0][clusterColumn] }) {
		shown = append(shown, "cluster")
	}
	narrow := Table{ID: t.ID, Title: t.Title, TotalRows: t.TotalRows, Rows: make([][]any, len(t.Rows))}
	narrow.Note = "Low and high allow for the method's largest miss on this site's past. " +
		"For all figures, use --format=csv."
	for i, c := range t.Columns {
		if slices.Contains(shown, c.ID) {
			narrow.Columns = append(narrow.Columns, c)
			for k, row := range t.Rows {
				narrow.Rows[k] = append(narrow.Rows[k], row[i])
			}
		}
	}
	return narrow
}
