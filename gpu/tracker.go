package gpu

import (
	"cmp"
	"math"
	"slices"
	"sort"

	"github.com/prometheus/prometheus/promql"
)

// tracker holds the state of a tenant's model. Its method step is the whole computation: it performs no I/O, and its
// results depend only on that state and its input. See checkpoint.go for how the state is saved.
type tracker struct {
	cfg      Config
	settings float64  // See Spec.
	shards   shardSet // Those to record. Of the other GPUs, it knows only what their presence tells.
	time     int64    // The last step, in Unix milliseconds, or 0.

	devices  map[string]*device
	order    []*device             // The same, in a stable order.
	jobHosts map[hostKey]int64     // The last step at which each ran a job.
	bulletin *bulletin             // Of the last step.
	fallen   map[signalKey]float64 // The level to which a port has yet to return.
	digests  digests               // Of the last checkpoint.

	// What the sources say at the current step, apart from GPUs. The rows may be of any cluster; see inCluster.
	nodes, aliases, targets map[string][]*row // By node, exporter's pod and instance.
	workloads               map[workloadKey][]*row
	clusters                map[string]bool // Those that have nodes.
	exporterPods            map[targetKey]bool
	twins                   map[string]bool // See findTwins.
	failures                []*row
	skipped                 int // Series that identify no GPU.
}

func newTracker(spec *Spec, shards shardSet) *tracker {
	return &tracker{
		cfg: spec.cfg, settings: spec.settings, shards: shards,
		devices: map[string]*device{}, jobHosts: map[hostKey]int64{}, bulletin: newBulletin(),
	}
}

type nodeKey struct{ cluster, node string }

func (t *tracker) add(id string) *device {
	nan := math.NaN()
	d := &device{id: id, added: t.time, history: history{interval: lookback.Milliseconds(), last: vitals{nan, nan, nan}}}
	d.shard = shardOf(id)
	d.own = t.shards[d.shard]
	t.devices[id] = d
	t.order = append(t.order, d)
	return d
}

// sweep takes the removed devices out of the inventory.
func (t *tracker) sweep() {
	t.order = slices.DeleteFunc(t.order, func(d *device) bool {
		if d.removed {
			delete(t.devices, d.id)
		}
		return d.removed
	})
}

// run advances the tracker through the steps of an input.
func (t *tracker) run(in *input, out *output) {
	out.steps = in.steps
	for at := in.steps.Start; at <= in.steps.End; at += in.steps.Interval {
		t.step(at, in, out)
	}
}

// step consumes the samples that the input has at a time, and adds the model's series at that time to out.
func (t *tracker) step(at int64, in *input, out *output) {
	t.updateDevices(at, in)
	if len(t.devices) == 0 {
		t.digests = nil
		return
	}
	t.apply(in.actions)
	t.prune() // The step at which the inventory becomes empty is recorded too, so that a restore finds it empty.
	t.record(in, out)
	t.recordCheckpoint(out)
}

// updateDevices moves to the step at the given time, and applies its samples to the GPUs.
func (t *tracker) updateDevices(at int64, in *input) {
	t.time = at
	t.observe(in)
	for _, d := range t.order {
		d.update()
	}
	t.identifyAll()
}

func (t *tracker) identifyAll() {
	for _, d := range t.order {
		if d.reporting(t.time) {
			t.identify(d)
		}
		d.isTwin = d.hasTwin(&t.cfg)
	}
}

