package failure

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/varvedb/varve/gpu/allocation"
	"github.com/varvedb/varve/gpu/inventory"
	"github.com/varvedb/varve/gpu/source"
)

const (
	// togetherWithin is how close in time the parts of a node in service must fail to be one failure.
	togetherWithin = time.Hour
	// maxEvictionDelay is how soon after closing a node an operator acts on it, if the operator does not mean to wait for
	// its jobs. A node that still runs a job after this time is draining, not under repair.
	maxEvictionDelay = time.Hour
	// maxListLag is how long a scheduler's metrics can go on showing a job that has ended.
	maxListLag = 2 * time.Minute
)

// node is what is remembered of a node.
type node struct {
	key        source.NodeKey
	host       *allocation.Host // Nil once the node has left the GPU inventory. Its faults may still stop jobs.
	lastListed int64            // The last step at which a scheduler described it.
	lastHeld   int64            // The last step at which the scheduler had a workload on this node.
	faults     []*evidence
	holds      []hold
	unplaced   []allocation.Unplaced // That of its host at the previous step.

	outage     outage // The node is closed, or does not respond to its scheduler.
	withdrawal outage // The node is in service, but its scheduler does not offer some of its GPUs.
}

// watchedHosts returns the nodes that can fail. One without an exporter is like one whose exporter has long been
// silent. It counts while a workload pays for it, and through an outage that begins then; see isWatched.
func watchedHosts(
	held *allocation.Tracker, isWatched func(source.NodeKey) bool,
) map[source.NodeKey]*allocation.Host {
	hosts := maps.Clone(held.Hosts)
	for h := range held.UnseenHosts() {
		matters := len(h.Unplaced) > 0 || (h.IsOutOfService() && isWatched(h.NodeKey))
		if h.Listed && matters && hosts[h.NodeKey] == nil {
			hosts[h.NodeKey] = h
		}
	}
	return hosts
}

// isWatched reports whether a node was watched without an exporter at the last step. One that has just left the GPU
// inventory was not, so that its failures end.
func (t *Tracker) isWatched(key source.NodeKey) bool {
	n := t.nodes[key]
	return n != nil && n.host != nil && len(n.host.GPUs) == 0
}

// outage is a period in which the scheduler does not offer something. The zero value means none.
type outage struct {
	since    int64
	closedAt int64 // When the node was closed, or 0 while it only fails to respond.
	planned  bool  // A source or an operator has called the outage maintenance.
	excused  bool  // Its start is no failure: the node has never been in service, or an operator says so.
	failure  *Failure
}

// wasExpected reports whether the node may go down without having failed.
func (o *outage) wasExpected() bool {
	return o.planned || o.excused || (o.closedAt != 0 && o.closedAt <= o.since)
}

// struckWhileDraining reports whether a fault began while a closed node was still waiting for a job to end. No repair
// has begun then, so the fault counts as on a node in service. Under Slurm, a node may drain for days.
func (t *Tracker) struckWhileDraining(n *node, e *evidence) bool {
	o := &n.outage
	wasLeftRunning := o.closedAt != 0 && !o.excused && e.Since > o.closedAt+maxEvictionDelay.Milliseconds()
	// Slurm ends the job as it marks the node down, so the previous step counts too.
	jobOutlastedIt := n.lastHeld >= t.previous && n.lastHeld > e.Since+maxListLag.Milliseconds()
	return wasLeftRunning && jobOutlastedIt
}

// isUnlisted reports whether the node's scheduler has stopped describing it.
func (n *node) isUnlisted() bool { return n.lastListed != 0 && !n.host.Listed }

// gpuOf returns the GPU of a fault, or nil.
func (n *node) gpuOf(e *evidence) *allocation.GPU {
	for _, d := range n.host.GPUs {
		if d.ID == e.GPUID {
			return d
		}
	}
	return nil
}

func (t *Tracker) verdictOf(n *node) *Verdict {
	return t.verdicts[verdictKey{node: n.key}]
}

// updateOutage begins and ends the outage and the withdrawal of a node.
func (t *Tracker) updateOutage(n *node, isFirstSight bool) {
	h, o, now := n.host, &n.outage, t.step.Time
	switch {
	case h.IsOutOfService():
		o.since = cmp.Or(o.since, now)
		o.planned = o.planned || len(h.Maintenance) > 0
		o.excused = o.excused || isFirstSight
		if h.Closed {
			o.closedAt = cmp.Or(o.closedAt, now)
		}
		return
	case n.isUnlisted():
		return
	case o.since != 0: // The node is back. Whatever has ended by now was repaired, or was part of the work.
		n.faults = slices.DeleteFunc(n.faults, func(e *evidence) bool {
			mayReturn := e.standing && !o.excused // The standing faults of a new node only belonged to its boot.
			return !t.isCurrent(e) && !mayReturn
		})
		*o = outage{}
	}

	if !slices.ContainsFunc(h.GPUs, func(d *allocation.GPU) bool { return d.Withdrawn }) {
		n.withdrawal = outage{}
	} else if n.withdrawal.since == 0 {
		n.withdrawal = outage{since: now, closedAt: now, excused: isFirstSight}
	}
}

