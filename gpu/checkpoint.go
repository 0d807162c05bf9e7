package gpu

import (
	"maps"
	"math"
	"slices"
	"strconv"

	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/pkg/rules"
)

// Each step writes a checkpoint: what the tracker remembers, but could not learn again from the samples of the last
// historyWindow. Apart from the inventory, which is metricInfo, that is nothing for a healthy GPU at work.
//
// A checkpoint is stored as series instead of an object, so that it shares the life cycle of the results. Whatever
// replaces, undoes, deletes, exports or backs up a step does the same to its state, and any step can be continued.
// This file converts between the tracker and those series, and performs no I/O.
//
// Recorder.restore rebuilds a tracker in three stages: load applies the stored records, loadHistory adds what the
// recent samples show, and repeat runs the checkpoint's own step again without writing it.
//
// Rulers divide the GPUs among them in groups called lanes; see lane.go. What they must know about each other's GPUs
// passes from one step to the next in the bulletin; see activity.go.

// checkpointVersion is the value of the label "version". It must change with the meaning of any record, and with any
// change of the computation that must not be applied to recorded steps.
const checkpointVersion = "3"

// record is one series of a checkpoint. Its labels are its fields, and its label "record" says which kind it is.
type record struct {
	labels.Labels
	value float64
}

// Kinds of records. Unless noted, they belong to a GPU, and their value is the time since which they hold.
const (
	recordMissing   = "missing"
	recordFrozen    = "frozen"     // Its readings have stopped changing.
	recordReported  = "reported"   // Its exporter says that it is unhealthy.
	recordFault     = "fault"      // The XID that makes it unhealthy.
	recordXID       = "xid"        // Its last XID, which is an error code of NVIDIA's driver.
	recordEnergy    = "energy"     // The last known reading, while the exporter reports none.
	recordFailed    = "failed"     // 1 if the ledger has counted its failure.
	recordOwnership = "ownership"  // 1 if ownershipKnown is set, but the current samples would not set it.
	recordActivity  = "activity"   // As in metricActivity.
	recordHint      = "hint"       // A value of the type hint: what the GPU did at this step.
	recordClosure   = "closure"    // The scheduler does not offer it.
	recordLease     = "lease"      // An owner that the exporter does not name; when it was last confirmed.
	recordIncident  = "incident"   // Of a GPU, a port or a node; when it last held.
	recordOutage    = "outage"     // Of a node.
	recordMark      = "mark"       // Of a node; 1 for each new one. See host.mark.
	recordIdlePower = "idle_power" // Of a model and lane, in watts.
	recordJobHost   = "job_host"   // Of a set of pods; the time of its last job.
	recordLevel     = "level"      // Of a port; see tracker.fallen.
)

// checkpoint is the state after a step. The zero value is that before the first one.
type checkpoint struct {
	time      int64
	inventory []record
	records   []record
	digests   digests
}

// digests summarize a checkpoint. Each step records those of the state that it started from and of the one that it
// left. If two consecutive steps disagree, the first has been computed again, and the second is out of date.
//
// They cover the labels of the records. Their values would differ after nearly every late sample, to no effect.
type digests map[section]uint32

// section is a part of the state that one writer can replace. Its lane is empty for what all rulers know.
type section struct{ cluster, lane string }

// Values of metricDigest's label "of".
const (
	digestBefore = "before"
	digestAfter  = "after"
)

// save adds a record of the GPU that output.begin has selected to the checkpoint.
func (o *output) save(kind string, v float64, pairs ...string) {
	o.digests[o.device.section()] += mix(o.place, o.hash(kind, pairs)) // place is a hash of the GPU's labels.
	o.add(metricCheckpoint, v, append([]string{"version", checkpointVersion, "record", kind}, pairs...)...)
}

// saveTotal is like save for a record that belongs to no GPU, and leaves the digests alone.
func (o *output) saveTotal(kind string, v float64, pairs ...string) {
	o.addTotal(metricCheckpoint, v, append([]string{"version", checkpointVersion, "record", kind}, pairs...)...)
}

// mix combines two hashes. A sum would not notice if two GPUs swapped their records.
// Digests add these up. The factors are made odd, so that neither can turn the product into zero.
func mix(a, b uint64) uint32 { return uint32((a | 1) * (b | 1) >> 32) }

