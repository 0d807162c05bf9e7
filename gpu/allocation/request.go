package allocation

import (
	"cmp"
	"math"
	"slices"
	"strings"

	"github.com/varvedb/varve/gpu/source"
)

// Request is the scheduler's statement that a running pod or job has a number of GPUs on a node.
type Request struct {
	row      *source.Row
	Workload source.WorkloadKey // Unlike the row, the key is still valid at the next step.
	gpus     int
	profiles []string // One for each MIG instance that it has besides.
	// mayShare is set if gpus counts MIG instances that fill their GPUs. The node's capacity omits those, and so does not
	// show whether they are time-sliced.
	mayShare bool
}

// maxRequest bounds the amount of one row, which may be any number.
const maxRequest = 256

func (t *Tracker) addRequest(h *Host, r *source.Row) {
	key := r.Claims().Key()
	i, exists := h.requestOf[key]
	if !exists {
		if h.requestOf == nil {
			h.requestOf = map[source.WorkloadKey]int{}
		}
		i = len(h.requests)
		h.requestOf[key] = i
		h.requests = append(h.requests, Request{row: r, Workload: key})
	}
	q, amount := &h.requests[i], int(max(0, min(math.Ceil(r.Value), maxRequest)))
	// A node whose product names a profile calls its instances GPUs.
	profile := cmp.Or(requestedProfile(r), profileIn(h.product))
	// A GPU with a single instance, such as a 7g, is whole.
	fillsGPU := func(d *GPU) bool { return t.step.ShareOf(d.Model, profile) == 1 }
	if profile != anyProfile && !slices.ContainsFunc(h.GPUs, fillsGPU) {
		q.profiles = append(q.profiles, slices.Repeat([]string{profile}, amount)...)
		return
	}
	q.gpus += amount
	q.mayShare = q.mayShare || (requestedProfile(r) != anyProfile && !key.IsJob())
}

func (h *Host) hasRequest(key source.WorkloadKey) bool {
	_, exists := h.requestOf[key]
	return exists
}

// lists reports whether the scheduler gives the index of a GPU for the request, as Slurm does.
func (q Request) lists(d *GPU) bool {
	indexes := q.row.First(q.row.Labels.Index)
	return indexes != "" && slices.Contains(strings.Split(indexes, ","), d.Index)
}

// allocate sets the holders of a node's reporting GPUs, and the leases of all its GPUs.
func (t *Tracker) allocate(h *Host) {
	// Start from the exporter's labels, and take away what the scheduler contradicts.
	for _, d := range h.GPUs {
		d.LastLeases = append(d.LastLeases[:0], d.Leases...)
		t.findHolders(d)
	}
	t.compareLabels(h)
	for _, d := range h.GPUs {
		earlier := len(d.Overruled)
		d.overrule(func(key source.WorkloadKey) bool { return key.IsJob() && h.ListTime != 0 && t.isOldStray(h, key) })
		d.deleted = append(d.deleted, d.Overruled[earlier:]...)
	}
	for _, q := range h.requests {
		h.trim(q)
		t.dropMisfits(h, q)
	}
	t.dropVagueLabels(h)
	for _, d := range h.GPUs {
		t.unshare(d)
		if len(d.Holders) > 0 {
			t.renewLeases(d)
		} else {
			t.expireLeases(d)
		}
	}

	// Then give each request what it still lacks. New workloads choose first, or an idle workload would move to the busy
	// GPU that a new workload has taken over.
	for _, q := range h.requests {
		// On a node that shares its GPUs, q.gpus counts slices, which may all be on one GPU.
		named := t.countNamed(h, q)
		isShort := named == 0 || (named < min(q.gpus, len(h.GPUs)) && !h.IsSliced && !q.mayShare)
		if isShort && !h.hasJustEnded(q.Workload) {
			h.Unnamed = append(h.Unnamed, q)
		}
	}
	// If the exporter shows too few GPUs, that would make the workloads take turns, so the new ones choose last.
	choosesFirst := func(q Request) bool { return h.hasLease(q.Workload) == (h.unseenGPUs() > 0) }
	slices.SortStableFunc(h.Unnamed, func(a, b Request) int { return TrueFirst(choosesFirst(a), choosesFirst(b)) })
	for _, q := range h.Unnamed {
		t.fill(h, q)
	}
	t.fillInstances(h)
	for _, d := range h.GPUs {
		if d.Reporting(t.step.Time) && len(d.Holders) == 0 {
			d.keepOwnersWhileBusy()
		}
	}
}

