package gpu

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/promql"

	"github.com/varvedb/varve/gpu/allocation"
	"github.com/varvedb/varve/gpu/failure"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/gpu/source"
)

// maxExamples is the number of nodes or workloads that a problem names.
const maxExamples = 10

func listExamples(all []string) string {
	all = sortedSet(all)
	if len(all) <= maxExamples {
		return strings.Join(all, "; ")
	}
	return fmt.Sprintf("%s; and %d more", strings.Join(all[:maxExamples], "; "), len(all)-maxExamples)
}

func describeNode(n source.NodeKey) string {
	if n.Cluster == "" {
		return cmp.Or(n.Node, "the cluster")
	}
	if n.Node == "" {
		return "cluster " + n.Cluster
	}
	return n.Node + " in " + n.Cluster
}

func describeComparison(c allocation.Comparison) string {
	subject := describeNode(c.NodeKey)
	switch {
	case c.Workload.Name == "":
	case c.Workload.IsJob():
		subject = fmt.Sprintf("job %s on %s", c.Workload.Name, subject)
	default:
		subject = fmt.Sprintf("pod %s/%s on %s", c.Workload.Namespace, c.Workload.Name, subject)
	}
	return fmt.Sprintf("%s has %g instead of %g", subject, c.Ledger, c.Scheduler)
}

// checkLedger names the nodes and workloads for which the ledger and the scheduler count different numbers of GPUs.
// t is the doctor's own run of the GPU model, and recorded holds the latest results of the rulers' model, if the rulers
// run it.
func (d *doctor) checkLedger(t *pipeline, recorded promql.Matrix) {
	// The doctor's run has seen only minutes. The rulers' model also knows the owners of GPUs that have been silent
	// longer. So a difference on a node counts only if the model has recorded it too.
	confirmed := map[allocation.Comparison]bool{}
	var incomplete []string
	for _, s := range recorded {
		node := source.NodeKey{Cluster: s.Metric.Get("cluster"), Node: s.Metric.Get("node")}
		switch s.Metric.Get(model.MetricNameLabel) {
		case allocation.MetricUnaccounted:
			confirmed[allocation.Comparison{Check: s.Metric.Get("check"), NodeKey: node}] = true
		case allocation.MetricNodeAbsent:
			incomplete = append(incomplete, fmt.Sprintf("%s lacks %g", describeNode(node), s.Floats[len(s.Floats)-1].F))
		}
	}

	differences := map[string][]string{}
	for _, c := range t.allocation.Reconcile() {
		// The model records differences only for nodes, so a comparison without a node cannot be confirmed.
		isConfirmed := c.Node == "" || confirmed[allocation.Comparison{Check: c.Check, NodeKey: c.NodeKey}]
		if c.Scheduler != c.Ledger && isConfirmed {
			differences[c.Check] = append(differences[c.Check], describeComparison(c))
		}
	}
	if list := differences[allocation.CheckAllocation]; len(list) > 0 {
		d.report("Unless these workloads have just started or ended, their bills are wrong. Check that their nodes have "+
			"an exporter that names them. If they share GPUs by other means, add a source file with the field holder.",
			"The GPUs that have an owner differ from those that the scheduler has allocated: %s.", listExamples(list))
	}
	if list := differences[allocation.CheckCapacity]; len(list) > 0 {
		d.report("Check that each GPU node has an exporter, that it is scraped, and that it has the scheduler's name for "+
			"the node.", "The GPUs that report differ from the scheduler's capacity: %s.", listExamples(list))
	}
	if len(incomplete) > 0 {
		d.report("Run nvidia-smi or amd-smi there. A GPU may have failed before its first sample.",
			"Some nodes have fewer GPUs than the others of their model: %s.", listExamples(incomplete))
	}
}

// checkUnowned names the nodes that have time without an owner. Unlike checkLedger, it needs no figures of a scheduler.
func (d *doctor) checkUnowned(recorded promql.Matrix) {
	var busy, silent []string
	for _, s := range recorded {
		if s.Metric.Get(model.MetricNameLabel) != ledger.NodeUnownedSeconds {
			continue
		}
		node := describeNode(source.NodeKey{Cluster: s.Metric.Get("cluster"), Node: s.Metric.Get("node")})
		if s.Metric.Get("state") == ledger.Unknown {
			silent = append(silent, node)
		} else {
			busy = append(busy, node)
		}
	}
	const effect = "No team pays for that time, and it can stop varve billing close. "
	if len(busy) > 0 {
		d.report(effect+"Check that the exporter names pods or jobs, and look for processes that bypass the scheduler. "+
			"Under Dynamic Resource Allocation (DRA), set KUBERNETES_ENABLE_DRA=true for dcgm-exporter.",
			"Busy GPUs have no owner on %s.", listExamples(busy))
	}
	if len(silent) > 0 {
		d.report(effect+"Restore the exporter. Under Dynamic Resource Allocation (DRA), nothing else says who holds a GPU.",
			"GPUs are silent, and no scheduler counts them, on %s.", listExamples(silent))
	}
}

// checkOffers names the nodes whose scheduler offers none of their GPUs. No metric tells a device plugin that has died
// from one that DRA has replaced.
func (d *doctor) checkOffers(t *pipeline) {
	var nodes []string
	for _, g := range t.allocation.GPUs {
		isUsable := g.IsWhole() && !g.IsFaulty() && !g.Host.IsOutOfService()
		if isUsable && g.Host.Offered == 0 {
			nodes = append(nodes, describeNode(g.Host.NodeKey))
		}
	}
	if len(nodes) > 0 {
		d.report("Check the device plugin. If the node has moved to Dynamic Resource Allocation (DRA), remove the old "+
			"resource, such as nvidia.com/gpu, from status.capacity and status.allocatable with "+
			"kubectl edit node NAME --subresource=status.",
			"The scheduler offers no GPU of these nodes, so their free GPUs may count as unavailable: %s.", listExamples(nodes))
	}
}

