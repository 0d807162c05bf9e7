package gpu

import (
	"cmp"
	"slices"
	"strconv"
)

// LedgerOutages exists while a node is out of service, once for each reason. Its value is the time of the next step in
// Unix seconds, so its maximum is the end of the outage. The label "since" has the start, and thus tells outages apart.
// The label "step" has the length of a step in milliseconds.
const LedgerOutages = "varve:ledger_outage_end_timestamp_seconds"

// Values of the label "kind" of LedgerOutages. An outage can move up this list as its reasons become known.
const (
	OutageFailure     = "failure"
	OutageMaintenance = "maintenance"
	OutageUnexplained = "unexplained"
)

// closure is a period in which the scheduler does not offer a GPU or a node. The zero value means none.
type closure struct {
	since int64
	cause failure // Zero unless a fault explains the closure. cause.uuid, an incident's ID, tells if one does.
}

// outage is the closure of a whole node. It outlasts the replacement of a GPU, and all rulers compute it alike.
type outage struct {
	closure
	fault        // The reason and the source of its cause.
	planned bool // A source has called it maintenance.
	listed  bool // The scheduler has described the node during the outage.
}

// isOutOfService reports whether the scheduler has closed the node (cordoned, tainted, drained or powered it down), or
// says that it does not respond.
func (h *host) isOutOfService() bool { return h.closed || h.down }

// isClosedFor reports whether a source gives a fault as the very reason for which a node is closed, as Slurm does.
func (h *host) isClosedFor(f fault) bool {
	return slices.Contains(h.faults, f) && slices.Contains(h.closedFor, f)
}

// updateOutage finds out whether a node is out of service, and why.
func (t *tracker) updateOutage(h *host) {
	o := &h.outage
	if !h.isOutOfService() {
		// If the scheduler has merely stopped describing the node, that does not end the outage.
		if h.listed || !o.listed {
			*o = outage{}
		}
		return
	}

	// If a node under maintenance is then closed for a fault, a new outage begins, and the time so far stays planned.
	maintenanceHasFailed := o.planned && o.cause.uuid == "" && slices.ContainsFunc(h.faults, h.isClosedFor)
	if o.since == 0 || maintenanceHasFailed {
		*o = outage{closure: closure{since: t.time}}
	}
	o.listed = o.listed || h.listed
	o.planned = o.planned || len(h.maintenance) > 0

	// The first real cause is final. A symptom, such as a silent node, stands only until a real cause is known.
	hasCause := o.cause.uuid != ""
	if hasCause && !o.isSymptom() {
		return
	}
	causes := t.causesOf(h, o.since)
	if len(causes) > 0 && (!hasCause || !causes[0].isSymptom()) {
		o.cause = causes[0].failure()
		o.fault = causes[0].fault
	}
}

// causesOf returns the incidents that explain a closure on a node, the best first.
func (t *tracker) causesOf(h *host, closedSince int64) (causes []notice) {
	for _, n := range t.bulletin.incidents[h.nodeKey] {
		// Whatever is done to a node once it is closed, such as a reboot, looks like a fault.
		cameLater := n.since > closedSince+t.cfg.Interval.Milliseconds() && !h.isClosedFor(n.fault)
		// If an unready node has cost no workload any time, only its kubelet may have failed.
		mayBeKubelet := n.reason == reasonUnready && !t.bulletin.causes[n.id]
		// An incident with which the node kept running for over failureMemory was tolerated, unless it has disabled a
		// GPU and the node has not been out of service since.
		needsRepair := n.effect == disablesGPU && !n.hadOutage
		wasTolerated := !needsRepair && n.since < closedSince-failureMemory.Milliseconds()
		// Weak evidence does not turn planned maintenance into a failure.
		isOutweighed := h.outage.planned && (n.effect == onlyWarns || n.isSymptom() || wasTolerated)
		if !cameLater && !mayBeKubelet && !isOutweighed {
			causes = append(causes, n)
		}
	}
	slices.SortFunc(causes, func(a, b notice) int {
		return cmp.Or(cmp.Compare(b.weight(), a.weight()), cmp.Compare(a.since, b.since), cmp.Compare(a.id, b.id))
	})
	return causes
}

// weight ranks an incident by how well it explains a closure.
// From worst to best: a silent or unready node, a warning, any other fault, and a failure that the ledger counts.
func (i incident) weight() int {
	switch {
	case i.isSymptom():
		return 0
	case i.effect == onlyWarns:
		return 1
	case !i.isFailure():
		return 2
	}
	return 3
}

// updateClosure finds out whether a GPU is out of service, and why.
func (t *tracker) updateClosure(d *device) {
	// The kubelet withdraws the GPUs of a dead device plugin, and stops counting them five minutes later.
	// A count of zero thus continues the closure, unless the GPU is partitioned or in use, as under MIG or DRA.
	isStillOut := d.closure.since != 0 && d.host.countsNone() && d.isWhole() && len(d.holders) == 0
	c := &d.closure
	switch {
	case d.host.isOutOfService():
		c.since = cmp.Or(c.since, t.time)
		c.cause = cmp.Or(d.host.outage.cause, c.cause)
	case d.withdrawn || isStillOut:
		c.since = cmp.Or(c.since, t.time)
		if causes := t.causesOf(d.host, c.since); len(causes) > 0 {
			c.cause = cmp.Or(c.cause, causes[0].failure())
		}
	default:
		*c = closure{}
	}
}

// awaitsRepair reports whether a node is out of service after a fault, which can take months.
func (h *host) awaitsRepair() bool {
	return h != nil && h.outage.cause.uuid != "" && !h.outage.isSymptom()
}

// recordOutage records the faults that sources state for a node, and its outage.
func (t *tracker) recordOutage(out *output, h *host) {
	for _, f := range h.faults {
		out.maxTotal(NodeFaults, 1, h.labels("reason", f.reason, "source", f.source)...)
	}
	if !h.isOutOfService() {
		return
	}
	kind, reasons := t.explainOutage(h)
	since := strconv.FormatInt(h.outage.since/1000, 10)
	step := strconv.FormatInt(out.steps.Interval, 10)
	for _, f := range reasons {
		pairs := h.labels("since", since, "step", step, "kind", kind, "cause", h.outage.reason,
			"reason", f.reason, "source", f.source)
		out.maxTotal(LedgerOutages, seconds(t.time+out.steps.Interval), pairs...)
	}
}

// explainOutage returns the kind of a node's outage, and at least one reason.
func (t *tracker) explainOutage(h *host) (kind string, reasons []fault) {
	o := h.outage
	if o.cause.uuid != "" {
		reasons = append([]fault{o.fault}, h.faults...)
		causes := t.causesOf(h, o.since)
		for _, n := range t.bulletin.incidents[h.nodeKey] { // A GPU that fails during the repair is part of it.
			if !n.isSymptom() && (n.isFailure() || slices.Contains(causes, n)) {
				reasons = append(reasons, n.fault)
			}
		}
		return OutageFailure, reasons
	}
	// A closed node has a reason in closedFor. Otherwise, the node is out of service because it does not respond.
	reasons = slices.Concat(h.maintenance, h.closedFor, h.faults)
	if !h.closed {
		reasons = append(reasons, ownFault(reasonUnready))
	}
	if o.planned {
		return OutageMaintenance, reasons
	}
	return OutageUnexplained, reasons
}
