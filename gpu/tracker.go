package gpu

import (
	"cmp"
	"math"
	"slices"
	"sort"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"

	"github.com/varvedb/varve/pkg/rules"
)

// tracker keeps the inventory of a tenant's GPUs and computes the model from the rows of the sources. It performs
// no I/O.
type tracker struct {
	cfg      Config
	settings float64  // See rules.Custom.
	shards   shardSet // Those to record. Of the other GPUs, it knows only what their presence tells.
	time     int64    // The last step, in Unix milliseconds, or 0.
	devices  map[string]*device
	// order lists the devices. Series that are written in the same order each time are much cheaper to store and to read.
	order    []*device
	jobHosts map[hostKey]int64 // The last step at which each ran a job.
	bulletin *bulletin         // Of the last step.
	outputs  int               // The number of series of the last run.
	signals  signals

	builder      *labels.Builder // See symbolLifetime.
	builderSince int64

	// What the sources say at the current step, apart from GPUs. The rows may be of any cluster; see inCluster.
	nodes, aliases, targets map[string][]*row // By node, exporter's pod and instance.
	workloads               map[workloadKey][]*row
	clusters                map[string]bool // Those that have nodes.
	exporterPods            map[targetKey]bool
	twins                   map[string]bool // See findTwins.
	failures                []*row
	skipped                 int // Series that identify no GPU.

	stems map[string]string // See row.claims.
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

// run advances the tracker through the steps and returns the model's series.
func (t *tracker) run(rows []*row, actions promql.Matrix, steps rules.Steps) promql.Matrix {
	out := t.newOutput(steps)
	for t.time = steps.Start; ; t.time += steps.Interval {
		t.observe(rows)
		for _, d := range t.order {
			if d.update(); d.reporting(t.time) {
				t.identify(d)
			}
		}
		before := len(t.devices)
		t.apply(actions)
		t.prune()
		if before > 0 { // The step at which the inventory becomes empty is recorded too, so that a restore finds it empty.
			t.record(out)
		}
		if t.time >= steps.End {
			return t.finish(out)
		}
	}
}

// finish returns the series of a run, and forgets what only the run needed.
func (t *tracker) finish(out *output) promql.Matrix {
	for _, d := range t.order {
		d.release()
		d.series = slices.DeleteFunc(d.series, func(s deviceSeries) bool { return s.index < 0 })
		for i := range d.series {
			d.series[i].index = -1
		}
	}
	t.outputs, t.signals.rows = len(out.series), nil
	return out.matrix(t.shards)
}

// observe distributes the rows that have a value at the current step.
func (t *tracker) observe(rows []*row) {
	t.nodes = make(map[string][]*row, len(t.nodes))
	t.aliases = map[string][]*row{}
	t.targets = make(map[string][]*row, len(t.targets))
	t.workloads = make(map[workloadKey][]*row, len(t.workloads))
	t.clusters = map[string]bool{}
	t.exporterPods = make(map[targetKey]bool, len(t.exporterPods))
	t.failures = nil
	t.skipped = 0
	if t.stems == nil || len(t.stems) > 2*len(t.order) {
		t.stems = map[string]string{}
	}
	t.findTwins()
	for _, d := range t.order {
		d.reset()
	}
	for _, r := range rows {
		if len(r.Floats) == 0 || r.Floats[0].T != t.time {
			continue
		}
		if r.value, r.Floats = r.Floats[0].F, r.Floats[1:]; math.IsNaN(r.value) || math.IsInf(r.value, 0) {
			continue
		}
		switch r.field {
		case fieldFailure:
			t.failures = append(t.failures, r)
		case fieldNodeInfo:
			t.nodes[r.get("node")] = append(t.nodes[r.get("node")], r)
			t.clusters[r.first(t.cfg.ClusterLabels)] = true
		case fieldNodeAlias:
			pod := r.first(r.Labels.Pod)
			t.aliases[pod] = append(t.aliases[pod], r)
		case fieldTargetInfo:
			target := r.claims(t.stems).targetPod
			t.targets[target.instance] = append(t.targets[target.instance], r)
			t.exporterPods[target] = true
		case fieldWorkloadInfo:
			key := r.claims(t.stems).key()
			t.workloads[key] = append(t.workloads[key], r)
		default:
			t.observeDevice(r)
		}
	}
}

func (t *tracker) observeDevice(r *row) {
	if r.info != nil && r.device == nil { // It saves a lookup for most rows.
		r.device = r.info.device
	}
	if len(t.twins) > 0 && t.twins[r.id] {
		r.id, r.device = r.twinID(&t.cfg), nil
	}
	if r.device == nil || r.device.removed {
		r.device = t.devices[r.id]
	}
	// A GPU that has left the inventory must not return because its last sample is still within the lookback.
	if r.device == nil && r.id != "" && r.field == fieldPresence &&
		t.time-millis(r.value) < max(minSilence, t.cfg.Interval).Milliseconds() {
		r.device = t.add(r.id)
	}
	d := r.device
	samePartition := func(o *row) bool { return o.field == r.field && o.partition == r.partition }
	switch {
	case r.id == "" && r.field == fieldPresence:
		t.skipped++
	case d == nil:
	case r.field == fieldPresence:
		d.info = append(d.info, r)
		t.observeClaim(r)
	case r.field == fieldHolder: // Signals need the workloads of all GPUs.
		d.holds = append(d.holds, r)
	case !d.own:
	case r.field == fieldFailedCheck:
		d.checks = d.choose(d.checks, r, func(o *row) bool { return o.first(o.Labels.Check) == r.first(r.Labels.Check) })
	case r.field == fieldPartitionInfo:
		d.partitionInfo = append(d.partitionInfo, r)
	case r.field == fieldPartition:
		d.partitions = d.choose(d.partitions, r, samePartition)
	case fields[r.field]&isMemory != 0:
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
func (t *tracker) record(out *output) {
	out.time = t.time
	t.recordJobHosts(out)
	for i, digit := range shardDigits { // Rulers may have different settings, and a read may fail on only one.
		if !t.shards[i] {
			continue
		}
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
		d.ownershipKnown = d.ownershipKnown || attributed[[2]string{d.cluster, d.job}]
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
		t.recordSignals(out)
	}
	out.heartbeat = append(out.heartbeat, promql.FPoint{T: t.time, F: seconds(t.time)})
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
	case !reporting && d.ownershipKnown: // A restore cannot tell from metricAllocated, which is absent.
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
