package store

// SyncAll runs one iteration of the background sync.
func SyncAll(s *Store) { s.syncer.syncAll() }

// NumTenants returns the number of cached tenants.
func NumTenants(s *Store) int {
	s.syncer.mu.Lock()
	defer s.syncer.mu.Unlock()
	return len(s.syncer.tenants)
}
