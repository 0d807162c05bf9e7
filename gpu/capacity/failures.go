package capacity

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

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
	records amounts  // One for each reason, with the Unix time of its end.
	losses  timeline // GPU-seconds by hour. They include all unhealthy time, for the table of GPUs.
	open    amounts  // The failures that have not ended at Request.AsOf.
	// withoutID is not empty if the range has failures from a build that wrote no records.
	withoutID amounts
}

// readFailures starts to fill d.
func (r *Request) readFailures(rd *reader, d *failureData) {
	const hasID = `failure!=""`
	by := strings.Fields("failure cluster node model since cause reason source gpu")
	rd.startInstant(&d.records, r.peak(failure.MetricRecords, by), r.End)
	rd.startInstant(&d.open, fmt.Sprintf("group by (failure) (%s or %s)",
		r.selector(failure.MetricRecords), r.selector(ledger.TeamSeconds, hasID)), r.AsOf)

	// Each state comes from the smallest metric that has the labels for it.
	d.losses = timeline{}
	readLosses := func(metric, by string, matchers ...string) {
		expr := r.sumOver(metric, time.Hour, strings.Fields("failure cluster model state team "+by), matchers...)
		rd.startTimeline(d.losses, expr, r.span().everyHour())
	}
	readLosses(ledger.GPUSeconds, "node gpu uuid workload", inState(ledger.Unhealthy))
	readLosses(ledger.GPUSeconds, "node workload", inState(ledger.Unknown), hasID)
	readLosses(ledger.WorkloadSeconds, "failed_node workload", inState(ledger.Blocked), hasID)
	readLosses(ledger.TeamSeconds, "failed_node", inState(ledger.Unavailable), hasID)

	rd.startInstant(&d.withoutID, r.total(failure.MetricFailedParts, nil, `failure=""`), r.End)
	rd.startInstant(&d.withoutID, r.total(ledger.TeamSeconds, nil, `failed_uuid!=""`), r.End)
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
	span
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
func (r *Request) timingOf(series amounts) (timing, bool) {
	since, err := strconv.ParseInt(series[0].Get("since"), 10, 64)
	s := span{r.localTime(since), r.localTime(int64(series.peak()))}
	return timing{span: s, ongoing: s.End.After(r.End)}, err == nil && s.length() > 0
}

func (r *Request) localTime(unix int64) time.Time { return time.Unix(unix, 0).In(r.Start.Location()) }

// listedFailure is a failure, with what was lost to it in the range.
type listedFailure struct {
	timing
	id, cluster, node string
	records           amounts // Empty in a team's view.
	losses            amounts
}

// listFailures returns the failures in the order of their starts.
func (r *Request) listFailures(d failureData) (failures []listedFailure) {
	records := d.records.groups("failure")
	losses := d.losses.all().groups("failure")
	open := d.open.groups("failure")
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
func (r *Request) timingOfLosses(id string, losses amounts) (timing, bool) {
	const layout = "20060102-150405"
	start, err := time.Parse(layout, id[:min(len(id), len(layout))])
	isOnlySilence := len(losses.where("state", ledger.Unknown).where("team", "")) == len(losses)
	last := slices.MaxFunc(losses, func(x, y amount) int { return cmp.Compare(x.start, y.start) })
	s := span{r.localTime(start.Unix()), r.localTime(last.start).Add(time.Hour)}
	return timing{span: s}, err == nil && !isOnlySilence
}

// model returns the model of the node's own GPUs or, for a workload's failure, that of the blocked ones.
func (f listedFailure) model() string {
	first, _, _ := strings.Cut(cmp.Or(f.records.list("model"), f.losses.list("model")), ", ")
	return first
}

// readDowntime sets the downtime of d.nodeFailures.
func (r *Request) readDowntime(ctx context.Context, query rules.QueryFunc, d *data) error {
	whole := r.span()
	for _, f := range d.nodeFailures {
		// A failure's first step books the interval before it.
		if start := hourStart(f.Start.Add(-time.Second)); !f.ongoing && start.Before(whole.Start) {
			whole.Start = start
		}
	}
	var inRange, total amounts
	by := []string{"failure"}
	rd := newReader(ctx, query)
	rd.warnings = d.warnings
	rd.startInstant(&inRange, r.total(failure.MetricDowntime, by), r.End)
	rd.startInstant(&total, r.sumOver(failure.MetricDowntime, whole.length(), by), r.End)
	warnings, err := rd.wait()
	d.warnings = warnings
	d.downtime = inRange.groups(by...)
	d.wholeDowntime = total.groups(by...)
	return err
}

// lossMeasures returns the measures of all that was lost, given its groups. They have no query, because not every ID
// in the ledger is that of a failure; see timingOfLosses.
func (b builder) lossMeasures(groups map[string]amounts, hoursTitle, costTitle string) []measure {
	hours := b.hours("lost", hoursTitle, "", nil, groups, lostStates...)
	cost := b.cost("failureCost", costTitle, "", nil, groups, lostStates...)
	hours.Query = ""
	cost.Query = ""
	return append(b.ifPriced(cost), hours)
}

func (b builder) failureTotals() []measure {
	var all amounts
	for _, f := range b.nodeFailures {
		all = append(all, f.losses...)
	}
	return b.lossMeasures(all.groups(), "Lost to failures", "Cost of failures")
}

func (b builder) failureCosts() *Table {
	groups := map[string]amounts{}
	downtime := map[string]float64{}
	for _, f := range b.nodeFailures {
		gpus := slices.Concat(f.records, f.losses).list("gpu")
		row := append(f.cells(), f.cluster, f.node, gpus, f.records.list("reason"), f.records.list("source"),
			f.losses.list("team"), f.losses.list("workload"), f.id)
		key := strings.Join(row, keySeparator)
		groups[key] = f.losses
		downtime[key] = b.downtime[f.id].sum() / 3600
	}

	measures := b.lossMeasures(groups, "Lost", "Cost")
	if !b.seesSubset() {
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
	if b.seesSubset() {
		t.Note += " For a team, a failure ends with the last hour in which the team lost time to it."
	}
	return t
}
