package ingester

import (
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/tsdb/chunks"

	"github.com/varvedb/varve/pkg/slots"
)

// In a cluster a tenant's limit is for its series on all ingesters. Each of them knows those of the
// slots that it owns, and infers the rest. What it owned once does not count: series of
// slots that moved stay in the head until it is cut, and are counted where the slots are now.

// slotCounts has the number of a tenant's series in the head, by slot.
type slotCounts [slots.Count]atomic.Int32

func (c *slotCounts) add(slot slots.Slot, n int32) { c[slot].Add(n) }

// of returns the number of series in a slot.
func (c *slotCounts) of(slot slots.Slot) int { return int(c[slot].Load()) }

// countBySlot begins to count anew, for a head that is about to be opened.
func (t *tenantDB) countBySlot() {
	t.bySlot = nil
	if o := t.owner; o.owned != nil && o.held.keys != nil && o.cfg.MaxSeries > 0 {
		t.bySlot = new(slotCounts)
	}
}

// gains notes a series that is new in the head.
func (t *tenantDB) gains(ls labels.Labels) {
	if t.bySlot != nil {
		t.bySlot.add(t.owner.held.keys.SlotForLabels(t.name, ls), 1)
	}
}

// drops notes that series are not in the head any more.
func (t *tenantDB) drops(all map[chunks.HeadSeriesRef]labels.Labels) {
	if t.bySlot == nil {
		return
	}
	for _, ls := range all {
		t.bySlot.add(t.owner.held.keys.SlotForLabels(t.name, ls), -1)
	}
}

// estimate is what the slots of one ingester tell about a tenant's series in all slots.
type estimate struct {
	likely float64 // about as many as there are
	least  float64 // there are surely so many
}

// certainty is how many standard errors lie between the two with so many degrees of freedom: Student's
// t, which tends to 4. Then that one of 30 ingesters takes a tenant which is right below its limit
// for one above it happens once in a thousand times.
func certainty(freedom float64) float64 { return 4 + 17/freedom + 64/(freedom*freedom) }

// estimateAll infers how many series there are in all slots from those in the slots of owned: a
// sample, drawn without looking by the hash that places slots. Where all series are in a few
// slots it tells little, and least is what is seen and no more; where all slots are owned both
// are exact.
func estimateAll(count func(slots.Slot) int, owned slots.Set) estimate {
	k := float64(owned.Len())
	if k == 0 {
		return estimate{}
	}
	sum, squares := 0.0, 0.0
	for slot := range owned.Slots() {
		n := float64(count(slot))
		sum += n
		squares += n * n
	}
	likely := sum / k * slots.Count
	if k == 1 {
		return estimate{likely: likely, least: sum}
	}
	variance := (squares - sum*sum/k) / (k - 1)
	// Of a mean of k of Count numbers.
	deviation := math.Sqrt(max(0, variance) / k * (1 - k/slots.Count))
	return estimate{likely: likely, least: max(sum, likely-certainty(k-1)*deviation*slots.Count)}
}

// inCluster infers how many series a tenant with so many in the head here has in all; nil if these are surely fewer
// than limit.
func (t *tenantDB) inCluster(inHead uint64, limit float64) *estimate {
	owned := t.owner.owned()
	if float64(inHead)*slots.Count < limit*float64(owned.Len()) {
		return nil // whatever their slots are: this is asked for each new series
	}
	has := estimateAll(t.bySlot.of, owned)
	return &has
}

// tooManyInCluster is for a tenant with so many series in the head here, of which so many live.
func (t *tenantDB) tooManyInCluster(inHead, live uint64) *seriesLimitError {
	limit := t.owner.cfg.MaxSeries
	has := t.inCluster(live, float64(limit))
	if has == nil {
		return nil
	}
	// Where they are does not matter: those that take the place of others are in the same slots as a rule.
	share := float64(live) / float64(inHead)
	has.likely, has.least = has.likely*share, has.least*share
	if has.least >= float64(limit) { // not so where there is no series here, and share no number
		return &seriesLimitError{limit: limit, has: has}
	}
	return nil
}

// moved bounds how much more series than the limit there may be in all while series of slots that
// moved here are let in.
const moved = 2

// barred tells whether a series that is new here is refused since its tenant has too many.
func (t *tenantDB) barred(ls labels.Labels, over *seriesLimitError) bool {
	if over.has == nil {
		return true
	}
	o := t.owner
	owned, slot := o.owned(), o.held.keys.SlotForLabels(t.name, ls)
	if !owned.Has(slot) {
		// A view of the cluster is late, here or at the sender's. Who owns the slot counts it.
		return false
	}
	if recent := o.tenure.note(owned, o.elsewhere, o.now(), o.cfg.SeriesLimitGracePeriod); recent.Has(slot) {
		return over.has.least >= moved*float64(over.limit)
	}
	return true
}

// tenure knows which slots came to this ingester a short while ago: their series may be known
// to the cluster, though not here.
type tenure struct {
	mu    sync.Mutex // guards all below
	owned slots.Set
	knows bool   // who owns what; before that owned is what the process began with
	gains []gain // the latest last
}

// gain is slots that came at one time.
type gain struct {
	slots slots.Set
	at    time.Time
}

// gainsApart is how far gains lie apart at least, so that there are not many.
const gainsApart = time.Minute

// began notes the slots that are no news when a process begins: the series it had of them are there.
func (t *tenure) began(held slots.Set) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.owned = held
}

// note returns the slots of owned, which are owned now, that came less than grace ago from others who had samples of them. elsewhere returns the slots of which others
// have some: where nobody has, as in a new cluster, there are no series yet that could be known.
func (t *tenure) note(owned slots.Set, elsewhere func() slots.Set, now time.Time, grace time.Duration) (recent slots.Set) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.knows = t.knows || !owned.Empty(); !t.knows {
		return slots.Set{}
	}
	came := owned.Without(t.owned)
	if !came.Empty() {
		came = came.Intersection(elsewhere())
	}
	if !came.Empty() {
		if last := len(t.gains) - 1; last >= 0 && now.Sub(t.gains[last].at) < gainsApart {
			t.gains[last] = gain{t.gains[last].slots.Union(came), now}
		} else {
			t.gains = append(t.gains, gain{came, now})
		}
	}
	t.owned = owned
	t.gains = slices.DeleteFunc(t.gains, func(g gain) bool { return now.Sub(g.at) >= grace })
	for _, g := range t.gains {
		recent = recent.Union(g.slots)
	}
	return recent.Intersection(owned)
}

// NoteOwned is to be called when Options.Owned has changed, before others can have samples of slots that are new to all.
func (i *Ingester) OwnershipChanged() {
	if i.owned != nil && i.ready.Load() {
		i.tenure.note(i.owned(), i.elsewhere, i.now(), i.cfg.SeriesLimitGracePeriod)
	}
}
