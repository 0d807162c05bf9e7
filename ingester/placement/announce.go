package placement

import (
	"fmt"
	"time"

	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
)

// announcement is the set of slots that this ingester has published to queriers. A querier only contacts ingesters that
// it expects to have data, so samples in an unannounced slot would silently be missing from results. New series in a
// slot are therefore rejected until its announcement has had time to reach every querier.
type announcement struct {
	current  slots.Set // In effect before nextFrom.
	next     slots.Set // In effect starting at nextFrom.
	nextFrom time.Time
}

// at returns the slots in effect at the given time.
func (a *announcement) at(now time.Time) slots.Set {
	if now.Before(a.nextFrom) {
		return a.current
	}
	return a.next
}

// Announce sets the slots in which series may be created. Additions take effect at from, and removals immediately.
// New series in other slots are rejected with a retryable error. Before the first call, all slots are allowed.
//
// Before publishing a smaller set to queriers, call Announce and then add Held, the slots that have local samples. In
// that order, a concurrently created series is either rejected or has its slot in Held.
func (s *Slots) Announce(next slots.Set, from time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	a := s.announced
	isFirst := a.nextFrom.IsZero()
	if added := next.Without(a.next); added.Empty() && !isFirst && a.nextFrom.Before(from) {
		from = a.nextFrom // Nothing was added, so the earlier time still applies.
	}
	// Only one set can be pending, so slots that were still waiting now wait until from too.
	s.announced = announcement{current: a.at(s.opts.Now()).Intersection(next), next: next, nextFrom: from}
}

// Restore is Announce for the slots that the previous process has announced.
func (s *Slots) Restore(announced slots.Set, from time.Time) {
	s.ownership.keep(announced)
	s.Announce(announced, from)
}

// AnnouncementDelay returns the time until all announced slots are in effect. It is zero or negative if they are.
func (s *Slots) AnnouncementDelay() time.Duration {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.announced.nextFrom.Sub(s.opts.Now())
}

// Announced returns the announced slots, including those that are not in effect yet.
func (s *Slots) Announced() slots.Set {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.announced.next
}

// Claim is called before a series is created. It holds the series' slot, and returns an error if the slot has not been
// announced.
func (s *Slots) Claim(tenant string, ls series.LabelBytes) error {
	if !s.Tracked() {
		return nil
	}
	slot := s.Of(tenant, ls)
	s.Hold(slot) // Must come before reading the announcement; see Announce.
	s.mu.Lock()
	defer s.mu.Unlock()
	if allowed := s.announced.at(s.opts.Now()); allowed.Has(slot) {
		return nil
	}
	return fmt.Errorf("slot %d is new to this ingester and not yet announced in the cluster registry", slot)
}
