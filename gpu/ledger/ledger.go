// Package ledger is the stage of the GPU model that alone decides which state each GPU is in, and who pays: a team
// pays for what it holds, unless the GPU is down or an open failure blocks it. The stage has no state. The series in
// which it records GPU-seconds at each step are called the ledger.
package ledger

import (
	"cmp"
	"math"
	"slices"

	"github.com/varvedb/varve/gpu/activity"
	"github.com/varvedb/varve/gpu/allocation"
	"github.com/varvedb/varve/gpu/failure"
	"github.com/varvedb/varve/gpu/inventory"
	"github.com/varvedb/varve/gpu/output"
	"github.com/varvedb/varve/gpu/signal"
	"github.com/varvedb/varve/gpu/source"
)

// The ledger accounts for the time and energy of every GPU in the GPU inventory. Each sample holds the amount for the
// interval that ends at its step, so sum_over_time gives the total for any range, at any resolution. The metrics for
// workloads, teams and racks are sums of those for GPUs; see rules/ledger.yml.
const (
	GPUSeconds      = "varve:ledger_gpu_seconds"
	GPUJoules       = "varve:ledger_gpu_joules"
	WorkloadSeconds = "varve:ledger_workload_seconds"
	TeamSeconds     = "varve:ledger_team_seconds"
	TeamJoules      = "varve:ledger_team_joules"
	RackSeconds     = "varve:ledger_rack_seconds"
	// TotalSeconds is the sum of TeamSeconds when it was recorded, so it reveals a later loss.
	TotalSeconds = "varve:ledger_total_seconds"
	// StrandedSeconds is the free time of GPUs in nodes whose other GPUs are in use.
	StrandedSeconds = "varve:ledger_stranded_seconds"
	// NodeUnownedSeconds is time that a team may have used without paying. UnownedSeconds is its sum by cluster.
	NodeUnownedSeconds = "varve:ledger_node_unowned_seconds"
	UnownedSeconds     = "varve:ledger_unowned_seconds"
	// ExporterOnlySeconds is the time of reporting GPUs, by cluster, on nodes whose state no scheduler reports.
	ExporterOnlySeconds = "varve:ledger_exporter_only_seconds"
	// RecordedSeconds is the length of each step that has been recorded.
	RecordedSeconds = "varve:ledger_recorded_seconds"
)

const (
	metricBusyClock  = source.ModelPrefix + "busy_clock_hertz"
	metricHeldMemory = source.ModelPrefix + "workload_memory_used_bytes"
)

// Metrics returns the names of the series that this stage computes.
func Metrics() []string {
	return []string{
		GPUSeconds, GPUJoules, RecordedSeconds, NodeUnownedSeconds, ExporterOnlySeconds, metricBusyClock, metricHeldMemory,
		WorkloadActiveSeconds, WorkloadMeasuredSeconds, WorkloadMemoryBytes, WorkloadOversizedSeconds,
		TeamActiveSeconds, TeamMeasuredSeconds, TeamMemoryBytes, ServedSeconds, ServedJoules,
	}
}

// Values of the ledger's "state" label.
const (
	Busy        = "busy"
	Idle        = "idle"    // Allocated, but not busy.
	Stalled     = "stalled" // Busy, while its workload hangs.
	Blocked     = "blocked" // Idle or hung since a failure has stopped its workload.
	Free        = "free"
	Unavailable = "unavailable" // Not allocated, and not offered by the scheduler.
	Unhealthy   = "unhealthy"
	Unknown     = "unknown"
)

// Unobserved is the value of the ledger's label "ownership" for the time of a GPU that is only thought to go on as
// before, because its exporter is silent, or to be busy, because it has no utilization or no exporter.
const Unobserved = "unobserved"

// quantum is the unit of the ledger in seconds. Its multiples are exact in binary and in decimal, so the shares of a
// GPU add up to exactly 3,600 seconds an hour, in any order and in any tool.
const quantum = 1.0 / 64

// roundingPhase returns the fraction of a quantum that a step adds to its amounts before it rounds them down. With a
// fixed fraction, a share would be rounded in the same direction at every step. The steps of an hour have evenly spaced
// phases, so a constant share is off by less than one quantum in that hour. From hour to hour, the phases move by the
// golden ratio, so those errors cancel out too. The arguments are in milliseconds.
func roundingPhase(at, interval int64) float64 {
	const hour = 3600_000
	const stride = 37 // It shuffles the phases, for the sake of short workloads. It shares no factor with an hour.
	start := at - interval
	_, shift := math.Modf(float64(start/hour+1) * math.Phi)
	_, phase := math.Modf((float64(start*stride%hour) + float64(shift*float64(interval))) / hour)
	return phase
}

