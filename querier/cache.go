package querier

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/varvedb/varve/blocks/versions"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/querier/cache"
)

// newCache returns the results cache, or nil if it is disabled.
func newCache(q *Querier) *cache.Cache {
	if q.cfg.CacheBytes == 0 {
		return nil
	}
	c := cache.New(cache.Options{
		MaxBytes: q.cfg.CacheBytes, Source: cacheSource{q}, Now: q.opts.Now, Registerer: q.opts.Registerer,
	})
	q.opts.Memory.AddCache(c.Size)
	return c
}

// cacheSource implements cache.Source.
type cacheSource struct{ q *Querier }

// Scope returns the part of the cache key that comes from the request's context, and whether the request may use the
// cache. It omits the configuration, which is fixed for the life of the cache, and partial_response, because only
// complete results are cached.
func (cacheSource) Scope(ctx context.Context) (string, bool) {
	tenants := tenant.AllFromContext(ctx)
	opts := requestOptions(ctx)
	restriction := tenant.RestrictionFromContext(ctx).Selector
	scope := fmt.Sprintln(tenants, opts.NoDedup, opts.NoAliases, opts.MaxResolution, restriction)
	cacheable := len(tenants) > 0 && !opts.NoCache
	return scope, cacheable
}

// cacheCheckTimeout is how long each of the cache's checks may delay a query if a store hangs.
const cacheCheckTimeout = 2 * time.Second

// withCheckTimeout leaves most of the query's time for evaluating it without the cache.
func withCheckTimeout(ctx context.Context) (context.Context, context.CancelFunc) {
	timeout := cacheCheckTimeout
	if end, ok := ctx.Deadline(); ok {
		timeout = min(timeout, time.Until(end)/20)
	}
	return context.WithTimeout(ctx, timeout)
}

// AddVersions adds up the versions of each hour over the request's tenants, from the ingesters and the bucket. A
// version is a number that changes whenever a query of that hour could give another result. AddVersions fails for hours
// with lost samples: reporting a loss changes no version, so a cached result could lack the warning.
func (s cacheSource) AddVersions(ctx context.Context, dst versions.Hours) error {
	ctx, cancel := withCheckTimeout(ctx)
	defer cancel()
	for _, tenantID := range tenant.AllFromContext(ctx) {
		mint, maxt := dst.Bounds()
		if len(s.q.stores.dataLossWarnings(tenantID, mint, maxt)) > 0 {
			return errors.New("samples were lost")
		}
		own := versions.Hours{First: dst.First, Values: make([]uint64, len(dst.Values))}
		if err := s.q.stores.ingesters.AddVersions(ctx, tenantID, own); err != nil {
			return err
		}
		// The bucket comes last, because it gives all hours of a day without raw samples one version. Otherwise a
		// late sample in an ingester would invalidate only its own hour, although it can change how the day is read.
		if err := s.q.stores.bucket.AddVersions(ctx, tenantID, own); err != nil {
			return err
		}
		for i, v := range own.Values {
			dst.Values[i] += v
		}
	}
	return nil
}

// ListVersion combines the hashes of the tenants' block lists. The cache compares it before and after evaluating a
// query in pieces, to detect that they may have read different versions of the catalog.
func (s cacheSource) ListVersion(ctx context.Context) (sum uint64, err error) {
	ctx, cancel := withCheckTimeout(ctx)
	defer cancel()
	for _, tenantID := range tenant.AllFromContext(ctx) {
		hash, _, err := s.q.stores.bucket.ListVersion(ctx, tenantID)
		if err != nil {
			return 0, err
		}
		sum += hash
	}
	return sum, nil
}
