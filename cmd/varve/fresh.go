package main

import (
	"context"
	"errors"
	"net/http"

	"github.com/prometheus/prometheus/promql"

	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/httpapi"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

// A member that has been paused or cut off may have missed a deletion or a replacement. Writes and queries therefore
// pass cluster.Cluster.AwaitFresh where they enter the process: over HTTP, or from its ruler. The pieces of a split
// query need not, because they catch up with the querier that sends them.

// awaitFresh returns nil once the process may serve the tenants.
func (s *server) awaitFresh(ctx context.Context, tenants ...string) error {
	if s.cluster == nil || !s.flags.roles.Serves() {
		return nil
	}
	for _, name := range tenants {
		if err := s.cluster.AwaitFresh(ctx, name); err != nil {
			return err
		}
	}
	return nil
}

// requireFresh applies awaitFresh to the tenants of each request. Those for the whole server have none.
func (s *server) requireFresh(h http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if err := s.awaitFresh(r.Context(), tenant.AllFromContext(r.Context())...); err != nil {
			httpapi.WriteFailure(w, httpapi.Unavailable, err.Error())
			return
		}
		h.ServeHTTP(w, r)
	})
}

func (s *server) evaluateRule(ctx context.Context, query rules.Query) (promql.Matrix, error) {
	if err := s.awaitFresh(ctx, tenant.AllFromContext(ctx)...); err != nil {
		return nil, err
	}
	return s.querier.Evaluate(ctx, query)
}

func (s *server) writeRuleResults(ctx context.Context, tenant string, m promql.Matrix) (*series.Rejections, error) {
	if err := s.awaitFresh(ctx, tenant); err != nil {
		return &series.Rejections{}, err
	}
	return s.distributor.WriteResults(ctx, tenant, m)
}

// rereadCatalog is like reloadTombstones, but loads no manifests for a tenant that is not being queried.
func (s *server) rereadCatalog(ctx context.Context, tenant string) (err error) {
	if s.distributor != nil {
		err = s.distributor.ReloadTombstones(ctx, tenant)
	} else {
		_, err = s.catalog.Read(ctx, tenant)
	}
	if err == nil && s.bucketStore != nil { // Replacements are in the manifests.
		err = s.bucketStore.CatchUp(ctx, tenant)
	}
	if errors.Is(err, catalog.ErrDamaged) { // It accepts no commits, and must not stop writes.
		return nil
	}
	return err
}
