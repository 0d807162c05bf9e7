package ingester

import (
	"sync"
	"sync/atomic"
)

// Relabeling can give several of the series that clients send, the origins, the same labels. That is harmless if one
// origin succeeds the other, as when a dropped label changes its value. If the origins overlap in time, their samples
// would be interleaved, so only one origin is stored and the others are rejected. Ingesters decide this, because the
// origins may arrive through different distributors. See series.Entry.Origin.
//
// The origin whose samples are stored is the series' owner. At its first sample, a successor cannot be told from a
// rival, so the new origin takes over, and the previous owner is remembered as displaced. If the displaced owner
// returns, the two origins collide, and the lower origin wins. For example, with x for a rejected sample:
//
//	origin   1 2 1 2 1 2
//	outcome  . . x x . x
//
// The third sample makes origin 1 the owner again, but is itself rejected, like every sample that reveals a collision.
// An origin is a hash of the labels as they were sent, so all ingesters agree on which one is lower.

// notRelabeled is the origin of a series whose labels relabeling has not changed.
const notRelabeled = 0

// origins holds the originState of each relabeled series in a head.
type origins struct {
	byRef sync.Map     // From the series ID to *originState.
	n     atomic.Int64 // Size of byRef, which spares tenants without relabeling the lookup.
}

func (o *origins) get(ref uint64) *originState {
	s, _ := o.byRef.Load(ref)
	state, _ := s.(*originState)
	return state
}

// add records the first sample of a relabeled series.
func (o *origins) add(ref uint64, origin uint64, t int64, stale bool) {
	state := &originState{owner: origin, since: t, last: t, ended: stale}
	if _, loaded := o.byRef.LoadOrStore(ref, state); !loaded {
		o.n.Add(1)
	}
}

func (o *origins) remove(ref uint64) {
	if o.n.Load() == 0 {
		return
	}
	if _, loaded := o.byRef.LoadAndDelete(ref); loaded {
		o.n.Add(-1)
	}
}

// originState decides which origin may write to a series. Its size does not depend on the number of origins. Times are
// sample timestamps in Unix ms.
type originState struct {
	mu          sync.Mutex
	owner       uint64
	since, last int64 // The owner's first and newest sample.
	ended       bool  // The newest sample is a stale marker.

	// displaced is an earlier owner that had not ended. If it returns before displacedUntil, origins are alternating.
	displaced      uint64
	displacedUntil int64
	// contestedUntil is set by a collision. Until then, no origin can take over from an active owner.
	contestedUntil int64
}

type originVerdict int

const (
	originAccepted originVerdict = iota
	originIgnored                // A stale marker that must not end the series of another origin.
	originCollides
)

// admit decides what happens to a sample of origin at t.
func (s *originState) admit(origin uint64, t int64, stale bool) originVerdict {
	s.mu.Lock()
	defer s.mu.Unlock()
	timeout := seriesIdleTimeout.Milliseconds()
	ownerActive := !s.ended && t < s.last+timeout
	overlapsOwner := t <= s.last
	displacedReturned := origin == s.displaced && t < s.displacedUntil
	contested := ownerActive && t < s.contestedUntil

	switch {
	case origin == s.owner:
	// The owner's samples are always accepted.
	case stale:
		if origin == s.displaced {
			s.displacedUntil = 0
		}
		return originIgnored
	case t < s.since: // A delayed or resent sample of a predecessor.
		return originAccepted
	case displacedReturned && !overlapsOwner && origin > s.owner:
		// The owner is the lower origin, but may have ended without a stale marker, as in 2 1 2 2 2. It is
		// therefore displaced, and wins only if it returns in turn.
		s.owner, s.displaced = origin, s.owner
		s.displacedUntil = t + timeout
		return originCollides
	case overlapsOwner || displacedReturned || contested:
		// The lowest origin wins, so that all replicas store the same one, in whichever order requests reach them.
		s.owner = min(s.owner, origin)
		s.displacedUntil = 0
		s.contestedUntil = t + timeout
		return originCollides
	default:
		// The origin looks like a successor, and takes over.
		// An earlier displaced owner is kept until displacedUntil. Otherwise, in 1 2 3 1 2 3, no origin would be seen to
		// return.
		if ownerActive && t >= s.displacedUntil {
			s.displaced = s.owner
			s.displacedUntil = t + timeout
		}
		s.owner = origin
		s.since = t
	}

	if t >= s.last {
		s.last = t
		s.ended = stale
	}
	return originAccepted
}
