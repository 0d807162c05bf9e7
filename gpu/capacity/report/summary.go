package report

import (
	"slices"

	"github.com/varvedb/varve/gpu/capacity/table"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/gpu/ledger"
)

// summaryPart has the totals of the whole range.
var summaryPart = &Definition{
	ID: "summary", params: ofDividedList,
	fill: func(r *reader, report *Report) {
		measures := slices.Concat(payers(r), fleetMeasures(r))
		if r.book.Department == "" { // Failures are not read by department.
			_, reliability := reliabilityMeasures(r)
			measures = slices.Concat(measures, failureTotals(r), reliability)
		}
		for _, m := range slices.Concat(measures, teamUsageOf(r).efficiency(r), runMeasures(r)) {
			if r.book.Department != "" {
				m.column.Query = "" // The ledger has no departments.
			}
			report.Summary = append(report.Summary, Figure{m.column, table.Cell(m.value("")), m.isHidden})
		}
	},
	notes: billNotes,
}

// payers divide the total cost by who pays.
func payers(r *reader) []measure {
	const metric = ledger.TeamSeconds
	charges := chargesOf(r)
	charged := tally.InState(tally.ChargedStates...)
	ofTeams := newMeasure("teamCost", "Charged to teams", table.Currency, billedBy(charges.Debts.OfTeams())).
		withQuery(charges.Tariff.CostQuery(metric, nil, charged, `team!=""`)).visibleIf(r.book.Sees(metric))
	// The key of the whole fleet is also that of the time without a team.
	withoutTeam := timeOf(r, metric, charges.Owed.Where("team", ""))
	unattributed := asBilled(r, withoutTeam.cost("unattributedCost", "Used without a team", tally.ChargedStates...)).
		withQuery(charges.Tariff.CostQuery(metric, nil, charged, `team=""`)).visibleIf(r.book.SeesUnowned(metric))
	ofOperator := timeOf(r, metric, charges.Owed).cost("operatorCost", "Carried by the operator", operatorStates...)
	return ifPriced(r, ofTeams, unattributed, ofOperator)
}

// visibleFigures returns the summary for people, to whom a blank figure would look like a fault.
func (r *Report) visibleFigures() []Figure {
	return slices.DeleteFunc(slices.Clone(r.Summary), func(f Figure) bool { return f.isHidden })
}
