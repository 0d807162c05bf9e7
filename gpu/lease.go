package gpu

import (
	"cmp"
	"slices"
)

// An exporter usually names the owners of a GPU. If it does not, the GPU belongs to the running pod that has requested
// it, or stays with its last owner until there is evidence that this has ended.
//
// A holder is an owner's use of a reporting GPU, and is worked out again at each step. A lease carries the owner from
// one step to the next, also while the GPU is silent. A step is one evaluation of the model, and t.time is the current
// one. Every ruler tracks the leases of all GPUs, but has the readings only of its own; see lane.go.

// maxUnconfirmed is how long a GPU keeps an owner that nobody confirms. A node that has crashed may be charged for that
// long, as it is anyway without stale markers.
const maxUnconfirmed = minSilence

// lease is what is remembered of an owner of a GPU.
type lease struct {
	*owner
	basis     string
	confirmed int64 // The last step at which the exporter or the scheduler confirmed the owner.
	scheduled bool  // The scheduler has listed it as running, and so will tell when it ends.

	// As last observed. Only the GPU's own ruler knows these.
	share  float64
	unused bool
}

// Values of lease.basis.
const (
	byExporter = "exporter" // The exporter names the owner.
	byRequest  = "request"  // The owner has requested GPUs of the node, and assignRequested has chosen this one.
	byMemory   = "memory"   // The owner, or its description, is remembered from an earlier step.
	// The job on a silent GPU is no longer listed. It pays nothing, but may be back after a missed scrape.
	dormant = "dormant"
)

// allocate sets the holders of a node's reporting GPUs, and the leases of all.
func (t *tracker) allocate(h *host) {
	for _, d := range h.devices {
		if d.reporting(t.time) {
			d.holders = t.findHolders(d)
		}
		if len(d.holders) > 0 {
			t.renewLeases(d)
		} else {
			t.expireLeases(d)
		}
	}

	// Find the pods that have requested more GPUs than the exporter names them on.
	for _, q := range h.requests {
		q.named = t.countNamed(h, q)
		// On a node that shares its GPUs, q.gpus counts slices, which may all be on one GPU. One named GPU then
		// suffices.
		if q.named == 0 || (q.named < q.gpus && !h.isSliced) {
			h.unnamed = append(h.unnamed, q)
		}
	}

	// New pods choose first, or an idle one would move to the busy GPU that a new one has taken over.
	var settled []request
	for _, q := range h.unnamed {
		if t.heldAnyAtLastStep(h, q.claims().key()) {
			settled = append(settled, q)
		} else {
			t.assignRequested(h, q)
		}
	}
	for _, q := range settled {
		t.assignRequested(h, q)
	}
	for _, d := range h.devices {
		if d.reporting(t.time) && len(d.holders) == 0 {
			d.keepOwnersWhileBusy()
		}
	}
}

// heldAnyAtLastStep reports whether a pod was confirmed to hold some GPU of a node at the last step.
func (t *tracker) heldAnyAtLastStep(h *host, pod workloadKey) bool {
	for _, d := range h.devices {
		if byPod, _ := t.lastHeld(d, pod); byPod {
			return true
		}
	}
	return false
}

// renewLeases gives a GPU to the holders that its exporter names. One that its scheduler no longer describes keeps its
// team and name.
func (t *tracker) renewLeases(d *device) {
	renewed := make([]lease, 0, 8)
	for i, h := range d.holders {
		next := lease{owner: h.owner, basis: byExporter, confirmed: t.time, scheduled: t.runsOn(d, h.key)}
		if last := d.lease(h.key); last != nil && last.described && !h.described {
			next.owner = last.owner
			next.basis = byMemory
			d.holders[i].owner = last.owner
		}
		if h.isNamed() && !slices.ContainsFunc(renewed, func(l lease) bool { return l.key == h.key }) {
			renewed = append(renewed, next)
		}
	}
	d.leases = append(d.leases[:0], renewed...)
}