func (d *device) section() section { return section{d.cluster, laneDigits[d.lane : d.lane+1]} }

// recordCheckpoint completes the checkpoint of the current step. The classifier has saved the activities.
func (t *tracker) recordCheckpoint(out *output) {
	for _, d := range t.order {
		if d.own {
			d.save(out)
		}
	}
	for key, watts := range t.bulletin.idlePower {
		out.saveTotal(recordIdlePower, watts, "model", key.model, "lane", key.lane)
	}
	for k, i := range t.incidents {
		pairs := []string{
			"cluster", k.cluster, "node", k.node, "id", k.id, "of_gpu", k.gpu, "lane", k.lane,
			"reason", i.reason, "source", i.source, "effect", string(i.effect),
			"counted", strconv.FormatBool(i.counted), "had_outage", strconv.FormatBool(i.hadOutage),
		}
		out.digests[section{k.cluster, k.lane}] += uint32(out.hash(recordIncident, pairs))
		out.saveTotal(recordIncident, seconds(i.seen), append(pairs, "since", strconv.FormatInt(i.since, 10))...)
	}
	if t.lanes.recordsShared() {
		t.saveShared(out)
	}

	out.addDigests(digestBefore, t.digests)
	out.addDigests(digestAfter, out.digests)
	t.digests = out.digests
	out.digests = digests{}
}

// addDigests records the digests of the state before or after the current step.
func (o *output) addDigests(of string, all digests) {
	for p, digest := range all {
		o.addTotal(metricDigest, float64(digest),
			"version", checkpointVersion, "of", of, "cluster", p.cluster, "lane", p.lane)
	}
}

func (d *device) save(out *output) {
	out.begin(d)
	reporting := d.reporting(out.time)
	if !reporting {
		out.save(recordMissing, seconds(d.sampleTime), "scrape_job", d.job, "listed_in", d.listedIn)
	}
	if d.frozen() {
		out.save(recordFrozen, seconds(d.unchangedSince))
	}
	if d.reportedSince != 0 {
		out.save(recordReported, seconds(d.reportedSince))
	}
	if d.fault.code != 0 {
		out.save(recordFault, seconds(d.fault.time), "xid", strconv.Itoa(d.fault.code))
	}
	if d.xid.code != 0 {
		out.save(recordXID, seconds(d.xid.time), "xid", strconv.Itoa(d.xid.code))
	}
	if math.IsNaN(d.reading(fieldEnergy)) && !math.IsNaN(d.last.energy) {
		out.save(recordEnergy, d.last.energy)
	}
	if d.failed {
		out.save(recordFailed, 1)
	}
	if d.ownershipKnown && !d.attributed && len(d.holders) == 0 {
		out.save(recordOwnership, 1)
	}
	if c := d.closure; c.since != 0 {
		out.save(recordClosure, seconds(c.since), "failed_node", c.cause.node, "failed_uuid", c.cause.uuid)
	}
	for _, l := range d.leases {
		if l.basis != byExporter {
			l.save(out)
		}
	}
}

func (l lease) save(out *output) {
	out.save(recordLease, seconds(l.confirmed), append([]string{
		"holder", l.key.name, "peers", l.peers.replica, "basis", l.basis, "scheduled", strconv.FormatBool(l.scheduled),
		"share", strconv.FormatFloat(l.share, 'g', -1, 64), "unused", strconv.FormatBool(l.unused),
		"described", strconv.FormatBool(l.described),
	}, l.labels...)...)
}

func (r record) lease(teamLabels []string) lease {
	values := map[string]string{}
	for _, name := range append([]string{"workload", "namespace", "pod", "user", "team"}, teamLabels...) {
		values[name] = r.Get(name)
	}
	share, _ := strconv.ParseFloat(r.Get("share"), 64)
	o := newOwner(workloadKey{r.Get("namespace"), r.Get("holder")}, values, r.Get("peers"))
	o.described = r.Get("described") == "true"
	return lease{
		owner: o, basis: r.Get("basis"), confirmed: millis(r.value), scheduled: r.Get("scheduled") == "true",
		share: share, unused: r.Get("unused") == "true",
	}
}