// checkTargets reports a team that may be that of a scrape target, because the target's up is missing.
func (d *doctor) checkTargets(t *pipeline) {
	rows := slices.Concat(slices.Collect(maps.Values(t.step.Workloads))...)
	for _, g := range t.allocation.GPUs {
		for _, h := range g.Holders {
			rows = append(rows, h.Row)
		}
	}
	var instances []string
	for _, r := range rows {
		team := r.First(d.cfg.TeamLabels)
		namesTeam := team != "" && team != r.First(r.Labels.Namespace)
		target := cmp.Or(r.Get(model.InstanceLabel), r.Get(model.JobLabel)) // Relabeling may have dropped the instance.
		if namesTeam && target != "" && len(t.step.Targets(r)) == 0 {
			instances = append(instances, target)
		}
	}
	if len(instances) > 0 {
		d.report("Send the metric up, and keep the label instance on all series. Otherwise, a team that a scrape adds pays "+
			"for all workloads of that target.",
			"These targets name the teams of workloads, but have no up: %s.", listExamples(instances))
	}
}

// listDrainReasons shows which of the operators' free texts the model has recently taken for faults.
func (d *doctor) listDrainReasons(t *pipeline) {
	var reasons []string
	for _, h := range t.allocation.Hosts {
		for _, f := range h.Faults {
			if h.IsClosedFor(f) {
				reasons = append(reasons, strconv.Quote(f.Reason))
			}
		}
	}
	window := model.Duration(d.cfg.Expiry)
	recent := d.instant(`group by (reason) (last_over_time(%s{source="slurm"}[%s]))`, failure.MetricRecords, window)
	for _, s := range recent {
		reasons = append(reasons, strconv.Quote(s.Metric.Get("reason")))
	}
	if len(reasons) > 0 {
		d.report(`If they are faults, nothing is wrong. For planned work, begin the reason with "maint", or add it to `+
			"node_maintenance of the source slurm. To overrule a recorded failure, run varve gpu verdict.",
			"These drain reasons have counted as faults within %s: %s.", window, listExamples(reasons))
	}
}

// checkRuns says how to get what no run of a scheduler has.
func (d *doctor) checkRuns(t *pipeline) {
	type known struct{ exist, wait, user bool }
	var jobs, pods known
	var undatedKind string
	for _, g := range t.allocation.GPUs {
		for _, l := range g.Leases {
			k := &pods
			if l.Key.IsJob() {
				k = &jobs
			}
			isSubmitTime := func(r *source.Row) bool { return r.Field == source.FieldSubmitTime }
			k.exist = true
			k.wait = k.wait || slices.ContainsFunc(t.step.Times[l.Key], isSubmitTime)
			k.user = k.user || slices.Contains(l.Labels, "user")
			undatedKind = max(undatedKind, undatedJobKind(t.step, l.Key))
		}
	}
	report := func(summary, fix string) { d.Runs = append(d.Runs, Problem{Summary: summary, Fix: fix}) }
	if jobs.exist && !jobs.wait {
		report("The waits and ends of Slurm's jobs are unknown.",
			"Run the current deploy/examples/slurm/job-info.sh every minute.")
	}
	if pods.exist && !pods.wait {
		report("The waits of Kubernetes' jobs are unknown.",
			"Send kube_pod_created, kube_pod_start_time and kube_job_created from kube-state-metrics. How they end is in "+
				"kube_pod_status_phase.")
	}
	if pods.wait && undatedKind != "" {
		report(fmt.Sprintf("The waits of %ss omit any time before their pods exist, as in Kueue.", undatedKind),
			"Send kube_job_created from kube-state-metrics, or kube_customresource_job_created for a custom resource. "+
				"See docs/guides/jobs.md.")
	}
	if pods.exist && !pods.user {
		report("The users of Kubernetes' jobs are unknown.",
			"Give pods the label user, and add it to --metric-labels-allowlist of kube-state-metrics. To use another "+
				"label, set --gpu.user-labels.")
	}
}

// undatedJobKind returns the kind of a pod's controller, such as PyTorchJob, if that is a job of unknown age.
func undatedJobKind(step *source.Step, pod source.WorkloadKey) string {
	for _, info := range step.Workloads[pod] {
		kind := info.First(info.Labels.Kind)
		controller := source.WorkloadKey{Namespace: pod.Namespace, Name: step.WorkloadName(info)}
		if strings.HasSuffix(kind, "Job") && len(step.Times[controller]) == 0 {
			return kind
		}
	}
	return ""
}

// checkFaultSources reports a tenant's own source if it finds a fault on a node that the model does not know.
func (d *doctor) checkFaultSources(t *pipeline, rows []*source.Row) {
	for _, r := range rows {
		if !r.Custom || r.Field != source.FieldNodeFault {
			continue
		}
		isCurrent := r.Advance(t.step.Time)
		if isCurrent && !t.allocation.KnowsNodeOf(r) {
			d.reportOnce("If that node has GPUs, give the checker's series the same cluster and node labels as theirs.",
				"The source %s reports a fault that matches no GPU: %s%s.", r.Name, r.Selector[0].Value, r.LabelSet)
		}
	}
}
