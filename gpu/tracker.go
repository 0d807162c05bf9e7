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
//
// The input consists of rows. A row is one series of a source, such as an exporter, and its field says what it measures
// (field.go). A presence row shows that a GPU exists, and its value is the time of its last scrape, in Unix seconds. A
// fact is a row that describes the state of a scheduler. A lane is a group of GPUs that one ruler records (lane.go).
type tracker struct {
	cfg      Config
	settings float64 // See Spec.
	lanes    laneSet // The lanes that this ruler records. It ignores the readings of GPUs in other lanes.
	time     int64   // The last step, in Unix milliseconds, or 0.

	lanesLabel string             // Caches lanes.label.
	thresholds map[string][]*read // By the metric that they check.

	devices   map[string]*device       // The inventory, by ID.
	order     []*device                // The inventory in a stable order.
	jobHosts  map[jobHostKey]int64     // The last step at which each set of pods ran a job.
	bulletin  *bulletin                // What the last step has found out about the GPUs of all lanes.
	fallen    map[signalKey]float64    // The level to which a port has yet to return.
	incidents map[incidentKey]incident // The recent faults in this ruler's lanes.
	factSets  map[feed]*factSet
	digests   digests // The hashes of the last checkpoint.

	// What the sources say at the current step, apart from GPUs. The rows may be of any cluster; see inCluster.
	nodes              map[string][]*row // By node.
	aliases            map[string][]*row // By the exporter's pod.
	targets            map[string][]*row // By instance.
	nodeFacts          map[string][]*row // By node.
	workloads, running map[workloadKey][]*row
	requested, ended   map[workloadKey][]*row
	demands            map[workloadKey][]*row // Requests, and the rows of fieldNeedsGPU.
	clusterFacts       []*row
	clusters           map[string]bool // The clusters whose scheduler currently lists nodes.
	exporterPods       map[targetKey]bool
	twins              map[string]bool // The IDs that several GPUs report; see findTwins.
	failedReads        []*row          // The rows of fieldFailure.
	skipped            int             // Series that identify no GPU.

	hosts      map[nodeKey]*host
	hostOfFact map[nodeKey]*host // By the names that the facts of schedulers have for them.
	departed   []*device         // This ruler's missing GPUs whose node has just left its scheduler.
}

func newTracker(spec *Spec, lanes laneSet) *tracker {
	thresholds := map[string][]*read{}
	for _, reader := range spec.readers {
		for _, r := range reader.thresholds {
			metric := r.Selector[0].Value // The first matcher is that of the metric name.
			thresholds[metric] = append(thresholds[metric], r)
		}
	}
	return &tracker{
		cfg:        spec.cfg,
		settings:   spec.settings,
		lanes:      lanes,
		lanesLabel: lanes.label(),
		thresholds: thresholds,
		devices:    map[string]*device{},
		jobHosts:   map[jobHostKey]int64{},
		bulletin:   newBulletin(),
		incidents:  map[incidentKey]incident{},
		factSets:   map[feed]*factSet{},
	}
}

type nodeKey struct{ cluster, node string }

// add puts a GPU into the inventory.
func (t *tracker) add(id string) *device {
	nan := math.NaN()
	d := &device{id: id, added: t.time}
	d.interval = lookback.Milliseconds() // Assume the longest, until samples show it to be shorter.
	d.last = vitals{power: nan, temperature: nan, energy: nan}
	d.lane = laneOf(id)
	d.own = t.lanes[d.lane]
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
	t.nodeFacts = make(map[string][]*row, len(t.nodeFacts))
	t.running = make(map[workloadKey][]*row, len(t.running))
	t.requested = make(map[workloadKey][]*row, len(t.requested))
	t.ended = make(map[workloadKey][]*row, len(t.ended))
	t.demands = make(map[workloadKey][]*row, len(t.demands))
	t.clusterFacts = nil
	t.clusters = map[string]bool{}
	t.exporterPods = make(map[targetKey]bool, len(t.exporterPods))
	t.failedReads = nil
	t.skipped = 0
	t.findTwins()
	for _, d := range t.order {
		d.reset()
	}

	heard := map[feed]*factSet{}
	// The scanner puts presence rows ahead of the readings, so a new GPU is in the inventory before they are met.
	for r := range in.rows {
		if _, ok := r.advance(t.time, ignorePrevious); !ok || !isFinite(r.value) {
			continue
		}
		switch {
		case r.field == fieldFailure:
			t.failedReads = append(t.failedReads, r)
		case r.traits&isFact != 0:
			t.hear(r, heard)
		case r.field == fieldTargetInfo:
			target := r.claims().targetPod
			t.targets[target.instance] = insertRow(t.targets[target.instance], r)
			t.exporterPods[target] = true
		case r.field == fieldWorkloadInfo:
			t.describe(r)
		default:
			t.observeDevice(r)
		}
	}
	t.indexFacts()
}

