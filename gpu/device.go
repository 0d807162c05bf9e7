package gpu

import (
	"cmp"
	"math"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
)

// A read is the query of one exporter metric, and a row is one of its series at the current step; see row.go. An XID is
// an error code of NVIDIA's driver. A lane is a subset of the GPUs that one ruler records. Twins are different GPUs
// that report the same ID.

// device is the state of one physical GPU. Times are in Unix milliseconds.
type device struct {
	id string
	identity
	added   int64 // When it first reported from its node and slot, or 0 if that is unknown.
	lane    int
	own     bool // It is in one of the tracker's lanes, so this ruler records it.
	removed bool // It is no longer in the inventory.

	// listedIn is the cluster label of the scheduler's series for its node, which may differ from its own.
	listedIn string

	history
	// arrivals holds the first sample from each position, while its ID is reported from several. See hasTwin.
	arrivals map[string]float64
	isTwin   bool // The last step has shown that several GPUs have its ID.

	xid            event // The last XID, while the exporter reports it.
	fault          event // The most severe XID that has made the GPU unhealthy. It stays latched until a reset.
	reportedSince  int64 // Since when the exporter has declared it unhealthy.
	ownershipKnown bool  // Workloads have been named for it or its scrape job, so without a holder it is free.
	failed         bool  // The ledger has counted its current failure.
	tasks          []task
	leases         []lease
	closure        closure

	observation
	series *seriesGroup // Caches the lookup in the output.
}

// history summarizes the recent samples of a GPU. Checkpoints do not hold it, so a restore recomputes it.
type history struct {
	// sampleTime is the timestamp of its newest sample, and previousTime that of the newest before it.
	sampleTime, previousTime int64
	// interval estimates the time between samples. It errs on the long side.
	interval int64

	last           vitals // The last value of each, even if it is no longer reported.
	unchangedSince int64
	repeats        int // Consecutive samples in which the vitals have not changed.
	changes        int // Consecutive samples since the latched fault in which they have.

	xidSeen int64 // The last sample with an XID since the GPU was reset.

	suspect []powerSample // The samples in which it has looked hung since it last worked.
}

// identity holds the labels of a GPU.
type identity struct {
	cluster, rack, node, index     string
	model, vendor, slot, scheduler string
	driver, serial                 string
	job                            string  // The scrape job, which is not recorded.
	ratedPower                     float64 // In watts, or 0. It is not recorded either.
}

// observation holds what the sources say about a GPU at the current step.
type observation struct {
	// info holds the presence rows, whose value is the time of their scrape in Unix seconds. A GPU has several if it
	// is partitioned, shared or scraped twice, or if its labels have changed within the lookback.
	info []*row

	partitionInfo            []*row
	utilizations             []*row // All rows of fieldUtilization. An exporter may have one for each pod.
	xids                     []*row
	holds                    []*row // The rows of fieldHolder.
	grants                   []*row // The cores and memory that a scheduler has given each holder.
	checks                   []*row // The failed health checks.
	counters                 []*row // The input of addRecentErrors.
	readings                 []*row // One per field.
	partitions, partReadings []*row // One per field and partition.
	unhealthy                bool
	holders                  []holder
	host                     *host
	withdrawn                bool // See host.withdraw.
	attributed               bool // Some GPU of its cluster and scrape job names a workload.
}

// reset clears the slices as well, because a row behind the end of one would keep the table of its read alive.
func (o *observation) reset() {
	for _, rows := range [...]*[]*row{
		&o.info, &o.partitionInfo, &o.utilizations, &o.xids, &o.holds, &o.checks, &o.readings, &o.partitions,
		&o.partReadings, &o.counters, &o.grants,
	} {
		*rows = slices.Delete(*rows, 0, len(*rows))
	}
	o.unhealthy = false
	o.withdrawn = false
	o.holders = nil
}

// reading returns the value of a field, or NaN.
func (o *observation) reading(f field) float64 {
	for _, r := range o.readings {
		if r.field == f {
			return r.value
		}
	}
	return math.NaN()
}

