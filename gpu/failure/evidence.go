package failure

import (
	"cmp"
	"slices"
	"time"

	"github.com/varvedb/varve/gpu/allocation"
	"github.com/varvedb/varve/gpu/inventory"
	"github.com/varvedb/varve/gpu/source"
)

const (
	// standingAfter is how long a node must be in service with a fault for the fault to become standing.
	standingAfter = time.Hour
	// faultMemory is how long a fault can have consequences after it has ended. A GPU cools down once its job has been
	// moved, and its node is cordoned only then.
	faultMemory = 15 * time.Minute
	// maxUnlisted is how long a node keeps its outage and its stated faults once its scheduler stops describing it.
	maxUnlisted = 24 * time.Hour
)

// The reasons of a node that has stopped answering.
const (
	reasonSilent  = "node not reporting"
	reasonUnready = "node not ready"
)

// evidence is a current or recent fault of a node, and what has come of it.
type evidence struct {
	inventory.Fault
	noticed, seen int64 // The first and the last step at which the fault was present.
	// A standing fault was there when its node was first seen, or the node has long been in service with it. Such a fault
	// is shown, but is never the cause of a failure.
	standing       bool
	toleratedSince int64 // Since when the node has been in service with the fault, or 0.
	endedJob       bool  // A job that was at work on the node has ended with the fault; see noteEndedJobs.
	failure        *Failure
	// If the fault is a sign of a failure that names no node, the ID of that failure; see openShared.
	sharedID string
}

// disables reports whether the fault disables a GPU. A GPU has one such fault at a time, whose reason can change.
func (e *evidence) disables() bool {
	return e.Kind == inventory.KindFatal || e.Kind == inventory.KindDisabling
}

// isSymptom reports whether the fault says that a node is down, but not why.
func (e *evidence) isSymptom() bool {
	return e.Kind == inventory.KindSilence || e.Kind == inventory.KindUnready
}

// isTolerable reports whether a node can do its work with the fault, so that the fault can become standing.
func (e *evidence) isTolerable() bool {
	return e.Kind == inventory.KindLink || e.Kind == inventory.KindStated || e.Kind == inventory.KindWarning
}

func (e *evidence) makeStanding() {
	*e = evidence{Fault: e.Fault, seen: e.seen, standing: true}
	e.Since = 0
}

func (t *Tracker) isCurrent(e *evidence) bool { return e.seen == t.step.Time }

// compareEvidence puts first the fault that explains a consequence best.
func compareEvidence(a, b *evidence) int {
	kinds := []inventory.FaultKind{
		inventory.KindFatal, inventory.KindDisabling, inventory.KindLink, inventory.KindStated, inventory.KindDeclared,
		inventory.KindWarning, inventory.KindSilence, inventory.KindUnready,
	}
	return cmp.Or(
		cmp.Compare(b.seen, a.seen),
		allocation.TrueFirst(a.failure != nil, b.failure != nil),
		cmp.Compare(slices.Index(kinds, a.Kind), slices.Index(kinds, b.Kind)),
		cmp.Compare(a.Since, b.Since),
		cmp.Compare(a.Reason, b.Reason), cmp.Compare(a.Source, b.Source), cmp.Compare(a.GPUID, b.GPUID),
	)
}

// observe brings the faults and the outage of a node up to date. signals has the faults of its ports and its coolant.
func (t *Tracker) observe(h *allocation.Host, signals []inventory.Fault, isUnmonitored bool) *node {
	n := t.nodes[h.NodeKey]
	isNew := n == nil || n.host == nil
	if isNew {
		n = &node{key: h.NodeKey}
		t.nodes[h.NodeKey] = n
	}
	isNewToScheduler := isNew || (h.Listed && n.lastListed == 0)
	isNewToExporter := isNew || (len(n.host.GPUs) == 0 && len(h.GPUs) > 0)
	t.setHost(n, h)

	for _, f := range slices.Concat(signals, t.currentFaults(n, isUnmonitored)) {
		e := t.note(n, f)
		// A fault that is in a source's first report of the node may always have been there.
		isFirstSight := isNewToExporter
		if e.Kind == inventory.KindStated {
			isFirstSight = isNewToScheduler
		}
		if isFirstSight && e.isTolerable() {
			e.makeStanding()
		}
	}
	for _, e := range n.faults {
		if e.seen == t.previous && t.cannotHaveEnded(n, e) {
			e.seen = t.step.Time
		}
	}
	t.updateOutage(n, isNewToScheduler)
	t.ageFaults(n)
	t.updateHolds(n)
	slices.SortFunc(n.faults, compareEvidence)
	return n
}

