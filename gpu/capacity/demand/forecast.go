package demand

import (
	"cmp"
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/pkg/cliutil"
)

// Forecast says when the peak demand for a cluster's GPUs will exceed its capacity. Amounts are in GPUs.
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

// Day is one day of a forecast's history. All figures but Peak are means.
type Day struct {
	Date      string  `json:"date"`
	Allocated float64 `json:"allocated"`
	Queued    float64 `json:"queued"`
	Peak      float64 `json:"peak"` // Of the allocated and queued GPUs together.
	Capacity  float64 `json:"capacity"`
}

// Trend is a straight line through the peak demand.
type Trend struct {
	// Demand is the line's value on the last day of the history, and PerDay its slope.
	Demand float64 `json:"demand"`
	PerDay float64 `json:"perDay"`
	// Capacity is the part of the owned GPUs that is usually available.
	Capacity float64 `json:"capacity"`
	// RunsOut is the first date for which a plan buys GPUs, or empty if there is none within two years. It is today if
	// all GPUs are in use. Earliest and Latest are those for the high and the low end of the plan.
	RunsOut   string `json:"runsOut,omitempty"`
	Earliest  string `json:"earliest,omitempty"`
	Latest    string `json:"latest,omitempty"`
	HasRunOut bool   `json:"-"`
	// Error is the mean absolute error that the same method made in Trials past forecasts of HorizonDays days.
	Error       float64 `json:"error"`
	HorizonDays int     `json:"horizonDays"`
	Trials      int     `json:"trials"`
}

// Forecasts returns a forecast for each cluster, and for each of its models if it has several.
func (h *History) Forecasts() []Forecast {
	outlooks, _ := h.outlooks(defaultShare)
	byCluster := map[string][]outlook{}
	for _, o := range outlooks {
		byCluster[o.sample.Get("cluster")] = append(byCluster[o.sample.Get("cluster")], o)
	}
	forecasts := []Forecast{}
	for _, name := range slices.Sorted(maps.Keys(byCluster)) {
		models := byCluster[name]
		if len(models) == 1 {
			forecasts = append(forecasts, h.forecast(models[0], "", nil))
			continue
		}
		var ofModels []Forecast
		for _, o := range models {
			ofModels = append(ofModels, h.forecast(o, o.sample.Get("model"), nil))
		}
		whole := h.clusters[name].outlook(models[0].today, defaultShare)
		forecasts = append(forecasts, h.forecast(whole, "", FirstToRunOut(ofModels)))
		forecasts = append(forecasts, slices.DeleteFunc(ofModels, func(f Forecast) bool { return f.Model == "" })...)
	}
	return forecasts
}

// FirstToRunOut returns the forecast with the earliest date, or nil if none has a trend. Of equals, it returns the
// last, which is a model's rather than its cluster's.
func FirstToRunOut(all []Forecast) (first *Forecast) {
	date := func(f *Forecast) string { return cmp.Or(f.Trend.RunsOut, never) }
	for i := range all {
		if f := &all[i]; f.Trend != nil && (first == nil || date(f) <= date(first)) {
			first = f
		}
	}
	return first
}

// forecast takes the dates from firstModel, if there is one, because one model's spare GPUs do not replace another's.
func (h *History) forecast(o outlook, model string, firstModel *Forecast) Forecast {
	f := Forecast{Cluster: o.sample.Get("cluster"), Model: model, History: []Day{}, IncludesQueue: o.hasQueue}
	f.Subject, f.Queries = f.Cluster, queriesOf(h.book, model)
	if model != "" {
		f.Subject = strings.TrimSuffix(model+" in "+f.Cluster, " in ")
	}
	for _, d := range o.days {
		f.History = append(f.History, Day{
			Date: dateOf(d.index), Peak: peakOf(loadsOf([]day{d}, hour.demand), 0, 0, defaultShare),
			Allocated: mean(d.hours, func(h hour) float64 { return h.allocated }),
			Queued:    mean(d.hours, func(h hour) float64 { return h.queued }),
			Capacity:  mean(d.hours, func(h hour) float64 { return h.healthy }),
		})
	}
	if o.obstacle != "" {
		f.Summary = "No forecast: " + o.obstacle + "."
		return f
	}

	lastDay, line := o.days[len(o.days)-1].index, o.predictor.line()
	tried := o.predictor.predict(lastDay + o.predictor.predict(lastDay+monthDays).triedDays)
	f.Trend = &Trend{
		Demand: line.at(lastDay), PerDay: line.perDay, Capacity: o.owned * o.availability,
		RunsOut:  o.runsOut(func(r Range) float64 { return r.Value }),
		Earliest: o.runsOut(func(r Range) float64 { return r.High }),
		Latest:   o.runsOut(func(r Range) float64 { return r.Low }),
		Error:    tried.meanError, HorizonDays: tried.triedDays, Trials: tried.trials,
	}
	if firstModel != nil {
		first := firstModel.Trend
		f.Trend.RunsOut, f.Trend.Earliest, f.Trend.Latest = first.RunsOut, first.Earliest, first.Latest
	}
	f.Trend.HasRunOut = f.Trend.RunsOut == dateOf(o.today)
	f.Summary = f.Trend.describe()
	if firstModel != nil && f.Trend.RunsOut != "" {
		f.Summary += fmt.Sprintf(" The date is that of the model %s.", cmp.Or(firstModel.Model, "without a name"))
	}
	if !o.hasQueue {
		f.Summary += " No scheduler reports queued GPUs, so the demand is a lower bound."
	}
	if o.silent() > 0 {
		f.Summary += fmt.Sprintf(" The capacity includes %s in an unknown state.", cliutil.Plural(o.silent(), "GPU"))
	}
	return f
}

func queriesOf(book *billing.Book, model string) map[string]string {
	const day = 24 * time.Hour
	perSecond := fmt.Sprintf(" / scalar(%s)", book.SumOver(ledger.RecordedSeconds, day, nil))
	queries := map[string]string{}
	by := []string{"cluster"}
	if model == "" {
		queries["queued"] = book.QueuedSeconds(day) + perSecond
	} else {
		by = append(by, "model")
	}
	queries["allocated"] = book.SumOver(ledger.TeamSeconds, day, by, tally.InState(tally.AllocatedStates...)) + perSecond
	queries["capacity"] = book.SumOver(ledger.TeamSeconds, day, by, tally.InState(tally.HealthyStates...)) + perSecond
	return queries
}

func (t *Trend) describe() string {
	outcome := "Capacity does not run out within two years."
	switch {
	case t.HasRunOut:
		outcome = "Capacity has run out."
	case t.RunsOut != "":
		outcome = fmt.Sprintf("Capacity runs out around %s (%s).", t.RunsOut, t.Span())
	}
	return fmt.Sprintf("%s %s It changes by %+.1f a week. Looking %s ahead, this method has been off by %.1f GPUs on "+
		"average, in %d trials.", outcome, t.DescribeDemand(), 7*t.PerDay, cliutil.Plural(t.HorizonDays, "day"), t.Error,
		t.Trials)
}

// DescribeDemand compares the demand with the capacity.
func (t *Trend) DescribeDemand() string {
	return fmt.Sprintf("Peak demand is %s against a capacity of %.0f.",
		cliutil.Plural(int(math.Round(t.Demand)), "GPU"), t.Capacity)
}

// Span names the dates from Earliest to Latest.
func (t *Trend) Span() string {
	if t.Latest == "" {
		return t.Earliest + " or later"
	}
	return t.Earliest + " to " + t.Latest
}
