package allocation

import (
	"cmp"
	"math"
	"slices"

	"github.com/varvedb/varve/gpu/output"
	"github.com/varvedb/varve/gpu/source"
)

// Some allocations cannot be booked, such as shares of an unknown size. So each step compares what is held with
// the scheduler's own figures. A demand is a scheduler's series that says that a workload needs GPUs.

// CheckSeconds holds the GPU-seconds of one step that the label "check" compares, once for each "side". An hour
// without the scheduler's side has not been checked.
const CheckSeconds = "varve:ledger_check_seconds"

// UnaccountedSeconds holds the GPU-seconds of one step that the ledger lacks for single nodes, once a node's difference
// has lasted for 15 minutes. It has no label "side".
const UnaccountedSeconds = "varve:ledger_unaccounted_seconds"

// Values of the labels "check" and "side".
const (
	CheckAllocation = "allocation" // The allocated GPUs, and those that have an owner.
	CheckCapacity   = "capacity"   // The scheduler's GPUs, and those that report.

	SideScheduler = "scheduler"
	SideLedger    = "ledger"
)

// Comparison holds the GPUs of a workload or a node, according to both sides.
type Comparison struct {
	Check string
	source.NodeKey
	Workload          source.WorkloadKey
	Scheduler, Ledger float64
}

// reconciler makes the comparisons of one step.
type reconciler struct {
	tracker     *Tracker
	step        *source.Step
	comparisons []Comparison
}

// Reconcile returns the comparisons of the current step.
func (t *Tracker) Reconcile() []Comparison {
	c := &reconciler{tracker: t, step: t.step}
	for _, h := range t.Hosts {
		c.compareCapacity(h)
	}
	for _, h := range t.unseen {
		c.compareCapacity(h)
	}
	for _, w := range c.allocations() {
		c.compareAllocation(w)
	}
	return c.comparisons
}

// hostOf returns the node that a scheduler names, or nil.
func (c *reconciler) hostOf(key source.NodeKey) *Host {
	return cmp.Or(c.tracker.hostOfFact[key], c.tracker.unseen[key])
}

// countsWholeGPUs reports whether the scheduler appears to count physical GPUs on a node, not time slices or
// partitions.
func (h *Host) countsWholeGPUs() bool {
	return !h.IsSliced && !h.isPartitioned() && profileIn(h.product) == anyProfile
}

func (h *Host) isPartitioned() bool {
	return slices.ContainsFunc(h.GPUs, func(d *GPU) bool { return !d.IsWhole() })
}

// compareCapacity leaves out the GPUs that the scheduler itself knows to be out of service.
func (c *reconciler) compareCapacity(h *Host) {
	if source.Known(h.capacity, 0) <= 0 || h.schedulerSilent || h.IsOutOfService() || !h.countsWholeGPUs() {
		return
	}
	reporting := float64(h.Reporting + h.Omitted)
	// A withdrawn GPU may report or not. With one of eight withdrawn, both seven and eight are as expected.
	expected := min(h.capacity, max(reporting, h.capacity-float64(h.Withdrawn)))
	c.comparisons = append(c.comparisons,
		Comparison{Check: CheckCapacity, NodeKey: h.NodeKey, Scheduler: expected, Ledger: reporting})
}

// allocation is what a pod or job has according to both sides.
type allocation struct {
	allocationKey
	demand    *source.Row // Nil if the scheduler does not say that it needs a GPU.
	host      *Host       // The workload's node that best explains a difference, or nil if its nodes are unknown.
	requested float64     // Zero if the scheduler gives no amount.
	held      float64     // The GPUs of which it holds any part.
}

// allocationKey has the cluster of the workload's demand (see source.Step.ClusterOf), or else that of its GPUs.
type allocationKey struct {
	cluster  string
	workload source.WorkloadKey
}

func (a *allocation) addHost(h *Host) {
	if h == nil {
		return
	}
	a.host = slices.MinFunc([]*Host{h, cmp.Or(a.host, h)}, func(x, y *Host) int {
		return cmp.Or(
			TrueFirst(x.isExempt(a.workload), y.isExempt(a.workload)),
			cmp.Compare(x.Reporting, y.Reporting),
			cmp.Compare(x.Node, y.Node),
		)
	})
}

// isExempt reports whether the scheduler's figures for a workload are out of date. For example, Kubernetes goes on
// listing the pods of a dead node.
func (h *Host) isExempt(workload source.WorkloadKey) bool {
	return h.schedulerSilent || h.Down || h.hasJustStarted(workload) || h.hasJustEnded(workload)
}

