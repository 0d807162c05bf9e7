package ledger

import (
	"cmp"

	"github.com/varvedb/varve/gpu/allocation"
	"github.com/varvedb/varve/gpu/source"
)

// Holding sums up the entries of one workload at one step.
type Holding struct {
	// These are GPU-seconds by state. Busy includes those whose activity is unknown.
	Busy, Idle, Stalled, Blocked, Unhealthy float64

	Billed  map[string]float64          // The GPU-seconds that its team pays for, by model.
	Holders map[source.WorkloadKey]bool // Its pods, or the batch job itself.
	Nodes   map[string]bool
	Owner   *allocation.Owner // That of the first holder by name.
	Node    string            // The first of the nodes that have the fewest reporting GPUs.
	Failure string            // The ID of a failure to which it loses time, if any.

	reporting int // The number of reporting GPUs in Node.
}

// Total returns the GPU-seconds that the workload has held.
func (h *Holding) Total() float64 { return h.Busy + h.Idle + h.Stalled + h.Blocked + h.Unhealthy }

// IsBlocked reports whether a failure keeps the whole workload from working.
func (h *Holding) IsBlocked() bool { return h.Failure != "" && h.Busy == 0 }

// Holdings has all named workloads with a GPU.
type Holdings map[allocation.Workload]*Holding

func (all Holdings) add(d *allocation.GPU, e entry, seconds float64) {
	key := d.JobOf(e.owner).Workload()
	h := all[key]
	if h == nil {
		h = &Holding{
			Billed: map[string]float64{}, Holders: map[source.WorkloadKey]bool{}, Nodes: map[string]bool{},
			Owner: e.owner, Node: d.Node, reporting: d.Host.Reporting,
		}
		all[key] = h
	}
	h.Holders[e.owner.Key] = true
	h.Nodes[d.Node] = true
	// The choice of one failure, owner and node must not depend on the order of the GPUs.
	h.Failure = max(h.Failure, e.failure)
	if e.owner.Key.Name < h.Owner.Key.Name {
		h.Owner = e.owner
	}
	// If a dead node ends the workload, it is the one that has stopped reporting.
	isQuieter := cmp.Or(cmp.Compare(d.Host.Reporting, h.reporting), cmp.Compare(d.Node, h.Node)) < 0
	if isQuieter {
		h.Node = d.Node
		h.reporting = d.Host.Reporting
	}

	if e.isBilled() {
		h.Billed[d.Model] += seconds
	}
	switch e.state {
	case Idle:
		h.Idle += seconds
	case Stalled:
		h.Stalled += seconds
	case Blocked:
		h.Blocked += seconds
	case Unhealthy:
		h.Unhealthy += seconds
	default:
		h.Busy += seconds
	}
}