// choose adds r to rows, or keeps the better of r and the row that it conflicts with. The row of the earlier read wins,
// unless the field is a fault. Next, for fields with a series per workload (ofOwner), the newer scrape wins, because
// without stale markers an old series remains for the whole lookback. Otherwise the larger value wins.
func (o *observation) choose(rows []*row, r *row, conflicts func(*row) bool) []*row {
	i := slices.IndexFunc(rows, conflicts)
	if i < 0 {
		return insertRow(rows, r)
	}
	old := rows[i]
	if r.read != old.read && r.traits&isFault == 0 {
		return rows
	}
	byTime := 0
	if r.traits&ofOwner != 0 {
		byTime = cmp.Compare(o.scrapeTime(r), o.scrapeTime(old))
	}
	if byTime > 0 || (byTime == 0 && cmp.Less(old.value, r.value)) {
		rows[i] = r
	}
	return rows
}

// scrapeTime returns the timestamp of a row's sample in seconds, or 0. It is the value of the info row that has all of
// its labels and the fewest others.
func (o *observation) scrapeTime(r *row) float64 {
	var best *row
	for _, info := range o.info {
		differs := func(l labels.Label) bool { return info.get(l.Name) != l.Value }
		if slices.ContainsFunc(r.labels, differs) {
			continue
		}
		if best == nil || len(info.labels) < len(best.labels) {
			best = info
		}
	}
	if best == nil {
		return 0
	}
	return best.value
}

// twinID identifies a GPU that has the same ID as another.
func (r *row) twinID(cfg *Config) string {
	if place := r.place(cfg); place != r.id {
		return r.id + "@" + place
	}
	return r.id + "@" + r.host()
}

// findTwins notes the IDs that several GPUs have had at once. The inventory remembers them, so that a GPU keeps its ID
// when its twin goes missing.
func (t *tracker) findTwins() {
	t.twins = map[string]bool{}
	for _, d := range t.order {
		if serial, _, isTwin := strings.Cut(d.id, "@"); isTwin && serial != "" {
			t.twins[serial] = true
		} else if d.isTwin {
			// This entry stands for several GPUs. deviceOf adds each of them again under its twinID.
			t.twins[d.id] = true
			d.removed = true
		}
	}
	t.sweep()
}

// hasTwin reports whether each of two positions has reported the GPU's ID since the other began to. The series of a GPU
// that has moved may still be within the lookback, but they have no new samples.
//
// For example, node A last reported the ID at 10:00, and node B began to at 10:01. So far, the GPU may have moved. If A
// reports it again at 10:02, there are two GPUs.
func (d *device) hasTwin(cfg *Config) bool {
	previous := d.arrivals
	d.arrivals = nil
	arrival := func(r *row) float64 {
		if d.arrivals == nil {
			d.arrivals = map[string]float64{}
		}
		id := r.twinID(cfg)
		d.arrivals[id] = cmp.Or(previous[id], r.value)
		return d.arrivals[id]
	}
	for i, a := range d.info {
		for _, b := range d.info[:i] {
			if a.read != b.read || a.partition != b.partition || !d.apart(a, b, cfg) {
				continue
			}
			sinceA := arrival(a)
			sinceB := arrival(b)
			if a.value >= sinceB && b.value >= sinceA {
				return true
			}
		}
	}
	return false
}

// transientName matches the generated names of pods and containers, and IP addresses. A node can have several.
var transientName = regexp.MustCompile(`-[b-df-hj-np-tv-z2-9]{5}$|^[0-9a-f]{12}$|^[\d.]+$|:`)

// apart reports whether two rows cannot be from one GPU, even through two scrapes or two exporters.
func (d *device) apart(a, b *row, cfg *Config) bool {
	differ := func(x, y string) bool { return x != y && x != "" && y != "" }
	transient := func(r *row) bool {
		name := r.node(cfg)
		return name == r.get("pod") || r.ExporterPods.matches(name) || transientName.MatchString(name)
	}
	switch {
	case a.IDsMayRepeat && differ(a.first(cfg.ClusterLabels), b.first(cfg.ClusterLabels)):
		return true
	case a.get("job") != b.get("job"): // Scrape jobs can differ in their names for a node.
		return false
	case a.node(cfg) != b.node(cfg) && strings.HasPrefix(a.id, "00000000-0000-"): // A redacted UUID.
		return true
	case a.node(cfg) != b.node(cfg):
		if transient(a) || transient(b) {
			return false
		}
		sameTargetHost := a.host() != "" && a.host() == b.host()
		return a.IDsMayRepeat || !sameTargetHost
	case a.get(model.InstanceLabel) == b.get(model.InstanceLabel): // Partitions can have indexes of their own.
		sameScrape := a.value == b.value
		return sameScrape && differ(a.position(), b.position()) && d.shareOf(a) == 1
	}
	// Two targets report the same node name. Machines can share a name, unless Kubernetes has named them, and their
	// GPUs then share an ID if that is derived from the name (row.place). An equal UUID means one GPU, scraped twice.
	inKubernetes := a.get("node") != "" || a.get("pod") != "" || b.get("node") != "" || b.get("pod") != ""
	return differ(a.host(), b.host()) && a.id == a.place(cfg) && !inKubernetes
}

