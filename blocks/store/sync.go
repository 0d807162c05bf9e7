package store

import (
	"context"
	"errors"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/blocks/versions"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/series"
)

// installSnapshot makes a listing of the recent days the tenant's current snapshot. The caller must hold t.mu.
func (s *Store) installSnapshot(t *tenantState, l catalog.Listing, syncedAt time.Time) {
	next := &Snapshot{
		store: s, tenant: t.name, listing: l, syncedAt: syncedAt, rules: s.opts.Retention.For(t.name),
		corrupt: map[string]bool{}, versions: &t.versions, linkedDays: daysThatMayHaveExpired(l.Version),
	}
	for name := range t.corruptSince {
		next.corrupt[name] = true
	}
	next.recent = next.newBlockList(l)
	items := next.items()
	next.hash = hashItems(items)

	if last := t.current.Load(); last != nil && last.derivesLike(next) {
		next.generation = last.generation
	} else {
		next.generation = s.generations.Add(1)
	}
	// Install the snapshot first, so that a query that sees the new versions cannot read the old blocks.
	t.current.Store(next)
	t.versions.Track(items)
}

// derivesLike reports whether newBlockList gives the same result for both snapshots. Their times of sync may differ,
// because the hash changes when a retention period ends.
func (s *Snapshot) derivesLike(o *Snapshot) bool {
	return s.Version().ID == o.Version().ID && s.hash == o.hash && maps.Equal(s.corrupt, o.corrupt)
}

// Store is a queryable view of the bucket, with a snapshot for each recently queried tenant. It is safe for concurrent
// use.
type Store struct {
	cfg         Config
	opts        Options
	reader      *scan.Reader
	cache       *manifestCache
	generations atomic.Uint64 // The last Snapshot.generation.
	failures    prometheus.Counter
	corruptions prometheus.Counter

	ctx   context.Context // Parent of all syncs; canceled by stop.
	stop  context.CancelFunc
	tasks sync.WaitGroup // Running syncs and syncLoop.
	sem   chan struct{}  // Limits concurrent syncs across tenants.

	mu      sync.Mutex // Guards tenants, and keeps tasks from starting after Close.
	tenants map[string]*tenantState
}

const maxConcurrentSyncs = 16

// syncLoop syncs all tenants periodically, with 10% jitter to spread the load from multiple queriers.
func (s *Store) syncLoop() {
	for loop.Sleep(s.ctx, s.cfg.SyncInterval+rand.N(s.cfg.SyncInterval/10+1)) == nil {
		s.cache.removeIdle()
		s.syncAll()
	}
}

// Close stops all syncs and waits for them to return.
func (s *Store) Close() error {
	s.mu.Lock()
	s.stop()
	s.mu.Unlock()
	s.tasks.Wait()
	return nil
}

type tenantState struct {
	name     string
	current  atomic.Pointer[Snapshot]
	damaged  atomic.Bool  // The catalog was found damaged after current was synced.
	lastUse  atomic.Int64 // Unix ms.
	versions versions.Log
	// syncLock is a cancelable mutex held during a sync. It guards the three fields below.
	syncLock chan struct{}
	failedAt time.Time
	lastErr  error
	listed   catalog.Listing // Kept even if the sync fails, so that the next one does not download those manifests again.

	mu           sync.Mutex           // Guards the fields below, and stores to current.
	corruptSince map[string]time.Time // When each block was marked as corrupt, by manifest name.
	refresh      context.Context      // Set while refresh runs a sync. It is done once queries no longer wait for that.
}

// empty reports whether the tenant has no known data. Such a tenant may not exist at all.
func (t *tenantState) empty() bool {
	current := t.current.Load()
	return current == nil || current.empty()
}

// retryAfter is how long a sync error is cached, so that successive queries do not each wait for a stalled bucket.
const retryAfter = 5 * time.Second

