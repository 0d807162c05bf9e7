package distributor

import (
	"sync"
	"sync/atomic"

	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// record is a cached series. A seqlock lets requests read it without locking.
//
// INVARIANT: The struct is exactly 40 bytes, and only the holder of the lock of its fingerprint's stripe writes it.
type record struct {
	lo, hi atomic.Uint64          // Of the fingerprint.
	id     atomic.Uint64          // Of the appender's reference, or 0 if there is none.
	traits atomic.Pointer[traits] // Nil if the record is free.
	state  atomic.Uint32
	// next is the record that followed this one last time. It is a hint that anyone may write, and that record may have
	// been freed or reused since.
	next atomic.Uint32
}

// The bits of record.state above stateReferenced count the starts and ends of writes.
const (
	stateReferenced uint32 = 1 << iota // Used since the last sweep.
	stateWriting
)

func (r *record) has(h remotewrite.Fingerprint) bool {
	return r.lo.Load() == h.Lo && r.hi.Load() == h.Hi
}

// load completes e and protects r from the next sweep. It fails if r is not the record of e, or is being written.
func (r *record) load(e *cacheEntry) bool {
	state := r.state.Load()
	matches, t, id := r.has(e.hash), r.traits.Load(), r.id.Load()
	isIntact := state&stateWriting == 0 && r.state.Load()|stateReferenced == state|stateReferenced
	if !matches || t == nil || !isIntact {
		return false
	}
	if state&stateReferenced == 0 { // An unconditional store would invalidate the cache line on other cores.
		r.state.Or(stateReferenced)
	}
	e.traits = t
	e.ref = t.ref(id)
	return true
}

func (r *record) store(h remotewrite.Fingerprint, t *traits, id uint64) {
	r.state.Add(stateWriting)
	r.lo.Store(h.Lo)
	r.hi.Store(h.Hi)
	r.traits.Store(t)
	r.id.Store(id)
	r.state.Add(stateWriting)
}

// ref returns the reference of a record with the given ID.
func (t *traits) ref(id uint64) series.Ref {
	if id == 0 {
		return series.Ref{}
	}
	return series.Ref{Epoch: t.epoch, ID: id}
}

const (
	noRecord   = 0         // Records are numbered from 1.
	maxRecords = 1<<28 - 1 // Of a tenant. That many take 12 GiB.

	// A page is small, because a tenant may have very few series. With the runtime's header, its records fill it.
	pageBytes      = 4096
	recordsPerPage = 102
	// slotBytes is the most that a record takes of a hash table that has just grown.
	slotBytes = 8
	// entryOverhead is the least that a series takes of the cache's budget.
	entryOverhead = pageBytes/recordsPerPage + slotBytes
)

type recordPage [recordsPerPage]record

// recordStore holds the records of a labelCache and their classes, and charges them to its budget.
//
// A new series gets the lowest free record. Series that arrive together thus lie together, where the CPU prefetches
// them, and the pages of a burst empty once it is over.
type recordStore struct {
	budget cacheBudget
	pages  atomic.Pointer[[]atomic.Pointer[recordPage]] // Written under mu. A page without records is nil.

	mu      sync.Mutex
	perPage []uint8 // The records in use. Parallel to pages.
	filled  uint32  // INVARIANT: No record up to this one is free.
	classes map[classKey]*class
}

// at returns a record, or nil if it has no page, like noRecord. It needs no lock.
func (s *recordStore) at(index uint32) *record {
	pages, i := *s.pages.Load(), index-1
	if n := int(i / recordsPerPage); n < len(pages) {
		if page := pages[n].Load(); page != nil {
			return &page[i%recordsPerPage]
		}
	}
	return nil
}

// firstFree returns the lowest free record, and the number of its page, which may be nil.
func (s *recordStore) firstFree() (index uint32, page int) {
	for {
		index, page = s.filled+1, int(s.filled/recordsPerPage)
		if page == len(s.perPage) {
			s.perPage = append(s.perPage, 0)
			s.pages.Store(new(append(*s.pages.Load(), atomic.Pointer[recordPage]{})))
		}
		switch used := s.perPage[page]; {
		case used == recordsPerPage:
			s.filled = uint32(page+1) * recordsPerPage
		case used == 0 || s.at(index).traits.Load() == nil:
			return index, page
		default:
			s.filled++
		}
	}
}

// add stores a series without a reference, and returns its record, or noRecord if there is no room.
func (s *recordStore) add(h remotewrite.Fingerprint, key classKey, x *nonCanonical, epoch uint64) uint32 {
	s.mu.Lock()
	defer s.mu.Unlock()
	index, page := s.firstFree()
	c := s.classes[key]
	size := slotBytes + x.size()
	if s.perPage[page] == 0 {
		size += pageBytes
	}
	if c == nil {
		size += key.size()
	}
	if index > maxRecords || !s.budget.Allows(int64(size), s.budget.max) {
		return noRecord
	}

	s.budget.Add(int64(size))
	if s.perPage[page] == 0 {
		(*s.pages.Load())[page].Store(new(recordPage))
	}
	if c == nil {
		c = newClass(key)
		s.classes[c.classKey] = c
	}
	s.perPage[page]++
	c.records++
	s.at(index).store(h, c.traits(x, epoch), 0)
	return index
}

// remove undoes add. In-flight requests may continue to use the traits.
func (s *recordStore) remove(index uint32) {
	s.mu.Lock()
	defer s.mu.Unlock()
	r, page := s.at(index), (index-1)/recordsPerPage
	t := r.traits.Load()
	r.store(remotewrite.Fingerprint{}, nil, 0)
	s.filled = min(s.filled, index-1)

	size := slotBytes + t.nonCanonical.size()
	if s.perPage[page]--; s.perPage[page] == 0 {
		(*s.pages.Load())[page].Store(nil)
		size += pageBytes
	}
	if t.class.records--; t.class.records == 0 {
		delete(s.classes, t.class.classKey)
		size += t.class.size()
	}
	s.budget.Add(-int64(size))
}
