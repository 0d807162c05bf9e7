package state

import (
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/cluster/registry"
	"github.com/varvedb/varve/pkg/slots"
)

// HandoverPeriod is how long a slot still counts as belonging to its former owner after it is reassigned.
// Distributors with a stale view may still write to that ingester, which needs time to gossip that it has the data.
const HandoverPeriod = 30 * time.Second

// takeoverLeadTime is how far in advance an ingester adds the slots it would take over from unreachable peers to its
// registry entry. It cannot accept them until queriers, even those across a partition, have had time to read the entry.
const takeoverLeadTime = 2 * suspectPeriod

// Ownership is a past assignment of slots to node names.
type Ownership struct {
	Owned   map[string]slots.Set
	endedAt time.Time
}

// deriveOwners assigns the slots to ingesters. It reuses the assignment of prev while the candidates are the same.
func (s *State) deriveOwners(prev *State, cfg Config, in Input) {
	s.Candidates = s.candidatesAt(in.Now, cfg, in.StartedAt)
	s.UnreachableZones = s.unreachableZones()
	s.FormerOwners = inHandover(prev.FormerOwners, in.Now)
	s.movedAt = prev.movedAt
	if slices.Equal(s.Candidates, prev.Candidates) {
		s.Owners = prev.Owners
		s.Owned = prev.Owned
	} else {
		s.Owners = slots.Assign(s.Candidates, cfg.ReplicationFactor)
		s.Owned = slotsByOwner(s.Owners)
		if !maps.Equal(s.Owned, prev.Owned) {
			s.FormerOwners = append(s.FormerOwners, Ownership{Owned: prev.Owned, endedAt: in.Now})
			s.movedAt = in.Now
		}
	}

	// An ingester also looks ahead, so that it can register slots before it has to take them over.
	if !cfg.Roles.Has(gossip.Ingester) {
		return
	}
	s.nextCandidates = s.candidatesAt(in.Now.Add(takeoverLeadTime), cfg, in.StartedAt)
	switch {
	case slices.Equal(s.nextCandidates, s.Candidates):
		s.nextOwned = s.Owned[cfg.NodeName]
	case slices.Equal(s.nextCandidates, prev.nextCandidates):
		s.nextOwned = prev.nextOwned
	default:
		s.nextOwned = slotsByOwner(slots.Assign(s.nextCandidates, cfg.ReplicationFactor))[cfg.NodeName]
	}
}

// IncomingSlots returns the slots for which the local ingester, named self, may receive writes: those it owns,
// recently owned or is about to take over.
func (s *State) IncomingSlots(self string) slots.Set {
	return recentlyOwned(s.Owned, s.FormerOwners)[self].Union(s.nextOwned)
}

// candidatesAt returns the value of Candidates at the time now, sorted by name.
func (s *State) candidatesAt(now time.Time, cfg Config, startedAt time.Time) []slots.Member {
	members := candidates(s.Gossip, s.Entries, startedAt, now, cfg.RestartTimeout)
	members = slices.DeleteFunc(members, func(candidate slots.Member) bool {
		m := s.Gossip.Get(candidate.Name)
		registered := hasEntry(s.Entries, candidate.Name) || s.HasReservation(candidate.Name)
		return m != nil && isRemoved(m, registered, s.RegistryReadAt, now)
	})
	members = append(members, s.awaitedInZones(members, cfg, now)...)
	slices.SortFunc(members, func(a, b slots.Member) int { return strings.Compare(a.Name, b.Name) })
	return members
}

// isFirstStart reports whether m is an ingester that has never been active.
func isFirstStart(m *gossip.Member, entries []registry.Entry) bool {
	return m.State == gossip.Starting && m.FreshDisk && !WasActive(m.Name, entries)
}

// isRemoved reports whether m is dead and missing from a copy of the registry that was read after its death, so that it
// has left or was removed by /cluster/forget.
func isRemoved(m *gossip.Member, registered bool, readAt, now time.Time) bool {
	return !m.Alive && !registered && !IsSuspect(m, now) && readAt.After(m.Since)
}