// vitals are the readings that keep changing on a working GPU. NaN means unknown.
type vitals struct{ power, temperature, energy float64 }

// event is an XID and the time of its first sample. The time is 0 ("undated") if the XID was already there when the GPU
// was first seen. The zero value means no XID.
type event struct {
	code int
	time int64
}

func (e event) labels() []string {
	return []string{"xid", strconv.Itoa(e.code), "class", xidClass(e.code)}
}

func (e event) reason() string { return reasonXID + " " + strconv.Itoa(e.code) }

// Reasons for which a GPU is unhealthy.
const (
	reasonMissing  = "missing"
	reasonFrozen   = "frozen"
	reasonXID      = "xid"
	reasonReported = "reported"
)

const (
	// minSilence is how long a GPU counts as reporting after its last sample. It matches PromQL's lookback delta.
	minSilence = 5 * time.Minute
	// A GPU is frozen once its vitals have stayed the same for this long, and in this many further samples.
	frozenAfter      = 10 * time.Minute
	minFrozenRepeats = 2
	// minLiveChanges is how many consecutive samples must change to show that a GPU works. After a fault, power and
	// energy can still change once.
	minLiveChanges = 2
	// resetRatio is the fraction of its last value below which the energy counter has been reset. Smaller decreases
	// occur when deduplication switches between HA replicas.
	resetRatio = 0.99
)

// update applies the current observation.
func (d *device) update() {
	newest := int64(0)
	for _, r := range d.info {
		newest = max(newest, millis(r.value))
	}
	if newest > d.sampleTime {
		if d.sampleTime != 0 {
			// The estimate rises to a longer gap at once, but falls by at most a quarter with each sample.
			gap := newest - d.sampleTime
			d.interval = min(max(gap, d.interval*3/4), lookback.Milliseconds())
		}
		d.previousTime = d.sampleTime
		d.sampleTime = newest
		d.updateVitals()
		d.updateXID()
		d.updateSuspicion()
	}
	if !d.unhealthy {
		d.reportedSince = 0
	} else if d.reportedSince == 0 {
		d.reportedSince = d.sampleTime
	}
}

