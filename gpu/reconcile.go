package gpu

import (
	"cmp"
	"math"
	"slices"
)

// The ledger follows the exporters, which can miss a node or misname a workload in more ways than Varve knows. So each
// step also compares it with the scheduler's own figures. That changes no entry, and only shows where the two differ.
// The comparison uses only what all rulers know, so one of them records it: the ruler with the first lane (share of the
// GPUs). A demand is a scheduler's series that says that a workload needs GPUs, and a lease is the ledger's record that
// a workload holds one. A row or host is lapsed if its scheduler has fallen silent, so that its facts are old.

// LedgerCheckSeconds holds the GPU-seconds of one step that the label "check" compares, once for each "side". An hour
// without the scheduler's side has not been checked.
const LedgerCheckSeconds = "varve:ledger_check_seconds"

// LedgerUnaccountedSeconds holds the GPU-seconds of one step by which single nodes differ, once they have done so for
// 15 minutes. It has no side.
const LedgerUnaccountedSeconds = "varve:ledger_unaccounted_seconds"

// Values of the labels "check" and "side".
const (
	CheckAllocation = "allocation" // The allocated GPUs, and those that have an owner.
	CheckCapacity   = "capacity"   // The scheduler's GPUs, and those that report.

	SideScheduler = "scheduler"
	SideLedger    = "ledger"
)

// comparison holds the GPUs of a workload, a node or a whole cluster, according to both sides.
type comparison struct {
	check string
	nodeKey
	workload          workloadKey
	scheduler, ledger float64
	isInTotal         bool // The comparison of the cluster's total already counts these GPUs.
}

// reconciler makes the comparisons of one step.
type reconciler struct {
	*tracker
	comparisons []comparison

	gpuClusters  []string          // The clusters that have GPUs in the inventory.
	unseen       map[nodeKey]*host // Like hostOfFact, for the nodes that have no GPU in the inventory.
	hasTotal     map[string]bool   // The clusters for which a total covers all batch jobs.
	hasNodeSizes map[string]bool   // The clusters whose scheduler gives the capacity of each node.
}

// reconcile returns the comparisons of the current step. Their order matters: compareCapacity fills hasNodeSizes for
// compareTotals, which fills hasTotal for compareAllocation.
func (t *tracker) reconcile() []comparison {
	c := &reconciler{
		tracker: t, unseen: map[nodeKey]*host{}, hasTotal: map[string]bool{}, hasNodeSizes: map[string]bool{},
	}
	for _, h := range t.hosts {
		if !slices.Contains(c.gpuClusters, h.cluster) {
			c.gpuClusters = append(c.gpuClusters, h.cluster)
		}
		c.compareCapacity(h)
	}
	c.findUnseenHosts()
	for _, h := range c.unseen {
		c.compareCapacity(h)
	}
	c.compareTotals()
	for _, w := range c.allocations() {
		c.compareAllocation(w)
	}
	return c.comparisons
}

// clusterOf returns the name that the GPUs have for the cluster of a scheduler's row. Either side may lack the label.
func (c *reconciler) clusterOf(r *row) string {
	cluster := r.first(c.cfg.ClusterLabels)
	if len(c.gpuClusters) == 1 && (c.gpuClusters[0] == "" || cluster == "") {
		return c.gpuClusters[0]
	}
	return cluster
}

// findUnseenHosts describes the nodes that a scheduler lists, but that have no GPU in the inventory.
func (c *reconciler) findUnseenHosts() {
	for _, facts := range c.nodeFacts {
		for _, r := range facts {
			if key := c.nodeOfFact(r); c.hostOf(key) == nil {
				h := &host{nodeKey: nodeKey{c.clusterOf(r), key.node}}
				// The node has no state from the previous step, hence the empty host.
				c.applyFacts(h, c.inCluster(facts, key.cluster), &host{})
				c.unseen[key] = h
			}
		}
	}
}

// hostOf returns the node that a scheduler names, or nil.
func (c *reconciler) hostOf(key nodeKey) *host { return cmp.Or(c.hostOfFact[key], c.unseen[key]) }

// hasUnseenOutage reports whether a node of unknown size is out of service, such as one that has never been powered up.
func (c *reconciler) hasUnseenOutage(cluster string) bool {
	for _, h := range c.unseen {
		if h.cluster == cluster && h.isOutOfService() {
			return true
		}
	}
	return false
}

// countsWholeGPUs reports whether the scheduler appears to count physical GPUs on a node, not time slices or
// partitions.
func (h *host) countsWholeGPUs() bool {
	return !h.isSliced && !h.isPartitioned()
}

func (h *host) isPartitioned() bool {
	return slices.ContainsFunc(h.devices, func(d *device) bool { return !d.isWhole() })
}

