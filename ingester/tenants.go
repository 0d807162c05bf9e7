package ingester

import (
	"context"
	"maps"
	"slices"
	"strings"

	"github.com/varvedb/varve/ingester/datadir"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

// acquire returns the tenant's head, with a reference that keeps it open until the caller calls release. Unless write
// is set, it returns nil for a tenant without local samples.
func (i *Ingester) acquire(name string, write bool) (*tenantHead, error) {
	t, err := i.tenant(name, write)
	if t == nil || err != nil {
		return nil, err
	}
	return t.retain(write)
}

// tenant returns the tenant in whatever state it is, unless Start has yet to serve it. If the tenant is unknown, it is
// added if create is set, and otherwise the result is nil.
func (i *Ingester) tenant(name string, create bool) (*tenantDB, error) {
	i.mu.RLock()
	t := i.tenants[name]
	i.mu.RUnlock()
	if t != nil && !t.served.Load() {
		return nil, i.errStarting()
	}
	if t != nil || !create {
		return t, nil
	}

	if err := tenant.Validate(name); err != nil {
		return nil, err
	}
	// Recheck fails if it cannot confirm a deletion. That makes no difference, because the sender retries either way.
	if v, _ := i.catalog.Recheck(i.ctx, name); v.Erasing() {
		return nil, datadir.ErasedError(name)
	}

	i.mu.Lock()
	defer i.mu.Unlock()
	if t := i.tenants[name]; t != nil {
		return t, nil
	}
	if len(i.tenants) >= i.cfg.MaxTenants {
		return nil, series.Errorf(series.Invalid, "create tenant %s: limit of %d tenants reached", name, len(i.tenants))
	}
	t = newTenant(i.ctx, i.tenantEnv, name)
	if err := t.loadFiles(); err != nil {
		t.cancel()
		return nil, series.Errorf(series.Unavailable, "open tenant %s: %w", name, err)
	}
	i.tenants[name] = t
	i.serve(t)
	return t, nil
}

// serve admits a tenant's requests, and starts its loops. The loops are separate, because each loop can be held up for
// long: by the bucket, by a cut, or by a request. The caller must hold mu.
func (i *Ingester) serve(t *tenantDB) {
	t.served.Store(true)
	if i.stopping.Load() {
		return
	}
	t.requestDeletionCheck() // The check also records the tenant generation of a new directory.
	i.repeat(t.ctx, i.cfg.MaintenanceInterval, t.deletionCh, func(ctx context.Context) { i.checkDeletion(ctx, t) })
	i.repeat(t.ctx, i.cfg.MaintenanceInterval, t.evictCh, t.evictIfNeeded)
	i.repeat(t.ctx, i.cfg.MaintenanceInterval, nil, t.runMaintenance)
}

func (i *Ingester) sortedTenants() []*tenantDB {
	i.mu.RLock()
	defer i.mu.RUnlock()
	byName := func(a, b *tenantDB) int { return strings.Compare(a.name, b.name) }
	return slices.SortedFunc(maps.Values(i.tenants), byName)
}

// Tenants returns the names of the tenants that have a directory on this ingester, including closed ones.
func (i *Ingester) Tenants() (names []string) {
	for _, t := range i.sortedTenants() {
		names = append(names, t.name)
	}
	return names
}

// forEachOpen calls f for each open tenant, holding a reference during the call.
func (i *Ingester) forEachOpen(f func(*tenantHead)) {
	for _, t := range i.sortedTenants() {
		if h, _ := t.retainIfOpen(); h != nil {
			f(h)
			h.release()
		}
	}
}

// tenantSizes returns the approximate memory of each open tenant, in bytes.
func (i *Ingester) tenantSizes() (sizes []int64) {
	i.forEachOpen(func(h *tenantHead) { sizes = append(sizes, h.limiter.tenantBytes()) })
	return sizes
}

// requestEvictions calls requestEviction for all tenants.
func (i *Ingester) requestEvictions() {
	for _, t := range i.sortedTenants() {
		t.requestEviction()
	}
}
