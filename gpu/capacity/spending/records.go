package spending

import (
	"context"
	"math"
	"slices"
	"time"

	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/org"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/tenant"
)

// minRecorded is the share of a day for which the ledger must have entries, or else the day counts as unknown.
const minRecorded = 0.95

// records holds what has been read for an overview. Accounts are computed from it without I/O.
type records struct {
	book *billing.Book
	calendar

	teams, departments map[string]billing.Debts
	usage              map[string]map[billing.Product]*usage // By team.
	members            map[int64]map[string][]string         // See membersAt.
	// recorded has the seconds of each day that the ledger covers.
	recorded tally.Timeline
	// isKnown says which days of the history are whole in the ledger, and hasLastDay the same of the last 24 hours.
	isKnown    [historyDays]bool
	hasLastDay bool
	// changes has the Unix times at which a price or the organization may change.
	changes  map[int64]bool
	warnings []string
	// unmatched has notes on the names in the organization file that match nothing.
	unmatched []string
}

// usage has a team's GPU-hours of one product on each day of calendar.past, and in the last 24 hours.
type usage struct {
	charged, wasted [historyDays + 1]float64
	lastDay         float64
}

// read runs the queries of an overview.
func (r *records) read(ctx context.Context, query rules.QueryFunc) error {
	owed, err := r.book.ReadOwed(ctx, query)
	if err != nil {
		return err
	}
	r.teams, r.departments = byAccount(owed.Debts)
	r.addUsage(owed.All)
	r.unmatched = r.book.OrganizationNotes(owed)

	var lastDay, lastDayRecorded tally.Amounts
	rd := tally.NewReader(ctx, query, owed.Warnings...)
	rd.StartInstant(&lastDay, r.book.SumOver(ledger.TeamSeconds, 24*time.Hour, []string{"cluster", "team", "model"},
		tally.InState(tally.ChargedStates...)), r.book.End)
	if r.warnings, err = rd.Wait(); err != nil {
		return err
	}
	for _, x := range lastDay {
		r.usageOf(x).lastDay += x.Value / 3600
	}

	// The length of the recorded steps belongs to no team, so a team's credential could not read it.
	rd = tally.NewReader(tenant.Unrestrict(ctx), query)
	recorded := func(d time.Duration) string { return r.book.SumOver(ledger.RecordedSeconds, d, nil) }
	rd.StartInstant(&lastDayRecorded, recorded(24*time.Hour), r.book.End)
	r.recorded = tally.Timeline{}
	all := r.book.Span()
	rd.StartSpans(r.recorded, all.Split(all.Starts("day")), recorded)
	if _, err := rd.Wait(); err != nil { // After a warning, days count as unknown.
		return err
	}
	for i := range r.isKnown {
		r.isKnown[i] = isWhole(r.past[i], r.recorded[r.past[i].Start.Unix()])
	}
	r.hasLastDay = isWhole(tally.Span{Start: r.book.End.Add(-24 * time.Hour), End: r.asOf}, lastDayRecorded)

	r.changes = map[int64]bool{}
	for _, t := range append(r.book.PriceChanges(), r.book.Organization.Changes()...) {
		r.changes[t.Unix()] = true
	}
	return nil
}

func isWhole(day tally.Span, recorded tally.Amounts) bool {
	return recorded.Sum() >= minRecorded*day.Length().Seconds()
}

// awaitsEntries reports whether the ledger lacks part of a past day of a period, and is about to get it. Provisional
// hours that have entries count like any other, because a single late sample makes some.
func (r *records) awaitsEntries(period tally.Span) bool {
	soFar := tally.Span{Start: period.Start, End: r.asOf}
	return slices.ContainsFunc(soFar.Split(soFar.Starts("day")), func(day tally.Span) bool {
		isPast := day.End.Before(r.asOf) // For the last day, see hasLastDay.
		isProvisional := !r.book.FirstProvisional(day.Start, day.End).IsZero()
		return isPast && isProvisional && !isWhole(day, r.recorded[day.Start.Unix()])
	})
}

// addUsage adds up the charges of the history. A billing correction counts on the day that it corrects.
func (r *records) addUsage(charges []*billing.Charge) {
	r.usage = map[string]map[billing.Product]*usage{}
	for _, c := range charges {
		day := slices.IndexFunc(r.past, func(day tally.Span) bool { return day.Has(c.Start) })
		if day < 0 {
			continue
		}
		for _, x := range c.Seconds.Where("state", tally.ChargedStates...) {
			u := r.usageOf(x)
			u.charged[day] += x.Value / 3600
			if x.Get("state") != ledger.Busy {
				u.wasted[day] += x.Value / 3600
			}
		}
	}
}

func (r *records) usageOf(x tally.Amount) *usage {
	team, product := x.Get("team"), billing.ProductOf(x)
	if r.usage[team] == nil {
		r.usage[team] = map[billing.Product]*usage{}
	}
	if r.usage[team][product] == nil {
		r.usage[team][product] = &usage{}
	}
	return r.usage[team][product]
}

// hasStopped reports whether a team has held no GPU today, or on any day of the recent weeks. Its earlier use then says
// nothing about its future.
func (r *records) hasStopped(team string) bool {
	const first = historyDays - recentWeeks*daysPerWeek
	for _, u := range r.usage[team] {
		if slices.ContainsFunc(u.charged[first:], func(hours float64) bool { return hours > 0 }) {
			return false
		}
	}
	return true
}

// use is the usage of some teams, in one unit.
type use struct {
	charged, wasted history
	lastDay         float64
	isUnpriced      bool
}

// useOf adds up the usage of some teams in the unit of a budget, at the prices of one time. A product without a
// price makes all days unknown.
func (r *records) useOf(teams []string, unitOf org.Budget, at time.Time) (u use) {
	var sum usage
	for _, team := range teams {
		if r.hasStopped(team) {
			continue
		}
		for product, hours := range r.usage[team] {
			perHour := 1.0
			if !unitOf.InGPUHours {
				perHour = r.book.PerHour(product, at)
			}
			sum.add(hours, perHour)
			u.isUnpriced = u.isUnpriced || math.IsNaN(perHour)
		}
	}
	u.charged, u.wasted, u.lastDay = sum.charged[:historyDays], sum.wasted[:historyDays], sum.lastDay

	// The days before a new team's first use would dilute its mean. Without any use, all days count.
	firstUse := slices.IndexFunc(sum.charged[:], func(amount float64) bool { return amount != 0 })
	for day, isKnown := range r.isKnown {
		if !isKnown || day < firstUse {
			u.charged[day], u.wasted[day] = math.NaN(), math.NaN()
		}
	}
	if !r.hasLastDay {
		u.lastDay = math.NaN()
	}
	return u
}

func (u *usage) add(hours *usage, perHour float64) {
	for day := range u.charged {
		u.charged[day] += hours.charged[day] * perHour
		u.wasted[day] += hours.wasted[day] * perHour
	}
	u.lastDay += hours.lastDay * perHour
}
