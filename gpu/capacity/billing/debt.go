package billing

import (
	"slices"
	"strings"

	"github.com/varvedb/varve/gpu/capacity/money"
	"github.com/varvedb/varve/gpu/capacity/tally"
)

// What a team owes for a month is its bill, which is rounded to cents. If the team has moved, the cents are divided
// among its placements. Every total of what teams owe adds up these parts, so all groupings of all periods agree.

// Payer is a team, and where it belongs. Time without a team has the zero value.
type Payer struct{ Team, Department, CostCenter string }

// Debt is a payer's part of a charge.
type Debt struct {
	Payer
	Charge      *Charge
	Hours, Cost float64
}

// Debts are in the order of their charges.
//
// INVARIANT: A payer's costs of a month add up to whole cents. They are NaN if the team's bill lacks a price.
type Debts []*Debt

// debtsOf divides charges, which must be in the order of their months, among those who pay them.
func debtsOf(charges []*Charge) (all Debts) {
	var ofMonth Debts
	for i, c := range charges {
		ofMonth = append(ofMonth, c.debts()...)
		if endsMonth := i+1 == len(charges) || charges[i+1].Month != c.Month; endsMonth {
			ofMonth.roundBills()
			all, ofMonth = append(all, ofMonth...), nil
		}
	}
	return all
}

// debts returns the exact debts of a charge.
func (c *Charge) debts() (ds Debts) {
	byTeam := map[string]*Debt{}
	for i, x := range c.Seconds {
		if !slices.Contains(tally.ChargedStates, x.Get("state")) {
			continue
		}
		team := x.Get("team")
		d := byTeam[team]
		if d == nil {
			d = &Debt{Payer: c.placements.payer(team), Charge: c}
			byTeam[team] = d
			ds = append(ds, d)
		}
		d.Hours += x.Value / 3600
		d.Cost += c.Seconds[i : i+1].Cost()
	}
	return ds
}

// roundBills adds what rounding makes of a month's costs to the last debt of each payer.
func (ds Debts) roundBills() {
	bills := map[string]map[string]float64{} // Exact cents, by team and placement.
	last := map[Payer]*Debt{}
	for payer, cost := range ds.costs() {
		if bills[payer.Team] == nil {
			bills[payer.Team] = map[string]float64{}
		}
		bills[payer.Team][payer.key(DepartmentLabel, CostCenterLabel)] = 100 * cost
	}
	for _, d := range ds {
		last[d.Payer] = d
	}
	for payer, d := range last {
		exact, part := bills[payer.Team], payer.key(DepartmentLabel, CostCenterLabel)
		d.Cost += (money.DivideBill(exact)[part] - exact[part]) / 100
	}
}

func (ds Debts) costs() map[Payer]float64 {
	costs := map[Payer]float64{}
	for _, d := range ds {
		costs[d.Payer] += d.Cost
	}
	return costs
}

// key is like tally.Amount.Key for the labels team, department and cost_center.
func (p Payer) key(by ...string) string {
	labels := map[string]string{"team": p.Team, DepartmentLabel: p.Department, CostCenterLabel: p.CostCenter}
	values := make([]string, len(by))
	for i, name := range by {
		values[i] = labels[name]
	}
	return strings.Join(values, tally.KeySeparator)
}

// BilledBy returns what is owed by any of the labels team, department and cost_center, with keys as in
// tally.Amounts.Groups.
func (ds Debts) BilledBy(by ...string) map[string]float64 {
	sums := map[string]float64{}
	for payer, cost := range ds.costs() {
		key := payer.key(by...)
		sums[key] = money.Round(sums[key] + cost) // Floating point does not add up cents exactly.
	}
	return sums
}

// OfTeams leaves out the time without a team, which nobody is billed for.
func (ds Debts) OfTeams() Debts {
	return slices.DeleteFunc(slices.Clone(ds), func(d *Debt) bool { return d.Team == "" })
}