// expireLeases ends the leases of workloads that have ended, or that nobody has confirmed for too long.
func (t *tracker) expireLeases(d *device) {
	kept := d.leases[:0]
	for _, l := range d.leases {
		running := t.runsOn(d, l.key)
		isSilent := !d.reporting(t.time)
		isJob := l.key.isJob()
		// Slurm ends the jobs of a dead node, but Kubernetes goes on listing its pods.
		if running && isSilent && (d.host.ready || isJob) {
			l.confirmed = t.time
		}
		l.scheduled = l.scheduled || running

		hasEnded := l.scheduled && !running
		switch {
		case hasEnded && isSilent && isJob:
			l.basis = dormant
		case hasEnded:
			continue
		case l.basis != byRequest:
			l.basis = byMemory
		}

		since := l.confirmed
		if isSilent && !l.scheduled && d.overdue(t.time) {
			// Without stale markers, the last sample has kept confirming the lease for minutes. Counting from the
			// last confirmation would grant maxUnconfirmed twice.
			since = d.sampleTime
		}
		if t.time-since <= maxUnconfirmed.Milliseconds() {
			kept = append(kept, l)
		}
	}
	d.leases = kept
}

// runsOn reports whether a scheduler says that a pod or job runs, and not that it has moved away from a GPU's node.
func (t *tracker) runsOn(d *device, key workloadKey) bool {
	isHere := slices.ContainsFunc(d.host.requests, func(q request) bool { return q.pod == key })
	hasMoved := !isHere && d.host.ready && len(t.inCluster(t.requested[key], d.cluster)) > 0
	return !hasMoved && t.isRunning(d.cluster, key)
}

// runsBatchJob reports whether a scheduler lists a job on a node as running. Slurm ends the jobs of a dead node, so
// this shows that the node is up, even if nothing reports its state.
func (t *tracker) runsBatchJob(h *host) bool {
	isRunning := func(l lease) bool { return l.key.isJob() && l.scheduled && l.confirmed == t.time }
	for _, d := range h.devices {
		if slices.ContainsFunc(d.leases, isRunning) {
			return true
		}
	}
	return false
}

// lease returns the GPU's lease to a pod or job, or nil.
func (d *device) lease(key workloadKey) *lease {
	for i := range d.leases {
		if d.leases[i].key == key {
			return &d.leases[i]
		}
	}
	return nil
}

// countNamed returns how many of a pod's GPUs the exporter accounts for: all if the pod only hosts batch jobs.
func (t *tracker) countNamed(h *host, q request) (n int) {
	c := q.claims()
	// See findJobHost. The stem is the pod's name without its generated suffix, so its sibling pods count too.
	if t.jobHosts[jobHostKey{h.devices[0].cluster, c.stem()}] != 0 {
		return len(h.devices)
	}
	for _, d := range h.devices {
		names := func(r *row) bool { return d.current(r) && r.claims().pod == c.pod }
		holds := func(o holder) bool { return o.key == c.key() }
		if slices.ContainsFunc(d.holders, holds) || (d.reporting(t.time) && slices.ContainsFunc(d.info, names)) {
			n++
		}
	}
	return n
}

// findJobHost notes a pod that has all GPUs of a node on which batch jobs run.
// Such a pod is no owner: its jobs pay, and its other GPUs are free.
func (t *tracker) findJobHost(h *host) {
	if len(h.requests) != 1 || h.requests[0].gpus < len(h.devices) {
		return
	}
	for _, d := range h.devices {
		if slices.ContainsFunc(d.info, func(r *row) bool { return d.current(r) && r.claims().job != "" }) {
			t.jobHosts[jobHostKey{d.cluster, h.requests[0].claims().stem()}] = t.time
		}
	}
}

