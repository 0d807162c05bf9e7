package report

import (
	"slices"

	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/spending"
	"github.com/varvedb/varve/gpu/capacity/table"
	"github.com/varvedb/varve/gpu/capacity/tally"
)

var growthTables = []*Definition{{
	ID: "growth", params: append(slices.Clip(ofRange), "department"), standsAlone: true, build: growth,
	fill: func(r *reader, report *Report) {
		scope := r.book.Scope
		scope.Start = spending.GrowthSpan(scope.End).Start
		report.Start, report.AsOf, report.Month = scope.Start, scope.End, ""
		report.ProvisionalFrom = scope.FirstProvisional(scope.Start, scope.End)
	},
}}

// growth lists the workloads of a team or a department that grew most.
func growth(r *reader) *table.Table {
	book := r.book
	switch {
	case book.Department == billing.NoDepartment:
		r.refuse("the table growth needs a team or a department other than none")
	case book.Department == "" && book.Team == "":
		r.refuse("the table growth needs a team or a department")
	}
	checkMembership(r, book.End)
	span := spending.GrowthSpan(book.End)
	if book.Department != "" { // A closed month keeps its departments. No other part uses the book.
		r.check(book.LoadSpan(r.ctx, r.bucket, span))
	}
	growths, warnings, err := spending.ReadGrowth(r.ctx, r.query, book)
	r.check(err, warnings...)

	byKey := map[string]spending.Growth{}
	var rows []string
	for _, g := range growths {
		key := g.Workload.Key(tally.ByWorkload...)
		byKey[key], rows = g, append(rows, key)
	}
	of := func(id, title, unit string, value func(spending.Growth) float64) measure {
		return newMeasure(id, title, unit, func(key string) float64 { return value(byKey[key]) })
	}
	measures := append([]measure{
		of("before", "Before", unitHours, func(g spending.Growth) float64 { return g.Before }),
		of("after", "After", unitHours, func(g spending.Growth) float64 { return g.After }),
		of("growth", "Growth", unitHours, func(g spending.Growth) float64 { return g.After - g.Before }),
	}, ifPriced(r,
		of("growthCost", "Cost of growth", table.Currency, func(g spending.Growth) float64 { return g.Cost }),
	)...)
	t := tableInOrder("Workloads that grew most", tally.ByWorkload, rows, measures)
	t.Note = "The last two weeks are compared with the two before them, at the current prices."
	return withJobNames(r, span, t)
}
