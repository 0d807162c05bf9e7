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

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/series"
)

// historyIdleTimeout is how long a range of days stays in the history after its last use.
const historyIdleTimeout = 10 * time.Minute

// history loads the block lists that reach beyond the recent days, and caches them. It shares no lock with syncs, so a
// query of the present never waits for it. It is safe for concurrent use.
//
// Each requested range of days has an entry, with a block list and the manifests that it was derived from. Entries and
// running loads share their manifests, so the last 30 days cost little beside the last year, and a commit only makes
// the next query derive the list again.
type history struct {
	bucket   objstore.BucketReader
	maxBytes int64
	logger   *slog.Logger
	now      func() time.Time
	// decoding is a semaphore that leaves half of the cores to other work.
	decoding chan struct{}

	mu        sync.Mutex // Guards the fields below, historyEntry.lastUse, and the counts of sharedManifest.
	entries   map[historyKey]*historyEntry
	loads     map[historyKey]*historyLoad
	manifests map[string]*sharedManifest // By object name.
	bytes     int64                      // Of the entries, with each manifest counted once.
}

func newHistory(cfg Config, opts Options) *history {
	return &history{
		bucket: opts.Catalog.Bucket, maxBytes: cfg.ManifestCacheBytes, logger: opts.Logger, now: opts.Now,
		decoding:  make(chan struct{}, max(1, runtime.GOMAXPROCS(0)/2)),
		entries:   map[historyKey]*historyEntry{},
		loads:     map[historyKey]*historyLoad{},
		manifests: map[string]*sharedManifest{},
	}
}

type historyKey struct {
	tenant string
	days   block.TimeRange
}

