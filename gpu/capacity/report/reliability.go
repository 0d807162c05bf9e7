package report

import (
	"fmt"
	"math"
	"strings"

	"github.com/varvedb/varve/gpu/capacity/table"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/gpu/ledger"
)

var reliabilityTables = []*Definition{
	{ID: "causes", params: ofList, build: reliabilityBy("Failures by cause", "cause", "model"), notes: failureNotes},
	{ID: "availability", params: ofList, build: reliabilityBy("Availability by model", "model"), notes: failureNotes},
	{ID: "models", params: ofList, build: failureRatesBy("Failures by model", "model"), notes: rangeNotes},
	{ID: "racks", params: ofList, build: failureRatesBy("Failures by rack", "cluster", "rack"), notes: rangeNotes},
}

// reliability holds the totals of the failures in one row of a table. downtime is in hours.
type reliability struct {
	failures, incidents  float64
	downtime             float64
	repairs, repairHours float64 // Of the failures that have ended.
	lostGPUHours         float64
}

// reliabilityMeasures returns the keys and the measures of a table that groups failures by cause and model, by model,
// or not at all.
func reliabilityMeasures(r *reader, by ...string) (rows []string, measures []measure) {
	groups := map[string]reliability{}
	inventory := map[string]float64{} // In GPU-hours.
	byModel := map[string]float64{}
	// Unknown time is neither available nor lost, unless it belongs to a failure.
	known := chargesOf(r).Used.Where("state", tally.ObservedStates...)
	for _, f := range failuresOf(r) {
		known = append(known, f.losses.Where("state", ledger.Unknown)...)
	}
	for _, x := range known {
		byModel[x.Get("model")] += x.Value / 3600
	}

	isCounted := map[string]bool{}
	for _, f := range failuresOf(r) {
		values := map[string]string{"cause": f.records.List("cause"), "model": f.model()}
		var cells []string
		for _, name := range by {
			cells = append(cells, values[name])
		}
		key := strings.Join(cells, tally.KeySeparator)
		g := groups[key]
		if !f.isOfWorkload() {
			g.failures++
			// An incident can span several models, and then counts in the row of each.
			if inRow := key + tally.KeySeparator + f.incident; !isCounted[inRow] {
				isCounted[inRow] = true
				g.incidents++
			}
		}
		g.downtime += f.downtime / 3600
		g.lostGPUHours += f.losses.Sum() / 3600
		// A failure that has only blocked a job has no downtime, and needed no repair.
		if hours := f.wholeDowntime / 3600; !f.timing.ongoing && hours > 0 {
			g.repairs++
			g.repairHours += hours
		}
		groups[key] = g
		// A row's availability is relative to all GPU-hours of its model. The keys of the map inventory also become the rows.
		inventory[key] = byModel[values["model"]]
	}
	isFleetTotal := len(by) == 0
	isByModelOnly := len(by) == 1
	if isFleetTotal {
		inventory[""] = known.Sum() / 3600
	} else if isByModelOnly { // Models without a failure have a row too.
		inventory = byModel
	}

	of := func(id, title, unit string, value func(reliability, string) float64) measure {
		return newMeasure(id, title, unit, func(key string) float64 {
			if r.book.SeesSubset() { // Most of a failure belongs to no team.
				return math.NaN()
			}
			return value(groups[key], key)
		})
	}
	measures = []measure{
		of("nodeFailures", "Node failures", table.Count, func(g reliability, _ string) float64 { return g.failures }),
		of("incidents", "Incidents", table.Count, func(g reliability, _ string) float64 { return g.incidents }),
		of("downtime", "Downtime", unitDuration, func(g reliability, _ string) float64 { return g.downtime }),
		of("availability", "Availability", table.Ratio, func(g reliability, key string) float64 {
			return 1 - g.lostGPUHours/inventory[key]
		}).withStyle(table.Fine),
		of("timeBetweenFailures", "Time between failures", unitDuration, func(g reliability, _ string) float64 {
			return recordedHours(r) / g.incidents
		}),
		of("timeToRepair", "Time to repair", unitDuration, func(g reliability, _ string) float64 {
			return g.repairHours / g.repairs
		}),
	}
	if r.book.SeesSubset() {
		return nil, measures
	}
	return keys(inventory), measures
}

func reliabilityBy(title string, by ...string) func(*reader) *table.Table {
	return func(r *reader) *table.Table {
		rows, measures := reliabilityMeasures(r, by...)
		downtime := measures[2]
		t := newTable(title, by, rows, measures, downtime)
		t.Note = "Availability is the share of the model's known GPU-hours not lost to these failures. Times are means. " +
			"The time between failures counts the incidents of all nodes, and the time to repair leaves out ongoing failures."
		return t
	}
}

var rackSecondsOf = shared(func(r *reader) tally.Amounts {
	return r.total(ledger.RackSeconds, strings.Fields("cluster rack model state"))
})

func failureRatesBy(title string, by ...string) func(*reader) *table.Table {
	return func(r *reader) *table.Table {
		inventory := timeOf(r, ledger.RackSeconds, rackSecondsOf(r), by...)
		total, failures := inventory.hours("total", "GPU inventory"), failureCount(r, by...)
		const hoursPer1000Days = 24000
		value := func(key string) float64 { return hoursPer1000Days * failures.value(key) / total.value(key) }
		rate := newMeasure("failureRate", "Failure rate", "per 1,000 GPU-days", value).withStyle(table.Fine).
			withQuery(fmt.Sprintf("%d * %s / (%s)", hoursPer1000Days, failures.column.Query, total.column.Query))
		unhealthy := inventory.hours("unhealthy", "Unhealthy", ledger.Unhealthy)
		return newTable(title, by, keys(inventory.groups), []measure{total, failures, rate, unhealthy}, rate)
	}
}
