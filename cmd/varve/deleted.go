package main

import (
	"context"
	"net/http"
	"path"
	"time"

	"github.com/varvedb/varve/pkg/auth"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/httpapi"
	"github.com/varvedb/varve/pkg/tenant"
)

// refreshTimeout is short, because many requests must succeed while the bucket hangs. The sync goes on afterward.
const refreshTimeout = 250 * time.Millisecond

// rejectDeleted makes a route reject deleted tenants. The routes that manage a deletion stay open to a credential for
// all tenants only, so that a tenant cannot reverse its own offboarding. The distributor checks writes itself.
func (s *server) rejectDeleted(route route) http.Handler {
	// Only queriers and rulers have a bucket store. The other roles serve nothing of a tenant but writes.
	if s.bucketStore == nil {
		return route.handler
	}
	// server.routes mounts most endpoints under /prometheus too. The last element of the path matches both.
	endpoint := path.Base(route.pattern)
	showsDeletion := endpoint == "log" || endpoint == "tenant" // admin/log and status/tenant.
	if route.policy.Scope == auth.Write || showsDeletion {
		return route.handler
	}
	managesDeletion := endpoint == "undo" || endpoint == "erase" || endpoint == "delete_tenant"
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		exempt := managesDeletion && auth.FromContext(r.Context()).HasTenant(auth.AnyTenant)
		if route.policy.IsAdministrative(r) {
			s.readCatalogs(r.Context())
		}
		if err := s.checkNotDeleted(r.Context()); err != nil && !exempt {
			httpapi.WriteFailure(w, httpapi.Gone, err.Error())
			return
		}
		route.handler.ServeHTTP(w, r)
	})
}

// readCatalogs brings the catalogs of a request's tenants up to date. A commit checks for a deletion itself (see
// catalog.AsTenant), but rule groups and billing statements are stored without a commit.
func (s *server) readCatalogs(ctx context.Context) {
	ctx, cancel := context.WithTimeout(bucket.FailFast(bucket.WithoutCache(ctx)), 5*time.Second)
	defer cancel()
	for _, name := range tenant.AllFromContext(ctx) {
		_, _ = s.catalog.Read(ctx, name) // The handler reports an outage of the bucket.
	}
}

func (s *server) checkNotDeleted(ctx context.Context) error {
	refreshCtx, cancel := context.WithTimeout(ctx, refreshTimeout)
	defer cancel()
	for _, name := range tenant.AllFromContext(ctx) {
		// Snapshot is called only because it reads the catalog if that is due.
		_, _ = s.bucketStore.Snapshot(refreshCtx, name)
		// A deletion counts even if it cannot be confirmed: unlike a write, a wrongly rejected request loses nothing.
		// Recheck returns the last version seen even with an error.
		v, _ := s.catalog.Recheck(ctx, name)
		if err := v.CheckOpen(name); err != nil {
			return err
		}
	}
	return nil
}
