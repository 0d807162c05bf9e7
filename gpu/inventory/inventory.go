// Package inventory is the stage of the GPU model that knows which GPUs exist, what they read, and which faults they
// have.
//
// In this package, the inventory is always the GPU inventory: the set of GPUs that are expected to report.
package inventory

import (
	"cmp"
	"math"
	"slices"
	"sort"

	"github.com/prometheus/prometheus/promql"

	"github.com/varvedb/varve/gpu/source"
)

// The series of this stage, besides the readings.
const (
	MetricInfo        = source.ModelPrefix + "info"
	MetricHealthy     = source.ModelPrefix + "healthy"
	MetricFault       = source.ModelPrefix + "fault_timestamp_seconds"
	metricXID         = source.ModelPrefix + "xid_timestamp_seconds"
	metricSkipped     = source.ModelPrefix + "model_skipped_series"
	metricPowerLimit  = source.ModelPrefix + "model_power_limit_watts"
	MetricUtilization = source.ModelPrefix + string(source.FieldUtilization)
	MetricEnergy      = source.ModelPrefix + string(source.FieldEnergy)
)

// Metrics returns the names of the series that this stage computes.
func Metrics() []string {
	return []string{
		MetricInfo, MetricHealthy, MetricFault, metricXID, metricSkipped, metricPowerLimit, MetricEnergy,
		source.FieldMemoryUsed.MetricName(), source.FieldMemoryTotal.MetricName(), source.FieldHeadroom.MetricName(),
		source.FieldMemoryHeadroom.MetricName(), source.FieldPCIeWidthRatio.MetricName(),
	}
}

// Operators' actions on a GPU.
const (
	ActionRetire = "retire" // Removes a missing GPU from the inventory.
	ActionClear  = "clear"  // Ends a latched XID fault.
)

// Tracker holds the inventory. Each step calls Observe, Update, Prune, Record and RecordHealth, in this order.
type Tracker struct {
	Devices  []*Device               // In a stable order.
	Departed map[source.NodeKey]bool // The silent nodes that their scheduler has removed at this step.
	Named    map[string]string       // The nodes that have had no cluster until this step, and their clusters.
	Skipped  int                     // Series that identify no GPU.

	isRestoring bool // Update has yet to run, so any step is that of a model checkpoint.
	refused     int  // The presence rows of the GPUs that limitNewcomers has removed.
	step        *source.Step
	devices     map[string]*Device // By ID.
	twins       map[string]bool    // The IDs that several GPUs report; see findTwins.
	usualWidths map[string]float64 // The median PCIe width of each model.
	stated      []identity         // Scratch space for identifyAll.
}

// New returns an empty inventory.
func New(step *source.Step) *Tracker {
	return &Tracker{step: step, isRestoring: true, devices: map[string]*Device{}}
}

// add puts a GPU into the inventory.
func (t *Tracker) add(id string) *Device {
	nan := math.NaN()
	d := &Device{ID: id, added: t.step.Time}
	d.interval = source.Lookback.Milliseconds() // Assume the longest, until samples show it to be shorter.
	d.last = vitals{power: nan, temperature: nan, energy: nan}
	t.devices[id] = d
	t.Devices = append(t.Devices, d)
	return d
}

// sweep takes the removed devices out of the inventory.
func (t *Tracker) sweep() {
	t.Devices = slices.DeleteFunc(t.Devices, func(d *Device) bool {
		if d.Removed {
			delete(t.devices, d.ID)
		}
		return d.Removed
	})
}

// Observe advances the sources to a step, and gives each GPU its rows.
func (t *Tracker) Observe(at int64, in *source.Input) {
	t.Skipped = 0
	t.refused = 0
	t.findTwins()
	for _, d := range t.Devices {
		d.reset()
	}
	known := len(t.Devices)
	t.step.Advance(at, in, t.observeDevice)
	t.limitNewcomers(t.Devices[known:])
	for _, d := range t.Devices {
		d.findOtherClaims()
		d.limitClaims()
	}
	t.limitSharers()
	t.findPercentages()
	for _, d := range t.Devices {
		d.fields = slices.DeleteFunc(d.fields, d.isNoReading)
		for _, r := range source.LimitRows(d.fields, MaxClaims) {
			d.addField(r)
			d.HasEvidence = d.HasEvidence || r.IsEvidence()
		}
	}
}

// Update applies the rows from Observe to the state of the GPUs.
func (t *Tracker) Update() {
	t.isRestoring = false
	for _, d := range t.Devices {
		d.update(t.step)
	}
	t.interpret()
}

