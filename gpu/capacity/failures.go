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
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

// The GPU model decides what a failure is. The model writes a record of each failure, and puts the failure's ID on the
// time that was lost to it. This file only lists the records, and adds up that time.

const hasID = `failure!=""`

// lostStates are those in which time can be lost to a failure.
var lostStates = []string{ledger.Unhealthy, ledger.Unknown, ledger.Blocked, ledger.Unavailable}

var byHolder = []string{"failure", "cluster", "team", "workload"}

// failureData holds the results of the queries about the failures in a range.
type failureData struct {
	records tally.Amounts  // One for each reason, with the Unix time of its end.
	losses  tally.Timeline // GPU-seconds by hour. They include all unhealthy time, for the table of GPUs.
	holders tally.Amounts  // The workloads that held the nodes of the failures that opened in the range.
}

// readFailures starts to fill d.
func (r *Request) readFailures(rd *tally.Reader, d *failureData) {
	by := strings.Fields("failure cluster node model since cause reason source gpu")
	rd.StartInstant(&d.records, r.Peak(failure.MetricRecords, by), r.End)
	rd.StartInstant(&d.holders, r.Total(failure.MetricWorkloads, byHolder), r.End)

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

	rd.Go(func() error { return r.checkFailureIDs(rd) })
}

// checkFailureIDs fails if the range has a failure without an ID, which would otherwise seem not to have happened.
func (r *Request) checkFailureIDs(rd *tally.Reader) error {
	var found tally.Amounts
	expr := r.Total(failure.MetricFailedParts, nil, `failure=""`) + " or " +
		r.Total(ledger.TeamSeconds, nil, `failed_uuid!=""`)
	if err := rd.Instant(&found, expr, r.End); err != nil || len(found) == 0 {
		return err
	}
	return series.Errorf(series.Invalid, "the ledger has failures in an unsupported format; choose a later range, or "+
		"recompute this one. That bills those whole days by today's rules, and needs their raw samples and a server with "+
		"--web.enable-admin-api. Run on one line: %s",
		cliutil.ModelBackfill(r.Tenant, r.Start.Format(time.RFC3339), r.End.Format(time.RFC3339)))
}

// minNotedExporterOnly is the share of a cluster's GPU time without a scheduler from which a report calls the cluster's
// failures unreliable.
const minNotedExporterOnly = 0.01

// describeUnreliable returns a note for each visible cluster in which no scheduler has reported the state of the nodes.
func describeUnreliable(
	ctx context.Context, query rules.QueryFunc, s tally.Scope, isVisible func(cluster string) bool,
) (notes []string, _ error) {
	// The shares belong to no team, but a team's failures are as unreliable as those of its cluster.
	s.Team = ""
	s.Restrict(tenant.Restriction{})
	rd := tally.NewReader(tenant.Unrestrict(ctx), query)
	var shares tally.Amounts
	by := []string{"cluster"}
	rd.StartInstant(&shares, s.Total(ledger.ExporterOnlySeconds, by)+" / "+s.Total(ledger.TeamSeconds, by), s.End)
	if _, err := rd.Wait(); err != nil { // Ignore the warnings: the queries of the failures have had the same ones.
		return nil, err
	}
	for _, share := range shares {
		cluster := share.Get("cluster")
		if share.Value < minNotedExporterOnly || !isVisible(cluster) {
			continue
		}
		subject := "The list of failures"
		if cluster != "" {
			subject += fmt.Sprintf(" in cluster %q", cluster)
		}
		part := fmt.Sprintf("%.0f%%", 100*share.Value)
		if s.Restriction != "" { // The share is that of all GPUs in the cluster.
			part = "some"
		}
		notes = append(notes, fmt.Sprintf("%s is unreliable, because no scheduler reported the state of the nodes for "+
			"%s of the GPU time. It lacks the crashes that stopped no job on another node. "+
			"Send the metrics of Kubernetes or Slurm that varve gpu metrics lists.", subject, part))
	}
	slices.Sort(notes)
	return notes, nil
}

// timing says when a failure or an outage began and ended. Both may be outside the range.
type timing struct {
	tally.Span
	ongoing bool // At present.
}

// cells returns the values of the columns from, to and status.
func (t timing) cells() []string {
	if t.ongoing {
		return []string{t.Start.Format(time.RFC3339), "", "ongoing"}
	}
	return []string{t.Start.Format(time.RFC3339), t.End.Format(time.RFC3339), ""}
}

