package report

import (
	"cmp"
	"time"

	"github.com/varvedb/varve/gpu/capacity/tally"
)

// An incident is a group of failures, such as those of a power cut. Each node has its own repair, and so keeps its own
// record. Only reports group the records.

// incidentWindow is how soon after the first failure of an incident the others begin. web/src/lib/incidents.ts applies
// the same rule.
const incidentWindow = 2 * time.Minute

// setIncidents gives each failure the ID of the first failure of its incident. The failures must be in the order of
// their starts. A team sees no causes, and so no incidents.
func setIncidents(failures []listedFailure) {
	type kind struct{ cluster, cause string }
	latest := map[kind]listedFailure{} // The first failure of the latest incident.
	for i, f := range failures {
		if len(f.records) == 0 {
			continue
		}
		of := kind{f.cluster, f.records.List("cause")}
		first, ok := latest[of]
		if !ok || f.timing.span.Start.Sub(first.timing.span.Start) > incidentWindow {
			latest[of] = f
		}
		failures[i].incident = latest[of].id
	}
}

// rankedIncidents returns the failures of each incident, the most costly incident first.
func rankedIncidents(r *reader, all []listedFailure) (ranked [][]listedFailure) {
	failures := map[string][]listedFailure{}
	losses := map[string]tally.Amounts{}
	for _, f := range all {
		id := cmp.Or(f.incident, f.id)
		failures[id] = append(failures[id], f)
		losses[id] = append(losses[id], f.losses...)
	}
	ids := keys(losses)
	sortKeys(ids, lossMeasures(r, losses, "", "")[0])
	for _, id := range ids {
		ranked = append(ranked, failures[id])
	}
	return ranked
}
