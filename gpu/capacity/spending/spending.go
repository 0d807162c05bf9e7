// Package spending compares what teams and departments owe with their budgets, and projects it to the end of each
// budget's period, for reports and for the series that rulers record. What is owed comes from package billing, and the
// budgets from package org. See docs/guides/budgets.md.
package spending

import (
	"context"
	"fmt"
	"maps"
	"math"
	"slices"
	"time"

	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/money"
	"github.com/varvedb/varve/gpu/capacity/org"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/tenant"
)

// Overview is the state of a tenant's accounts.
type Overview struct {
	AsOf               time.Time
	Teams, Departments []Account // By name.
	// Notes say what the figures lack.
	Notes []string
}

// Account is what a team or a department spends in a period. Unless noted, amounts are in the budget's unit, and NaN if
// they are unknown. An account without a budget is for the month, in money.
type Account struct {
	billing.Payer // A department has only its name.
	Period        tally.Span
	HasEnded      bool // The period is over.
	Budget        org.Budget

	// Spent is what is owed for the period so far: the sum of its monthly bills, with their billing corrections.
	Spent float64
	// Projected is what will have been spent at the period's end; see Method. Error is its likely distance from the
	// outcome, and Waste the part of Projected that is future idle and stalled time.
	Projected, Error, Waste float64
	// Reason says why Projected or Error is unknown.
	Reason string
	// RunsOut is the start of the day on which the budget was or will be exceeded, or zero.
	RunsOut time.Time

	// LastDay is the amount of the 24 hours up to Overview.AsOf. UsualDay is that of the costliest day of a usual week.
	// Both are at the prices of Overview.AsOf, so that a new price does not make a day unusual.
	LastDay, UsualDay float64
}

// HasBudget reports whether the account has a budget.
func (a Account) HasBudget() bool { return a.Budget.Period != "" }

// PeriodName returns a name such as 2026-11, 2026-Q4 or 2026.
func (a Account) PeriodName() string {
	switch start := a.Period.Start; a.Budget.Period {
	case "year":
		return start.Format("2006")
	case "quarter":
		return fmt.Sprintf("%d-Q%d", start.Year(), (start.Month()+2)/3)
	default:
		return start.Format(billing.MonthFormat)
	}
}

// Unit returns the unit of the account's amounts.
func (a Account) Unit(currency string) string {
	if a.Budget.InGPUHours {
		return "GPU-hours"
	}
	return currency
}

// halfCent is the least amount that does not round to nothing.
const halfCent = 0.005

// Exceeds reports whether the account has a budget, and an amount is above it even after rounding to cents.
func (a Account) Exceeds(amount float64) bool {
	return a.HasBudget() && amount >= a.Budget.Amount+halfCent
}

// Gap returns by how much the projection exceeds the budget.
func (a Account) Gap() float64 { return max(0, a.Projected-a.Budget.Amount) }

// WasteClosesGap reports whether the account would stay within its budget if it wasted nothing from now on.
func (a Account) WasteClosesGap() bool {
	return !math.IsNaN(a.Waste) && !a.Exceeds(a.Projected-a.Waste)
}

// HasBudgets reports whether any team or department has a budget at a time.
func HasBudgets(chart *org.Chart, at time.Time) bool { return len(periodsOf(chart, at)) > 0 }

// periodsOf returns the period of each budget that is in force at a time.
func periodsOf(chart *org.Chart, at time.Time) (periods []string) {
	for _, team := range chart.Teams(at) {
		periods = append(periods, team.Budget.Period)
	}
	for _, name := range chart.Departments(at) {
		periods = append(periods, chart.DepartmentBudget(name, at).Period)
	}
	return slices.DeleteFunc(periods, func(period string) bool { return period == "" })
}