// entry is a part of one GPU's time.
type entry struct {
	state string
	owner *allocation.Owner // Nil if no workload holds this part.
	share float64
	model string // If set, it replaces the GPU's model.

	failure    string // The ID of the failure to which the time is lost, if any.
	failedNode string // Its node, if the time is blocked or unavailable.
	looksHung  bool   // The ledger books this part as busy, but the GPU shows no work.
	unmeasured bool   // The ledger books this part as busy, but has no utilization for it.
}

func (e entry) isBilled() bool { return e.state == Busy || e.state == Idle || e.state == Stalled }

// byOwner puts the entries without an owner last.
func byOwner(a, b entry) int {
	if a.owner == nil || b.owner == nil {
		return allocation.TrueFirst(a.owner != nil, b.owner != nil)
	}
	x, y := a.owner.Key, b.owner.Key
	return cmp.Or(cmp.Compare(x.Namespace, y.Namespace), cmp.Compare(x.Name, y.Name))
}

// ledger records the entries of one step.
type ledger struct {
	out      *output.Writer
	activity *activity.Tracker
	failures *failure.Tracker
	seconds  float64 // The length of the step.
	phase    float64 // See roundingPhase.
	entries  []entry // The entries of the current GPU.
	labels   []string
	holdings Holdings
	reports  signal.Reports
	serving  map[allocation.Workload][]servingTime
}

// Run books the current step of all GPUs, and returns what each workload has held.
func Run(
	held *allocation.Tracker, tasks *activity.Tracker, failures *failure.Tracker, reports signal.Reports,
	out *output.Writer,
) Holdings {
	l := &ledger{
		out: out, activity: tasks, failures: failures, seconds: source.Seconds(out.Steps.Interval), holdings: Holdings{},
		phase: roundingPhase(out.Time, out.Steps.Interval), reports: reports,
		serving: map[allocation.Workload][]servingTime{},
	}
	out.AddTotal(RecordedSeconds, l.seconds)
	usage := newUsageRecorder(held.GPUs, out)
	for _, d := range held.GPUs {
		out.Begin(d.Location())
		impact := failures.ImpactOn(d)
		l.entries = l.entries[:0]
		if d.Reporting(out.Time) && !impact.Crashed {
			l.addReporting(d, impact)
		} else {
			l.addMissing(d, impact)
		}
		if !impact.Disabled {
			l.addCarried(d)
		}
		l.bookAll(d)
		l.recordBusyClock(d)
		usage.add(d, l.entries)
		if isFirstOfNode := d == d.Host.GPUs[0]; isFirstOfNode {
			l.recordExporterOnly(d.Host)
		}
	}
	for _, u := range held.Unplaced {
		l.bookUnplaced(u)
	}
	l.recordServing()
	return l.holdings
}

// bookUnplaced records time that a team pays for, although no GPU of the GPU inventory has it. Its series lack the
// labels of a GPU.
func (l *ledger) bookUnplaced(u allocation.Unplaced) {
	seconds := l.secondsOf(u.GPUs)
	if seconds == 0 || l.failures.IsBlocked(u.Job()) {
		return
	}
	l.labels = append(l.labels[:0], "cluster", u.Cluster, "rack", u.Rack, "node", u.Node, "model", u.Model,
		"state", Busy, "ownership", Unobserved)
	l.out.AddTotal(GPUSeconds, seconds, u.AppendWorkloadLabels(l.labels)...)
	l.holdings.add(u.NodeKey, u.Model, entry{state: Busy, owner: u.Owner}, seconds)
	l.noteServing(u.Cluster, servingTime{u.Owner, u.Model, seconds, math.NaN(), true})
}

// addCarried books the unplaced amounts that a GPU carries as bookUnplaced would, in place of time without an owner.
func (l *ledger) addCarried(d *allocation.GPU) {
	for _, u := range d.Carried {
		if l.failures.IsBlocked(u.Job()) {
			continue
		}
		rest := u.GPUs
		for i := range l.entries {
			if e := &l.entries[i]; e.owner == nil || !e.owner.IsNamed() {
				taken := min(rest, e.share)
				e.share -= taken
				rest -= taken
			}
		}
		carried := entry{state: Busy, owner: u.Owner, share: u.GPUs, model: u.Model, unmeasured: true}
		l.entries = slices.Insert(l.entries, 0, carried)
	}
}

// secondsOf returns the GPU-seconds that an amount of GPUs has in the step, in whole quanta.
func (l *ledger) secondsOf(gpus float64) float64 {
	return math.Floor(gpus*l.seconds/quantum+l.phase) * quantum
}

