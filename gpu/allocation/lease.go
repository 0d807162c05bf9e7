package allocation

import (
	"slices"

	"github.com/varvedb/varve/gpu/inventory"
	"github.com/varvedb/varve/gpu/source"
)

// maxUnconfirmed is how long a GPU keeps an owner that nobody confirms. A node that has crashed may be charged for that
// long, which happens anyway if the sender has no stale markers.
const maxUnconfirmed = source.MinSilence

// Lease carries an owner of a GPU from one step to the next, also while the GPU is silent.
type Lease struct {
	*Owner
	basis     string
	Confirmed int64 // The last step at which the exporter or the scheduler confirmed the owner.
	scheduled bool  // The scheduler has listed the owner as running, and so will tell when the owner ends.

	wasLabeled bool // The basis is a request, but the owner is still the one that the exporter had named.

	// As last observed.
	Share  float64
	Unused bool
}

// Values of Lease.basis.
const (
	byExporter = "exporter" // The exporter names the owner.
	byRequest  = "request"  // The owner has requested GPUs of the node, and fill has chosen this one.
	byMemory   = "memory"   // The owner, or its description, is remembered from an earlier step.
	// The job on a silent GPU is no longer listed. It pays nothing, but may be back after a missed scrape.
	dormant = "dormant"
)

// Pays reports whether the owner still counts as holding the GPU.
func (l Lease) Pays() bool { return l.basis != dormant }

// renewLeases gives a GPU to the holders that its exporter names. A holder that its scheduler no longer fully
// describes, or describes in two ways, keeps its team and name.
func (t *Tracker) renewLeases(d *GPU) {
	renewed := make([]Lease, 0, 8)
	for i, h := range d.Holders {
		next := Lease{Owner: h.Owner, basis: byExporter, Confirmed: t.step.Time, scheduled: t.runsOn(d, h.Key)}
		if last := d.lease(h.Key); last != nil && h.knowsLessThan(last.Owner) {
			next.Owner = last.Owner
			next.basis = byMemory
			d.Holders[i].Owner = last.Owner
		}
		if next.IsNamed() && !slices.ContainsFunc(renewed, func(l Lease) bool { return l.Key == h.Key }) {
			renewed = append(renewed, next)
		}
	}
	d.Leases = append(d.Leases[:0], renewed...)
}

// expireLeases ends the leases of workloads that have ended, or that nobody has confirmed for too long.
func (t *Tracker) expireLeases(d *GPU) {
	kept := d.Leases[:0]
	for _, l := range d.Leases {
		running := t.runsOn(d, l.Key)
		isSilent := !d.Reporting(t.step.Time)
		isJob := l.Key.IsJob()
		// Slurm ends the jobs of a dead node, but Kubernetes goes on listing its pods.
		nodeIsUp := d.Host.Ready || d.Host.Reporting > 0 || isJob
		if running && isSilent && nodeIsUp {
			l.Confirmed = t.step.Time
		}
		l.scheduled = l.scheduled || running

		hasEnded := l.scheduled && !running
		mayBeMissedScrape := isSilent && isJob && d.Host.ListTime == 0
		switch {
		case hasEnded && mayBeMissedScrape:
			l.basis = dormant
		case hasEnded:
			continue
		case l.basis != byRequest:
			l.basis = byMemory
		}

		since := l.Confirmed
		if isSilent && !l.scheduled && d.Overdue(t.step.Time) {
			// Without stale markers, the last sample has kept confirming the lease for minutes. Counting from the
			// last confirmation would grant maxUnconfirmed twice.
			since = d.SampleTime
		}
		if t.step.Time-since <= maxUnconfirmed.Milliseconds() {
			kept = append(kept, l)
		}
	}
	d.Leases = kept
}

// runsOn reports whether a scheduler says that a pod or job is running. It is false if the GPU's node is ready and the
// scheduler places the workload only on other nodes.
func (t *Tracker) runsOn(d *GPU, key source.WorkloadKey) bool {
	isHere := d.Host.hasRequest(key)
	hasMoved := !isHere && d.Host.Ready && len(t.step.On(t.step.Requested, d.Host.NodeKey, key)) > 0
	return !hasMoved && t.step.IsRunning(d.Host.NodeKey, key)
}

// runsBatchJob reports whether a scheduler lists a job on a node as running. Slurm ends the jobs of a dead node, so
// this shows that the node is up, even if nothing reports its state.
func (t *Tracker) runsBatchJob(h *Host) bool {
	return h.anyLease(func(l Lease) bool { return l.Key.IsJob() && l.scheduled && l.Confirmed == t.step.Time })
}

// RunsWorkload reports whether the scheduler says that a holder of the node's GPUs is still running.
func (h *Host) RunsWorkload() bool {
	return !h.schedulerSilent && h.anyLease(func(l Lease) bool { return l.scheduled && l.Pays() })
}

func (h *Host) anyLease(matches func(Lease) bool) bool {
	for _, d := range h.GPUs {
		if slices.ContainsFunc(d.Leases, matches) {
			return true
		}
	}
	return false
}

// lease returns the GPU's lease to a pod or job, or nil.
func (d *GPU) lease(key source.WorkloadKey) *Lease {
	for i := range d.Leases {
		if d.Leases[i].Key == key {
			return &d.Leases[i]
		}
	}
	return nil
}

func (h *Host) hasLease(key source.WorkloadKey) bool {
	return h.anyLease(func(l Lease) bool { return l.Key == key })
}

// keepOwnersWhileBusy bridges the scrapes in which an exporter has failed to name the workload of a GPU.
// The GPU must be reporting, so that it has a presence row in d.Info.
func (d *GPU) keepOwnersWhileBusy() {
	isUtilized := d.Reading(source.FieldUtilization) >= inventory.BusyThreshold
	if len(d.Leases) == 0 || !isUtilized || !d.IsWhole() {
		d.Leases = nil
	}
	hasItsAmount := func(l Lease) bool {
		return d.isCounted() && !d.Host.schedulerSilent && d.Host.hasRequest(l.Key) && !d.Host.hasJustEnded(l.Key)
	}
	d.Leases = slices.DeleteFunc(d.Leases, hasItsAmount)
	for _, l := range d.Leases {
		d.Holders = append(d.Holders, Holder{Owner: l.Owner, Row: d.Info[0], Share: l.Share})
	}
}

// remember notes what the owners of a reporting GPU do with it.
func (d *GPU) remember() {
	for _, u := range d.Usages {
		if l := d.lease(u.Key); l != nil {
			l.Share = u.Share
			l.Unused = u.Active+u.Unknown == 0
		}
	}
}
