// Package purchase plans how many GPUs of each model a cluster needs on a date, so that a share of the hours has no
// queue. history.go reads the hourly demand, estimate.go predicts its peak, and this file turns peaks into GPUs and
// money. See docs/guides/budgets.md.
package purchase

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"math"
	"slices"
	"time"

	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/gpu/capacity/trend"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
)

// Plan says what to buy for the week that begins on Date. Its JSON has only what a table and notes cannot hold.
type Plan struct {
	Date  string  `json:"date"`
	Share float64 `json:"share"`
	// LatestDate is the last date that the history of any model supports.
	LatestDate string `json:"latestDate"`
	// CostPer is "year" for prices of GPU-hours, and "purchase" for those of GPUs.
	CostPer string `json:"costPer"`
	Summary string `json:"summary"`

	History tally.Span `json:"-"`
	Lines   []Line     `json:"-"`
	Notes   []string   `json:"-"`
}

// Line is the plan for one model in one cluster, with or without waste. Figures are NaN if they are unknown.
type Line struct {
	Cluster, Model string
	HasWaste       bool
	Owned          float64
	Needed         Range
	Price          float64 // Of one GPU; see Plan.CostPer.
	// Availability is the share of the GPUs' known time in which they could run a job.
	Availability float64
	// Error is the mean absolute error, in GPUs, that Method has made in Trials past plans with the same horizon.
	Method        string
	Error, Trials float64
	IsLowerBound  bool // The pool has been full, and no scheduler reports the queue.
}

// Range is a figure with its range.
type Range struct{ Value, Low, High float64 }

func (r Range) apply(f func(float64) float64) Range { return Range{f(r.Value), f(r.Low), f(r.High)} }

func (r Range) plus(o Range) Range { return Range{r.Value + o.Value, r.Low + o.Low, r.High + o.High} }

// Buy returns the GPUs that are lacking.
func (l Line) Buy() Range {
	return l.Needed.apply(func(needed float64) float64 { return max(0, needed-l.Owned) })
}

// Cost returns the cost of Buy.
func (l Line) Cost() Range {
	return l.Buy().apply(func(gpus float64) float64 {
		if gpus == 0 { // No price is needed.
			return 0
		}
		return gpus * l.Price
	})
}

const (
	defaultHorizonDays = 90
	hoursPerYear       = 365 * 24
)

// Make reads the history up to book.AsOf, and plans. It fails with series.Invalid if no model's history supports the
// date.
func Make(ctx context.Context, query rules.QueryFunc, book billing.Book, o Options) (*Plan, error) {
	if book.SeesSubset() {
		return nil, series.Errorf(series.Invalid, "a purchase plan needs the demand of all teams, so it is not available "+
			"for one team or to a restricted credential")
	}
	h, err := readHistory(ctx, query, book.Scope)
	if err != nil {
		return nil, err
	}
	if len(h.pools) == 0 {
		if err := book.CheckNames(ctx, query); err != nil {
			return nil, err
		}
	}
	return h.plan(book, o)
}

func (h *history) plan(book billing.Book, o Options) (*Plan, error) {
	today := indexOf(book.AsOf)
	candidates, notes := h.candidates(today)
	if len(candidates) == 0 {
		return nil, series.Errorf(series.Invalid, "cannot plan a purchase: the ledger has no GPUs")
	}
	best := slices.MaxFunc(candidates, candidate.compareHistory)
	target := max(today, min(today+defaultHorizonDays, best.latest))
	if !o.date.IsZero() {
		target = indexOf(o.date)
	}
	if target > best.latest {
		return nil, series.Errorf(series.Invalid, "cannot plan for %s: %s", dateOf(target), best.limit)
	}

	p := &Plan{Date: dateOf(target), Share: o.share, LatestDate: dateOf(best.latest), CostPer: "year", History: h.Span}
	var gpus tally.Amounts
	for _, c := range candidates {
		gpus = append(gpus, c.sample)
	}
	pricedUnits := float64(hoursPerYear)
	if len(o.prices) > 0 {
		p.CostPer = "purchase"
		pricedUnits = 1
		book = billing.Book{Prices: billing.NewPriceList(o.prices), Currency: book.Currency}
	}
	date, _ := tally.ParseDate(p.Date, h.End.Location()) // dateOf has written it.
	book.SetPrices(gpus, date)

	for i, c := range candidates {
		lines := c.lines(target, o.share, pricedUnits*gpus[i].Price)
		p.Lines = append(p.Lines, lines...)
		notes = append(notes, c.notes(target, lines[0], book.IsPriced())...)
	}
	p.Notes = slices.Concat(notes, describeUnusedPrices(o.prices, gpus), h.warnings)
	p.Summary = p.summarize(book.Currency)
	return p, nil
}