func (l *ledger) recordExporterOnly(h *allocation.Host) {
	hasState := h.Listed && (h.Ready || h.IsOutOfService())
	if !hasState && h.Reporting > 0 {
		l.out.AddTotal(ExporterOnlySeconds, float64(h.Reporting)*l.seconds, "cluster", h.Cluster)
	}
}

// addReporting makes the entries of a GPU that reports.
func (l *ledger) addReporting(d *allocation.GPU, impact failure.Impact) {
	isSized := len(d.Usages) > 0 || len(d.Holders) == 0 // Otherwise, the sizes of its partitions are unknown.
	utilization := d.Utilization
	if !isSized {
		utilization = math.NaN()
	}
	l.entries = divide(l.entries, d, impact.Disabled, utilization)
	for i := range l.entries {
		e := &l.entries[i]
		switch {
		case e.state == Unhealthy:
			e.failure = impact.DownFor
		case e.state == Unknown && e.owner != nil && (!d.IsDisabled() || impact.Dismissed):
			// A team pays for what it holds, whether or not there is a reading. Nothing shows that the time is waste.
			if !l.failures.IsBlocked(d.JobOf(e.owner)) {
				e.state = Busy
				e.unmeasured = !d.IsDisabled()
			}
		case e.share > 0 && (e.state == Busy || e.state == Idle):
			l.markStopped(d, e)
		}
	}
	if isSized && (d.Host.IsOutOfService() || d.Withdrawn || impact.ClosedFor != "") {
		l.markUnavailable(d, impact)
	}
}

// markStopped changes an entry whose task is blocked or stalled.
func (l *ledger) markStopped(d *allocation.GPU, e *entry) {
	j := allocation.Job{Cluster: d.Cluster, PeerGroup: e.peers()}
	if f := l.failures.BlockedBy(d, j); f != nil {
		e.state = Blocked
		e.failure = f.ID
		e.failedNode = f.Node
	} else if e.state == Busy && l.activity.IsStalled(d, j) {
		e.state = Stalled
	}
	e.looksHung = e.state == Busy && l.activity.LooksHung(d, j)
}

func (e entry) peers() allocation.PeerGroup {
	if e.owner == nil {
		return allocation.PeerGroup{}
	}
	return e.owner.Peers
}

// divide splits the current step of a reporting GPU. The shares add up to 1. utilization is NaN if it is unknown.
func divide(entries []entry, d *allocation.GPU, disabled bool, utilization float64) []entry {
	wholeState := "" // If set, it applies to every part of the GPU.
	switch {
	case disabled:
		wholeState = Unhealthy
	case math.IsNaN(utilization):
		wholeState = Unknown
	}
	add := func(state string, o *allocation.Owner, share float64) {
		entries = append(entries, entry{state: state, owner: o, share: share})
	}

	rest := 1.0   // The share that has no entry yet.
	active := 0.0 // The share that is busy for an owner.
	for _, u := range d.Usages {
		rest -= u.Share
		active += u.Active
		if wholeState != "" {
			add(wholeState, u.Owner, u.Share)
		} else {
			add(Busy, u.Owner, u.Active)
			add(Unknown, u.Owner, u.Unknown)
			add(Idle, u.Owner, u.Share-u.Active-u.Unknown)
		}
	}
	if wholeState != "" {
		add(wholeState, nil, rest)
		return entries
	}

	// Nobody holds the rest. It is free, apart from the partitions that the exporter omits and what is busy anyway.
	if unseen := min(rest, d.UnseenShare()); unseen > 0 {
		add(Unknown, nil, unseen)
		rest -= unseen
	}
	unowned := 0.0 // The share that is busy without a known workload.
	for _, p := range d.Partitions {
		if p.Value >= inventory.BusyThreshold {
			unowned += source.Known(d.ShareOf(p), 0)
		}
	}
	if len(d.Partitions) == 0 && len(d.Usages) == 0 && utilization >= inventory.BusyThreshold {
		unowned = 1
	}
	// The loop above has counted all busy partitions, so subtract those that have an owner.
	unowned = min(rest, max(0, unowned-active))
	add(Busy, nil, unowned)
	add(Free, nil, rest-unowned)
	return entries
}

// addMissing makes the entries of a GPU that does not report. Its owners go on paying as before, unless it is down or
// their job is blocked.
func (l *ledger) addMissing(d *allocation.GPU, impact failure.Impact) {
	rest, restState := 1.0, Unknown
	if d.Omitted {
		restState = Free
	}
	for _, held := range l.failures.LeasesOf(d) {
		if impact.Disabled || d.Host.Down || !held.Pays() || l.failures.IsBlocked(d.JobOf(held.Owner)) {
			continue
		}
		e := entry{state: Busy, owner: held.Owner, share: held.Share}
		if held.Unused {
			e.state = Idle
		}
		l.entries = append(l.entries, e)
		rest -= e.share
	}
	l.entries = append(l.entries, entry{state: restState, share: rest, failure: impact.DownFor})
	if d.Host.Closed {
		l.markUnavailable(d, impact)
	}
}

