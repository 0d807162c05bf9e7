// Package admit decides whether a tenant's head may grow. Its functions are pure. They go by what the head holds now,
// so neither a restart nor a changed limit makes room, apart from the small allowances of GPUs in input.go.
//
// An ordinary series is accepted until the tenant reaches a limit. Beyond a limit, a priority metric may grow while it
// holds less than its cap, and less than the room that is left for its class. A flood therefore stops while there is
// still room for every metric that is smaller. For example, five metrics that flood together stop at a sixth of the
// room each, and leave the last sixth. This is the dynamic threshold of Choudhury and Hahne (IEEE/ACM Transactions on
// Networking, 1998).
package admit

import "time"

// Verdict is an admission verdict: the answer to a sender. It is unrelated to an operator's verdict on a failure.
type Verdict int

// The admission verdicts.
const (
	Accept Verdict = iota
	Retry          // The sender should keep the sample. It gets 503.
	Reject         // The sender should drop the sample. It gets 400.
)

// Cause says which limit has refused a sample.
type Cause int

// The causes, in the order in which they are checked.
const (
	None         Cause = iota
	LabelNames         // The head has MaxLabelNames.
	ActiveSeries       // The tenant is at its series limit.
	Start              // Tenants that are still loading need the memory.
	FullMemory         // The process is short of memory.
	HeadSize           // Inactive series have made the head twice as large as the series limit.

)

// Decision is an admission verdict and its cause. The zero value accepts.
type Decision struct {
	Verdict Verdict
	Cause   Cause
}

// RetryPeriod is how long a sender is asked to retry for lack of memory. The sender must then drop the samples,
// because a queue of Prometheus that retries one request also holds back the samples of existing series.
const RetryPeriod = 2 * time.Minute

// Series describes a series that is not in the head.
type Series struct {
	Metric       string
	Class        Class
	HasNewName   bool // It has a label name that the head lacks. This matters only from MaxLabelNames on.
	IsHistorical bool // Its sample is over a day old, so retries hold back nothing urgent.
	Ownership    Ownership
}

// Class says whether a metric has priority.
//
// Inputs and results have separate room, because one flooding input can make a flood of a dozen results: a runaway pod
// label looks like many workloads. Those floods come one after the other, and take all room of their class. A result
// with few series, such as a GPU's fault, therefore needs no room. No sender can make up the names of results.
type Class int

// The classes.
const (
	Ordinary Class = iota
	Input          // A priority metric that senders write.
	Result         // A priority metric that only the GPU model writes.
)

// Ownership says who enforces the series limit for a series' slot.
type Ownership int

// The states of a slot. Outside a cluster, all are Settled.
const (
	Settled Ownership = iota // This ingester owns the slot.
	Gained                   // The slot has just moved here, so series that exist in the cluster look new.
	Foreign                  // This ingester or the distributor has a stale view of the cluster, and the owner decides.
)

// Decide decides whether a tenant may create a series.
func Decide(s Series, t Tenant, m Memory) Decision {
	d := decideOrdinary(s, t, m)
	if d.Verdict != Accept && s.Class != Ordinary && fitsBeyondLimits(s, t, m) {
		return Decision{}
	}
	return d // Priority never changes how a series is refused.
}

// DecideReturn decides whether a series that is in the head, but inactive, may become active again. That takes no
// memory, so only the series limit applies. The caps of priority metrics count their inactive series already.
func DecideReturn(s Series, t Tenant) Decision {
	if s.Class != Ordinary || !t.limitStops(s.Ownership) {
		return Decision{}
	}
	return t.refusalAtLimit()
}

func decideOrdinary(s Series, t Tenant, m Memory) Decision {
	switch {
	case t.lacksNamesFor(s):
		return Decision{Reject, LabelNames}
	case t.limitStops(s.Ownership):
		return t.refusalAtLimit()
	case m.waitsForStart(t):
		return Decision{Retry, Start}
	case m.Full && !m.hasReserveFor(t):
		return Decision{m.verdictWhileFull(s, t), FullMemory}
	case t.Oversized():
		return Decision{verdictAfter(t.OversizedFor, s, m), HeadSize}
	}
	return Decision{}
}

// verdictAfter refuses a series for a shortage that has lasted for the given time. A slow eviction costs no samples.
func verdictAfter(shortage time.Duration, s Series, m Memory) Verdict {
	if shortage < RetryPeriod || m.Evicting || s.IsHistorical {
		return Retry
	}
	return Reject
}

// fitsBeyondLimits reports whether a priority metric has room beyond each limit that has been reached.
func fitsBeyondLimits(s Series, t Tenant, m Memory) bool {
	own := t.Priority[s.Metric]
	if t.lacksNamesFor(s) && own.LabelNames >= min(metricLabelNames, priorityLabelNames-t.LabelNames) {
		return false
	}
	if m.waitsForStart(t) && own.Bytes >= m.percent(metricPercent) {
		return false
	}
	if m.Full && !m.hasRoomFor(s.Class, own) {
		return false
	}
	if t.limitStops(s.Ownership) || t.Oversized() {
		return t.hasRoomFor(s.Class, own)
	}
	return true
}
