package spending

import (
	"time"

	"github.com/varvedb/varve/gpu/capacity/tally"
)

// historyDays is the number of whole days on which projections are made and tested.
const historyDays = 13 * daysPerWeek

// calendar has the days around the time of an overview, in that time's zone.
type calendar struct {
	asOf time.Time
	// last is the last moment before asOf. Its periods, budgets and prices are the current ones.
	last time.Time
	// past has the days of the history, oldest first, and then the day of asOf.
	past []tally.Span
	// future has the days from that of asOf to the end of last's year.
	future []futureDay
}

type futureDay struct {
	start time.Time
	share float64 // The part of 24 hours that is still to come.
}

// newCalendar returns the calendar for a range's end, which may be the end of the current hour.
func newCalendar(end, now time.Time) calendar {
	c := calendar{asOf: end}
	if now.Before(end) {
		c.asOf = now.In(end.Location())
	}
	c.last = c.asOf.Add(-time.Nanosecond)

	today := tally.PeriodOf(c.asOf, "day")
	// Aim for noon, so that daylight saving time cannot change the day.
	first := tally.PeriodStart(today.Start.Add((12-24*historyDays)*time.Hour), "day")
	past := tally.Span{Start: first, End: today.End}
	c.past = past.Split(past.Starts("day"))

	rest := tally.Span{Start: c.asOf, End: tally.PeriodOf(c.last, "year").End}
	for _, day := range rest.Split(rest.Starts("day")) {
		c.future = append(c.future, futureDay{start: tally.PeriodStart(day.Start, "day"), share: day.Length().Hours() / 24})
	}
	return c
}

// earliest returns the start of the history, or of the longest of some current periods if that is earlier.
func (c calendar) earliest(periods []string) time.Time {
	all := c.past[0] // The history includes the current month.
	for _, period := range periods {
		all = all.Union(tally.PeriodOf(c.last, period))
	}
	return all.Start
}
