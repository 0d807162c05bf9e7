package distributor

import (
	"math/bits"
	"sync"
	"sync/atomic"

	"github.com/varvedb/varve/pkg/fair"
	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// labelCache maps the fingerprint of a series' raw labels to the result of validating them and to the Appender's series
// reference. It does not hold the labels, because each request brings them. It is bounded and safe for concurrent use.
//
// Nothing would detect two series with the same fingerprint, which is why that has 128 bits and each cache its own
// random seeds.
//
// Senders write their series in a stable order, so each record names the one that followed it last time. A lookup tries
// that prediction first, which saves the lock and the CPU cache misses of the hash table.
//
// Records leave only when they have gone unused; see sweep. A full cache admits no more, because senders cycle through
// their series: evicting one to admit another would make every lookup a miss, instead of only those of the excess.
type labelCache struct {
	hasher        *remotewrite.Hasher
	clusterLabels []string
	stripes       [cacheStripes]cacheStripe
	records       recordStore   // Its lock is taken after that of a stripe.
	epoch         atomic.Uint64 // Of the latest reference, and so probably of a new series' reference.
	closed        atomic.Bool   // If set, inserted series are not stored.
}

// cacheStripe is an open-addressing hash table with linear probing.
type cacheStripe struct {
	mu    sync.Mutex
	slots []cacheSlot
	used  int // INVARIANT: At most 3/4 of the slots.
}

// cacheSlot holds a record, or noRecord. The bits above maxRecords come from the record's fingerprint. A search thus
// skips most other records without reading them, each of which would be a miss in the CPU's caches.
type cacheSlot uint32

func slotFor(h remotewrite.Fingerprint, index uint32) cacheSlot {
	return cacheSlot(uint32(h.Hi>>32)&^maxRecords | index)
}

func (s cacheSlot) record() uint32 { return uint32(s) & maxRecords }

// cacheBudget is one cache's part of the bytes of all tenants' caches.
type cacheBudget struct {
	*fair.Account
	max int64 // For all caches together.
}

const (
	cacheStripes = 64
	// maxCachedLabelBytes is the size above which label sets are not cached, because they are probably invalid.
	maxCachedLabelBytes = 64 << 10
)

func newLabelCache(budget cacheBudget, clusterLabels []string) *labelCache {
	c := &labelCache{
		hasher:        remotewrite.NewHasher(),
		clusterLabels: clusterLabels,
		records:       recordStore{budget: budget, classes: map[classKey]*class{}},
	}
	c.records.pages.Store(new([]atomic.Pointer[recordPage]))
	return c
}

// cachePosition is a request's place in the order of series. The zero value predicts nothing.
type cachePosition struct {
	last *record // Of the previous series, or nil.
	next *record // The one that followed it last time, or nil.
}

// predict completes e and advances p if e is the series that p expects.
func (c *labelCache) predict(p *cachePosition, e *cacheEntry) bool {
	if p.next == nil || !p.next.load(e) {
		return false
	}
	c.moveTo(p, p.next)
	return true
}

// follow advances p to a record that it has not predicted, so that it does next time. index may be noRecord.
func (c *labelCache) follow(p *cachePosition, index uint32) {
	r := c.records.at(index)
	if r == nil { // Stay, so that the series after an uncached one is predicted too.
		return
	}
	if p.last != nil {
		p.last.next.Store(index)
	}
	c.moveTo(p, r)
}

func (c *labelCache) moveTo(p *cachePosition, r *record) {
	p.last, p.next = r, c.records.at(r.next.Load())
	if p.next != nil {
		p.next.state.Load() // Makes the CPU fetch the record while the current series is being processed.
	}
}

// find completes e and returns its record, or else noRecord.
func (c *labelCache) find(e *cacheEntry) uint32 {
	s := c.stripe(e.hash)
	s.mu.Lock()
	defer s.mu.Unlock()
	index := c.search(s, e.hash)
	if index != noRecord {
		c.records.at(index).load(e) // It cannot fail under the lock.
	}
	return index
}

// insert completes e with x, the result of resolving its labels raw. It returns the new record, or the existing one if
// another request was first. If the series is not cached, it returns noRecord and the bytes that e holds instead.
func (c *labelCache) insert(e *cacheEntry, raw []byte, x *nonCanonical) (index uint32, unshared int) {
	key := classKeyOf(raw, c.clusterLabels)
	s := c.stripe(e.hash)
	s.mu.Lock()
	defer s.mu.Unlock()
	index = c.search(s, e.hash)
	// closed is read under the stripe's lock, so a concurrent close either evicts this series or is seen here.
	if index == noRecord && len(raw) <= maxCachedLabelBytes && !c.closed.Load() {
		if index = c.records.add(e.hash, key, x, c.epoch.Load()); index != noRecord {
			c.put(s, slotFor(e.hash, index))
		}
	}
	if index == noRecord {
		e.traits, e.ref = newClass(key).traits(x, 0), series.Ref{}
		return noRecord, key.size() + x.size()
	}
	c.records.at(index).load(e)
	return index, 0
}

// setRef stores ref for later requests with the series e. It returns the reference that is no longer used: the previous
// one, which may be zero, or ref itself if e is not cached.
func (c *labelCache) setRef(e *cacheEntry, ref series.Ref) (unused series.Ref) {
	s := c.stripe(e.hash)
	s.mu.Lock()
	defer s.mu.Unlock()
	r := c.records.at(c.search(s, e.hash))
	if r == nil {
		return ref
	}
	t := r.traits.Load()
	if t.nonCanonical != e.nonCanonical { // The record is newer than e, and may stand for other stored labels.
		return ref
	}
	if old := t.ref(r.id.Load()); old != ref {
		unused = old
	}
	if ref.ID != 0 && ref.Epoch != t.epoch {
		t = t.class.traits(t.nonCanonical, ref.Epoch)
		c.epoch.Store(ref.Epoch)
	}
	r.store(e.hash, t, ref.ID)
	return unused
}

// sweep evicts the series that have not been used since the previous sweep, and returns their references.
// The caller must pass them to Distributor.forget, so that the appender releases its state for them.
func (c *labelCache) sweep() []series.Ref {
	return c.retain(func(r *record) bool { return r.state.And(^stateReferenced)&stateReferenced != 0 })
}

// close empties the cache and releases its budget. In-flight requests may continue to use it, but their inserts are not
// stored.
func (c *labelCache) close() {
	defer c.records.budget.Close()
	c.closed.Store(true)
	c.retain(func(*record) bool { return false })
}

// retain evicts the records that keep rejects, and returns their references.
func (c *labelCache) retain(keep func(*record) bool) (unused []series.Ref) {
	for i := range c.stripes {
		s := &c.stripes[i]
		s.mu.Lock()
		before := s.used
		for k, slot := range s.slots {
			if r := c.records.at(slot.record()); r != nil && !keep(r) {
				unused = append(unused, r.traits.Load().ref(r.id.Load()))
				c.records.remove(slot.record())
				s.slots[k] = noRecord
				s.used--
			}
		}
		if s.used < before {
			c.rehash(s)
		}
		s.mu.Unlock()
	}
	return unused
}

// size returns the number of series and their size in bytes.
func (c *labelCache) size() (entries int, bytes int64) {
	for i := range c.stripes {
		s := &c.stripes[i]
		s.mu.Lock()
		entries += s.used
		s.mu.Unlock()
	}
	return entries, c.records.budget.Used()
}

func (c *labelCache) stripe(h remotewrite.Fingerprint) *cacheStripe {
	return &c.stripes[h.Hi%cacheStripes]
}

// search returns the record of h, or noRecord. Like put and rehash, it needs the lock of s.
func (c *labelCache) search(s *cacheStripe, h remotewrite.Fingerprint) uint32 {
	if s.used == 0 {
		return noRecord
	}
	for i := s.home(h.Lo); ; i = s.nextSlot(i) {
		index := s.slots[i].record()
		if index == noRecord || s.slots[i] == slotFor(h, index) && c.records.at(index).has(h) {
			return index
		}
	}
}

// put makes a new record findable.
func (c *labelCache) put(s *cacheStripe, slot cacheSlot) {
	s.used++
	if 4*s.used > 3*len(s.slots) {
		c.rehash(s)
	}
	c.assignSlot(s, slot)
}

// rehash moves the records of s to a table that is half full.
func (c *labelCache) rehash(s *cacheStripe) {
	old := s.slots
	s.slots = make([]cacheSlot, 2*s.used)
	for _, slot := range old {
		if slot != noRecord {
			c.assignSlot(s, slot)
		}
	}
}

func (c *labelCache) assignSlot(s *cacheStripe, slot cacheSlot) {
	i := s.home(c.records.at(slot.record()).lo.Load())
	for s.slots[i] != noRecord {
		i = s.nextSlot(i)
	}
	s.slots[i] = slot
}

// home returns the slot at which probing for a hash starts.
func (s *cacheStripe) home(hash uint64) int {
	slot, _ := bits.Mul64(hash, uint64(len(s.slots)))
	return int(slot)
}

func (s *cacheStripe) nextSlot(i int) int {
	if i+1 == len(s.slots) {
		return 0
	}
	return i + 1
}
