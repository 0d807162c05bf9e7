package inventory

import (
	"cmp"
	"math"
	"slices"
	"time"

	"github.com/varvedb/varve/gpu/output"
	"github.com/varvedb/varve/gpu/source"
)

// Device is the state of one physical GPU.
type Device struct {
	ID string
	identity
	added   int64 // When it first reported from its node and slot, or 0 if that is unknown.
	Removed bool  // It is no longer in the inventory.

	// listedIn is the cluster label of the scheduler's series for its node, which may differ from the GPU's own cluster
	// label.
	listedIn string

	presence   presence
	sighted    int64 // The last step with a row of source.FieldSighting.
	secondLook int64 // While it is absent: the time from which it is missing.
	// Omitted is set by the stage allocation, if the GPU does not report only because nobody holds it.
	Omitted bool

	history
	// arrivals holds the first sample from each position, while the GPU's ID is reported from several positions. See
	// hasTwin.
	arrivals map[string]float64
	isTwin   bool // The last step has shown that several GPUs have its ID.

	xid           event   // The last XID, while the exporter reports it.
	fault         event   // The most severe XID that has made the GPU unhealthy. See latch.go.
	reportedSince int64   // Since when the exporter has declared it unhealthy.
	widest        float64 // The most PCIe lanes that it has used in its slot.

	inPercent []string // The ratios that its exporter sends in percent; see ratioName.

	observation
}

// history summarizes the recent samples of a GPU. Model checkpoints do not hold it, so a restore recomputes it.
type history struct {
	// SampleTime is the timestamp of its newest sample, and PreviousTime the timestamp of the sample before.
	SampleTime, PreviousTime int64
	// interval estimates the time between samples. It errs on the long side.
	interval int64
	// lastAbsent is the last step at which it had no current sample.
	lastAbsent int64

	last           vitals // The last value of each vital, even if it is no longer reported.
	unchangedSince int64
	repeats        int // Consecutive samples in which the vitals have not changed.
	changes        int // Consecutive samples since the latched fault in which the vitals have changed.

	xidSeen int64 // The last sample with an XID since the GPU was reset.

	counter float64 // The energy counter in its newest sample, or 0.
	// replaced holds the last two samples in which another metric has contradicted its utilization, the newer first.
	replaced [2]int64
}

// identity holds the labels of a GPU.
type identity struct {
	Cluster, Rack, Node, Index     string
	Model, vendor, slot, Scheduler string
	driver, serial                 string
	ScrapeJob                      string  // It is not recorded.
	site                           string  // Nor is this; see source.Step.SiteOf.
	RatedPower                     float64 // In watts, or 0. It is not recorded either.
}

func (id *identity) nodeKey() source.NodeKey {
	return source.NodeKey{Cluster: id.Cluster, Node: id.Node}
}

// observation holds what the sources say about a GPU at the current step.
type observation struct {
	// Info holds the presence rows. A GPU has several if it is partitioned, shared or scraped twice, or if its
	// labels have changed within the lookback.
	Info []*source.Row

	fields                   []*source.Row // The rows that Observe has yet to sort into the lists below.
	partitionInfo            []*source.Row
	Utilizations             []*source.Row // The rows of its utilization. An exporter may have one for each pod.
	xids                     []*source.Row // All rows of FieldXID, including its evidence.
	Holds                    []*source.Row // The rows of FieldHolder.
	Grants                   []*source.Row // The cores and memory that a scheduler has given each holder.
	checks                   []*source.Row // The failed health checks.
	counters                 []*source.Row // The input of addRecentErrors.
	readings                 []*source.Row // One per field.
	Partitions, PartReadings []*source.Row // One per field and partition.
	unhealthy                bool
	ignoredClaims            int // See limitClaims.

	HasEvidence  bool        // A sample since the previous step has an error, even if the GPU no longer reports.
	Contradicted *source.Row // The utilization that its other readings contradict, if no metric replaces it.
	joules       float64     // What its energy counter has added since the previous step, or NaN.

	// Record derives these fields. The exporter of a frozen or lost GPU only repeats old readings, so they are NaN then.
	Utilization, Power float64
	MeanPower          float64            // Unlike Power, it gives the energy of the step.
	warnings           []source.Statement // The thresholds that its readings exceed.
}

