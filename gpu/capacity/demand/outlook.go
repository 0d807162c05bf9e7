// Package demand predicts the demand for the GPUs of each model in each cluster. One predictor says both when they run
// out and how many to buy: they run out on the first date for which a plan buys any. See docs/guides/budgets.md.
package demand

import (
	"fmt"
	"maps"
	"math"
	"slices"
	"time"

	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/tally"
)

const (
	// maxAgeDays is how long ago the last day of a history may be.
	maxAgeDays = 7
	// minFull is the share of its healthy GPUs with which a pool counts as full. Jobs seldom fit the last few.
	minFull = 0.95
)

// outlook is what is known of the future of a pool that the site still has.
type outlook struct {
	sample tally.Amount // Any amount with the pool's labels.
	now    hour         // The last that is recorded.
	days   []day
	today  int
	owned  float64
	// obstacle says why there is no prediction. predictor is then nil.
	obstacle string

	predictor *predictor
	// availability is the share of the GPUs' known time in which they could run a job.
	availability float64
	hasQueue     bool // A scheduler has lately reported the cluster's queue.
	// fullHours counts the hours of the last four weeks in which jobs may have waited for lack of GPUs.
	fullHours int
}

// outlooks returns those of the pools that the last recorded hour has, in order, and notes on the lately retired ones.
func (h *History) outlooks(share float64) (all []outlook, notes []string) {
	for _, key := range slices.Sorted(maps.Keys(h.pools)) {
		p, today := h.pools[key], indexOf(h.book.AsOf)
		seen := p.hours[len(p.hours)-1].start
		if isCurrent := h.Span.End.Sub(seen) <= time.Hour; isCurrent {
			all = append(all, p.outlook(today, share))
		} else if today-indexOf(seen) <= fitDays {
			notes = append(notes, fmt.Sprintf("The %s is left out, because the ledger has had none since %s. Its demand "+
				"counts only as far as other GPUs have taken it over.", billing.ProductOf(p.sample), dateOf(indexOf(seen))))
		}
	}
	return all, notes
}

func (p *pool) outlook(today int, share float64) outlook {
	o := outlook{sample: p.sample, now: p.hours[len(p.hours)-1], days: p.days(today), today: today}
	o.owned = math.Round(o.now.owned)
	recent := hoursOf(last(o.days, fitDays))
	o.availability = mean(recent, func(h hour) float64 { return h.healthy }) /
		mean(recent, func(h hour) float64 { return h.observed })
	switch {
	case len(o.days) < minDays:
		o.obstacle = fmt.Sprintf("it needs %d days of history, but has %d", minDays, len(o.days))
	case today-o.days[len(o.days)-1].index > maxAgeDays:
		o.obstacle = "the history ends on " + dateOf(o.days[len(o.days)-1].index)
	case o.availability == 0: // No number of such GPUs would do.
		o.obstacle = "none of its GPUs has been available"
	default:
		o.predictor = newPredictor(loadsOf(o.days, hour.demand), share)
	}
	o.hasQueue = slices.ContainsFunc(recent, func(h hour) bool { return h.hasQueue })
	for _, h := range hoursOf(last(o.days, monthDays)) {
		if h.allocated >= minFull*h.healthy {
			o.fullHours++
		}
	}
	return o
}

// isLowerBound reports whether the demand may have been higher than any sample shows.
func (o outlook) isLowerBound() bool { return o.fullHours > 0 && !o.hasQueue }

// needed returns the GPUs that a peak takes.
func (o outlook) needed(e estimate) Range {
	return e.peak.apply(func(gpus float64) float64 { return roundUp(gpus / o.availability) })
}

// runsOut returns the first date on which a figure of the need exceeds the GPUs that are owned, or "" if none does.
func (o outlook) runsOut(figure func(Range) float64) string {
	for index := o.today; index <= o.today+horizonDays; index++ {
		needed := figure(o.needed(o.predictor.predict(index)))
		// A demand that is only a lower bound can never be seen to exceed them.
		if needed > o.owned || (needed == o.owned && o.isLowerBound() && index == o.today) {
			return dateOf(index)
		}
	}
	return ""
}

// silent returns the number of GPUs that count as owned, although their state is unknown.
func (o outlook) silent() int { return int(math.Round(o.now.owned - o.now.observed)) }
