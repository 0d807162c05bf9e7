package gpu

import (
	"cmp"
	"slices"
)

// An exporter usually names the owners of a GPU. If it does not, the GPU belongs to the running pod that has requested
// it, or stays with its last owner until there is evidence that this has ended.

// maxGap is how long a GPU keeps an owner that nobody confirms. A node that has crashed may be charged for that long,
// as it is anyway without staleness markers.
const maxGap = minSilence

// lease is what is remembered of an owner of a GPU.
type lease struct {
	*owner
	basis     string
	confirmed int64 // The last step at which the exporter or the scheduler did.
	scheduled bool  // The scheduler has listed it as running, and so will tell when it ends.

	// As last observed. Only the GPU's own ruler knows these.
	share  float64
	unused bool
}

// Values of lease.basis.
const (
	byExporter = "exporter"
	byRequest  = "request"
	byMemory   = "memory"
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
	for _, q := range h.requests {
		q.named = t.countNamed(h, q)
		if q.named == 0 || (q.named < q.gpus && !h.isSliced) {
			h.unnamed = append(h.unnamed, q)
		}
	}
	// New pods choose first, or an idle one would move to the busy GPU that a new one has taken over.
	var settled []request
	for _, q := range h.unnamed {
		if slices.ContainsFunc(h.devices, func(d *device) bool { own, _ := t.lastHeld(d, q.claims().key()); return own }) {
			settled = append(settled, q)
		} else {
			t.place(h, q)
		}
	}
	for _, q := range settled {
		t.place(h, q)
	}
	for _, d := range h.devices {
		if d.reporting(t.time) && len(d.holders) == 0 {
			d.keepOwnersWhileBusy()
		}
	}
}

// renewLeases gives a GPU to the holders that its exporter names. One that its scheduler no longer describes keeps its
// team and name.
func (t *tracker) renewLeases(d *device) {
	renewed := make([]lease, 0, 8)
	for i, h := range d.holders {
		next := lease{owner: h.owner, basis: byExporter, confirmed: t.time, scheduled: t.runsOn(d, h.key)}
		if last := d.lease(h.key); last != nil && last.described && !h.described {
			next.owner, next.basis = last.owner, byMemory
			d.holders[i].owner = last.owner
		}
		if h.labels != nil && !slices.ContainsFunc(renewed, func(l lease) bool { return l.key == h.key }) {
			renewed = append(renewed, next)
		}
	}
	d.leases = append(d.leases[:0], renewed...)
}

// expireLeases ends the leases of workloads that have ended, or that nobody has confirmed for too long.
func (t *tracker) expireLeases(d *device) {
	kept := d.leases[:0]
	for _, l := range d.leases {
		running, isSilent, isJob := t.runsOn(d, l.key), !d.reporting(t.time), l.key.isJob()
		// Slurm ends the jobs of a dead node, but Kubernetes goes on listing its pods.
		if running && isSilent && (d.host.ready || isJob) {
			l.confirmed = t.time
		}
		l.scheduled = l.scheduled || running
		switch hasEnded := l.scheduled && !running; {
		case hasEnded && isSilent && isJob:
			l.basis = dormant
		case hasEnded:
			continue
		case l.basis != byRequest:
			l.basis = byMemory
		}
		since := l.confirmed
		if isSilent && !l.scheduled && d.overdue(t.time) { // Without staleness markers, it has had its gap already.
			since = d.sampleTime
		}
		if t.time-since <= maxGap.Milliseconds() {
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

// lease returns that of a pod or job, or nil.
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
	if t.jobHosts[hostKey{h.devices[0].cluster, c.stem()}] != 0 {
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
func (t *tracker) findJobHost(h *host) {
	if len(h.requests) != 1 || h.requests[0].gpus < len(h.devices) {
		return
	}
	for _, d := range h.devices {
		if slices.ContainsFunc(d.info, func(r *row) bool { return d.current(r) && r.claims().job != "" }) {
			t.jobHosts[hostKey{d.cluster, h.requests[0].claims().stem()}] = t.time
		}
	}
}

// place gives a pod as many GPUs without an owner as it has requested.
func (t *tracker) place(h *host, q request) {
	if h.isSliced || h.down {
		return
	}
	key, wanted := q.claims().key(), q.gpus-q.named
	var candidates []*device
	for _, d := range h.devices {
		l, reporting := d.lease(key), d.reporting(t.time)
		switch {
		case !reporting && l != nil:
			wanted--
		case h.lapsed && (l == nil || l.basis != byRequest): // The pod may have ended since.
		case q.named > 0 && t.misfit(d, key) > maxLikelyMisfit: // Its other GPU may have vanished.
		case reporting && len(d.holders) == 0 && d.isWhole(), h.lacksOnlyExporter() && len(d.leases) == 0:
			candidates = append(candidates, d)
		}
	}
	slices.SortStableFunc(candidates, func(a, b *device) int { return cmp.Compare(t.misfit(a, key), t.misfit(b, key)) })
	for _, d := range candidates[:max(0, min(wanted, len(candidates)))] {
		o := t.ownerOf(d, q.row)
		if l := d.lease(key); l != nil { // The exporter may have known more about it.
			o = l.owner
		}
		if o.labels != nil {
			d.leases = append(d.leases[:0], lease{owner: o, basis: byRequest, confirmed: t.time, scheduled: true, share: 1})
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
			byPod, byAny = byPod || l.key == pod, true
		}
	}
	return byPod, byAny
}

// maxLikelyMisfit is the highest rank of a GPU that was busy or was the pod's.
const maxLikelyMisfit = 2

// misfit ranks the GPUs that a pod may have. The lowest is the most likely.
func (t *tracker) misfit(d *device, pod workloadKey) int {
	wasOwn, wasHeld := t.lastHeld(d, pod)
	switch hint := t.bulletin.hints[d.id]; {
	case !wasOwn && (wasHeld || hint == hintFailed):
		return 4
	case hint == hintBusy && wasOwn:
		return 0
	case hint == hintBusy:
		return 1
	case wasOwn:
		return 2
	}
	return 3
}

func (d *device) isWhole() bool {
	return !slices.ContainsFunc(d.info, func(r *row) bool { return d.shareOf(r) != 1 })
}

// keepOwnersWhileBusy bridges the scrapes in which an exporter has failed to name the workload of a GPU.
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
			l.share, l.unused = u.share-u.unknown, u.active == 0
		}
	}
}