// observe distributes the rows that have a value at the current step.
func (t *tracker) observe(in *input) {
	t.nodes = make(map[string][]*row, len(t.nodes))
	t.aliases = map[string][]*row{}
	t.targets = make(map[string][]*row, len(t.targets))
	t.workloads = make(map[workloadKey][]*row, len(t.workloads))
	t.clusters = map[string]bool{}
	t.exporterPods = make(map[targetKey]bool, len(t.exporterPods))
	t.failures = nil
	t.skipped = 0
	t.findTwins()
	for _, d := range t.order {
		d.reset()
	}
	for r := range in.rows {
		if _, ok := r.advance(t.time, 0); !ok || !isFinite(r.value) {
			continue
		}
		switch r.field {
		case fieldFailure:
			t.failures = append(t.failures, r)
		case fieldNodeInfo:
			t.nodes[r.get("node")] = insertRow(t.nodes[r.get("node")], r)
			t.clusters[r.first(t.cfg.ClusterLabels)] = true
		case fieldNodeAlias:
			pod := r.first(r.Labels.Pod)
			t.aliases[pod] = insertRow(t.aliases[pod], r)
		case fieldTargetInfo:
			target := r.claims().targetPod
			t.targets[target.instance] = insertRow(t.targets[target.instance], r)
			t.exporterPods[target] = true
		case fieldWorkloadInfo:
			key := r.claims().key()
			t.workloads[key] = insertRow(t.workloads[key], r)
		default:
			t.observeDevice(r)
		}
	}
}

// deviceOf returns the GPU of a row, which it adds to the inventory if the row shows it to be new. It may return nil.
func (t *tracker) deviceOf(r *row) *device {
	id := r.id
	if len(t.twins) > 0 && t.twins[id] {
		id, r.device = r.twinID(&t.cfg), nil
	}
	if r.device == nil || r.device.removed {
		r.device = t.devices[id]
	}
	// A GPU that has left the inventory must not return because its last sample is still within the lookback.
	if r.device == nil && r.showsGPU() && t.time-millis(r.value) < max(minSilence, t.cfg.Interval).Milliseconds() {
		r.device = t.add(id)
	}
	return r.device
}

func (t *tracker) observeDevice(r *row) {
	d := t.deviceOf(r)
	samePartition := func(o *row) bool { return o.field == r.field && o.partition == r.partition }
	switch {
	case r.field == fieldPresence && !r.showsGPU():
		t.skipped++
	case d == nil:
	case r.field == fieldPresence:
		d.info = insertRow(d.info, r)
		t.observeClaim(r)
	case r.field == fieldHolder: // Signals need the workloads of all GPUs.
		d.holds = insertRow(d.holds, r)
	case !d.own:
	case r.field == fieldFailedCheck:
		d.checks = d.choose(d.checks, r, func(o *row) bool { return o.first(o.Labels.Check) == r.first(r.Labels.Check) })
	case r.field == fieldPartitionInfo:
		d.partitionInfo = insertRow(d.partitionInfo, r)
	case r.field == fieldPartition:
		d.partitions = d.choose(d.partitions, r, samePartition)
	case r.traits&isMemory != 0:
		d.memories = d.choose(d.memories, r, samePartition)
	case r.field == fieldXID:
		d.xids = d.choose(d.xids, r, func(o *row) bool { return o.first(o.Labels.XID) == r.first(r.Labels.XID) })
	case r.field == fieldUnhealthy:
		d.unhealthy = true
	default:
		d.readings = d.choose(d.readings, r, func(o *row) bool { return o.field == r.field })
		d.unhealthy = d.unhealthy || r.field == fieldRemapFailed
		if r.field == fieldUtilization {
			d.utilizations = append(d.utilizations, r)
		}
	}
}