// historyEntry is the result of a load.
type historyEntry struct {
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
func (e *historyEntry) serves(s *Snapshot) bool {
	if e == nil || e.list == nil || e.generation != s.generation {
		return false
	}
	// A damaged manifest is read again after each sync, in case it has been repaired.
	return damageOf(e.list.Listing) == nil || e.syncedAt.Equal(s.syncedAt)
}

// historyLoad lets the requests for the same days wait for one load.
type historyLoad struct {
	done   chan struct{}
	result historyEntry // Set before done is closed.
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
func (h *history) get(ctx context.Context, s *Snapshot, tr block.TimeRange) (*blockList, error) {
	key := historyKey{tenant: s.tenant, days: wholeDays(tr)}
	for {
		h.mu.Lock()
		if e := h.entries[key]; e.serves(s) {
			e.lastUse = h.now()
			h.mu.Unlock()
			return e.list, nil
		}
		running := h.loads[key]
		if running == nil {
			own := &historyLoad{done: make(chan struct{})}
			h.loads[key] = own
			h.mu.Unlock()
			return h.run(ctx, s, key, own)
		}
		h.mu.Unlock()

		select {
		case <-running.done:
		case <-ctx.Done():
			return nil, ctx.Err()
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
func (h *history) run(ctx context.Context, s *Snapshot, key historyKey, load *historyLoad) (*blockList, error) {
	e := &load.result
	e.generation = s.generation
	e.syncedAt = s.syncedAt
	defer h.finish(key, load)

	// One failure ends the other reads, which would fail too if the budget is exhausted or the bucket is down. Each
	// manifest still passes through use, so the new entry keeps what the previous one had.
	readCtx, cancel := context.WithCancelCause(bucket.LimitWait(ctx))
	defer cancel(nil)
	read := func(ctx context.Context, name string) (*block.Manifest, error) {
		m, err := h.read(ctx, h.use(e, name))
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
		h.logger.Error("damaged manifest", "tenant", key.tenant, "err", err)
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
func (h *history) use(e *historyEntry, name string) *sharedManifest {
	h.mu.Lock()
	defer h.mu.Unlock()
	shared := h.manifests[name]
	if shared == nil {
		shared = &sharedManifest{name: name, lock: make(chan struct{}, 1)}
		h.manifests[name] = shared
	}
	shared.loads++
	e.manifests = append(e.manifests, shared)
	return shared
}

// read returns a manifest, from the bucket unless another load has read it. The reader's budget pays for the memory.
func (h *history) read(ctx context.Context, shared *sharedManifest) (*block.Manifest, error) {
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

	m, err := catalog.ReadManifestWith(ctx, h.bucket, shared.name, h.decode)
	if err != nil {
		return nil, err
	}
	bytes := m.MemorySize()
	if err := budget.FromContext(ctx).Reserve(bytes); err != nil {
		return nil, err
	}
	if m.Damage == nil { // Otherwise it is from its backup, and the next load looks whether it has been repaired.
		h.mu.Lock()
		shared.manifest = m
		shared.bytes = bytes
		h.mu.Unlock()
	}
	return m, nil
}

func (h *history) decode(name string, data []byte) (*block.Manifest, error) {
	h.decoding <- struct{}{}
	defer release(h.decoding)
	return block.DecodeManifest(name, data)
}

// finish ends a load, and caches as much of its result as fits.
func (h *history) finish(key historyKey, load *historyLoad) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.putLocked(key, load.result.trimmed(h.maxBytes))
	for _, shared := range load.result.manifests {
		shared.loads--
		h.forgetIfUnusedLocked(shared)
	}
	delete(h.loads, key)
	close(load.done)
}

// trimmed returns a copy of e that takes at most maxBytes. A range that is slightly too large for the cache thus has
// to read only a few manifests each time.
func (e *historyEntry) trimmed(maxBytes int64) *historyEntry {
	kept := *e
	kept.manifests = nil
	var bytes int64
	for _, shared := range e.manifests {
		bytes += shared.bytes
		if shared.manifest != nil && bytes <= maxBytes {
			kept.manifests = append(kept.manifests, shared)
		}
	}
	if bytes+e.listBytes > maxBytes {
		kept.list = nil
		kept.listBytes = 0
	}
	return &kept
}

// putLocked adds or replaces an entry, and then evicts the least recently used ones until the cache fits its limit.
func (h *history) putLocked(key historyKey, e *historyEntry) {
	h.removeLocked(key) // The load still has the manifests that both entries share.
	if e.list == nil && len(e.manifests) == 0 {
		return
	}
	h.bytes += e.listBytes
	for _, shared := range e.manifests {
		if shared.entries == 0 {
			h.bytes += shared.bytes
		}
		shared.entries++
	}

	for h.bytes > h.maxBytes { // This ends, because e fits by itself.
		h.removeLocked(h.leastRecentlyUsedLocked())
	}
	e.lastUse = h.now()
	h.entries[key] = e
}

func (h *history) leastRecentlyUsedLocked() (oldest historyKey) {
	var found *historyEntry
	for key, e := range h.entries {
		if found == nil || e.lastUse.Before(found.lastUse) {
			oldest = key
			found = e
		}
	}
	return oldest
}

// removeLocked removes an entry, if it exists. Running queries keep its block list.
func (h *history) removeLocked(key historyKey) {
	e := h.entries[key]
	if e == nil {
		return
	}
	delete(h.entries, key)
	h.bytes -= e.listBytes
	for _, shared := range e.manifests {
		shared.entries--
		if shared.entries == 0 {
			h.bytes -= shared.bytes
		}
		h.forgetIfUnusedLocked(shared)
	}
}

func (h *history) forgetIfUnusedLocked(shared *sharedManifest) {
	if shared.entries == 0 && shared.loads == 0 {
		delete(h.manifests, shared.name)
	}
}

// removeIdle removes the entries that have not been used for historyIdleTimeout.
func (h *history) removeIdle() {
	h.mu.Lock()
	defer h.mu.Unlock()
	for key, e := range h.entries {
		if h.now().Sub(e.lastUse).Abs() >= historyIdleTimeout { // Abs, in case the clock was ahead.
			h.removeLocked(key)
		}
	}
}

// size returns the memory of the cache in bytes.
func (h *history) size() int64 {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.bytes
}

// lists returns the cached block lists.
func (h *history) lists() (lists []*blockList) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, e := range h.entries {
		if e.list != nil {
			lists = append(lists, e.list)
		}
	}
	return lists
}

// memorySize estimates the bytes that l takes besides its manifests. TestHistoryMemory compares it with the heap.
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
