package purchase

import (
	"context"
	"maps"
	"slices"
	"time"

	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/gpu/capacity/trend"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/pkg/rules"
)

const (
	// A history of this length supports a horizon of a year, even with some gaps. It is read in parts, to bound the
	// memory.
	historyParts = 8
	partLength   = 100 * 24 * time.Hour
)

// history is the hourly ledger of a site.
type history struct {
	tally.Span                  // From the first recorded hour to the last.
	pools      map[string]*pool // By cluster and model.
	warnings   []string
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

// readHistory reads the hours up to scope.AsOf. They are those of UTC in every time zone, because only those have
// aggregates, which are faster and outlast the raw samples.
func readHistory(ctx context.Context, query rules.QueryFunc, scope tally.Scope) (*history, error) {
	h := &history{pools: map[string]*pool{}}
	end := scope.AsOf.Truncate(time.Hour)
	for start := end.Add(-historyParts * partLength); start.Before(end); start = start.Add(partLength) {
		steps := tally.Span{Start: start, End: start.Add(partLength)}.EveryHour()
		seconds, recorded, queued := tally.Timeline{}, tally.Timeline{}, tally.Timeline{}
		rd := tally.NewReader(ctx, query, h.warnings...)
		rd.StartTimeline(seconds, scope.SumOver(ledger.TeamSeconds, time.Hour, []string{"cluster", "model", "state"}), steps)
		rd.StartTimeline(recorded, scope.SumOver(ledger.RecordedSeconds, time.Hour, nil), steps)
		rd.StartTimeline(queued, scope.QueuedSeconds(time.Hour), steps)
		var err error
		if h.warnings, err = rd.Wait(); err != nil {
			return nil, err
		}
		for _, t := range slices.Sorted(maps.Keys(recorded)) {
			h.add(time.Unix(t, 0).In(end.Location()), recorded[t].Sum(), seconds[t], queued[t])
		}
	}
	return h, nil
}

// add appends an hour to each pool that has GPU-seconds in it.
func (h *history) add(start time.Time, recorded float64, seconds, queued tally.Amounts) {
	if h.Start.IsZero() {
		h.Start = start
	}
	h.End = start.Add(time.Hour)

	for name, cluster := range seconds.Groups("cluster") {
		queue := queued.Where("cluster", name)
		// A queue does not say which model it waits for, so each model gets its share of the cluster's allocated GPUs.
		// While none is allocated, all GPUs count.
		weights := cluster.Where("state", tally.AllocatedStates...)
		if weights.Sum() == 0 {
			weights = cluster
		}
		for key, own := range cluster.Groups("cluster", "model") {
			if h.pools[key] == nil {
				h.pools[key] = &pool{sample: own[0]}
			}
			gpus := func(states ...string) float64 { return own.Where("state", states...).Sum() / recorded }
			shareOfQueue := weights.Where("model", own[0].Get("model")).Sum() / weights.Sum()
			h.pools[key].hours = append(h.pools[key].hours, hour{
				start: start, recorded: recorded, owned: own.Sum() / recorded,
				observed: gpus(tally.ObservedStates...), healthy: gpus(tally.HealthyStates...),
				allocated: gpus(tally.AllocatedStates...), wasted: gpus(ledger.Idle, ledger.Stalled),
				queued: shareOfQueue * queue.Sum() / recorded, hasQueue: len(queue) > 0,
			})
		}
	}
}

// day is a local day with the hours that start in it. Daylight saving time and gaps change their number.
type day struct {
	index int // See indexOf.
	hours []hour
}

// days returns the days before today that count as history.
func (p *pool) days(today int) []day {
	byIndex := map[int][]hour{}
	for _, h := range p.hours {
		if index := indexOf(h.start); index < today && h.observed > 0 {
			byIndex[index] = append(byIndex[index], h)
		}
	}
	var days []day
	var filter trend.Filter
	for _, index := range slices.Sorted(maps.Keys(byIndex)) {
		var recorded, observed float64
		for _, h := range byIndex[index] {
			recorded += h.recorded
			observed += h.observed * h.recorded
		}
		if filter.Accepts(recorded, observed/recorded) {
			days = append(days, day{index, byIndex[index]})
		}
	}
	return days
}

// demandOf returns the demand on some days, given that of an hour.
func demandOf(days []day, ofHour func(hour) float64) (demand []trend.Day) {
	for _, d := range days {
		var hours []float64
		for _, h := range d.hours {
			hours = append(hours, ofHour(h))
		}
		demand = append(demand, trend.Day{Index: d.index, Demand: trend.Mean(hours), Hours: hours})
	}
	return demand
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
