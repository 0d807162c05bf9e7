package main

import (
	"fmt"
	"net/http"
	"net/http/pprof"
	"strings"

	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/docs"
	"github.com/varvedb/varve/gpu/capacity"
	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/pkg/auth"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/httpapi"
	rulerapi "github.com/varvedb/varve/ruler/api"
	"github.com/varvedb/varve/web"
)

// route is a path pattern of http.ServeMux, with the policy that guards its handler.
type route struct {
	pattern string
	policy  auth.Policy
	handler http.Handler
}

// routeTable collects the routes of a process. It holds the policies that many of them share.
type routeTable struct {
	routes   []route
	readOnly bool
	bodies   *budget.Pool

	public         auth.Policy
	info           auth.Policy // Static information that any reader may see.
	query          auth.Policy // Reads that enforce label matchers and accept several tenants.
	queryOneTenant auth.Policy // Reads that enforce label matchers on a single tenant.
	readTenant     auth.Policy // Reads that reveal something about all series of a tenant.
	write          auth.Policy
	adminTenant    auth.Policy
	adminServer    auth.Policy
	metrics        auth.Policy
}

// newRouteTable returns a table without routes. Tenancy defaults to auth.OneTenant. A policy without Matchers denies
// the credentials that are restricted to some series, so info sets it even though it has nothing to enforce.
func newRouteTable(readOnly bool, bodies *budget.Pool) *routeTable {
	return &routeTable{
		readOnly:       readOnly,
		bodies:         bodies,
		public:         auth.Policy{Public: true},
		info:           auth.Policy{Scope: auth.Read, Tenancy: auth.NoTenant, Matchers: true},
		query:          auth.Policy{Scope: auth.Read, Tenancy: auth.ManyTenants, Matchers: true},
		queryOneTenant: auth.Policy{Scope: auth.Read, Matchers: true},
		readTenant:     auth.Policy{Scope: auth.Read},
		write:          auth.Policy{Scope: auth.Write},
		adminTenant:    auth.Policy{Scope: auth.Admin},
		adminServer:    auth.Policy{Scope: auth.Admin, Tenancy: auth.AllTenants},
		metrics:        auth.Policy{Scope: auth.Metrics, Tenancy: auth.AllTenants},
	}
}

// withDepartments also admits the credentials that are for a department.
func withDepartments(policy auth.Policy) auth.Policy {
	policy.Departments = true
	return policy
}

// add adds routes whose request bodies are limited and reserved by budget.Pool.BufferBody.
func (t *routeTable) add(policy auth.Policy, h http.HandlerFunc, patterns ...string) {
	t.addUnbuffered(policy, t.bodies.BufferBody(h), patterns...)
}

// addUnbuffered is for handlers that limit and reserve a body themselves, as those of writes and queries do, or that
// read none. A client without a credential must not be able to occupy any memory.
func (t *routeTable) addUnbuffered(policy auth.Policy, h http.HandlerFunc, patterns ...string) {
	if t.readOnly {
		h = refuseChanges(policy, h)
	}
	for _, pattern := range patterns {
		t.routes = append(t.routes, route{pattern: pattern, policy: policy, handler: h})
		// Mimir and Cortex serve the Prometheus API under /prometheus. The endpoints that manage the server are not
		// mounted there, so that a proxy can expose the whole prefix.
		managesServer := policy.Tenancy == auth.AllTenants && !strings.HasPrefix(pattern, "/api/")
		if !managesServer {
			t.routes = append(t.routes, route{pattern: "/prometheus" + pattern, policy: policy, handler: h})
		}
	}
}

// routes lists every endpoint of this process. A request for any other path never reaches a component.
func (s *server) routes() []route {
	t := newRouteTable(s.flags.ReadOnly, budget.NewPool(s.flags.memory.bodies))
	s.addServerRoutes(t)
	s.addWriteRoutes(t)
	if s.queryAPI != nil {
		s.addQueryRoutes(t)
	}
	if s.ruler != nil {
		s.addRulerRoutes(t)
	}
	return t.routes
}

func (s *server) addServerRoutes(t *routeTable) {
	t.addUnbuffered(t.public, s.serveReady, "/-/ready")
	t.addUnbuffered(t.public, serveHealthy, "/-/healthy")
	t.addUnbuffered(t.public, web.Handler(docs.Files()).ServeHTTP, web.Patterns()...)
	t.add(t.info, serveVersion, "/version")
	t.add(withDepartments(t.info), s.serveSession, "/api/v1/status/session")
	t.add(t.info, s.serveHealth, "/api/v1/status/health")
	t.add(t.metrics, s.metricsHandler().ServeHTTP, "/metrics")
	t.add(t.adminServer, s.reloader.ServeHTTP, "/-/reload")
	t.add(t.adminServer, pprof.Index, "/debug/pprof/")
	t.add(t.adminServer, pprof.Profile, "/debug/pprof/profile")
	t.add(t.adminServer, pprof.Symbol, "/debug/pprof/symbol")
	t.add(t.adminServer, pprof.Trace, "/debug/pprof/trace")

	if s.cluster != nil {
		mux := http.NewServeMux()
		s.cluster.Register(mux, s.ready)
		t.add(t.adminServer, mux.ServeHTTP, "/cluster", "/cluster/leave", "/cluster/forget")
	} else if s.standalone != nil {
		mux := http.NewServeMux()
		s.standalone.Register(mux)
		t.add(t.adminServer, mux.ServeHTTP, "/cluster/forget")
	}
}