// Read returns the accounts as of book.End, which must be a whole hour in the time zone of the budgets. A period that
// ends at that time is reported whole. There is an account for each team and department that is in the organization
// file, or that owes anything for this month. With book.Team set, or under a restriction of ctx, there are no
// departments. With book.Department, there are only its accounts. Read ignores book.Start and book.Cluster, and loads
// the statements itself.
func Read(ctx context.Context, bkt objstore.Bucket, query rules.QueryFunc, book billing.Book) (*Overview, error) {
	cal := newCalendar(book.End, book.Now)
	book.Cluster, book.Month, book.LastMonth, book.PerGPU = "", "", "", false
	book.Start = cal.earliest(periodsOf(book.Organization, cal.last))
	if err := book.Load(ctx, bkt); err != nil {
		return nil, err
	}
	r := &records{book: &book, calendar: cal, members: map[int64]map[string][]string{}}
	if err := r.read(ctx, query); err != nil {
		return nil, err
	}
	isVisible, err := r.visibility(ctx, query)
	if err != nil {
		return nil, fmt.Errorf("check the credential's access to budgets: %w", err)
	}

	o := &Overview{AsOf: cal.asOf}
	for _, name := range r.teamNames() {
		if !isVisible(name) || !book.Covers(book.PayerAt(name, cal.last)) {
			continue
		}
		if a := r.teamAccount(name); !r.readsOtherDepartments(name, a.Period) && !r.leaves(name, a.Period) {
			o.Teams = append(o.Teams, a)
		} else {
			o.Notes = append(o.Notes, fmt.Sprintf("The budget and the projection of the team %s are hidden, because they "+
				"read days on which it is in another department.", cliutil.Printable(name)))
		}
	}
	restriction := tenant.RestrictionFromContext(ctx)
	if restriction.Applies() {
		o.Notes = append(o.Notes, fmt.Sprintf("This credential is restricted to %s. It sees a team's budget only if it "+
			"may read all of that team's time, and never a department's.", restriction.Selector))
	} else if book.Team == "" {
		for _, name := range r.departmentNames() {
			if book.Department == "" || book.Department == name {
				o.Departments = append(o.Departments, r.departmentAccount(name))
			}
		}
	}
	o.Notes = slices.Concat(o.Notes, r.notes(slices.Concat(o.Teams, o.Departments)), r.unmatched,
		book.Disclose(r.warnings))
	return o, nil
}

func (r *records) teamNames() []string {
	names := r.debtors(r.teams)
	for _, team := range r.book.Organization.Teams(r.last) {
		if r.book.Team == "" || r.book.Team == team.Name {
			names = append(names, team.Name)
		}
	}
	return slices.Compact(slices.Sorted(slices.Values(names)))
}

func (r *records) departmentNames() []string {
	names := slices.AppendSeq(r.debtors(r.departments), maps.Keys(r.membersAt(r.last)))
	return slices.Compact(slices.Sorted(slices.Values(names)))
}

// debtors returns the names that have been charged in this month.
func (r *records) debtors(all map[string]billing.Debts) []string {
	owesNothing := func(name string) bool { return len(billedIn(all[name], tally.MonthOf(r.last))) == 0 }
	return slices.DeleteFunc(slices.Collect(maps.Keys(all)), owesNothing)
}

func (r *records) teamAccount(name string) Account {
	budget := r.finalBudget(func(at time.Time) org.Budget { return r.book.Organization.Team(name, at).Budget })
	a := Account{Payer: r.book.PayerAt(name, r.last), Budget: budget}
	return r.complete(a, r.teams[name], func(time.Time) []string { return []string{name} })
}

func (r *records) departmentAccount(name string) Account {
	budget := r.finalBudget(func(at time.Time) org.Budget { return r.book.Organization.DepartmentBudget(name, at) })
	a := Account{Payer: billing.Payer{Department: name}, Budget: budget}
	members := func(at time.Time) []string { return r.membersAt(at)[name] }
	return r.complete(a, r.departments[name], members)
}

// finalBudget returns the current budget, with the amount that it will have at the end of its period.
func (r *records) finalBudget(budgetAt func(time.Time) org.Budget) org.Budget {
	current := budgetAt(r.last)
	if current.Period == "" {
		return current
	}
	end := tally.PeriodOf(r.last, current.Period).End
	for _, day := range r.future {
		if !day.start.Before(end) || !r.changes[day.start.Unix()] {
			continue
		}
		if next := budgetAt(day.start); next.Period == current.Period && next.InGPUHours == current.InGPUHours {
			current = next
		}
	}
	return current
}

// membersAt returns the teams of each department, which it groups only once for each time.
func (r *records) membersAt(t time.Time) map[string][]string {
	if r.members[t.UnixNano()] == nil {
		r.members[t.UnixNano()] = r.book.DepartmentsAt(t)
	}
	return r.members[t.UnixNano()]
}

