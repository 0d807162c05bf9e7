package failure

import (
	"slices"
	"time"

	"github.com/varvedb/varve/gpu/allocation"
)

// holdMemory is how long a hold is kept after it has ended. A fault can open a failure for only that long, because the
// fault then becomes standing; see standingAfter.
const holdMemory = time.Hour

// hold is the period in which a job has had a GPU. A failure is often found only after its victims have exited, so a
// node remembers its holds from the first sign of trouble.
type hold struct {
	*allocation.Owner
	gpuID       string
	first, last int64 // Steps. first is 0 if the job had the GPU before the trouble began.
}

func (n *node) jobOf(h hold) allocation.Job {
	return allocation.Job{Cluster: n.key.Cluster, PeerGroup: h.Peers}
}

// updateHolds notes who has the GPUs of a node, unless the node is sound.
func (t *Tracker) updateHolds(n *node) {
	t.findReturns(n)
	hasNewFault := slices.ContainsFunc(n.faults, func(e *evidence) bool { return !e.standing })
	if !hasNewFault && n.host.Reporting+n.host.Omitted == len(n.host.GPUs) {
		n.holds = nil
		return
	}
	n.holds = slices.DeleteFunc(n.holds, func(h hold) bool { return t.step.Since(h.last) > holdMemory })
	positions := n.indexHolds()
	for _, d := range n.host.GPUs {
		n.extendHolds(positions, d.LastLeases, hold{gpuID: d.ID, last: t.previous})
		n.extendHolds(positions, d.Leases, hold{gpuID: d.ID, first: t.step.Time, last: t.step.Time})
	}
	for _, u := range n.unplaced {
		n.extendHolds(positions, []allocation.Lease{{Owner: u.Owner}}, hold{last: t.previous})
	}
}

type holdKey struct {
	gpuID string
	peers allocation.PeerGroup
}

// indexHolds returns the position of each hold. A node whose pods keep changing collects many thousands.
func (n *node) indexHolds() map[holdKey]int {
	positions := make(map[holdKey]int, len(n.holds))
	for i, h := range n.holds {
		positions[holdKey{h.gpuID, h.Peers}] = i
	}
	return positions
}

// extendHolds adds a period to the holds of the jobs that have some leases. positions is from indexHolds.
func (n *node) extendHolds(positions map[holdKey]int, leases []allocation.Lease, period hold) {
	for _, l := range leases {
		key := holdKey{period.gpuID, l.Peers}
		i, exists := positions[key]
		if !exists {
			i = len(n.holds)
			positions[key] = i
			n.holds = append(n.holds, period)
		}
		n.holds[i].Owner = l.Owner
		n.holds[i].last = period.last
	}
}

// covers reports whether a hold includes one of the steps on either side of a time.
func (t *Tracker) covers(h hold, at int64) bool {
	return h.first < at+t.step.Length() && h.last >= at-t.step.Length()
}

// isHeldBy reports whether a job has any GPU of the node now.
func (n *node) isHeldBy(j allocation.Job) bool {
	hasJob := func(d *allocation.GPU) bool { return d.IsHeldBy(j) }
	return n.host != nil && slices.ContainsFunc(n.host.GPUs, hasJob)
}

// listVictims records the workloads that held a node at the start of a new failure, or that left the node when the
// failure's cause began. A link error crashes a job at once, but becomes a failure only when the node is closed.
func (t *Tracker) listVictims(n *node, f *Failure, cause *evidence) {
	for _, h := range n.holds {
		endedWithCause := t.covers(h, cause.Since) && h.last <= cause.Since+maxListLag.Milliseconds()
		if !t.covers(h, f.since) && !endedWithCause {
			continue
		}
		t.out.MaxTotal(MetricWorkloads, 1, h.AppendWorkloadLabels([]string{"cluster", f.Cluster, "failure", f.ID})...)
		if w := n.jobOf(h).Workload(); f.ID > t.FailureOf(w) { // IDs sort by time.
			t.victims[w] = f
		}
	}
}

// FailureOf returns the ID of the latest failure that began in the last 15 minutes on a node that the workload held
// then, or "". The failure may open some steps after the workload has ended.
func (t *Tracker) FailureOf(w allocation.Workload) string { return idOf(t.victims[w]) }
