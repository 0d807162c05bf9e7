package admit

import "time"

// A sender's queue sends nothing else while it retries a request, so a retry can hold back the sample of a GPU's fault.
// Whether it does cannot be told from the request: a flood fills whole requests, the fault waits in a later one, and an
// ingester of a cluster sees only a part of each. The rule therefore applies to all senders of a tenant that has GPUs.
const (
	// MaxHold is how long a lack of memory may hold back such a tenant's recent samples. The sender then has time to
	// catch up within the default query offset of rules.
	MaxHold = 30 * time.Second
	// holdPause is the time without a refusal that ends a hold. Memory may recover in between, but evictions that each
	// make room for a part of a flood would otherwise let the sender fall ever further behind.
	holdPause = time.Minute
	// backlogAge covers the longest range that a live step of the model reads. An older sample delays no alert.
	backlogAge = 30 * time.Minute
)

// Hold is the time during which a tenant with GPUs has been refused for lack of memory. The zero value is ready.
type Hold struct{ first, last time.Time }

// Limit reconsiders the refusal of a sample with the time at, and returns the hold that includes it. Once the hold has
// lasted for MaxHold, the sample is rejected, even during an eviction, or if another tenant has filled the memory. A
// start and a backlog keep their retries.
func (h Hold) Limit(refusal Decision, at, now time.Time, m Memory) (Decision, Hold) {
	lacksMemory := refusal.Cause == FullMemory || refusal.Cause == HeadSize
	isBacklog := now.Sub(at) > backlogAge
	if !lacksMemory || isBacklog || m.Starting {
		return refusal, h
	}
	if now.Sub(h.last) > holdPause {
		h.first = now
	}
	h.last = now
	if now.Sub(h.first) >= MaxHold {
		refusal.Verdict = Reject
	}
	return refusal, h
}
