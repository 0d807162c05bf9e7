package state

import (
	"cmp"
	"slices"
	"strings"
	"time"

	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/cluster/registry"
	"github.com/varvedb/varve/pkg/slots"
)

// Replica describes an ingester that queriers must account for, because it may hold replicas of acknowledged samples
// that are not yet visible in the bucket. It does not necessarily own any slots. It is in one of four states: serving
// (GRPC is set), Suspect (GRPC is set), starting (Reason is set) or Unreachable (Reason is set). Lost can be set in any
// of them.
type Replica struct {
	Name        string
	Held        slots.Set // Slots for which it may have samples.
	Lost        slots.Set // Slots affected by data loss.
	Unreachable bool      // Dead according to gossip, or known only from the registry.
	Suspect     bool      // Recently declared dead, but still queried.
	GRPC        string    // Empty if it cannot be queried.
	Reason      string    // Why it cannot be queried.
	// MissingUntil bounds the timestamps (Unix ms) of the samples that it lost or cannot serve, so queries that start
	// later are not affected. It is 0 if there is no known bound.
	MissingUntil int64

	since      time.Time // When it died or lost data; zero if unknown.
	reporting  bool      // It is serving and gossips its held slots.
	reported   slots.Set // The slots it last gossiped while serving.
	reportedBy uint64    // The process that gossiped them.
}

func (s *State) deriveReplicas(prev *State, cfg Config, in Input) {
	s.Replicas = findReplicas(s.Gossip, s.Entries, s.RegistryReadAt, recentlyOwned(s.Owned, s.FormerOwners), in.Now)
	s.PartitionedSince = partitionedSince(s.Replicas, cfg.ReplicationFactor, prev.PartitionedSince, in.Now)
	// During a possible partition, a querier that cannot read the registry does not know which slots have moved.
	// Ingesters wait for PropagationDelay before they use a new slot, so a shorter partition or a newer copy is safe.
	partitioned := !s.PartitionedSince.IsZero() && in.Now.Sub(s.PartitionedSince) > cfg.PropagationDelay
	registryStale := in.Now.Sub(s.RegistryReadAt) > cfg.PropagationDelay
	if cfg.Roles.Queries() && partitioned && registryStale {
		assumeAllSlots(s.Replicas)
	}
	boundMissingData(s.Replicas, in.FirstContact, cfg)
	s.CompleteSince = completeSince(prev.Replicas, s.Replicas, prev.CompleteSince, s.movedAt, in.Now)
}

// AllowsMinimalReads reports whether a query may read just a quorum of s.Replicas instead of all of them. That is safe
// only if every sample acknowledged so far is known to be on a quorum of those ingesters.
func (s *State) AllowsMinimalReads(cfg Config, now time.Time) bool {
	// Also check the wall clock, because the monotonic clock stops while the host is suspended.
	age := max(now.Sub(s.RegistryReadAt), now.Round(0).Sub(s.RegistryReadAt.Round(0)))
	joining := slices.ContainsFunc(s.Entries, func(e registry.Entry) bool { return e.Joining })
	// Ingesters use a slot only PropagationDelay after registering it, so a younger copy of the registry lacks none. A
	// marker means that some samples may have fewer replicas than a quorum; see registry.Entry.UnderReplicated.
	return s.PartitionedSince.IsZero() && age < cfg.PropagationDelay && len(s.Markers) == 0 && !joining
}

// findReplicas combines gossip with the registry entries, which were read at readAt, and the slots that each ingester
// owns or recently owned. The result is sorted by name.
func findReplicas(
	s *gossip.Membership, entries []registry.Entry, readAt time.Time, owned map[string]slots.Set, now time.Time,
) []Replica {
	var replicas []Replica
	inRegistry := map[string]registry.Entry{}
	for _, e := range entries {
		inRegistry[e.Name] = e
	}
	for _, m := range s.Members {
		if !m.Roles.Has(gossip.Ingester) || m.State == gossip.Left {
			continue
		}
		e, registered := inRegistry[m.Name]
		delete(inRegistry, m.Name)
		r := Replica{Name: m.Name, Held: m.Held.Union(owned[m.Name])}
		r.Lost, r.since = lostSlots(m, e)
		starting := m.Alive && m.State == gossip.Starting
		neverJoined := !registered || e.Joining
		firstStart := starting && m.FreshDisk && neverJoined
		switch {
		case firstStart:
			r.Held = r.Lost
			if r.Held.Empty() {
				continue // A new ingester has no data.
			}
			r.Reason = "ingester is starting"
		case isRemoved(&m, registered, readAt, now):
			continue
		case IsSuspect(&m, now) && m.State != gossip.Starting:
			r.Held = r.Held.Union(e.Held)
			r.GRPC = m.GRPC
			r.Suspect = true
		case !m.Alive:
			r.Held = r.Held.Union(e.Held)
			r.Reason = "unreachable since " + m.Since.UTC().Format(time.RFC3339)
			r.Unreachable = true
			r.since = m.Since
		case m.State == gossip.Starting:
			// The gossiped slots are incomplete during WAL replay.
			r.Held = r.Held.Union(e.Held)
			r.Reason = "ingester is starting"
		default:
			// Include its registered slots, because a distributor with a stale view may write to any of them at any time.
			r.Held = r.Held.Union(e.Held)
			r.GRPC = m.GRPC
			r.reporting = true
			r.reported = m.Held
			r.reportedBy = m.Process
		}
		replicas = append(replicas, r)
	}

	// The remaining entries are those of ingesters that gossip does not list.
	for _, e := range inRegistry {
		reason := "unreachable and unknown to gossip, last registered at " + e.Written.UTC().Format(time.RFC3339)
		replicas = append(replicas, Replica{Name: e.Name, Held: e.HeldOrLost(), Unreachable: true, Reason: reason})
	}
	slices.SortFunc(replicas, func(a, b Replica) int { return strings.Compare(a.Name, b.Name) })
	return replicas
}

