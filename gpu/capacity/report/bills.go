package report

import (
	"maps"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/money"
	"github.com/varvedb/varve/gpu/capacity/table"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/gpu/ledger"
)

var billTables = []*Definition{
	{ID: "teams", params: ofDividedList, build: teams, notes: billNotes, ranksOwners: true},
	{ID: "months", params: ofDividedList, build: months, notes: billNotes},
	{ID: "correction-totals", params: ofDividedList, build: correctionTotals, notes: billNotes},
	{ID: "corrections", params: ofDividedList, build: corrections, notes: billNotes},
}

var teams = shared(func(r *reader) *table.Table {
	by := []string{"team"}
	charges := chargesOf(r)
	used, owed := allocated(r, ledger.TeamSeconds, charges.Used, by), allocated(r, ledger.TeamSeconds, charges.Owed, by)
	measures := slices.Concat(ifPriced(r, asBilled(r, owed.cost("cost", "Cost", tally.ChargedStates...))),
		used.allocation(), teamUsageOf(r).efficiency(r, by...), energyMeasures(r, by...), correctionsOf(charges, by...))
	t := newTable("Teams", by, keysOfEither(used.groups, owed.groups), measures, ownerOrder(used))
	t.Note = "Teams pay for busy, idle and stalled time, and waste the last two. The operator carries blocked time."
	if slices.ContainsFunc(t.Rows, func(row []any) bool { return row[0] == "" }) {
		t.Note += " The row without a team has the time that no exporter attributes to one, and the energy of free GPUs."
	}
	return withPlacements(r, t, by, owed.groups)
})

// months returns what each team is charged in each month, the latest month first.
func months(r *reader) *table.Table {
	charges := chargesOf(r)
	all := map[string]tally.Amounts{}
	corrections := map[string]tally.Amounts{}
	status := r.book.MonthStatus(charges)
	rowOf := func(c *billing.Charge, team string) string {
		return strings.Join([]string{c.Month, status[c.Month], team}, tally.KeySeparator)
	}
	for _, c := range charges.All {
		for team, seconds := range c.Seconds.Where("state", tally.ChargedStates...).Groups("team") {
			key := rowOf(c, team)
			all[key] = append(all[key], seconds...)
			if c.IsCorrection {
				corrections[key] = append(corrections[key], seconds...)
			}
		}
	}

	cost := costOf("cost", "Cost", all)
	if r.book.Department != "" { // A part of a bill must not be rounded by itself.
		billed := map[string]float64{}
		for _, d := range charges.Debts {
			billed[rowOf(d.Charge, d.Team)] += d.Cost
		}
		cost.value = func(key string) float64 { return money.Round(billed[key]) }
	}
	measures := append(ifPriced(r, cost, costOf("corrected", "Of which corrections", corrections)),
		hoursOf("charged", "Charged", all))
	by := []string{"month", "status", "team"}
	t := newTable("Teams by month", by, keys(all), measures, measures[0])
	slices.SortStableFunc(t.Rows, func(x, y []any) int { return strings.Compare(y[0].(string), x[0].(string)) })
	t.Note = "A closed month never changes, and an open one still can. A partial one extends beyond this time range."
	return withPlacements(r, t, by, all)
}

// asBilled makes a measure of each team's cost add up rounded bills. Within one month, a team has a single bill, which
// keeps its fractions of a cent in JSON, as in the table of months, unless a department has only a part of it.
func asBilled(r *reader, cost measure) measure {
	all := chargesOf(r).All
	if spansMonths := len(all) > 0 && all[0].Month != all[len(all)-1].Month; spansMonths || r.book.Department != "" {
		cost.value = billedBy(chargesOf(r).Debts, "team")
	}
	return cost.visibleIf(!cost.isHidden)
}

func billedBy(debts billing.Debts, by ...string) func(key string) float64 {
	bills := debts.BilledBy(by...)
	return func(key string) float64 { return bills[key] }
}