// timingOf reads the series of one failure or outage. They have its start in the label "since", and its end as their
// peak value, both in Unix seconds. It returns false for series of another form, because an import can hold anything.
func (r *Request) timingOf(series tally.Amounts) (timing, bool) {
	since, err := strconv.ParseInt(series[0].Get("since"), 10, 64)
	s := tally.Span{Start: r.localTime(since), End: r.localTime(int64(series.Peak()))}
	return timing{Span: s, ongoing: s.End.After(r.Now)}, err == nil && s.Length() > 0
}

func (r *Request) localTime(unix int64) time.Time { return time.Unix(unix, 0).In(r.Start.Location()) }

// listedFailure is a failure, with what was lost to it in the range.
type listedFailure struct {
	timing
	id, cluster, node string
	records           tally.Amounts // Empty in a team's view.
	losses, holders   tally.Amounts
	incident          string // See setIncidents.
}

// listFailures returns the failures in the order of their starts.
func (r *Request) listFailures(d failureData) (failures []listedFailure) {
	records := d.records.Groups("failure")
	losses := d.losses.All().Groups("failure")
	holders := d.holders.Groups("failure")
	ids := slices.Concat(keys(records), keys(losses), keys(holders))
	slices.Sort(ids) // An ID begins with the start.
	for _, id := range slices.Compact(ids) {
		f := listedFailure{id: id, records: records[id], losses: losses[id], holders: holders[id]}
		var ok bool
		if len(f.records) > 0 {
			f.timing, ok = r.timingOf(f.records)
		} else {
			f.timing, ok = r.timingOfLosses(f)
		}
		if !ok {
			continue
		}
		first := slices.Concat(f.records, f.losses, f.holders)[0]
		f.cluster = first.Get("cluster")
		f.node = cmp.Or(first.Get("failed_node"), first.Get("node"))
		failures = append(failures, f)
	}
	setIncidents(failures)
	return failures
}

// timingOfLosses serves a team, which sees no records. For a team, a failure ends with the last hour in which the team
// lost time. The result is false if nothing proves a failure: a silent node's time has an ID before the silence counts.
func (r *Request) timingOfLosses(f listedFailure) (timing, bool) {
	start, err := failure.StartOf(f.id)
	if err != nil {
		return timing{}, false
	}
	end := start.Unix()
	for _, hour := range f.losses {
		end = max(end, hour.Start+3600)
	}
	s := tally.Span{Start: r.localTime(start.Unix()), End: r.localTime(end)}
	isOnlySilence := len(f.losses.Where("state", ledger.Unknown).Where("team", "")) == len(f.losses)
	return timing{Span: s}, len(f.holders) > 0 || !isOnlySilence
}

// workloads returns the amounts whose labels name the workloads that the failure has hit.
func (f listedFailure) workloads() tally.Amounts { return slices.Concat(f.losses, f.holders) }

// isOfWorkload reports whether an operator has declared the failure for a workload, so that no node has failed.
func (f listedFailure) isOfWorkload() bool {
	return f.node == "" && f.records.List("source") == failure.OperatorSource
}

// model returns the model of the node's own GPUs or, for a workload's failure, the model of the blocked GPUs.
func (f listedFailure) model() string {
	first, _, _ := strings.Cut(cmp.Or(f.records.List("model"), f.losses.List("model")), ", ")
	return first
}

