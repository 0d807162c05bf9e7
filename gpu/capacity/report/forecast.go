package report

import (
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/gpu/capacity/trend"
	"github.com/varvedb/varve/gpu/ledger"
)

// Forecast predicts when the demand for a cluster's GPUs will exceed the healthy part of its GPU inventory. Amounts are
// daily averages in GPUs.
type Forecast struct {
	Cluster string `json:"cluster"`
	// Model is empty for the whole cluster. A cluster with several models also has a forecast for each.
	Model string `json:"model,omitempty"`
	// Subject names the cluster and the model, for people to read.
	Subject string `json:"subject"`
	// Summary states the result, or why there is none.
	Summary string `json:"summary"`
	History []Day  `json:"history"`
	// Queries give the values of a Day when they are evaluated at its end.
	Queries map[string]string `json:"queries"`
	// IncludesQueue is false if no scheduler reports queued GPUs. The demand is then a lower bound.
	IncludesQueue bool `json:"includesQueue"`
	// Trend is nil if the history is too short.
	Trend *Trend `json:"trend,omitempty"`
}

// Day is one day of a forecast's history.
type Day struct {
	Date      string  `json:"date"`
	Allocated float64 `json:"allocated"`
	Queued    float64 `json:"queued"`
	Capacity  float64 `json:"capacity"`

	index int // Days since the start of the history.
}

func (d Day) demand() float64 { return d.Allocated + d.Queued }

// Trend is a straight line through the demand.
type Trend struct {
	// Demand is the line's value on the last day of the history, and PerDay its slope.
	Demand   float64 `json:"demand"`
	PerDay   float64 `json:"perDay"`
	Capacity float64 `json:"capacity"`
	// RunsOut is the date on which the line reaches the capacity, or empty if it does not within two years. Earliest and
	// Latest shift the line by Error.
	RunsOut  string `json:"runsOut,omitempty"`
	Earliest string `json:"earliest,omitempty"`
	Latest   string `json:"latest,omitempty"`
	// Error is the mean absolute error that the same method made in Trials past forecasts of HorizonDays days.
	Error       float64 `json:"error"`
	HorizonDays int     `json:"horizonDays"`
	Trials      int     `json:"trials"`
}

const (
	maxHorizonDays = 28
	maxRunOutDays  = 730
)

var forecastsPart = &Definition{
	ID: "forecasts", params: ofList, fill: func(r *reader, report *Report) { report.Forecasts = forecastsOf(r) },
}

var forecastsOf = shared(func(r *reader) []Forecast {
	forecasts := []Forecast{}
	book := r.book
	if book.SeesSubset() { // A team or a restricted credential does not see the whole demand and capacity.
		return forecasts
	}
	seconds, recorded, queued := tally.Timeline{}, tally.Timeline{}, tally.Timeline{}
	r.run(func(rd *tally.Reader) {
		all := tally.Span{Start: book.HistoryStart(), End: tally.HourEnd(book.AsOf)}
		days := all.Split(all.Starts("day"))
		rd.StartSpans(seconds, days, func(d time.Duration) string {
			return book.SumOver(ledger.TeamSeconds, d, []string{"cluster", "model", "state"})
		})
		rd.StartSpans(recorded, days, func(d time.Duration) string { return book.SumOver(ledger.RecordedSeconds, d, nil) })
		rd.StartSpans(queued, days, book.QueuedSeconds)
	})
	delete(recorded, book.HistoryEnd().Unix()) // Today is not over.
	queues := queued.All().Groups("cluster")
	clusters := seconds.All().Groups("cluster")
	for _, name := range slices.Sorted(maps.Keys(clusters)) {
		forecasts = append(forecasts, Forecast{Cluster: name, Subject: name, IncludesQueue: queues[name] != nil})
		models := slices.Sorted(maps.Keys(clusters[name].Groups("model")))
		for _, model := range models {
			if len(models) > 1 && model != "" {
				subject := strings.TrimSuffix(model+" in "+name, " in ")
				forecasts = append(forecasts, Forecast{Cluster: name, Model: model, Subject: subject})
			}
		}
	}

	for i := range forecasts {
		f := &forecasts[i]
		f.History = f.history(book, seconds, recorded, queued)
		f.Queries = f.queries(book)
		f.predict(book.HistoryEnd())
	}
	return forecasts
})

// own returns the amounts of the forecast's GPUs. Queues have no model.
func (f *Forecast) own(a tally.Amounts) tally.Amounts {
	if f.Model != "" {
		a = a.Where("model", f.Model)
	}
	return a.Where("cluster", f.Cluster)
}

