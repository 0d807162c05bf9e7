package main

import (
	"context"
	"net/http"
	"slices"

	"github.com/varvedb/varve/pkg/usage"
	"github.com/varvedb/varve/querier"
)

func (s *server) initReads() error {
	s.reads = usage.NewRecorder(usage.Options{
		Bucket:   s.bucket,
		MayExist: s.tenantMayExist,
		Logger:   s.log.With("component", "reads"),
		Now:      s.flags.now,
	})
	return nil
}

// tenantMayExist is false if neither the bucket nor an ingester has the tenant's data, or if that is being erased.
func (s *server) tenantMayExist(ctx context.Context, tenant string) bool {
	v := s.catalog.LastSeen(tenant) // Queries keep it current.
	if v.Erasing() {
		return false
	}
	if len(v.Blocks) > 0 {
		return true
	}
	active, err := s.activeTenants(ctx)
	return err != nil || slices.Contains(active, tenant)
}

// metricNeeds is ruler.Ruler.Needs for the querier, which is created before the ruler.
func (s *server) metricNeeds(ctx context.Context, tenant string) ([]usage.Need, error) {
	return s.ruler.Needs(ctx, tenant)
}

// unrecorded keeps the queries of a handler out of the record of reads.
func unrecorded(h http.HandlerFunc) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		ctx := querier.WithRequestOptions(r.Context(), querier.RequestOptions{Unrecorded: true})
		h(w, r.WithContext(ctx))
	}
}