func corrections(r *reader) *table.Table {
	ofLedger := []string{"cluster", "team", "model", "state", billing.CauseLabel}
	by := slices.Concat([]string{"month", "day"}, ofLedger, []string{"payer"})
	groups := map[string]tally.Amounts{}
	for _, c := range chargesOf(r).Undivided {
		if !c.IsCorrection {
			continue
		}
		for key, seconds := range c.Seconds.Groups(ofLedger...) {
			if math.Abs(seconds.Sum()) <= billing.Tolerance {
				continue
			}
			payer := "operator"
			if isPaidByTeam(seconds[0]) {
				payer = "team"
			}
			groups[strings.Join([]string{c.Month, c.Start.Format(time.DateOnly), key, payer}, tally.KeySeparator)] = seconds
		}
	}
	measures := []measure{costOf("cost", "Cost", groups), hoursOf("change", "Change", groups)}
	t := newTable("Billing corrections", by, keys(groups), measures, magnitudeOf(measures[0]))
	t.Note = "The ledger of these days has changed since they were closed. They keep their prices, and are billed in " +
		"the given month."
	// What the operator pays is charged to no department.
	maps.DeleteFunc(groups, func(_ string, seconds tally.Amounts) bool { return !isPaidByTeam(seconds[0]) })
	t.Bill = []string{"month", "team", "payer"}
	if r.book.Department != "" {
		t.RoundMoney() // First, because the other departments' rows decide which rows of a bill get its odd cents.
		t.Rows = slices.DeleteFunc(t.Rows, func(row []any) bool {
			seconds := groups[keyOf(t, row, by)]
			return seconds == nil || !r.book.Covers(billing.PayerOf(seconds[0]))
		})
	}
	return withPlacements(r, t, by, groups)
}

// correctionTotals adds up the corrections by their cause and the month that bills them. Unlike the other tables, it
// also has those that change the range's days, but are billed after it.
func correctionTotals(r *reader) *table.Table {
	charges := chargesOf(r)
	byTeams, byOperator := map[string]tally.Amounts{}, map[string]tally.Amounts{}
	changed := map[string][]string{}
	for _, c := range slices.Concat(charges.All, charges.Later) {
		for _, x := range c.Seconds {
			if !c.IsCorrection || math.Abs(x.Value) <= billing.Tolerance {
				continue
			}
			key := x.Get(billing.CauseLabel) + tally.KeySeparator + c.Month
			changed[key] = append(changed[key], c.ChangedMonth)
			if isPaidByTeam(x) {
				byTeams[key] = append(byTeams[key], x)
			} else {
				byOperator[key] = append(byOperator[key], x)
			}
		}
	}
	measures := []measure{
		costOf("cost", "Charged to teams", byTeams), costOf("carried", "Carried by the operator", byOperator),
		hoursOf("change", "Change for teams", byTeams),
	}
	rows := keys(changed)
	t := newTable("Corrections by cause", []string{billing.CauseLabel, "month"}, rows, measures,
		magnitudeOf(measures[0]))
	t.Columns[1].Title = "Billed in"
	t.Columns = slices.Insert(t.Columns, 1, table.Column{ID: "changed", Title: "Changed month"})
	for i, key := range rows { // newTable has sorted them.
		t.Rows[i] = slices.Insert(t.Rows[i], 1, any(strings.Join(slices.Compact(changed[key]), ", ")))
	}
	t.Note = "A closed month keeps its bill, so a later month bills the difference. A negative amount is a refund."
	return t
}

func isPaidByTeam(x tally.Amount) bool {
	return x.Get("team") != "" && slices.Contains(tally.ChargedStates, x.Get("state"))
}

// magnitudeOf orders rows so that a large refund comes as early as a large charge.
func magnitudeOf(m measure) measure {
	return measure{value: func(key string) float64 { return math.Abs(m.value(key)) }}
}

// correctionsOf returns the measure of the billing corrections in what each row owes, if there are any.
func correctionsOf(charges *billing.Charges, by ...string) []measure {
	var seconds tally.Amounts
	for _, c := range charges.All {
		if c.IsCorrection {
			seconds = append(seconds, c.Seconds.Where("state", tally.ChargedStates...)...)
		}
	}
	if !slices.Equal(by, []string{"team"}) { // Only the table of teams has a row for the time without one.
		seconds = ofTeams(seconds)
	}
	if len(seconds) == 0 {
		return nil
	}
	return []measure{costOf("corrected", "Corrections in cost", seconds.Groups(by...))}
}
