package querier

import (
	"context"
	"log/slog"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/prometheus/model/metadata"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/util/features"

	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/promparser"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/usage"
	"github.com/varvedb/varve/querier/split"
)

// Options holds the dependencies of a Querier.
type Options struct {
	// Ingesters is an ingester.Ingester, or in a cluster a quorum.Store, which reads remote ingesters.
	Ingesters source.Recent
	Bucket    Bucket
	// BucketHangs reports whether the bucket is known to have stopped answering. It may be nil.
	BucketHangs func() bool
	// IngestersCompleteSince returns the time before which samples may exist only in the bucket, for example because
	// the ingester that held them has left. During a bucket outage, a query must start after this time, and within
	// Config.IngesterRetention, to be served from the ingesters alone. It is nil outside a cluster.
	IngestersCompleteSince func() time.Time
	// LostRanges returns the time ranges over which queries get a warning about lost samples. It may be nil.
	LostRanges func() []series.LostRange
	// Queriers returns the queriers that share large queries, including this one, sorted by name. It is nil outside a
	// cluster.
	Queriers func() []split.Querier
	// Metadata describes the series that Varve records itself, by name.
	Metadata map[string]metadata.Metadata
	// Reads records which metrics are read. It is nil on a read-only server.
	Reads *usage.Recorder
	// Needs returns the metrics that a tenant must keep, or some of them and an error. It is required with Reads.
	Needs func(ctx context.Context, tenant string) ([]usage.Need, error)
	// Memory is shared by the budgets of all requests, and provides the tenants' limits. It defaults to twice
	// Config.MaxMemory, without such limits.
	Memory *budget.Pool
	Logger *slog.Logger
	// Registerer registers the querier and engine metrics. It may be nil.
	Registerer prometheus.Registerer
	// Now defaults to time.Now.
	Now func() time.Time
	// Parser parses the PromQL of requests. It defaults to a promparser.Parser, whose limits it must apply.
	Parser parser.Parser
}

// Querier evaluates PromQL over the ingesters and the bucket. It is safe for concurrent use.
type Querier struct {
	cfg  Config
	opts Options

	stores   *stores
	engine   engine
	features features.Collector
}

// New returns a Querier. It starts no goroutines and does not need to be closed.
func New(cfg Config, opts Options) (*Querier, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	if opts.Now == nil {
		opts.Now = time.Now
	}
	if opts.Memory == nil {
		opts.Memory = budget.NewPool(2 * cfg.MaxMemory)
	}
	if opts.Logger == nil {
		opts.Logger = slog.New(slog.DiscardHandler)
	}
	if opts.Parser == nil {
		opts.Parser = promparser.Parser{}
	}

	q := &Querier{cfg: cfg, opts: opts, features: features.NewRegistry()}
	q.stores = &stores{
		ingesters: opts.Ingesters, bucket: opts.Bucket, cfg: cfg, now: opts.Now, metrics: newMetrics(opts.Registerer),
		completeSince: opts.IngestersCompleteSince, lostRanges: opts.LostRanges, bucketHangs: opts.BucketHangs,
		aliases: alias.NewTable(cfg.MetricAliases), logger: opts.Logger, reads: opts.Reads,
	}
	// Callers of Options must not bypass q.stores, which limits a request to the series that its credential may read.
	q.opts.Ingesters = nil
	q.opts.Bucket = nil

	q.engine = engine{
		prometheus: promql.NewEngine(q.engineOptions()), parser: opts.Parser, stores: q.stores,
		splitter: newSplitter(q), cache: newCache(q), checkLength: q.CheckLength,
	}
	return q, nil
}

// Engine returns the PromQL engine. It enforces the timeout, and the memory budget in a query's context. The caller
// must limit concurrency.
func (q *Querier) Engine() promql.QueryEngine { return q.engine }

// Queryable returns a merged view of the ingesters and the bucket. Query contexts must carry the tenants.
func (q *Querier) Queryable() Queryable { return queryable{stores: q.stores} }

// Queryable provides samples, chunks and exemplars.
type Queryable interface {
	storage.SampleAndChunkQueryable
	storage.ExemplarQueryable
}

// Config returns the querier's configuration.
func (q *Querier) Config() Config { return q.cfg }

// Options returns the querier's dependencies, with defaults applied, except Ingesters and Bucket.
func (q *Querier) Options() Options { return q.opts }

// Features returns the registry in which the engine has recorded its features.
func (q *Querier) Features() features.Collector { return q.features }

// subqueryStep is the default subquery step in milliseconds. It matches Prometheus' default evaluation interval.
const subqueryStep = 60_000

func (q *Querier) engineOptions() promql.EngineOpts {
	return promql.EngineOpts{
		Logger:                   q.opts.Logger,
		MaxSamples:               q.cfg.maxSamples(),
		Timeout:                  q.cfg.Timeout,
		LookbackDelta:            q.cfg.LookbackDelta,
		NoStepSubqueryIntervalFn: func(int64) int64 { return subqueryStep },
		EnableAtModifier:         true,
		EnableNegativeOffset:     true,
		EnableQueryCost:          true,  // makes the engine check for cancellation at every step, not once per series
		EnableDelayedNameRemoval: false, // Prometheus' default
		UseStartTimestamps:       q.cfg.StartTimestamps,
		FeatureRegistry:          q.features,
		Parser:                   placeholderParser{},
	}
}