// markUnavailable changes the unheld entries of a GPU that the scheduler does not offer.
func (l *ledger) markUnavailable(d *allocation.GPU, impact failure.Impact) {
	for i := range l.entries {
		e := &l.entries[i]
		if e.owner != nil || (e.state != Free && e.state != Unknown) {
			continue
		}
		e.state = Unavailable
		e.failure = cmp.Or(impact.ClosedFor, impact.DownFor)
		if e.failure != "" {
			e.failedNode = d.Node
		}
	}
}

// bookAll records the entries of a GPU.
func (l *ledger) bookAll(d *allocation.GPU) {
	if len(l.failures.LeasesOf(d)) > 1 { // The rounding depends on the order, which a restart changes.
		slices.SortStableFunc(l.entries, byOwner)
	}
	watts := l.settleEnergy(d)
	total := 0.0
	booked := 0.0
	for i, e := range l.entries {
		// Rounding the running total, rather than each entry, keeps the sum exact. A seventh of a minute rounds to
		// 549 quanta, and seven of those would exceed the minute's 3,840.
		total += e.share
		upTo := min(l.seconds, l.secondsOf(total))
		if i == len(l.entries)-1 {
			upTo = l.seconds
		}
		if upTo <= booked {
			continue
		}
		l.book(d, e, upTo-booked, math.Round((upTo-booked)*watts))
		booked = upTo
	}
}

// book records the seconds and joules of one entry. The label "ownership" is set only if the owner is in doubt.
func (l *ledger) book(d *allocation.GPU, e entry, seconds, joules float64) {
	ownership := ""
	switch {
	case e.state == Unavailable: // The scheduler says that the GPU is unavailable, whatever the exporter knows.
	case e.unmeasured:
		ownership = Unobserved
	case d.Host.Reporting == 0 && e.failure == "" && (e.owner != nil || d.Host.Ready):
		// The whole exporter is silent. Either addMissing has carried an owner over, or the scheduler says that the
		// node is up.
		ownership = Unobserved
	case !d.OwnershipKnown && e.state != Unknown:
		// No workload has been named for this GPU or its scrape job, so time that looks free may be allocated.
		ownership = "unknown"
	}
	model := cmp.Or(e.model, d.Model)
	l.labels = append(l.labels[:0], "model", model, "state", e.state, "ownership", ownership,
		"failed_node", e.failedNode, "failure", e.failure)
	if e.owner != nil && e.owner.IsNamed() {
		l.labels = e.owner.AppendWorkloadLabels(l.labels)
		l.noteServing(d.Cluster, servingTime{e.owner, model, seconds, joules, e.isBilled()})
		if h := l.holdings.add(d.Host.NodeKey, model, e, seconds); e.state == Busy || e.state == Unknown {
			h.Clocks.add(d)
		}
	} else if l.needsOwner(d, e) {
		l.out.AddTotal(NodeUnownedSeconds, seconds, "cluster", d.Cluster, "node", d.Node, "state", e.state,
			"ownership", ownership)
	}
	l.out.Add(GPUSeconds, seconds, l.labels...)
	l.out.Add(GPUJoules, joules, l.labels...)
}

// needsOwner reports whether a team may have used the time of an entry. Nodes that are out of service run stress tests.
// If a scheduler counts a node's GPUs, it also says who holds the silent GPUs. Under DRA, only the exporter does.
func (l *ledger) needsOwner(d *allocation.GPU, e entry) bool {
	if d.Reporting(l.out.Time) {
		return (e.state == Busy || e.state == Stalled) && !d.Host.IsOutOfService() && !d.WasJustReleased()
	}
	return e.state == Unknown && e.failure == "" && d.Host.Ready && !d.Host.IsCounted()
}

// recordBusyClock records the clock once for each workload that is busy on a GPU, which spares the rules three joins.
func (l *ledger) recordBusyClock(d *allocation.GPU) {
	for _, e := range l.entries {
		if e.state == Busy && e.share > 0 && e.peers().Name != "" && e.model == "" {
			l.labels = e.owner.AppendWorkloadLabels(append(l.labels[:0], "model", d.Model))
			l.out.AddMax(metricBusyClock, d.Reading(source.FieldClock), l.labels...)
		}
	}
}
