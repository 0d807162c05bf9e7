// Package placement tracks what a cluster must know about an ingester's samples: their slots, and the time before which
// all of them are in the bucket.
package placement

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"

	"github.com/varvedb/varve/ingester/head"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/disk"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
)

// Options connects a Slots to a cluster. Without one, Keys, Owned and OnAdded are nil.
type Options struct {
	Keys    *slots.Keys      // Selects the labels that determine a series' slot.
	Owned   func() slots.Set // The slots that this ingester receives writes for.
	Peers   func() slots.Set // The slots that other ingesters hold.
	OnAdded func()           // Called when Held grows.
	Now     func() time.Time
}

// Slots tracks the slots that an ingester holds, has announced, and owns. It is safe for concurrent use.
//
// A slot is held if it has samples that queriers may not be able to read from the bucket yet, even if the ingester no
// longer owns it. When in doubt, a slot is held. An extra slot costs an unnecessary request, and can fail a query if
// this ingester and another are both down. A missing slot makes results silently incomplete.
type Slots struct {
	opts      Options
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

// New returns a tracker that holds no slots.
func New(opts Options) *Slots {
	return &Slots{opts: opts, announced: announcement{current: slots.All(), next: slots.All()}}
}

// Start must be called once the slots of all data on disk are held.
func (s *Slots) Start() {
	s.ownership.keep(s.known())
	s.lastRefresh = s.opts.Now()
	s.started.Store(true)
}

// Tracked reports whether series have slots, which they do only in a cluster. The methods that take a series or block
// may be called only if Tracked is true.
func (s *Slots) Tracked() bool { return s.opts.Keys != nil }

// Hold records the slot of a series that is about to be created or is in a block.
func (s *Slots) Hold(slot slots.Slot) {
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
func (s *Slots) HoldUnknown() {
	s.mu.Lock()
	s.unknown++
	s.mu.Unlock()
	if s.opts.OnAdded != nil {
		s.opts.OnAdded()
	}
}

// ReleaseUnknown undoes one HoldUnknown, once the data's slots are held.
func (s *Slots) ReleaseUnknown() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.unknown--
}

// known returns the held slots, ignoring unreadable data.
func (s *Slots) known() slots.Set {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.held
}

// Held returns a superset of the slots with samples that are not yet visible in the bucket. It returns all slots
// while a tenant has failed to open since startup, or if a block that is not visible in the bucket was quarantined.
func (s *Slots) Held() slots.Set {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.Tracked() && s.unknown > 0 {
		return slots.All()
	}
	return s.held
}

// RefreshInterval is the minimum time between two scans of Refresh.
const RefreshInterval = time.Hour

// Refresh releases the slots that have moved to other ingesters, unless scan passes them to Hold. scan must not block
// writes. Owned slots are never released, because queriers contact the ingester for them anyway, so the scan is skipped
// unless a slot has moved.
func (s *Slots) Refresh(scan func() error) error {
	s.refreshMu.Lock()
	defer s.refreshMu.Unlock()
	if !s.Tracked() || !s.started.Load() || s.opts.Now().Sub(s.lastRefresh) < RefreshInterval {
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

// Of returns the slot of a tenant's series.
func (s *Slots) Of(tenant string, ls series.LabelBytes) slots.Slot {
	return s.opts.Keys.Slot(tenant, ls)
}

var labelBuffers = sync.Pool{New: func() any { return new([]byte) }}

// OfSeries is Of for a series in the head.
func (s *Slots) OfSeries(tenant string, inHead *head.Series) slots.Slot {
	buf := labelBuffers.Get().(*[]byte)
	defer labelBuffers.Put(buf)
	*buf = inHead.Name().AppendLabelBytes((*buf)[:0])
	return s.Of(tenant, *buf)
}

// HoldBlock holds the slot of each series in a block.
func (s *Slots) HoldBlock(ctx context.Context, tenant string, b bucket.IndexSource) error {
	return disk.ReadMapped(func() error {
		return bucket.EachSeries(ctx, b, nil, func(_ storage.SeriesRef, ls labels.Labels) error {
			s.Hold(s.opts.Keys.SlotForLabels(tenant, ls))
			return nil
		})
	})
}
