package ledger

import (
	"cmp"

	"github.com/varvedb/varve/gpu/allocation"
	"github.com/varvedb/varve/gpu/source"
)

// Holding sums up the entries of one workload at one step.
type Holding struct {
	// These are GPU-seconds by state. Busy includes the GPU-seconds whose activity is unknown, and Blocked the unhealthy
	// ones.
	Busy, Idle, Stalled, Blocked float64
	// LooksHung is true if a busy GPU spins while no GPU works, but the spinning has not lasted long enough to count as
	// stalled.
	LooksHung bool

	Billed  map[string]float64          // The GPU-seconds that its team pays for, by model.
	Holders map[source.WorkloadKey]bool // Its pods, or the batch job itself.
	Nodes   map[string]bool
	Owner   *allocation.Owner // The owner of the first holder by name.
	Failure string            // The ID of a failure to which it loses time, if any.
	Clocks  Clocks
}

// Clocks sums up the clocks of the GPUs that are under a workload's load, in hertz. They are 0 if they are unknown.
type Clocks struct {
	Lowest, Highest float64
	GPUs            float64 // The number of clocks.
	// A GPU that draws all the power that its model may have has a low clock because it works hard.
	lowestWithSparePower float64
}

func (c *Clocks) add(d *allocation.GPU) {
	clock := source.Known(d.Reading(source.FieldClock), 0)
	if isUnderLoad := d.Utilization > 0.5; !isUnderLoad || clock == 0 {
		return
	}
	c.GPUs++
	c.Lowest = min(cmp.Or(c.Lowest, clock), clock)
	c.Highest = max(c.Highest, clock)
	limit := cmp.Or(d.RatedPower, d.Reading(source.FieldPowerLimit))
	if isAtLimit := d.Power >= 0.97*limit; !isAtLimit {
		c.lowestWithSparePower = min(cmp.Or(c.lowestWithSparePower, clock), clock)
	}
}

// IsBelow reports whether a GPU that has power to spare runs below a clock.
func (c Clocks) IsBelow(hertz float64) bool {
	return c.lowestWithSparePower > 0 && c.lowestWithSparePower < hertz
}

// Total returns the GPU-seconds that the workload has held.
func (h *Holding) Total() float64 { return h.Busy + h.Idle + h.Stalled + h.Blocked }

// IsBlocked reports whether a failure keeps the whole workload from working. One dead GPU among idle ones does not.
func (h *Holding) IsBlocked() bool {
	return h.Failure != "" && h.Busy == 0 && h.Blocked >= h.Idle+h.Stalled
}

// IsStalled reports whether the whole workload hangs.
func (h *Holding) IsStalled() bool { return h.Stalled > 0 && h.Busy == 0 }

// Holdings has all named workloads with a GPU.
type Holdings map[allocation.Workload]*Holding

// add returns the holding to which it has added an entry.
func (all Holdings) add(node source.NodeKey, model string, e entry, seconds float64) *Holding {
	key := allocation.Job{Cluster: node.Cluster, PeerGroup: e.owner.Peers}.Workload()
	h := all[key]
	if h == nil {
		h = &Holding{
			Billed: map[string]float64{}, Holders: map[source.WorkloadKey]bool{}, Nodes: map[string]bool{},
			Owner: e.owner,
		}
		all[key] = h
	}
	h.Holders[e.owner.Key] = true
	h.Nodes[node.Node] = true
	// The choice of one failure and owner must not depend on the order of the GPUs.
	h.Failure = max(h.Failure, e.failure)
	if e.owner.Key.Name < h.Owner.Key.Name {
		h.Owner = e.owner
	}

	if e.isBilled() {
		h.Billed[model] += seconds
	}
	switch e.state {
	case Idle:
		h.Idle += seconds
	case Stalled:
		h.Stalled += seconds
	case Blocked, Unhealthy:
		h.Blocked += seconds
	default:
		h.Busy += seconds
		h.LooksHung = h.LooksHung || e.looksHung
	}
	return h
}
