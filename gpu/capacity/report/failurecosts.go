package report

import (
	"fmt"
	"slices"
	"strings"

	"github.com/varvedb/varve/gpu/capacity/table"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/gpu/ledger"
)

var failureTables = []*Definition{{ID: "failures", params: ofList, build: failureCosts, notes: failureNotes}}

func failureNotes(r *reader) []string { return slices.Concat(costNotes(r), unreliableOf(r)) }

// lossMeasures returns the measures of all that was lost, given its groups. They have no query, because not every ID
// in the ledger is that of a failure; see timingOfLosses.
func lossMeasures(r *reader, groups map[string]tally.Amounts, hoursTitle, costTitle string) []measure {
	sees := r.book.Sees(ledger.GPUSeconds)
	return append(ifPriced(r, costOf("failureCost", costTitle, groups).visibleIf(sees)),
		hoursOf("lost", hoursTitle, groups).visibleIf(sees))
}

// lostStateMeasures divide the lost time by its state.
func lostStateMeasures(r *reader, groups map[string]tally.Amounts) (measures []measure) {
	for _, state := range lostStates {
		id, metric := state, ledger.TeamSeconds
		if state == ledger.Unknown { // Unknown time belongs to a failure only if the GPU was missing.
			id, metric = "missing", ledger.GPUSeconds
		}
		lost := gpuTime{r: r, metric: metric, groups: groups}
		measures = append(measures, lost.hours(id, titleOf(id), state).withQuery(""))
	}
	return measures
}

// allLosses returns what was lost to any failure, as the one group of the whole fleet.
func allLosses(r *reader) map[string]tally.Amounts {
	var all tally.Amounts
	for _, f := range failuresOf(r) {
		all = append(all, f.losses...)
	}
	return map[string]tally.Amounts{"": all}
}

func failureTotals(r *reader) []measure {
	return lossMeasures(r, allLosses(r), "Lost to failures", "Cost of failures")
}

func failureCosts(r *reader) *table.Table {
	failures := failuresOf(r)
	byRow := map[string]listedFailure{}
	groups := map[string]tally.Amounts{}
	var rows, workloads []string
	for _, incident := range rankedIncidents(r, failures) {
		for i, f := range incident {
			part := ""
			if len(incident) > 1 {
				part = fmt.Sprintf("%d of %d", i+1, len(incident))
			}
			gpus := slices.Concat(f.records, f.losses).List("gpu")
			jobs := f.workloads()
			row := append(f.timing.cells(), part, f.cluster, f.node, gpus, f.records.List("reason"),
				f.records.List("source"), jobs.List("namespace"), jobs.List("team"), jobs.List("workload"), f.id,
				f.incident)
			key := strings.Join(row, tally.KeySeparator)
			rows, workloads = append(rows, key), append(workloads, keys(jobs.Groups("workload"))...)
			byRow[key], groups[key] = f, f.losses
		}
	}

	measures := lossMeasures(r, groups, "Lost", "Cost")
	if !r.book.SeesSubset() {
		measures = append(measures, downtimeOf(func(key string) float64 { return byRow[key].downtime / 3600 }))
	}
	by := strings.Fields("from to status part cluster node gpu reasons sources namespace team workload id incident")
	t := tableInOrder("Cost of each failure", by, rows, append(measures, lostStateMeasures(r, groups)...))
	// A failure may have ended a job before the range.
	names := jobNamesOf(r, tally.Span{Start: spanOfFailures(r.book, failures).Start, End: r.book.End}, workloads)
	t = t.With(labelColumns("jobs")[0], func(row []any) any { return names.list(byRow[keyOf(t, row, by)].workloads()) })
	t.Warnings = unreliableOf(r)
	t.Note = "GPUs of a node that fail together count once. Failures with one cause that begin within two minutes are " +
		"parts of one incident. Blocked GPUs are those of the workload that waited, and unavailable ones were drained " +
		"for the repair."
	lacksNode := func(f listedFailure) bool { return f.node == "" && len(f.records) > 0 }
	if slices.ContainsFunc(failures, lacksNode) {
		t.Note += " A failure without a node has stopped a job, but no single node is known to be at fault."
	}
	if r.book.SeesSubset() {
		t.Note += " For a team, a failure ends with the last hour of this time range in which the team lost time to it."
	}
	return t
}
