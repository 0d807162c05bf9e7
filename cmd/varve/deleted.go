package main

import (
	"context"
	"net/http"
	"path"
	"slices"
	"time"

	"github.com/varvedb/varve/pkg/auth"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/tenant"
)

// refreshTimeout is short, because many requests must succeed while the bucket hangs. The sync goes on afterward.
const refreshTimeout = 250 * time.Millisecond

// closeToDeleted makes the routes reject deleted tenants, unless they manage the deletion. That takes a credential for
// all tenants, so that a tenant cannot reverse its own offboarding. The distributor checks writes itself.
func (s *server) closeToDeleted(routes []route) []route {
	for i, route := range routes {
		name := path.Base(route.pattern)
		if route.policy.Scope == auth.Write || s.bucketStore == nil || name == "log" || name == "tenant" {
			continue
		}
		manages := slices.Contains([]string{"undo", "erase", "delete_tenant"}, name)
		routes[i].handler = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			exempt := manages && auth.FromContext(r.Context()).HasTenant(auth.AnyTenant)
			if route.policy.IsAdministrative(r) {
				s.readCatalogs(r.Context())
			}
			if err := s.checkNotDeleted(r.Context()); err != nil && !exempt {
				auth.WriteError(w, http.StatusGone, "not_found", err.Error())
				return
			}
			route.handler.ServeHTTP(w, r)
		})
	}
	return routes
}

// readCatalogs brings the catalogs of a request's tenants up to date. A commit checks for a deletion itself (see
// catalog.AsTenant), but rule groups and statements are stored without one.
func (s *server) readCatalogs(ctx context.Context) {
	ctx, cancel := context.WithTimeout(bucket.WithoutCache(ctx), 5*time.Second)
	defer cancel()
	for _, name := range tenant.AllFromContext(ctx) {
		_, _ = s.catalog.Read(ctx, name) // The handler reports an outage of the bucket.
	}
}

func (s *server) checkNotDeleted(ctx context.Context) error {
	refreshCtx, cancel := context.WithTimeout(ctx, refreshTimeout)
	defer cancel()
	for _, name := range tenant.AllFromContext(ctx) {
		_, _ = s.bucketStore.View(refreshCtx, name) // It reads the catalog if that is due.
		v, _ := s.catalog.Recheck(ctx, name)        // Unlike a write, a request that is wrongly rejected loses nothing.
		if err := v.CheckOpen(name); err != nil {
			return err
		}
	}
	return nil
}
