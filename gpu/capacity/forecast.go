package capacity

import (
	"fmt"
	"maps"
	"math"
	"slices"
	"time"

	"github.com/varvedb/varve/gpu"
)

// Forecast predicts when the demand for a cluster's GPUs will exceed its healthy inventory. Amounts are daily averages
// in GPUs.
type Forecast struct {
	Cluster string `json:"cluster"`
	// Summary states the result, or why there is none.
	Summary string `json:"summary"`
	History []Day  `json:"history"`
	// Queries give the values of one Day, at its end.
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

	index float64 // Days since the start of the history.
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
	historyDays = 182
	// A line is fitted to at most fitDays. A past forecast needs minFitDays, and at least a week to be checked against.
	fitDays        = 91
	minFitDays     = 14
	minHistoryDays = minFitDays + 14
	maxHorizonDays = 28
	maxRunOutDays  = 730
	// Days of which less than this fraction was observed are left out.
	minObserved = 0.5
)

// historyEnd is the end of the last whole day.
func (r *Request) historyEnd() time.Time { return periodStart(r.lastInstant(), "day") }

func (r *Request) historyStart() time.Time {
	return periodStart(r.historyEnd().Add(-historyDays*24*time.Hour+12*time.Hour), "day")
}

func (b builder) forecasts() []Forecast {
	sum := func(sums map[string]map[int64]float64, key string) map[int64]float64 {
		if sums[key] == nil {
			sums[key] = map[int64]float64{}
		}
		return sums[key]
	}
	from, recorded, clusters := b.historyStart(), map[int64]float64{}, map[string]map[string]map[int64]float64{}
	for _, s := range b.recorded {
		b.sumByPeriod(recorded, s, "day", from)
	}
	for _, s := range b.seconds {
		name := s.Metric.Get("cluster")
		if clusters[name] == nil {
			clusters[name] = map[string]map[int64]float64{}
		}
		b.sumByPeriod(sum(clusters[name], s.Metric.Get("state")), s, "day", from)
	}
	for _, s := range b.data.queued {
		if sums := clusters[s.Metric.Get("cluster")]; sums != nil {
			b.sumByPeriod(sum(sums, "queued"), s, "day", from)
		}
	}
	forecasts := []Forecast{}
	if len(recorded) == 0 { // A restricted credential sees only its own share of the inventory.
		return forecasts
	}
	for _, name := range slices.Sorted(maps.Keys(clusters)) {
		f := Forecast{
			Cluster: name, History: b.history(clusters[name], recorded), IncludesQueue: len(clusters[name]["queued"]) > 0,
			Queries: b.forecastQueries(),
		}
		f.predict(b.historyEnd())
		forecasts = append(forecasts, f)
	}
	return forecasts
}

// history converts daily sums to GPUs. Time in an unknown state is assumed to resemble the rest of its day.
func (b builder) history(sums map[string]map[int64]float64, recorded map[int64]float64) []Day {
	days := []Day{}
	for _, start := range slices.Sorted(maps.Keys(recorded)) {
		date, seconds := time.Unix(start, 0).In(b.Start.Location()), recorded[start]
		allocated := sums[gpu.Busy][start] + sums[gpu.Idle][start]
		healthy := allocated + sums[gpu.Free][start]
		observed := healthy + sums[gpu.Unhealthy][start]
		scale := (observed + sums[gpu.Unknown][start]) / observed
		if !date.Before(b.historyEnd()) || !(seconds/scale >= minObserved*24*3600) {
			continue
		}
		days = append(days, Day{
			Date: date.Format(time.DateOnly), Allocated: allocated * scale / seconds, Capacity: healthy * scale / seconds,
			Queued: sums["queued"][start] * b.step.Seconds() / seconds,
			index:  math.Round(date.Sub(b.historyStart()).Hours() / 24),
		})
	}
	return days
}

func (r *Request) forecastQueries() map[string]string {
	const day = 24 * time.Hour
	seconds := func(matchers ...string) string {
		return r.sumOver(gpu.LedgerTeamSeconds, day, []string{"cluster"}, matchers...)
	}
	gpus := func(states ...string) string {
		return fmt.Sprintf("%s / %s * %s / scalar(%s)", seconds(inState(states...)), seconds(`state!="unknown"`), seconds(),
			r.sumOver(gpu.LedgerRecordedSeconds, day, nil))
	}
	return map[string]string{
		"allocated": gpus(gpu.Busy, gpu.Idle), "capacity": gpus(gpu.Busy, gpu.Idle, gpu.Free), "queued": r.queued(day),
	}
}