// judge opens the failures that the state of a node shows, and keeps open those that have not been repaired.
func (t *Tracker) judge(n *node) {
	t.applyVerdict(n)
	if t.verdictOf(n).dismisses() {
		return
	}
	for _, e := range n.faults {
		if e.failure == nil && t.isCurrent(e) && t.isFailureInItself(n, e) {
			t.open(n, e, cmp.Or(e.Since, t.step.Time))
		}
	}
	t.explain(n, &n.outage)
	t.explain(n, &n.withdrawal)
	for _, e := range n.faults {
		if e.failure != nil && t.isCurrent(e) {
			t.keepOpen(e.failure)
		}
	}
}

// isFailureInItself reports whether a fault needs no further consequence.
func (t *Tracker) isFailureInItself(n *node, e *evidence) bool {
	switch e.Kind {
	case inventory.KindFatal, inventory.KindDeclared:
		return true
	case inventory.KindDisabling:
		return n.outage.since == 0 || t.struckWhileDraining(n, e)
	}
	return e.endedJob && t.isLongSilence(n, e)
}

// isUnexplainedSilence reports whether a node is silent, and no scheduler says whether it is up.
func (t *Tracker) isUnexplainedSilence(n *node, e *evidence) bool {
	lacksScheduler := !n.host.Ready && n.outage.since == 0 && !n.isUnlisted()
	return e.Kind == inventory.KindSilence && t.isCurrent(e) && !e.standing && lacksScheduler
}

// isLongSilence reports whether an unexplained silence has outlasted a restart of the exporter.
func (t *Tracker) isLongSilence(n *node, e *evidence) bool {
	return t.isUnexplainedSilence(n, e) && t.step.Since(e.Since) > source.MinSilence
}

// explain makes an outage a failure if a fault is its cause.
func (t *Tracker) explain(n *node, o *outage) {
	if o.since == 0 {
		return
	}
	if o.failure == nil {
		causes := slices.DeleteFunc(slices.Clone(n.faults), func(e *evidence) bool { return !t.explains(n, e, o) })
		if len(causes) == 0 {
			return
		}
		if o.closedAt != 0 && t.step.Time > o.closedAt+t.step.Length() {
			o.since = t.step.Time // For example, a node fails its test after an upgrade. The time so far stays planned.
		}
		best := slices.MinFunc(causes, compareEvidence)
		if best.failure == nil {
			if i := slices.IndexFunc(causes, t.isSharedCause); i >= 0 {
				best = causes[i] // With the same cause and start, both records are one incident.
			}
			t.open(n, best, t.startOfFailure(n, o, best))
		}
		o.failure = best.failure
		if o == &n.outage {
			t.find(outageOf(n), o.since, o.failure)
		}
		for _, e := range causes {
			t.join(n, e, o.failure)
		}
	}
	t.keepOpen(o.failure)
	if o != &n.outage {
		return
	}
	o.failure.hadOutage = true
	for _, e := range n.faults { // What is found during a repair is part of the failure.
		if t.isCurrent(e) && !e.standing {
			t.join(n, e, o.failure)
		}
	}
}

// isSharedCause reports whether a fault is the cause of a failure that names no node.
func (t *Tracker) isSharedCause(e *evidence) bool {
	f := t.failures[e.sharedID]
	return e.failure == nil && f != nil && f.cause == e.Statement
}

// startOfFailure dates the failure behind an outage. A scheduler takes minutes to notice that a node has died, so such
// a failure is dated from the node's last sample.
func (t *Tracker) startOfFailure(n *node, o *outage, best *evidence) int64 {
	// A remediation can close a node before the second look at a missing GPU, or long after a link has stopped a job.
	hadEffect := best.disables() || best.sharedID != ""
	if hadEffect && best.Since != 0 {
		return min(o.since, best.Since)
	}
	isSilence := func(e *evidence) bool { return e.Kind == inventory.KindSilence && t.isCurrent(e) }
	if slices.ContainsFunc(n.faults, isSilence) && t.wasHeardUntil(n, o.since) {
		return min(o.since, lastSample(n.host))
	}
	return o.since
}

// wasHeardUntil reports whether a node's exporter worked until shortly before a time.
func (t *Tracker) wasHeardUntil(n *node, at int64) bool {
	return at-lastSample(n.host) <= (source.MinSilence + maxListLag + t.step.Config.Interval).Milliseconds()
}

func (n *node) hasSingledOutGPUs() bool {
	return n.host.Withdrawn > 0 && n.host.Withdrawn < len(n.host.GPUs)
}

// ongoing returns the failure of a node that a further fault is part of, or nil.
func (t *Tracker) ongoing(n *node, e *evidence) *Failure {
	if n.outage.failure != nil {
		return n.outage.failure
	}
	for _, other := range n.faults {
		if other.failure == nil || !t.isCurrent(other) {
			continue
		}
		isSwitchedOffForRepair := e.Kind == inventory.KindSilence && other.disables()
		if isSwitchedOffForRepair || t.step.Since(other.failure.since) <= togetherWithin {
			return other.failure
		}
	}
	return nil
}