// deviceOf returns the GPU of a row, which it adds to the inventory if the row shows it to be new. It may return nil.
func (t *tracker) deviceOf(r *row) *device {
	id := r.id
	// r.device caches the lookup. It may date from before another GPU was found to have the same ID.
	if len(t.twins) > 0 && t.twins[id] {
		id = r.twinID(&t.cfg)
		r.device = nil
	}
	if r.device == nil || r.device.removed {
		r.device = t.devices[id]
	}
	if r.device != nil || !r.showsGPU() {
		return r.device
	}
	// A GPU that has left the inventory must not return because its last sample is still within the lookback of 15
	// minutes. If steps are further apart than minSilence, any sample since the previous step is new enough.
	sampleAge := t.time - millis(r.value)
	if sampleAge < max(minSilence, t.cfg.Interval).Milliseconds() {
		r.device = t.add(id)
	}
	return r.device
}

// observeDevice adds a row to the observation of its GPU.
func (t *tracker) observeDevice(r *row) {
	d := t.deviceOf(r)
	samePartition := func(o *row) bool { return o.field == r.field && o.partition == r.partition }
	switch {
	case r.field == fieldPresence && !r.showsGPU():
		t.skipped++
	case d == nil: // The GPU is not in the inventory.
	case r.field == fieldPresence:
		d.info = insertRow(d.info, r)
		t.observeClaim(r)
	case r.field == fieldHolder: // Signals need the workloads of all GPUs.
		d.holds = insertRow(d.holds, r)
	case !d.own: // The remaining fields matter only to the ruler that records the GPU.
	case r.field == fieldHolderCores, r.field == fieldHolderMemory:
		d.grants = insertRow(d.grants, r)
	case r.traits&isRecent != 0 && r.Function == "": // A raw counter or its recent minimum; see source.fieldRead.
		d.counters = append(d.counters, r)
	case r.field == fieldFailedCheck:
		sameCheck := func(o *row) bool { return o.first(o.Labels.Check) == r.first(r.Labels.Check) }
		d.checks = d.choose(d.checks, r, sameCheck)
	case r.field == fieldPartitionInfo:
		d.partitionInfo = insertRow(d.partitionInfo, r)
	case r.field == fieldPartition:
		d.partitions = d.choose(d.partitions, r, samePartition)
	case r.traits&isMemory != 0, r.traits&isProfiled != 0 && r.isOfInstance():
		d.partReadings = d.choose(d.partReadings, r, samePartition)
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

// identityRow returns the current presence row that gives a GPU its labels, or nil. If several exporters or partitions
// report the GPU, it always chooses the same one.
func (d *device) identityRow() *row {
	var best *row
	for _, r := range d.info {
		if !d.current(r) {
			continue
		}
		if best == nil {
			best = r
			continue
		}
		if r.read != best.read { // The first source takes precedence.
			continue
		}
		order := cmp.Or(
			cmp.Compare(r.get("job"), best.get("job")),
			cmp.Compare(best.value, r.value), // The newer scrape first.
			cmp.Compare(r.partition, best.partition),
		)
		if order < 0 {
			best = r
		}
	}
	return best
}

// identify updates the labels of a reporting GPU.
func (t *tracker) identify(d *device) {
	r := d.identityRow()
	if r == nil {
		return
	}
	if r.identity == nil {
		r.identity = &identity{
			cluster: r.first(t.cfg.ClusterLabels), rack: r.first(t.cfg.RackLabels), node: r.node(&t.cfg),
			index: r.first(r.Labels.Index), model: r.first(r.Labels.Model), vendor: r.Vendor, slot: r.slot(),
			driver: r.knownLabel(r.Labels.Driver), serial: r.knownLabel(r.Labels.Serial), job: r.get("job"),
		}
		r.identity.ratedPower = r.ratedPower(r.identity.model)
	}

	// The scheduler fills in what the exporter does not know. It also has the node of an exporter that reports the
	// name of its own pod instead.
	id := *r.identity
	for _, alias := range t.inCluster(t.aliases[id.node], id.cluster) {
		id.node = alias.first(factNodeLabels)
	}
	for _, n := range t.inCluster(t.nodes[id.node], id.cluster) {
		id.rack = cmp.Or(id.rack, n.first(t.cfg.RackLabels))
		id.scheduler = cmp.Or(id.scheduler, n.Scheduler)
		d.listedIn = n.first(t.cfg.ClusterLabels)
	}
	// While the GPU stays in its node, it keeps the labels that are no longer reported.
	if id.cluster == d.cluster && id.node == d.node {
		id.rack = cmp.Or(id.rack, d.rack)
		id.scheduler = cmp.Or(id.scheduler, d.scheduler)
	}
	// A GPU that has moved counts as a new arrival, so it can replace a missing one there; see device.replaces.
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
		at := millis(a.Floats[due-1].F) // The value is the time of the decision; see ActionMetric.
		switch a.Metric.Get("action") {
		case ActionRetire:
			if d.sampleTime <= at && !d.reporting(t.time) { // A GPU that has reported since the decision stays.
				d.removed = true
			}
		case ActionClear:
			if d.fault.time <= at {
				d.fault = event{}
			}
		}
	}
}

// prune removes the missing GPUs that have been retired, replaced or scaled down, or have expired.
func (t *tracker) prune() {
	t.departed = nil
	missing := map[nodeKey][]*device{}
	for _, d := range t.order {
		if d.reporting(t.time) {
			continue
		}
		key := nodeKey{d.cluster, d.node}
		missing[key] = append(missing[key], d)
		scaledDown := t.isScaledDown(d)
		if scaledDown && d.own {
			t.departed = append(t.departed, d)
		}
		// d.host is still that of the last step, because tracker.record groups the hosts later.
		hasExpired := t.time-d.sampleTime > t.cfg.Expiry.Milliseconds() && !d.host.awaitsRepair()
		if scaledDown || hasExpired {
			d.removed = true
		}
	}

	for _, d := range t.order {
		for _, m := range missing[nodeKey{d.cluster, d.node}] {
			if d.reporting(t.time) && d.replaces(m) {
				m.removed = true
			}
		}
	}
	t.sweep()
}

// isScaledDown reports whether the scheduler that used to list a GPU's node now lists only other nodes.
func (t *tracker) isScaledDown(d *device) bool {
	if d.scheduler == "" || !t.clusters[d.listedIn] {
		return false
	}
	isListed := func(r *row) bool { return r.first(t.cfg.ClusterLabels) == d.listedIn }
	return !slices.ContainsFunc(t.nodes[d.node], isListed)
}

// replaces reports whether d has taken the place of a missing GPU of its node. It must have arrived afterward: others
// can move up to the index of a lost GPU, and nodes of different sites can have the same name.
func (d *device) replaces(missing *device) bool {
	if d.node == "" || d.added <= missing.sampleTime {
		return false
	}
	if d.slot != "" && missing.slot != "" { // A slot is a PCI address.
		return d.slot == missing.slot
	}
	return d.index != "" && d.index == missing.index
}

// record adds the current step to out.
func (t *tracker) record(in *input, out *output) {
	out.time = t.time

	// Every ruler works out the owners and outages of all nodes, because a workload can span lanes.
	t.allocateAll()
	for _, h := range t.hosts {
		t.noteStatedFaults(h)
		t.updateOutage(h)
	}
	t.spreadIncidents()

	ledger := &ledger{out: out, classifier: newClassifier(out, t.bulletin), seconds: seconds(out.steps.Interval)}
	usage := t.newUsageRecorder(out)
	for _, d := range t.order {
		if d.own {
			t.recordDevice(ledger, usage, d)
		}
	}
	for _, d := range t.departed {
		out.begin(d)
		ledger.classifier.announce(d, activityLost, d.sampleTime)
	}

	t.recordJobHosts(out)
	if t.lanes.recordsShared() {
		t.recordTotals(out)
		t.recordServices(out)
		t.recordChecks(out)
		for _, h := range t.hosts {
			t.recordOutage(out, h)
		}
		t.noteUnreadyNodes()
		t.recordSignals(in.signals, out)
	}

	// Replace the bulletin last: everything up to here reads that of the previous step.
	next := ledger.classifier.finish()
	t.recordIncidents(out, next)
	t.bulletin = next
	t.recordLanes(out)
}

// allocateAll decides who holds each GPU, and whether that can be known.
func (t *tracker) allocateAll() {
	t.groupHosts()
	for _, h := range t.hosts {
		t.findJobHost(h)
	}
	for _, h := range t.hosts {
		t.allocate(h)
		if !h.ready && !h.down { // No scheduler reports the node's state.
			h.ready = t.runsBatchJob(h)
		}
		h.withdraw(t.bulletin.hints)
	}

	// A GPU without a workload's labels is known to be free only if its exporter would name a workload. One GPU that
	// has such labels shows this for its whole scrape job.
	type scrapeJob struct{ cluster, name string }
	attributed := map[scrapeJob]bool{}
	for _, d := range t.order {
		names := func(r *row) bool { return d.current(r) && t.namesWorkload(r) }
		key := scrapeJob{cluster: d.cluster, name: d.job}
		if !attributed[key] && slices.ContainsFunc(d.info, names) {
			attributed[key] = true
		}
	}
	for _, d := range t.order {
		d.attributed = attributed[scrapeJob{cluster: d.cluster, name: d.job}]
		d.ownershipKnown = d.ownershipKnown || d.attributed || len(d.holders) > 0
	}
}

// recordLanes records what each lane has of its own. Rulers may have different settings, and a read may fail on one.
func (t *tracker) recordLanes(out *output) {
	for i, digit := range laneDigits {
		if !t.lanes[i] {
			continue
		}
		out.addCompletionMarker(string(digit))
		out.addTotal(metricSettings, t.settings, "lane", string(digit))
		for _, r := range t.failedReads {
			out.addTotal(metricFailedReads, 1, "lane", string(digit), "source", r.Name, "error", r.get("error"))
		}
	}
}

// recordTotals records what the presence of the GPUs and the schedulers tell.
func (t *tracker) recordTotals(out *output) {
	out.addTotal(LedgerRecordedSeconds, seconds(out.steps.Interval))
	total := 0
	for _, d := range t.order {
		switch h := d.host; {
		case h.reporting == 0:
			out.addTotal(metricNodeSilent, 1,
				"cluster", d.cluster, "rack", d.rack, "node", d.node, "scheduler", d.scheduler, "status", h.status())
		case d == h.devices[0]: // Once for each node.
			total += h.reporting
			out.addTotal(metricNodeReporting, float64(h.reporting), "cluster", d.cluster, "node", d.node)
			if h.withdrawn > 0 && !h.closed {
				out.addTotal(metricNodeWithdrawn, float64(h.withdrawn), "cluster", d.cluster, "rack", d.rack, "node", d.node)
			}
		}
	}
	if total > 0 {
		out.addTotal(metricReporting, float64(total))
	}
	if t.skipped > 0 {
		out.addTotal(metricSkipped, float64(t.skipped))
	}
}

// recordServices counts the replicas of each service.
func (t *tracker) recordServices(out *output) {
	seen := map[job]bool{}
	for _, d := range t.order {
		for _, l := range d.leases {
			j := job{d.cluster, l.peers}
			if j.replica != "" && l.confirmed == t.time && !seen[j] {
				seen[j] = true
				out.addTotal(metricReplicas, 1, l.appendWorkloadLabels([]string{"cluster", d.cluster})...)
			}
		}
	}
}

// recordDevice records the health, the readings, the owners and the time of a GPU.
func (t *tracker) recordDevice(ledger *ledger, totals *usageRecorder, d *device) {
	out := ledger.out
	out.begin(d)
	t.recordHealth(out, d, d.reporting(t.time))
	out.add(metricEnergy, d.last.energy) // It stays constant while the GPU is down, so that a reset can be detected.
	disabledSince := t.noteFaults(d)
	t.updateClosure(d)
	if !d.reporting(t.time) {
		ledger.addMissing(d, disabledSince)
		return
	}

	// The exporter of a frozen or lost GPU only repeats old readings, so they count as unknown.
	utilization := math.NaN()
	power := math.NaN()
	if !d.frozen() && !d.lost() {
		utilization = t.recordReadings(out, d)
		power = d.reading(fieldPower)
	}
	if utilization < busyThreshold { // A GPU that only encodes or decodes video is at work too.
		utilization = max(utilization, d.mediaActivity())
	}
	var usages []usage
	if d.ownershipKnown {
		out.add(metricAllocated, float64(min(1, len(d.holders))))
		var sized bool
		usages, sized = recordOwners(out, d, utilization, power)
		if !sized { // Without the sizes of its partitions, the GPU's time is booked as unknown.
			utilization = math.NaN()
		}
	}
	d.remember(usages)
	ledger.addReporting(d, disabledSince, utilization, power, usages)
	totals.add(d, utilization, ledger.entries)
}

func (t *tracker) recordHealth(out *output, d *device, reporting bool) {
	out.add(metricInfo, 1, "model", d.model, "vendor", d.vendor, "pci_bus_id", d.slot, "scheduler", d.scheduler,
		"driver", d.driver, "serial", d.serial)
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
