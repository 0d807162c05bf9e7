package gpu

import (
	"cmp"
	"path"
	"slices"
	"strconv"
	"time"

	"github.com/cespare/xxhash/v2"
)

// incident is a recent fault of a GPU, a port or a node. It explains why a node is taken out of service afterward.
// Unless it disables a GPU, it counts as a failure only once it has done that, or has blocked a workload.
type incident struct {
	fault
	effect    effect
	since     int64
	seen      int64 // The last step at which it held.
	counted   bool  // It has cost time, and must not be counted as a failure again.
	hadOutage bool  // Its node has been out of service since it began.
}

// effect says what a fault does to workloads.
type effect string

const (
	disablesGPU effect = "disables" // The GPU tells its workloads, and counts the failure itself.
	mayStopJobs effect = "stops"    // The workloads that stop with it are blocked.
	onlyWarns   effect = "warns"
)

// incidentKey identifies an incident.
type incidentKey struct {
	nodeKey
	// id is that of a GPU, "cluster/node/device" for a port, or "cluster/node" for a node. A fault from a source file
	// appends a hash of its reason, because a part can have several.
	id string
	// These are empty unless it belongs to a GPU.
	gpu, lane string
}

func (d *device) incidentKey() incidentKey {
	return incidentKey{nodeKey: nodeKey{d.cluster, d.node}, id: d.id, gpu: d.id, lane: d.section().lane}
}

func (n nodeKey) incidentKey() incidentKey {
	return incidentKey{nodeKey: n, id: path.Join(n.cluster, n.node)}
}

// with returns the key of a port, or of one of several faults.
func (k incidentKey) with(name string) incidentKey {
	k.id += "/" + name
	return k
}

// withFault returns the key of one of a part's faults. It hashes the reason, which may be free text, because teams see
// the ID in the label failed_uuid.
func (k incidentKey) withFault(f fault) incidentKey {
	return k.with(strconv.FormatUint(xxhash.Sum64String(f.source+keySeparator+f.reason), 36))
}

// notice is an incident as all rulers know it from the bulletin, the message of one step to the next (activity.go).
type notice struct {
	incidentKey
	incident
}

// failure describes the incident to workloads. It blocks no GPU that stopped working more than incidentDelay earlier.
func (n notice) failure() failure {
	return failure{time: n.since, node: n.node, uuid: n.id, workedBefore: incidentDelay}
}

// isFailure reports whether the ledger has counted the incident. A symptom says that a node is down, but not why.
func (i incident) isFailure() bool { return i.counted || (i.effect == disablesGPU && !i.isSymptom()) }

// incidentDelay is how much later than its effects an incident may show, given different scrapes.
const incidentDelay = 5 * time.Minute

// lasts reports whether an incident held at the current step or the one before.
func (t *tracker) lasts(i incident) bool { return t.time-i.seen <= t.cfg.Interval.Milliseconds() }

// noteIncident notes that an incident holds at the current step, and returns the time at which it began. If since is
// 0, that is the first step at which it was noted.
func (t *tracker) noteIncident(key incidentKey, since int64, f fault, e effect) int64 {
	i, isKnown := t.incidents[key]
	// A known incident continues if it has had no break. So does a warning after a break, because a reading that hovers
	// around its threshold is one incident. bulletin.causes has the IDs of the incidents that still cost time.
	if isKnown && (t.lasts(i) || e == onlyWarns) {
		since = cmp.Or(since, i.since)
	} else if !t.bulletin.causes[key.id] { // The previous incident is over, so this is a new failure.
		i.counted = false
	}
	i.since = cmp.Or(since, t.time)
	i.seen = t.time
	i.fault = f
	i.effect = e
	t.incidents[key] = i
	return i.since
}

// notePort notes that a port is down, or has been since the last step.
func (t *tracker) notePort(k signalKey) {
	if node := (nodeKey{k.cluster, k.node}); t.hosts[node] != nil {
		t.noteIncident(node.incidentKey().with(k.device), 0, ownFault("port "+k.device), mayStopJobs)
	}
}

// noteUnreadyNodes notes the nodes that their scheduler has lost while they run workloads and their exporter answers.
func (t *tracker) noteUnreadyNodes() {
	lastStep := t.time - t.cfg.Interval.Milliseconds()
	isSeenInUse := func(d *device) bool { return len(d.holders) > 0 && d.sampleTime > lastStep }
	for node, h := range t.hosts {
		// down means that the node does not respond, and closed that it was cordoned, drained or powered down.
		if h.down && !h.closed && slices.ContainsFunc(h.devices, isSeenInUse) {
			t.noteIncident(node.incidentKey(), 0, ownFault(reasonUnready), mayStopJobs)
		}
	}
}

