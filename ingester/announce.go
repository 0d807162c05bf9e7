package ingester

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

// AnnounceSlots sets the slots in which series may be created. Additions take effect at from, and removals immediately.
// New series in other slots are rejected with a retryable error. Before the first call, all slots are allowed.
//
// Before publishing a smaller set to queriers, call AnnounceSlots and then add HeldSlots, the slots that have local
// samples. In that order, a concurrently created series is either rejected or has its slot in HeldSlots.
func (i *Ingester) AnnounceSlots(s slots.Set, from time.Time) {
	current := slots.All()
	if a := i.announced.Load(); a != nil {
		current = a.at(i.now())
		if added := s.Without(a.next); added.Empty() && a.nextFrom.Before(from) {
			from = a.nextFrom // Nothing was added, so the earlier time still applies.
		}
	}
	// Only one set can be pending, so slots that were still waiting now wait until from too.
	i.announced.Store(&announcement{current: current.Intersection(s), next: s, nextFrom: from})
}

// AnnouncementDelay returns the time until all announced slots are in effect. It is zero or negative if they are.
func (i *Ingester) AnnouncementDelay() time.Duration {
	if a := i.announced.Load(); a != nil && !a.nextFrom.IsZero() {
		return a.nextFrom.Sub(i.now())
	}
	return 0
}

// AnnouncedSlots returns the announced slots, including those that are not in effect yet.
func (i *Ingester) AnnouncedSlots() slots.Set {
	if a := i.announced.Load(); a != nil {
		return a.next
	}
	return slots.All()
}

type unannouncedError struct{ slot slots.Slot }

func (e *unannouncedError) Error() string {
	return fmt.Sprintf("slot %d is new to this ingester and not yet announced in the cluster registry", e.slot)
}

// claimSlot is called before a series is created. It adds the series' slot to HeldSlots, and returns an error if the
// slot has not been announced.
func (l *limiter) claimSlot(ls series.LabelBytes) error {
	if l.ing.held.keys == nil { // There are no slots outside a cluster.
		return nil
	}
	slot := l.slotOf(ls)
	l.ing.held.add(slot) // Must come before reading the announcement; see AnnounceSlots.
	a := l.ing.announced.Load()
	if a == nil {
		return nil
	}
	if allowed := a.at(l.ing.now()); allowed.Has(slot) {
		return nil
	}
	return &unannouncedError{slot: slot}
}