func (s *server) addWriteRoutes(t *routeTable) {
	if s.ingester != nil {
		t.add(t.adminServer, s.serveFlush, "/ingester/flush")
	}

	writePaths := []string{"/api/v1/write", "/api/v1/push", "/otlp/v1/metrics", "/api/v1/otlp/v1/metrics"}
	if s.flags.ReadOnly {
		t.addUnbuffered(t.write, serveReadOnly, writePaths...)
		t.add(t.adminServer, serveReadOnly, "/ingester/flush")
	}
	if s.flags.roles.Has(gossip.Distributor) {
		mux := http.NewServeMux()
		s.distributor.Register(mux)
		t.addUnbuffered(t.write, mux.ServeHTTP, writePaths...)
	}
}

func (s *server) addQueryRoutes(t *routeTable) {
	api := func(policy auth.Policy, paths ...string) {
		for _, path := range paths {
			t.add(policy, s.queryAPI.ServeHTTP, "/api/v1/"+path)
		}
	}
	// The body of a query counts against the query's own memory.
	for _, path := range []string{
		"query", "query_range", "query_exemplars", "explain", "series", "labels", "search/metric_names",
		"search/label_names", "search/label_values", "read", "format_query", "parse_query",
	} {
		t.addUnbuffered(t.query, s.queryAPI.ServeHTTP, "/api/v1/"+path)
	}
	t.add(t.query, s.queryAPI.ServeHTTP, "/federate")
	api(t.query, "label/{name}/values", "metadata", "status/active_queries")
	t.add(t.query, s.serveQueryLimits, "/api/v1/status/query_limits")
	api(t.queryOneTenant, "status/tsdb")

	// s.ruler is set in every process that runs queries, even without the ruler role.
	reports := capacity.NewHandler(billing.Source{
		Settings:       s.reportSettings.Load,
		Query:          s.querier.Evaluate,
		EvaluationGaps: s.ruler.Model.Gaps,
		Omissions:      s.ruler.Model.Omissions,
		Bucket:         s.bucket,
		Now:            s.flags.now,
		Reload:         s.reloadCapacityFiles,
		Rejections:     s.rejectedCapacityFiles,
	}, capacity.Memory{Pool: s.queries, Limit: int64(s.flags.Query.MaxMemory)})
	t.add(withDepartments(t.queryOneTenant), reports.ServeHTTP, "/api/v1/capacity", capacity.RunsPath)
	t.add(t.queryOneTenant, reports.ServeHTTP, capacity.PricesPath, capacity.ClosingPath)
	t.add(t.adminTenant, reports.ServeHTTP, capacity.ClosePath, capacity.ReopenPath)
	t.add(t.readTenant, reports.ServeHTTP, capacity.SuspectsPath) // A ranking of only some nodes would mislead.

	api(t.readTenant, "status/tsdb/blocks", "status/usage")
	t.add(t.readTenant, unrecorded(s.serveTenantStatus), "/api/v1/status/tenant") // Its queries do not count as reads.
	api(t.info, "status/buildinfo", "status/walreplay", "features", "openapi.yaml", "notifications",
		"notifications/live", "scrape_pools", "scrape_pools/config", "targets", "targets/metadata",
		"targets/relabel_steps")
	api(t.adminTenant, "admin/tsdb/delete_series", "admin/tsdb/deletions", "admin/tsdb/cancel_deletion",
		"admin/tsdb/clean_tombstones", "admin/tsdb/snapshot")
	api(t.adminTenant, "admin/log", "admin/undo", "admin/erase")
	api(auth.Policy{Scope: auth.Admin, Operator: true}, "admin/delete_tenant")
	api(t.adminServer, "admin/active_queries", "status/runtimeinfo")
	// An admin of the server can cancel any query without naming its tenants.
	api(auth.Policy{Scope: auth.Admin, Tenancy: auth.ManyTenants, AdmitsServerAdmins: true}, "admin/cancel_query")
	// Of the server's settings, readers see only those that affect their queries.
	settings := auth.Policy{Scope: auth.Read, Tenancy: auth.ManyTenants, Matchers: true, AdmitsServerAdmins: true}
	api(settings, "status/config", "status/flags")
	api(t.metrics, "status/self_metrics")
}

func (s *server) addRulerRoutes(t *routeTable) {
	rules := rulerapi.New(s.ruler).ServeHTTP
	alerts := auth.Policy{Scope: auth.Read, Instead: "query ALERTS and ALERTS_FOR_WORKLOAD"}
	t.add(alerts, rules, "/api/v1/rules", "/api/v1/alerts")
	t.add(t.readTenant, unrecorded(rules), "/api/v1/gpu/doctor") // Without GPUs, it counts all series.
	t.add(t.queryOneTenant, rules, "/api/v1/gpu/verdicts")
	t.add(t.adminTenant, rules, "/api/v1/admin/gpu/verdict")
	t.add(t.info, rules, "/api/v1/alertmanagers")
	t.add(t.readTenant, rules, "/api/v1/silences")
	t.add(auth.Policy{Scope: auth.Silence}, rules, "/api/v1/silences/create", "/api/v1/silences/expire")
	t.add(t.queryOneTenant, rules, "/api/v1/rules/backtest", "/api/v1/alerts/external")
	t.add(t.adminTenant, rules, "/api/v1/rules/backfill") // It bypasses the limits of writes.
	t.add(auth.Policy{Scope: auth.Rules}, rules,
		"/config/v1/rules", "/config/v1/rules/{namespace}", "/config/v1/rules/{namespace}/{group}")
}

func serveHealthy(w http.ResponseWriter, _ *http.Request) {
	fmt.Fprintln(w, "Varve is healthy.")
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
		httpapi.WriteFailure(w, httpapi.NotFound, fmt.Sprintf("unknown endpoint %.256s", r.URL.Path))
	})
	return mux
}
