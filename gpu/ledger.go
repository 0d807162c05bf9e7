package gpu

import (
	"math"
)

// The ledger accounts for the time and energy of every GPU in the inventory. Each sample holds the amount for the
// interval that ends at its step, so sum_over_time gives the total for any range, at any resolution. The metrics for
// workloads, teams and racks are sums of those for GPUs; see rules/ledger.yml.
const (
	LedgerGPUSeconds      = "varve:ledger_gpu_seconds"
	LedgerGPUJoules       = "varve:ledger_gpu_joules"
	LedgerWorkloadSeconds = "varve:ledger_workload_seconds"
	LedgerTeamSeconds     = "varve:ledger_team_seconds"
	LedgerTeamJoules      = "varve:ledger_team_joules"
	LedgerRackSeconds     = "varve:ledger_rack_seconds"
	// LedgerTotalSeconds is the sum of LedgerTeamSeconds when it was recorded, so it reveals a later loss.
	LedgerTotalSeconds = "varve:ledger_total_seconds"
	// LedgerStrandedSeconds is the free time of GPUs in nodes whose other GPUs are in use.
	LedgerStrandedSeconds = "varve:ledger_stranded_seconds"
	// LedgerFailures is 1 at the step at which a GPU fails.
	LedgerFailures = "varve:ledger_gpu_failures"
	// LedgerRecordedSeconds is the length of each step that has been recorded.
	LedgerRecordedSeconds = "varve:ledger_recorded_seconds"
)

// Values of the ledger's "state" label.
const (
	Busy        = "busy"
	Idle        = "idle"    // Allocated, but not busy.
	Stalled     = "stalled" // Spinning, while no GPU of its workload works.
	Blocked     = "blocked" // Idle or hung since a hardware fault has stopped its workload.
	Free        = "free"
	Unavailable = "unavailable" // Not allocated, and not offered by the scheduler.
	Unhealthy   = "unhealthy"
	Unknown     = "unknown"
)

// Unobserved is the value of the ledger's label "ownership" for the time of a GPU that is only thought to go on as
// before, because its exporter is silent.
const Unobserved = "unobserved"

// busyThreshold is the utilization from which a GPU or a partition is busy.
const busyThreshold = 0.05

// quantum is the unit of the ledger in seconds. Its multiples are exact in binary and in decimal, so the shares of a
// GPU add up to exactly 3,600 seconds an hour, in any order and in any tool.
const quantum = 1.0 / 64

// entry is a part of one GPU's time.
type entry struct {
	state string
	owner *owner // Nil if no workload holds this part.
	share float64
	cause failure // If it is blocked, or unavailable after a fault.
}

// isHeld reports whether a workload has this part, even an unknown one.
func (e entry) isHeld() bool { return e.share > 0 && (e.owner != nil || e.state == Busy) }

func (e entry) peers() peerGroup {
	if e.owner == nil {
		return peerGroup{}
	}
	return e.owner.peers
}

// divide splits the current step of a reporting GPU. The shares add up to 1. utilization is NaN if it is unknown.
func divide(entries []entry, d *device, disabled bool, utilization float64, usages []usage) []entry {
	wholeState := "" // If set, it applies to every part of the GPU.
	switch {
	case disabled:
		wholeState = Unhealthy
	case math.IsNaN(utilization):
		wholeState = Unknown
	}
	add := func(state string, o *owner, share float64) {
		entries = append(entries, entry{state: state, owner: o, share: share})
	}

	rest := 1.0   // The share that has no entry yet.
	active := 0.0 // The share that is busy for an owner.
	for _, u := range usages {
		rest -= u.share
		active += u.active
		if wholeState != "" {
			add(wholeState, u.owner, u.share)
		} else {
			add(Busy, u.owner, u.active)
			add(Unknown, u.owner, u.unknown)
			add(Idle, u.owner, u.share-u.active-u.unknown)
		}
	}
	if wholeState != "" {
		add(wholeState, nil, rest)
		return entries
	}

	// Nobody holds the rest. It is free, apart from the partitions that the exporter omits and what is busy anyway.
	if unseen := min(rest, d.unseenShare()); unseen > 0 {
		add(Unknown, nil, unseen)
		rest -= unseen
	}
	unowned := 0.0 // The share that is busy without a known workload.
	for _, p := range d.partitions {
		if p.value >= busyThreshold {
			unowned += known(d.shareOf(p), 0)
		}
	}
	if len(d.partitions) == 0 && len(usages) == 0 && utilization >= busyThreshold {
		unowned = 1
	}
	// The loop above has counted all busy partitions, so subtract those that have an owner.
	unowned = min(rest, max(0, unowned-active))
	add(Busy, nil, unowned)
	add(Free, nil, rest-unowned)
	return entries
}

// ledger records the entries of one step.
type ledger struct {
	out        *output
	classifier *classifier
	seconds    float64 // The length of the step.
	entries    []entry
	labels     []string
}

