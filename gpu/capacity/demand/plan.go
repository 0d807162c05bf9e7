package demand

import (
	"cmp"
	"math"
	"slices"
	"time"

	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/pkg/series"
)

// Plan says what to buy for the week that begins on Date. Its JSON has only what a table and notes cannot hold.
type Plan struct {
	Date  string  `json:"date"`
	Share float64 `json:"share"`
	// LatestDate is the last date that can be planned.
	LatestDate string `json:"latestDate"`
	// CostPer is "year" for prices of GPU-hours, and "purchase" for those of GPUs.
	CostPer string `json:"costPer"`
	Summary string `json:"summary"`

	Lines []Line   `json:"-"`
	Notes []string `json:"-"`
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
	// Error is the mean absolute error, in GPUs, of Trials past plans.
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
	defaultDaysAhead = 90
	hoursPerYear     = 365 * 24
)

// Plan fails with series.Invalid if no model has enough history.
func (h *History) Plan(o Options) (*Plan, error) {
	outlooks, notes := h.outlooks(o.share)
	if len(outlooks) == 0 {
		return nil, series.Errorf(series.Invalid, "cannot plan a purchase: the ledger has no GPUs")
	}
	if !slices.ContainsFunc(outlooks, func(o outlook) bool { return o.obstacle == "" }) {
		longest := slices.MaxFunc(outlooks, func(a, b outlook) int { return cmp.Compare(len(a.days), len(b.days)) })
		return nil, series.Errorf(series.Invalid, "cannot plan a purchase: %s", longest.obstacle)
	}

	book := h.book
	p := &Plan{
		Date: o.date.Format(time.DateOnly), Share: o.share, LatestDate: dateOf(indexOf(book.AsOf) + horizonDays),
		CostPer: "year",
	}
	var gpus tally.Amounts
	for _, pool := range outlooks {
		gpus = append(gpus, pool.sample)
	}
	pricedUnits := float64(hoursPerYear)
	if len(o.prices) > 0 {
		p.CostPer, pricedUnits = "purchase", 1
		book = &billing.Book{Prices: billing.NewPriceList(o.prices), Currency: book.Currency}
	}
	book.SetPrices(gpus, o.date)

	var runOutDates []string
	for i, pool := range outlooks {
		lines := pool.lines(o, pricedUnits*gpus[i].Price)
		p.Lines = append(p.Lines, lines...)
		notes = append(notes, pool.notes(lines[0], book.IsPriced())...)
		if pool.obstacle == "" {
			runOutDates = append(runOutDates, cmp.Or(pool.runsOut(func(r Range) float64 { return r.Value }), never))
		}
	}
	p.Notes = slices.Concat(notes, describeUnusedPrices(o.prices, gpus), h.Notes)
	p.Summary = p.summarize(book.Currency, slices.Min(runOutDates), dateOf(indexOf(h.book.AsOf)))
	return p, nil
}

// never sorts after every date.
const never = "never"

// lines returns the pool's line with waste, and then that without.
func (o outlook) lines(opts Options, price float64) []Line {
	unknown := math.NaN()
	with := Line{
		Cluster: o.sample.Get("cluster"), Model: o.sample.Get("model"), HasWaste: true, Owned: o.owned,
		Price: price, Needed: Range{unknown, unknown, unknown}, Availability: unknown, Error: unknown, Trials: unknown,
	}
	without := with
	without.HasWaste = false
	if o.obstacle != "" {
		return []Line{with, without}
	}

	complete := func(l *Line, p *predictor) {
		e := p.predict(indexOf(opts.date))
		l.Needed, l.Availability, l.IsLowerBound = o.needed(e), o.availability, o.isLowerBound()
		l.Error, l.Trials = e.meanError/o.availability, float64(e.trials)
	}
	complete(&with, o.predictor)
	complete(&without, newPredictor(loadsOf(o.days, func(h hour) float64 { return h.demand() - h.wasted }), opts.share))
	// Each has its own trend and errors, but removing waste cannot raise the need.
	a, b := with.Needed, without.Needed
	without.Needed = Range{min(a.Value, b.Value), min(a.Low, b.Low), min(a.High, b.High)}
	return []Line{with, without}
}
