package capacity

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/gpu/failure"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/pkg/rules"
)

// The GPU model decides what a failure is. It writes a record of each, and puts its ID on the time that was lost to
// it. This file only lists the records, and adds up that time.

// lostStates are those in which time can be lost to a failure.
var lostStates = []string{ledger.Unhealthy, ledger.Unknown, ledger.Blocked, ledger.Unavailable}

// failureData holds the results of the queries about the failures in a range.
type failureData struct {
	records tally.Amounts  // One for each reason, with the Unix time of its end.
	losses  tally.Timeline // GPU-seconds by hour. They include all unhealthy time, for the table of GPUs.
	open    tally.Amounts  // The failures that have not ended at Request.AsOf.
	// withoutID is not empty if the range has failures from a build that wrote no records.
	withoutID tally.Amounts
}

// readFailures starts to fill d.
func (r *Request) readFailures(rd *tally.Reader, d *failureData) {
	const hasID = `failure!=""`
	by := strings.Fields("failure cluster node model since cause reason source gpu")
	rd.StartInstant(&d.records, r.Peak(failure.MetricRecords, by), r.End)
	rd.StartInstant(&d.open, fmt.Sprintf("group by (failure) (%s or %s)",
		r.Selector(failure.MetricRecords), r.Selector(ledger.TeamSeconds, hasID)), r.AsOf)

	// Each state comes from the smallest metric that has the labels for it.
	d.losses = tally.Timeline{}
	readLosses := func(metric, by string, matchers ...string) {
		expr := r.SumOver(metric, time.Hour, strings.Fields("failure cluster model state team "+by), matchers...)
		rd.StartTimeline(d.losses, expr, r.Span().EveryHour())
	}
	readLosses(ledger.GPUSeconds, "node gpu uuid workload", tally.InState(ledger.Unhealthy))
	readLosses(ledger.GPUSeconds, "node workload", tally.InState(ledger.Unknown), hasID)
	readLosses(ledger.WorkloadSeconds, "failed_node workload", tally.InState(ledger.Blocked), hasID)
	readLosses(ledger.TeamSeconds, "failed_node", tally.InState(ledger.Unavailable), hasID)

	rd.StartInstant(&d.withoutID, r.Total(failure.MetricFailedParts, nil, `failure=""`), r.End)
	rd.StartInstant(&d.withoutID, r.Total(ledger.TeamSeconds, nil, `failed_uuid!=""`), r.End)
}

// describeUnlisted returns a note if the range has failures without records.
func (r *Request) describeUnlisted(d failureData) []string {
	if len(d.withoutID) == 0 {
		return nil
	}
	return []string{fmt.Sprintf("Failures that an earlier build of Varve recorded are not listed, and are left out of "+
		"the cost of failures. A backfill lists them, but also bills those whole days by today's rules. It needs their "+
		"raw samples, and a server with --web.enable-admin-api. Run on one line: "+
		"varve rules backfill --gpu --replace --start=%s --end=%s --tenant=%s",
		r.Start.Format(time.RFC3339), r.End.Format(time.RFC3339), r.Tenant)}
}

// timing says when a failure or an outage began and ended.
type timing struct {
	tally.Span
	ongoing bool
}

// cells returns the values of the columns from, to and status.
func (t timing) cells() []string {
	if t.ongoing {
		return []string{t.Start.Format(time.RFC3339), "", "ongoing"}
	}
	return []string{t.Start.Format(time.RFC3339), t.End.Format(time.RFC3339), ""}
}

// timingOf reads the series of one failure or outage. They have its start in the label "since", and its end as their
// peak value, both in Unix seconds. It returns false if they do not, because an import can hold anything.
func (r *Request) timingOf(series tally.Amounts) (timing, bool) {
	since, err := strconv.ParseInt(series[0].Get("since"), 10, 64)
	s := tally.Span{Start: r.localTime(since), End: r.localTime(int64(series.Peak()))}
	return timing{Span: s, ongoing: s.End.After(r.End)}, err == nil && s.Length() > 0
}

func (r *Request) localTime(unix int64) time.Time { return time.Unix(unix, 0).In(r.Start.Location()) }

// listedFailure is a failure, with what was lost to it in the range.
type listedFailure struct {
	timing
	id, cluster, node string
	records           tally.Amounts // Empty in a team's view.
	losses            tally.Amounts
}

// listFailures returns the failures in the order of their starts.
func (r *Request) listFailures(d failureData) (failures []listedFailure) {
	records := d.records.Groups("failure")
	losses := d.losses.All().Groups("failure")
	open := d.open.Groups("failure")
	ids := slices.Concat(keys(records), keys(losses))
	slices.Sort(ids) // An ID begins with the start.
	for _, id := range slices.Compact(ids) {
		f := listedFailure{id: id, records: records[id], losses: losses[id]}
		var ok bool
		if len(f.records) > 0 {
			f.timing, ok = r.timingOf(f.records)
		} else {
			f.timing, ok = r.timingOfLosses(id, f.losses)
		}
		if !ok {
			continue
		}
		f.ongoing = f.ongoing || len(open[id]) > 0
		first := slices.Concat(f.records, f.losses)[0]
		f.cluster = first.Get("cluster")
		f.node = cmp.Or(first.Get("failed_node"), first.Get("node"))
		failures = append(failures, f)
	}
	return failures
}