// history converts a forecast's daily sums to GPUs. GPUs in an unknown state are neither demand nor capacity.
func (f *Forecast) history(book *billing.Book, seconds, recorded, queued tally.Timeline) []Day {
	days := []Day{}
	var filter trend.Filter
	for _, start := range slices.Sorted(maps.Keys(recorded)) {
		date := time.Unix(start, 0).In(book.Start.Location())
		// length is how many seconds of the day the ledger has recorded. GPU-seconds divided by it give average GPUs.
		length := recorded[start].Sum()
		own := f.own(seconds[start])
		gpus := func(states ...string) float64 { return own.Where("state", states...).Sum() / length }
		if !filter.Accepts(length, gpus(tally.ObservedStates...)) {
			continue
		}
		days = append(days, Day{
			Date: date.Format(time.DateOnly), Allocated: gpus(tally.AllocatedStates...),
			Capacity: gpus(tally.HealthyStates...), Queued: f.own(queued[start]).Sum() / length,
			index: int(math.Round(date.Sub(book.HistoryStart()).Hours() / 24)),
		})
	}
	return days
}

func (f *Forecast) queries(book *billing.Book) map[string]string {
	const day = 24 * time.Hour
	perSecond := fmt.Sprintf(" / scalar(%s)", book.SumOver(ledger.RecordedSeconds, day, nil))
	queries := map[string]string{}
	by := []string{"cluster"}
	if f.Model == "" {
		queries["queued"] = book.QueuedSeconds(day) + perSecond
	} else {
		by = append(by, "model")
	}
	queries["allocated"] = book.SumOver(ledger.TeamSeconds, day, by, tally.InState(tally.AllocatedStates...)) + perSecond
	queries["capacity"] = book.SumOver(ledger.TeamSeconds, day, by, tally.InState(tally.HealthyStates...)) + perSecond
	return queries
}

// predict sets the trend and the summary from the history, which should reach up to end.
func (f *Forecast) predict(end time.Time) {
	days := f.History
	if len(days) < trend.MinDays {
		f.Summary = fmt.Sprintf("No forecast: it needs %d days of history, but has %d.", trend.MinDays, len(days))
		return
	}
	last := days[len(days)-1]
	if last.Date < end.AddDate(0, 0, -trend.MaxAgeDays).Format(time.DateOnly) {
		f.Summary = fmt.Sprintf("No forecast: the history ends on %s.", last.Date)
		return
	}

	var demand []trend.Day
	for _, d := range days {
		demand = append(demand, trend.Day{Index: d.index, Demand: d.demand()})
	}
	line := trend.Fit(demand)
	t := &Trend{Demand: line.At(last.index), PerDay: line.PerDay}
	t.HorizonDays = min(maxHorizonDays, trend.MaxHorizon(demand, 1))
	var capacities []float64
	for _, d := range days[len(days)-7:] {
		capacities = append(capacities, d.Capacity)
	}
	t.Capacity = trend.Median(capacities) // The median ignores a short outage.

	// Measure the error by forecasting each past day from what was known HorizonDays before it.
	for known, actual := range trend.Trials(demand, t.HorizonDays, 1) {
		t.Error += math.Abs(trend.Fit(known).At(actual[0].Index) - actual[0].Demand)
		t.Trials++
	}
	t.Error /= float64(t.Trials)

	t.RunsOut = t.runOutDate(last, t.Demand)
	t.Earliest = t.runOutDate(last, t.Demand+t.Error)
	t.Latest = t.runOutDate(last, t.Demand-t.Error)
	f.Trend = t
	f.Summary = t.describe()
	if f.Model != "" {
		f.Summary += " Queues do not say which model they wait for, so the demand is a lower bound."
	} else if !f.IncludesQueue {
		f.Summary += " No scheduler reports queued GPUs, so the demand is a lower bound."
	}
}

// runOutDate returns when a demand on the last day grows to the capacity, or "" if not within maxRunOutDays.
func (t *Trend) runOutDate(last Day, demand float64) string {
	remaining := 0.0
	if demand < t.Capacity {
		remaining = math.Ceil((t.Capacity - demand) / t.PerDay)
	}
	withinHorizon := remaining >= 0 && remaining <= maxRunOutDays // False for NaN.
	neverRunsOut := demand < t.Capacity && t.PerDay <= 0
	if !withinHorizon || neverRunsOut {
		return ""
	}
	day, _ := time.Parse(time.DateOnly, last.Date)
	return day.AddDate(0, 0, int(remaining)).Format(time.DateOnly)
}

func (t *Trend) describe() string {
	outcome := "Capacity does not run out within two years."
	switch {
	case t.Demand >= t.Capacity:
		outcome = "Capacity has run out."
	case t.RunsOut != "":
		outcome = fmt.Sprintf("Capacity runs out around %s (%s).", t.RunsOut, t.span())
	}
	return fmt.Sprintf("%s Demand is %.0f GPUs against a capacity of %.0f, and changes by %+.1f a week. Looking %d days "+
		"ahead, this method has been off by %.1f GPUs on average, in %d trials.",
		outcome, t.Demand, t.Capacity, 7*t.PerDay, t.HorizonDays, t.Error, t.Trials)
}

func (t *Trend) span() string {
	if t.Latest == "" {
		return t.Earliest + " or later"
	}
	return t.Earliest + " to " + t.Latest
}
