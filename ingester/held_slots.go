package ingester

import (
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"

	"github.com/varvedb/varve/ingester/head"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
)

// heldSlots tracks the slots for which this ingester has samples that queriers may not be able to
// read from the bucket yet. It can include slots that the ingester no longer owns.
//
// When in doubt, a slot is included. An extra slot costs an unnecessary request, and can fail a query if this ingester
// and another are both down. A missing slot makes results silently incomplete.
type heldSlots struct {
	keys    *slots.Keys // Nil without a cluster.
	onAdd   func()      // See Options.OnSlotAdded. May be nil.
	current atomic.Pointer[atomicSlotSet]
	next    atomic.Pointer[atomicSlotSet] // Replaces current when the running refresh completes. Otherwise nil.

	// unknown counts unreadable tenants and blocks, which may contain any slot.
	unknown atomic.Int64

	refreshMu   sync.Mutex // Serializes refreshHeldSlots and guards lastRefresh.
	lastRefresh time.Time
}

// atomicSlotSet is a slots.Set that supports concurrent additions.
type atomicSlotSet [slots.Count / 64]atomic.Uint64

// add adds slot and reports whether it was absent.
func (b *atomicSlotSet) add(slot slots.Slot) bool {
	word := &b[slot/64]
	bit := uint64(1) << (slot % 64)
	if word.Load()&bit != 0 {
		return false // The usual case needs no atomic write.
	}
	before := word.Or(bit)
	return before&bit == 0
}

// add records the slot of a series that is about to be created or is in a block.
//
// It must load next before current, or a concurrent refreshHeldSlots could lose the slot. If next is nil, either the
// refresh has yet to start, and its scan will find the series, or it is over, and current is already the new set.
func (h *heldSlots) add(slot slots.Slot) {
	if next := h.next.Load(); next != nil {
		next.add(slot)
	}
	added := h.current.Load().add(slot)
	if added && h.onAdd != nil {
		h.onAdd()
	}
}

// addUnknown records an unreadable tenant or block, which makes HeldSlots return all slots.
func (h *heldSlots) addUnknown() {
	first := h.unknown.Add(1) == 1
	if first && h.onAdd != nil {
		h.onAdd()
	}
}

// removeUnknown undoes one addUnknown, after the data's slots have been added.
func (h *heldSlots) removeUnknown() { h.unknown.Add(-1) }

// known returns the slots that were added, ignoring unreadable data.
func (h *heldSlots) known() slots.Set {
	var s slots.Set
	bits := h.current.Load()
	for k := range s {
		s[k] = bits[k].Load()
	}
	return s
}

// HeldSlots returns a superset of the slots with samples that are not yet visible in the bucket. It returns all slots
// while a tenant has failed to open since startup, or if a block that is not visible in the bucket was quarantined.
func (i *Ingester) HeldSlots() slots.Set {
	if i.held.keys != nil && i.held.unknown.Load() > 0 {
		return slots.All()
	}
	return i.held.known()
}

const heldSlotsRefreshInterval = time.Hour

// refreshHeldSlots recomputes the held slots, at most once per heldSlotsRefreshInterval. Without it, slots that moved
// to other ingesters would stay held until the process exits. Slots that this ingester still owns (receives writes for)
// are never dropped, because queriers contact it for them anyway, so the scan is skipped unless a slot has moved. The
// scan does not block writes.
func (i *Ingester) refreshHeldSlots() error {
	h := &i.held
	h.refreshMu.Lock()
	defer h.refreshMu.Unlock()
	if h.keys == nil || !i.ready.Load() || i.now().Sub(h.lastRefresh) < heldSlotsRefreshInterval {
		return nil
	}
	owned := slots.Set{}
	if i.opts.OwnedSlots != nil {
		owned = i.opts.OwnedSlots()
	}
	if moved := h.known().Without(owned); moved.Empty() {
		return nil
	}
	h.lastRefresh = i.now()

	// Publish next before the scan, so that it also receives the slots of series that are created meanwhile.
	next := new(atomicSlotSet)
	h.next.Store(next)
	defer h.next.Store(nil) // Only after next has become current.
	for slot := range h.known().Intersection(owned).Slots() {
		next.add(slot)
	}
	for _, t := range i.sortedTenants() {
		if err := t.collectHeldSlots(next); err != nil {
			return fmt.Errorf("refresh held slots: %w", err)
		}
	}
	h.current.Store(next)
	return nil
}

// collectHeldSlots adds the slots of the tenant's samples that are not yet visible in the bucket to next. It fails if
// they cannot be determined.
func (t *tenantDB) collectHeldSlots(next *atomicSlotSet) error {
	add := func(slot slots.Slot) { next.add(slot) }
	h, state := t.retainIfOpen()
	switch {
	case state == stateClosed || state == stateClosing: // All of its samples are in the bucket.
		return nil
	case h == nil:
		return series.Errorf(series.Unavailable, "tenant %s is not open", t.name)
	}
	defer h.release()
	h.db.WaitForAppenders() // In-flight appends may have added their slots only to the old set.
	// Scan the head first. Samples are in a block before they leave the head, so none are missed.
	for s := range h.db.AllSeries() {
		add(t.slotOfSeries(s))
	}
	return t.shipper.addBlockSlots(h.db.Blocks(), add)
}

// recordOpenResult updates heldSlots.unknown after an attempt to open the tenant. After the first successful attempt,
// the tenant's slots are known, even if reopening it fails later.
// Dropping a tenant counts as a success, because none of its samples are left to query.
func (t *tenantDB) recordOpenResult(opened bool) {
	h := &t.ing.held
	switch {
	case opened && t.slotsUnknown:
		h.removeUnknown()
		t.slotsUnknown = false
	case !opened && !t.everOpened && !t.slotsUnknown:
		h.addUnknown()
		t.slotsUnknown = true
	}
	t.everOpened = t.everOpened || opened
}

// addBlockSlots calls add for the slots in those blocks that are not yet visible in the bucket.
func (s *shipper) addBlockSlots(blocks []*tsdb.Block, add func(slots.Slot)) error {
	if s.ing.held.keys == nil {
		return nil
	}
	unknown := len(s.withdrawn()) > 0 // A block that cannot be read may have any slot.
	for _, b := range blocks {
		id := b.Meta().ULID
		if s.visibleInBucket(id) {
			continue
		}
		err := s.addSlots(b, add)
		if bucket.Classify(err) == bucket.Corrupt {
			s.onBlockError(id, err)
			unknown = true
		} else if err != nil {
			return fmt.Errorf("read slots of block %s: %w", id, err)
		}
	}
	if unknown {
		for slot := range slots.All().Slots() {
			add(slot)
		}
	}
	return nil
}

func (t *tenantEnv) addSlots(src bucket.IndexSource, add func(slots.Slot)) error {
	return bucket.EachSeries(t.ing.ctx, src, nil, func(_ storage.SeriesRef, ls labels.Labels) error {
		add(t.ing.held.keys.SlotForLabels(t.name, ls))
		return nil
	})
}

// slotOf returns the slot of a series. It requires Options.SlotKeys.
func (t *tenantEnv) slotOf(ls series.LabelBytes) slots.Slot { return t.ing.held.keys.Slot(t.name, ls) }

var labelBuffers = sync.Pool{New: func() any { return new([]byte) }}

// slotOfSeries is slotOf for a series in the head.
func (t *tenantEnv) slotOfSeries(s *head.Series) slots.Slot {
	buf := labelBuffers.Get().(*[]byte)
	defer labelBuffers.Put(buf)
	*buf = s.Name().AppendLabelBytes((*buf)[:0])
	return t.slotOf(*buf)
}