// Snapshot returns the tenant's current snapshot, syncing first if it is missing or stale. If the sync fails or is
// slow, it returns the previous snapshot, provided that canServe allows it. All errors are of kind series.Unavailable,
// so that alerts and other recent queries are still served from the ingesters, with a warning.
func (s *Store) Snapshot(ctx context.Context, tenant string) (*Snapshot, error) {
	t := s.tenant(tenant)
	s.applyRetention(t)
	current := t.current.Load()
	if current != nil && !t.damaged.Load() && s.isFresh(current) {
		return current, nil
	}
	if s.canServe(t, current) {
		_ = loop.Receive(ctx, s.refresh(t)) // Even after a cancellation, the current snapshot may serve.
		if current = t.current.Load(); s.canServe(t, current) {
			return current, nil
		}
	}

	err := s.sync(ctx, t, false)
	current = t.current.Load()
	switch {
	case err == nil:
		return current, nil
	case t.damaged.Load():
		return nil, series.Errorf(series.Unavailable, "%w", err)
	case current != nil && !s.isUsable(current):
		return nil, series.Errorf(series.Unavailable,
			"block list of tenant %s is too old to query (last synced %s, limit %s) and cannot be synced: %w",
			tenant, current.syncedAt.UTC().Format(time.RFC3339), s.cfg.MaxBlockListAge, err)
	default:
		return nil, series.Errorf(series.Unavailable, "sync block list for tenant %s: %w", tenant, err)
	}
}

// canServe reports whether queries may use snap, which may be nil, without a successful sync. It must not be too old,
// and must have all deletions that this process knows of.
func (s *Store) canServe(t *tenantState, snap *Snapshot) bool {
	if snap == nil || t.damaged.Load() || !s.isUsable(snap) {
		return false
	}
	same := func(a, b catalog.Operation) bool { return a.ID == b.ID && a.State.Active() == b.State.Active() }
	known := s.opts.Catalog.Known(t.name)
	return known == nil || slices.EqualFunc(known.Deletions(), snap.Version().Deletions(), same)
}

// maxRefreshWait is how long a sync may delay the queries that can do without it. It allows for a slow store,
// because a query that does not wait misses the latest commits.
const maxRefreshWait = 3 * time.Second

// refresh starts a sync unless an earlier call's is still running. The result is closed when that sync has ended, or
// has taken maxRefreshWait. Queries thus share one wait, however many arrive while the sync hangs.
func (s *Store) refresh(t *tenantState) <-chan struct{} {
	t.mu.Lock()
	if running := t.refresh; running != nil {
		t.mu.Unlock()
		return running.Done()
	}
	wait, endWait := context.WithTimeout(s.ctx, maxRefreshWait)
	t.refresh = wait
	t.mu.Unlock()

	s.start(func() {
		defer endWait()
		_ = s.sync(s.ctx, t, false) // syncLocked records the outcome.
		t.mu.Lock()
		defer t.mu.Unlock()
		t.refresh = nil
	})
	return wait.Done()
}

func (s *Store) isUsable(snap *Snapshot) bool {
	return s.opts.Now().Sub(snap.syncedAt) <= s.cfg.MaxBlockListAge
}

