package allocation

import (
	"cmp"
	"math"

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

// recordSchedulerTotals adds up the first metric of each field that a cluster has.
func (t *Tracker) recordSchedulerTotals(out *output.Writer) {
	type total struct {
		cluster, scheduler string
		field              source.Field
	}
	type part struct {
		total
		name, queue string
	}
	firstRead := map[total]*source.Read{}
	parts := map[part]float64{}
	for _, r := range t.step.Totals {
		key := total{t.clusterOf(r), cmp.Or(r.Scheduler, r.Kind), r.Field}
		if first := firstRead[key]; (first == nil || first == r.Read) && t.countsTowardTotal(r) {
			firstRead[key] = r.Read
			p := part{total: key, name: r.Part()}
			if r.Field == source.FieldQuota || r.Field == source.FieldQuotaSlices {
				p.queue = r.First(r.Labels.Queue)
			}
			parts[p] = max(parts[p], r.Value)
		}
	}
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
		waits = waits || (phase.Get("node") == r.Get("node") && phase.Get("exported_node") == r.Get("exported_node"))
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