// reset clears the slices as well, because a row behind the end of a slice would keep the table of its read alive.
func (o *observation) reset() {
	for _, rows := range [...]*[]*source.Row{
		&o.Info, &o.partitionInfo, &o.Utilizations, &o.xids, &o.Holds, &o.checks, &o.readings, &o.Partitions,
		&o.PartReadings, &o.counters, &o.Grants, &o.fields,
	} {
		*rows = slices.Delete(*rows, 0, len(*rows))
	}
	o.unhealthy = false
	o.ignoredClaims = 0
	o.HasEvidence = false
	o.Contradicted = nil
	o.joules = 0
	o.Utilization = math.NaN()
	o.Power = math.NaN()
	o.MeanPower = math.NaN()
	o.warnings = nil
}

// Reading returns the value of a field, or NaN.
func (o *observation) Reading(f source.Field) float64 {
	for _, r := range o.readings {
		if r.Field == f {
			return r.Value
		}
	}
	return math.NaN()
}

// choose adds r to rows, or keeps the better of r and the row that it conflicts with. The row of the earlier read wins,
// unless the field is a fault. Next, for fields with a series per workload (OfOwner), the newer scrape wins, because
// without stale markers an old series remains for the whole lookback. Otherwise the larger value wins.
func (o *observation) choose(rows []*source.Row, r *source.Row, conflicts func(*source.Row) bool) []*source.Row {
	i := slices.IndexFunc(rows, conflicts)
	if i < 0 {
		return append(rows, r)
	}
	old := rows[i]
	if r.Read != old.Read && r.Traits&source.IsFault == 0 {
		return rows
	}
	byTime := 0
	if r.Traits&source.OfOwner != 0 {
		byTime = cmp.Compare(o.scrapeTime(r), o.scrapeTime(old))
	}
	if byTime > 0 || (byTime == 0 && cmp.Less(old.Value, r.Value)) {
		rows[i] = r
	}
	return rows
}

// scrapeTime returns the timestamp of a row's sample in seconds, or 0. It is the value of the presence row that has all
// of the given row's labels, and the fewest other labels.
func (o *observation) scrapeTime(r *source.Row) float64 {
	var best *source.Row
	for _, info := range o.Info {
		if !r.IsSubsetOf(info.LabelSet) {
			continue
		}
		if best == nil || info.NumLabels() < best.NumLabels() {
			best = info
		}
	}
	if best == nil {
		return 0
	}
	return best.Value
}

// vitals are the readings that keep changing on a working GPU. NaN means unknown.
type vitals struct{ power, temperature, energy float64 }

// Reasons for which a GPU is unhealthy.
const (
	ReasonMissing  = "missing"
	reasonFrozen   = "frozen"
	reasonXID      = "xid"
	reasonReported = "reported"
)

const (
	// BusyThreshold is the utilization from which a GPU or a partition is busy.
	BusyThreshold = 0.05
	// MaxSpinActivity is the most activity that the memory and the tensor cores of a hung GPU show.
	MaxSpinActivity = 0.01
	// FrozenAfter is how long the vitals of a frozen GPU have stayed the same, in minFrozenRepeats further samples.
	FrozenAfter      = 10 * time.Minute
	minFrozenRepeats = 2
	// minLiveChanges is how many consecutive samples must change to show that a GPU works. After a fault, power and
	// energy can still change once.
	minLiveChanges = 2
	// resetRatio is the fraction of its last value below which the energy counter has been reset. Smaller decreases
	// occur when deduplication switches between HA replicas.
	resetRatio = 0.99
)

