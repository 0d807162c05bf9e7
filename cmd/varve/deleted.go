package main

import (
	"context"
	"net/http"
	"path"
	"slices"
	"time"

	"github.com/varvedb/varve/pkg/auth"
	"github.com/varvedb/varve/pkg/tenant"
)

// refreshTimeout is short, because many requests must succeed while the bucket hangs. The sync goes on afterward.
const refreshTimeout = 250 * time.Millisecond

// closeToDeleted makes the routes reject deleted tenants, unless they manage the deletion. The distributor checks
// writes itself.
func (s *server) closeToDeleted(routes []route) []route {
	open := []string{"log", "undo", "erase", "delete_tenant", "tenant"}
	for i, route := range routes {
		if route.policy.Scope == auth.Write || s.bucketStore == nil || slices.Contains(open, path.Base(route.pattern)) {
			continue
		}
		routes[i].handler = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if err := s.checkNotDeleted(r.Context()); err != nil {
				auth.WriteError(w, http.StatusGone, "not_found", err.Error())
				return
			}
			route.handler.ServeHTTP(w, r)
		})
	}
	return routes
}

func (s *server) checkNotDeleted(ctx context.Context) error {
	refreshCtx, cancel := context.WithTimeout(ctx, refreshTimeout)
	defer cancel()
	for _, name := range tenant.AllFromContext(ctx) {
		_, _ = s.bucketStore.View(refreshCtx, name) // It reads the catalog if that is due.
		if err := s.catalog.Recheck(ctx, name).CheckOpen(name); err != nil {
			return err
		}
	}
	return nil
}
