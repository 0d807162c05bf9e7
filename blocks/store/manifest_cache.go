package store

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"runtime"
	"sync"
	"time"

	"github.com/thanos-io/objstore"
	"golang.org/x/time/rate"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/series"
)

// cacheIdleTimeout is how long a range of days stays in the cache after its last use.
const cacheIdleTimeout = 10 * time.Minute

// manifestCache loads the block lists that reach beyond the recent days, and caches them. It shares no lock with
// syncs, so a query of the present never waits for it. It is safe for concurrent use.
//
// Each requested range of days has an entry, with a block list and the manifests that it was derived from. Entries and
// running loads share their manifests, so the last 30 days cost little beside the last year, and a commit only makes
// the next query derive the list again.
type manifestCache struct {
	bucket   objstore.BucketReader
	maxBytes int64
	memory   *budget.Pool
	logger   *slog.Logger
	now      func() time.Time
	// damageLog keeps a reader from flooding the log with one request for each range of days.
	damageLog rate.Sometimes
	// decoding is a semaphore that leaves half of the cores to other work.
	decoding chan struct{}

	mu        sync.Mutex // Guards the fields below, cacheEntry.lastUse, and the counts of sharedManifest.
	entries   map[cacheKey]*cacheEntry
	loads     map[cacheKey]*cacheLoad
	manifests map[string]*sharedManifest // By object name.
	bytes     int64                      // Of the entries, with each manifest counted once.
}

func newManifestCache(cfg Config, opts Options) *manifestCache {
	return &manifestCache{
		bucket: opts.Catalog.Bucket, maxBytes: cfg.ManifestCacheBytes, memory: opts.Memory,
		logger: opts.Logger, now: opts.Now,
		damageLog: rate.Sometimes{Interval: time.Minute},
		decoding:  make(chan struct{}, max(1, runtime.GOMAXPROCS(0)/2)),
		entries:   map[cacheKey]*cacheEntry{},
		loads:     map[cacheKey]*cacheLoad{},
		manifests: map[string]*sharedManifest{},
	}
}

type cacheKey struct {
	tenant string
	days   block.TimeRange
}

// cacheEntry is the result of a load.
type cacheEntry struct {
	// list is nil if the load has failed, or if the list does not fit in the cache. The manifests still save the next
	// load some reads.
	list      *blockList
	listBytes int64 // Without the manifests.
	manifests []*sharedManifest
	lastUse   time.Time

	// These describe the snapshot that the list is derived from.
	generation uint64
	syncedAt   time.Time
}

// serves reports whether e has the block list that a load would derive from s.
func (e *cacheEntry) serves(s *Snapshot) bool {
	if e == nil || e.list == nil || e.generation != s.generation {
		return false
	}
	// A damaged manifest is read again after each sync, in case it has been repaired.
	return damageOf(e.list.Listing) == nil || e.syncedAt.Equal(s.syncedAt)
}

// cacheLoad lets the requests for the same days wait for one load.
type cacheLoad struct {
	done   chan struct{}
	result cacheEntry // Set before done is closed.
}

// sharedManifest is a manifest that an entry has, or that a running load needs.
type sharedManifest struct {
	name           string
	entries, loads int // The manifest is forgotten once both are 0.

	lock     chan struct{}   // A cancelable mutex that is held while reading.
	manifest *block.Manifest // Nil until a read has succeeded. It and bytes do not change afterward.
	bytes    int64
}

// get returns the block list of the UTC days that overlap tr.
func (c *manifestCache) get(ctx context.Context, s *Snapshot, tr block.TimeRange) (*blockList, error) {
	key := cacheKey{tenant: s.tenant, days: wholeDays(tr)}
	for {
		c.mu.Lock()
		if e := c.entries[key]; e.serves(s) {
			e.lastUse = c.now()
			c.mu.Unlock()
			return e.list, nil
		}
		running := c.loads[key]
		if running == nil {
			own := &cacheLoad{done: make(chan struct{})}
			c.loads[key] = own
			c.mu.Unlock()
			return c.run(ctx, s, key, own)
		}
		c.mu.Unlock()

		if err := loop.Receive(ctx, running.done); err != nil {
			return nil, err
		}
		// The other load may have failed only because its request was canceled, or had a smaller budget.
		if running.result.serves(s) {
			return running.result.list, nil
		}
	}
}