// predict sets the trend and the summary from the history, which should reach up to end.
func (f *Forecast) predict(end time.Time) {
	days := f.History
	if len(days) < minHistoryDays {
		f.Summary = fmt.Sprintf("No forecast: it needs %d days of history, and there are %d.", minHistoryDays, len(days))
		return
	}
	last := days[len(days)-1]
	if last.Date < end.AddDate(0, 0, -7).Format(time.DateOnly) {
		f.Summary = fmt.Sprintf("No forecast: the history ends on %s.", last.Date)
		return
	}
	line, t := fit(days), &Trend{HorizonDays: min(maxHorizonDays, (len(days)-minFitDays)/2)}
	t.Demand, t.PerDay = line(last.index), line(1)-line(0)
	var capacities []float64
	for _, d := range days[len(days)-7:] {
		capacities = append(capacities, d.Capacity)
	}
	t.Capacity = slices.Sorted(slices.Values(capacities))[3] // The median ignores a short outage.
	for known := minFitDays; known+t.HorizonDays <= len(days); known++ {
		actual := days[known+t.HorizonDays-1]
		t.Error, t.Trials = t.Error+math.Abs(fit(days[:known])(actual.index)-actual.demand()), t.Trials+1
	}
	t.Error /= float64(t.Trials)
	date := func(demand float64) string {
		remaining := 0.0
		if demand < t.Capacity {
			remaining = math.Ceil((t.Capacity - demand) / t.PerDay)
		}
		if !(remaining >= 0 && remaining <= maxRunOutDays) || demand < t.Capacity && t.PerDay <= 0 {
			return ""
		}
		day, _ := time.Parse(time.DateOnly, last.Date)
		return day.AddDate(0, 0, int(remaining)).Format(time.DateOnly)
	}
	t.RunsOut, t.Earliest, t.Latest = date(t.Demand), date(t.Demand+t.Error), date(t.Demand-t.Error)
	f.Trend, f.Summary = t, t.describe()
	if !f.IncludesQueue {
		f.Summary += " No scheduler reports queued GPUs, so the demand is a lower bound."
	}
}

func (t *Trend) describe() string {
	outcome := "Capacity does not run out within two years."
	switch {
	case t.Demand >= t.Capacity:
		outcome = "Capacity has run out."
	case t.RunsOut != "" && t.Latest != "":
		outcome = fmt.Sprintf("Capacity runs out around %s (%s to %s).", t.RunsOut, t.Earliest, t.Latest)
	case t.RunsOut != "":
		outcome = fmt.Sprintf("Capacity runs out around %s (%s or later).", t.RunsOut, t.Earliest)
	}
	return fmt.Sprintf("%s Demand is %.0f of %.0f healthy GPUs, and changes by %+.1f a week. In %d past forecasts of "+
		"%d days, this method was off by %.1f GPUs on average.",
		outcome, t.Demand, t.Capacity, 7*t.PerDay, t.Trials, t.HorizonDays, t.Error)
}

// fit returns a line through the recent demand. Its slope is the median of the slopes between days a whole number of
// weeks apart (the seasonal Theil-Sen estimator), so neither weekends nor a few unusual days tilt it.
func fit(days []Day) func(index float64) float64 {
	days = days[max(0, len(days)-fitDays):]
	var slopes []float64
	for i, a := range days {
		for _, b := range days[i+1:] {
			if distance := b.index - a.index; math.Mod(distance, 7) == 0 {
				slopes = append(slopes, (b.demand()-a.demand())/distance)
			}
		}
	}
	slices.Sort(slopes) // Of eight days or more, two share a weekday.
	slope, intercept := (slopes[(len(slopes)-1)/2]+slopes[len(slopes)/2])/2, 0.0
	recent := days[len(days)-minFitDays:]
	for _, d := range recent {
		intercept += (d.demand() - slope*d.index) / float64(len(recent))
	}
	return func(index float64) float64 { return intercept + slope*index }
}
