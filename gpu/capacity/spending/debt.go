package spending

import (
	"slices"
	"time"

	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/org"
	"github.com/varvedb/varve/gpu/capacity/tally"
)

// debt is an account's part of a charge.
type debt struct {
	charge      *billing.Charge
	hours, cost float64
}

func (d debt) in(unitOf org.Budget) float64 {
	if unitOf.InGPUHours {
		return d.hours
	}
	return d.cost
}

// day returns the start of the day on which the debt is charged.
func (d debt) day() time.Time {
	if d.charge.IsCorrection {
		return d.charge.Period.Start
	}
	return d.charge.Start
}

// debts are in the order in which they are charged.
type debts []debt

// billedIn returns the debts on the bills of some whole months.
func (ds debts) billedIn(months tally.Span) debts {
	from, to := months.Start.Format(billing.MonthFormat), months.End.Format(billing.MonthFormat)
	return slices.DeleteFunc(slices.Clone(ds), func(d debt) bool { return d.charge.Month < from || d.charge.Month >= to })
}

// payer is a team, and where it belongs.
type payer struct{ team, department, costCenter string }

// debtsOf divides charges among teams and among departments. An account's costs of a month add up to its rounded bill.
func debtsOf(charges []*billing.Charge) (teams, departments map[string]debts) {
	teams, departments = map[string]debts{}, map[string]debts{}
	ofMonth := map[payer]float64{}
	for i, c := range charges {
		for team, d := range debtsOfTeams(c) {
			p := payer{team: team}
			p.department, p.costCenter = c.Placement(team)
			ofMonth[p] += d.cost
			teams[team] = append(teams[team], *d)
			if p.department != "" {
				departments[p.department] = append(departments[p.department], *d)
			}
		}
		if endsMonth := i+1 == len(charges) || charges[i+1].Month != c.Month; endsMonth {
			exact := amountsOf(ofMonth)
			roundBills(teams, exact, "team")
			roundBills(departments, exact, billing.DepartmentLabel)
			clear(ofMonth)
		}
	}
	return teams, departments
}

func debtsOfTeams(c *billing.Charge) map[string]*debt {
	byTeam := map[string]*debt{}
	for i, x := range c.Seconds {
		team := x.Get("team")
		if team == "" || !slices.Contains(tally.ChargedStates, x.Get("state")) {
			continue
		}
		d := byTeam[team]
		if d == nil {
			d = &debt{charge: c}
			byTeam[team] = d
		}
		d.hours += x.Value / 3600
		d.cost += c.Seconds[i : i+1].Cost()
	}
	return byTeam
}

// amountsOf returns each cost as one GPU-hour at that price.
func amountsOf(costs map[payer]float64) (seconds tally.Amounts) {
	b := labels.NewScratchBuilder(0) // labels.FromStrings would allocate a symbol table for each payer.
	for p, cost := range costs {
		b.Reset()
		b.Add(billing.CostCenterLabel, p.costCenter)
		b.Add(billing.DepartmentLabel, p.department)
		b.Add("team", p.team)
		seconds = append(seconds, tally.Amount{Labels: b.Labels(), Value: 3600, Price: cost})
	}
	return seconds
}

// roundBills adds what rounding makes of a month's costs to the last debt of each account. label names the accounts.
func roundBills(accounts map[string]debts, exact tally.Amounts, label string) {
	parts := exact.Groups(label)
	for name, bill := range billing.BilledBy(exact, label) {
		if ds := accounts[name]; len(ds) > 0 {
			ds[len(ds)-1].cost += bill - parts[name].Cost()
		}
	}
}
