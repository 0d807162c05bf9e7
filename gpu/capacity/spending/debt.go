package spending

import (
	"slices"
	"time"

	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/org"
	"github.com/varvedb/varve/gpu/capacity/tally"
)

// byAccount divides debts among teams and among departments.
func byAccount(all billing.Debts) (teams, departments map[string]billing.Debts) {
	teams, departments = map[string]billing.Debts{}, map[string]billing.Debts{}
	for _, d := range all.OfTeams() {
		teams[d.Team] = append(teams[d.Team], d)
		if d.Department != "" {
			departments[d.Department] = append(departments[d.Department], d)
		}
	}
	return teams, departments
}

// billedIn returns the debts on the bills of some whole months.
func billedIn(all billing.Debts, months tally.Span) billing.Debts {
	from, to := months.Start.Format(billing.MonthFormat), months.End.Format(billing.MonthFormat)
	isOutside := func(d *billing.Debt) bool { return d.Charge.Month < from || d.Charge.Month >= to }
	return slices.DeleteFunc(slices.Clone(all), isOutside)
}

func amountOf(d *billing.Debt, unitOf org.Budget) float64 {
	if unitOf.InGPUHours {
		return d.Hours
	}
	return d.Cost
}

// dayOf returns the start of the day on which a debt is charged.
func dayOf(d *billing.Debt) time.Time {
	if d.Charge.IsCorrection {
		return d.Charge.Period.Start
	}
	return d.Charge.Start
}