// addReporting records the GPU that is selected in the output. power is NaN if it is unknown.
// disabledSince is the time at which a fault disabled the GPU, in Unix milliseconds, or 0.
func (l *ledger) addReporting(d *device, disabledSince int64, utilization, power float64, usages []usage) {
	if d.isFaulty() && !d.failed {
		l.out.add(LedgerFailures, 1, "model", d.model, "reason", d.faultReason())
	}
	d.failed = d.isFaulty()
	// A faulty GPU on which a workload evidently still computes counts as a failure, but its time is not unhealthy.
	disabled := d.failed && !d.works()
	l.entries = divide(l.entries[:0], d, disabled, utilization, usages)
	if disabled {
		l.classifier.announce(d, activityFailed, disabledSince)
	} else {
		l.classifier.classify(d, l.entries)
	}
	if len(usages) > 0 || len(d.holders) == 0 { // Otherwise the size of the unheld part is unknown.
		l.markUnavailable(d)
	}
	l.bookAll(d, power)
	l.recordBusyClock(d)
}

// recordBusyClock records the clock once for each workload that is busy on a GPU, which spares the rules three joins.
func (l *ledger) recordBusyClock(d *device) {
	for _, e := range l.entries {
		if e.state == Busy && e.share > 0 && e.peers().name != "" {
			l.labels = e.owner.appendWorkloadLabels(append(l.labels[:0], "model", d.model))
			l.out.addMax(metricBusyClock, d.reading(fieldClock), l.labels...)
		}
	}
}

// addMissing is like addReporting for a GPU that does not report. Its owners go on paying unless it has failed, or its
// peers have stopped.
func (l *ledger) addMissing(d *device, disabledSince int64) {
	// If other GPUs of the node still report, the exporter works, and this GPU has vanished.
	if d.host.reporting > 0 && !d.failed {
		l.out.add(LedgerFailures, 1, "model", d.model, "reason", reasonMissing)
		d.failed = true
	}
	l.classifier.classifyMissing(d, disabledSince)

	l.entries = l.entries[:0]
	rest := 1.0
	// A lease remembers an owner and its last observed share. It is dormant if the job is no longer listed. Its peers are
	// the GPUs that work in step with this one.
	for _, held := range d.leases {
		hasStopped := held.basis == dormant || l.classifier.previous.blocked[job{d.cluster, held.peers}]
		if disabledSince != 0 || d.host.down || hasStopped {
			continue
		}
		e := entry{state: Busy, owner: held.owner, share: held.share}
		if held.unused {
			e.state = Idle
		}
		l.entries = append(l.entries, e)
		rest -= e.share
	}
	l.entries = append(l.entries, entry{state: Unknown, share: rest})
	if d.host.closed {
		l.markUnavailable(d)
	}
	l.bookAll(d, math.NaN())
}

// markUnavailable changes the unheld entries of a GPU that is out of service.
// d.closure is the period for which the scheduler has not offered the GPU, and is zero while it does.
func (l *ledger) markUnavailable(d *device) {
	for i, e := range l.entries {
		if d.closure.since != 0 && e.owner == nil && (e.state == Free || e.state == Unknown) {
			l.entries[i].state = Unavailable
			l.entries[i].cause = d.closure.cause
		}
	}
}

// bookAll records the entries, and passes on what other GPUs need to know of them.
func (l *ledger) bookAll(d *device, power float64) {
	l.classifier.note(d, l.entries)
	total := 0.0
	booked := 0.0
	for i, e := range l.entries {
		// Rounding the running total, rather than each entry, keeps the sum exact. A seventh of a minute rounds to
		// 549 quanta, and seven of those would exceed the minute's 3,840.
		total += e.share
		upTo := min(l.seconds, math.Round(total*l.seconds/quantum)*quantum)
		if i == len(l.entries)-1 {
			upTo = l.seconds
		}
		if upTo <= booked {
			continue
		}
		l.book(d, e, upTo-booked, math.Round((upTo-booked)*power))
		booked = upTo
	}
}

// faultReason returns the reason for which a GPU is unhealthy.
// The GPU must be faulty; see isFaulty.
func (d *device) faultReason() string {
	switch {
	case d.fault.code != 0:
		return d.fault.reason()
	case d.reportedSince != 0:
		return reasonReported
	}
	return reasonFrozen
}

// book records the seconds and joules of one entry. The label "ownership" is set only if the owner is in doubt.
func (l *ledger) book(d *device, e entry, seconds, joules float64) {
	ownership := ""
	switch {
	case e.state == Unavailable: // The scheduler says so, whatever the exporter knows.
	case d.host.reporting == 0 && !d.failed && (e.owner != nil || d.host.ready):
		// The whole exporter is silent. Either addMissing has carried an owner over, or the scheduler says that the
		// node is up. The label then keeps reports from counting the time as lost to a fault (capacity's readLosses).
		ownership = Unobserved
	case !d.ownershipKnown && e.state != Unknown:
		// No workload has been named for this GPU or its scrape job, so time that looks free may be allocated.
		ownership = "unknown"
	}
	l.labels = append(l.labels[:0], "model", d.model, "state", e.state, "ownership", ownership,
		"failed_node", e.cause.node, "failed_uuid", e.cause.uuid)
	if e.owner != nil {
		l.labels = e.owner.appendWorkloadLabels(l.labels)
	}
	l.out.add(LedgerGPUSeconds, seconds, l.labels...)
	l.out.add(LedgerGPUJoules, joules, l.labels...)
}
