package failure

import (
	"github.com/varvedb/varve/gpu/inventory"
	"github.com/varvedb/varve/gpu/source"
)

// outageState says how the scheduler has stopped offering a node or its GPUs.
type outageState int

const (
	unresponsive outageState = iota // The node does not respond, but is not closed. Only its kubelet may have stopped.
	closed                          // The node is closed, and nobody has called the outage maintenance.
	planned                         // The node is closed for maintenance. Only strong evidence overrules a plan.
	withdrawn                       // The node is in service without some GPUs.
)

func (n *node) stateOf(o *outage) outageState {
	switch {
	case o == &n.withdrawal:
		return withdrawn
	case o.closedAt == 0:
		return unresponsive
	case o.planned:
		return planned
	}
	return closed
}

// condition is what a fault must meet to be the cause of an outage.
type condition int

const (
	never condition = iota
	// The fault was there within a step of the closing. Later work, such as a reboot, looks like faults.
	ifEarlier
	ifLasting // The fault was there at the closing, and still is.
	ifNew     // The fault came with the outage, as Slurm states a reason when it ends a node's jobs.
	// Like ifEarlier, but if all GPUs of the node are withdrawn, only an XID counts. The cause may otherwise be a device
	// plugin that is restarting.
	ifSingledOut
	ifDead    // See hasDied.
	ifGPULost // See hasLostGPUUnseen.
)

// conditions says when each kind of fault explains an outage in each state.
var conditions = map[inventory.FaultKind][4]condition{
	inventory.KindFatal:     {unresponsive: never, closed: ifEarlier, planned: ifLasting, withdrawn: ifSingledOut},
	inventory.KindDisabling: {unresponsive: never, closed: ifEarlier, planned: ifLasting, withdrawn: ifSingledOut},
	inventory.KindLink:      {unresponsive: never, closed: ifEarlier, planned: ifLasting, withdrawn: ifSingledOut},
	inventory.KindStated:    {unresponsive: ifNew, closed: ifEarlier, planned: ifLasting, withdrawn: ifSingledOut},
	inventory.KindWarning:   {unresponsive: never, closed: ifEarlier, planned: never, withdrawn: ifSingledOut},
	inventory.KindSilence:   {unresponsive: ifDead, closed: ifDead, planned: ifDead, withdrawn: ifGPULost},
	inventory.KindUnready:   {unresponsive: never, closed: never, planned: never, withdrawn: never},
}

// explains reports whether a fault can be the cause of an outage. The table decides the unclear cases.
func (t *Tracker) explains(n *node, e *evidence, o *outage) bool {
	isCurrent := t.isCurrent(e)
	switch {
	case e.standing:
		return false
	case isCurrent && (e.Kind == inventory.KindDeclared || n.host.IsClosedFor(e.Statement)):
		return true
	case isCurrent && e.failure != nil:
		// Maintenance counts as the repair of a failure only if the failure has had no outage yet.
		return !o.planned || !e.failure.hadOutage
	}
	return !o.excused && t.meets(conditions[e.Kind][n.stateOf(o)], n, e, o)
}

func (t *Tracker) meets(c condition, n *node, e *evidence, o *outage) bool {
	isEarlier := e.noticed <= o.closedAt+t.step.Length()
	switch c {
	case ifEarlier:
		return isEarlier
	case ifLasting:
		return t.isCurrent(e) && e.noticed <= o.closedAt
	case ifNew:
		return t.isCurrent(e) && e.noticed >= o.since
	case ifSingledOut:
		isXID := e.Kind == inventory.KindLink && e.GPUID != ""
		return isEarlier && (isXID || n.hasSingledOutGPUs())
	case ifDead:
		return t.isCurrent(e) && t.hasDied(n, e)
	case ifGPULost:
		return t.isCurrent(e) && n.hasLostGPUUnseen()
	default:
		return false
	}
}

// hasDied reports whether a silent node has gone down, and nobody meant it to.
func (t *Tracker) hasDied(n *node, silence *evidence) bool {
	o := &n.outage
	mayBeFailedScrape := t.step.Since(lastSample(n.host)) < 2*t.step.Config.Interval
	if !n.host.Down || mayBeFailedScrape {
		return false
	}
	// If the exporter was silent long before, its silence proves nothing. The node must then be down for MinSilence,
	// which rules out a restart of the kubelet. For a draining node, that time counts from when it became not ready.
	downSince := max(o.since, silence.noticed)
	if !t.wasHeardUntil(n, downSince) && t.step.Since(downSince) < source.MinSilence {
		return false
	}
	// A remediation may cordon a node within the step at which it is found down. If the node has died, it was already
	// silent a step earlier.
	wasSilentFirst := !o.planned && silence.noticed <= o.closedAt && silence.Since <= o.closedAt-2*t.step.Length()
	return !o.wasExpected() || wasSilentFirst || t.struckWhileDraining(n, silence)
}
