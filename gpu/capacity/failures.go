package capacity

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/varvedb/varve/gpu"
)

// minSilence is how long GPUs must be missing for that alone to be a failure. It allows for a reboot.
const minSilence = 30 * time.Minute

// readLosses starts to read, for each hour, the failures of GPUs, which have no state, and the seconds that were lost
// to them. Unknown time counts only for a missing GPU. It does not if its node was up, or its whole cluster was silent
// for half of that time, because those are failures of the monitoring.
func (r *Request) readLosses(rd *reader) timeline {
	sum := func(metric, by string, matchers ...string) string {
		return r.sumOver(metric, time.Hour, strings.Fields("cluster model "+by), matchers...)
	}
	const ofGPU = "rack node gpu uuid state reason"
	const missing = `count_over_time(` + faultMetric + `{reason="missing"}[1h])`
	const clusterSilent = "count_over_time(varve:cluster_silent_nodes[1h])"
	losses := timeline{}
	for _, expr := range []string{
		sum(gpu.LedgerFailures, ofGPU),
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
func (r *Request) readFailureTimes(rd *reader, d *data) {
	d.onsets = timeline{}
	rd.startTimeline(d.onsets, "min by (uuid) (min_over_time("+faultMetric+"[1h]))", r.span().everyHour())
	const blockedSince = `varve:gpu_activity_timestamp_seconds{activity="blocked", failed_uuid!=""}`
	rd.startTimeline(d.onsets, "min by (failed_uuid) (min_over_time("+blockedSince+"[1h]))", r.span().everyHour())
	rd.startInstant(&d.ongoing, fmt.Sprintf("group by (failed_uuid) (%s) or group by (uuid) (%s)",
		r.selector(gpu.LedgerTeamSeconds, `failed_uuid!=""`), faultMetric), r.AsOf)
}

// times returns the start of an outage, which is exact if a GPU had a fault or was blocked, and its status.
func (b builder) times(o *outage) (start time.Time, status string) {
	idOf := func(x amount) string { return cmp.Or(x.Get("failed_uuid"), x.Get("uuid")) }
	ids := map[string]bool{}
	for _, x := range o.losses {
		ids[idOf(x)] = true
	}
	isOwn := func(x amount) bool { return ids[idOf(x)] }
	for _, x := range b.onsets[o.start.Unix()] {
		if t := time.Unix(int64(x.value), 0); isOwn(x) && (start.IsZero() || t.Before(start)) {
			start = t.In(o.start.Location())
		}
	}
	if o.end.After(b.AsOf.Add(-maxLag)) && slices.ContainsFunc(b.ongoing, isOwn) {
		status = "ongoing"
	}
	return cmp.Or(start, o.start), status
}

// outage is one failure of a node, however many of its GPUs take part, with all that was lost to it.
type outage struct {
	start, end    time.Time // Whole hours.
	cluster, node string
	losses        amounts
}

// hours returns the GPU-hours that were lost in some states.
func (o *outage) hours(states ...string) float64 {
	return o.losses.where("state", states...).sum() / 3600
}

// reasons says why the GPUs failed.
func (o *outage) reasons(rangeStart time.Time) string {
	if o.start.Equal(rangeStart) || o.hours(gpu.Unhealthy) > 0 {
		return cmp.Or(o.losses.list("reason"), "began earlier")
	}
	return cmp.Or(o.losses.list("reason"), "node not reporting")
}

// resumesWith reports whether a later loss of one of its GPUs still belongs to the outage. A faulty GPU loses no time
// while a job works on it, and a new fault would have been counted as a failure.
func (o *outage) resumesWith(x amount) bool {
	return x.Get("state") == gpu.Unhealthy && o.losses.list("reason") != ""
}

// lostStates are those of the seconds in an outage, in the order in which outagesOf assigns them.
var lostStates = []string{gpu.Unhealthy, gpu.Unknown, gpu.Blocked, gpu.Unavailable}

// outagesOf groups the result of readLosses, which begins at from, in the order of time. An outage lasts while each
// hour adds to it, or resumes it. GPUs of a node that fail in the same hour or the next have failed together.
func outagesOf(losses timeline, from time.Time) (outages []*outage) {
	byGPU, byNode := map[string]*outage{}, map[[2]string]*outage{}
	for _, start := range slices.Sorted(maps.Keys(losses)) {
		hour := time.Unix(start, 0).In(from.Location())
		// Failures have no state and so come first. The time of faulty GPUs follows, because it can resume an outage.
		slices.SortFunc(losses[start], func(a, b amount) int {
			return slices.Index(lostStates, a.Get("state")) - slices.Index(lostStates, b.Get("state"))
		})
		for _, x := range losses[start] {
			id := cmp.Or(x.Get("failed_uuid"), x.Get("uuid"), x.Get("failed_node"))
			node := [2]string{x.Get("cluster"), cmp.Or(x.Get("failed_node"), x.Get("node"))}
			o, failed := byGPU[id], !x.Has("state")
			if o != nil && o.end.Before(hour) && o.resumesWith(x) {
				o.end = hour
			}
			if o == nil || o.end.Before(hour) || failed {
				o = byNode[node]
			}
			if o == nil || o.end.Before(hour) || (failed && hour.Sub(o.start) > time.Hour) {
				o = &outage{start: hour, cluster: node[0], node: node[1]}
				byNode[node] = o
				outages = append(outages, o)
			}
			byGPU[id] = o
			o.end = hour.Add(time.Hour)
			o.losses = append(o.losses, x)
		}
	}
	// Blocked time names no GPU while that may only have missed scrapes.
	isCertain := func(x amount) bool { return !x.Has("state") || x.Get("state") == gpu.Unhealthy || x.Has("failed_uuid") }
	return slices.DeleteFunc(outages, func(o *outage) bool {
		silent := o.losses.where("state", gpu.Unknown)
		perGPU := silent.sum() / float64(max(1, len(silent.groups("uuid"))))
		return perGPU < minSilence.Seconds() && !slices.ContainsFunc(o.losses, isCertain)
	})
}

// lossMeasures returns the measures of all that was lost, given its groups. They have no query, because only
// outagesOf tells which time belongs to a failure.
func (b builder) lossMeasures(groups map[string]amounts, hoursTitle, costTitle string) []measure {
	hours := b.hours("lost", hoursTitle, "", nil, groups, lostStates...)
	cost := b.cost("failureCost", costTitle, "", nil, groups, lostStates...)
	hours.Query, cost.Query = "", ""
	return append(b.ifPriced(cost), hours)
}

func (b builder) failureTotals() []measure {
	var all amounts
	for _, o := range b.outages {
		all = append(all, o.losses...)
	}
	return b.lossMeasures(all.groups(), "Lost to failures", "Cost of failures")
}

func (b builder) failureCosts() *Table {
	groups := map[string]amounts{}
	for _, o := range b.outages {
		reasons := o.reasons(b.Start)
		if b.partial() { // The failures themselves belong to no team, so they may be hidden.
			reasons = o.losses.list("reason")
		}
		start, status := b.times(o)
		end := ""
		if status == "" {
			end = o.end.Format(time.RFC3339)
		}
		groups[strings.Join([]string{
			start.Format(time.RFC3339), end, status, o.cluster, o.node,
			o.losses.where("state", "", gpu.Unhealthy).list("gpu"), reasons, o.losses.list("team"), o.losses.list("workload"),
		}, keySeparator)] = o.losses
	}
	measures := b.lossMeasures(groups, "Lost", "Cost")
	for i, id := range []string{gpu.Unhealthy, "missing", gpu.Blocked, gpu.Unavailable} {
		m := b.hours(id, titleOf(id), "", nil, groups, lostStates[i])
		m.Query = ""
		measures = append(measures, m)
	}
	by := strings.Fields("from to status cluster node gpu reasons team workload")
	t := table("failures", "Cost of each failure", by, keys(groups), measures, measures[0])
	t.Note = "GPUs of a node that fail together count once. Blocked GPUs are those of the workload that waited for " +
		"them, and unavailable ones were drained for the repair. Ends are rounded up to the hour."
	return t
}
