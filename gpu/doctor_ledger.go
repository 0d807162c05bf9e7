package gpu

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/promql"
)

// maxExamples is the number of nodes or workloads that a problem names.
const maxExamples = 10

func listExamples(all []string) string {
	slices.Sort(all)
	if len(all) <= maxExamples {
		return strings.Join(all, "; ")
	}
	return fmt.Sprintf("%s; and %d more", strings.Join(all[:maxExamples], "; "), len(all)-maxExamples)
}

func (n nodeKey) describe() string {
	if n.cluster == "" {
		return cmp.Or(n.node, "the cluster")
	}
	if n.node == "" {
		return "cluster " + n.cluster
	}
	return n.node + " in " + n.cluster
}

func (c comparison) describe() string {
	subject := c.nodeKey.describe()
	switch {
	case c.workload.name == "":
	case c.workload.isJob():
		subject = fmt.Sprintf("job %s on %s", c.workload.name, subject)
	default:
		subject = fmt.Sprintf("pod %s/%s on %s", c.workload.namespace, c.workload.name, subject)
	}
	return fmt.Sprintf("%s has %g instead of %g", subject, c.ledger, c.scheduler)
}

// checkLedger names the nodes and workloads for which the ledger and the scheduler count different numbers of GPUs.
// t is the doctor's own run of the GPU model, and recorded holds the latest results of the rulers' model, if that runs.
func (d *doctor) checkLedger(t *tracker, recorded promql.Matrix) {
	// The doctor's tracker has seen only minutes. The model also knows the owners of GPUs that have been silent longer.
	// So a difference on a node counts only if the model has recorded it too.
	confirmed := map[comparison]bool{}
	var incomplete []string
	for _, s := range recorded {
		node := nodeKey{s.Metric.Get("cluster"), s.Metric.Get("node")}
		switch s.Metric.Get(model.MetricNameLabel) {
		case metricUnaccounted:
			confirmed[comparison{check: s.Metric.Get("check"), nodeKey: node}] = true
		case metricNodeAbsent:
			incomplete = append(incomplete, fmt.Sprintf("%s lacks %g", node.describe(), s.Floats[len(s.Floats)-1].F))
		}
	}

	differences := map[string][]string{}
	for _, c := range t.reconcile() {
		// The model records differences only for nodes, so a comparison without a node cannot be confirmed.
		isConfirmed := c.node == "" || confirmed[comparison{check: c.check, nodeKey: c.nodeKey}]
		if c.scheduler != c.ledger && isConfirmed {
			differences[c.check] = append(differences[c.check], c.describe())
		}
	}
	if list := differences[CheckAllocation]; len(list) > 0 {
		d.report("Unless these workloads have just started or ended, their bills are wrong. Check that their nodes have "+
			"an exporter that names them. If they share GPUs by other means, add a source file with the field holder.",
			"The GPUs that have an owner differ from those that the scheduler has allocated: %s.", listExamples(list))
	}
	if list := differences[CheckCapacity]; len(list) > 0 {
		d.report("Check that each GPU node has an exporter, that it is scraped, and that it has the scheduler's name for "+
			"the node.", "The GPUs that report differ from the scheduler's capacity: %s.", listExamples(list))
	}
	if len(incomplete) > 0 {
		d.report("Run nvidia-smi or amd-smi there. A GPU may have failed before its first sample.",
			"Some nodes have fewer GPUs than the others of their model: %s.", listExamples(incomplete))
	}
}

// checkUnowned names the nodes whose GPUs work for nobody, although the tenant has workloads. Unlike checkLedger, it
// needs no figures of a scheduler.
func (d *doctor) checkUnowned(t *tracker) {
	nodes := map[string]bool{}
	for _, g := range t.order {
		// An owner is expected if the model records whether the GPU is allocated, or if any workload is running.
		expectsOwner := d.has[gpuField{g.id, needWorkload}] || len(t.running) > 0
		isBusy := g.reporting(t.time) && !g.isFaulty() && g.reading(fieldUtilization) >= busyThreshold
		// A lease is a workload's hold on the GPU. Closed (cordoned or drained) nodes run stress tests without one.
		if expectsOwner && isBusy && len(g.leases) == 0 && !g.host.closed {
			nodes[g.host.describe()] = true
		}
	}
	if len(nodes) > 0 {
		d.report("No team pays for that time. Check that the exporter still names pods or jobs, and look for processes "+
			"that bypass the scheduler.", "Busy GPUs have no owner on %s.", listExamples(slices.Collect(maps.Keys(nodes))))
	}
}

// checkFaultSources reports a tenant's own checker if it finds a fault on a node that the model does not know.
// A checker is a custom source of node faults, and each row is one series of a source.
func (d *doctor) checkFaultSources(t *tracker, rows []*row) {
	for _, r := range rows {
		if !r.custom || r.field != fieldNodeFault {
			continue
		}
		_, isCurrent := r.advance(t.time, ignorePrevious)
		if isCurrent && t.hostOfFact[t.nodeOfFact(r)] == nil {
			d.reportOnce("If that node has GPUs, give the checker's series the same cluster and node labels as theirs.",
				"The source %s reports a fault that matches no GPU: %s%s.", r.Name, r.Selector[0].Value, r.labelSet)
		}
	}
}
