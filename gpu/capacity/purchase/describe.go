package purchase

import (
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/gpu/capacity/trend"
	"github.com/varvedb/varve/pkg/cliutil"
)

const (
	// minFull is the share of its healthy GPUs with which a pool counts as full. Jobs seldom fit the last few.
	minFull = 0.95
	// Below minUsualAvailability, the cause is more likely power saving or a long maintenance than failures.
	minUsualAvailability = 0.9
)

// summarize states the totals of the lines that have a plan.
func (p *Plan) summarize(currency string) string {
	planned := slices.DeleteFunc(slices.Clone(p.Lines), func(l Line) bool { return math.IsNaN(l.Needed.Value) })
	order := func(hasWaste bool) string {
		var buy Range
		cost := 0.0
		for _, l := range planned {
			if l.HasWaste == hasWaste {
				buy = Range{buy.Value + l.Buy().Value, buy.Low + l.Buy().Low, buy.High + l.Buy().High}
				cost += l.Cost().Value
			}
		}
		text := fmt.Sprintf("%s (%.0f to %.0f)", cliutil.Plural(int(buy.Value), "GPU"), buy.Low, buy.High)
		if cost > 0 { // False for NaN.
			text += fmt.Sprintf(" for %s %s", tally.FormatMoney(cost), currency)
			if p.CostPer == "year" {
				text += " a year"
			}
		}
		return text
	}
	summary := fmt.Sprintf("For no queue in %.6g%% of the hours of the week from %s, buy %s. Without waste, buy %s.",
		100*p.Share, p.Date, order(true), order(false))
	if slices.ContainsFunc(planned, func(l Line) bool { return l.IsLowerBound }) {
		summary += " These are lower bounds."
	}
	if len(planned) < len(p.Lines) {
		summary += " Some models have no plan."
	}
	return summary
}

// notes say what the candidate's line lacks or assumes.
func (c candidate) notes(target int, l Line, isPriced bool) (notes []string) {
	note := func(format string, args ...any) {
		notes = append(notes, fmt.Sprintf("The %s ", billing.ProductOf(c.sample))+fmt.Sprintf(format, args...))
	}
	if target > c.latest {
		note("has no plan: %s.", c.limit)
		return notes
	}
	if l.IsLowerBound {
		hours := hoursOf(trend.Last(c.days, monthDays))
		all := len(hours)
		full := len(slices.DeleteFunc(hours, func(h hour) bool { return h.allocated < minFull*h.healthy }))
		note("was full in %.0f%% of the last four weeks' hours. No scheduler reports queued GPUs, so the plan is a "+
			"lower bound.", 100*float64(full)/float64(all))
	}
	if l.Availability < minUsualAvailability {
		note("was unhealthy, cordoned, drained or powered down for %.0f%% of the time. The plan assumes that this goes on.",
			100*(1-l.Availability))
	}
	if silent := int(math.Round(c.now.owned - c.now.observed)); silent > 0 {
		note("has %s in an unknown state, which the plan counts as owned.", cliutil.Plural(silent, "GPU"))
	}
	if isPriced && math.IsNaN(l.Price) {
		note("has no price.")
	}
	return notes
}

// describeUnusedPrices names the purchase prices that match none of some GPUs, which are often misspelled.
func describeUnusedPrices(prices billing.Prices, gpus tally.Amounts) (notes []string) {
	for _, price := range prices {
		priced := slices.Clone(gpus)
		book := billing.Book{Prices: billing.Prices{price}}
		book.SetPrices(priced, time.Time{})
		if !slices.ContainsFunc(priced, func(x tally.Amount) bool { return !math.IsNaN(x.Price) }) {
			notes = append(notes, fmt.Sprintf("The purchase price of %q matches no GPU. The models are %s.",
				price.Model, cliutil.Printable(gpus.List("model"))))
		}
	}
	return notes
}
