// Package cache keeps the results of range queries, so that a repeated query evaluates only the steps that are new or
// whose samples have changed. An entry records the versions of the hours that it was computed from, and every query
// compares them with the current ones, so a result is never stale. See docs/design/queries.md.
package cache

import (
	"context"
	"strconv"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/storage"

	"github.com/varvedb/varve/blocks/versions"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/lru"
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

// Options configures an Engine.
type Options struct {
	// MaxBytes limits the memory of all entries.
	MaxBytes int64
	Source   Source
	// Parser and LookbackDelta must match those of the wrapped engine.
	Parser        parser.Parser
	LookbackDelta time.Duration
	// Now is the clock that HA deduplication uses.
	Now func() time.Time
	// Registerer may be nil.
	Registerer prometheus.Registerer
}

// maxEntryDivisor limits an entry to a fraction of the cache, so that one large result does not evict all others.
const maxEntryDivisor = 4

// Engine is a promql.QueryEngine that caches the range queries of another one. It is safe for concurrent use.
type Engine struct {
	promql.QueryEngine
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

// Wrap returns a caching engine. All queries must use the storage.Queryable that opts.Source describes.
func Wrap(engine promql.QueryEngine, opts Options) *Engine {
	factory := promauto.With(opts.Registerer)
	e := &Engine{
		QueryEngine: engine, opts: opts, entries: lru.New[key, []*entry](opts.MaxBytes),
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
	budget.ExportCache(opts.Registerer, "results", e.Size, opts.MaxBytes)
	for _, result := range []string{resultHit, resultMiss, resultUncacheable, resultUnverified} {
		e.requests.WithLabelValues(result)
	}
	e.steps.WithLabelValues(resultHit)
	e.steps.WithLabelValues(resultMiss)
	return e
}

// Size returns the approximate memory of all entries in bytes.
func (e *Engine) Size() int64 { return e.entries.Bytes() }

// NewRangeQuery implements promql.QueryEngine. The query's statistics cover only an evaluation without cached steps.
func (e *Engine) NewRangeQuery(
	ctx context.Context, data storage.Queryable, opts promql.QueryOpts, text string,
	start, end time.Time, step time.Duration,
) (promql.Query, error) {
	whole, err := e.QueryEngine.NewRangeQuery(ctx, data, opts, text, start, end, step)
	if err != nil {
		return nil, err
	}

	k := key{query: strings.Clone(text), step: step, lookback: e.opts.LookbackDelta} // text may be part of a large form
	if opts != nil && opts.LookbackDelta() > 0 {
		k.lookback = opts.LookbackDelta()
	}
	if opts != nil && opts.UseStartTimestamps() != nil {
		k.startTimestamps = strconv.FormatBool(*opts.UseStartTimestamps())
	}

	var reach steps.Reach
	scope, ok := e.opts.Source.Scope(ctx)
	if ok {
		reach, ok = e.analyze(text, parser.EvalStmt{Start: start, End: end, Interval: step, LookbackDelta: k.lookback})
	}
	if !ok {
		e.requests.WithLabelValues(resultUncacheable).Inc()
		return whole, nil
	}

	r := steps.NewRange(start, end, step)
	k.scope = scope
	// Queries share steps only if their starts are equal modulo the step.
	k.phase = (r.Start%r.Step + r.Step) % r.Step // Not negative, even if Start is.
	q := &query{Query: whole, engine: e, data: data, opts: opts, key: k, steps: r, reach: reach, end: end}
	// This context only carries Cancel to Exec, which gets its own context later.
	q.canceled, q.cancel = context.WithCancel(context.Background())
	return q, nil
}

// analyze reports whether the steps of a query can be cached separately, and which time range each one reads. It parses
// the query again, because the engine has already replaced functions such as start() in its copy.
func (e *Engine) analyze(text string, s parser.EvalStmt) (_ steps.Reach, ok bool) {
	var err error
	if s.Expr, err = e.opts.Parser.ParseExpr(text); err != nil {
		return steps.Reach{}, false
	}
	return steps.Analyze(s)
}