// candidates returns the ingesters eligible to own slots, regardless of zones. An ingester is in one of three states:
//
//   - It takes writes, because it is active and either alive or only just declared dead (see IsSuspect).
//   - It keeps its slots but is marked as Down, because it is expected back: it is restarting, is read-only, or has
//     been unreachable for at most restartTimeout.
//   - It is no candidate, because it is leaving, is starting for the first time, or has been unreachable for longer.
//
// Gossip does not know the ingesters that died before startedAt, when the local member started. For example, if A dies
// at 10:00 and the local member starts at 10:01, its peers still count A as a candidate. To agree with them, it takes
// such ingesters from the registry, until restartTimeout after startedAt.
func candidates(
	s *gossip.Membership, entries []registry.Entry, startedAt, now time.Time, restartTimeout time.Duration,
) []slots.Member {
	var members []slots.Member
	for _, m := range s.Members {
		if !m.Roles.Has(gossip.Ingester) || m.State >= gossip.Leaving || isFirstStart(&m, entries) {
			continue
		}
		if !m.Alive && now.Sub(m.Since) > restartTimeout {
			continue
		}
		down := m.State != gossip.Active || m.ReadOnly || (!m.Alive && !IsSuspect(&m, now))
		members = append(members, slots.Member{Name: m.Name, Zone: m.Zone, Host: m.Host, Down: down})
	}

	if now.Sub(startedAt) > restartTimeout {
		return members
	}
	for _, e := range recentEntries(entries, restartTimeout) {
		if s.Get(e.Name) == nil {
			members = append(members, slots.Member{Name: e.Name, Zone: e.Zone, Host: e.Host, Down: true})
		}
	}
	return members
}

// recentEntries returns the registry entries that are recent enough for their ingesters to still own slots. Age is
// measured from the newest entry rather than the current time, because no entry is updated during a bucket outage.
func recentEntries(entries []registry.Entry, restartTimeout time.Duration) []registry.Entry {
	newest := time.Time{}
	for _, e := range entries {
		if e.Written.After(newest) {
			newest = e.Written
		}
	}
	return slices.DeleteFunc(slices.Clone(entries), func(e registry.Entry) bool {
		// A running ingester rewrites its entry every RenewalInterval, so it may have died that long after e.Written. A
		// joining one has never been active.
		return e.Joining || newest.Sub(e.Written) > RenewalInterval+restartTimeout+maxClockSkew
	})
}

func slotsByOwner(owners *slots.Owners) map[string]slots.Set {
	owned := map[string]slots.Set{}
	sets := owners.Slots()
	for i, m := range owners.Members() {
		owned[m.Name] = sets[i]
	}
	return owned
}

func inHandover(former []Ownership, now time.Time) []Ownership {
	return slices.DeleteFunc(slices.Clone(former), func(o Ownership) bool { return now.Sub(o.endedAt) > HandoverPeriod })
}

// recentlyOwned returns the union of current and former slots by node name.
func recentlyOwned(owned map[string]slots.Set, former []Ownership) map[string]slots.Set {
	union := maps.Clone(owned)
	for _, o := range former {
		for name, set := range o.Owned {
			union[name] = union[name].Union(set)
		}
	}
	return union
}

// UnwritableWithout returns the number of slots that would lack a write quorum if the named member left.
func UnwritableWithout(members []slots.Member, name string, rf int) (n int) {
	remaining := slices.DeleteFunc(slices.Clone(members), func(m slots.Member) bool { return m.Name == name })
	owners := slots.Assign(remaining, rf)
	for slot := range slots.Slot(slots.Count) {
		// Of omits the members that are Down, and a quorum is rf/2+1.
		if len(owners.Of(slot)) <= rf/2 {
			n++
		}
	}
	return n
}