// completeSince returns the next value of State.CompleteSince, the time before which samples may exist only in the
// bucket. It advances when, between before and after, an ingester leaves or drops data. movedAt is the last change of
// slot ownership. As a side effect, ingesters in after that are not serving inherit their reported slots from before,
// so that slots dropped during a restart are noticed when they return.
func completeSince(before, after []Replica, prevSince, movedAt, now time.Time) time.Time {
	since := cmp.Or(prevSince, now)
	byName := map[string]*Replica{}
	for i := range after {
		byName[after[i].Name] = &after[i]
	}
	for i := range before {
		b := &before[i]
		a := byName[before[i].Name]
		if a == nil { // The ingester has left or was forgotten.
			since = now
			continue
		}
		if !a.reporting {
			a.reported = b.reported
			a.reportedBy = b.reportedBy
		}
		dropped := b.reported.Without(a.reported)
		switch {
		case !b.Lost.Empty() && a.Lost.Empty(): // Lost data was recovered to the bucket only.
			since = now
		case dropped.Empty(): // The ingester still has all its slots.
		case a.reportedBy != b.reportedBy: // Restarted with fewer slots.
			since = now
		case movedAt.Add(HandoverPeriod).After(since):
			// A running ingester only drops slots that have moved. Distributors with a stale view may write to it for
			// another HandoverPeriod, and the new owners have all samples after that.
			since = movedAt.Add(HandoverPeriod)
		}
	}
	return since
}

// lostSlots returns the slots affected by m's data loss and the time of the loss, if known. Gossip determines whether
// a running ingester has a loss, and the registry supplies the details. For a dead or starting one, a loss in the entry
// suffices. If gossip reports a loss, but the entry has none or predates the process, any slot may be affected.
func lostSlots(m gossip.Member, e registry.Entry) (slots.Set, time.Time) {
	switch {
	case m.Alive && m.State != gossip.Starting && !m.DataLoss:
		return slots.Set{}, time.Time{}
	case m.DataLoss && (e.Lost.Empty() || e.Written.Before(m.Started)):
		return slots.All(), time.Time{}
	}
	return e.Lost, e.LostAt
}

// boundMissingData sets MissingUntil to the newest timestamp that each ingester could have accepted when it died or
// lost data. One that gossip has never seen is assumed to have died before firstContact, when this member first saw a
// peer. During a possible partition, unreachable ingesters get no bound, because they may still be accepting writes.
func boundMissingData(replicas []Replica, firstContact *time.Time, cfg Config) {
	partitioned := mayBePartitioned(replicas, cfg.ReplicationFactor)
	for i := range replicas {
		r := &replicas[i]
		since := r.since
		if r.Unreachable && since.IsZero() && firstContact != nil {
			since = *firstContact
		}
		if since.IsZero() || (r.Unreachable && partitioned) {
			continue
		}
		r.MissingUntil = since.Add(cfg.CreationGracePeriod + maxClockSkew).UnixMilli()
	}
}

// mayBePartitioned reports whether the unreachable and suspect replicas could form a write quorum.
func mayBePartitioned(replicas []Replica, rf int) bool {
	down := 0
	for _, r := range replicas {
		if r.Unreachable || r.Suspect {
			down++
		}
	}
	return down > rf/2
}

func partitionedSince(replicas []Replica, rf int, prev, now time.Time) time.Time {
	if !mayBePartitioned(replicas, rf) {
		return time.Time{}
	}
	return cmp.Or(prev, now)
}

// assumeAllSlots marks unreachable and suspect replicas as holding every slot, because they may have taken over any
// slot since the registry was last read.
func assumeAllSlots(replicas []Replica) {
	for i := range replicas {
		if r := &replicas[i]; r.Unreachable || r.Suspect {
			r.Held = slots.All()
		}
	}
}