// completeFailures sets d.nodeFailures and their downtime. Failures and outages can begin before the range and end
// after it, so these queries depend on the results of readFailures and readOutages.
func (r *Request) completeFailures(ctx context.Context, query rules.QueryFunc, d *data) (err error) {
	var open tally.Amounts
	rd := tally.NewReader(ctx, query, d.warnings...)
	rd.Go(func() error { return r.followToEnd(rd, d.records, failure.MetricRecords, "failure") })
	rd.Go(func() error { return r.followToEnd(rd, d.outageEnds, failure.MetricOutages, byOutage...) })
	rd.StartInstant(&open, fmt.Sprintf("group by (failure) (%s or %s)",
		r.Selector(failure.MetricRecords), r.Selector(ledger.TeamSeconds, hasID)), r.Now)
	if d.warnings, err = rd.Wait(); err != nil {
		return err
	}

	d.nodeFailures = r.listFailures(d.failureData)
	whole := r.spanOfFailures(d.nodeFailures)
	var inRange, total, holders tally.Amounts
	by := []string{"failure"}
	rd = tally.NewReader(ctx, query, d.warnings...)
	rd.StartInstant(&inRange, r.Total(failure.MetricDowntime, by), r.End)
	rd.StartInstant(&total, r.SumOver(failure.MetricDowntime, whole.Length(), by), whole.End)
	rd.StartInstant(&holders, r.SumOver(failure.MetricWorkloads, r.End.Sub(whole.Start), byHolder), r.End)
	if d.warnings, err = rd.Wait(); err != nil {
		return err
	}

	d.downtime = inRange.Groups(by...)
	d.wholeDowntime = total.Groups(by...)
	openByID := open.Groups(by...)
	holdersByID := holders.Groups(by...)
	for i, f := range d.nodeFailures {
		d.nodeFailures[i].ongoing = f.ongoing || len(openByID[f.id]) > 0
		d.nodeFailures[i].holders = holdersByID[f.id]
	}
	return nil
}

// spanOfFailures widens the range to the whole of some failures.
func (r *Request) spanOfFailures(failures []listedFailure) tally.Span {
	whole := r.Span()
	for _, f := range failures {
		// A failure's first step books the interval before it.
		whole = whole.Union(tally.Span{Start: f.Start.Add(-time.Second), End: f.End}.WholeHours())
	}
	return whole
}

// followToEnd updates the ends of the failures or outages that outlast the range. ends holds the peaks of their metric
// in the range, and the labels in by identify each failure or outage. Every pass reads twice as far as the last, so
// that the report on a month five years ago does not read five years.
func (r *Request) followToEnd(rd *tally.Reader, ends tally.Amounts, metric string, by ...string) error {
	next := r.Scope
	for length := 24 * time.Hour; next.End.Before(r.Now); length *= 2 {
		if isAnyOpen := ends.Peak() >= float64(next.End.Unix()); !isAnyOpen {
			return nil
		}
		next.Start = next.End
		next.End = next.Start.Add(min(length, tally.HourEnd(r.Now).Sub(next.Start)))
		var later tally.Amounts
		if err := rd.Instant(&later, next.Peak(metric, by), next.End); err != nil {
			return err
		}
		laterByKey := later.Groups(by...)
		for i, x := range ends {
			if found := laterByKey[x.Key(by...)]; found != nil {
				ends[i].Value = found.Peak()
			}
		}
	}
	return nil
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
	var rows, named []string
	for _, incident := range b.rankedIncidents() {
		for i, f := range incident {
			part := ""
			if len(incident) > 1 {
				part = fmt.Sprintf("%d of %d", i+1, len(incident))
			}
			gpus := slices.Concat(f.records, f.losses).List("gpu")
			jobs := f.workloads()
			row := append(f.cells(), part, f.cluster, f.node, gpus, f.records.List("reason"), f.records.List("source"),
				jobs.List("team"), jobs.List("workload"), f.id, f.incident)
			key := strings.Join(row, tally.KeySeparator)
			rows = append(rows, key)
			named = append(named, b.otherJobNames.list(jobs))
			groups[key] = f.losses
			downtime[key] = b.downtime[f.id].Sum() / 3600
		}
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
	by := strings.Fields("from to status part cluster node gpu reasons sources team workload id incident")
	t := tableInOrder("failures", "Cost of each failure", by, rows, measures)
	t.Columns = append(t.Columns, Column{ID: "jobs", Title: "Jobs"})
	for k, row := range t.Rows {
		t.Rows[k] = append(row, named[k])
	}
	t.Warnings = b.unreliable
	t.Note = "GPUs of a node that fail together count once. Failures with one cause that begin within two minutes are " +
		"parts of one incident. Blocked GPUs are those of the workload that waited, and unavailable ones were drained " +
		"for the repair."
	lacksNode := func(f listedFailure) bool { return f.node == "" && len(f.records) > 0 }
	if slices.ContainsFunc(b.nodeFailures, lacksNode) {
		t.Note += " A failure without a node has stopped a job, but no single node is known to be at fault."
	}
	if b.SeesSubset() {
		t.Note += " For a team, a failure ends with the last hour of this time range in which the team lost time to it."
	}
	return t
}
