package ingester

import (
	"context"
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

// slotOptions connects a slotTracker to a cluster. Without one, only Now is set.
type slotOptions struct {
	Keys    *slots.Keys      // Selects the labels that determine a series' slot.
	Owned   func() slots.Set // The slots that this ingester receives writes for.
	Peers   func() slots.Set // The slots that other ingesters hold.
	OnAdded func()           // Called when Held grows.
	Now     func() time.Time
}

// slotTracker tracks the slots that an ingester holds, has announced, and owns. It is safe for concurrent use.
//
// A slot is held if it has samples that queriers may not be able to read from the bucket yet, even if the ingester no
// longer owns it. When in doubt, a slot is held. An extra slot costs an unnecessary request, and can fail a query if
// this ingester and another are both down. A missing slot makes results silently incomplete.
type slotTracker struct {
	opts      slotOptions
	started   atomic.Bool
	ownership ownershipTracker

	refreshMu   sync.Mutex // Serializes Refresh and guards lastRefresh.
	lastRefresh time.Time

	mu        sync.Mutex // Guards the fields below.
	held      slots.Set
	confirmed slots.Set // The slots that have been passed to Hold since the last refresh began.
	unknown   int       // The unreadable tenants and blocks, which may contain any slot.
	announced announcement
}

// newSlotTracker returns a tracker that holds no slots.
func newSlotTracker(opts slotOptions) *slotTracker {
	return &slotTracker{opts: opts, announced: announcement{current: slots.All(), next: slots.All()}}
}

// Start must be called once the slots of all data on disk are held. Those slots were held before the restart, so they
// do not count as gained.
func (s *slotTracker) Start() {
	s.ownership.init(s.known())
	s.lastRefresh = s.opts.Now()
	s.started.Store(true)
}

// Tracked reports whether series have slots, which they do only in a cluster. The methods that take a series or block
// require that.
func (s *slotTracker) Tracked() bool { return s.opts.Keys != nil }

// Hold records the slot of a series that is about to be created or is in a block.
func (s *slotTracker) Hold(slot slots.Slot) {
	s.mu.Lock()
	added := !s.held.Has(slot)
	s.held.Add(slot)
	s.confirmed.Add(slot)
	s.mu.Unlock()
	if added && s.opts.OnAdded != nil {
		s.opts.OnAdded()
	}
}

// HoldUnknown records an unreadable tenant or block, which makes Held return all slots.
func (s *slotTracker) HoldUnknown() {
	s.mu.Lock()
	s.unknown++
	s.mu.Unlock()
	if s.opts.OnAdded != nil {
		s.opts.OnAdded()
	}
}

// ReleaseUnknown undoes one HoldUnknown, once the data's slots are held.
func (s *slotTracker) ReleaseUnknown() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.unknown--
}

// known returns the held slots, ignoring unreadable data.
func (s *slotTracker) known() slots.Set {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.held
}

// Held returns a superset of the slots with samples that are not yet visible in the bucket. It returns all slots
// while a tenant has failed to open since startup, or if a block that is not visible in the bucket was quarantined.
func (s *slotTracker) Held() slots.Set {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.Tracked() && s.unknown > 0 {
		return slots.All()
	}
	return s.held
}

// heldSlotsRefreshInterval is the minimum time between two scans of Refresh.
const heldSlotsRefreshInterval = time.Hour