// wholeDays extends tr to the bounds of UTC days. A bound beyond the end of time becomes infinite.
func wholeDays(tr block.TimeRange) block.TimeRange {
	days := block.AllTime()
	if tr.From > -catalog.EndOfTime {
		days.From = block.UTCDays.Day(tr.From).From
	}
	if tr.To < catalog.EndOfTime {
		days.To = block.UTCDays.Day(max(tr.To, -catalog.EndOfTime) - 1).To
	}
	return days
}

// run carries out a load that get has registered, and caches its result.
func (c *manifestCache) run(ctx context.Context, s *Snapshot, key cacheKey, load *cacheLoad) (*blockList, error) {
	e := &load.result
	e.generation = s.generation
	e.syncedAt = s.syncedAt
	defer c.finish(key, load)

	if budget.FromContext(ctx) == nil { // The caller is no query, but a backfill or a status page.
		readCtx, own, err := c.memory.AdmitRead(ctx)
		if err != nil {
			return nil, err
		}
		defer own.Close()
		ctx = readCtx
	}

	// One failure ends the other reads, which would fail too if the budget is exhausted or the bucket is down. Each
	// manifest still passes through use, so the new entry keeps what the previous one had.
	readCtx, cancel := context.WithCancelCause(bucket.LimitWait(ctx))
	defer cancel(nil)
	read := func(ctx context.Context, name string) (*block.Manifest, error) {
		m, err := c.read(ctx, c.use(e, name))
		if err != nil && series.KindOf(err) != series.Corrupt {
			cancel(err)
		}
		return m, err
	}
	l, err := s.Version().LoadPeriods(readCtx, read, key.days, s.listing)
	if err != nil {
		return nil, loadError(key.tenant, cmp.Or(context.Cause(readCtx), err))
	}
	if err := damageOf(l); err != nil {
		c.damageLog.Do(func() { c.logger.Error("damaged manifest", "tenant", key.tenant, "err", err) })
	}

	list := s.newBlockList(l)
	listBytes := list.memorySize()
	if err := budget.FromContext(ctx).Reserve(listBytes); err != nil {
		return nil, err
	}
	e.list = list
	e.listBytes = listBytes
	return list, nil
}

func loadError(tenant string, err error) error {
	if errors.Is(err, budget.ErrExceeded) {
		return fmt.Errorf("load the manifests of the requested days: %w", err)
	}
	return series.Errorf(series.Unavailable, "load the manifests of tenant %s: %w", tenant, err)
}

// use adds a manifest to those of a running load.
func (c *manifestCache) use(e *cacheEntry, name string) *sharedManifest {
	c.mu.Lock()
	defer c.mu.Unlock()
	shared := c.manifests[name]
	if shared == nil {
		shared = &sharedManifest{name: name, lock: make(chan struct{}, 1)}
		c.manifests[name] = shared
	}
	shared.loads++
	e.manifests = append(e.manifests, shared)
	return shared
}

// read returns a manifest, from the bucket unless another load has read it. The reader's budget pays for the memory.
func (c *manifestCache) read(ctx context.Context, shared *sharedManifest) (*block.Manifest, error) {
	if err := acquire(ctx, shared.lock); err != nil {
		return nil, err
	}
	defer release(shared.lock)
	if shared.manifest != nil {
		return shared.manifest, nil
	}
	if err := ctx.Err(); err != nil {
		return nil, err
	}

	m, err := catalog.ReadManifestWith(ctx, c.bucket, shared.name, c.decode)
	if err != nil {
		return nil, err
	}
	bytes := m.MemorySize()
	if err := budget.FromContext(ctx).Reserve(bytes); err != nil {
		return nil, err
	}
	if m.Damage == nil { // Otherwise it is from its backup, and the next load looks whether it has been repaired.
		c.mu.Lock()
		shared.manifest = m
		shared.bytes = bytes
		c.mu.Unlock()
	}
	return m, nil
}

func (c *manifestCache) decode(name string, data []byte) (*block.Manifest, error) {
	c.decoding <- struct{}{}
	defer release(c.decoding)
	return block.DecodeManifest(name, data)
}

// finish ends a load, and caches as much of its result as fits.
func (c *manifestCache) finish(key cacheKey, load *cacheLoad) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.removeLocked(key) // The load still has the manifests that it shares with the previous entry.
	if e := load.result.trimmed(c.maxBytes); e != nil {
		c.addLocked(key, e)
	}
	for _, shared := range load.result.manifests {
		shared.loads--
		c.forgetIfUnusedLocked(shared)
	}
	delete(c.loads, key)
	close(load.done)
}

