package ingester

import (
	"fmt"
	"time"

	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/pkg/slots"
)

// Queriers ask those of whom they know that they may have something, and not all of these. So the first series of a slot waits until this ingester was announced where all read it: what
// nobody expects here would be missing in answers, and nobody would know.

// announcement is which slots others know of.
type announcement struct {
	now   slots.Set
	later slots.Set // from then on
	from  time.Time
}

// at returns the slots that are known at a time.
func (a *announcement) at(now time.Time) slots.Set {
	if now.Before(a.from) {
		return a.now
	}
	return a.later
}

// Announce says of which slots others know that there may be samples here: of what is new in s from a time on. New series of other slots are refused for now; before it is called first
// none are. Who is to tell the others of fewer slots calls it before that, and looks at Held then: it has the slots of all series that were let in.
func (i *Ingester) AnnounceSlots(s slots.Set, from time.Time) {
	now := slots.All()
	if a := i.announced.Load(); a != nil {
		now = a.at(i.now())
		if more := s.Without(a.later); more.Empty() && a.from.Before(from) {
			from = a.from // that they know already
		}
	}
	i.announced.Store(&announcement{now: now.Intersection(s), later: s, from: from})
}

// AnnouncedIn returns in how long new series of all slots are taken that were announced; not above 0 if they are by now.
func (i *Ingester) AnnouncementDelay() time.Duration {
	if a := i.announced.Load(); a != nil && !a.from.IsZero() {
		return a.from.Sub(i.now())
	}
	return 0
}

// Announced returns the slots of which new series are taken, or will be once the time has come.
func (i *Ingester) AnnouncedSlots() slots.Set {
	if a := i.announced.Load(); a != nil {
		return a.later
	}
	return slots.All()
}

type unannouncedError struct{ slot slots.Slot }

func (e *unannouncedError) Error() string {
	return fmt.Sprintf("slot %d is new to this ingester, and the cluster's registry in the bucket does not say so yet; its series are refused until then", e.slot)
}

// unexpected is about a series that is about to be made, also by a replay: its slot is held from now on, and others have to know that first.
func (t *tenantDB) unexpected(ls labels.Labels) error {
	o := t.owner
	if o.held.keys == nil {
		return nil
	}
	slot := o.held.keys.SlotForLabels(t.name, ls)
	o.held.add(slot) // before the look: see Announce
	a := o.announced.Load()
	if a == nil || t.head.Load() == nil {
		return nil
	}
	if known := a.at(o.now()); known.Has(slot) {
		return nil
	}
	return &unannouncedError{slot}
}
