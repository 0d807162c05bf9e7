package distributor

import (
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// tenantIdleTimeout is how long a tenant's state is kept after its last write.
const tenantIdleTimeout = time.Hour

// tenants holds the per-tenant state. Dropping a tenant's state is always safe: it only causes cache misses and resets
// the rate limiter.
type tenants struct {
	newState  func(name string) *tenantState
	forgetter Forgetter // Notified of dropped tenants. May be nil.
	max       int

	mu     sync.RWMutex
	byName map[string]*tenantState
}

type tenantState struct {
	name      string
	limiter   *rateLimiter
	cache     *labelCache
	metadata  *metadataCache
	lastWrite atomic.Int64 // Unix milliseconds.
}

func (t *tenants) get(name string, now time.Time) *tenantState {
	t.mu.RLock()
	s := t.byName[name]
	t.mu.RUnlock()
	if s == nil {
		s = t.add(name, now)
	}
	if ms := now.UnixMilli(); s.lastWrite.Load() < ms {
		s.lastWrite.Store(ms)
	}
	return s
}

func (t *tenants) add(name string, now time.Time) *tenantState {
	t.mu.Lock()
	defer t.mu.Unlock()
	if s := t.byName[name]; s != nil {
		return s
	}
	if len(t.byName) >= t.max {
		t.dropOldest()
	}
	s := t.newState(name)
	s.lastWrite.Store(now.UnixMilli())
	t.byName[name] = s
	return s
}

func (t *tenants) dropOldest() {
	var oldest *tenantState
	for _, s := range t.byName {
		if oldest == nil || s.lastWrite.Load() < oldest.lastWrite.Load() {
			oldest = s
		}
	}
	if oldest != nil {
		t.drop(oldest)
	}
}

func (t *tenants) drop(s *tenantState) {
	delete(t.byName, s.name)
	s.cache.close()
	if t.forgetter != nil {
		t.forgetter.ForgetTenant(s.name)
	}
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

// size returns the number of tenants and the total size of their label caches.
func (t *tenants) size() (tenants, entries int, bytes int64) {
	t.mu.RLock()
	states := slices.Collect(maps.Values(t.byName))
	t.mu.RUnlock()
	for _, s := range states {
		n, b := s.cache.size()
		entries += n
		bytes += b
	}
	return len(states), entries, bytes
}