// open assigns a failure to a fault that has had a consequence. The fault joins the node's ongoing failure, or else
// opens a new one.
func (t *Tracker) open(n *node, e *evidence, since int64) {
	// A node that dies again before its exporter is back has the same last sample, and so continues the same failure.
	id := newID(since, n.key.Cluster, n.key.Node, e.Reason)
	f := cmp.Or(t.ongoing(n, e), t.failures[id])
	if f == nil {
		rack, model := n.host.RackAndModel()
		if d := n.gpuOf(e); d != nil {
			rack, model = d.Rack, d.Model
		}
		f = t.add(&Failure{ID: id, NodeKey: n.key, rack: rack, model: model, cause: e.Statement, since: since})
		t.listVictims(n, f, e)
		if !e.disables() {
			t.countFailedPart(n, e, f)
		}
	}
	t.join(n, e, f)
	t.keepOpen(f)
}

// add returns the known failure that has the ID of f. If there is none, it adds f and returns it.
func (t *Tracker) add(f *Failure) *Failure {
	t.failures[f.ID] = cmp.Or(t.failures[f.ID], f)
	return t.failures[f.ID]
}

// join makes a fault one of the reasons of a failure, unless the fault already belongs to a failure.
func (t *Tracker) join(n *node, e *evidence, f *Failure) {
	if e.failure != nil {
		return
	}
	e.failure = f
	t.backdate(n, e)
	if e.disables() {
		t.countFailedPart(n, e, f)
	}
}

// countFailedPart records that a part has failed.
func (t *Tracker) countFailedPart(n *node, e *evidence, f *Failure) {
	pairs := []string{"reason", e.Reason, "source", e.Source, "failure", f.ID}
	if d := n.gpuOf(e); d != nil {
		t.out.Begin(d.Location())
		t.out.Add(MetricFailedParts, 1, append(pairs, "model", d.Model)...)
	} else {
		t.out.AddTotal(MetricFailedParts, 1, n.host.Labels(pairs...)...)
	}
}

// remove ends the outages of a node that has left the GPU inventory. The node has died if its scheduler has removed it
// without notice while it had a workload.
func (t *Tracker) remove(n *node, byScheduler bool) {
	h := n.host
	hadWorkload := slices.ContainsFunc(h.GPUs, func(d *allocation.GPU) bool { return len(d.Leases) > 0 })
	wasExpected := n.outage.wasExpected() || len(h.Maintenance) > 0 || t.verdictOf(n).dismisses()
	if byScheduler && hadWorkload && !wasExpected && n.outage.failure == nil {
		positions := n.indexHolds()
		for _, d := range h.GPUs {
			n.extendHolds(positions, d.Leases, hold{gpuID: d.ID, last: t.previous})
		}
		e := t.note(n, t.silenceOf(h))
		if e.failure == nil && !e.standing {
			t.open(n, e, cmp.Or(e.Since, t.step.Time))
		}
	}
	faults := slices.DeleteFunc(n.faults, func(e *evidence) bool { return e.failure == nil })
	for _, e := range faults {
		e.seen = min(e.seen, e.failure.lastOpen) // The fault must be forgotten no later than its failure.
	}
	*n = node{key: n.key, faults: faults, holds: n.holds}
}

// isOverruled reports whether an operator says that a node has no failure now, or has declared a failure that is over.
// A failure that was declared for a workload always counts as over: updateBlock declares it again at each step.
func (t *Tracker) isOverruled(f *Failure) bool {
	if f == nil {
		return false
	}
	v := t.verdicts[verdictKey{node: f.NodeKey}]
	if v != nil || f.cause.Source != OperatorSource {
		return v.dismisses()
	}
	// A declared failure ends with the verdict's range, unless it includes a fault that is a failure by itself.
	n := t.nodes[f.NodeKey]
	standsAlone := func(e *evidence) bool {
		return e.failure == f && t.isCurrent(e) && (e.disables() || n.host.IsClosedFor(e.Statement))
	}
	return n == nil || n.host == nil || !slices.ContainsFunc(n.faults, standsAlone)
}

// applyVerdict detaches a node from the failures that are overruled. What an operator has dismissed does not become
// a failure after the verdict's range either, unless a GPU is still disabled.
func (t *Tracker) applyVerdict(n *node) {
	isDismissed := t.verdictOf(n).dismisses()
	for _, o := range []*outage{&n.outage, &n.withdrawal} {
		if t.isOverruled(o.failure) {
			o.failure = nil
			o.since = t.step.Time
			o.excused = true
		}
		if isDismissed && o.since != 0 {
			o.excused = true
			o.planned = true
		}
	}
	hasExpired := func(e *evidence) bool { return e.Kind == inventory.KindDeclared && !t.isCurrent(e) }
	n.faults = slices.DeleteFunc(n.faults, hasExpired)
	for _, e := range n.faults {
		switch {
		case !isDismissed && !t.isOverruled(e.failure):
		case e.disables():
			e.failure = nil
			e.Since = 0
		default:
			e.makeStanding()
		}
	}
}