// allocations joins the demands of workloads with their leases. It joins by workload and not by node, because the bill
// is right even if the two sides have different names for the workload's node.
func (c *reconciler) allocations() map[allocationKey]*allocation {
	all := make(map[allocationKey]*allocation, len(c.step.Demands))
	of := func(cluster string, workload source.WorkloadKey) *allocation {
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
	for workload, rows := range c.step.Demands {
		for _, r := range source.Distinct(rows, c.step.NodeOfFact) {
			node := c.step.NodeOfFact(r)
			isQueued := node.Node == "" && !workload.IsJob()
			if isQueued {
				continue
			}
			a := of(node.Cluster, workload)
			a.demand = r
			a.addHost(c.hostOf(node))
			if r.Field == source.FieldRequest && requestedProfile(r) == anyProfile {
				a.requested += r.Value
			}
			hasDemands[class{c.tracker.clusterOfUnseen(r), workload.IsJob()}] = true
		}
	}

	// The ledger's side: the leases that were confirmed at this step.
	for _, d := range c.tracker.GPUs {
		for _, l := range d.Leases {
			hasUnknownSize := len(d.Holders) > 0 && len(d.Usages) == 0
			if l.Confirmed != c.step.Time || hasUnknownSize {
				continue
			}
			// Usually, both sides have the same name for the cluster. That spares a search of a large job's rows.
			if a := all[allocationKey{d.Cluster, l.Key}]; a != nil && a.demand != nil {
				a.held++
				continue
			}
			// A current description (renewLeases marks an old one byMemory) shows that the job's scheduler is scraped.
			// It can precede the job's demand, because descriptions are read ahead of the step.
			isKnownJob := l.Key.IsJob() && l.described && l.basis == byExporter
			if demands := c.step.On(c.step.Demands, d.Host.NodeKey, l.Key); len(demands) > 0 {
				of(c.step.ClusterOf(demands[0]), l.Key).held++
			} else if hasDemands[class{d.Cluster, l.Key.IsJob()}] || isKnownJob {
				// Without any demand in the cluster or a current description, the scheduler may not be scraped at all.
				a := of(d.Cluster, l.Key)
				a.held++
				a.addHost(d.Host)
			}
		}
	}
	for _, u := range c.tracker.Unplaced {
		of(c.step.ClusterOf(u.row), u.Key).held += u.units
	}
	return all
}

// compareAllocation compares amounts where the scheduler counts whole GPUs. Any other workload counts as one GPU, of
// which the workload only has to hold some part.
func (c *reconciler) compareAllocation(a *allocation) {
	h := a.host
	if h == nil {
		if a.demand == nil { // Its only demand is from the time when it was queued.
			return
		}
		anywhere := source.NodeKey{Cluster: c.tracker.clusterOfUnseen(a.demand)}
		h = &Host{NodeKey: anywhere, schedulerSilent: a.demand.IsLastKnown}
	}
	if h.isExempt(a.workload) {
		return
	}

	result := Comparison{Check: CheckAllocation, NodeKey: h.NodeKey, Workload: a.workload, Ledger: min(1, a.held)}
	running := len(c.step.InCluster(c.step.Running[a.workload], a.cluster)) > 0
	switch {
	case a.demand == nil && running: // It has its GPUs by other means, such as a DRA claim.
		return
	case a.demand == nil: // The exporter is early or late, or names a workload that has ended.
		if !a.workload.IsJob() && h.countsWholeGPUs() {
			result.Ledger = a.held
		}
	case !running: // A pod that is starting may or may not have its GPUs yet.
		return
	case c.tracker.isJobHost(h.Cluster, a.demand.Claims()): // Its jobs pay instead.
		return
	case a.requested > 0 && h.countsWholeGPUs():
		result.Scheduler = a.requested
		result.Ledger = a.held
	default:
		result.Scheduler = 1
	}
	c.comparisons = append(c.comparisons, result)
}

// recordChecks records the sums of the comparisons, and the nodes on which they differ. It names no workload, because
// the two sides briefly disagree on nearly every one that starts or ends.
func (t *Tracker) recordChecks(out *output.Writer) {
	step := source.Seconds(out.Steps.Interval)
	for _, c := range t.Reconcile() {
		// A zero on the scheduler's side would mark the hour as checked, even if the scheduler gives no figures at all.
		isUnlisted := c.Workload.Name != "" && c.Scheduler == 0
		if !isUnlisted {
			out.AddTotal(CheckSeconds, c.Scheduler*step, "cluster", c.Cluster, "check", c.Check, "side", SideScheduler)
		}
		out.AddTotal(CheckSeconds, c.Ledger*step, "cluster", c.Cluster, "check", c.Check, "side", SideLedger)
		if c.Scheduler == c.Ledger || c.Node == "" {
			continue
		}
		larger := SideScheduler
		if c.Ledger > c.Scheduler {
			larger = SideLedger
		}
		difference := math.Abs(c.Scheduler - c.Ledger)
		out.AddTotal(MetricUnaccounted, difference, "cluster", c.Cluster, "node", c.Node, "check", c.Check, "larger", larger)
	}
	t.recordIncompleteNodes(out)
}

// minAlikeNodes is how many nodes of the usual size or larger it takes to suspect one smaller node of lacking GPUs.
const minAlikeNodes = 3

// recordIncompleteNodes finds the GPUs that neither side has ever seen, by comparing a node with the others of its
// cluster and model. Nodes are also sold in halves and quarters, so beside nodes of eight GPUs, seven is odd but four
// is not, unless the scheduler counts eight.
func (t *Tracker) recordIncompleteNodes(out *output.Writer) {
	type kind struct{ cluster, model string }
	alike := map[kind][]*Host{}
	for _, h := range t.Hosts {
		if h.Node != "" {
			_, model := h.RackAndModel()
			key := kind{h.Cluster, model}
			alike[key] = append(alike[key], h)
		}
	}
	for _, hosts := range alike {
		slices.SortFunc(hosts, func(a, b *Host) int { return cmp.Compare(len(a.GPUs), len(b.GPUs)) })
		// Only the smallest quarter of the nodes is suspect. usual is the size that all others have at least.
		smallest := hosts[:len(hosts)/(1+minAlikeNodes)]
		usual := len(hosts[len(smallest)].GPUs)
		for _, h := range smallest {
			isSoldSize := usual%len(h.GPUs) == 0
			schedulerCountsUsual := h.capacity == float64(usual)
			if len(h.GPUs) < usual && (!isSoldSize || schedulerCountsUsual) {
				out.AddTotal(MetricNodeAbsent, float64(usual-len(h.GPUs)), h.Labels()...)
			}
		}
	}
}

// KnowsNodeOf reports whether a fact is about a node of the GPU inventory.
func (t *Tracker) KnowsNodeOf(fact *source.Row) bool {
	return t.hostOfFact[t.step.NodeOfFact(fact)] != nil
}