// compareCapacity leaves out the GPUs that the scheduler itself knows to be out of service.
func (c *reconciler) compareCapacity(h *host) {
	if known(h.capacity, 0) <= 0 {
		return
	}
	c.hasNodeSizes[h.cluster] = true
	if h.lapsed || h.isOutOfService() || !h.countsWholeGPUs() {
		return
	}
	reporting := float64(h.reporting)
	// A withdrawn GPU may report or not. With one of eight withdrawn, both seven and eight are as expected.
	expected := min(h.capacity, max(reporting, h.capacity-float64(h.withdrawn)))
	c.comparisons = append(c.comparisons,
		comparison{check: CheckCapacity, nodeKey: h.nodeKey, scheduler: expected, ledger: reporting})
}

// compareTotals covers a batch scheduler that counts GPUs only for its whole cluster.
func (c *reconciler) compareTotals() {
	type total struct {
		field   field
		cluster string
	}
	totals := map[total]float64{}
	for _, r := range c.clusterFacts {
		if !r.lapsed { // Several exporters may report the same total.
			key := total{r.field, c.clusterOf(r)}
			totals[key] = max(totals[key], r.value)
		}
	}
	for key, gpus := range totals {
		held, present, allWhole := c.countGPUs(key.cluster)
		sum := comparison{nodeKey: nodeKey{cluster: key.cluster}, scheduler: gpus}
		switch {
		case !allWhole:
			continue
		case key.field == fieldClusterAllocated:
			c.hasTotal[key.cluster] = true
			sum.check = CheckAllocation
			sum.ledger = held
		// The remaining totals are capacities. Skip one if compareCapacity has already covered the nodes, or if it
		// includes an unknown number of GPUs that are out of service.
		case c.hasNodeSizes[key.cluster] || c.hasUnseenOutage(key.cluster):
			continue
		default:
			sum.check = CheckCapacity
			sum.ledger = min(gpus, present) // Others may belong to no scheduler, such as those of login nodes.
		}
		c.comparisons = append(c.comparisons, sum)
	}
}

// countGPUs returns how many GPUs of a cluster batch jobs hold, and how many report or are known to be out of service.
// A total without a cluster covers all.
func (c *reconciler) countGPUs(cluster string) (held, present float64, allWhole bool) {
	isOfJob := func(l lease) bool { return l.key.isJob() && l.confirmed == c.time }
	for _, d := range c.order {
		if cluster != "" && d.cluster != cluster {
			continue
		}
		if !d.isWhole() {
			return 0, 0, false
		}
		if slices.ContainsFunc(d.leases, isOfJob) {
			held++
		}
		if d.reporting(c.time) || d.host.isOutOfService() {
			present++
		}
	}
	return held, present, true
}

// allocation is what a pod or job has according to both sides.
type allocation struct {
	allocationKey
	demand    *row    // Nil if the scheduler does not say that it needs a GPU.
	host      *host   // The first of its nodes, or nil if they are unknown.
	requested float64 // Zero if the scheduler gives no amount.
	held      float64 // The GPUs of which it holds any part.
}

// allocationKey has the scheduler's name for the cluster, unless the workload has no demand.
type allocationKey struct {
	cluster  string
	workload workloadKey
}

func (a *allocation) addHost(h *host) {
	if h != nil && (a.host == nil || h.node < a.host.node) {
		a.host = h
	}
}

// allocations joins the demands of workloads with their leases. It does so by the workload, because the bill is right
// even if the two sides have different names for its node.
func (c *reconciler) allocations() map[allocationKey]*allocation {
	all := make(map[allocationKey]*allocation, len(c.demands))
	of := func(cluster string, workload workloadKey) *allocation {
		key := allocationKey{cluster, workload}
		if all[key] == nil {
			all[key] = &allocation{allocationKey: key}
		}
		return all[key]
	}

	// The scheduler's side: what each workload has asked for.
	type class struct {
		cluster string
		isJob   bool
	}
	hasDemands := map[class]bool{}
	for workload, rows := range c.demands {
		for i, r := range rows {
			node := c.nodeOfFact(r)
			isQueued := node.node == "" && !workload.isJob()
			isRepeated := slices.ContainsFunc(rows[:i], func(o *row) bool { return r.repeats(o) && c.nodeOfFact(o) == node })
			if isQueued || isRepeated {
				continue
			}
			a := of(node.cluster, workload)
			a.demand = r
			a.addHost(c.hostOf(node))
			if r.field == fieldRequest {
				a.requested += r.value
			}
			hasDemands[class{c.clusterOf(r), workload.isJob()}] = true
		}
	}

	// The ledger's side: the leases that were confirmed at this step.
	for _, d := range c.order {
		for _, l := range d.leases {
			if l.confirmed != c.time {
				continue
			}
			// A current description (renewLeases marks an old one byMemory) shows that the job's scheduler is scraped.
			// It can precede the job's demand, because descriptions are read descriptionDelay ahead of the step.
			isKnownJob := l.key.isJob() && l.described && l.basis == byExporter
			if demands := c.inCluster(c.demands[l.key], d.cluster); len(demands) > 0 {
				of(demands[0].first(c.cfg.ClusterLabels), l.key).held++
			} else if hasDemands[class{d.cluster, l.key.isJob()}] || isKnownJob {
				// Without either, the scheduler may not be scraped at all.
				a := of(d.cluster, l.key)
				a.held++
				a.addHost(d.host)
			}
		}
	}
	return all
}