// candidate is a pool that the site still has.
type candidate struct {
	*pool
	now  hour // The last that is recorded.
	days []day
	// The demand on the days: allocated and queued GPUs, and the same without waste.
	demand, lean []trend.Day
	latest       int    // The index of the last day that the history supports, or 0 for none.
	limit        string // Says why no later day is supported.
}

func (c candidate) compareHistory(o candidate) int {
	return cmp.Or(cmp.Compare(c.latest, o.latest), cmp.Compare(len(c.days), len(o.days)))
}

// candidates returns the pools that the last recorded hour has, in order, and notes on those that were lately retired.
func (h *history) candidates(today int) (candidates []candidate, notes []string) {
	for _, key := range slices.Sorted(maps.Keys(h.pools)) {
		p := h.pools[key]
		c := candidate{pool: p, now: p.hours[len(p.hours)-1], days: p.days(today)}
		if h.End.Sub(c.now.start) > time.Hour {
			if last := indexOf(c.now.start); today-last <= trend.FitDays {
				notes = append(notes, fmt.Sprintf("The %s is left out, because the ledger has had none since %s. Its demand "+
					"counts only as far as other GPUs have taken it over.", billing.ProductOf(p.sample), dateOf(last)))
			}
			continue
		}
		c.demand = demandOf(c.days, func(h hour) float64 { return h.allocated + h.queued })
		c.lean = demandOf(c.days, func(h hour) float64 { return h.allocated + h.queued - h.wasted })
		c.latest, c.limit = reach(c.demand, today)
		candidates = append(candidates, c)
	}
	return candidates, notes
}

// reach returns the index of the last day for which some days can support a plan, or 0, and the reason.
func reach(days []trend.Day, today int) (latest int, limit string) {
	if len(days) < trend.MinDays {
		return 0, fmt.Sprintf("a plan needs %d days of history, but there are only %d", trend.MinDays, len(days))
	}
	last := days[len(days)-1].Index
	latest = last + trend.MaxHorizon(days, weekDays)
	if today-last > trend.MaxAgeDays || latest < today {
		return 0, "the history ends on " + dateOf(last)
	}
	return latest, fmt.Sprintf("with %d days of history, the latest date that can be planned is %s",
		len(days), dateOf(latest))
}

// lines returns the candidate's line with waste, and then that without.
func (c candidate) lines(target int, share, price float64) []Line {
	unknown := math.NaN()
	with := Line{
		Cluster: c.sample.Get("cluster"), Model: c.sample.Get("model"), HasWaste: true, Owned: math.Round(c.now.owned),
		Price: price, Needed: Range{unknown, unknown, unknown}, Availability: unknown, Error: unknown, Trials: unknown,
	}
	without := with
	without.HasWaste = false
	if target > c.latest {
		return []Line{with, without}
	}

	recent := hoursOf(trend.Last(c.days, trend.FitDays))
	var healthy, observed float64
	for _, h := range recent {
		healthy += h.healthy * h.recorded
		observed += h.observed * h.recorded
	}
	complete := func(l *Line, demand []trend.Day) {
		e := estimatePeak(demand, target-demand[len(demand)-1].Index, share)
		l.Availability = healthy / observed
		l.IsLowerBound = c.fullHours() > 0 && !slices.ContainsFunc(recent, func(h hour) bool { return h.hasQueue })
		l.Method, l.Trials = e.method, float64(e.trials)
		if healthy == 0 { // No number of such GPUs would do.
			return
		}
		peak := Range{e.peak, max(0, e.peak-e.margin), e.peak + e.margin}
		l.Needed = peak.apply(func(gpus float64) float64 { return roundUp(gpus / l.Availability) })
		l.Error = e.meanError / l.Availability
	}
	complete(&with, c.demand)
	complete(&without, c.lean)
	// Each has its own method and errors, but removing waste cannot raise the need.
	a, b := with.Needed, without.Needed
	without.Needed = Range{min(a.Value, b.Value), min(a.Low, b.Low), min(a.High, b.High)}
	return []Line{with, without}
}

func hoursOf(days []day) (hours []hour) {
	for _, d := range days {
		hours = append(hours, d.hours...)
	}
	return hours
}