// updateVitals compares the vitals of a new sample with the last ones, which shows resets and frozen readings.
func (d *device) updateVitals() {
	energy := d.reading(fieldEnergy)
	if energy < d.last.energy*resetRatio { // The driver has been reloaded, so the GPU has been reset.
		d.fault = event{}
		d.xidSeen = 0
	}

	powerChanged := updateVital(&d.last.power, d.reading(fieldPower))
	temperatureChanged := updateVital(&d.last.temperature, d.reading(fieldTemperature))
	energyChanged := updateVital(&d.last.energy, energy)
	changed := powerChanged || temperatureChanged || energyChanged

	if changed || d.unchangedSince == 0 {
		d.unchangedSince = d.sampleTime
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

// updateVital stores a value unless it is NaN, and reports whether it differs from a known last one.
func updateVital(last *float64, value float64) (changed bool) {
	if math.IsNaN(value) {
		return false
	}
	changed = !math.IsNaN(*last) && *last != value
	*last = value
	return changed
}

// updateXID detects new XIDs. An exporter keeps reporting the last code, so only a change is an event.
func (d *device) updateXID() {
	current := event{}
	for _, r := range d.xids {
		e := d.eventOf(r)
		if e.code <= 0 {
			continue
		}
		// Neither a repeated nor an undated event is newer, so neither makes the GPU unhealthy.
		if e.time > d.xid.time {
			d.latch(e)
		}
		if current.code == 0 || e.time > current.time {
			current = e
		}
	}

	if current.code != 0 {
		d.xid = current
		d.xidSeen = d.sampleTime
	} else if d.xid.code == d.fault.code || d.previousTime-d.xidSeen >= minSilence.Milliseconds() {
		// A code is forgotten only after minSilence, or one that a few scrapes lack would return as a new event. The
		// code of the latched fault need not wait, because latch ignores a repeat, and the check below needs it gone.
		d.xid = event{}
	}

	// A GPU that had left the bus and works again has been rebooted, even if its energy counter is absent or has already
	// passed its old value.
	if d.fault.code == xidOffTheBus && !d.lost() && d.xid.code != d.fault.code {
		d.fault = event{}
	}
}

// eventOf dates the XID of a row. One that a GPU had from the start may be months old, so it stays undated unless the
// readings show that the GPU has not recovered from it.
func (d *device) eventOf(r *row) event {
	e := event{code: int(r.value), time: d.sampleTime}
	undated := d.previousTime == 0 // This is the GPU's first sample.
	if code, err := strconv.Atoi(r.first(r.Labels.XID)); err == nil {
		// This exporter has the code in a label, and the time of the event in the value.
		e = event{code: code, time: millis(r.value)}
		// While the last XID is undated, so is any event from before the previous sample: it is not a new one.
		lastIsUndated := d.xid.code != 0 && d.xid.time == 0
		if lastIsUndated && e.time <= d.previousTime {
			undated = true
		}
	} else if e.code == d.xid.code { // The exporter repeats the last event.
		e = d.xid
		undated = d.xid.time == 0
	}
	if !undated {
		return e
	}

	unreadable := math.IsNaN(d.reading(fieldPower)) && math.IsNaN(d.reading(fieldTemperature))
	if xidRank(e.code) > 0 && (d.frozen() || unreadable) {
		e.time = d.sampleTime
	} else {
		e.time = 0
	}
	return e
}

// latch makes an XID the GPU's fault, if it is more severe than the current one.
func (d *device) latch(e event) {
	if xidRank(e.code) > xidRank(d.fault.code) {
		d.fault = e
		d.changes = 0
	}
}

// reporting reports whether the GPU has a current sample at time t.
func (d *device) reporting(t int64) bool { return len(d.info) > 0 && !d.overdue(t) }

// overdue reports whether the GPU has had no sample for too long at time t.
func (d *device) overdue(t int64) bool {
	return d.late(t) && t-d.sampleTime > minSilence.Milliseconds()
}

// late reports whether the GPU has missed a scrape at time t.
func (d *device) late(t int64) bool { return t-d.sampleTime > d.interval*3/2 }

// current reports whether a row whose value is a timestamp belongs to its exporter's latest scrape of the GPU. Without
// stale markers, a series whose labels have changed would otherwise count for the whole lookback.
func (d *device) current(r *row) bool {
	since := cmp.Or(d.previousTime, d.sampleTime-time.Minute.Milliseconds()) // The first step has no previous one.
	if millis(r.value) > since {
		return true
	}
	for _, other := range d.info {
		if other.value > r.value && other.read == r.read && other.get("job") == r.get("job") {
			return false
		}
	}
	return true
}

// frozen reports whether the GPU's readings have stopped changing. Whole watts alone can be constant on an idle GPU.
func (d *device) frozen() bool {
	power := d.last.power
	if math.IsNaN(power) {
		return false
	}
	hasOnlyWholeWatts := math.IsNaN(d.last.energy) && power == math.Trunc(power)
	if hasOnlyWholeWatts {
		return false
	}
	return d.repeats >= minFrozenRepeats && d.sampleTime-d.unchangedSince >= frozenAfter.Milliseconds()
}

func (d *device) isFaulty() bool { return d.fault.code != 0 || d.reportedSince != 0 || d.frozen() }

// works reports whether a workload evidently computes on the GPU, whatever faults it has had.
func (d *device) works() bool {
	isLive := d.changes > minLiveChanges && d.repeats < minFrozenRepeats
	// A hung GPU can spin at full utilization, but then hardly accesses its memory.
	return len(d.holders) > 0 && isLive && d.reading(fieldUtilization) >= busyThreshold &&
		d.reading(fieldMemoryActivity) > maxSpinActivity
}

// lost reports whether the GPU has fallen off the bus, after which an exporter keeps reporting its last readings.
func (d *device) lost() bool {
	return xidClass(d.fault.code) == classNode && d.changes < minLiveChanges
}

func millis(seconds float64) int64 { return int64(math.Round(seconds * 1000)) }

func seconds(millis int64) float64 { return float64(millis) / 1000 }
