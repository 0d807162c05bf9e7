package allocation

import (
	"cmp"
	"maps"
	"slices"

	"github.com/varvedb/varve/gpu/source"
)

// A node that seems to have no exporter may have one that knows it by another name, or in another cluster. Nothing
// proves that, so it changes no price. It only keeps the same time from being counted under both names.

// lookalikes holds the nodes of the GPU inventory that a scheduler may know under other names.
type lookalikes struct {
	undescribed []*Host                     // No scheduler mentions them. They are sorted.
	leased      map[source.WorkloadKey]bool // The workloads that hold their GPUs.
	byName      map[string][]*Host          // All nodes, by their short names.
}

func (t *Tracker) findLookalikes() lookalikes {
	x := lookalikes{leased: map[source.WorkloadKey]bool{}, byName: map[string][]*Host{}}
	for _, key := range slices.SortedFunc(maps.Keys(t.Hosts), compareNodes) {
		h, name := t.Hosts[key], source.ShortName(key.Node)
		x.byName[name] = append(x.byName[name], h)
		if h.Listed || len(h.requests) > 0 {
			continue
		}
		x.undescribed = append(x.undescribed, h)
		for _, d := range h.GPUs {
			for _, l := range d.Leases {
				x.leased[l.Key] = true
			}
		}
	}
	return x
}

// bill reports whether a request is paid for on a lookalike of its node. A node of the same name is one if the
// scheduler is scraped under two cluster labels, or if its label has changed and the old facts have yet to lapse.
func (x lookalikes) bill(h *Host, q Request) bool {
	repeats := func(other *Host) bool {
		return other.Cluster != h.Cluster && (q.row.IsLastKnown || other.hasLease(q.Workload))
	}
	return len(h.GPUs) == 0 && (x.leased[q.Workload] || slices.ContainsFunc(x.byName[source.ShortName(h.Node)], repeats))
}

// carriersOf returns the GPUs on which a node's unplaced amounts may be, beginning with the busy ones. A GPU of a
// lookalike must be busy, unless its node has just the scheduler's number of GPUs.
func (x lookalikes) carriersOf(h *Host) []*GPU {
	carriers := slices.Clone(h.GPUs)
	for _, other := range x.undescribed {
		short := source.ShortName(h.Node)
		isOtherDomain := short == source.ShortName(other.Node) && short != h.Node && short != other.Node
		if len(h.GPUs) > 0 || other.Cluster != h.Cluster || isOtherDomain {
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