// compareLabels notes since which scrape the exporter has disagreed with the scheduler about each workload. Each of the
// two sees a start or an end up to a minute late, and the one with the newer data is right.
//
// A stray is a workload that the exporter names, but that the scheduler does not have on the node. If its label
// appeared at 10:00:30, a list from 10:00:00 says nothing about it, but a list from 10:01:00 shows the label to be left
// over. An unlabeled workload is the opposite: the scheduler has it, but the exporter has stopped naming it.
func (t *Tracker) compareLabels(h *Host) {
	if h.Reporting == 0 { // The labels will be the same after a restart of the exporter.
		return
	}
	strays, unlabeled := h.strays, h.unlabeled
	h.strays, h.unlabeled = nil, nil
	if h.asOf == 0 && len(h.requests) == 0 {
		return
	}
	for _, d := range h.GPUs {
		for _, o := range d.Holders {
			if !t.isStray(h, o) {
				continue
			}
			since, continues := strays[o.Key]
			if !continues && !h.hasLease(o.Key) { // With a lease, the label is old, and it is the list that has changed.
				since = d.SampleTime
			}
			setTime(&h.strays, o.Key, since)
		}
	}

	for _, q := range h.requests {
		if h.asOf == 0 || t.countNamed(h, q) > 0 {
			continue
		}
		since := unlabeled[q.Workload]
		for _, d := range h.GPUs {
			if l := d.lease(q.Workload); l != nil && l.basis == byExporter && d.Reporting(t.step.Time) {
				since = d.SampleTime
			}
		}
		if since > h.asOf {
			setTime(&h.unlabeled, q.Workload, since)
		}
	}
}

func (t *Tracker) isStray(h *Host, o Holder) bool {
	if !o.IsNamed() || h.hasRequest(o.Key) {
		return false
	}
	// A workload that runs without any request has its GPUs by other means, such as shards or a DRA claim.
	isElsewhere := len(t.step.On(t.step.Requested, h.NodeKey, o.Key)) > 0
	return isElsewhere || !t.step.IsRunning(h.NodeKey, o.Key)
}

// isOldStray reports whether a stray's label is older than the scheduler's list. An undated list counts as a step old.
func (t *Tracker) isOldStray(h *Host, key source.WorkloadKey) bool {
	since, isStray := h.strays[key]
	return isStray && since <= cmp.Or(h.ListTime, t.step.Time-t.step.Length())
}

// hasJustEnded reports whether the exporter has dropped a workload's labels since the scheduler listed it.
func (h *Host) hasJustEnded(key source.WorkloadKey) bool { return h.unlabeled[key] > h.asOf }

// hasJustStarted reports whether the exporter has begun to name a pod since its scheduler was scraped. The label
// of a batch job may also be left over, which the checks must show.
func (h *Host) hasJustStarted(key source.WorkloadKey) bool {
	return !key.IsJob() && h.asOf != 0 && h.strays[key] > h.asOf
}

// WasJustReleased reports whether the scheduler has ended a workload of the GPU since its last sample, which thus still
// shows that workload at work.
func (d *GPU) WasJustReleased() bool {
	hasLeft := func(l Lease) bool { return slices.Contains(d.Overruled, l.Key) }
	return d.Host.asOf > d.SampleTime && slices.ContainsFunc(d.LastLeases, hasLeft)
}

// isCounted reports whether a GPU is one unit of the scheduler's amounts.
func (d *GPU) isCounted() bool { return !d.Host.IsSliced && len(d.Grants) == 0 && d.IsWhole() }

func (d *GPU) isHeldBy(key source.WorkloadKey) bool {
	return slices.ContainsFunc(d.Holders, func(o Holder) bool { return o.Key == key })
}

// overrule takes a GPU away from some of the workloads that its exporter names.
func (d *GPU) overrule(hasLeft func(source.WorkloadKey) bool) {
	for _, o := range d.Holders {
		if hasLeft(o.Key) {
			d.Overruled = append(d.Overruled, o.Key)
		}
	}
	d.Holders = slices.DeleteFunc(d.Holders, func(o Holder) bool { return slices.Contains(d.Overruled, o.Key) })
	d.Leases = slices.DeleteFunc(d.Leases, func(l Lease) bool { return slices.Contains(d.Overruled, l.Key) })
}

// trim takes away the GPUs on which the exporter names a workload beyond its request.
func (h *Host) trim(q Request) {
	named := make([]*GPU, 0, 8)
	for _, d := range h.GPUs {
		if d.isHeldBy(q.Workload) && d.isCounted() {
			named = append(named, d)
		}
	}
	if len(named) <= q.gpus {
		return
	}
	slices.SortStableFunc(named, func(a, b *GPU) int {
		return cmp.Or(TrueFirst(q.lists(a), q.lists(b)), cmp.Compare(len(a.Holders), len(b.Holders)))
	})
	for _, d := range named[q.gpus:] {
		d.overrule(func(key source.WorkloadKey) bool { return key == q.Workload })
	}
}

