package gpu

import (
	"cmp"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"

	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
)

// A source file can say that a node has a fault, and why. This file turns such statements into incidents.
//
// A source file maps an exporter's metrics to the fields of the model (source.go). Each entry of a field has the type
// metric, and its Selector[0] matches the metric name. A read is the query for an entry. An incident is a recent fault
// that can explain lost time (incident.go).

// fault is what is wrong with a node or one of its parts, and who says so. It also holds the reason for maintenance.
type fault struct{ reason, source string }

// ownSource is the source of the faults that the model finds by itself.
const ownSource = "varve"

func ownFault(reason string) fault { return fault{reason, ownSource} }

// The reasons of a node that has stopped answering.
const (
	ReasonSilent  = "node not reporting"
	reasonUnready = "node not ready"
)

// isSymptom reports whether a fault says that a node is down, but not why.
func (f fault) isSymptom() bool { return f == ownFault(ReasonSilent) || f == ownFault(reasonUnready) }

// maxReasonBytes keeps a reason, which may be free text, within the limit for a label.
const maxReasonBytes = 200

// fault fills in the reason of a read with the values of labels.
func (r *read) fault(label func(name string) string) fault {
	value := func(name string) string { return cmp.Or(label(name), "$"+name) } // A mistyped name stays visible.
	reason := cmp.Or(strings.TrimSpace(os.Expand(r.Reason, value)), r.Selector[0].Value)
	reason = strings.ToValidUTF8(reason[:min(len(reason), maxReasonBytes)], "")
	return fault{reason, r.Name}
}

// reasonLabels returns the names of the labels that the reasons of a source refer to.
func (s *source) reasonLabels() (names []string) {
	collect := func(name string) string {
		names = append(names, name)
		return ""
	}
	for _, entries := range s.Fields {
		for _, m := range entries {
			os.Expand(m.Reason, collect)
		}
	}
	return names
}

var validReason = regexp.MustCompile(`^([^${}]|\$[a-zA-Z_]|\$\{[^${}]+\})*$`)

// checkReason rejects the keys of an entry that do not apply to its field.
func (m metric) checkReason(f field) error {
	if fields[f]&hasReason == 0 && (m.Reason != "" || m.OnlyNew) {
		return fmt.Errorf("field %s: only %s, %s, %s and %s have reason and only_new",
			f, fieldNodeFault, fieldNodeWarning, fieldNodeClosed, fieldNodeMaintenance)
	}
	if !validReason.MatchString(m.Reason) {
		return fmt.Errorf("field %s: invalid reason %q, want text in which $name or ${name} is a label", f, m.Reason)
	}
	if !m.isThreshold(f) {
		return nil
	}
	name := m.Selector[0].Value
	if !isHardwareReading(name) {
		return fmt.Errorf("field %s: %s is not a reading of a GPU, a port or a coolant loop", f, name)
	}
	if m.Function != "" || m.Factor != 0 || m.Bits != 0 || m.OnlyNew {
		return fmt.Errorf("field %s: an entry for %s allows only if and reason", f, name)
	}
	return nil
}

// applyStatements sets the reasons for which a node is faulty, closed or under maintenance. previous is the node at the
// last step.
func (h *host) applyStatements(facts []*row, previous *host) {
	if !h.listed { // While its scheduler is silent, nothing is known to have changed.
		h.marks = previous.marks
	}
	for _, r := range facts {
		if r.traits&hasReason == 0 {
			continue
		}
		f := r.fault(r.get)
		if r.OnlyNew && !h.mark(f.reason, previous) {
			continue
		}
		switch r.field {
		case fieldNodeFault:
			h.faults = append(h.faults, f)
		case fieldNodeWarning:
			h.warnings = append(h.warnings, f)
		case fieldNodeClosed:
			h.closedFor = append(h.closedFor, f)
		case fieldNodeMaintenance:
			h.maintenance = append(h.maintenance, f)
		}
	}
	h.closed = len(h.closedFor) > 0
	// Maintenance overrides a fault with the same reason, so a source can call all drain reasons faults, and list the
	// exceptions.
	h.faults = slices.DeleteFunc(h.faults, func(f fault) bool { return slices.Contains(h.maintenance, f) })
}

// mark notes a reason of an entry with only_new, and reports whether it is new: whether the node was once seen without
// it. For example, a taint that reserves a pool of nodes is there from the start, and one that isolates a node is not.
func (h *host) mark(reason string, previous *host) (isNew bool) {
	isNew, continues := previous.marks[reason]
	if !continues {
		// If the scheduler described the node at the last step, it did so without this reason.
		isNew = previous.listed
	}
	h.setMark(reason, isNew)
	return isNew
}

