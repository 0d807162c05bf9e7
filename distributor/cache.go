package distributor

import (
	"bytes"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/fair"
	"github.com/varvedb/varve/pkg/invariants"
	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// labelCache maps the raw labels of a series (its protobuf label fields, exactly as the sender encoded them) to the
// result of validating them and to the Appender's series reference. It is bounded and safe for concurrent use.
//
// Senders write their series in a stable order, so each entry points to the entry that followed it last time, and a
// lookup tries that prediction first. Confirming it by comparing bytes costs a third as much as a hash table lookup
// with its CPU cache misses. Hash lookups also compare the bytes, so collisions are harmless.
//
// A GPU has about a hundred series that differ only in the metric name. An entry therefore consists of two interned
// fragments, the name and the remaining labels. This cuts memory use to a quarter and keeps the compared bytes in the
// CPU cache. If the process has an ingester, the cache does not even hold those bytes itself; see borrow.go.
//
// Entries leave only when they have gone unused; see sweep. A full cache admits no more, because senders cycle through
// their series: evicting one to admit another would make every lookup a miss, instead of only those of the excess.
type labelCache struct {
	hashBytes func([]byte) uint64
	stripes   [cacheStripes]cacheStripe
	fragments fragmentTable
	budget    cacheBudget
	closed    atomic.Bool // If set, inserted entries are not stored.
}

// cacheEntry is a cached label set. It is immutable except for its atomic fields.
//
// INVARIANT: The struct is exactly 64 bytes, so that a correct prediction reads only one CPU cache line of it.
type cacheEntry struct {
	name         *fragment     // The __name__ label field. Empty if there is none.
	rest         *fragment     // All other label fields.
	nonCanonical *nonCanonical // Nil if anyone may write the raw labels as they are: valid, canonical, not relabeled.

	next  atomic.Pointer[cacheEntry] // The entry that followed this one last time.
	flags atomic.Uint32

	// epoch and id are the fields of the Appender's series.Ref. A seqlock lets readers load both without locking:
	// writers hold the stripe's lock, and version is odd during a write.
	version   atomic.Uint32
	epoch, id atomic.Uint64

	hash uint64
}

// Bits of cacheEntry.flags.
const (
	flagReferenced uint32 = 1 << iota // Used since the last sweep.
	flagEvicted                       // Removed from the cache, or never admitted to it.
)

func (e *cacheEntry) evicted() bool { return e.flags.Load()&flagEvicted != 0 }
func (e *cacheEntry) markEvicted()  { e.flags.Or(flagEvicted) }

// nonCanonical describes raw labels that cannot be stored as they are, or not by every writer. Canonical labels are
// sorted and have no empty values. labelValidator.resolve produces four kinds:
//
//   - Dropped by relabeling: the pointer is droppedByRule.
//   - Invalid: only invalid is set.
//   - Rewritten: labels is set, and so is origin if relabeling changed them. needs may be set too.
//   - Canonical, but with a reserved name: only needs is set.
type nonCanonical struct {
	invalid *validationError
	labels  series.LabelBytes // The canonical form, after relabeling. Nil if it is the raw one.
	origin  uint64            // See series.Entry.Origin.
	renamed bool              // Relabeling has changed the metric name.
	needs   privilege
}

// cacheStripe is an open-addressing hash table with linear probing.
//
// Its layout suits the garbage collector. Slots with pointers would send it to a random place in memory for each
// series, and the requests that have to assist it would stall for a second. Instead, it finds the entries in the order
// of their allocation, and all those of a GPU in one stripe.
type cacheStripe struct {
	mu      sync.Mutex
	entries []*cacheEntry // Oldest first.
	// slots holds indexes into entries, plus one. Zero marks a free slot.
	//
	// INVARIANT: The length is zero or a power of two, and at most 3/4 of the slots are occupied.
	slots []uint32
}

// cacheBudget is one cache's part of the bytes of all tenants' caches.
type cacheBudget struct {
	*fair.Account
	max int64 // For all caches together.
}

const (
	cacheStripes = 64
	// entryOverhead is the size of an entry and its share of the hash table, in bytes.
	entryOverhead = 80
	// nonCanonicalOverhead approximates the size of a nonCanonical or a validationError, without its text.
	nonCanonicalOverhead = 48
	// maxCachedLabelBytes is the size above which label sets are not cached, because they are probably invalid.
	maxCachedLabelBytes = 64 << 10
)

func newLabelCache(budget cacheBudget, hash func([]byte) uint64) *labelCache {
	return &labelCache{
		hashBytes: hash,
		fragments: fragmentTable{fragments: source.NewSetTable[*fragment]()},
		budget:    budget,
	}
}

// hash returns the hash of raw labels. Its upper half selects the stripe, and does not depend on the metric name.
func (c *labelCache) hash(raw []byte) uint64 {
	before, name, after := cutName(raw)
	rest := 31*c.hashBytes(before) + c.hashBytes(after)
	return rest ^ (c.hashBytes(name) >> 32)
}

// sweep evicts the entries that have not been used since the previous sweep, and returns their series references.
// The caller must pass them to Distributor.forget, so that the appender releases its state for them.
func (c *labelCache) sweep() []series.Ref {
	return c.retain(func(e *cacheEntry) bool {
		oldFlags := e.flags.And(^flagReferenced)
		return oldFlags&flagReferenced != 0
	})
}

// close empties the cache and releases its budget. In-flight requests may continue to use it, but their inserts are not
// stored.
func (c *labelCache) close() {
	defer c.budget.Close()
	c.closed.Store(true)
	c.retain(func(*cacheEntry) bool { return false })
}

// predict returns the entry that followed prev last time, or nil.
func predict(prev *cacheEntry) *cacheEntry {
	if prev == nil {
		return nil
	}
	if e := prev.next.Load(); e != nil && !e.evicted() {
		return e
	}
	return nil
}

// prefetchNext reads from the entry after e, so that the CPU loads its cache line while e is being processed.
func (e *cacheEntry) prefetchNext() {
	if next := e.next.Load(); next != nil {
		next.flags.Load()
	}
}

// link records that next followed prev, so that predict(prev) returns next.
func link(prev, next *cacheEntry) {
	if prev != nil && prev.next.Load() != next && !prev.evicted() && !next.evicted() {
		prev.next.Store(next)
	}
}

// touch protects e from the next sweep.
func (e *cacheEntry) touch() {
	if e.flags.Load()&flagReferenced == 0 { // An unconditional store would invalidate the cache line on other cores.
		e.flags.Or(flagReferenced)
	}
}

// prediction returns the entry's raw labels in the form that remotewrite.Cursor.Expect takes.
func (e *cacheEntry) prediction() remotewrite.Prediction {
	return remotewrite.Prediction{Before: e.rest.before(), Name: e.nameField(), After: e.rest.after()}
}

// nameField returns the encoded __name__ label, which is empty if there is none.
func (e *cacheEntry) nameField() series.LabelBytes { return e.name.after() }

// rawLen returns the size of the raw labels.
func (e *cacheEntry) rawLen() int { return e.name.len() + e.rest.len() }

// matches reports whether raw equals e.rest with e.name inserted in its place.
func (e *cacheEntry) matches(raw []byte) bool {
	i := int(e.rest.beforeLen)
	j := i + e.name.len()
	return len(raw) == e.rawLen() && bytes.Equal(raw[i:j], e.nameField()) &&
		bytes.Equal(raw[:i], e.rest.before()) && bytes.Equal(raw[j:], e.rest.after())
}

func (e *cacheEntry) appendRaw(dst []byte) []byte {
	dst = append(dst, e.rest.before()...)
	dst = append(dst, e.nameField()...)
	return append(dst, e.rest.after()...)
}

// appendLabels appends the canonical labels of a valid entry to dst.
func (e *cacheEntry) appendLabels(dst series.LabelBytes) series.LabelBytes {
	if e.nonCanonical != nil && e.nonCanonical.labels != nil {
		return append(dst, e.nonCanonical.labels...)
	}
	return e.appendRaw(dst)
}

// String formats the labels for error messages.
func (e *cacheEntry) String() string { return e.appendLabels(nil).String() }

// validationError returns the reason why a writer with the given privilege may not write e, or nil.
func (e *cacheEntry) validationError(p privilege) *validationError {
	if e.nonCanonical == nil {
		return nil
	}
	if p < e.nonCanonical.needs {
		return reservedError(e)
	}
	return e.nonCanonical.invalid
}

// size returns the entry's size in bytes, excluding its shared fragments.
func (e *cacheEntry) size() int64 {
	x := e.nonCanonical
	// These two are package-level values that many entries point to.
	isShared := x == droppedByRule || x == onlyForRuler
	if x == nil || isShared {
		return entryOverhead
	}
	n := entryOverhead + nonCanonicalOverhead + len(x.labels)
	if x.invalid != nil {
		n += nonCanonicalOverhead + len(x.invalid.message)
	}
	return int64(n)
}

// find returns the entry for raw, whose hash is h, or nil.
func (c *labelCache) find(h uint64, raw []byte) *cacheEntry {
	s := c.stripe(h)
	s.mu.Lock()
	defer s.mu.Unlock()
	e := s.find(h, raw)
	if e != nil {
		e.touch()
	}
	return e
}

// insert caches a copy of raw, which must be well-formed protobuf, with the result of resolving it.
// It returns the new entry, or the existing one if another request inserted it first. An entry that does not fit is
// marked as evicted, but remains usable by the calling request.
func (c *labelCache) insert(h uint64, raw []byte, x *nonCanonical) *cacheEntry {
	e := &cacheEntry{hash: h, nonCanonical: x}
	e.touch()
	before, nameField, after := cutName(raw)
	name := keyOf(nil, nameField)
	rest := keyOf(before, after)

	s := c.stripe(h)
	s.mu.Lock()
	defer s.mu.Unlock()
	if other := s.find(h, raw); other != nil {
		return other
	}

	// The fragments are counted in full, because finding out whether they are new takes a lock.
	maxSize := e.size() + int64(len(raw)) + 2*fragmentOverhead
	// closed is read under the stripe's lock, so a concurrent close either evicts this entry or is seen here.
	cacheable := len(raw) <= maxCachedLabelBytes && !c.closed.Load() && c.budget.Allows(maxSize, c.budget.max)
	if !cacheable {
		e.name = newFragment(name)
		e.rest = newFragment(rest)
		e.markEvicted()
		return e
	}

	var nameBytes, restBytes int64
	e.name, nameBytes = c.fragments.intern(name)
	e.rest, restBytes = c.fragments.intern(rest)
	c.budget.Add(e.size() + nameBytes + restBytes)
	s.put(e)
	return e
}

func (c *labelCache) stripe(h uint64) *cacheStripe {
	return &c.stripes[(h>>32)%cacheStripes]
}

// size returns the number of entries and their size in bytes.
func (c *labelCache) size() (entries int, bytes int64) {
	for i := range c.stripes {
		s := &c.stripes[i]
		s.mu.Lock()
		entries += len(s.entries)
		s.mu.Unlock()
	}
	return entries, c.budget.Used()
}

func (s *cacheStripe) find(h uint64, raw []byte) *cacheEntry {
	if len(s.entries) == 0 {
		return nil
	}
	for i := s.home(h); s.slots[i] != 0; i = s.nextSlot(i) {
		if e := s.entries[s.slots[i]-1]; e.hash == h && e.matches(raw) {
			return e
		}
	}
	return nil
}

// home returns the slot at which probing for the hash h starts.
func (s *cacheStripe) home(h uint64) int { return int(h) & (len(s.slots) - 1) }

func (s *cacheStripe) nextSlot(i int) int { return (i + 1) & (len(s.slots) - 1) }

func (s *cacheStripe) put(e *cacheEntry) {
	if len(s.entries)*4 >= len(s.slots)*3 {
		s.slots = make([]uint32, max(8, 2*len(s.slots)))
		s.rehash()
	}
	s.entries = append(s.entries, e)
	s.assignSlot(len(s.entries) - 1)
	if invariants.Enabled {
		s.checkSlots()
	}
}

func (s *cacheStripe) checkSlots() {
	n := len(s.slots)
	isPowerOfTwo := n&(n-1) == 0
	if !isPowerOfTwo || 4*len(s.entries) > 3*n {
		invariants.Failf("cache stripe has %d slots for %d entries", n, len(s.entries))
	}
}

// assignSlot makes s.entries[index] findable.
func (s *cacheStripe) assignSlot(index int) {
	i := s.home(s.entries[index].hash)
	for s.slots[i] != 0 {
		i = s.nextSlot(i)
	}
	s.slots[i] = uint32(index + 1)
}

func (s *cacheStripe) rehash() {
	clear(s.slots)
	for index := range s.entries {
		s.assignSlot(index)
	}
}

// retain evicts the entries that keep rejects, and returns their references.
func (c *labelCache) retain(keep func(*cacheEntry) bool) (unused []series.Ref) {
	for i := range c.stripes {
		s := &c.stripes[i]
		s.mu.Lock()
		s.entries = slices.DeleteFunc(s.entries, func(e *cacheEntry) bool {
			if keep(e) {
				return false
			}
			fragmentBytes := c.fragments.release(e)
			c.budget.Add(-e.size() - fragmentBytes)
			// Other entries may still point to e. Clear e.next so that they do not keep a chain of evicted ones alive.
			e.markEvicted()
			e.next.Store(nil)
			unused = append(unused, e.ref())
			return true
		})
		s.rehash()
		s.mu.Unlock()
	}
	return unused
}

// ref returns the appender's reference. It returns the zero Ref if there is none, or if a concurrent update could have
// mixed the epoch of one reference with the ID of another.
func (e *cacheEntry) ref() series.Ref {
	version := e.version.Load()
	r := series.Ref{Epoch: e.epoch.Load(), ID: e.id.Load()}
	if version%2 != 0 || e.version.Load() != version {
		return series.Ref{}
	}
	return r
}

// setRef stores r in e for later requests. It returns the reference that is no longer used: the previous one, which may
// be zero, or r itself if e has been evicted.
func (c *labelCache) setRef(e *cacheEntry, r series.Ref) (unused series.Ref) {
	s := c.stripe(e.hash)
	s.mu.Lock()
	defer s.mu.Unlock()
	if e.evicted() {
		return r
	}
	if old := e.ref(); old != r {
		unused = old
	}
	e.version.Add(1)
	e.epoch.Store(r.Epoch)
	e.id.Store(r.ID)
	e.version.Add(1)
	return unused
}