func (r record) notice() notice {
	since, _ := strconv.ParseInt(r.Get("since"), 10, 64)
	return notice{
		incidentKey{nodeKey: r.node(), id: r.Get("id"), gpu: r.Get("of_gpu"), lane: r.Get("lane")},
		incident{
			fault: r.fault(), effect: effect(r.Get("effect")), since: since, seen: millis(r.value),
			counted: r.Get("counted") == "true", hadOutage: r.Get("had_outage") == "true",
		},
	}
}

func (r record) node() nodeKey { return nodeKey{r.Get("cluster"), r.Get("node")} }

func (r record) fault() fault { return fault{r.Get("reason"), r.Get("source")} }

func (r record) outage() outage {
	o := outage{fault: r.fault(), planned: r.Get("planned") == "true", listed: r.Get("listed") == "true"}
	o.since = millis(r.value)
	if r.Has("id") {
		o.cause = failure{time: o.since, node: r.Get("node"), uuid: r.Get("id")}
	}
	return o
}

func (r record) peers() peerGroup { return peerGroup{workloadOf(r.Get), r.Get("peers")} }

func (r record) cause() failure {
	if r.Get("record") == recordClosure && !r.Has("failed_uuid") { // No fault explains it.
		return failure{}
	}
	return failure{time: millis(r.value), node: r.Get("failed_node"), uuid: r.Get("failed_uuid")}
}

// saveShared saves what all rulers know, and the state of the signals.
func (t *tracker) saveShared(out *output) {
	for _, d := range t.order {
		// The inventory is stored as metricInfo, and only hashed here. Each cluster with a GPU thus has a shared
		// digest, which firstReplaced relies on.
		pairs := []string{"rack", d.rack, "node", d.node, "gpu", d.index, "model", d.model, "scheduler", d.scheduler}
		out.digests[section{cluster: d.cluster}] += uint32(out.hash(d.id, pairs))
	}
	save := func(kind, cluster string, v float64, pairs ...string) {
		out.digests[section{cluster: cluster}] += uint32(out.hash(kind, pairs))
		out.saveTotal(kind, v, pairs...)
	}
	for k, lastJob := range t.jobHosts {
		save(recordJobHost, k.cluster, seconds(lastJob),
			"cluster", k.cluster, "namespace", k.stem.namespace, "workload", k.stem.name)
	}
	for k, h := range t.hosts {
		if o := h.outage; o.since != 0 {
			save(recordOutage, k.cluster, seconds(o.since), "cluster", k.cluster, "node", k.node,
				"id", o.cause.uuid, "reason", o.reason, "source", o.source,
				"planned", strconv.FormatBool(o.planned), "listed", strconv.FormatBool(o.listed))
		}
		for reason, isNew := range h.marks {
			if isNew {
				save(recordMark, k.cluster, 1, "cluster", k.cluster, "node", k.node, "reason", reason)
			}
		}
	}
	for k, level := range t.fallen {
		save(recordLevel, k.cluster, level, append(k.labels(), "metric", k.metric)...)
	}
}

// load applies a checkpoint to a new tracker.
func (t *tracker) load(c *checkpoint) {
	t.time = c.time
	for _, r := range c.inventory {
		if id := r.Get("uuid"); id != "" && t.devices[id] == nil {
			t.add(id).loadIdentity(r, c.time)
		}
	}
	for _, r := range c.records {
		if d := t.devices[r.Get("uuid")]; d != nil {
			d.loadHealth(r)
		} else if r.Get("record") == recordJobHost {
			t.jobHosts[jobHostKey{r.Get("cluster"), workloadOf(r.Get)}] = millis(r.value)
		}
	}
	t.loadLedger(c)
}

func (d *device) loadIdentity(r record, step int64) {
	d.identity = identity{
		cluster: r.Get("cluster"), rack: r.Get("rack"), node: r.Get("node"), index: r.Get("gpu"),
		model: r.Get("model"), vendor: r.Get("vendor"), slot: r.Get("pci_bus_id"), scheduler: r.Get("scheduler"),
		driver: r.Get("driver"), serial: r.Get("serial"),
	}
	d.sampleTime = step // It was reporting, unless a recordMissing says otherwise.
	d.added = 0         // Unknown, unless loadHistory finds that the GPU is new.
	d.listedIn = d.cluster
}

