package querier

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"

	"github.com/varvedb/varve/blocks/versions"
	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/querier/cache"
	"github.com/varvedb/varve/querier/plan"
)

// withCache puts the results cache in front of engine, unless it is disabled.
func (q *Querier) withCache(engine promql.QueryEngine) promql.QueryEngine {
	if q.cfg.CacheBytes == 0 {
		return engine
	}
	cached := cache.Wrap(engine, cache.Options{
		MaxBytes: q.cfg.CacheBytes, Source: cacheSource{q}, Parser: q.parser, LookbackDelta: q.cfg.LookbackDelta,
		Now: q.opts.Now, Registerer: q.opts.Registerer,
	})
	q.opts.Memory.AddCache(cached.Size)
	return cached
}

// cacheSource implements cache.Source.
type cacheSource struct{ q *Querier }

// Scope omits the configuration, which is fixed for the life of the cache, and partial_response, because only complete
// results are cached.
func (cacheSource) Scope(ctx context.Context) (string, bool) {
	tenants, opts := tenant.AllFromContext(ctx), requestOptions(ctx)
	restriction := tenant.RestrictionFromContext(ctx).Selector
	scope := fmt.Sprintln(tenants, opts.NoDedup, opts.NoAliases, opts.MaxResolution, restriction)
	return scope, len(tenants) > 0 && !opts.NoCache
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

func (s cacheSource) AddVersions(ctx context.Context, dst versions.Hours) error {
	ctx, cancel := withCheckTimeout(ctx)
	defer cancel()
	for _, tenantID := range tenant.AllFromContext(ctx) {
		if mint, maxt := dst.Bounds(); len(s.q.stores.dataLossWarnings(mint, maxt)) > 0 {
			return errors.New("samples were lost")
		}
		own := versions.Hours{First: dst.First, Values: make([]uint64, len(dst.Values))}
		if err := s.q.stores.ingesters.AddVersions(ctx, tenantID, own); err != nil {
			return err
		}
		if err := s.q.stores.bucket.AddVersions(ctx, tenantID, own); err != nil { // It links hours, so it comes last.
			return err
		}
		for i, v := range own.Values {
			dst.Values[i] += v
		}
	}
	return nil
}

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

func (s cacheSource) Independent(ctx context.Context, query string, mint, maxt int64) bool {
	return !s.q.mixesSpellings(ctx, query, mint, maxt)
}

// mixesSpellings reports whether a query that returns a renamed label as it is stored may find both of its names in
// [mint, maxt] (Unix ms). Its labels or annotations then depend on its range, so it cannot be evaluated in pieces.
func (q *Querier) mixesSpellings(ctx context.Context, query string, mint, maxt int64) bool {
	if !q.stores.renamesLabels(ctx) {
		return false
	}
	expr, err := q.parser.ParseExpr(query)
	if err != nil {
		return true
	}
	selectors := plan.StoredSpellings(expr)
	if len(selectors) == 0 {
		return false
	}
	ctx, cancel := withCheckTimeout(ctx)
	defer cancel()
	stored, err := q.Queryable().Querier(mint, maxt)
	if err != nil {
		return true
	}
	defer stored.Close()
	mixes := func(pairs [][2]string, matchers ...*labels.Matcher) bool {
		names, warnings, err := stored.LabelNames(ctx, nil, matchers...)
		return err != nil || len(warnings) > 0 || slices.ContainsFunc(pairs, func(pair [2]string) bool {
			return slices.Contains(names, pair[0]) && slices.Contains(names, pair[1])
		})
	}
	if !mixes(alias.RenamedLabels[:]) { // Without matchers, no series are read.
		return false
	}
	for selector, pairs := range selectors {
		matchers := slices.DeleteFunc(selector.LabelMatchers, func(m *labels.Matcher) bool {
			return m.Name != model.MetricNameLabel
		})
		if aliases := q.stores.metricAliases(ctx, matchers); len(aliases) > 0 {
			matchers = alias.Matchers(nil, append(alias.Names(aliases), matchers[0].Value))
		}
		if mixes(pairs, matchers...) {
			return true
		}
	}
	return false
}
