package report

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/prometheus/common/model"

	"github.com/varvedb/varve/gpu/capacity/table"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/gpu/failure"
	"github.com/varvedb/varve/gpu/ledger"
)

var offenderTables = []*Definition{{ID: "offenders", params: ofList, build: offenders, notes: rangeNotes}}

const (
	faultMetric = "varve:gpu_fault_timestamp_seconds"
	// minRepeats is the number of failures that make a GPU a repeat offender.
	minRepeats    = 2
	statusRemoved = "removed"
)

var byFailedPart = strings.Fields("cluster rack node gpu uuid model reason")

var failedPartsOf = shared(func(r *reader) tally.Amounts { return r.total(failure.MetricFailedParts, byFailedPart) })

func failureCount(r *reader, by ...string) measure {
	return sumOf("failures", "Failures", table.Count, failedPartsOf(r).Groups(by...), 1).
		withQuery(r.book.Total(failure.MetricFailedParts, by)).visibleIf(r.book.SeesUnowned(failure.MetricFailedParts))
}

// recentFailures returns the failures since the start of the forecast's history by GPU, and their number. With them, a
// short report also shows which GPUs keep failing.
func recentFailures(r *reader) (map[string]tally.Amounts, measure) {
	const metric = failure.MetricFailedParts
	from, to := r.book.HistoryStart(), tally.HourEnd(r.book.AsOf)
	groups := r.instant(r.book.SumOver(metric, to.Sub(from), byFailedPart), to).Groups("uuid")
	query := fmt.Sprintf("sum by (uuid) (sum_over_time(%s[%s] @ %d))",
		r.book.Selector(metric), model.Duration(to.Sub(from)), to.Unix())
	count := sumOf("recentFailures", "Failures in 6 months", table.Count, groups, 1)
	return groups, count.withQuery(query).visibleIf(r.book.SeesUnowned(metric))
}

// offenders lists the GPUs that failed or were unhealthy in the range, and those in service that keep failing.
var offenders = shared(func(r *reader) *table.Table {
	book, by := r.book, []string{"uuid"}
	failures := failedPartsOf(r).Groups(by...)
	downtime := timeOf(r, ledger.GPUSeconds, failureDataOf(r).losses.All().Where("state", ledger.Unhealthy), by...)
	faults := r.instant(book.Selector(faultMetric), book.AsOf).Groups(by...)
	inventory := r.instant("group by (uuid) ("+book.Selector("varve:gpu_healthy")+")", book.AsOf).Groups(by...)
	status := func(id string) string {
		switch {
		case len(faults[id]) > 0:
			return "down (" + faults[id].List("reason") + ")"
		case len(inventory[id]) > 0:
			return "working"
		// A GPU's absence from the GPU inventory means that it was removed only if the GPU inventory is not empty.
		case len(inventory) > 0:
			return statusRemoved
		}
		return ""
	}

	past, recent := recentFailures(r)
	count := failureCount(r, by...)
	hours := downtime.hours("unhealthy", "Unhealthy", ledger.Unhealthy)
	repeating := slices.DeleteFunc(keys(past), func(id string) bool {
		return past[id].Sum() < minRepeats || status(id) == statusRemoved
	})
	ids := slices.Concat(keys(failures), keys(downtime.groups), repeating)
	slices.Sort(ids)
	ids = slices.Compact(ids)
	ids = slices.DeleteFunc(ids, func(id string) bool { return id == "" }) // Failed network ports have no UUID.
	timesFailed := func(id string) float64 { return max(failures[id].Sum(), past[id].Sum()) }
	slices.SortStableFunc(ids, func(x, y string) int {
		return cmp.Or(cmp.Compare(timesFailed(y), timesFailed(x)), cmp.Compare(hours.value(y), hours.value(x)))
	})

	t := tableInOrder("Failed GPUs", strings.Fields("cluster node gpu uuid model reasons status"), nil,
		[]measure{recent, count, hours})
	t.Note = "A failure is a fatal XID, frozen telemetry, a fault that the exporter reports, or a vanished GPU. " +
		"The status is as of " + book.AsOf.Format(tally.TimeFormat) + "."
	for _, id := range ids {
		known := slices.Concat(failures[id], past[id], downtime.groups[id], faults[id])
		t.Rows = append(t.Rows, []any{
			known.List("cluster"), known.List("node"), known.List("gpu"), id, known.List("model"),
			slices.Concat(failures[id], past[id]).List("reason"), status(id),
			table.Cell(recent.value(id)), table.Cell(count.value(id)), table.Cell(hours.value(id)),
		})
	}
	return t
})
