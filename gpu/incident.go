package gpu

import (
	"cmp"
	"path"
	"slices"
	"time"
)

// incident is a recent fault of a GPU, a port or a node. It explains why a node is drained afterward. One that leaves
// the GPUs usable also blocks the workloads that stop with it, and only then counts as a failure.
type incident struct {
	since, seen int64  // The latter is the last step at which it held.
	reason      string // Empty if it disables its GPU, which then accounts for the failure itself.
	counted     bool
}

// incidentKey identifies the part that has had an incident.
type incidentKey struct {
	nodeKey
	id   string // Of a GPU, "cluster/node/device" for a port, or "cluster/node" for a node.
	lane string // Only a GPU has one.
}

// notice is an incident as all rulers know it.
type notice struct {
	incidentKey
	incident
}

func (n notice) failure() failure {
	return failure{time: n.since, node: n.node, uuid: n.id, workedBefore: incidentDelay}
}

// incidentDelay is how much later than its effects an incident may show, given different scrapes.
const incidentDelay = 5 * time.Minute

// noteIncident returns the time since which an incident has held. since is 0 if only its first step tells that.
func (t *tracker) noteIncident(key incidentKey, since int64, reason string) int64 {
	i, continues := t.incidents[key]
	if continues && t.time-i.seen <= t.cfg.Interval.Milliseconds() {
		since = cmp.Or(since, i.since)
	} else if !t.bulletin.causes[key.id] { // Nothing waits for the last one any more, so this is another.
		i.counted = false
	}
	i.since, i.seen, i.reason = cmp.Or(since, t.time), t.time, reason
	t.incidents[key] = i
	return i.since
}

// notePort notes that a port is down, or has been since the last step.
func (t *tracker) notePort(k signalKey) {
	if node := (nodeKey{k.cluster, k.node}); t.hosts[node] != nil {
		t.noteIncident(incidentKey{nodeKey: node, id: path.Join(k.cluster, k.node, k.device)}, 0, "port "+k.device)
	}
}

const reasonUnready = "node not ready"

// noteUnreadyNodes notes the nodes that their scheduler has lost while they run workloads and their exporter answers.
func (t *tracker) noteUnreadyNodes() {
	lastStep := t.time - t.cfg.Interval.Milliseconds()
	isSeenInUse := func(d *device) bool { return len(d.holders) > 0 && d.sampleTime > lastStep }
	for node, h := range t.hosts {
		if h.down && !h.closed && slices.ContainsFunc(h.devices, isSeenInUse) {
			t.noteIncident(incidentKey{nodeKey: node, id: path.Join(node.cluster, node.node)}, 0, reasonUnready)
		}
	}
}

// noteFaults notes the incident that a GPU has, and returns the time of the fault that disables it, or 0. Silence is a
// fault only if the node's other GPUs report, or its scheduler has lost the node or singled out the GPU.
func (t *tracker) noteFaults(d *device) (disabledSince int64) {
	key, h := incidentKey{nodeKey{d.cluster, d.node}, d.id, d.partition().lane}, d.host
	reporting := d.reporting(t.time)
	isNewXID := d.xid.time != 0 && t.time-d.xid.time <= lookback.Milliseconds()
	isSingledOut := d.withdrawn && h.withdrawn < len(h.devices) // A restart of the device plugin withdraws all.
	switch {
	case !reporting && (d.failed || h.reporting > 0):
		return t.noteIncident(key, d.sampleTime, "")
	case !reporting && (h.down || isSingledOut) && !h.closed:
		return t.noteIncident(key, 0, "")
	case !reporting:
	case d.frozen():
		return t.noteIncident(key, max(d.fault.time, d.reportedSince, d.unchangedSince), "")
	case d.isFaulty():
		return t.noteIncident(key, max(d.fault.time, d.reportedSince), "")
	case isNewXID && (d.withdrawn || xidMayStopJobs(d.xid.code)):
		t.noteIncident(key, d.xid.time, d.xid.reason())
	}
	return 0
}

// spreadIncidents tells the workloads of the incidents of the last step that have left their GPUs usable.
func (t *tracker) spreadIncidents() {
	for node, notices := range t.bulletin.incidents {
		for _, n := range notices {
			if n.reason == "" || t.hosts[node] == nil {
				continue
			}
			f := n.failure()
			f.lasts = t.time-n.seen <= t.cfg.Interval.Milliseconds()
			for _, d := range t.hosts[node].devices {
				for _, l := range d.leases {
					if n.lane == "" || n.id == d.id {
						j := job{d.cluster, l.peers}
						t.bulletin.failures[j] = append(t.bulletin.failures[j], f)
					}
				}
			}
		}
	}
}

// recordIncidents counts the incidents that have begun to cost time, passes them on to the next step, and forgets the
// old ones.
func (t *tracker) recordIncidents(out *output, next *bulletin) {
	for key, i := range t.incidents {
		if t.time-i.seen > failureMemory.Milliseconds() {
			delete(t.incidents, key)
			continue
		}
		if i.reason != "" && !i.counted && t.bulletin.causes[key.id] {
			t.countFailure(out, key, i.reason)
		}
		i.counted = i.counted || t.bulletin.causes[key.id]
		t.incidents[key] = i
		next.incidents[key.nodeKey] = append(next.incidents[key.nodeKey], notice{key, i})
	}
}

func (t *tracker) countFailure(out *output, key incidentKey, reason string) {
	if d := t.devices[key.id]; d != nil {
		out.begin(d)
		out.add(LedgerFailures, 1, "model", d.model, "reason", reason)
	} else if h := t.hosts[key.nodeKey]; h != nil {
		d := slices.MinFunc(h.devices, func(a, b *device) int { return cmp.Compare(a.id, b.id) })
		out.addTotal(LedgerFailures, 1,
			"cluster", d.cluster, "rack", d.rack, "node", d.node, "model", d.model, "reason", reason)
	}
}

// closure is a period in which the scheduler does not offer a GPU. The zero value means none.
type closure struct {
	since int64
	cause failure // Zero for maintenance.
}

// updateClosure finds out whether a GPU is out of service, and why. A fault during maintenance is not its cause.
func (t *tracker) updateClosure(d *device) {
	// The kubelet withdraws the GPUs of a dead device plugin, and stops counting them five minutes later.
	isStillOut := d.closure.since != 0 && d.host.countsNone && d.isWhole() && len(d.holders) == 0
	if !d.host.closed && !d.host.down && !d.withdrawn && !isStillOut {
		d.closure = closure{}
		return
	}
	c := &d.closure
	c.since = cmp.Or(c.since, t.time)
	if c.cause.uuid != "" {
		return
	}
	for _, n := range t.bulletin.incidents[nodeKey{d.cluster, d.node}] {
		if n.reason == reasonUnready && !t.bulletin.causes[n.id] { // Only its kubelet may be down.
			continue
		}
		if n.since <= c.since+t.cfg.Interval.Milliseconds() && n.failure().precedes(c.cause) {
			c.cause = n.failure()
		}
	}
}