// noteFaults notes the incident that a GPU has, and returns the time of the fault that disables it, or 0. Silence is a
// fault only if the node's other GPUs report, or its scheduler has lost the node or singled out the GPU.
func (t *tracker) noteFaults(d *device) (disabledSince int64) {
	h := d.host
	disable := func(since int64, reason string) int64 {
		return t.noteIncident(d.incidentKey(), since, ownFault(reason), disablesGPU)
	}
	reporting := d.reporting(t.time)
	isNewXID := d.xid.time != 0 && t.time-d.xid.time <= lookback.Milliseconds()
	// A GPU is withdrawn if the scheduler no longer offers it. d.failed means that the ledger has already counted the
	// GPU's failure, and h.reporting is the number of the node's GPUs that report.
	isSingledOut := d.withdrawn && h.withdrawn < len(h.devices) // A restart of the device plugin withdraws all.
	switch {
	case !reporting && d.failed && d.isFaulty():
		return disable(d.sampleTime, d.faultReason())
	case !reporting && (d.failed || h.reporting > 0):
		return disable(d.sampleTime, reasonMissing)
	case !reporting && (h.down || isSingledOut) && !h.closed:
		return disable(0, ReasonSilent)
	case !reporting: // The whole node is silent, and nothing shows a fault.
	case d.frozen():
		// The incident dates from the latest sign of a fault: a latched XID, the exporter's verdict, or the freeze.
		return disable(max(d.fault.time, d.reportedSince, d.unchangedSince), d.faultReason())
	case d.isFaulty():
		return disable(max(d.fault.time, d.reportedSince), d.faultReason())
	case isNewXID && (d.withdrawn || xidMayStopJobs(d.xid.code)):
		t.noteIncident(d.incidentKey(), d.xid.time, ownFault(d.xid.reason()), mayStopJobs)
	case isNewXID && xidWarns(d.xid.code):
		t.noteIncident(d.incidentKey().with(d.xid.reason()), d.xid.time, ownFault(d.xid.reason()), onlyWarns)
	}
	return 0
}

// spreadIncidents tells the workloads of the incidents that may stop them, but have left their GPUs usable.
func (t *tracker) spreadIncidents() {
	for node, notices := range t.bulletin.incidents {
		h := t.hosts[node]
		if h == nil {
			continue
		}
		for _, n := range notices {
			if n.effect != mayStopJobs {
				continue
			}
			// A fault from a source file, as opposed to one that the model has detected, is over once it is no longer
			// reported.
			hasPassed := n.source != ownSource && !t.lasts(n.incident)
			isWarning := slices.Contains(h.warnings, n.fault)
			if (hasPassed || isWarning) && !n.hadOutage {
				// The incident can still explain a hang, but idle GPUs are no longer blocked by it, so their team pays again.
				t.bulletin.harmless[n.id] = true
			}

			f := n.failure()
			f.lasts = t.lasts(n.incident)
			for _, d := range h.devices {
				if n.gpu != "" && n.gpu != d.id { // The incident is confined to another GPU.
					continue
				}
				for _, l := range d.leases {
					j := job{d.cluster, l.peers}
					t.bulletin.failures[j] = append(t.bulletin.failures[j], f)
				}
			}
		}
	}
}

// recordIncidents counts the incidents that have begun to cost time, passes them on to the next step, and forgets those
// that are old or have been repaired.
func (t *tracker) recordIncidents(out *output, next *bulletin) {
	for key, i := range t.incidents {
		if t.bulletin.causes[key.id] && !i.counted {
			i.counted = true
			// A fault that disables a GPU is left to ledger.addReporting and ledger.addMissing, so that it counts only once.
			if i.effect != disablesGPU && !t.repeatsFailure(key) {
				t.countFailure(out, key, i.fault)
			}
		}

		h := t.hosts[key.nodeKey]
		isOut := h != nil && h.outage.since != 0
		i.hadOutage = i.hadOutage || isOut
		// A fault that has been repaired must not explain the next outage, however soon that follows.
		isRepaired := i.hadOutage && !isOut && i.seen < t.time
		if isRepaired || t.time-i.seen > failureMemory.Milliseconds() {
			delete(t.incidents, key)
			continue
		}
		t.incidents[key] = i
		next.incidents[key.nodeKey] = append(next.incidents[key.nodeKey], notice{key, i})
	}
}

// repeatsFailure reports whether an incident is only a further report of a failure that its node has. For example, XID
// 79 disables a GPU, and a health checker then sets a condition because of it.
func (t *tracker) repeatsFailure(key incidentKey) bool {
	return slices.ContainsFunc(t.bulletin.incidents[key.nodeKey], func(n notice) bool {
		return n.id != key.id && n.isFailure() && !n.isSymptom() && t.lasts(n.incident)
	})
}

func (t *tracker) countFailure(out *output, key incidentKey, f fault) {
	if d := t.devices[key.gpu]; d != nil {
		out.begin(d)
		out.add(LedgerFailures, 1, "model", d.model, "reason", f.reason, "source", f.source, "failed_uuid", key.id)
	} else if h := t.hosts[key.nodeKey]; h != nil {
		out.addTotal(LedgerFailures, 1, h.labels("reason", f.reason, "source", f.source, "failed_uuid", key.id)...)
	}
}