func (d *device) loadHealth(r record) {
	code, _ := strconv.Atoi(r.Get("xid"))
	since := millis(r.value)
	switch r.Get("record") {
	case recordMissing:
		d.sampleTime = since
		d.job = r.Get("scrape_job")
		d.listedIn = r.Get("listed_in")
	case recordFrozen:
		d.unchangedSince = since
		d.repeats = minFrozenRepeats
	case recordReported:
		d.reportedSince = since
	case recordFault:
		d.fault = event{code: code, time: since}
	case recordXID:
		d.xid = event{code: code, time: since}
	case recordEnergy:
		d.last.energy = r.value
	case recordOwnership:
		d.ownershipKnown = true
	}
}

// loadHosts sets what passes from the hosts of one step to those of the next.
func (t *tracker) loadHosts(c *checkpoint) {
	if t.hosts == nil {
		t.hosts = map[nodeKey]*host{}
	}
	for _, h := range t.hosts {
		h.outage = outage{}
	}
	for _, r := range c.records {
		kind := r.Get("record")
		if kind != recordOutage && kind != recordMark {
			continue
		}
		h := t.hosts[r.node()]
		if h == nil {
			h = &host{}
			t.hosts[r.node()] = h
		}
		if kind == recordOutage {
			h.outage = r.outage()
		} else {
			h.setMark(r.Get("reason"), true)
		}
	}
}

// loadLedger sets the part of the state that tracker.record advances. A restore calls it twice: from load, to fill a
// new tracker, and from repeat, to undo the effects of recording the checkpoint's step again.
func (t *tracker) loadLedger(c *checkpoint) {
	t.bulletin = newBulletin()
	t.fallen = map[signalKey]float64{}
	t.bulletin.load(c.records)
	t.loadHosts(c)
	clear(t.incidents)
	t.digests = maps.Clone(c.digests)
	// The next step stores t.digests as digestBefore, so keep only the sections that this ruler writes.
	maps.DeleteFunc(t.digests, func(p section, _ uint32) bool { return !t.lanes.writes(p) })

	// Drop what repeat has derived, where the checkpoint has the recorded outcome. A new tracker has nothing to drop.
	// Leases that the exporter names are not saved (see device.save), so they stay.
	for _, d := range t.order {
		d.failed = false
		d.closure = closure{}
		d.leases = slices.DeleteFunc(d.leases, func(l lease) bool { return l.basis != byExporter })
		for i := range d.tasks {
			d.tasks[i].blockedBy = failure{}
			d.tasks[i].silent = false
		}
	}

	for _, r := range c.records {
		d := t.devices[r.Get("uuid")]
		kind := r.Get("record")
		switch {
		case kind == recordLevel:
			t.fallen[signalKey{
				metric: r.Get("metric"), cluster: r.Get("cluster"), rack: r.Get("rack"), node: r.Get("node"),
				device: r.Get("device"), port: r.Get("port"),
			}] = r.value
		case kind == recordIncident && t.lanes.writes(section{lane: r.Get("lane")}):
			n := r.notice()
			t.incidents[n.incidentKey] = n.incident
		case d == nil: // The remaining kinds belong to a GPU of the inventory.
		case kind == recordClosure:
			d.closure = closure{since: millis(r.value), cause: r.cause()}
		case kind == recordLease && d.mayHave(workloadKey{r.Get("namespace"), r.Get("holder")}):
			d.leases = append(d.leases, r.lease(t.cfg.TeamLabels))
		case kind == recordFailed:
			d.failed = true
		case kind == recordActivity:
			d.task(r.peers()).load(r)
		}
	}
}

// mayHave reports whether a saved lease agrees with the exporter, which may have named others in late samples.
func (d *device) mayHave(key workloadKey) bool {
	namesOthers := slices.ContainsFunc(d.leases, func(l lease) bool { return l.basis == byExporter })
	holds := slices.ContainsFunc(d.holders, func(h holder) bool { return h.key == key })
	return d.lease(key) == nil && (holds || !namesOthers)
}

