package allocation

import (
	"cmp"
	"maps"
	"math"
	"slices"

	"github.com/varvedb/varve/gpu/output"
	"github.com/varvedb/varve/gpu/source"
)

// The schedulers' own totals, under the names that the GPUs have for their clusters. Recording rules publish them, so
// that a tenant can replace those of one scheduler.
const (
	metricSchedulerGPUs = source.ModelPrefix + "model_scheduler_gpus"
	metricQueuedJobs    = source.ModelPrefix + "model_scheduler_queued_jobs"
)

// QuotaGPUs holds the quota of each "queue" of a scheduler. It is a part of the ledger, so that it is kept as long.
const QuotaGPUs = "varve:ledger_quota_gpus"

// statesOfTotals has the label "state" of metricSchedulerGPUs for each field.
var statesOfTotals = map[source.Field]string{
	source.FieldTotalCapacity: "capacity", source.FieldTotalAllocated: "allocated",
	source.FieldTotalClaimed: "allocated", source.FieldTotalQueued: "queued",
}

// total identifies one of a scheduler's totals. The GPUs of a queue and those of waiting pods are two, which add up.
type total struct {
	cluster, scheduler string
	field              source.Field
	isOfWaitingPods    bool
}

// part is a term of a total.
type part struct {
	total
	name, queue string
}

// findParts returns the parts of the first metric that a cluster has for each total.
func (t *Tracker) findParts() map[part]float64 {
	firstRead := map[total]*source.Read{}
	parts := map[part]float64{}
	isGated := map[part]bool{}
	for _, r := range t.step.Totals {
		key := total{cluster: t.clusterOf(r), scheduler: cmp.Or(r.Scheduler, r.Kind), field: r.Field}
		key.isOfWaitingPods = r.Field == source.FieldTotalQueued && r.IsPerPod()
		if first := firstRead[key]; (first != nil && first != r.Read) || !t.countsTowardTotal(r) {
			continue
		}
		firstRead[key] = r.Read
		p := part{total: key, name: r.Part()}
		if r.Field == source.FieldQuota || r.Field == source.FieldQuotaSlices || r.Field == source.FieldTotalQueued {
			p.queue = r.First(r.Labels.Queue)
		}
		parts[p] = max(parts[p], r.Value)
		if !key.isOfWaitingPods {
			continue
		}
		for _, state := range t.step.InCluster(t.step.Pending[r.Claims().Key()], t.step.ClusterOf(r)) {
			if state.Field == source.FieldWorkloadGated {
				isGated[p] = isGated[p] || state.Value > 0
			}
		}
	}
	dropQueuedPods(parts, isGated)
	return parts
}

// dropQueuedPods removes the waiting pods that a queue counts too, which are those that it gates. isGated has the pods
// whose gates a metric describes. If it has none of a cluster, as many pods as the queues hold may be gated.
func dropQueuedPods(parts map[part]float64, isGated map[part]bool) {
	inQueues, showsGates := map[total]float64{}, map[total]bool{}
	for p, v := range parts {
		if p.field == source.FieldTotalQueued && !p.isOfWaitingPods {
			p.isOfWaitingPods = true
			inQueues[p.total] += v
		}
	}
	for p := range isGated {
		showsGates[p.total] = true
	}
	for p, v := range parts {
		queued, hasQueues := inQueues[p.total]
		switch {
		case hasQueues && isGated[p]:
			delete(parts, p)
		case hasQueues && !showsGates[p.total]:
			parts[p], inQueues[p.total] = max(0, v-queued), max(0, queued-v)
		}
	}
}

// dropMultiKueueCopies removes what a manager, such as that of MultiKueue, and its workers repeat. A manager is a
// cluster without GPUs that has a queue of the same name as a cluster with GPUs. Its quota repeats that of its workers.
// A workload leaves its queue for those of all workers at once, so only the longest of those counts.
func (t *Tracker) dropMultiKueueCopies(parts map[part]float64) {
	hasGPUs := map[string]bool{}
	for key := range t.Hosts {
		hasGPUs[key.Cluster] = true
	}
	for p, v := range parts {
		if p.field == source.FieldTotalCapacity && v > 0 {
			hasGPUs[p.cluster] = true
		}
	}
	hasWorker, hasManager := map[string]bool{}, map[string]bool{} // By queue.
	for p := range parts {
		hasWorker[p.queue] = hasWorker[p.queue] || hasGPUs[p.cluster]
		hasManager[p.queue] = hasManager[p.queue] || !hasGPUs[p.cluster]
	}
	longestFirst := func(a, b part) int {
		return cmp.Or(cmp.Compare(parts[b], parts[a]), cmp.Compare(a.cluster, b.cluster))
	}
	managed := slices.DeleteFunc(slices.Collect(maps.Keys(parts)), func(p part) bool {
		return p.queue == "" || !hasWorker[p.queue] || !hasManager[p.queue]
	})
	slices.SortFunc(managed, longestFirst)
	isCounted := map[string]bool{} // By queue and resource.
	for _, p := range managed {
		isQueued := p.field == source.FieldTotalQueued
		switch {
		case isQueued && hasGPUs[p.cluster] && isCounted[p.name]:
			parts[p] = 0
		case isQueued && hasGPUs[p.cluster]:
			isCounted[p.name] = true
		case !isQueued && !hasGPUs[p.cluster]:
			delete(parts, p)
		}
	}
}

// recordSchedulerTotals adds up the parts of each total.
func (t *Tracker) recordSchedulerTotals(out *output.Writer) {
	parts := t.findParts()
	t.dropMultiKueueCopies(parts)
	for p, v := range parts {
		switch p.field {
		case source.FieldQuota:
			out.AddTotal(QuotaGPUs, v, "cluster", p.cluster, "queue", p.queue)
		case source.FieldQuotaSlices:
			if v > 0 { // A team's use includes its slices, but their size is unknown, and so is the quota in GPUs.
				out.AddTotal(QuotaGPUs, math.NaN(), "cluster", p.cluster, "queue", p.queue)
			}
		case source.FieldQueuedJobs:
			out.AddTotal(metricQueuedJobs, v, "cluster", p.cluster, "scheduler", p.scheduler)
		default:
			state := statesOfTotals[p.field]
			out.AddTotal(metricSchedulerGPUs, v, "cluster", p.cluster, "scheduler", p.scheduler, "state", state)
		}
	}
}

// countsTowardTotal reports whether a row is in the state of its field. The request of a pod is the same series whether
// the pod waits for a node, has one, or has ended.
func (t *Tracker) countsTowardTotal(r *source.Row) bool {
	if !r.IsPerPod() {
		return true
	}
	cluster, pod := t.step.ClusterOf(r), r.Claims().Key()
	// A phase has no node of its own. If it has the same node labels as the request, the scrape has added them.
	waits := false
	for _, phase := range t.step.InCluster(t.step.Pending[pod], cluster) {
		hasNoNode := phase.Get("node") == r.Get("node") && phase.Get("exported_node") == r.Get("exported_node")
		waits = waits || (phase.Value > 0 && hasNoNode)
	}
	if r.Field == source.FieldTotalQueued {
		return waits
	}
	return !waits && r.Get("node") != "" && len(t.step.InCluster(t.step.Ended[pod], cluster)) == 0
}

// clusterOf returns the name that the GPUs have for the cluster of a scheduler's row. If they are all in one cluster, a
// row that names none belongs to it.
func (t *Tracker) clusterOf(r *source.Row) string {
	if cluster := t.step.ClusterOf(r); cluster != "" || len(t.clusters) != 1 {
		return cluster
	}
	return t.clusters[0]
}
