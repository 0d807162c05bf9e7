// Package upstream sets up Prometheus' own HTTP handlers, which package api wraps.
//
// A package that mentions v1.API compiles the generic types of an OpenAPI library, which takes about 9 CPU-seconds.
// This one hides that type and imports almost nothing of Varve, so that it is seldom compiled again.
package upstream

import (
	"context"
	"io"
	"log/slog"
	"math"
	"net/http"
	"sync"
	"time"

	"github.com/grafana/regexp"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/common/route"
	promconfig "github.com/prometheus/prometheus/config"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/util/features"
	"github.com/prometheus/prometheus/util/notifications"
	v1 "github.com/prometheus/prometheus/web/api/v1"
)

// Version is the Prometheus version whose HTTP API and PromQL are implemented. Clients use it for feature detection.
const Version = "3.16.0"

// The limits on remote reads are Prometheus' defaults.
const (
	remoteReadSamples    = 50_000_000 // In a response that is not streamed.
	remoteReadFrameBytes = 1 << 20
)

// Options holds the arguments of [v1.NewAPI] that are not constant, and the only codec of the responses.
type Options struct {
	Engine        promql.QueryEngine
	Parser        parser.Parser
	Queryable     storage.SampleAndChunkQueryable
	Exemplars     storage.ExemplarQueryable
	LookbackDelta time.Duration
	Timeout       time.Duration

	Codec          v1.Codec
	RenderStats    v1.StatsRenderer
	OverrideStatus v1.OverrideErrorCode

	Features    features.Collector
	RuntimeInfo func() (v1.RuntimeInfo, error)
	Gatherer    prometheus.Gatherer
	Registerer  prometheus.Registerer
	Logger      *slog.Logger
}

// NewHandler serves Prometheus' API at paths without the prefix /api/v1, such as /query.
func NewHandler(o Options) http.Handler {
	api := v1.NewAPI(
		o.Engine,
		o.Queryable,
		nil, // appendable: the distributor handles writes
		o.Exemplars,
		func(context.Context) v1.ScrapePoolsRetriever { return noopRetriever{} },
		func(context.Context) v1.TargetRetriever { return noopRetriever{} },
		nil, // Alertmanagers: package ruler serves their endpoint
		func() promconfig.Config { return promconfig.DefaultConfig },
		nil, // flags: package api serves their endpoint
		v1.GlobalURLOptions{},
		func(h http.HandlerFunc) http.HandlerFunc { return h }, // no readiness check; unready ingesters fail the read
		noopTSDB{},
		"",    // TSDB directory
		false, // admin API
		true,  // search API
		0,     // search limit: querier.Config.MaxLabels applies instead
		o.Logger,
		nil, // rules: package ruler serves their endpoints
		remoteReadSamples,
		math.MaxInt32, // concurrent remote reads: package api limits them instead
		remoteReadFrameBytes,
		false,                    // agent
		regexp.MustCompile(`^$`), // CORS origins: none, because the caller handles CORS
		o.RuntimeInfo,
		&v1.PrometheusVersion{Version: Version},
		func() []notifications.Notification { return []notifications.Notification{} },
		func() (<-chan notifications.Notification, func(), bool) { return nil, nil, false },
		o.Gatherer,
		o.Registerer,
		o.RenderStats,
		false,               // remote write
		nil,                 // accepted remote write messages
		false, false, false, // OTLP
		o.LookbackDelta,
		false, // type and unit labels
		false, // append metadata
		o.OverrideStatus,
		o.Features,
		v1.OpenAPIOptions{IncludePaths: []string{"none"}}, // NewAPI renders these paths at once; see NewOpenAPIHandler
		o.Parser,
		false, // query cost
		o.Timeout,
	)
	api.ClearCodecs()
	api.InstallCodec(o.Codec)
	router := route.New()
	api.Register(router)
	return router
}

// externalDocs is appended to Prometheus' specification, which has no key of that name.
const externalDocs = `externalDocs:
  url: /docs/reference/http-api.md
  description: >-
    This server is Varve, and this document covers only the API that Varve shares with Prometheus. The linked page
    describes Varve's own endpoints. Those for GPUs are /capacity, /capacity/prices, /capacity/closing, /gpu/doctor,
    /gpu/runs, /gpu/suspects, /gpu/verdicts, /admin/gpu/verdict, /admin/billing/close and /admin/billing/reopen.
`

// NewOpenAPIHandler serves Prometheus' OpenAPI specification, which it renders for the first request. That takes longer
// than starting an empty server, and few servers are ever asked for it.
func NewOpenAPIHandler(log *slog.Logger) http.HandlerFunc {
	render := sync.OnceValue(func() http.HandlerFunc {
		return v1.NewOpenAPIBuilder(v1.OpenAPIOptions{Version: Version}, log).ServeOpenAPI
	})
	return func(w http.ResponseWriter, r *http.Request) {
		render().ServeHTTP(w, r)
		_, _ = io.WriteString(w, externalDocs)
	}
}
