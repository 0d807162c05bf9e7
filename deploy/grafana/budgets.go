package main

import (
	"fmt"
	"strings"
)

// budgets adds the panels on the series of spend, whose amounts Varve has computed from its own prices.
func (b *board) budgets() {
	const note = " Budgets come from Varve's organization file, and cover all clusters. Varve records them hourly."
	b.row("Budgets")
	var shares []query
	for _, payer := range []string{"department", "team"} {
		labels := payer + " period unit"
		// The series have a sample every hour, which arrives a few minutes late.
		latest := func(figure string) string {
			return fmt.Sprintf("max by (%s) (last_over_time(varve:%s_%s[2h]))",
				strings.ReplaceAll(labels, " ", ", "), payer, figure)
		}
		budget, spent, projected := latest("budget"), latest("spend"), latest("projected_spend")
		b.table(24, "Budgets of "+payer+"s", "The amounts at the end of the time range."+note, labels,
			query{name: "Projected share", unit: "percent", expr: "100 * " + projected + " / " + budget},
			query{name: "Budget", unit: "locale", expr: budget},
			query{name: "Spent", unit: "locale", expr: spent + " and " + budget},
			query{name: "Remaining", unit: "locale", expr: budget + " - " + spent},
			query{name: "Projected", unit: "locale", expr: projected + " and " + budget},
			query{name: "Error", unit: "locale", expr: latest("projection_error") + " and " + budget})
		shares = append(shares, query{name: payer + " {{" + payer + "}} {{period}}", expr: "100 * " + spent + " / " + budget})
	}
	b.graph(24, "Share of the budget spent", "percent", "Each period starts at 0."+note, shares...)
}