// compareAllocation compares amounts where the scheduler counts whole GPUs. Any other workload counts as one GPU, of
// which it only has to hold some part.
func (c *reconciler) compareAllocation(a *allocation) {
	h := a.host
	if h == nil {
		if a.demand == nil { // Its only demand is from the time when it was queued.
			return
		}
		h = &host{nodeKey: nodeKey{cluster: c.clusterOf(a.demand)}, lapsed: a.demand.lapsed}
	}
	if h.lapsed || h.down { // Kubernetes goes on listing the pods of a dead node, which rightly pay nothing.
		return
	}

	result := comparison{check: CheckAllocation, nodeKey: h.nodeKey, workload: a.workload, ledger: min(1, a.held)}
	result.isInTotal = a.workload.isJob() && c.hasTotal[h.cluster]
	// A node on which only four of eight GPUs report looks time-sliced, as its capacity is twice its GPUs (isSliced).
	// But one workload would not request all slices of a node, so a request for its full capacity is in whole GPUs.
	hasWholeNode := a.requested == h.capacity && !h.isPartitioned()
	running := c.isRunning(a.cluster, a.workload)
	switch {
	case a.demand == nil && running: // It has its GPUs by other means, such as a DRA claim.
		return
	case a.demand == nil: // The exporter is early or late, or names a workload that has ended.
		if !a.workload.isJob() && h.countsWholeGPUs() {
			result.ledger = a.held
		}
	case !running: // A pod that is starting may or may not have its GPUs yet.
		return
	// jobHosts has the pods that run batch jobs, by their name without its generated suffix (the stem).
	case len(c.jobHosts) > 0 && c.jobHosts[jobHostKey{h.cluster, a.demand.claims().stem()}] != 0: // Its jobs pay.
		return
	case a.requested > 0 && (h.countsWholeGPUs() || hasWholeNode):
		result.scheduler = a.requested
		result.ledger = a.held
	default:
		result.scheduler = 1
	}
	c.comparisons = append(c.comparisons, result)
}

// recordChecks records the sums of the comparisons, and the nodes on which they differ. It names no workload, because
// the two sides briefly disagree on nearly every one that starts or ends.
func (t *tracker) recordChecks(out *output) {
	step := seconds(out.steps.Interval)
	for _, c := range t.reconcile() {
		if c.isInTotal {
			continue
		}
		// A zero on the scheduler's side would mark the hour as checked, even if the scheduler gives no figures at all.
		isUnlisted := c.workload.name != "" && c.scheduler == 0
		if !isUnlisted {
			out.addTotal(LedgerCheckSeconds, c.scheduler*step, "cluster", c.cluster, "check", c.check, "side", SideScheduler)
		}
		out.addTotal(LedgerCheckSeconds, c.ledger*step, "cluster", c.cluster, "check", c.check, "side", SideLedger)
		if c.scheduler != c.ledger && c.node != "" {
			difference := math.Abs(c.scheduler - c.ledger)
			out.addTotal(metricUnaccounted, difference, "cluster", c.cluster, "node", c.node, "check", c.check)
		}
	}
	t.recordIncompleteNodes(out)
}

// minAlikeNodes is how many nodes of one size it takes to doubt a smaller one.
const minAlikeNodes = 3

// recordIncompleteNodes finds the GPUs that neither side has ever seen, by comparing a node with the others of its
// cluster and model. Nodes are also sold in halves and quarters, so beside nodes of eight GPUs, seven is odd but four
// is not, unless the scheduler counts eight.
func (t *tracker) recordIncompleteNodes(out *output) {
	type kind struct{ cluster, model string }
	alike := map[kind][]*host{}
	for _, h := range t.hosts {
		if h.node != "" {
			key := kind{h.cluster, h.first().model}
			alike[key] = append(alike[key], h)
		}
	}
	for _, hosts := range alike {
		slices.SortFunc(hosts, func(a, b *host) int { return cmp.Compare(len(a.devices), len(b.devices)) })
		// Only the smallest quarter of the nodes is suspect. usual is the size that all others have at least.
		smallest := hosts[:len(hosts)/(1+minAlikeNodes)]
		usual := len(hosts[len(smallest)].devices)
		for _, h := range smallest {
			isSoldSize := usual%len(h.devices) == 0
			schedulerCountsUsual := h.capacity == float64(usual)
			if len(h.devices) < usual && (!isSoldSize || schedulerCountsUsual) {
				out.addTotal(metricNodeAbsent, float64(usual-len(h.devices)), h.labels()...)
			}
		}
	}
}