// identify updates the labels of a reporting GPU.
func (t *tracker) identify(d *device) {
	var r *row
	for _, c := range d.info { // If several exporters or partitions report the GPU, always choose the same one.
		if d.current(c) && (r == nil || c.read == r.read && cmp.Or(
			cmp.Compare(c.get("job"), r.get("job")), cmp.Compare(r.value, c.value), cmp.Compare(c.partition, r.partition),
		) < 0) {
			r = c
		}
	}
	if r == nil {
		return
	}
	if r.identity == nil {
		r.identity = &identity{
			cluster: r.first(t.cfg.ClusterLabels), rack: r.first(t.cfg.RackLabels), node: r.node(&t.cfg),
			index: r.first(r.Labels.Index), model: r.first(r.Labels.Model), vendor: r.Vendor, slot: r.slot(),
			job: r.get("job"),
		}
	}
	id := *r.identity
	for _, alias := range t.inCluster(t.aliases[id.node], id.cluster) {
		id.node = alias.get("node")
	}
	for _, n := range t.inCluster(t.nodes[id.node], id.cluster) {
		id.rack, id.scheduler = cmp.Or(id.rack, n.first(t.cfg.RackLabels)), cmp.Or(id.scheduler, n.Scheduler)
		d.listedIn = n.first(t.cfg.ClusterLabels)
	}
	if id.cluster == d.cluster && id.node == d.node {
		id.rack, id.scheduler = cmp.Or(id.rack, d.rack), cmp.Or(id.scheduler, d.scheduler)
	}
	if id.cluster != d.cluster || id.node != d.node || id.slot != d.slot {
		d.added = t.time
	}
	d.identity = id
}

// apply carries out the operator's actions that precede the current step.
func (t *tracker) apply(actions promql.Matrix) {
	for _, a := range actions {
		d := t.devices[a.Metric.Get("uuid")]
		due := sort.Search(len(a.Floats), func(i int) bool { return a.Floats[i].T > t.time })
		if d == nil || due == 0 {
			continue
		}
		switch at := millis(a.Floats[due-1].F); a.Metric.Get("action") {
		case ActionRetire:
			d.removed = d.removed || d.sampleTime <= at && !d.reporting(t.time)
		case ActionClear:
			if d.fault.time <= at {
				d.fault = event{}
			}
		}
	}
}

// prune removes the missing GPUs that have been retired, replaced or scaled down, or have expired.
func (t *tracker) prune() {
	missing := map[nodeKey][]*device{}
	for _, d := range t.order {
		if key := (nodeKey{d.cluster, d.node}); !d.reporting(t.time) {
			missing[key] = append(missing[key], d)
			isListed := func(r *row) bool { return r.first(t.cfg.ClusterLabels) == d.listedIn }
			scaledDown := d.scheduler != "" && t.clusters[d.listedIn] && !slices.ContainsFunc(t.nodes[d.node], isListed)
			d.removed = d.removed || scaledDown || t.time-d.sampleTime > t.cfg.Expiry.Milliseconds()
		}
	}
	for _, d := range t.order {
		for _, m := range missing[nodeKey{d.cluster, d.node}] {
			m.removed = m.removed || d.reporting(t.time) && d.replaces(m)
		}
	}
	t.sweep()
}

// replaces reports whether d has taken the place of a missing GPU of its node. It must have arrived afterward: others
// can move up to the index of a lost GPU, and nodes of different sites can have the same name.
func (d *device) replaces(missing *device) bool {
	if d.node == "" || d.added <= missing.sampleTime {
		return false
	}
	if d.slot != "" && missing.slot != "" {
		return d.slot == missing.slot
	}
	return d.index != "" && d.index == missing.index
}