func (k *task) load(r record) {
	switch r.Get("activity") {
	case activityBlocked:
		k.blockedBy = r.cause()
	case activitySilent:
		k.silent = true
	case activityFailed, activityLost: // Their value is not a time at which the GPU worked.
	default:
		k.worked = millis(r.value)
	}
}

// bulletinRecords are the kinds of records that concern other lanes.
var bulletinRecords = []string{recordActivity, recordHint, recordClosure, recordIncident, recordIdlePower}

func (b *bulletin) load(records []record) {
	for _, r := range records {
		b.causes[r.Get("failed_uuid")] = true
		switch r.Get("record") {
		case recordActivity:
			f := failure{time: millis(r.value), node: r.Get("node"), uuid: r.Get("uuid")}
			b.add(job{r.Get("cluster"), r.peers()}, r.Get("activity"), f)
		case recordHint:
			b.hints[r.Get("uuid")] = hint(r.value)
		case recordIncident:
			n := r.notice()
			b.incidents[n.nodeKey] = append(b.incidents[n.nodeKey], n)
		case recordIdlePower:
			b.idlePower[modelLane{r.Get("model"), r.Get("lane")}] = r.value
		}
	}
}

// loadHistory takes the history of GPUs and schedulers from a tracker that has seen only the steps since a time.
func (t *tracker) loadHistory(past *tracker, since int64) {
	t.factSets = past.factSets
	for id, p := range past.devices {
		d := t.devices[id]
		if d == nil {
			continue
		}
		p.last.energy = known(p.last.energy, d.last.energy)
		frozeBeforeWindow := d.unchangedSince != 0 && d.unchangedSince < p.unchangedSince
		unchangedInWindow := p.unchangedSince <= p.added
		// p knows only the window, and would date the freeze to its first sample. The checkpoint has the real start.
		if frozeBeforeWindow && unchangedInWindow {
			p.unchangedSince = d.unchangedSince
			p.repeats = d.repeats
		}
		d.history = p.history
		d.arrivals = p.arrivals
		// past began empty, so it has added every older GPU at its first step. Only a later time is a real arrival, by
		// which device.replaces recognizes a replacement.
		if p.added > since {
			d.added = p.added
		}
	}
}

// repeat runs a checkpoint's step again, to derive the state that is not saved, such as who works on each GPU.
func (t *tracker) repeat(c *checkpoint, in *input) {
	t.observe(in)
	for _, d := range t.order {
		if d.sampleTime == 0 { // Its samples have arrived since the step was recorded, so the next one adds it.
			d.removed = true
		}
	}
	t.sweep()
	t.identifyAll()
	t.record(in, &output{discards: true, steps: in.steps, digests: digests{}})
	t.loadLedger(c) // record has applied the step a second time, so go back to its stored outcome.
}

// link holds the digests that a complete step has stored.
type link struct{ before, after digests }

// differ reports whether the digests that a step has left and those that the next one has started from disagree in a
// section that matters.
func differ(left, assumed digests, matters func(section) bool) bool {
	for p, digest := range left {
		if digest != assumed[p] && matters(p) {
			return true
		}
	}
	for p, digest := range assumed {
		if digest != left[p] && matters(p) {
			return true
		}
	}
	return false
}

// firstReplaced returns the first of the steps that has been computed again with another outcome for the tracker, or 0.
func (t *tracker) firstReplaced(links map[int64]link, steps rules.Steps) int64 {
	for at := steps.Start; at <= steps.End; at += steps.Interval {
		next, hasNext := links[at+steps.Interval]
		concerns := func(p section) bool { return p.lane == "" || t.lanes.writes(p) }
		if at == t.time {
			// The next step will start from the state in memory, which has only the digests that this ruler writes.
			next.before = t.digests
			hasNext = true
			concerns = t.lanes.writes
		}
		left := links[at].after
		matters := func(p section) bool {
			// Without the cluster's shared digest, the step has been deleted, and the state in memory is the better one.
			_, isStored := left[section{cluster: p.cluster}]
			return isStored && concerns(p)
		}
		if hasNext && differ(left, next.before, matters) {
			return at
		}
	}
	return 0
}
