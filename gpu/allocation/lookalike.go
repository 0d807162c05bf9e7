package allocation

import (
	"cmp"
	"regexp"
	"slices"

	"github.com/varvedb/varve/gpu/source"
)

// A node that seems to have no exporter may have one that knows it by another name, or in another cluster. Nothing
// proves that, so it changes no price. It only keeps the same time from being counted under both names.

// lookalikes holds the nodes that a scheduler may know under other names.
type lookalikes struct {
	step        *source.Step
	undescribed []*Host                     // Those of the GPU inventory that no scheduler mentions, sorted.
	leased      map[source.WorkloadKey]bool // The workloads that hold their GPUs.
	inPods      map[Workload]bool           // The batch jobs that hold the GPUs of a pod.
	byName      map[string][]*Host          // All nodes, by their short names.
}

func (t *Tracker) findLookalikes() lookalikes {
	x := lookalikes{
		step: t.step, leased: map[source.WorkloadKey]bool{}, inPods: map[Workload]bool{}, byName: map[string][]*Host{},
	}
	for _, h := range t.allHosts() {
		name := source.ShortName(h.Node)
		x.byName[name] = append(x.byName[name], h)
		isDescribed := h.Listed || len(h.requests) > 0
		if !isDescribed && len(h.GPUs) > 0 {
			x.undescribed = append(x.undescribed, h)
		}
		for _, d := range h.GPUs {
			for _, l := range d.Leases {
				if !isDescribed {
					x.leased[l.Key] = true
				} else if l.Key.IsJob() && h.ListTime == 0 && !h.hasRequest(l.Key) {
					x.inPods[Workload{h.Cluster, l.Key}] = true
				}
			}
		}
	}
	return x
}

// bill reports whether a request is paid for on a lookalike of its node.
func (x lookalikes) bill(h *Host, q Request) bool {
	paysInstead := func(other *Host) bool { return other.Cluster != h.Cluster && x.repeats(h, q, other) }
	namesakes := x.byName[source.ShortName(h.Node)]
	isLeased := x.leased[q.Workload] || x.inPods[Workload{h.Cluster, q.Workload}]
	return len(h.GPUs) == 0 && (isLeased || slices.ContainsFunc(namesakes, paysInstead))
}

// repeats reports whether a request only repeats what a namesake of its node has. That is so if the scheduler is
// scraped under two cluster labels, or if its label has changed and the old facts have yet to lapse.
func (x lookalikes) repeats(h *Host, q Request, other *Host) bool {
	isAlike := func(q Request) bool { return x.compare(h, q, other) != differentRuns }
	if len(other.GPUs) > 0 {
		return isAlike(q) && (other.hasLease(q.Workload) || (q.row.IsLastKnown && !other.schedulerSilent))
	}
	isSame := func(q Request) bool {
		mayBeRelabeled := h.Cluster == "" || other.Cluster == "" || h.schedulerSilent != other.schedulerSilent
		return x.compare(h, q, other) == sameRun || (isAlike(q) && other.hasRequest(q.Workload) && mayBeRelabeled)
	}
	// Just one of the two nodes must pay: a current one, and then one with a name.
	order := cmp.Or(TrueFirst(!other.schedulerSilent, !h.schedulerSilent), cmp.Compare(h.Cluster, other.Cluster))
	return order < 0 && slices.ContainsFunc(h.requests, isSame)
}

// sameness says whether two workloads of one name are the same.
type sameness int

const (
	unknownRuns sameness = iota
	sameRun
	differentRuns
)

// compare compares a request with its namesake on another node. In doubt, sites with different names differ.
func (x lookalikes) compare(h *Host, q Request, other *Host) sameness {
	run, otherRun := x.step.RunOf(q.row), ""
	if i, isRequested := other.requestOf[q.Workload]; isRequested {
		otherRun = x.step.RunOf(other.requests[i].row)
	}
	isNamedAfterSite := h.Cluster != "" && q.row.First(x.step.Config.ClusterLabels) == ""
	switch {
	case run != "" && run == otherRun:
		return sameRun
	case run != "" && otherRun != "", isNamedAfterSite:
		return differentRuns
	}
	return unknownRuns
}

// workerPrefix matches what Slinky's pods have before the name of their node in Slurm.
var workerPrefix = regexp.MustCompile(`^.*slurm.*?-(worker|compute)-`)

// findWorkerPods finds the pods that a batch scheduler lists as nodes under their own names. Only their jobs pay.
func (t *Tracker) findWorkerPods() {
	workers := map[source.NodeKey]*Host{}
	for _, h := range t.unseen {
		if hasGPUs := h.capacity > 0 || len(h.requests) > 0; h.ListTime != 0 && hasGPUs {
			workers[h.NodeKey] = h
		}
	}
	if len(workers) == 0 {
		return
	}
	for _, h := range t.allHosts() {
		for _, q := range h.requests {
			pod := q.Workload.Name
			bare := workerPrefix.ReplaceAllString(pod, "")
			worker := cmp.Or(workers[source.NodeKey{Cluster: h.Cluster, Node: pod}],
				workers[source.NodeKey{Cluster: h.Cluster, Node: bare}])
			if worker == nil || q.Workload.IsJob() {
				continue
			}
			if gpus := float64(q.gpus); gpus == source.Known(worker.capacity, gpus) {
				t.jobHosts[jobHostKey{h.Cluster, q.row.Claims().Stem()}] = t.step.Time
				worker.within = h
			}
		}
	}
}

// carriersOf returns the GPUs on which a node's unplaced amounts may be, beginning with the busy ones. A GPU of a
// lookalike must be busy, unless its node has just the scheduler's number of GPUs.
func (x lookalikes) carriersOf(h *Host) []*GPU {
	carriers := slices.Clone(cmp.Or(h.within, h).GPUs)
	for _, other := range x.undescribed {
		short := source.ShortName(h.Node)
		isOtherDomain := short == source.ShortName(other.Node) && short != h.Node && short != other.Node
		if len(h.GPUs) > 0 || h.within != nil || other.Cluster != h.Cluster || isOtherDomain {
			continue
		}
		for _, d := range other.GPUs {
			if !d.OwnershipKnown && (d.isBusy() || h.capacity == float64(len(other.GPUs))) {
				carriers = append(carriers, d)
			}
		}
	}
	slices.SortFunc(carriers, func(a, b *GPU) int {
		return cmp.Or(TrueFirst(a.isBusy(), b.isBusy()), cmp.Compare(a.ID, b.ID))
	})
	return carriers
}

// carry moves an amount into the time that nobody holds of some GPUs, and returns the rest. The bill is the same either
// way, but the fleet does not get more hours than it has GPUs.
func carry(u Unplaced, carriers []*GPU, hasFailed func(*GPU) bool) (rest Unplaced) {
	const tolerance = 1e-9
	for _, d := range carriers {
		part := u
		part.GPUs = min(u.GPUs, d.unheldShare())
		if part.GPUs > tolerance && !d.IsFaulty() && !hasFailed(d) {
			d.Carried = append(d.Carried, part)
			u.GPUs -= part.GPUs
		}
	}
	return u
}

func (d *GPU) unheldShare() float64 {
	share := 1.0
	for _, l := range d.Leases {
		share -= cmp.Or(l.Share, 1) // The size of its partition may be unknown.
	}
	for _, u := range d.Carried {
		share -= u.GPUs
	}
	return share
}