func (t *Tracker) setHost(n *node, h *allocation.Host) {
	if n.host != nil {
		n.unplaced = n.host.Unplaced
	}
	n.host = h
	if h.RunsWorkload() {
		n.lastHeld = t.step.Time
	}
	if h.Listed {
		n.lastListed = t.step.Time
	} else if t.step.Since(n.lastListed) > maxUnlisted {
		n.lastListed = 0
	}
}

// currentFaults returns what the samples of the current step say against a node and its GPUs.
func (t *Tracker) currentFaults(n *node, isUnmonitored bool) (faults []inventory.Fault) {
	h := n.host
	for _, d := range h.GPUs {
		if d.Reporting(t.step.Time) || d.HasEvidence {
			faults = d.AppendFaults(faults, t.step.Time, d.Withdrawn)
		} else if hasVanished(d) {
			missing := inventory.OwnFault(inventory.KindDisabling, inventory.ReasonMissing, t.onset(d.SampleTime))
			missing.GPUID = d.ID
			faults = append(faults, missing)
		}
	}
	for _, s := range h.Faults {
		faults = append(faults, inventory.Fault{Statement: s, Kind: inventory.KindStated})
	}
	if h.Down {
		faults = append(faults, inventory.OwnFault(inventory.KindUnready, reasonUnready, t.step.Time))
	}
	if !isUnmonitored && t.isSilent(h) && (!h.Ready || n.hasLostGPUUnseen()) {
		faults = append(faults, t.silenceOf(h))
	}
	if v := t.verdictOf(n); v.declares() {
		faults = append(faults, inventory.Fault{Statement: v.statement(), Kind: inventory.KindDeclared})
	}
	return faults
}

// hasVanished reports whether a GPU is missing, although the exporter of its node works.
func hasVanished(d *allocation.GPU) bool {
	outlasts := func(other *allocation.GPU) bool { return other.Outlasts(d.Device) }
	return d.IsMissing() && slices.ContainsFunc(d.Host.GPUs, outlasts)
}

// isSilent reports whether all GPUs of a node have missed a scrape, with stale markers or without.
func (t *Tracker) isSilent(h *allocation.Host) bool {
	isHeard := func(d *allocation.GPU) bool { return d.Reporting(t.step.Time) && !d.Late(t.step.Time) }
	return !slices.ContainsFunc(h.GPUs, isHeard)
}

func lastSample(h *allocation.Host) (last int64) {
	for _, d := range h.GPUs {
		last = max(last, d.SampleTime)
	}
	return last
}

// onset dates a fault that consists of missing samples. If samples have long been missing for a harmless reason, such
// as a broken exporter, that time does not count.
func (t *Tracker) onset(lastSample int64) int64 {
	if t.step.Since(lastSample) > source.Lookback+2*t.step.Config.Interval {
		return t.step.Time
	}
	return lastSample
}

func (t *Tracker) silenceOf(h *allocation.Host) inventory.Fault {
	return inventory.OwnFault(inventory.KindSilence, reasonSilent, t.onset(lastSample(h)))
}

// hasLostGPUUnseen reports whether the scheduler has singled out GPUs since the node's last sample, as when a dying GPU
// takes the exporter down with it.
func (n *node) hasLostGPUUnseen() bool {
	isNew := n.withdrawal.since == 0 || n.withdrawal.since > lastSample(n.host)
	return n.hasSingledOutGPUs() && isNew
}

