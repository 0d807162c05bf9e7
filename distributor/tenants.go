package distributor

import (
	"cmp"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/varvedb/varve/pkg/tenant"
)

// tenantIdleTimeout is how long a tenant's state is kept after its last write.
const tenantIdleTimeout = time.Hour

// tenants holds the per-tenant state. Dropping a tenant's state is always safe: it only causes cache misses and resets
// the rate limiter and the ingestion status.
type tenants struct {
	d *Distributor

	mu     sync.RWMutex
	byName map[string]*tenantState
}

type tenantState struct {
	name       string
	limiter    *rateLimiter
	usage      *usage
	relabeling tenant.Relabeling // INVARIANT: All entries of cache are the result of these rules.
	cache      *labelCache
	metadata   *metadataCache
	tombstones *tombstoneCache
	lastWrite  atomic.Int64 // Unix milliseconds.
	hasGPUs    atomic.Bool  // See noticeGPU.

	recent         *recentWrites
	otlpRejections *otlpRejections
	losses         recentLosses // They start over with new relabeling rules, so that a correction shows at once.
}

// find returns the tenant's state, or nil. Unlike get, it does not count as a write.
func (t *tenants) find(name string) *tenantState {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return t.byName[name]
}

// get returns the state for a write of the tenant at now, creating it if necessary.
func (t *tenants) get(name string, now time.Time) *tenantState {
	s := t.find(name)
	if !t.isCurrent(s) {
		s = t.add(name, now)
	}
	if ms := now.UnixMilli(); s.lastWrite.Load() < ms {
		s.lastWrite.Store(ms)
	}
	return s
}

// isCurrent reports whether s exists and has the tenant's current relabeling rules.
func (t *tenants) isCurrent(s *tenantState) bool {
	return s != nil && s.relabeling.Key == t.d.cfg.Limits.For(s.name).Relabeling.Key
}

// add creates the tenant's state, or replaces one that is not current. In-flight requests finish with the old one.
func (t *tenants) add(name string, now time.Time) *tenantState {
	t.mu.Lock()
	defer t.mu.Unlock()
	old := t.byName[name]
	if t.isCurrent(old) {
		return old
	}
	s := t.d.newTenantState(name)
	if old != nil {
		// The relabeling rules have changed. Replace only the label and metadata caches.
		t.drop(old)
		s.limiter = old.limiter
		s.usage = old.usage
		s.tombstones = old.tombstones
		s.recent = old.recent
		s.otlpRejections = old.otlpRejections
	} else if len(t.byName) >= t.d.cfg.MaxTenants {
		byLastWrite := func(a, b *tenantState) int { return cmp.Compare(a.lastWrite.Load(), b.lastWrite.Load()) }
		leastRecent := slices.MinFunc(slices.Collect(maps.Values(t.byName)), byLastWrite)
		t.drop(leastRecent)
	}
	s.lastWrite.Store(now.UnixMilli())
	t.byName[name] = s
	return s
}

// drop removes s, and releases its caches and series references. The caller must hold t.mu.
func (t *tenants) drop(s *tenantState) {
	delete(t.byName, s.name)
	s.cache.close()
	s.metadata.close()
	// With the cache closed, forget releases all of the tenant's references, and needs no list.
	t.d.forget(s, nil)
}

// dropIdle drops the state of idle tenants and returns their number.
func (t *tenants) dropIdle(now time.Time) int {
	t.mu.Lock()
	defer t.mu.Unlock()
	dropped := 0
	for _, s := range t.byName {
		if now.UnixMilli()-s.lastWrite.Load() > tenantIdleTimeout.Milliseconds() {
			t.drop(s)
			dropped++
		}
	}
	return dropped
}

func (t *tenants) all() []*tenantState {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return slices.Collect(maps.Values(t.byName))
}

// cachedSeries returns the number of entries in all label caches.
func (t *tenants) cachedSeries() (total int64) {
	for _, s := range t.all() {
		entries, _ := s.cache.size()
		total += int64(entries)
	}
	return total
}
