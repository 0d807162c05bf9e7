package distributor

import (
	"context"
	"log/slog"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/sync/semaphore"

	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/fair"
	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/series"
)

// Appender stores validated batches. It is a local ingester or, in a cluster, a replicate.Replicator.
type Appender interface {
	// Append stores b for the tenant. Entries are in request order, and a series may appear in several of them. Append
	// counts every sample in res, which is initially empty, as stored, rejected or shed.
	// It sets each Entry.Ref to the series reference that the caller should pass for that series next time.
	//
	// An error means that none of b is acknowledged. Its series.Kind determines the HTTP status: Unavailable and
	// Limited make the sender retry the whole request.
	//
	// Append must not retain b or its slices. It may retain the histograms and strings that they refer to.
	Append(ctx context.Context, tenant string, b *series.Batch, res *series.AppendResult) error
	// Admit returns an error if any append would currently fail, which rejects a request before its body is read. It
	// must not block.
	Admit() error
}

// Forgetter is optionally implemented by an Appender that holds state for each series reference it returns.
type Forgetter interface {
	// Forget releases references that are no longer in use. It must tolerate zero, unknown and repeated references.
	Forget(tenant string, refs []series.Ref)
	// ForgetTenant releases all references of a tenant.
	ForgetTenant(tenant string)
}

// Distributor serves write requests. It is safe for concurrent use. Each request goes through these stages:
//
//	admit -> read and decompress -> parse -> look up labels, or relabel and validate them -> Appender
type Distributor struct {
	cfg        Config
	appender   Appender
	forgetter  Forgetter // Nil unless appender implements it.
	now        func() time.Time
	instances  func() int       // See SetInstanceCount.
	catalog    *catalog.Catalog // See SetCatalog. May be nil.
	logger     *slog.Logger
	metrics    *metrics
	tenants    tenants
	inflight   fair.Quota // Bytes of all in-flight requests.
	cacheBytes fair.Quota // Bytes of all label caches.
	metadata   fair.Quota // Bytes of all metadata caches.
	requests   sync.Pool  // Of *request.
	otlp       otlpDecoder
	late       lateSamples
	started    int64 // When SetCatalog was called, in Unix milliseconds. See errTombstonesPending.

	loadAwaited atomic.Bool // Ready no longer waits for LoadTombstones.
	loadedAll   atomic.Bool // LoadTombstones has succeeded.
}

// New returns a Distributor that passes valid data to app. The clock now is used to validate timestamps and to enforce
// rate limits.
func New(
	cfg Config, app Appender, reg prometheus.Registerer, logger *slog.Logger, now func() time.Time,
) (*Distributor, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	d := &Distributor{
		cfg:       cfg,
		appender:  app,
		now:       now,
		instances: func() int { return 1 },
		logger:    logger,
	}
	d.forgetter, _ = app.(Forgetter)
	d.tenants = tenants{d: d, byName: map[string]*tenantState{}}
	d.metrics = newMetrics(reg, d)
	return d, nil
}

func (d *Distributor) newTenantState(name string) *tenantState {
	account := d.cacheBytes.Open(fair.Client{Tenant: name})
	cache := newLabelCache(cacheBudget{Account: account, max: d.cfg.CacheBytes}, d.cfg.ClusterLabels)
	metadata := &metadataCache{
		max:           d.cfg.maxMetadataFamilies,
		maxNameLength: d.cfg.MaxLabelValueLength,
		budget: cacheBudget{
			Account: d.metadata.Open(fair.Client{Tenant: name}),
			max:     max(d.cfg.CacheBytes/2, series.MaxMetadataBytes),
		},
	}
	return &tenantState{
		name:       name,
		relabeling: d.cfg.Limits.For(name).Relabeling,
		limiter:    &rateLimiter{tenant: name, limits: d.cfg.Limits, instances: d.instances},
		usage:      &usage{},
		cache:      cache,
		tombstones: &tombstoneCache{loading: semaphore.NewWeighted(1)},
		metadata:   metadata,

		recent:         newRecentWrites(),
		otlpRejections: &otlpRejections{byKey: map[string]otlpRejection{}},
	}
}

// Tenants returns the names of the tenants with recent writes.
func (d *Distributor) Tenants() (names []string) {
	for _, t := range d.tenants.all() {
		names = append(names, t.name)
	}
	return names
}

// SetInstanceCount sets the function that returns the number of distributors in the cluster, including d. The ingestion
// rate and burst size are divided evenly between them. It must be called before the first write. count is called on
// every write and must not block.
func (d *Distributor) SetInstanceCount(count func() int) { d.instances = count }

// Register adds the remote write and OTLP endpoints to mux. The context of a request must carry its tenant.
func (d *Distributor) Register(mux *http.ServeMux) {
	mux.HandleFunc("POST /api/v1/write", d.serveRemoteWrite)
	mux.HandleFunc("POST /api/v1/push", d.serveRemoteWrite)
	mux.HandleFunc("/otlp/v1/metrics", d.serveOTLP)
	mux.HandleFunc("/api/v1/otlp/v1/metrics", d.serveOTLP)
}

// sweepInterval is how often unused entries leave the label caches. It is long because, behind a load balancer, a
// distributor sees a series only once in many scrapes.
const sweepInterval = 15 * time.Minute

// Run periodically drops unused state until ctx is canceled.
func (d *Distributor) Run(ctx context.Context) {
	for loop.Sleep(ctx, sweepInterval) == nil {
		d.sweep()
	}
}

// sweep drops the state of idle tenants, and the cached series that have ended.
func (d *Distributor) sweep() {
	if n := d.tenants.dropIdle(d.now()); n > 0 {
		d.logger.Info("dropped state of idle tenants", "tenants", n)
	}
	for _, t := range d.tenants.all() {
		d.forget(t, t.cache.sweep())
	}
}
