package ingester

import (
	"cmp"
	"math"
	"sync"
	"sync/atomic"
	"time"

	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
)

// In a cluster, the series limit applies to a tenant's series on all ingesters. Series are hashed into
// slots, and each ingester enforces the share of the limit that corresponds to the slots that it owns. When a slot
// moves to another ingester, its series stay in the old owner's head until they are cut, but only the new owner
// counts them. For example, with a limit of 1,000,000, an ingester that owns half of the slots admits 500,000 active
// series in those slots.

// slotCounts holds the number of series in a tenant's head, by slot.
type slotCounts [slots.Count]atomic.Int32

// countOwned returns how many of n series in the head are in the owned slots. The counts by slot include inactive
// series, but the share of those is similar in all slots, because a series usually falls into the same slot as the one
// it replaces.
func (l *limiter) countOwned(n uint64, owned slots.Set) float64 {
	var inOwned uint64
	for slot := range owned.Slots() {
		inOwned += uint64(l.seriesBySlot[slot].Load())
	}
	return float64(inOwned*n) / float64(max(1, l.head.NumSeries()))
}

// shareOf returns this ingester's share of limit.
func (l *limiter) shareOf(limit float64) float64 {
	if l.seriesBySlot == nil { // Not in a cluster.
		return limit
	}
	owned := l.ing.opts.OwnedSlots()
	return limit * float64(owned.Len()) / slots.Count
}

// reachesShare reports whether n of the series in the head reach this ingester's share of limit.
func (l *limiter) reachesShare(n uint64, limit float64) bool {
	if l.seriesBySlot == nil { // Not in a cluster.
		return float64(n) >= limit
	}
	share := l.shareOf(limit)
	// This runs for every new series, so the slots are only added up if all n series would reach the share.
	return share > 0 && float64(n) >= share && l.countOwned(n, l.ing.opts.OwnedSlots()) >= share
}

// handoverLimitFactor multiplies the series limit for slots that recently moved to this ingester.
const handoverLimitFactor = 2

// limitApplies reports whether a new series must be rejected, given that the tenant is at its limit. A series in a slot
// that recently moved here may already exist in the cluster, so it gets a higher limit. Lowering the limit ends that
// exception, since the operator then wants new series to stop.
func (l *limiter) limitApplies(ls series.LabelBytes, limitErr *seriesLimitError) bool {
	if l.seriesBySlot == nil {
		return true
	}
	i := l.ing
	owned := i.opts.OwnedSlots()
	slot := i.slots.Of(l.name, ls)
	if !owned.Has(slot) {
		// Either this ingester's or the distributor's cluster view is stale. The slot's owner enforces the limit.
		return false
	}

	gainedAt := i.slots.GainedAt(slot)
	loweredSince := l.limitLoweredAt.Load() > gainedAt
	graceOver := i.now().UnixMilli()-gainedAt >= i.cfg.SeriesLimitGracePeriod.Milliseconds()
	if loweredSince || graceOver {
		return true
	}
	active, _ := l.activeSeries()
	return l.reachesShare(active, handoverLimitFactor*float64(limitErr.limit))
}

// observeLimit records when the tenant's series limit is lowered.
func (l *limiter) observeLimit(now time.Time) {
	limit := cmp.Or(int64(l.maxSeries()), math.MaxInt64) // 0 means no limit.
	if l.lastLimit.Load() == limit {
		return
	}
	if previous := l.lastLimit.Swap(limit); limit < previous {
		l.limitLoweredAt.Store(now.UnixMilli())
	}
}

// ownedSeries returns the active series in the slots that this ingester owns, divided by the replication factor, so
// that the sum over all ingesters approximates the tenant's total. It includes idle series unless they were counted
// recently, which happens only at the limit; see active_series.go.
func (l *limiter) ownedSeries() float64 {
	active, _ := l.activeSeries()
	if l.seriesBySlot == nil {
		return float64(active)
	}
	return l.countOwned(active, l.ing.opts.OwnedSlots()) / float64(max(1, l.ing.opts.ReplicationFactor))
}

// ownershipTracker tracks the slots that recently moved to this ingester. Their series look new here, but may already
// count toward the limit elsewhere.
type ownershipTracker struct {
	mu          sync.Mutex // Guards the fields below.
	owned       slots.Set
	initialized bool               // update has seen a non-empty set. Until then, owned keeps the value from init.
	gained      [slots.Count]int64 // When each slot was last taken over from a peer, in Unix ms, or 0.
}

// init sets the slots that had local data at startup. Their series are not new here, so they do not count as gained.
func (o *ownershipTracker) init(held slots.Set) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.owned = held
}

// update records the currently owned slots. A slot only counts as gained if another ingester has data for it.
// Otherwise, as in a new cluster, all of its series really are new.
func (o *ownershipTracker) update(owned slots.Set, peerSlots func() slots.Set, now time.Time) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if !o.initialized && owned.Empty() {
		return
	}
	o.initialized = true

	if added := owned.Without(o.owned); !added.Empty() {
		for slot := range added.Intersection(peerSlots()).Slots() {
			o.gained[slot] = now.UnixMilli()
		}
	}
	o.owned = owned
}

// Owned returns the slots that this ingester owns. It reports false outside a cluster.
func (s *slotTracker) Owned() (_ slots.Set, ok bool) {
	if s.opts.Owned == nil {
		return slots.Set{}, false
	}
	return s.opts.Owned(), true
}

// GainedAt returns when the slot was last taken over from a peer, in Unix ms, or 0.
func (s *slotTracker) GainedAt(slot slots.Slot) int64 {
	s.ownership.update(s.opts.Owned(), s.opts.Peers, s.opts.Now())
	s.ownership.mu.Lock()
	defer s.ownership.mu.Unlock()
	return s.ownership.gained[slot]
}

// OwnershipChanged must be called promptly when the owned slots change. If peers receive a slot's first samples before
// the call, the slot looks as if it had moved here, and its series limit is temporarily doubled.
func (s *slotTracker) OwnershipChanged() {
	if owned, ok := s.Owned(); ok && s.started.Load() {
		s.ownership.update(owned, s.opts.Peers, s.opts.Now())
	}
}