// assignRequested gives a pod GPUs without an owner, up to the number that it has requested and does not have yet.
func (t *tracker) assignRequested(h *host, q request) {
	// A request for slices does not say how many GPUs the pod has, and the pods of a dead node pay nothing.
	if h.isSliced || h.down {
		return
	}
	key := q.claims().key()
	wanted := q.gpus - q.named
	var candidates []*device
	for _, d := range h.devices {
		l := d.lease(key)
		reporting := d.reporting(t.time)
		switch {
		case !reporting && l != nil: // The pod keeps this silent GPU.
			wanted--
		case h.lapsed && (l == nil || l.basis != byRequest):
		// The scheduler is silent, and the pod may have ended since. It only keeps what it was given before.
		case q.named > 0 && t.misfit(d, key) > maxLikelyMisfit:
			// The exporter names the pod on some GPUs. The rest may have vanished, so do not guess without evidence.
		case reporting && len(d.holders) == 0 && d.isWhole(), h.lacksOnlyExporter() && len(d.leases) == 0:
			// The GPU has no owner. It either reports and is undivided, or is silent only because its exporter is down.
			candidates = append(candidates, d)
		}
	}

	slices.SortStableFunc(candidates, func(a, b *device) int {
		return cmp.Compare(t.misfit(a, key), t.misfit(b, key))
	})
	granted := max(0, min(wanted, len(candidates)))
	for _, d := range candidates[:granted] {
		o := t.ownerOf(d, q.row)
		if l := d.lease(key); l != nil { // The exporter may have known more about it.
			o = l.owner
		}
		if o.isNamed() {
			placed := lease{owner: o, basis: byRequest, confirmed: t.time, scheduled: true, share: 1}
			d.leases = append(d.leases[:0], placed)
		}
		if d.reporting(t.time) {
			d.holders = []holder{{owner: o, row: q.row}}
		}
	}
}

// lastHeld reports whether a pod, and whether anyone, was confirmed to hold a GPU at the last step. Older leases must
// not count, because only the GPU's own ruler knows whether it has stayed busy since.
func (t *tracker) lastHeld(d *device, pod workloadKey) (byPod, byAny bool) {
	for _, l := range d.leases {
		if t.time-l.confirmed <= t.cfg.Interval.Milliseconds() {
			byPod = byPod || l.key == pod
			byAny = true
		}
	}
	return byPod, byAny
}

// The results of misfit, by what a GPU did at the last step.
const (
	misfitOwnAndBusy = iota
	misfitBusy
	misfitOwn
	misfitUnused
	misfitTakenOrFailed

	// maxLikelyMisfit is the highest rank of a GPU that was busy or was the pod's.
	maxLikelyMisfit = misfitOwn
)

// misfit ranks the GPUs that a pod may have. The lowest is the most likely.
func (t *tracker) misfit(d *device, pod workloadKey) int {
	wasOwn, wasHeld := t.lastHeld(d, pod)
	// The bulletin holds what each GPU's own ruler saw at the last step, so all rulers rank the GPUs alike.
	switch hint := t.bulletin.hints[d.id]; {
	case !wasOwn && (wasHeld || hint == hintFailed):
		return misfitTakenOrFailed
	case hint == hintBusy && wasOwn:
		return misfitOwnAndBusy
	case hint == hintBusy:
		return misfitBusy
	case wasOwn:
		return misfitOwn
	}
	return misfitUnused
}

// isWhole reports whether the GPU is not divided into partitions.
func (d *device) isWhole() bool {
	for _, r := range d.info {
		if d.shareOf(r) != 1 {
			return false
		}
	}
	return true
}

// keepOwnersWhileBusy bridges the scrapes in which an exporter has failed to name the workload of a GPU.
// The GPU must be reporting, so that it has a presence row in d.info.
func (d *device) keepOwnersWhileBusy() {
	if len(d.leases) == 0 || known(d.reading(fieldUtilization), 0) < busyThreshold || !d.isWhole() {
		d.leases = nil
	}
	for _, l := range d.leases {
		d.holders = append(d.holders, holder{owner: l.owner, row: d.info[0], share: l.share})
	}
}

// remember notes what the owners of a reporting GPU do with it.
func (d *device) remember(usages []usage) {
	for _, u := range usages {
		if l := d.lease(u.key); l != nil {
			l.share = u.share - u.unknown
			l.unused = u.active == 0
		}
	}
}
