package spending

import (
	"context"
	"math"
	"slices"
	"time"

	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/pkg/rules"
)

// visibility returns a function that reports whether the credential of ctx may see a team's account.
func (r *records) visibility(ctx context.Context, query rules.QueryFunc) (func(team string) bool, error) {
	return tally.WholeTeams(ctx, volumes(r.teams), func(ctx context.Context) (map[string]float64, error) {
		owed, err := r.book.ReadOwed(ctx, query)
		if err != nil {
			return nil, err
		}
		teams, _ := byAccount(owed.Debts)
		return volumes(teams), nil
	})
}

// volumes returns the GPU-seconds of each team's debts. Refunds count as positive, so that they cannot cancel out other
// time.
func volumes(teams map[string]billing.Debts) map[string]float64 {
	seconds := map[string]float64{}
	for team, ds := range teams {
		for _, d := range ds {
			seconds[team] += 3600 * math.Abs(d.Hours)
		}
	}
	return seconds
}

// readsOtherDepartments reports whether the credential is for a department, and a team has time outside that department
// in a period, or in the history from which it is projected.
func (r *records) readsOtherDepartments(team string, period tally.Span) bool {
	return r.book.IsConfined && slices.ContainsFunc(r.teams[team], func(d *billing.Debt) bool {
		isRead := d.Charge.End.After(r.past[0].Start) || !dayOf(d).Before(period.Start)
		return isRead && !r.book.Covers(d.Payer)
	})
}

// leaves reports whether the credential is for a department that a team leaves in the rest of a period. The team's
// budget may then be that of its next department.
func (r *records) leaves(team string, period tally.Span) bool {
	for _, day := range r.future {
		if r.book.IsConfined && day.start.Before(period.End) && !r.book.Covers(r.book.PayerAt(team, day.start)) {
			return true
		}
	}
	return false
}

// projectsOtherDepartments is like readsOtherDepartments for those who are members in the rest of a period.
func (r *records) projectsOtherDepartments(period tally.Span, members func(time.Time) []string) bool {
	if !r.book.IsConfined {
		return false
	}
	teams := slices.Clone(members(r.last))
	for _, day := range r.future {
		if day.start.Before(period.End) && r.changes[day.start.Unix()] {
			teams = append(teams, members(day.start)...)
		}
	}
	return slices.ContainsFunc(teams, func(team string) bool { return r.readsOtherDepartments(team, r.past[0]) })
}