// An entry takes this much memory even if it has no list, and shares all of its manifests with others.
const (
	entryBytes            = 256
	entryBytesPerManifest = 16
)

// ownBytes returns the memory of e without its manifests.
func (e *cacheEntry) ownBytes() int64 {
	return entryBytes + entryBytesPerManifest*int64(len(e.manifests)) + e.listBytes
}

// trimmed returns a copy of e that takes at most maxBytes, or nil if nothing of e fits. A range that is slightly too
// large for the cache thus has to read only a few manifests each time.
func (e *cacheEntry) trimmed(maxBytes int64) *cacheEntry {
	kept := *e
	kept.manifests = nil
	bytes := int64(entryBytes)
	for _, shared := range e.manifests {
		bytes += entryBytesPerManifest + shared.bytes
		if shared.manifest != nil && bytes <= maxBytes {
			kept.manifests = append(kept.manifests, shared)
		}
	}
	if bytes+e.listBytes > maxBytes {
		kept.list = nil
		kept.listBytes = 0
	}
	if kept.list == nil && len(kept.manifests) == 0 {
		return nil
	}
	return &kept
}

// addLocked adds an entry, and evicts the least recently used ones until the cache fits its limit.
func (c *manifestCache) addLocked(key cacheKey, e *cacheEntry) {
	c.bytes += e.ownBytes()
	for _, shared := range e.manifests {
		if shared.entries == 0 {
			c.bytes += shared.bytes
		}
		shared.entries++
	}

	for c.bytes > c.maxBytes { // This ends, because e fits by itself.
		c.removeLocked(c.leastRecentlyUsedLocked())
	}
	e.lastUse = c.now()
	c.entries[key] = e
}

func (c *manifestCache) leastRecentlyUsedLocked() (oldest cacheKey) {
	var found *cacheEntry
	for key, e := range c.entries {
		if found == nil || e.lastUse.Before(found.lastUse) {
			oldest = key
			found = e
		}
	}
	return oldest
}

// removeLocked removes an entry, if it exists. Running queries keep its block list.
func (c *manifestCache) removeLocked(key cacheKey) {
	e := c.entries[key]
	if e == nil {
		return
	}
	delete(c.entries, key)
	c.bytes -= e.ownBytes()
	for _, shared := range e.manifests {
		shared.entries--
		if shared.entries == 0 {
			c.bytes -= shared.bytes
		}
		c.forgetIfUnusedLocked(shared)
	}
}

func (c *manifestCache) forgetIfUnusedLocked(shared *sharedManifest) {
	if shared.entries == 0 && shared.loads == 0 {
		delete(c.manifests, shared.name)
	}
}

// removeIdle removes the entries that have not been used for cacheIdleTimeout.
func (c *manifestCache) removeIdle() {
	c.mu.Lock()
	defer c.mu.Unlock()
	for key, e := range c.entries {
		if c.now().Sub(e.lastUse).Abs() >= cacheIdleTimeout { // Abs, in case the clock was ahead.
			c.removeLocked(key)
		}
	}
}

// size returns the memory of the cache in bytes.
func (c *manifestCache) size() int64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.bytes
}

// lists returns the cached block lists.
func (c *manifestCache) lists() (lists []*blockList) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, e := range c.entries {
		if e.list != nil {
			lists = append(lists, e.list)
		}
	}
	return lists
}

// memorySize estimates the bytes that l takes besides its manifests. TestManifestCacheSize compares it with the heap.
func (l *blockList) memorySize() int64 {
	const (
		perRef       = 48 // After the next commit, only the list may keep its version of the catalog.
		perBlock     = 1500
		perTombstone = 24
		perFile      = 200 // Hiding expired series copies a block's files.
	)
	bytes := perRef*len(l.Version.Blocks) + perBlock*len(l.All()) + perTombstone*len(l.Tombstones)
	stored := l.stored.Intact()
	for i, visible := range l.visible.Intact() {
		if visible != stored[i] {
			bytes += perFile * len(visible.Data)
		}
	}
	return int64(bytes)
}

func damageOf(l catalog.Listing) error { return errors.Join(l.RawDamage, l.DownsampledDamage) }