// silentClusters returns the clusters that have several nodes, all of which are silent. Their monitoring has failed.
func (t *Tracker) silentClusters(hosts map[source.NodeKey]*allocation.Host) map[string]bool {
	isHeard := map[string]bool{}
	silentNodes := map[string]int{}
	for key, h := range hosts {
		if !t.isSilent(h) {
			isHeard[key.Cluster] = true
		} else if !h.Closed {
			silentNodes[key.Cluster]++
		}
	}
	silent := map[string]bool{}
	for cluster, nodes := range silentNodes {
		silent[cluster] = nodes > 1 && !isHeard[cluster]
	}
	return silent
}

// cannotHaveEnded reports whether a fault is absent only because its source is silent. Missing metrics are no evidence
// that a fault has ended.
func (t *Tracker) cannotHaveEnded(n *node, e *evidence) bool {
	switch {
	case e.standing && e.isTolerable() && n.host.IsOutOfService():
		// A reboot only hides a standing fault until it is found again.
		return true
	case e.GPUID != "":
		d := n.gpuOf(e)
		isOutOfSight := d != nil && !d.Reporting(t.step.Time)
		needsRepair := e.disables() && e.failure != nil
		return isOutOfSight && (e.standing || needsRepair || d.AwaitsSecondLook())
	case e.Kind == inventory.KindSilence:
		return e.failure != nil && !n.host.Ready && t.isSilent(n.host)
	}
	return e.Kind == inventory.KindStated && n.isUnlisted()
}

// note adds a current fault to the evidence of a node, or renews the entry that the fault already has.
func (t *Tracker) note(n *node, f inventory.Fault) *evidence {
	fresh := &evidence{Fault: f, noticed: t.step.Time, seen: t.step.Time}
	e := n.find(fresh)
	// A reading that hovers around its threshold, or a condition that comes and goes, is one fault.
	mayFlap := f.Kind == inventory.KindWarning || (f.Kind == inventory.KindStated && !n.host.IsClosedFor(f.Statement))
	switch {
	case e == nil:
		e = fresh
		n.faults = append(n.faults, e)
	case e.seen >= t.previous || mayFlap:
		e.Statement = f.Statement
		e.Kind = f.Kind
		e.seen = t.step.Time
		t.dropEndedFailure(e)
		return e
	default:
		fresh.failure = e.failure
		*e = *fresh
		t.dropEndedFailure(e)
	}
	e.Since = cmp.Or(e.Since, t.step.Time)
	return e
}

// dropEndedFailure detaches a fault that has returned from its failure, if the failure has ended. The fault then needs
// a new consequence to open another failure.
func (t *Tracker) dropEndedFailure(e *evidence) {
	if e.failure != nil && e.failure.lastOpen < t.previous {
		e.failure = nil
	}
}

// find returns the node's evidence of the same fault, or nil.
func (n *node) find(like *evidence) *evidence {
	for _, e := range n.faults {
		if e.GPUID == like.GPUID && e.disables() == like.disables() && (e.disables() || e.Statement == like.Statement) {
			return e
		}
	}
	return nil
}

// ageFaults makes a fault standing once its node has been in service with it for standingAfter.
func (t *Tracker) ageFaults(n *node) {
	for _, e := range n.faults {
		switch {
		case e.standing || !e.isTolerable():
		case n.outage.since != 0:
			e.toleratedSince = 0
		case e.toleratedSince == 0:
			e.toleratedSince = t.step.Time
		case t.isCurrent(e) && t.step.Since(e.toleratedSince) >= standingAfter:
			e.makeStanding()
		}
	}
}

// forgetFaults drops the faults that have long ended, or have been repaired. A repaired fault must not explain the next
// outage, however soon that outage follows.
func (t *Tracker) forgetFaults(n *node) {
	n.faults = slices.DeleteFunc(n.faults, func(e *evidence) bool {
		if t.isCurrent(e) {
			return false
		}
		isInService := n.host != nil && n.outage.since == 0
		isRepaired := isInService && e.failure != nil && e.failure.hadOutage
		lastSign := e.seen
		if f := t.failureBehind(e); f != nil { // A node may be closed only after its job has hung for hours.
			lastSign = max(lastSign, f.lastOpen)
		}
		return isRepaired || t.step.Since(lastSign) > faultMemory
	})
}
