package capacity

import (
	"maps"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/tally"
)

// months returns what each team is charged in each month, the latest month first.
func (b builder) months() *Table {
	all := map[string]tally.Amounts{}
	corrections := map[string]tally.Amounts{}
	status := b.MonthStatus(b.charges)
	keyOf := func(c *billing.Charge, team string) string {
		return strings.Join([]string{c.Month, status[c.Month], team}, tally.KeySeparator)
	}
	for _, c := range b.charges.All {
		for team, seconds := range b.chosen(c.Seconds).Where("state", tally.ChargedStates...).Groups("team") {
			key := keyOf(c, team)
			all[key] = append(all[key], seconds...)
			if c.IsCorrection {
				corrections[key] = append(corrections[key], seconds...)
			}
		}
	}

	cost := costOf("cost", "Cost", all)
	if b.department != "" { // A part of a bill must not be rounded by itself.
		billed := map[string]float64{}
		for _, d := range b.chosenDebts() {
			billed[keyOf(d.Charge, d.Team)] += d.Cost
		}
		cost.value = func(key string) float64 { return tally.RoundMoney(billed[key]) }
	}
	measures := append(b.ifPriced(cost, costOf("corrected", "Of which corrections", corrections)),
		hoursOf("charged", "Charged", all))
	by := []string{"month", "status", "team"}
	t := table("months", "Teams by month", by, keys(all), measures, measures[0])
	slices.SortStableFunc(t.Rows, func(x, y []any) int { return strings.Compare(y[0].(string), x[0].(string)) })
	t.Note = "A closed month never changes, and an open one still can. A partial one extends beyond this time range."
	return b.withPlacements(t, by, all)
}

// asBilled makes a measure of each team's cost add up rounded bills. Within one month, a team has a single bill, which
// keeps its fractions of a cent in JSON, as in the table of months, unless a department has only a part of it.
func (b builder) asBilled(cost measure) measure {
	all := b.charges.All
	if spansMonths := len(all) > 0 && all[0].Month != all[len(all)-1].Month; spansMonths || b.department != "" {
		cost.value = billedBy(b.chosenDebts(), "team")
	}
	return cost
}

func billedBy(debts billing.Debts, by ...string) func(key string) float64 {
	bills := debts.BilledBy(by...)
	return func(key string) float64 { return bills[key] }
}

func (b builder) corrections() *Table {
	ofLedger := []string{"cluster", "team", "model", "state", billing.CauseLabel}
	by := slices.Concat([]string{"month", "day"}, ofLedger, []string{"payer"})
	groups := map[string]tally.Amounts{}
	for _, c := range b.charges.All {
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
	t := table("corrections", "Billing corrections", by, keys(groups), measures, magnitudeOf(measures[0]))
	t.Note = "The ledger of these days has changed since they were closed. They keep their prices, and are billed in " +
		"the given month."
	// What the operator pays is charged to no department.
	maps.DeleteFunc(groups, func(_ string, seconds tally.Amounts) bool { return !isPaidByTeam(seconds[0]) })
	return b.withPlacements(t, by, groups)
}

// correctionTotals adds up the corrections by their cause and the month that bills them. Unlike the other tables, it
// also has those that change the range's days, but are billed after it.
func (b builder) correctionTotals() *Table {
	byTeams, byOperator := map[string]tally.Amounts{}, map[string]tally.Amounts{}
	changed := map[string][]string{}
	for _, c := range slices.Concat(b.charges.All, b.charges.Later) {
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
	rows := slices.Collect(maps.Keys(changed))
	t := table("correction-totals", "Corrections by cause", []string{billing.CauseLabel, "month"}, rows, measures,
		magnitudeOf(measures[0]))
	t.Columns[1].Title = "Billed in"
	t.Columns = slices.Insert(t.Columns, 1, Column{ID: "changed", Title: "Changed month"})
	for i, key := range rows { // table has sorted them.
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

// correctedSeconds returns the charged time of the range's billing corrections.
func (b builder) correctedSeconds() (seconds tally.Amounts) {
	for _, c := range b.charges.All {
		if c.IsCorrection {
			seconds = append(seconds, b.chosen(c.Seconds).Where("state", tally.ChargedStates...)...)
		}
	}
	return seconds
}

// correctionsOf returns the measure of the billing corrections in what each row owes, if there are any.
func correctionsOf(seconds tally.Amounts, by ...string) []measure {
	if len(seconds) == 0 {
		return nil
	}
	return []measure{costOf("corrected", "Corrections in cost", seconds.Groups(by...))}
}

// hoursOf and costOf return measures (table columns) without a PromQL query, because statements cannot be queried.
func hoursOf(id, title string, groups map[string]tally.Amounts) measure {
	return sumOf(Column{ID: id, Title: title, Unit: unitHours}, groups, 3600)
}

func costOf(id, title string, groups map[string]tally.Amounts) measure {
	return measure{
		Column: Column{ID: id, Title: title, Unit: unitCurrency},
		value:  func(key string) float64 { return groups[key].Cost() },
	}
}

// checks returns no checks for a report on a part of the fleet, because each check covers a whole cluster.
func (b builder) checks() []billing.Check {
	if b.SeesSubset() {
		return nil
	}
	return billing.ChecksOf(b.sides, keys(b.data.teams.Groups("cluster")))
}

func (b builder) reconciliation() *Table {
	rows := map[string]billing.Check{}
	for _, c := range b.checks() {
		rows[strings.Join([]string{c.Cluster, c.Check, c.Status()}, tally.KeySeparator)] = c
	}
	column := func(id, title, unit string, value func(billing.Check) float64) measure {
		return measure{Column{ID: id, Title: title, Unit: unit}, func(row string) float64 {
			if rows[row].Hours == 0 {
				return math.NaN()
			}
			return value(rows[row])
		}}
	}
	measures := []measure{
		column("difference", "Difference", unitHours, func(c billing.Check) float64 { return c.Difference / 3600 }),
		column("differenceRatio", "Share", unitRatio, func(c billing.Check) float64 { return c.Difference / c.Scheduler }),
		column("unowned", "Without an owner", unitHours, func(c billing.Check) float64 { return c.Unowned / 3600 }),
		column("scheduler", "Scheduler", unitHours, func(c billing.Check) float64 { return c.Scheduler / 3600 }),
		column("ledger", "Ledger", unitHours, func(c billing.Check) float64 { return c.Ledger / 3600 }),
		column("checked", "Checked", unitDuration, func(c billing.Check) float64 { return float64(c.Hours) }),
	}
	by := []string{"cluster", "check", "status"}
	t := table("reconciliation", "Checks against the scheduler", by,
		slices.Collect(maps.Keys(rows)), measures, measures[0])
	t.Note = "Allocation compares the allocated GPUs with those that have an owner, and capacity all GPUs with those " +
		"that report. The difference adds up those of each hour. Only time without an owner can stop a month from closing."
	return t
}
