package capacity

import (
	"cmp"
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/varvedb/varve/gpu"
)

// This file attributes lost GPU time to the failures of nodes.
//
// A loss is one series' sum over one hour. If it has a state label, it counts the GPU-seconds spent in that state.
// Otherwise it is from gpu.LedgerFailures, and counts new faults. groupLosses chains the losses of consecutive hours
// into failures, joinOutages aligns those with the periods in which the node was out of service, and setTimings
// refines their times. For example, an XID at 10:20, the time for which it blocks a job, and a drain until 13:05
// become one failure.

// minSilence is how long GPUs must be missing for that alone to be a failure. It allows for a reboot.
const minSilence = 30 * time.Minute

// readLosses starts to read, for each hour, the number of new faults and the seconds that were lost to faults.
//
// Time in the state unknown counts only for a missing GPU. Two cases are failures of the monitoring, and are excluded:
// the node was up (the ledger then sets the label ownership; see gpu.Unobserved), or the whole cluster was silent for
// at least half of the time that the GPU was missing.
func (r *Request) readLosses(rd *reader) timeline {
	sum := func(metric, by string, matchers ...string) string {
		return r.sumOver(metric, time.Hour, strings.Fields("cluster model "+by), matchers...)
	}
	const ofGPU = "rack node gpu uuid state reason source"
	const missing = `count_over_time(` + faultMetric + `{reason="missing"}[1h])`
	const clusterSilent = "count_over_time(varve:cluster_silent_nodes[1h])"
	losses := timeline{}
	for _, expr := range []string{
		sum(gpu.LedgerFailures, ofGPU+" failed_uuid"),
		sum(gpu.LedgerGPUSeconds, ofGPU+" team workload", inState(gpu.Unhealthy)),
		sum(gpu.LedgerGPUSeconds, ofGPU, inState(gpu.Unknown), `ownership=""`) +
			fmt.Sprintf(" and on (uuid) (%s unless %[1]s <= on (cluster) group_left () 2 * %s)", missing, clusterSilent),
		sum(gpu.LedgerWorkloadSeconds, "failed_node failed_uuid team workload state", inState(gpu.Blocked)),
		sum(gpu.LedgerTeamSeconds, "failed_node failed_uuid state", inState(gpu.Unavailable), `failed_uuid!=""`),
	} {
		rd.startTimeline(losses, expr, r.span().everyHour())
	}
	return losses
}