// Refresh releases the slots that have moved to other ingesters, unless scan, which must not block writes, passes them
// to Hold. Owned slots are never released, because queriers contact the ingester for them anyway, so the scan is
// skipped unless a slot has moved.
func (s *slotTracker) Refresh(scan func() error) error {
	s.refreshMu.Lock()
	defer s.refreshMu.Unlock()
	if !s.Tracked() || !s.started.Load() || s.opts.Now().Sub(s.lastRefresh) < heldSlotsRefreshInterval {
		return nil
	}
	owned, _ := s.Owned()
	if moved := s.known().Without(owned); moved.Empty() {
		return nil
	}
	s.lastRefresh = s.opts.Now()

	s.mu.Lock()
	s.confirmed = s.held.Intersection(owned) // Series that are created during the scan confirm their slots too.
	s.mu.Unlock()
	if err := scan(); err != nil {
		return fmt.Errorf("refresh held slots: %w", err)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.held = s.confirmed
	return nil
}

// Slots returns the ingester's slots.
func (i *Ingester) Slots() *slotTracker { return i.slots }

// refreshHeldSlots releases the slots whose samples are all visible in the bucket, if that is due.
func (i *Ingester) refreshHeldSlots() error {
	return i.slots.Refresh(func() error {
		for _, t := range i.sortedTenants() {
			if err := t.holdSlots(); err != nil {
				return err
			}
		}
		return nil
	})
}

// holdSlots holds the slots of the tenant's samples that are not yet visible in the bucket. It fails if they cannot be
// determined.
func (t *tenantDB) holdSlots() error {
	h, state := t.retainIfOpen()
	switch {
	case state == stateClosed || state == stateClosing: // All of its samples are in the bucket.
		return nil
	case h == nil:
		return series.Errorf(series.Unavailable, "tenant %s is not open", t.name)
	}
	defer h.release()
	h.db.WaitForAppenders() // In-flight appends may have claimed their slots before the refresh began.
	// Scan the head first. Samples are in a block before they leave the head, so none are missed.
	for s := range h.db.AllSeries() {
		t.slots.Hold(t.slots.OfSeries(t.name, s))
	}
	return t.shipper.HoldSlots(t.ctx, h.db.Blocks())
}

// recordOpenResult updates the held slots after an attempt to open the tenant. After the first successful attempt,
// the tenant's slots are known, even if reopening it fails later.
// Dropping a tenant counts as a success, because none of its samples are left to query.
func (t *tenantDB) recordOpenResult(opened bool) {
	switch {
	case opened && t.slotsUnknown:
		t.slots.ReleaseUnknown()
		t.slotsUnknown = false
	case !opened && !t.everOpened && !t.slotsUnknown:
		t.slots.HoldUnknown()
		t.slotsUnknown = true
	}
	t.everOpened = t.everOpened || opened
}

// HoldSlots holds the slots in those blocks that are not yet visible in the bucket.
func (s *shipper) HoldSlots(ctx context.Context, blocks []*tsdb.Block) error {
	if !s.opts.Slots.Tracked() {
		return nil
	}
	unknown := len(s.withdrawn()) > 0 // A block that cannot be read may have any slot.
	for _, b := range blocks {
		id := b.Meta().ULID
		if s.VisibleInBucket(id) {
			continue
		}
		err := s.opts.Slots.HoldBlock(ctx, s.dir.Name, b)
		if bucket.Classify(err) == bucket.Corrupt {
			s.OnBlockError(id, err)
			unknown = true
		} else if err != nil {
			return fmt.Errorf("read slots of block %s: %w", id, err)
		}
	}
	if unknown {
		for slot := range slots.All().Slots() {
			s.opts.Slots.Hold(slot)
		}
	}
	return nil
}

// Of returns the slot of a tenant's series.
func (s *slotTracker) Of(tenant string, ls series.LabelBytes) slots.Slot {
	return s.opts.Keys.Slot(tenant, ls)
}

var labelBuffers = sync.Pool{New: func() any { return new([]byte) }}

// OfSeries is Of for a series in the head.
func (s *slotTracker) OfSeries(tenant string, inHead *head.Series) slots.Slot {
	buf := labelBuffers.Get().(*[]byte)
	defer labelBuffers.Put(buf)
	*buf = inHead.Name().AppendLabelBytes((*buf)[:0])
	return s.Of(tenant, *buf)
}

// HoldBlock holds the slot of each series in a block.
func (s *slotTracker) HoldBlock(ctx context.Context, tenant string, b bucket.IndexSource) error {
	return bucket.EachSeries(ctx, b, nil, func(_ storage.SeriesRef, ls labels.Labels) error {
		s.Hold(s.opts.Keys.SlotForLabels(tenant, ls))
		return nil
	})
}