// update applies the current observation.
func (d *Device) update(step *source.Step) {
	newest := int64(0)
	for _, r := range d.Info {
		newest = max(newest, source.Millis(r.Value))
	}
	hasNewSample := newest > d.SampleTime
	if hasNewSample {
		if d.SampleTime != 0 {
			// The estimate rises to a longer gap at once, but falls by at most a quarter with each sample.
			gap := newest - d.SampleTime
			d.interval = min(max(gap, d.interval*3/4), source.Lookback.Milliseconds())
		}
		d.PreviousTime = d.SampleTime
		d.SampleTime = newest
		d.updateVitals()
		d.meter()
	}
	seenAt := d.SampleTime
	if !hasNewSample && d.HasEvidence { // Its sample is from another HA replica, or from a series that has ended.
		seenAt = step.Time
	}
	if hasNewSample || slices.ContainsFunc(d.xids, (*source.Row).IsEvidence) {
		d.updateXID(seenAt)
	}
	d.updatePresence(step)
	switch {
	case d.unhealthy:
		d.reportedSince = cmp.Or(d.reportedSince, seenAt)
	case d.presence != absent: // A gap does not end what the exporter has reported.
		d.reportedSince = 0
	}
}

// updateVitals compares the vitals of a new sample with the last ones, which shows resets and frozen readings.
func (d *Device) updateVitals() {
	energy := d.Reading(source.FieldEnergy)
	if energy == 0 && math.IsNaN(d.last.energy) { // A counter that has never counted is no reading.
		energy = math.NaN()
	}
	if energy < d.last.energy*resetRatio { // The driver has been reloaded, so the GPU has been reset.
		d.maybeReleaseLatch(driverReload)
		d.xidSeen = 0
	}

	powerChanged := updateVital(&d.last.power, d.Reading(source.FieldPower))
	temperatureChanged := updateVital(&d.last.temperature, d.Reading(source.FieldTemperature))
	energyChanged := updateVital(&d.last.energy, energy)
	changed := powerChanged || temperatureChanged || energyChanged

	if changed || d.unchangedSince == 0 {
		d.unchangedSince = d.SampleTime
		d.repeats = 0
	} else {
		d.repeats++
	}
	// Once enough consecutive changes have shown the GPU to be alive, a repeated sample no longer restarts the count.
	if changed || d.changes >= minLiveChanges {
		d.changes++
	} else {
		d.changes = 0
	}
}

// updateVital stores a value unless it is NaN, and reports whether it differs from the last value, if that is known.
func updateVital(last *float64, value float64) (changed bool) {
	if math.IsNaN(value) {
		return false
	}
	changed = !math.IsNaN(*last) && *last != value
	*last = value
	return changed
}

// Current reports whether a row whose value is a timestamp belongs to its exporter's latest scrape of the GPU. Without
// stale markers, a series whose labels have changed would otherwise count for the whole lookback.
func (d *Device) Current(r *source.Row) bool {
	since := cmp.Or(d.PreviousTime, d.SampleTime-time.Minute.Milliseconds()) // The first step has no previous one.
	if source.Millis(r.Value) > since {
		return true
	}
	for _, other := range d.Info {
		if other.Value > r.Value && other.Read == r.Read && other.Get("job") == r.Get("job") {
			return false
		}
	}
	return true
}

// frozen reports whether the GPU's readings have stopped changing. Whole watts alone can be constant on an idle GPU.
func (d *Device) frozen() bool {
	power := d.last.power
	if math.IsNaN(power) {
		return false
	}
	hasOnlyWholeWatts := math.IsNaN(d.last.energy) && power == math.Trunc(power)
	if hasOnlyWholeWatts {
		return false
	}
	return d.repeats >= minFrozenRepeats && d.SampleTime-d.unchangedSince >= FrozenAfter.Milliseconds()
}

// IsFaulty reports whether the GPU has a latched XID or frozen readings, or its exporter calls it unhealthy.
func (d *Device) IsFaulty() bool { return d.fault.state != noXID || d.reportedSince != 0 || d.frozen() }

// Works reports whether the GPU evidently computes, whatever faults it has had.
func (d *Device) Works() bool {
	isLive := d.changes > minLiveChanges && d.repeats < minFrozenRepeats
	// A hung GPU can spin at full utilization, but then hardly accesses its memory.
	return isLive && d.Reading(source.FieldUtilization) >= BusyThreshold &&
		d.Reading(source.FieldMemoryActivity) > MaxSpinActivity
}

// Location returns the labels of the GPU's series.
func (d *Device) Location() output.Location {
	return output.Location{ID: d.ID, Cluster: d.Cluster, Rack: d.Rack, Node: d.Node, Index: d.Index}
}
