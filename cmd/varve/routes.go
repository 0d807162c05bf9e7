package main

import (
	"fmt"
	"net/http"
	"net/http/pprof"
	"strings"

	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/docs"
	"github.com/varvedb/varve/gpu/capacity"
	"github.com/varvedb/varve/pkg/auth"
	"github.com/varvedb/varve/web"
)

// route is a path pattern of http.ServeMux, with the policy that guards its handler.
type route struct {
	pattern string
	policy  auth.Policy
	handler http.Handler
}

// routes lists every endpoint of this process. A request for any other path never reaches a component.
func (s *server) routes() (routes []route) {
	var (
		public = auth.Policy{Public: true}
		// Static information that any reader may see.
		info = auth.Policy{Scope: auth.Read, Tenancy: auth.NoTenant, Matchers: true}
		// Reads that enforce label matchers and accept several tenants.
		query = auth.Policy{Scope: auth.Read, Tenancy: auth.ManyTenants, Matchers: true}
		// The server's settings, of which readers see only those that affect their queries.
		settings = auth.Policy{Scope: auth.Read, Tenancy: auth.ManyTenants, Matchers: true, AdmitsServerAdmins: true}
		// Reads that enforce label matchers on a single tenant.
		queryOneTenant = auth.Policy{Scope: auth.Read, Matchers: true}
		// Reads that reveal something about all series of a tenant.
		readTenant  = auth.Policy{Scope: auth.Read}
		write       = auth.Policy{Scope: auth.Write}
		adminTenant = auth.Policy{Scope: auth.Admin}
		adminServer = auth.Policy{Scope: auth.Admin, Tenancy: auth.AllTenants}
		metrics     = auth.Policy{Scope: auth.Metrics, Tenancy: auth.AllTenants}
	)
	add := func(policy auth.Policy, h http.HandlerFunc, patterns ...string) {
		if s.flags.ReadOnly {
			h = refuseChanges(policy, h)
		}
		for _, pattern := range patterns {
			routes = append(routes, route{pattern: pattern, policy: policy, handler: h})
			// Mimir and Cortex serve the Prometheus API under /prometheus. The endpoints that manage the server are not
			// mounted there, so that a proxy can expose the whole prefix.
			managesServer := policy.Tenancy == auth.AllTenants && !strings.HasPrefix(pattern, "/api/")
			if !managesServer {
				routes = append(routes, route{pattern: "/prometheus" + pattern, policy: policy, handler: h})
			}
		}
	}

	add(public, s.serveReady, "/-/ready")
	add(public, func(w http.ResponseWriter, _ *http.Request) { fmt.Fprintln(w, "Varve is healthy.") }, "/-/healthy")
	add(public, web.Handler(docs.Files()).ServeHTTP, web.Patterns()...)
	add(info, serveVersion, "/version")
	add(info, s.serveSession, "/api/v1/status/session")
	add(metrics, s.metricsHandler().ServeHTTP, "/metrics")
	add(adminServer, s.reloader.ServeHTTP, "/-/reload")
	add(adminServer, pprof.Index, "/debug/pprof/")
	add(adminServer, pprof.Profile, "/debug/pprof/profile")
	add(adminServer, pprof.Symbol, "/debug/pprof/symbol")
	add(adminServer, pprof.Trace, "/debug/pprof/trace")

	if s.cluster != nil {
		mux := http.NewServeMux()
		s.cluster.Register(mux, s.ready)
		add(adminServer, mux.ServeHTTP, "/cluster", "/cluster/leave", "/cluster/forget")
	} else if s.standalone != nil {
		mux := http.NewServeMux()
		s.standalone.Register(mux)
		add(adminServer, mux.ServeHTTP, "/cluster/forget")
	}
	if s.ingester != nil {
		add(adminServer, s.serveFlush, "/ingester/flush")
	}

	writePaths := []string{"/api/v1/write", "/api/v1/push", "/otlp/v1/metrics", "/api/v1/otlp/v1/metrics"}
	if s.flags.ReadOnly {
		add(write, serveReadOnly, writePaths...)
		add(adminServer, serveReadOnly, "/ingester/flush")
	}
	if s.flags.roles.Has(gossip.Distributor) {
		mux := http.NewServeMux()
		s.distributor.Register(mux)
		add(write, mux.ServeHTTP, writePaths...)
	}

	if s.queryAPI != nil {
		api := func(policy auth.Policy, paths ...string) {
			for _, path := range paths {
				add(policy, s.queryAPI.ServeHTTP, "/api/v1/"+path)
			}
		}
		add(query, s.queryAPI.ServeHTTP, "/federate")
		api(query, "query", "query_range", "query_exemplars", "explain", "series", "labels", "label/{name}/values",
			"search/metric_names", "search/label_names", "search/label_values", "read", "metadata", "format_query",
			"parse_query", "status/active_queries")
		api(queryOneTenant, "status/tsdb")

		reports := capacity.NewHandler(capacity.Options{
			Settings:       s.reportSettings.Load,
			Query:          s.querier.Evaluate,
			EvaluationGaps: s.ruler.ModelGaps,
			Bucket:         s.bucket,
			Now:            s.flags.now,
			Reload:         s.reloadPrices,
		})
		add(queryOneTenant, reports.ServeHTTP, "/api/v1/capacity", capacity.PricesPath)
		add(adminTenant, reports.ServeHTTP, capacity.ClosePath, capacity.ReopenPath)
		add(readTenant, reports.ServeHTTP, capacity.SuspectsPath) // A ranking of only some nodes would mislead.

		api(readTenant, "status/tsdb/blocks")
		add(readTenant, s.serveTenantStatus, "/api/v1/status/tenant")
		api(info, "status/buildinfo", "status/walreplay", "features", "openapi.yaml", "notifications", "notifications/live",
			"scrape_pools", "scrape_pools/config", "targets", "targets/metadata", "targets/relabel_steps")
		api(adminTenant, "admin/tsdb/delete_series", "admin/tsdb/deletions", "admin/tsdb/cancel_deletion",
			"admin/tsdb/clean_tombstones", "admin/tsdb/snapshot")
		api(adminTenant, "admin/log", "admin/undo", "admin/erase")
		api(auth.Policy{Scope: auth.Admin, Operator: true}, "admin/delete_tenant")
		api(adminServer, "admin/active_queries", "status/runtimeinfo")
		api(settings, "status/config", "status/flags")
		api(metrics, "status/self_metrics")
	}

	if s.ruler != nil {
		rules := s.ruler.Handler().ServeHTTP
		alerts := auth.Policy{Scope: auth.Read, Instead: "query ALERTS and ALERTS_FOR_WORKLOAD"}
		add(alerts, rules, "/api/v1/rules", "/api/v1/alerts")
		add(readTenant, rules, "/api/v1/gpu/doctor")
		add(info, rules, "/api/v1/alertmanagers")
		add(readTenant, rules, "/api/v1/silences")
		add(auth.Policy{Scope: auth.Silence}, rules, "/api/v1/silences/create", "/api/v1/silences/expire")
		add(queryOneTenant, rules, "/api/v1/rules/backtest")
		add(adminTenant, rules, "/api/v1/rules/backfill") // It bypasses the limits of writes.
		add(auth.Policy{Scope: auth.Rules}, rules,
			"/config/v1/rules", "/config/v1/rules/{namespace}", "/config/v1/rules/{namespace}/{group}")
	}
	return routes
}

// newRouter serves the routes through the guard.
func newRouter(guard *auth.Guard, routes []route) http.Handler {
	mux := http.NewServeMux()
	for _, r := range routes {
		h := guard.Protect(r.policy, r.handler)
		if strings.HasPrefix(r.pattern, "/prometheus/") {
			// This copies the request, so inside the guard it would hide the parsed body from the audit log.
			h = http.StripPrefix("/prometheus", h)
		}
		mux.Handle(r.pattern, h)
	}
	mux.HandleFunc("/", func(w http.ResponseWriter, r *http.Request) {
		auth.WriteError(w, http.StatusNotFound, "not_found", fmt.Sprintf("unknown endpoint %.256s", r.URL.Path))
	})
	return mux
}
