package placement

import (
	"sync"
	"time"

	"github.com/varvedb/varve/pkg/slots"
)

// ownershipTracker tracks the slots that recently moved to this ingester. Their series look new here, but may already
// count toward the limit elsewhere.
type ownershipTracker struct {
	mu          sync.Mutex // Guards the fields below.
	owned       slots.Set
	initialized bool               // update has seen a non-empty set. Until then, owned has the slots from keep.
	gained      [slots.Count]int64 // When each slot was last taken over from a peer, in Unix ms, or 0.
	lost        [slots.Count]int64 // When each slot was last given up, in Unix ms, or 0.
}

// briefLoss is how long a slot can be away without counting as gained on its return. The view of a starting ingester
// can lack its own slots for a moment, and their series are still in its heads.
const briefLoss = time.Minute

// keep adds slots that the ingester had before its restart, so that they do not count as gained. Each restart would
// otherwise raise their series limit.
func (o *ownershipTracker) keep(previous slots.Set) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.owned = o.owned.Union(previous)
	for slot := range previous.Slots() { // update may have run already.
		o.gained[slot] = 0
	}
}

// update records the currently owned slots. A slot only counts as gained if another ingester has data for that slot.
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
			if now.UnixMilli()-o.lost[slot] >= briefLoss.Milliseconds() {
				o.gained[slot] = now.UnixMilli()
			}
		}
	}
	removed := o.owned.Without(owned)
	for slot := range removed.Slots() {
		o.lost[slot] = now.UnixMilli()
	}
	o.owned = owned
}

// Owned returns the slots that this ingester owns. It reports false outside a cluster.
func (s *Slots) Owned() (_ slots.Set, ok bool) {
	if s.opts.Owned == nil {
		return slots.Set{}, false
	}
	return s.opts.Owned(), true
}

// GainedAt returns when the slot was last taken over from a peer, in Unix ms, or 0.
func (s *Slots) GainedAt(slot slots.Slot) int64 {
	s.ownership.update(s.opts.Owned(), s.opts.Peers, s.opts.Now())
	s.ownership.mu.Lock()
	defer s.ownership.mu.Unlock()
	return s.ownership.gained[slot]
}

// OwnershipChanged must be called promptly when the owned slots change. If peers receive a slot's first samples before
// the call, the slot looks as if it had moved here, and its series limit is temporarily doubled.
func (s *Slots) OwnershipChanged() {
	if owned, ok := s.Owned(); ok && s.started.Load() {
		s.ownership.update(owned, s.opts.Peers, s.opts.Now())
	}
}
