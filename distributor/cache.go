package distributor

import (
	"bytes"
	"sync"
	"sync/atomic"

	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// labelCache remembers, for label runs as they were sent, what the slow way found
// out about them: the canonical form or a verdict, and the appender's reference.
// It is bounded, and safe for concurrent use.
//
// A look-up first tries the entry that followed the entry before the last time:
// senders keep the order of their series, and comparing bytes is a third of what
// hashing them and missing the CPU's caches in a map costs. The bytes are always
// compared: a hash never stands for a series.
//
// A GPU has a hundred metrics whose labels are the same but for the name. So an entry
// is a name and the rest, which entries share: it takes a quarter of the memory, and
// the bytes that are compared are in the CPU's cache.
type labelCache struct {
	hash   func([]byte) uint64
	shards []cacheShard
	parts  partTable
	budget *cacheBudget
	unused unusedRefs
}

// unusedRefs collects references that no entry has any more, for an appender that keeps
// something for each.
type unusedRefs struct {
	wanted bool // never changed

	mu     sync.Mutex // may be taken with a shard's held
	refs   []series.Ref
	closed bool // the cache is closed: the tenant's are all unused
}

func (u *unusedRefs) add(r series.Ref) {
	if !u.wanted || r == (series.Ref{}) {
		return
	}
	u.mu.Lock()
	defer u.mu.Unlock()
	if !u.closed {
		u.refs = append(u.refs, r)
	}
}

// take returns those that were added since, and whether all are unused.
func (u *unusedRefs) take() (refs []series.Ref, all bool) {
	u.mu.Lock()
	defer u.mu.Unlock()
	refs, u.refs = u.refs, nil
	return refs, u.closed
}

func (u *unusedRefs) close() {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.closed, u.refs = true, nil
}

// cacheEntry is immutable but for its atomics. It is as large as a line of the CPU's
// cache, and so lies in one: a prediction that comes true reads no other.
type cacheEntry struct {
	name   *part      // the label field of the metric's name; empty where there is none
	rest   *part      // the other label fields, and where the name stands among them
	except *exception // nil if the run is canonical

	next  atomic.Pointer[cacheEntry] // what followed last time
	flags atomic.Uint32

	// The reference. Written under the shard's lock, version being odd meanwhile.
	version   atomic.Uint32
	epoch, id atomic.Uint64

	hash uint64
}

// Flags of an entry.
const (
	used uint32 = 1 << iota // since the clock's hand passed
	dead                    // no longer in the cache, or never was
)

func (e *cacheEntry) dead() bool { return e.flags.Load()&dead != 0 }
func (e *cacheEntry) kill()      { e.flags.Or(dead) }

// exception is about a run that is not canonical.
type exception struct {
	verdict *verdict          // why it is refused
	labels  series.LabelBytes // the canonical form, if it is not
}

// cacheShard is a part of the cache: the entries of some hashes, evicted by a
// clock. A sweep passes over an entry that was used since the sweep before it, so
// series that are written again and again outlive any number that come once.
type cacheShard struct {
	mu     sync.Mutex
	slots  []*cacheEntry // a power of two of them, linear probing from an entry's home
	n      int           // slots in use, at most three quarters
	hand   int           // the slot that the clock looks at next
	closed bool          // nothing is kept any more

	maxEntries int
}

// cacheBudget bounds the bytes of one cache, and with of the label caches of all
// tenants together. A shard that finds it used up evicts entries of its own, and keeps
// nothing where it has none.
type cacheBudget struct {
	used atomic.Int64
	max  int64
	of   *cacheBudget
}

func (b *cacheBudget) add(n int64) {
	for ; b != nil; b = b.of {
		b.used.Add(n)
	}
}

// exceeded tells whether more is used than may be.
func (b *cacheBudget) exceeded() bool {
	for ; b != nil; b = b.of {
		if b.used.Load() > b.max {
			return true
		}
	}
	return false
}

const (
	cacheShards = 32
	// smallCache is the size below which one shard serves, so that small bounds
	// are exact.
	smallCache = 64 << 10
	// entryOverhead is what an entry costs: the struct, and slots.
	entryOverhead = 80
	// maxCachedRun bounds one entry: bytes that may be a fault of their own are
	// not worth keeping.
	maxCachedRun = 64 << 10
)

func newLabelCache(maxEntries int, maxBytes int64, hash func([]byte) uint64) *labelCache {
	n := cacheShards
	if maxEntries < smallCache {
		n = 1
	}
	c := &labelCache{hash: hash, shards: make([]cacheShard, n), budget: &cacheBudget{max: maxBytes}}
	for i := range c.shards {
		c.shards[i].maxEntries = max(1, maxEntries/n)
	}
	return c
}

// share puts the cache under a budget that it has in common with others.
func (c *labelCache) share(b *cacheBudget) *labelCache {
	c.budget.of = b
	return c
}

// close gives back what the cache holds of the budget. Requests under way may go on
// using it; nothing they insert is kept.
func (c *labelCache) close() {
	c.unused.close()
	for i := range c.shards {
		s := &c.shards[i]
		s.mu.Lock()
		s.closed = true
		for s.n > 0 {
			c.evict(s)
		}
		s.slots = nil
		s.mu.Unlock()
	}
}

// predict returns the entry that came after prev the last time, or nil.
func predict(prev *cacheEntry) *cacheEntry {
	if prev == nil {
		return nil
	}
	if e := prev.next.Load(); e != nil && !e.dead() {
		return e
	}
	return nil
}

// warm asks for the line of the entry after e, whose turn it is next: the CPU fetches it
// while it is busy with e.
func (e *cacheEntry) warm() {
	if next := e.next.Load(); next != nil {
		next.flags.Load()
	}
}

// follow predicts that next comes after prev.
func follow(prev, next *cacheEntry) {
	if prev != nil && prev.next.Load() != next && !prev.dead() && !next.dead() {
		prev.next.Store(next)
	}
}

func (e *cacheEntry) touch() {
	if e.flags.Load()&used == 0 { // a store would take the line from other cores each time
		e.flags.Or(used)
	}
}

// guess returns the entry's run as a cursor expects it.
func (e *cacheEntry) guess() remotewrite.Prediction {
	return remotewrite.Prediction{Before: e.rest.raw[:e.rest.at], Name: e.name.raw, After: e.rest.raw[e.rest.at:]}
}

// is tells whether the entry is run's.
func (e *cacheEntry) is(run []byte) bool {
	i := e.rest.at
	j := i + len(e.name.raw)
	return len(run) == len(e.rest.raw)+len(e.name.raw) &&
		bytes.Equal(run[i:j], e.name.raw) && bytes.Equal(run[:i], e.rest.raw[:i]) && bytes.Equal(run[j:], e.rest.raw[i:])
}

// appendRun appends the run as it was sent.
func (e *cacheEntry) appendRun(dst []byte) []byte {
	dst = append(dst, e.rest.raw[:e.rest.at]...)
	dst = append(dst, e.name.raw...)
	return append(dst, e.rest.raw[e.rest.at:]...)
}

// appendLabels appends the canonical labels of an entry that has no verdict.
func (e *cacheEntry) appendLabels(dst series.LabelBytes) series.LabelBytes {
	if e.except != nil {
		return append(dst, e.except.labels...)
	}
	return e.appendRun(dst)
}

// String describes the series for messages.
func (e *cacheEntry) String() string { return e.appendLabels(nil).String() }

func (e *cacheEntry) verdict() *verdict {
	if e.except == nil {
		return nil
	}
	return e.except.verdict
}

// size is what the entry costs without the parts that it shares.
func (e *cacheEntry) size() int64 {
	n := int64(entryOverhead)
	if x := e.except; x != nil {
		n += int64(len(x.labels)) + 48
		if x.verdict != nil {
			n += int64(len(x.verdict.message)) + 48
		}
	}
	return n
}

// find returns the entry of run, whose hash is h, or nil.
func (c *labelCache) find(h uint64, run []byte) *cacheEntry {
	s := c.shard(h)
	s.mu.Lock()
	defer s.mu.Unlock()
	e := s.find(h, run)
	if e != nil {
		e.touch()
	}
	return e
}

// insert keeps a copy of what is known about run, which is sound, and returns its
// entry, or the entry that another request inserted meanwhile. Where there is no room
// for it the entry is good for this request alone.
func (c *labelCache) insert(h uint64, run []byte, labels series.LabelBytes, v *verdict) *cacheEntry {
	e := &cacheEntry{hash: h}
	switch {
	case v != nil:
		e.except = &exception{verdict: v}
	case !bytes.Equal(labels, run):
		e.except = &exception{labels: bytes.Clone(labels)}
	}
	e.name, e.rest = split(run)
	s := c.shard(h)
	if len(run) > maxCachedRun {
		e.kill()
		return e
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if other := s.find(h, run); other != nil {
		return other
	}
	if !c.keep(s, e) {
		e.kill()
	}
	return e
}

func (c *labelCache) shard(h uint64) *cacheShard {
	return &c.shards[h>>32%uint64(len(c.shards))]
}

// size returns the entries and bytes held.
func (c *labelCache) size() (entries int, bytes int64) {
	for i := range c.shards {
		s := &c.shards[i]
		s.mu.Lock()
		entries += s.n
		s.mu.Unlock()
	}
	return entries, c.budget.used.Load()
}

func (s *cacheShard) find(h uint64, run []byte) *cacheEntry {
	if s.n == 0 {
		return nil
	}
	for i := s.home(h); s.slots[i] != nil; i = s.after(i) {
		if e := s.slots[i]; e.hash == h && e.is(run) {
			return e
		}
	}
	return nil
}

func (s *cacheShard) home(h uint64) int { return int(h) & (len(s.slots) - 1) }
func (s *cacheShard) after(i int) int   { return (i + 1) & (len(s.slots) - 1) }

// put adds an entry that is not there yet.
func (s *cacheShard) put(e *cacheEntry) {
	if s.n*4 >= len(s.slots)*3 {
		s.grow()
	}
	i := s.home(e.hash)
	for s.slots[i] != nil {
		i = s.after(i)
	}
	s.slots[i] = e
	s.n++
}

func (s *cacheShard) grow() {
	old := s.slots
	s.slots, s.n, s.hand = make([]*cacheEntry, max(8, 2*len(old))), 0, 0
	for _, e := range old {
		if e != nil {
			s.put(e)
		}
	}
}

// remove empties slot i, and moves entries behind it so that none is cut off from its
// home.
func (s *cacheShard) remove(i int) {
	mask := len(s.slots) - 1
	for j := s.after(i); s.slots[j] != nil; j = s.after(j) {
		if fromHome := (j - s.home(s.slots[j].hash)) & mask; fromHome >= (j-i)&mask {
			s.slots[i] = s.slots[j]
			i = j
		}
	}
	s.slots[i] = nil
	s.n--
}

// keep adds e to s, if there is room once others have made way.
func (c *labelCache) keep(s *cacheShard, e *cacheEntry) bool {
	if s.closed {
		return false
	}
	for s.n >= s.maxEntries {
		c.evict(s)
	}
	var shared int64
	e.name, e.rest, shared = c.parts.share(c.hash, e.name, e.rest)
	c.budget.add(shared + e.size())
	for c.budget.exceeded() {
		if s.n == 0 {
			c.budget.add(-e.size() - c.parts.leave(e.name, e.rest))
			return false
		}
		c.evict(s)
	}
	s.put(e)
	return true
}

// evict drops the first entry from the hand on that was not used since the hand
// passed it last. Requests go on using entries meanwhile, so after one round any
// entry will do.
func (c *labelCache) evict(s *cacheShard) {
	for spared := 0; ; s.hand = s.after(s.hand) {
		e := s.slots[s.hand]
		if e == nil {
			continue
		}
		if spared < s.n && e.flags.And(^used)&used != 0 {
			spared++
			continue
		}
		s.remove(s.hand)
		c.budget.add(-e.size() - c.parts.leave(e.name, e.rest))
		// Whoever predicted e may hold it a while longer; it must not hold a chain of
		// entries in turn.
		e.kill()
		e.next.Store(nil)
		c.unused.add(e.ref())
		return
	}
}

// ref returns the appender's reference, zero where there is none or where it is
// just being written: its two parts must never come from two references.
func (e *cacheEntry) ref() series.Ref {
	version := e.version.Load()
	r := series.Ref{Epoch: e.epoch.Load(), ID: e.id.Load()}
	if version%2 != 0 || e.version.Load() != version {
		return series.Ref{}
	}
	return r
}

// setRef keeps the reference for the next request, unless that will not find e.
func (c *labelCache) setRef(e *cacheEntry, r series.Ref) {
	s := c.shard(e.hash)
	s.mu.Lock()
	defer s.mu.Unlock()
	if e.dead() {
		c.unused.add(r)
		return
	}
	if old := e.ref(); old != r {
		c.unused.add(old)
	}
	e.version.Add(1)
	e.epoch.Store(r.Epoch)
	e.id.Store(r.ID)
	e.version.Add(1)
}
