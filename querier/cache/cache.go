// Package cache keeps the results of range queries, so that a repeated query evaluates only the steps that are new or
// whose samples have changed. An entry records the versions of the hours that it was computed from, and every query
// compares them with the current ones, so a result is never stale. See docs/design/queries.md.
package cache

import (
	"context"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
	"github.com/prometheus/prometheus/promql"

	"github.com/varvedb/varve/blocks/versions"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/lru"
	"github.com/varvedb/varve/querier/plan"
	"github.com/varvedb/varve/querier/steps"
)

// Source describes the data that queries read.
type Source interface {
	// Scope identifies everything in ctx that affects results, such as the tenant. It returns false to bypass the cache.
	Scope(ctx context.Context) (_ string, ok bool)
	// AddVersions adds the current versions of the samples to dst, which covers whole days.
	AddVersions(ctx context.Context, dst versions.Hours) error
	// ListVersion identifies the current blocks and tombstones of the request's tenants.
	ListVersion(ctx context.Context) (uint64, error)
}

// Options configures a Cache.
type Options struct {
	// MaxBytes limits the memory of all entries.
	MaxBytes int64
	Source   Source
	// Now is the clock that HA deduplication uses.
	Now func() time.Time
	// Registerer may be nil.
	Registerer prometheus.Registerer
}

// maxEntryDivisor limits an entry to a fraction of the cache, so that one large result does not evict all others.
const maxEntryDivisor = 4

// Cache holds the results of range queries. It is safe for concurrent use.
type Cache struct {
	opts Options
	// INVARIANT: The entries of a key have no steps in common. The newest comes first.
	entries *lru.Cache[key, []*entry]

	requests  *prometheus.CounterVec
	steps     *prometheus.CounterVec
	evictions prometheus.Counter
}

// Values of the result label of varve_query_cache_requests_total.
const (
	resultHit         = "hit"
	resultMiss        = "miss"
	resultUncacheable = "uncacheable"
	resultUnverified  = "unverified"
)

// New returns an empty cache. All queries must read the data that opts.Source describes.
func New(opts Options) *Cache {
	factory := promauto.With(opts.Registerer)
	c := &Cache{
		opts: opts, entries: lru.New[key, []*entry](opts.MaxBytes),
		requests: factory.NewCounterVec(prometheus.CounterOpts{
			Name: "varve_query_cache_requests_total",
			Help: "Total number of range queries by use of the results cache: hit (some steps were cached), miss, " +
				"uncacheable, or unverified (an ingester or the bucket could not report changes).",
		}, []string{"result"}),
		steps: factory.NewCounterVec(prometheus.CounterOpts{
			Name: "varve_query_cache_steps_total",
			Help: "Total number of steps of cacheable range queries, by result: hit or miss.",
		}, []string{"result"}),
		evictions: factory.NewCounter(prometheus.CounterOpts{
			Name: "varve_query_cache_evictions_total",
			Help: "Total number of entries evicted because the results cache was full.",
		}),
	}
	budget.ExportCache(opts.Registerer, "results", c.Size, opts.MaxBytes)
	for _, result := range []string{resultHit, resultMiss, resultUncacheable, resultUnverified} {
		c.requests.WithLabelValues(result)
	}
	c.steps.WithLabelValues(resultHit)
	c.steps.WithLabelValues(resultMiss)
	return c
}

// Size returns the approximate memory of all entries in bytes.
func (c *Cache) Size() int64 { return c.entries.Bytes() }

// Query is a range query, as it was parsed, and the functions that evaluate it without the cache.
type Query struct {
	plan.Query
	// Whole evaluates all steps. It is called at most once.
	Whole func(ctx context.Context) *promql.Result
	// Piece evaluates the steps from start to end, as a query of their own.
	Piece func(ctx context.Context, start, end time.Time) *promql.Result
}

// Evaluate returns the result of a query. It evaluates only the steps that are not cached, if that is faster.
func (c *Cache) Evaluate(ctx context.Context, in Query) *promql.Result {
	var reach steps.Reach
	scope, ok := c.opts.Source.Scope(ctx)
	if ok {
		reach, ok = steps.Analyze(in.EvalStmt)
	}
	if !ok {
		c.requests.WithLabelValues(resultUncacheable).Inc()
		return in.Whole(ctx)
	}

	r := steps.NewRange(in.Start, in.End, in.Interval)
	k := key{scope: scope, step: in.Interval, lookback: in.LookbackDelta, startTimestamps: in.StartTimestamps}
	k.query = strings.Clone(in.Text) // The text may be part of a large form.
	// Queries share steps only if their starts are equal modulo the step.
	k.phase = (r.Start%r.Step + r.Step) % r.Step // Not negative, even if Start is.
	q := &query{Query: in, cache: c, key: k, steps: r, reach: reach, now: c.opts.Now().UnixMilli()}
	return q.exec(ctx)
}
