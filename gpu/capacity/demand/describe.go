package demand

import (
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/money"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/pkg/cliutil"
)

// Below minUsualAvailability, the cause is more likely power saving or a long maintenance than failures.
const minUsualAvailability = 0.9

// total is the sum of some lines.
type total struct {
	owned, cost float64
	needed, buy Range
}

func totalOf(lines []Line, hasWaste bool) (t total) {
	for _, l := range lines {
		if l.HasWaste == hasWaste {
			t.owned += l.Owned
			t.cost += l.Cost().Value
			t.needed = t.needed.plus(l.Needed)
			t.buy = t.buy.plus(l.Buy())
		}
	}
	return t
}

// order says what to buy. unit is that of the cost.
func (t total) order(unit string) string {
	switch {
	case t.buy.High == 0:
		return "nothing"
	case t.cost > 0: // False for NaN.
		return fmt.Sprintf("%s for %s %s", t.buy.inGPUs(), money.Format(t.cost), unit)
	}
	return t.buy.inGPUs()
}

func (r Range) inGPUs() string {
	return fmt.Sprintf("%s (%.0f to %.0f)", cliutil.Plural(int(r.Value), "GPU"), r.Low, r.High)
}

// summarize states the totals of the lines that have a plan. runsOut is the first date on which any lacks GPUs.
func (p *Plan) summarize(currency, runsOut, now string) string {
	planned := slices.DeleteFunc(slices.Clone(p.Lines), func(l Line) bool { return math.IsNaN(l.Needed.Value) })
	today, lean := totalOf(planned, true), totalOf(planned, false)
	unit := currency
	if p.CostPer == "year" {
		unit += " a year"
	}
	summary := fmt.Sprintf("For no queue in %.6g%% of the hours of the week from %s, buy %s",
		100*p.Share, p.Date, today.order(unit))
	if today.buy.High == 0 {
		summary += fmt.Sprintf(": you own %.0f and need %s.", today.owned, today.needed.inGPUs())
	} else {
		summary += fmt.Sprintf(". Without waste, buy %s.", lean.order(unit))
	}
	switch {
	case today.buy.Value > 0 || runsOut == never:
	case runsOut == now:
		summary += " Capacity has run out today, though."
	default:
		summary += " Capacity runs out around " + runsOut + "."
	}
	if slices.ContainsFunc(planned, func(l Line) bool { return l.IsLowerBound }) {
		summary += " The plan is a lower bound."
	}
	if len(planned) < len(p.Lines) {
		summary += " Some models have no plan."
	}
	return summary
}

// notes say what the pool's line lacks or assumes.
func (o outlook) notes(l Line, isPriced bool) (notes []string) {
	note := func(format string, args ...any) {
		notes = append(notes, fmt.Sprintf("The %s ", billing.ProductOf(o.sample))+fmt.Sprintf(format, args...))
	}
	if o.obstacle != "" {
		note("has no plan: %s.", o.obstacle)
		return notes
	}
	if l.IsLowerBound {
		note("was full for %s of the last four weeks. No scheduler reports queued GPUs, so the plan is a lower bound.",
			cliutil.Plural(o.fullHours, "hour"))
	}
	if l.Availability < minUsualAvailability {
		note("was unhealthy, cordoned, drained or powered down for %.0f%% of the time. The plan assumes that this goes on.",
			100*(1-l.Availability))
	}
	if o.silent() > 0 {
		note("has %s in an unknown state, which the plan counts as owned.", cliutil.Plural(o.silent(), "GPU"))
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
		book := billing.Book{Prices: billing.NewPriceList(billing.Prices{price})}
		book.SetPrices(priced, time.Time{})
		if !slices.ContainsFunc(priced, func(x tally.Amount) bool { return !math.IsNaN(x.Price) }) {
			notes = append(notes, fmt.Sprintf("The purchase price of %q matches no GPU. The models are %s.",
				price.Model, cliutil.Printable(gpus.List("model"))))
		}
	}
	return notes
}