// readFailureTimes starts to read when failures began, and which have not ended.
// The value of an onset is the Unix time, in seconds, at which a fault or a blockage began.
func (r *Request) readFailureTimes(rd *reader, d *data) {
	d.onsets = timeline{}
	rd.startTimeline(d.onsets, "min by (uuid) (min_over_time("+faultMetric+"[1h]))", r.span().everyHour())
	const blockedSince = `varve:gpu_activity_timestamp_seconds{activity="blocked", failed_uuid!=""}`
	rd.startTimeline(d.onsets, "min by (failed_uuid) (min_over_time("+blockedSince+"[1h]))", r.span().everyHour())
	rd.startInstant(&d.ongoing, fmt.Sprintf("group by (failed_uuid) (%s) or group by (uuid) (%s)",
		r.selector(gpu.LedgerTeamSeconds, `failed_uuid!=""`), faultMetric), r.AsOf)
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

// part returns the ID of the GPU, port or fault that a loss or an onset belongs to.
func (x amount) part() string { return cmp.Or(x.Get("failed_uuid"), x.Get("uuid")) }

// setTimings sets the timing of each failure. The start is exact if a GPU had a fault or was blocked, or the node was
// out of service. The end is exact if it is the end of the outage, and is otherwise rounded up to the hour.
func (b builder) setTimings() {
	type partHour struct {
		part  string
		start int64
	}
	onsets := map[partHour]int64{}
	for _, x := range b.onsets.all() {
		key := partHour{x.part(), x.start}
		onsets[key] = min(int64(x.value), cmp.Or(onsets[key], math.MaxInt64))
	}
	lasts := map[string]bool{} // The parts whose failure has not ended.
	for _, x := range b.ongoing {
		lasts[x.part()] = true
	}

	for _, f := range b.nodeFailures {
		t := timing{span: f.span()}
		// Start at the earliest of the outage and the onsets in the failure's first hour. Without an outage, t.Start is
		// only that hour, so the first onset replaces it even if it is later: 10:00 becomes 10:20.
		isExact := f.outage != nil
		for _, x := range f.losses {
			onset, ok := onsets[partHour{x.part(), f.start.Unix()}]
			if ok && f.beginsWithLoss && (!isExact || onset < t.Start.Unix()) {
				t.Start = time.Unix(onset, 0).In(f.start.Location())
				isExact = true
			}
		}
		if f.outage != nil && t.End.Equal(f.outage.End) {
			t.ongoing = f.outage.ongoing
		} else if t.End.After(b.AsOf.Add(-maxLag)) { // It reaches the present, as far as the ledger has been written.
			t.ongoing = slices.ContainsFunc(f.losses, func(x amount) bool { return lasts[x.part()] })
		}
		f.timing = t
	}
}

// failure is one incident on a node, however many of its GPUs take part, with all that was lost to it.
type failure struct {
	start, end    time.Time // Whole hours.
	cluster, node string
	losses        amounts
	outage        *outage // Nil if the node stayed in service.
	// beginsWithLoss is false if an earlier failure of the node has the first loss of the hour in which this one starts.
	beginsWithLoss bool
	timing         timing // Only a report sets it.
}

// span returns the times of a failure, as far as its outage and the hours of its losses tell.
func (f *failure) span() span {
	if f.outage == nil {
		return span{f.start, f.end}
	}
	s := f.outage.span
	for _, x := range f.losses { // A node can return to service with a GPU that is still down.
		if hour := time.Unix(x.start, 0).In(s.End.Location()); x.Has("state") && !hour.Before(s.End) {
			s.End = hour.Add(time.Hour)
		}
	}
	return s
}

// reports returns the series that give the reasons of a failure.
func (f *failure) reports() amounts {
	if f.outage == nil {
		return f.losses
	}
	return slices.Concat(f.outage.reports, f.losses)
}

// cause returns the reason with which a failure began.
func (f *failure) cause(rangeStart time.Time) string {
	if f.outage != nil {
		return f.outage.cause()
	}
	return f.reasons(rangeStart)
}

// model returns the model of the node's own GPUs. Blocked GPUs may be of another.
func (f *failure) model() string {
	own := f.reports().where("state", "", gpu.Unhealthy, gpu.Unknown, gpu.Unavailable)
	if len(own) == 0 {
		own = f.losses
	}
	return slices.Min(keys(own.groups("model")))
}

// hours returns the GPU-hours that were lost in some states.
func (f *failure) hours(states ...string) float64 {
	return f.losses.where("state", states...).sum() / 3600
}

// reasons says why the GPUs failed.
func (f *failure) reasons(rangeStart time.Time) string {
	// If no series gives a reason, either the fault began before the report's range, or the GPUs have only gone silent.
	if f.start.Equal(rangeStart) || f.hours(gpu.Unhealthy) > 0 {
		return cmp.Or(f.reports().list("reason"), "began earlier")
	}
	return cmp.Or(f.reports().list("reason"), gpu.ReasonSilent)
}

// resumesWith reports whether a later loss of one of its GPUs still belongs to the failure. A faulty GPU loses no time
// while a job works on it, and a new fault would have been counted as a failure.
func (f *failure) resumesWith(x amount) bool {
	return x.Get("state") == gpu.Unhealthy && f.losses.list("reason") != ""
}

// lostStates are those of the seconds in a failure, in the order in which groupLosses assigns them.
var lostStates = []string{gpu.Unhealthy, gpu.Unknown, gpu.Blocked, gpu.Unavailable}

// failuresOf returns the failures in the order of time, given the result of readLosses, which begins at from.
func failuresOf(losses timeline, outages []*outage, from time.Time) []*failure {
	failures := joinOutages(groupLosses(losses, from), outages)
	return slices.DeleteFunc(failures, func(f *failure) bool { return !f.counts() })
}

// counts reports whether a failure is more than a short silence.
func (f *failure) counts() bool {
	if f.outage != nil && f.outage.cause() != gpu.ReasonSilent {
		return true
	}
	// Blocked time has no failed_uuid as long as the suspected GPU may only have missed some scrapes.
	isCertain := func(x amount) bool { return !x.Has("state") || x.Get("state") == gpu.Unhealthy || x.Has("failed_uuid") }
	silent := f.losses.where("state", gpu.Unknown)
	perGPU := silent.sum() / float64(max(1, len(silent.groups("uuid"))))
	return perGPU >= minSilence.Seconds() || slices.ContainsFunc(f.losses, isCertain)
}

// groupLosses makes failures of whole hours. A failure lasts while each hour adds to it, or resumes it. GPUs of a node
// that fail in the same hour or the next have failed together.
func groupLosses(losses timeline, from time.Time) (failures []*failure) {
	byGPU := map[string]*failure{}
	byNode := map[[2]string]*failure{}
	for _, start := range slices.Sorted(maps.Keys(losses)) {
		hour := time.Unix(start, 0).In(from.Location())
		// Failures have no state and so come first. The time of faulty GPUs follows, because it can resume a failure.
		slices.SortFunc(losses[start], func(a, b amount) int {
			return slices.Index(lostStates, a.Get("state")) - slices.Index(lostStates, b.Get("state"))
		})
		for _, x := range losses[start] {
			// If no GPU is named, the node stands for it. Its name is unique only within its cluster.
			failedNode := x.Get("cluster") + keySeparator + x.Get("failed_node")
			id := cmp.Or(x.Get("failed_uuid"), x.Get("uuid"), failedNode)
			node := [2]string{x.Get("cluster"), cmp.Or(x.Get("failed_node"), x.Get("node"))}
			isNewFault := !x.Has("state")

			// Prefer the running failure of the GPU, then that of its node, and otherwise begin a new one.
			f := byGPU[id]
			if f != nil && f.end.Before(hour) && f.resumesWith(x) {
				f.end = hour
			}
			if !f.reaches(hour) || isNewFault {
				f = byNode[node]
			}
			if !f.reaches(hour) || (isNewFault && hour.Sub(f.start) > time.Hour) {
				f = &failure{start: hour, cluster: node[0], node: node[1], beginsWithLoss: true}
				byNode[node] = f
				failures = append(failures, f)
			}
			byGPU[id] = f
			f.end = hour.Add(time.Hour)
			f.losses = append(f.losses, x)
		}
	}
	return failures
}

// reaches reports whether f, which may be nil, lasts at least until t.
func (f *failure) reaches(t time.Time) bool { return f != nil && !f.end.Before(t) }

// lossMeasures returns the measures of all that was lost, given its groups. They have no query, because only
// failuresOf tells which time belongs to a failure.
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
		reasons := f.reasons(b.Start)
		if b.seesSubset() { // The failures themselves belong to no team, so they may be hidden.
			reasons = f.losses.list("reason")
		}
		row := append(f.timing.cells(), f.cluster, f.node, f.losses.where("state", "", gpu.Unhealthy).list("gpu"),
			reasons, f.reports().list("source"), f.losses.list("team"), f.losses.list("workload"))
		key := strings.Join(row, keySeparator)
		groups[key] = f.losses
		downtime[key] = f.downtime(b.span())
	}

	measures := b.lossMeasures(groups, "Lost", "Cost")
	if !b.seesSubset() {
		measures = append(measures, measure{downtimeColumn(), func(key string) float64 { return downtime[key] }})
	}
	for _, state := range lostStates {
		id := state
		if state == gpu.Unknown { // Unknown time belongs to a failure only if the GPU was missing.
			id = "missing"
		}
		m := b.hours(id, titleOf(id), "", nil, groups, state)
		m.Query = ""
		measures = append(measures, m)
	}
	by := strings.Fields("from to status cluster node gpu reasons sources team workload")
	t := table("failures", "Cost of each failure", by, keys(groups), measures, measures[0])
	t.Note = "GPUs of a node that fail together count once. Blocked GPUs are those of the workload that waited for " +
		"them, and unavailable ones were drained for the repair. If the node stayed in service, the end is rounded up " +
		"to the hour."
	return t
}
