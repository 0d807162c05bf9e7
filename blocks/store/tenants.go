package store

import "time"

// tenant returns the tenant's state, creating it if necessary, and marks it as used.
func (s *Store) tenant(name string) *tenantState {
	s.mu.Lock()
	defer s.mu.Unlock()
	t := s.tenants[name]
	if t == nil {
		if len(s.tenants) >= s.cfg.maxTenants {
			s.evictLocked()
		}
		t = &tenantState{name: name, syncLock: make(chan struct{}, 1), corruptSince: map[string]time.Time{}}
		s.tenants[name] = t
	}
	t.lastUse.Store(s.opts.Now().UnixMilli())
	return t
}

// evictLocked drops all tenants without data or, if there are none, the least recently used one. Running queries are
// unaffected. The caller must hold s.mu.
func (s *Store) evictLocked() {
	var oldest *tenantState
	before := len(s.tenants)
	for name, t := range s.tenants {
		switch {
		case t.empty():
			delete(s.tenants, name)
		case oldest == nil || t.lastUse.Load() < oldest.lastUse.Load():
			oldest = t
		}
	}
	if len(s.tenants) == before && oldest != nil {
		delete(s.tenants, oldest.name)
	}
}

// idleTimeout is how long a tenant keeps being synced after its last query.
const idleTimeout = time.Hour

// tenantsToSync evicts idle tenants and returns the remaining non-empty ones. Empty tenants are only synced on demand,
// so queries for nonexistent tenants cause no ongoing bucket traffic.
func (s *Store) tenantsToSync() []*tenantState {
	s.mu.Lock()
	defer s.mu.Unlock()
	var due []*tenantState
	for name, t := range s.tenants {
		empty := t.empty()
		timeout := idleTimeout
		if empty {
			// Nothing refreshes an empty tenant's snapshot in the background, and an older one is unusable.
			timeout = min(timeout, s.cfg.MaxBlockListAge)
		}
		idle := s.opts.Now().Sub(time.UnixMilli(t.lastUse.Load()))
		switch {
		case idle > timeout:
			delete(s.tenants, name)
		case !empty:
			due = append(due, t)
		}
	}
	return due
}

func (s *Store) syncAll() {
	for _, t := range s.tenantsToSync() {
		if s.ctx.Err() != nil {
			return
		}
		if err := s.sync(s.ctx, t, true); err != nil && s.ctx.Err() == nil {
			s.opts.Logger.Warn("failed to sync block list", "tenant", t.name, "err", err)
		}
	}
}