// interpret derives what checkpoints omit. The check of a utilization needs the GPU's model.
func (t *Tracker) interpret() {
	t.identifyAll()
	for _, d := range t.Devices {
		d.checkUtilization()
	}
}

// DeviceOf returns the GPU to which Observe has given a row, or nil.
func DeviceOf(r *source.Row) *Device {
	d, _ := r.Cache.GPU.(*Device)
	return d
}

// deviceOf returns the GPU of a row, which it adds to the inventory if the row shows it to be new. It may return nil.
func (t *Tracker) deviceOf(r *source.Row) *Device {
	id := r.ID
	if len(t.twins) > 0 && t.twins[id] {
		id = r.TwinID(&t.step.Config)
	} else if d := DeviceOf(r); d != nil && !d.Removed {
		return d
	}
	d := t.devices[id]
	// A GPU that has left the inventory must not return because its last sample is still within the lookback of 15
	// minutes. If steps are further apart than MinSilence, any sample since the previous step is new enough.
	if d == nil && r.ShowsGPU() && t.step.Since(source.Millis(r.Value)) < max(source.MinSilence, t.step.Config.Interval) {
		d = t.add(id)
	}
	r.Cache.GPU = d
	return d
}

// observeDevice adds a row to the observation of its GPU.
func (t *Tracker) observeDevice(r *source.Row) {
	d := t.deviceOf(r)
	switch {
	case r.Field == source.FieldPresence && !r.ShowsGPU():
		t.Skipped++
	case d == nil: // The GPU is not in the inventory.
	case r.Field == source.FieldPresence:
		d.Info = append(d.Info, r)
	case r.Field == source.FieldSighting:
		d.sighted = t.step.Time
	case r.Field == source.FieldHolder:
		d.Holds = append(d.Holds, r)
	default:
		d.fields = append(d.fields, r)
	}
}

// addField adds a row to the list of its field. The GPU must have all of its presence rows.
func (d *Device) addField(r *source.Row) {
	samePartition := func(o *source.Row) bool { return o.Field == r.Field && o.Partition == r.Partition }
	switch {
	case r.Field == source.FieldHolderCores, r.Field == source.FieldHolderMemory:
		d.Grants = append(d.Grants, r)
	case r.Traits&source.IsRecent != 0 && r.Function == "": // A raw counter or its recent minimum; see addRecentErrors.
		d.counters = append(d.counters, r)
	case r.Field == source.FieldFailedCheck:
		sameCheck := func(o *source.Row) bool { return o.First(o.Labels.Check) == r.First(r.Labels.Check) }
		d.checks = d.choose(d.checks, r, sameCheck)
	case r.Field == source.FieldPartitionInfo:
		d.partitionInfo = append(d.partitionInfo, r)
	case r.Field == source.FieldPartition:
		d.Partitions = d.choose(d.Partitions, r, samePartition)
	case r.Traits&source.IsMemory != 0, r.Traits&source.IsProfiled != 0 && r.IsOfInstance():
		d.PartReadings = d.choose(d.PartReadings, r, samePartition)
	case r.Field == source.FieldXID:
		d.xids = append(d.xids, r)
	case r.Field == source.FieldUnhealthy:
		d.unhealthy = true
	default:
		d.readings = d.choose(d.readings, r, func(o *source.Row) bool { return o.Field == r.Field })
		d.unhealthy = d.unhealthy || r.Field == source.FieldRemapFailed
		if r.Field == source.FieldUtilization {
			d.Utilizations = append(d.Utilizations, r)
		}
	}
}

// identityRow returns the current presence row that gives a GPU its labels, or nil. If several exporters or partitions
// report the GPU, it always chooses the same one.
func (d *Device) identityRow() *source.Row {
	var best *source.Row
	for _, r := range d.Info {
		if !d.Current(r) {
			continue
		}
		if best == nil {
			best = r
			continue
		}
		if r.Read != best.Read { // The first source takes precedence.
			continue
		}
		order := cmp.Or(
			cmp.Compare(r.Get("job"), best.Get("job")),
			cmp.Compare(best.Value, r.Value), // The newer scrape first.
			cmp.Compare(r.Partition, best.Partition),
		)
		if order < 0 {
			best = r
		}
	}
	return best
}