// record adds the current step to out.
func (t *tracker) record(in *input, out *output) {
	out.time = t.time
	t.recordJobHosts(out)
	for i, digit := range shardDigits { // Rulers may have different settings, and a read may fail on only one.
		if !t.shards[i] {
			continue
		}
		out.addHeartbeat(string(digit))
		out.addTotal(metricSettings, t.settings, "shard", string(digit))
		for _, r := range t.failures {
			out.addTotal(metricFailedReads, 1, "shard", string(digit), "source", r.Name, "error", r.get("error"))
		}
	}
	attributed := map[[2]string]bool{} // The clusters and jobs in which the exporter names workloads.
	reporting := map[nodeKey]int{}
	for _, d := range t.order {
		names := func(r *row) bool { return d.current(r) && t.namesWorkload(r) }
		if key := [2]string{d.cluster, d.job}; !attributed[key] && slices.ContainsFunc(d.info, names) {
			attributed[key] = true
		}
		if d.reporting(t.time) {
			reporting[nodeKey{d.cluster, d.node}]++
		}
	}
	ledger := &ledger{out: out, classifier: newClassifier(out, t.bulletin), seconds: seconds(out.steps.Interval)}
	for _, d := range t.order {
		if !d.own {
			continue
		}
		d.attributed = attributed[[2]string{d.cluster, d.job}]
		d.ownershipKnown = d.ownershipKnown || d.attributed
		out.begin(d)
		t.recordHealth(out, d, d.reporting(t.time))
		out.add(metricEnergy, d.last.energy) // It stays constant while the GPU is down, so that a reset can be detected.
		if d.reporting(t.time) {
			t.recordUse(ledger, d)
		} else {
			ledger.add(d, false, reporting[nodeKey{d.cluster, d.node}] > 0, math.NaN(), math.NaN(), nil)
		}
	}
	t.bulletin = ledger.classifier.finish()
	if t.shards[0] {
		t.recordTotals(out, reporting)
		t.recordSignals(in.signals, out)
	}
}

// recordTotals records what the presence of the GPUs tells, given how many of each node report.
func (t *tracker) recordTotals(out *output, reporting map[nodeKey]int) {
	out.addTotal(LedgerRecordedSeconds, seconds(out.steps.Interval))
	total, done := 0, make(map[nodeKey]bool, len(reporting))
	for _, d := range t.order {
		switch key := (nodeKey{d.cluster, d.node}); {
		case reporting[key] == 0:
			out.addTotal(metricNodeSilent, 1, "cluster", d.cluster, "rack", d.rack, "node", d.node, "scheduler", d.scheduler)
		case !done[key]:
			out.addTotal(metricNodeReporting, float64(reporting[key]), "cluster", d.cluster, "node", d.node)
			done[key], total = true, total+reporting[key]
		}
	}
	if total > 0 {
		out.addTotal(metricReporting, float64(total))
	}
	if t.skipped > 0 {
		out.addTotal(metricSkipped, float64(t.skipped))
	}
}

// recordUse records the readings, the owners and the time of a GPU that reports.
func (t *tracker) recordUse(ledger *ledger, d *device) {
	utilization, power := math.NaN(), math.NaN()
	if !d.frozen() && !d.lost() {
		utilization, power = recordReadings(ledger.out, d), d.reading(fieldPower)
	}
	var usages []usage
	d.holders = t.findHolders(d)
	if d.ownershipKnown = d.ownershipKnown || len(d.holders) > 0; d.ownershipKnown {
		ledger.out.add(metricAllocated, float64(min(1, len(d.holders))))
		var sized bool
		if usages, sized = recordOwners(ledger.out, d, utilization, power); !sized {
			utilization = math.NaN()
		}
	}
	ledger.add(d, true, true, utilization, power, usages)
}

func (t *tracker) recordHealth(out *output, d *device, reporting bool) {
	out.add(metricInfo, 1, "model", d.model, "vendor", d.vendor, "pci_bus_id", d.slot, "scheduler", d.scheduler)
	healthy := 1.0
	fault := func(reason string, since int64, more ...string) {
		healthy = 0
		out.add(metricFault, seconds(since), append(more, "reason", reason)...)
	}
	switch {
	case !reporting && d.ownershipKnown:
		fault(reasonMissing, d.sampleTime, "ownership", "known")
	case !reporting:
		fault(reasonMissing, d.sampleTime)
	case d.frozen():
		fault(reasonFrozen, d.unchangedSince)
	}
	if d.fault.code != 0 {
		fault(reasonXID, d.fault.time, d.fault.labels()...)
	}
	if d.reportedSince != 0 {
		fault(reasonReported, d.reportedSince)
	}
	if d.xid.code != 0 {
		out.add(metricXID, seconds(d.xid.time), d.xid.labels()...)
	}
	out.add(metricHealthy, healthy)
}
