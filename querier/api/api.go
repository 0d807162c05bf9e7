// Package api serves the Prometheus HTTP API and /federate on top of a querier.
//
// It wraps Prometheus' own handlers with limits on concurrency, size and duration, and replaces those that cannot be
// made tenant-aware. Endpoints that cannot carry warnings never return partial responses.
package api

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"net/http"
	"os"
	"runtime"
	"runtime/debug"
	"sync"
	"time"

	"github.com/klauspost/compress/gzhttp"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
	"github.com/prometheus/prometheus/util/features"
	v1 "github.com/prometheus/prometheus/web/api/v1"

	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/upstream"
)

// remoteReadConcurrent is Prometheus' default limit.
const remoteReadConcurrent = 10

// BuildInfo describes the Varve binary.
type BuildInfo struct {
	Version   string
	Revision  string
	BuildDate string
}

// Options configures the admin and status endpoints.
type Options struct {
	// Gatherer backs /api/v1/status/self_metrics.
	Gatherer prometheus.Gatherer
	// Admin enables the admin API. It may be nil.
	Admin *AdminOptions
	// Peers reaches the other queriers. It is nil outside a cluster.
	Peers Peers
	// AcceptsWrites advertises the remote write and OTLP receivers in /api/v1/features.
	AcceptsWrites bool
	// ServesRules advertises the rule configuration API to the clients that may use it.
	ServesRules bool
	// Build is served at /api/v1/status/buildinfo.
	Build BuildInfo
	// Flags and ConfigYAML return the settings that a request may see under /api/v1/status. They may be nil.
	Flags      func(context.Context) map[string]string
	ConfigYAML func(context.Context) string
	// ReloadStatus reports whether the last reload succeeded, and the time of the last success, if any. It may be nil.
	ReloadStatus func() (ok bool, last time.Time)
}

// API is an http.Handler that serves the Prometheus HTTP API.
type API struct {
	querier *querier.Querier
	cfg     querier.Config
	deps    querier.Options
	opts    Options
	log     *slog.Logger
	started time.Time
	metrics *metrics

	queryGate      *gate
	remoteReadGate *gate
	active         sync.Map // set of *request
	endpoints      map[string]*endpoint
	gzip           func(http.Handler) http.HandlerFunc
}

// New returns an API backed by q, sharing its configuration, logger, clock and metrics registerer.
func New(q *querier.Querier, opts Options) (*API, error) {
	if opts.Flags == nil {
		opts.Flags = func(context.Context) map[string]string { return map[string]string{} } // encode as {}, not null
	}
	if opts.ConfigYAML == nil {
		opts.ConfigYAML = func(context.Context) string { return "" }
	}
	cfg := q.Config()
	deps := q.Options()
	a := &API{
		querier: q,
		cfg:     cfg,
		deps:    deps,
		opts:    opts,
		log:     deps.Logger,
		started: deps.Now(),
		metrics: newMetrics(deps.Registerer),
	}
	a.queryGate = a.newGate("queries", cfg.MaxConcurrent)
	a.remoteReadGate = a.newGate("remote_reads", remoteReadConcurrent)

	if deps.Registerer != nil {
		deps.Registerer.MustRegister(tenantUsage{a})
	}
	promauto.With(deps.Registerer).NewGaugeFunc(prometheus.GaugeOpts{
		Name: "varve_queries_memory_bytes",
		Help: "Memory reserved by in-flight read requests, including responses that are being sent.",
	}, func() float64 { return float64(deps.Memory.Used()) })
	promauto.With(deps.Registerer).NewGaugeFunc(prometheus.GaugeOpts{
		Name: "varve_queries_memory_limit_bytes",
		Help: "Memory that all read requests together may reserve. It shrinks when an ingester in the process needs memory.",
	}, func() float64 { return float64(deps.Memory.Limit()) })

	var err error
	if a.gzip, err = gzhttp.NewWrapper(gzhttp.EnableZstd(false), gzhttp.CompressionLevel(compressionLevel)); err != nil {
		return nil, fmt.Errorf("set up compression: %w", err)
	}
	a.endpoints = a.routes(a.newUpstream())
	return a, nil
}

// newUpstream returns Prometheus' own handlers of /query, /query_range, /series and most other endpoints, on the
// querier's engine and queryable. Those of metadata and TSDB status do not pass on the context that carries the tenant,
// so API.routes substitutes its own.
func (a *API) newUpstream() http.Handler {
	var override v1.OverrideErrorCode = overrideStatus // A struct literal cannot infer the type argument.
	return upstream.NewHandler(upstream.Options{
		Engine:         a.querier.Engine(),
		Parser:         a.querier.Options().Parser,
		Queryable:      a.querier.Budgeted(),
		Exemplars:      a.querier.Queryable(),
		LookbackDelta:  a.cfg.LookbackDelta,
		Timeout:        a.cfg.Timeout,
		Codec:          jsonCodec{},
		RenderStats:    renderStats,
		OverrideStatus: override,
		Features:       a.features(),
		RuntimeInfo:    a.runtimeInfo,
		Gatherer:       a.opts.Gatherer,
		Registerer:     a.deps.Registerer,
		Logger:         a.log,
	})
}

// features adds the server's features to those of the engine.
func (a *API) features() features.Collector {
	r := a.querier.Features()
	for _, name := range []string{
		"search", "label_values_match", "query_warnings", "query_stats", "time_range_series", "time_range_labels",
		"exclude_alerts", "openapi_3.1", "openapi_3.2",
	} {
		r.Enable(features.API, name)
	}
	for _, algorithm := range v1.FuzzAlgorithms() {
		r.Enable(features.API, "search_fuzz_alg_"+algorithm)
	}
	r.Set(features.API, "remote_write_receiver", a.opts.AcceptsWrites)
	r.Set(features.API, "otlp_write_receiver", a.opts.AcceptsWrites)
	r.Disable(features.API, "lifecycle")
	r.Disable(features.API, "query_cost")
	r.Set(features.API, "admin", a.opts.Admin != nil)
	for _, name := range []string{"exemplar_storage", "native_histograms", "st_storage"} {
		r.Enable(features.TSDB, name)
	}
	return r
}

func (a *API) runtimeInfo() (v1.RuntimeInfo, error) {
	dir, err := os.Getwd()
	if err != nil {
		return v1.RuntimeInfo{}, fmt.Errorf("get working directory: %w", err)
	}
	host, err := os.Hostname()
	if err != nil {
		return v1.RuntimeInfo{}, fmt.Errorf("get hostname: %w", err)
	}
	reloaded := true
	var reloadTime time.Time
	if a.opts.ReloadStatus != nil {
		reloaded, reloadTime = a.opts.ReloadStatus()
	}
	return v1.RuntimeInfo{
		StartTime:           a.started,
		CWD:                 dir,
		Hostname:            host,
		ServerTime:          a.deps.Now().UTC(),
		ReloadConfigSuccess: reloaded,
		LastConfigTime:      cmp.Or(reloadTime, a.started),
		GoroutineCount:      runtime.NumGoroutine(),
		GOMAXPROCS:          runtime.GOMAXPROCS(0),
		GOMEMLIMIT:          debug.SetMemoryLimit(-1),
		GOGC:                os.Getenv("GOGC"),
		GODEBUG:             os.Getenv("GODEBUG"),
	}, nil
}