// timingOfLosses serves a team, which sees no records. For it, a failure ends with the last hour in which it lost time.
// It returns false if the losses prove no failure: a silent node's time has an ID before the silence counts as one.
func (r *Request) timingOfLosses(id string, losses tally.Amounts) (timing, bool) {
	const layout = "20060102-150405"
	start, err := time.Parse(layout, id[:min(len(id), len(layout))])
	isOnlySilence := len(losses.Where("state", ledger.Unknown).Where("team", "")) == len(losses)
	last := slices.MaxFunc(losses, func(x, y tally.Amount) int { return cmp.Compare(x.Start, y.Start) })
	s := tally.Span{Start: r.localTime(start.Unix()), End: r.localTime(last.Start).Add(time.Hour)}
	return timing{Span: s}, err == nil && !isOnlySilence
}

// model returns the model of the node's own GPUs or, for a workload's failure, that of the blocked ones.
func (f listedFailure) model() string {
	first, _, _ := strings.Cut(cmp.Or(f.records.List("model"), f.losses.List("model")), ", ")
	return first
}

// readDowntime sets the downtime of d.nodeFailures.
func (r *Request) readDowntime(ctx context.Context, query rules.QueryFunc, d *data) error {
	whole := r.Span()
	for _, f := range d.nodeFailures {
		// A failure's first step books the interval before it.
		if start := tally.HourStart(f.Start.Add(-time.Second)); !f.ongoing && start.Before(whole.Start) {
			whole.Start = start
		}
	}
	var inRange, total tally.Amounts
	by := []string{"failure"}
	rd := tally.NewReader(ctx, query, d.warnings...)
	rd.StartInstant(&inRange, r.Total(failure.MetricDowntime, by), r.End)
	rd.StartInstant(&total, r.SumOver(failure.MetricDowntime, whole.Length(), by), r.End)
	warnings, err := rd.Wait()
	d.warnings = warnings
	d.downtime = inRange.Groups(by...)
	d.wholeDowntime = total.Groups(by...)
	return err
}

// lossMeasures returns the measures of all that was lost, given its groups. They have no query, because not every ID
// in the ledger is that of a failure; see timingOfLosses.
func (b builder) lossMeasures(groups map[string]tally.Amounts, hoursTitle, costTitle string) []measure {
	hours := b.hours("lost", hoursTitle, "", nil, groups, lostStates...)
	cost := b.cost("failureCost", costTitle, "", nil, groups, lostStates...)
	hours.Query = ""
	cost.Query = ""
	return append(b.ifPriced(cost), hours)
}

func (b builder) failureTotals() []measure {
	var all tally.Amounts
	for _, f := range b.nodeFailures {
		all = append(all, f.losses...)
	}
	return b.lossMeasures(all.Groups(), "Lost to failures", "Cost of failures")
}

func (b builder) failureCosts() *Table {
	groups := map[string]tally.Amounts{}
	downtime := map[string]float64{}
	for _, f := range b.nodeFailures {
		gpus := slices.Concat(f.records, f.losses).List("gpu")
		row := append(f.cells(), f.cluster, f.node, gpus, f.records.List("reason"), f.records.List("source"),
			f.losses.List("team"), f.losses.List("workload"), f.id)
		key := strings.Join(row, tally.KeySeparator)
		groups[key] = f.losses
		downtime[key] = b.downtime[f.id].Sum() / 3600
	}

	measures := b.lossMeasures(groups, "Lost", "Cost")
	if !b.SeesSubset() {
		measures = append(measures, measure{downtimeColumn(), func(key string) float64 { return downtime[key] }})
	}
	for _, state := range lostStates {
		id := state
		if state == ledger.Unknown { // Unknown time belongs to a failure only if the GPU was missing.
			id = "missing"
		}
		m := b.hours(id, titleOf(id), "", nil, groups, state)
		m.Query = ""
		measures = append(measures, m)
	}
	by := strings.Fields("from to status cluster node gpu reasons sources team workload id")
	t := table("failures", "Cost of each failure", by, keys(groups), measures, measures[0])
	t.Note = "GPUs of a node that fail together count once. Blocked GPUs are those of the workload that waited for " +
		"them, and unavailable ones were drained for the repair."
	if b.SeesSubset() {
		t.Note += " For a team, a failure ends with the last hour in which the team lost time to it."
	}
	return t
}
