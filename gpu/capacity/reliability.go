package capacity

import (
	"maps"
	"math"
	"slices"
	"strings"

	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/gpu/ledger"
)

// reliability holds the totals of the failures in one row of a table. downtime is in hours.
type reliability struct {
	failures, incidents  float64
	downtime             float64
	repairs, repairHours float64 // Of the failures that have ended.
	lostGPUHours         float64
}

// reliabilityMeasures returns the keys and the measures of a table that groups failures by cause and model, by model,
// or not at all.
func (b builder) reliabilityMeasures(by ...string) (rows []string, measures []measure) {
	groups := map[string]reliability{}
	inventory := map[string]float64{} // In GPU-hours.
	byModel := map[string]float64{}
	// Unknown time is neither available nor lost, unless it belongs to a failure.
	known := b.data.teams.Where("state", tally.ObservedStates...)
	for _, f := range b.nodeFailures {
		known = append(known, f.losses.Where("state", ledger.Unknown)...)
	}
	for _, x := range known {
		byModel[x.Get("model")] += x.Value / 3600
	}

	isCounted := map[string]bool{}
	for _, f := range b.nodeFailures {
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
		g.downtime += b.downtime[f.id].Sum() / 3600
		g.lostGPUHours += f.losses.Sum() / 3600
		// A failure that has only blocked a job has no downtime, and needed no repair.
		if hours := b.wholeDowntime[f.id].Sum() / 3600; !f.ongoing && hours > 0 {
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

	recordedHours := b.recorded.Within(b.Start, b.End).Sum() / 3600
	column := func(id, title, unit string, value func(reliability, string) float64) measure {
		return measure{Column{ID: id, Title: title, Unit: unit}, func(key string) float64 {
			if b.SeesSubset() { // Most of a failure belongs to no team.
				return math.NaN()
			}
			return value(groups[key], key)
		}}
	}
	measures = []measure{
		column("nodeFailures", "Node failures", unitCount, func(g reliability, _ string) float64 { return g.failures }),
		column("incidents", "Incidents", unitCount, func(g reliability, _ string) float64 { return g.incidents }),
		column("downtime", "Downtime", unitDuration, func(g reliability, _ string) float64 { return g.downtime }),
		column(availabilityID, "Availability", unitRatio, func(g reliability, key string) float64 {
			return 1 - g.lostGPUHours/inventory[key]
		}),
		column("timeBetweenFailures", "Time between failures", unitDuration, func(g reliability, _ string) float64 {
			return recordedHours / g.incidents
		}),
		column("timeToRepair", "Time to repair", unitDuration, func(g reliability, _ string) float64 {
			return g.repairHours / g.repairs
		}),
	}
	if b.SeesSubset() {
		return nil, measures
	}
	return slices.Collect(maps.Keys(inventory)), measures
}

const availabilityID = "availability"

func (b builder) reliabilityTable(id, title string, by ...string) *Table {
	rows, measures := b.reliabilityMeasures(by...)
	downtime := measures[2]
	t := table(id, title, by, rows, measures, downtime)
	t.Note = "Availability is the share of the model's known GPU-hours not lost to these failures. Times are means. " +
		"The time between failures counts the incidents of all nodes, and the time to repair leaves out ongoing failures."
	return t
}