// schedulesDespiteClosure reports whether a pod has started on a node that has long been closed without a reason. A
// taint that does not keep pods away only reserves the node. applyFacts then marks it as not new, so that its only_new
// entry stops closing the node.
func (t *tracker) schedulesDespiteClosure(h, previous *host) bool {
	o := previous.outage
	// The node is out of service, and neither an incident nor maintenance explains it.
	isUnexplained := o.since != 0 && o.cause.uuid == "" && !o.planned
	if !isUnexplained || !previous.listed {
		return false
	}
	if t.time-o.since <= lookback.Milliseconds() { // The pod may have been starting when the node was closed.
		return false
	}
	for _, q := range h.requests {
		ranBefore := slices.ContainsFunc(previous.requests, func(old request) bool { return old.pod == q.pod })
		if !ranBefore {
			return true
		}
	}
	return false
}

func (h *host) setMark(reason string, isNew bool) {
	if h.marks == nil {
		h.marks = map[string]bool{}
	}
	h.marks[reason] = isNew
}

// noteStatedFaults notes the faults that sources state for a node. All rulers read those, so unlike other incidents,
// they need not wait for the next step's bulletin.
func (t *tracker) noteStatedFaults(h *host) {
	for _, f := range h.faults {
		key := h.incidentKey().withFault(f)
		// Only one ruler records the incident, but each adds it to its own bulletin (see activity.go).
		if t.lanes.recordsShared() {
			t.noteIncident(key, 0, f, mayStopJobs)
		}
		notices := t.bulletin.incidents[h.nodeKey]
		continues := slices.ContainsFunc(notices, func(n notice) bool { return n.id == key.id && t.lasts(n.incident) })
		if !continues {
			begun := incident{fault: f, effect: mayStopJobs, since: t.time, seen: t.time}
			t.bulletin.incidents[h.nodeKey] = append(notices, notice{key, begun})
		}
	}
}

// isThreshold reports whether an entry finds faults in the model's own readings. The tracker checks those as it records
// them. It cannot read ALERTS instead, because imported and recomputed time has none.
func (m metric) isThreshold(f field) bool {
	return f == fieldNodeFault && m.Selector != nil && series.IsModelMetric(m.Selector[0].Value)
}

// isHardwareReading reports whether the tracker passes a metric to checkThresholds.
func isHardwareReading(name string) bool {
	hasName := func(f field) bool { return f.metricName() == name }
	for f, traits := range fields {
		if traits&isRecorded != 0 && traits&ofWorkload == 0 && hasName(f) {
			return true
		}
	}
	return hasName(fieldHeadroom) || hasName(fieldMemoryHeadroom) || hasName(fieldPCIeWidthRatio)
}

// checkThresholds returns the faults that a reading shows. pairs holds the names and values of its labels.
func (t *tracker) checkThresholds(metric string, v float64, pairs []string) (faults []fault) {
	for _, r := range t.thresholds[metric] {
		if !cmp.Or(r.If, isPositive).holds(v) {
			continue
		}
		if ls := labels.FromStrings(pairs...); rules.Selector(r.Selector[1:]).Matches(ls) {
			faults = append(faults, r.fault(ls.Get))
		}
	}
	return faults
}

// addReading records a reading of the GPU that is selected in the output, and notes the faults that it shows.
func (t *tracker) addReading(out *output, metric string, v float64, pairs ...string) {
	out.add(metric, v, pairs...)
	if len(t.thresholds[metric]) == 0 {
		return
	}
	d := out.device
	place := []string{"cluster", d.cluster, "rack", d.rack, "node", d.node, "gpu", d.index, "uuid", d.id}
	for _, f := range t.checkThresholds(metric, v, append(place, pairs...)) {
		t.noteIncident(d.incidentKey().withFault(f), 0, f, onlyWarns)
	}
}

// addSignal is like addReading for a signal. A fault of a rack's coolant is one of all its nodes.
func (t *tracker) addSignal(out *output, key signalKey, v float64) {
	pairs := key.labels()
	out.addTotal(key.metric, v, pairs...)
	for _, f := range t.checkThresholds(key.metric, v, pairs) {
		for _, h := range t.hostsOf(key) {
			t.noteIncident(h.incidentKey().withFault(f), 0, f, onlyWarns)
		}
	}
}

// hostsOf returns the node of a port, or the nodes of a coolant loop.
func (t *tracker) hostsOf(key signalKey) (hosts []*host) {
	if key.node != "" {
		if h := t.hosts[nodeKey{key.cluster, key.node}]; h != nil {
			return []*host{h}
		}
		return nil
	}
	inRack := func(d *device) bool { return d.rack == key.rack }
	for _, h := range t.hosts {
		if key.rack != "" && h.cluster == key.cluster && slices.ContainsFunc(h.devices, inRack) {
			hosts = append(hosts, h)
		}
	}
	return hosts
}
