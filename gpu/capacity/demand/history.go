package demand

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/pkg/rules"
)

// History is the hourly ledger of a site.
type History struct {
	Span tally.Span // From the first recorded hour to the last.
	// Notes say what the history lacks.
	Notes []string

	book     *billing.Book
	pools    map[string]*pool // By cluster and model.
	clusters map[string]*pool // All models together.
}

// pool is the GPUs of one model in one cluster.
type pool struct {
	sample tally.Amount // Any amount with the pool's labels.
	hours  []hour       // In order. Hours in which the ledger lacks the pool are absent.
}

// hour has the mean numbers of a pool's GPUs in the recorded part of an hour.
type hour struct {
	start    time.Time
	recorded float64 // In seconds.

	owned, observed, healthy, allocated, wasted, queued float64

	hasQueue bool // A scheduler has reported the cluster's queue, even if it was empty.
}

// Read reads the half year up to book.AsOf. Its hours are those of UTC in every time zone, because only those have
// aggregates, which are faster and outlast the raw samples.
func Read(ctx context.Context, query rules.QueryFunc, book *billing.Book) (_ *History, err error) {
	h := &History{book: book, pools: map[string]*pool{}, clusters: map[string]*pool{}}
	steps := tally.Span{Start: book.HistoryStart().Truncate(time.Hour), End: book.AsOf}.EveryHour()
	seconds, recorded, queued := tally.Timeline{}, tally.Timeline{}, tally.Timeline{}
	rd := tally.NewReader(ctx, query)
	rd.StartTimeline(seconds, book.SumOver(ledger.TeamSeconds, time.Hour, []string{"cluster", "model", "state"}), steps)
	rd.StartTimeline(recorded, book.SumOver(ledger.RecordedSeconds, time.Hour, nil), steps)
	rd.StartTimeline(queued, book.QueuedSeconds(time.Hour), steps)
	if h.Notes, err = rd.Wait(); err != nil {
		return nil, err
	}
	for _, t := range slices.Sorted(maps.Keys(recorded)) {
		h.add(time.Unix(t, 0).In(book.AsOf.Location()), recorded[t].Sum(), seconds[t], queued[t])
	}
	for _, name := range slices.Sorted(maps.Keys(queued.All().Groups("cluster"))) {
		if h.clusters[name] == nil {
			h.Notes = append(h.Notes, fmt.Sprintf("The queue of cluster %q is left out of the forecasts, because no GPU "+
				"belongs to that cluster.", name))
		}
	}
	return h, nil
}

// add appends an hour to each pool that has GPU-seconds in it.
func (h *History) add(start time.Time, recorded float64, seconds, queued tally.Amounts) {
	if h.Span.Start.IsZero() {
		h.Span.Start = start
	}
	h.Span.End = start.Add(time.Hour)

	for name, cluster := range seconds.Groups("cluster") {
		queue := queued.Where("cluster", name)
		addTo := func(pools map[string]*pool, key string, own tally.Amounts, shareOfQueue float64) {
			if pools[key] == nil {
				pools[key] = &pool{sample: own[0]}
			}
			gpus := func(states ...string) float64 { return own.Where("state", states...).Sum() / recorded }
			pools[key].hours = append(pools[key].hours, hour{
				start: start, recorded: recorded, owned: own.Sum() / recorded,
				observed: gpus(tally.ObservedStates...), healthy: gpus(tally.HealthyStates...),
				allocated: gpus(tally.AllocatedStates...), wasted: gpus(ledger.Idle, ledger.Stalled),
				queued: shareOfQueue * queue.Sum() / recorded, hasQueue: len(queue) > 0,
			})
		}
		addTo(h.clusters, name, cluster, 1)
		// A queue does not say which model it waits for, so each model gets its share of the cluster's allocated GPUs.
		// While none is allocated, all GPUs count.
		weights := cluster.Where("state", tally.AllocatedStates...)
		if weights.Sum() == 0 {
			weights = cluster
		}
		for key, own := range cluster.Groups("cluster", "model") {
			addTo(h.pools, key, own, weights.Where("model", own[0].Get("model")).Sum()/weights.Sum())
		}
	}
}

// day is a local day with the hours that start in it. Daylight saving time and gaps change their number.
type day struct {
	index int // See indexOf.
	hours []hour
}

// mean returns the mean of a figure over the recorded time of some hours.
func mean(hours []hour, figure func(hour) float64) float64 {
	var sum, recorded float64
	for _, h := range hours {
		sum += figure(h) * h.recorded
		recorded += h.recorded
	}
	return sum / recorded
}

func (h hour) demand() float64 { return h.allocated + h.queued }

// A day needs minRecorded of its hours, and minObserved of the GPUs that were observed in the week up to it. A gap in
// the ledger or in the telemetry would look like a drop in both demand and capacity.
const (
	minRecorded = 0.5
	minObserved = 0.9
)

// days returns the days before today that count as history.
func (p *pool) days(today int) (days []day) {
	byIndex, recorded := map[int][]hour{}, map[int]float64{}
	for _, h := range p.hours {
		if index := indexOf(h.start); index < today && h.observed > 0 {
			byIndex[index] = append(byIndex[index], h)
			recorded[index] += h.recorded
		}
	}
	var observed []float64
	for _, index := range slices.Sorted(maps.Keys(byIndex)) {
		if recorded[index] < minRecorded*secondsPerDay {
			continue
		}
		// Days that are left out below still enter the median, so a lasting drop is accepted from its fourth day on.
		gpus := mean(byIndex[index], func(h hour) float64 { return h.observed })
		if observed = append(observed, gpus); gpus >= minObserved*median(last(observed, weekDays)) {
			days = append(days, day{index, byIndex[index]})
		}
	}
	return days
}

// loadsOf returns the demand on some days, given that of an hour.
func loadsOf(days []day, ofHour func(hour) float64) (loads []load) {
	for _, d := range days {
		l := load{index: d.index}
		for _, h := range d.hours {
			l.hours = append(l.hours, ofHour(h))
		}
		loads = append(loads, l)
	}
	return loads
}

func hoursOf(days []day) (hours []hour) {
	for _, d := range days {
		hours = append(hours, d.hours...)
	}
	return hours
}

const secondsPerDay = 24 * 3600

// indexOf returns the number of days from 1970-01-01 to the local date of t.
func indexOf(t time.Time) int {
	_, offset := t.Zone()
	return int((t.Unix() + int64(offset)) / secondsPerDay)
}

// dateOf returns the date with an index.
func dateOf(index int) string {
	return time.Unix(int64(index)*secondsPerDay, 0).UTC().Format(time.DateOnly)
}