// complete computes the figures of an account. members returns the teams whose time it pays for on a day.
func (r *records) complete(a Account, owed billing.Debts, members func(time.Time) []string) Account {
	a.Period = tally.MonthOf(r.last)
	if a.HasBudget() {
		a.Period = tally.PeriodOf(r.last, a.Budget.Period)
	}
	a.HasEnded = !r.asOf.Before(a.Period.End)
	for _, d := range billedIn(owed, a.Period) {
		a.Spent += amountOf(d, a.Budget)
		a.track(a.Spent, dayOf(d))
	}
	if !a.Budget.InGPUHours {
		a.Spent = money.Round(a.Spent) // Floating point does not add up cents exactly.
	}

	if !a.HasEnded && r.projectsOtherDepartments(a.Period, members) {
		a.Projected, a.Error, a.Waste, a.LastDay, a.UsualDay = math.NaN(), math.NaN(), math.NaN(), math.NaN(), math.NaN()
		a.Reason = "it reads days on which a team was in another department"
		return a
	}
	current := r.useOf(members(r.last), a.Budget, r.last)
	a.LastDay, a.UsualDay = current.lastDay, current.charged.usualDay()
	if a.Reason = r.obstacle(a); a.Reason != "" {
		a.Projected, a.Error, a.Waste = math.NaN(), math.NaN(), math.NaN()
		return a
	}
	return r.project(a, current, members)
}

// track keeps RunsOut up to date with the running total as of a day. A refund can bring an account back within budget.
func (a *Account) track(total float64, day time.Time) {
	switch {
	case !a.Exceeds(total):
		a.RunsOut = time.Time{}
	case a.RunsOut.IsZero():
		a.RunsOut = day
	}
}

// obstacle returns the reason for which no projection can start from what an account has spent, or "".
func (r *records) obstacle(a Account) string {
	switch {
	case math.IsNaN(a.Spent):
		return reasonUnpriced
	case r.awaitsEntries(a.Period):
		return "some hours have yet to be computed"
	case !r.hasLastDay && !a.HasEnded:
		return "the ledger lacks part of the last 24 hours"
	}
	return ""
}

const reasonUnpriced = "a GPU has no price"

// project adds the days that remain of an account's period. The expected use changes with the prices and the members.
func (r *records) project(a Account, current use, members func(time.Time) []string) Account {
	a.Projected = a.Spent
	ranOut := a.RunsOut
	expected := current
	charged, wasted := current.charged.nextWeek(), current.wasted.nextWeek()
	daysLeft := 0.0
	for i, day := range r.future {
		if !day.start.Before(a.Period.End) {
			break
		}
		if r.changes[day.start.Unix()] {
			expected = r.useOf(members(day.start), a.Budget, day.start)
			charged, wasted = expected.charged.nextWeek(), expected.wasted.nextWeek()
		}
		a.Projected += day.share * charged[i%daysPerWeek]
		a.Waste += day.share * wasted[i%daysPerWeek]
		a.track(a.Projected, day.start)
		daysLeft += day.share
	}

	a.Error = current.charged.pastError(daysLeft)
	switch {
	case math.IsNaN(a.Projected):
		a.Error, a.Waste, a.RunsOut = math.NaN(), math.NaN(), ranOut
		a.Reason = "the ledger lacks a whole week of recent use"
		if current.isUnpriced || expected.isUnpriced {
			a.Reason = reasonUnpriced
		}
	case math.IsNaN(a.Error):
		a.Reason = "too little history to measure the error"
	}
	return a
}

// notes say what the figures of some accounts lack.
func (r *records) notes(accounts []Account) []string {
	covered := tally.Span{Start: r.asOf, End: r.asOf}
	for _, a := range accounts {
		covered = covered.Union(tally.Span{Start: a.Period.Start, End: r.asOf})
	}
	notes := append(r.book.CurrencyNotes(covered), tally.DescribeOmissions(r.book.Omissions, covered)...)
	missing := covered.Length() - time.Duration(r.recorded.Within(covered.Start, covered.End).Sum())*time.Second
	if missing >= time.Hour {
		notes = append(notes, fmt.Sprintf("The ledger has no entries for %.0f hours since %s. Unless they are in a "+
			"closed month's statement, budgets are not charged for them.",
			missing.Hours(), covered.Start.Format(time.DateOnly)))
	}
	return append(notes, tally.DescribeProvisional(r.book.FirstProvisional(covered.Start, covered.End))...)
}