// unshare gives a GPU on which the exporter names several workloads to the first that has requested whole GPUs.
func (t *Tracker) unshare(d *GPU) {
	h := d.Host
	if len(d.Holders) < 2 || !d.isCounted() {
		return
	}
	i := slices.IndexFunc(d.Holders, func(o Holder) bool { return h.hasRequest(o.Key) })
	if i < 0 {
		return
	}
	first := d.Holders[i].Key
	// Pods request time slices under the name of whole GPUs. Only the node's capacity shows that they do not.
	isExclusive := first.IsJob() || (h.capacity <= float64(len(h.GPUs)) && !h.requests[h.requestOf[first]].mayShare)
	d.overrule(func(key source.WorkloadKey) bool { return key != first && (isExclusive || t.isOldStray(h, key)) })
}

// countNamed returns how many of a workload's GPUs the exporter accounts for. For a pod that only hosts batch jobs, it
// returns the number of all GPUs of the node.
func (t *Tracker) countNamed(h *Host, q Request) (n int) {
	c := q.row.Claims()
	if t.isJobHost(h.Cluster, c) {
		return len(h.GPUs)
	}
	for _, d := range h.GPUs {
		if hasBothKinds := q.gpus > 0 && len(q.profiles) > 0; hasBothKinds && !d.IsWhole() {
			continue
		}
		// The holder is then a job inside the pod, or is unnamed because the pod only reserves the GPU.
		namesPod := func(o Holder) bool { return !q.Workload.IsJob() && o.Row.Claims().Pod == c.Pod }
		if d.isHeldBy(q.Workload) || slices.ContainsFunc(d.Holders, namesPod) {
			n++
		}
	}
	return n
}

// fill gives a workload further GPUs of a node, up to the number that it has requested.
func (t *Tracker) fill(h *Host, q Request) {
	if h.IsSliced { // A request for slices does not say how many GPUs the pod has.
		return
	}
	wanted := q.gpus - t.countNamed(h, q)
	var candidates []*GPU
	for _, d := range h.GPUs {
		if !d.Reporting(t.step.Time) && d.lease(q.Workload) != nil { // The workload keeps this silent GPU.
			wanted--
		} else if t.canTake(q, d) {
			candidates = append(candidates, d)
		}
	}

	isOwn := func(d *GPU) bool { return d.lease(q.Workload) != nil }
	isSuitable := func(d *GPU) bool { return isOwn(d) || (len(d.Leases) == 0 && !d.IsFaulty()) }
	slices.SortStableFunc(candidates, func(a, b *GPU) int {
		return cmp.Or(
			TrueFirst(q.lists(a), q.lists(b)),
			TrueFirst(isSuitable(a), isSuitable(b)),
			TrueFirst(a.isBusy(), b.isBusy()),
			TrueFirst(isOwn(a), isOwn(b)),
		)
	})
	granted := max(0, min(wanted, len(candidates)))
	for _, d := range candidates[:granted] {
		t.grant(q, d)
	}
}

// canTake reports whether a request may be given a GPU.
func (t *Tracker) canTake(q Request, d *GPU) bool {
	h := d.Host
	if q.row.IsLastKnown {
		// The workload may have ended since its scheduler fell silent, so it only keeps what it was given.
		l := d.lease(q.Workload)
		return l != nil && l.basis == byRequest && len(d.Holders) == 0
	}
	if !d.Reporting(t.step.Time) {
		lacksOnlySamples := h.Ready && (h.Reporting == 0 || !d.IsMissing())
		return lacksOnlySamples && len(d.Leases) == 0
	}
	// A batch job does not give way to a pod, because the job may run inside that pod.
	stays := func(o Holder) bool {
		isOnlyMemory := !o.IsNamed() && showsTakenPartition(o.Row)
		return !isOnlyMemory && (o.Key.IsJob() || !t.isOldStray(h, o.Key))
	}
	return d.IsWhole() && !slices.ContainsFunc(d.Holders, stays)
}

// leaseByRequest returns a workload's lease on a GPU that the exporter does not name it on. last may be nil.
func (t *Tracker) leaseByRequest(q Request, d *GPU, last *Lease) Lease {
	o := t.ownerOf(d, q.row)
	next := Lease{basis: byRequest, Confirmed: t.step.Time, scheduled: true, Share: 1}
	if t.step.IsReservation(q.Workload.Namespace) {
		o = &Owner{}
	}
	if last != nil {
		// The exporter may have known more about the workload. Otherwise the scheduler's latest description counts.
		next.wasLabeled = last.wasLabeled || last.basis != byRequest
		knowsLess := q.row.IsLastKnown || !o.IsNamed() || o.knowsLessThan(last.Owner)
		if next.wasLabeled || knowsLess {
			o = last.Owner
		}
	}
	next.Owner = o
	return next
}

func (t *Tracker) grant(q Request, d *GPU) {
	next := t.leaseByRequest(q, d, d.lease(q.Workload))
	d.overrule(func(key source.WorkloadKey) bool { return key.Name != "" })
	if next.IsNamed() {
		d.Leases = append(d.Leases[:0], next)
	}
	if d.Reporting(t.step.Time) {
		d.Holders = []Holder{{Owner: next.Owner, Row: q.row}}
	}
}
