package ruler

import (
	"context"

	"github.com/varvedb/varve/pkg/bucket"
)

// suspended reports whether nothing may run for a tenant because it has been deleted. Only resume ends that.
func (r *Ruler) suspended(tenant string) bool {
	if r.Host.Catalog.LastSeen(tenant).Deleted() { // Queries and writes keep it current.
		r.deleted.Store(tenant, nil)
	}
	_, ok := r.deleted.Load(tenant)
	return ok
}

// resume ends the suspension of the tenants whose deletion has been undone or completed. It first reloads their rule
// groups from the bucket. Otherwise, cached groups that the deletion has erased would run, and write to the tenant
// again.
func (r *Ruler) resume(ctx context.Context) {
	for key := range r.deleted.Range {
		tenant := key.(string)
		v, _ := r.Host.Catalog.Recheck(ctx, tenant) // After an error, the tenant stays suspended.
		if v.Deleted() {
			continue
		}
		if err := r.Groups.Sync(bucket.WithoutCache(ctx), tenant); err == nil {
			r.deleted.Delete(tenant)
		}
	}
}

func (r *Ruler) suspendedTenants() map[string]bool {
	names, _ := r.Groups.Tenants()
	suspended := map[string]bool{}
	for _, name := range append(names, r.knownTenants()...) {
		if _, seen := suspended[name]; !seen {
			suspended[name] = r.suspended(name)
		}
	}
	return suspended
}
