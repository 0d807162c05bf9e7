package state

import (
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/varvedb/varve/cluster/registry"
	"github.com/varvedb/varve/pkg/slots"
)

// minZonesForOutage is how many zones a cluster needs to have a write quorum without any one of them.
const minZonesForOutage = 3

// awaitedInZones returns the ingesters that keep their slots beyond the restart timeout, because their whole zone is
// down. eligible holds the candidates without them. An ingester is awaited until it leaves or is forgotten.
//
// Say that a slot has the owners a1, b1 and c1, and zone c fails. If a2 replaced c1, the other zones would need half as
// much memory again, and a later outage of zone a would take two of the slot's replicas. The slot therefore stays with
// a1 and b1. There are two exceptions: with four zones, each replica can still have a zone of its own, and with two,
// the one that remains would be left with a bare quorum.
func (s *State) awaitedInZones(eligible []slots.Member, cfg Config, now time.Time) (awaited []slots.Member) {
	overdue := s.overdue(eligible)
	if len(zonesOf(slices.Concat(eligible, overdue))) < minZonesForOutage {
		return nil
	}
	for _, m := range overdue {
		otherZones := zonesOf(eligible)
		delete(otherZones, m.Zone)
		if len(otherZones) < cfg.ReplicationFactor && !s.hasSuccessorInZone(m, eligible, cfg, now) {
			awaited = append(awaited, m)
		}
	}
	return awaited
}

// overdue returns the unreachable ingesters that have been active and are still registered, but are not eligible.
func (s *State) overdue(eligible []slots.Member) (members []slots.Member) {
	for _, e := range slices.Concat(s.Entries, s.Reservations) {
		hasName := func(m slots.Member) bool { return m.Name == e.Name }
		if slices.ContainsFunc(eligible, hasName) || slices.ContainsFunc(members, hasName) {
			continue
		}
		m := s.Gossip.Get(e.Name)
		if m == nil { // It went down before this process started, so only the registry knows it.
			if !e.Joining {
				members = append(members, slots.Member{Name: e.Name, Zone: e.Zone, Host: e.Host, Down: true})
			}
			continue
		}
		hasBeenActive := !isFirstStart(m, s.Entries)
		if hasBeenActive && !m.Alive {
			members = append(members, slots.Member{Name: m.Name, Zone: m.Zone, Host: m.Host, Down: true})
		}
	}
	return members
}

// hasSuccessorInZone reports whether an ingester in the overdue one's zone has been up for a whole restart timeout.
// Without that wait, the first ingester to return from an outage would take over the slots of its entire zone.
func (s *State) hasSuccessorInZone(overdue slots.Member, eligible []slots.Member, cfg Config, now time.Time) bool {
	sawFailure := s.Gossip.Get(overdue.Name) != nil
	return slices.ContainsFunc(eligible, func(candidate slots.Member) bool {
		peer := s.Gossip.Get(candidate.Name)
		if candidate.Zone != overdue.Zone || peer == nil || !peer.Alive {
			return false
		}
		// Since also covers the end of a partition. But to a member that started after the failure, all peers are new.
		upSince := peer.Started
		if sawFailure {
			upSince = peer.Since
		}
		return now.Sub(upSince) > cfg.RestartTimeout
	})
}

// unreachableZones returns the sorted zones of s.Candidates in which no candidate is reachable.
func (s *State) unreachableZones() []string {
	zones := zonesOf(s.Candidates)
	for _, candidate := range s.Candidates {
		if m := s.Gossip.Get(candidate.Name); m != nil && m.Alive {
			delete(zones, candidate.Zone)
		}
	}
	return slices.Sorted(maps.Keys(zones))
}

// zonesOf returns the set of the members' zones. As in slots.Assign, those without a zone count as one.
func zonesOf(members []slots.Member) map[string]bool {
	zones := map[string]bool{}
	for _, m := range members {
		zones[m.Zone] = true
	}
	return zones
}

// reservations returns the reservations among entries, each with the name of its ingester.
func reservations(entries []registry.Entry) (found []registry.Entry) {
	for _, e := range entries {
		if e.Reservation {
			e.Name = strings.TrimSuffix(e.Name, registry.ReservationSuffix)
			found = append(found, e)
		}
	}
	return found
}

// HasReservation reports whether the registry has a reservation for the named ingester.
func (s *State) HasReservation(name string) bool { return hasEntry(s.Reservations, name) }

func hasEntry(entries []registry.Entry, name string) bool {
	return slices.ContainsFunc(entries, func(e registry.Entry) bool { return e.Name == name })
}

// ReservationChanges returns the ingesters that need a reservation, because recovery is about to remove their entries
// although they keep their slots, and the names of those whose reservations have become obsolete.
func (s *State) ReservationChanges() (add []slots.Member, remove []string) {
	down := map[string]slots.Member{}
	for _, m := range s.Candidates {
		if m.Down {
			down[m.Name] = m
		}
	}
	for _, l := range s.Losses {
		if m, isDown := down[l.Name]; isDown && l.RemoveEntry && !s.HasReservation(l.Name) {
			add = append(add, m)
		}
	}
	for _, e := range s.Reservations {
		if _, isDown := down[e.Name]; !isDown {
			remove = append(remove, e.Name)
		}
	}
	return add, remove
}