// applyRetention derives a new snapshot from the last listing if the tenant's retention rules have changed.
func (s *Store) applyRetention(t *tenantState) {
	outdated := func() bool {
		current := t.current.Load()
		return current != nil && !current.rules.Equal(s.opts.Retention.For(t.name))
	}
	if !outdated() {
		return
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	if outdated() { // Another query may have come first.
		last := t.current.Load()
		s.installSnapshot(t, last.listing, last.syncedAt)
	}
}

// isFresh reports whether a query can use snap without a sync. What this process has committed is visible at once.
func (s *Store) isFresh(snap *Snapshot) bool {
	if s.isBehind(snap) {
		return false
	}
	age := s.opts.Now().Sub(snap.syncedAt)
	// A negative age means that the clock was ahead. Retention goes by syncedAt, so the list may hide unexpired series.
	return age.Abs() <= s.staleAfter(snap)
}

// isBehind reports whether this process has read or written a later version of the catalog than that of snap.
func (s *Store) isBehind(snap *Snapshot) bool {
	known := s.opts.Catalog.Known(snap.tenant)
	return known != nil && known.After(snap.Version())
}

// staleAfter returns the age at which a query must sync snap. It is shorter for empty snapshots, which are not synced
// in the background.
func (s *Store) staleAfter(snap *Snapshot) time.Duration {
	if snap.empty() {
		return s.cfg.SyncInterval
	}
	return 2 * s.cfg.SyncInterval
}

// sync updates the tenant's snapshot. It reuses a listing that started after the call and, unless force is set, the
// result of any concurrent sync or a recent failure. If ctx is canceled, the sync continues in the background for the
// benefit of later callers.
func (s *Store) sync(ctx context.Context, t *tenantState, force bool) error {
	before := t.current.Load()
	calledAt := s.opts.Now()
	if err := acquire(ctx, t.syncLock); err != nil {
		return err
	}

	// Another sync may have run while this one waited for the lock. A new snapshot alone does not prove that, because
	// a corrupt block or a change of retention also installs one, from the old listing.
	current := t.current.Load()
	// syncedAt is when a sync began. One that began before this call may have missed a commit that the caller knows of,
	// so it does not satisfy force.
	startedSinceCall := current != before && current.syncedAt.After(calledAt)
	finishedSinceCall := current != nil && (before == nil || current.syncedAt.After(before.syncedAt))
	if startedSinceCall || (finishedSinceCall && !force) {
		release(t.syncLock)
		return nil
	}
	if err := t.lastErr; !force && err != nil && s.opts.Now().Sub(t.failedAt) < retryAfter {
		release(t.syncLock)
		return err
	}

	if err := acquire(ctx, s.sem); err != nil {
		release(t.syncLock)
		return err
	}
	// The task takes over the lock and the semaphore, because it may outlive this call.
	done := make(chan error, 1)
	s.start(func() {
		done <- s.syncLocked(t)
		release(s.sem)
		release(t.syncLock)
	})
	select {
	case err := <-done:
		return err
	case <-ctx.Done():
		return ctx.Err()
	}
}

// acquire takes a slot of a channel that serves as a semaphore.
func acquire(ctx context.Context, c chan struct{}) error {
	select {
	case c <- struct{}{}:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

func release(c chan struct{}) { <-c }

// start runs f in a goroutine. After Close it runs f inline, where it fails fast on the canceled context.
func (s *Store) start(f func()) {
	s.mu.Lock()
	closed := s.ctx.Err() != nil
	if !closed {
		s.tasks.Go(f)
	}
	s.mu.Unlock()
	if closed {
		f()
	}
}

// syncLocked runs one sync and records its outcome. The caller must hold t.syncLock.
func (s *Store) syncLocked(t *tenantState) error {
	err := s.loadSnapshot(bucket.LimitWait(s.ctx), t)
	switch {
	case s.ctx.Err() != nil:
		return series.Errorf(series.Unavailable, "sync block list: store is closing")
	case err != nil:
		s.failures.Inc()
		if errors.Is(err, catalog.ErrDamaged) {
			t.damaged.Store(true) // Only a successful sync clears it.
		}
		t.failedAt = s.opts.Now()
		t.lastErr = err
		return err
	}
	t.lastErr = nil
	t.damaged.Store(false)
	return nil
}

// loadSnapshot reads the catalog and installs a new snapshot. It never installs an incomplete listing.
func (s *Store) loadSnapshot(ctx context.Context, t *tenantState) error {
	syncedAt := s.opts.Now()
	var err error
	t.listed, err = s.opts.Catalog.LoadPeriods(ctx, t.name, s.cfg.recentRange(syncedAt), t.listed)
	if err != nil {
		return err
	}
	if err := damageOf(t.listed); err != nil {
		s.opts.Logger.Error("damaged manifest", "tenant", t.name, "err", err)
	}

	t.mu.Lock()
	defer t.mu.Unlock()
	elapsed := func(_ string, since time.Time) bool { return syncedAt.Sub(since) >= corruptRetryDelay }
	maps.DeleteFunc(t.corruptSince, elapsed)
	s.installSnapshot(t, t.listed, syncedAt)
	return nil
}

const corruptRetryDelay = 15 * time.Minute

// markCorrupt stops using a corrupt block for corruptRetryDelay. Queries still try to read it if no other blocks cover
// its data.
func (s *Store) markCorrupt(tenant string, m *block.Manifest, err error) {
	t := s.tenant(tenant)
	t.mu.Lock()
	defer t.mu.Unlock()
	if _, known := t.corruptSince[m.Name()]; known {
		return
	}
	t.corruptSince[m.Name()] = s.opts.Now()
	s.corruptions.Inc()
	s.opts.Logger.Error("marked block as corrupt", "tenant", tenant, "block", m.Name(), "err", err)
	if last := t.current.Load(); last != nil {
		s.installSnapshot(t, last.listing, last.syncedAt)
	}
}