// identityIn returns the labels that a presence row states.
func (t *Tracker) identityIn(r *source.Row) identity {
	if r.Cache.Identity == nil {
		id := identity{
			Cluster: r.First(t.step.Config.ClusterLabels), Rack: r.First(t.step.Config.RackLabels), Node: r.Node(&t.step.Config),
			Index: r.First(r.Labels.Index), Model: r.First(r.Labels.Model), vendor: r.Vendor, slot: r.Slot(),
			driver: r.KnownLabel(r.Labels.Driver), serial: r.KnownLabel(r.Labels.Serial), ScrapeJob: r.Get("job"),
		}
		id.RatedPower = r.RatedPowerOf(id.Model)
		r.Cache.Identity = id
	}

	// The scheduler has the node of an exporter that reports the name of its own pod instead.
	id := r.Cache.Identity.(identity)
	for _, pod := range t.step.InCluster(t.step.Aliases[id.Node], id.Cluster) {
		id.Node = pod.First(source.FactNodeLabels)
	}
	return id
}

// identify gives a reporting GPU its labels. The scheduler fills in what the exporter does not know.
func (t *Tracker) identify(d *Device, id identity) {
	for _, n := range t.step.About(t.step.Nodes, id.nodeKey()) {
		id.Rack = cmp.Or(id.Rack, t.step.Stated(n, t.step.Config.RackLabels...))
		if id.Scheduler == "" {
			id.Scheduler = n.Scheduler
			d.listedIn = n.First(t.step.Config.ClusterLabels)
		}
	}
	// While the GPU stays in its node, it keeps the labels that are no longer reported.
	if id.Cluster == d.Cluster && id.Node == d.Node {
		id.Rack = cmp.Or(id.Rack, d.Rack)
		id.Scheduler = cmp.Or(id.Scheduler, d.Scheduler)
	}
	// A GPU that has moved counts as a new arrival, so it can replace a missing GPU there; see Device.replaces.
	if id.Cluster != d.Cluster || id.Node != d.Node || id.slot != d.slot {
		d.added = t.step.Time
		d.widest = 0
	}
	d.identity = id
}

// apply carries out the operator's actions that precede the current step.
func (t *Tracker) apply(actions promql.Matrix) {
	for _, a := range actions {
		d := t.devices[a.Metric.Get("uuid")]
		due := sort.Search(len(a.Floats), func(i int) bool { return a.Floats[i].T > t.step.Time })
		if d == nil || due == 0 {
			continue
		}
		at := source.Millis(a.Floats[due-1].F) // The value is the time of the action.
		switch a.Metric.Get("action") {
		case ActionRetire:
			if d.SampleTime <= at && !d.Reporting(t.step.Time) { // A GPU that has reported since the action stays.
				d.Removed = true
			}
		case ActionClear:
			if d.fault.time <= at {
				d.maybeReleaseLatch(cleared)
			}
		}
	}
}

// Prune removes the missing GPUs that have been retired, replaced or scaled down, or have expired.
// actions has the operators' actions. GPUs do not expire while their node awaits repair, which can take months.
func (t *Tracker) Prune(actions promql.Matrix, awaitsRepair func(source.NodeKey) bool) {
	t.apply(actions)
	t.Departed = map[source.NodeKey]bool{}
	silent := map[source.NodeKey][]*Device{}
	for _, d := range t.Devices {
		if d.Reporting(t.step.Time) {
			continue
		}
		key := source.NodeKey{Cluster: d.Cluster, Node: d.Node}
		silent[key] = append(silent[key], d)
		scaledDown := d.Scheduler != "" && t.step.HasRemoved(d.Scheduler, d.listedIn, key)
		if scaledDown {
			t.Departed[key] = true
		}
		hasExpired := t.step.Time-d.SampleTime > t.step.Config.Expiry.Milliseconds() && !awaitsRepair(key)
		if scaledDown || hasExpired {
			d.Removed = true
		}
	}

	for _, d := range t.Devices {
		for _, m := range silent[source.NodeKey{Cluster: d.Cluster, Node: d.Node}] {
			if d.Reporting(t.step.Time) && d.replaces(m) {
				m.Removed = true
			}
		}
	}
	t.sweep()
}

// replaces reports whether d has taken the place of a missing GPU of its node. d must have arrived after the other GPU
// went missing, because the remaining GPUs can move up to the index of a lost GPU, and nodes of different sites can
// have the same name.
func (d *Device) replaces(missing *Device) bool {
	if d.Node == "" || d.added <= missing.SampleTime {
		return false
	}
	if d.slot != "" && missing.slot != "" { // A slot is a PCI address.
		return d.slot == missing.slot
	}
	return d.Index != "" && d.Index == missing.Index
}
