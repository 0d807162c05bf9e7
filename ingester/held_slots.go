package ingester

import (
	"fmt"
	"math"
	"sync"
	"sync/atomic"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"

	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
)

// held is the set of slots of which there are samples here that may not be in the bucket for
// all to see: a slot too many costs a question, and an answer when this ingester is gone
// together with another one; one too few costs a part of an answer.
type held struct {
	keys *slots.Keys // nil: there is no cluster, and nobody asks
	grew func()
	bits atomic.Pointer[slotBits]
	next atomic.Pointer[slotBits] // what takes their place once all is looked through; nil: nobody looks

	// unseen counts what is here and could not be read: samples of any slot may be in it.
	unseen atomic.Int64

	renewing sync.Mutex // held by renewHeld
	renewed  time.Time  // when that was done last; guarded by renewing
}

// slotBits is a slots.Set that many may add to.
type slotBits [slots.Count / 64]atomic.Uint64

// add tells whether the slot was not there before.
func (b *slotBits) add(slot slots.Slot) bool {
	word, bit := &b[slot/64], uint64(1)<<(slot%64)
	return word.Load()&bit == 0 && word.Or(bit)&bit == 0
}

// add notes the slot of a series that is about to be made, or is in a block. It looks for next first: where there is none either renewHeld
// has not begun, and will wait for the series and find it, or it is done, and bits are the new ones.
func (h *held) add(slot slots.Slot) {
	if next := h.next.Load(); next != nil {
		next.add(slot)
	}
	if h.bits.Load().add(slot) && h.grew != nil {
		h.grew()
	}
}

// missed notes that something is here that could not be read.
func (h *held) missed() {
	if h.unseen.Add(1) == 1 && h.grew != nil {
		h.grew()
	}
}

// seen takes back one call of missed: the slots of it have been added.
func (h *held) seen() { h.unseen.Add(-1) }

// known returns the slots that were added.
func (h *held) known() slots.Set {
	var s slots.Set
	for k, bits := 0, h.bits.Load(); k < len(s); k++ {
		s[k] = bits[k].Load()
	}
	return s
}

// Held returns the slots of which there are samples here. While there is a tenant that has not been opened yet since
// the start, or if a block was set aside that others cannot read from the bucket, these may be any.
func (i *Ingester) HeldSlots() slots.Set {
	if i.held.keys != nil && i.held.unseen.Load() > 0 {
		return slots.All()
	}
	return i.held.known()
}

// heldAge is how old what is known of the held slots may be before it is found out anew.
const heldAge = time.Hour

// renewHeld finds out anew what is held, now and then: slots move, and those that went to others would be held for as long as
// this process lives. What is owned stays held, as this ingester counts for that anyway. So where nothing has moved nothing is done; else it costs a
// look at each series, 0.4 s for a million, while writes go on.
func (i *Ingester) renewHeld() error {
	h := &i.held
	h.renewing.Lock()
	defer h.renewing.Unlock()
	if h.keys == nil || !i.ready.Load() || i.now().Sub(h.renewed) < heldAge {
		return nil
	}
	owned := slots.Set{}
	if i.owned != nil {
		owned = i.owned()
	}
	if moved := h.known().Without(owned); moved.Empty() {
		return nil
	}
	h.renewed = i.now()
	next := new(slotBits)
	h.next.Store(next)
	defer h.next.Store(nil) // after it is in its place
	for slot := range h.known().Intersection(owned).Slots() {
		next.add(slot)
	}
	for _, t := range i.all() {
		if err := t.holdsStill(next); err != nil {
			return fmt.Errorf("find out which slots are held still: %w", err)
		}
	}
	h.bits.Store(next)
	return nil
}

// holdsStill notes the slots of all that is here of the tenant and others may not see in the bucket. It is an error if that is not known now.
func (t *tenantDB) holdsStill(next *slotBits) error {
	add := func(slot slots.Slot) { next.add(slot) }
	if !t.peek() {
		t.mu.Lock()
		defer t.mu.Unlock()
		if t.state == dormant || t.state == parting {
			return nil
		}
		return series.Errorf(series.Unavailable, "tenant %s is not open", t.name)
	}
	defer t.release()
	t.settled() // requests that did not find next
	// The head first: what leaves it is among the blocks before.
	if err := t.slotsIn(t.db.Head(), add); err != nil {
		return fmt.Errorf("read the head of tenant %s: %w", t.name, err)
	}
	return t.holdsBlocks(t.db.Blocks(), add)
}

// sight notes whether the slots of the tenant are known: they stay so once it was opened. The caller holds mu.
func (t *tenantDB) sight(opened bool) {
	h := &t.owner.held
	switch {
	case opened && t.missed:
		h.seen()
		t.missed = false
	case !opened && !t.sighted && !t.missed:
		h.missed()
		t.missed = true
	}
	t.sighted = t.sighted || opened
}

// holdsBlocks calls add with the slots of local blocks that cannot be read from the bucket yet.
func (t *tenantDB) holdsBlocks(blocks []*tsdb.Block, add func(slots.Slot)) error {
	if t.owner.held.keys == nil {
		return nil
	}
	for _, b := range blocks {
		if t.visible(b.Meta().ULID) {
			continue
		}
		if err := t.slotsIn(b, add); err != nil {
			return fmt.Errorf("find the slots of block %s: %w", b.Meta().ULID, err)
		}
	}
	return nil
}

// slotsIn calls add with the slot of each series in a head or a block.
func (t *tenantDB) slotsIn(of indexed, add func(slots.Slot)) error {
	return eachSeries(t.owner.life, of, nil, func(_ storage.SeriesRef, ls labels.Labels) error {
		add(t.owner.held.keys.SlotForLabels(t.name, ls))
		return nil
	})
}

// visible tells whether every querier can read a block from the bucket.
func (t *tenantDB) visible(id ulid.ULID) bool {
	uploaded, ok := t.shipped.since(id)
	return ok && uploaded <= t.owner.now().Add(-t.owner.cfg.VisibleAfter).UnixMilli()
}

// unshipped returns the time (Unix ms) of the oldest sample here that is not in the bucket for every querier to see:
// math.MaxInt64 if there is none, math.MinInt64 while that is not known.
func (t *tenantDB) unshipped() int64 {
	if !t.peek() {
		t.mu.Lock()
		defer t.mu.Unlock()
		if t.state == dormant {
			return math.MaxInt64
		}
		return math.MinInt64
	}
	defer t.release()
	oldest := int64(math.MaxInt64)
	// The head first: what leaves it is among the blocks before.
	if head := t.db.Head(); head.NumSeries() > 0 {
		oldest = min(head.MinTime(), head.MinOOOTime())
	}
	for _, b := range t.db.Blocks() {
		if !t.visible(b.Meta().ULID) {
			oldest = min(oldest, b.MinTime())
		}
	}
	return oldest
}
