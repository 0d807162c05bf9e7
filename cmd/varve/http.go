package main

import (
	"encoding/json"
	"fmt"
	"html/template"
	"log/slog"
	"net/http"
	"net/http/pprof"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"
)

func (s *server) newHTTPServer() *http.Server {
	mux := http.NewServeMux()
	s.registerOperational(mux)
	if s.distributor != nil {
		s.distributor.Register(mux)
	}
	if s.queryAPI != nil {
		mux.Handle("/api/v1/", s.queryAPI)
		mux.Handle("/federate", s.queryAPI)
	}
	// Mimir and Cortex serve the Prometheus API under /prometheus. Management endpoints are not mounted there, so that
	// a proxy can expose the whole prefix.
	for _, path := range []string{"/api/", "/otlp/", "/federate", "/version", "/-/"} {
		mux.Handle("/prometheus"+path, http.StripPrefix("/prometheus", mux))
	}
	if s.cluster != nil {
		s.cluster.Register(mux, s.ready)
	}
	return &http.Server{
		Handler:           s.closeWhenStopping(mux),
		ReadHeaderTimeout: 10 * time.Second,
		ReadTimeout:       2 * time.Minute, // The distributor applies a stricter deadline to stalled writes.
		IdleTimeout:       5 * time.Minute,
		ErrorLog:          slog.NewLogLogger(s.log.With("component", "http").Handler(), slog.LevelWarn),
	}
}

// closeWhenStopping disables keep-alive once shutdown has begun. Behind a TCP load balancer, clients would otherwise
// stay connected until the server exits, and their last request could fail.
func (s *server) closeWhenStopping(h http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if s.stopping.Load() {
			w.Header().Set("Connection", "close")
		}
		h.ServeHTTP(w, r)
	})
}

// registerOperational mounts the health, telemetry and debug endpoints, which every role serves.
func (s *server) registerOperational(mux *http.ServeMux) {
	gatherers := prometheus.Gatherers{s.registry}
	if s.ingester != nil {
		gatherers = append(gatherers, s.ingester)
	}
	mux.Handle("/metrics", promhttp.HandlerFor(gatherers, promhttp.HandlerOpts{EnableOpenMetrics: true}))
	mux.HandleFunc("/-/ready", s.serveReady)
	mux.HandleFunc("/-/healthy", func(w http.ResponseWriter, _ *http.Request) { fmt.Fprintln(w, "Varve is healthy.") })
	mux.HandleFunc("/version", func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", "application/json")
		_ = json.NewEncoder(w).Encode(buildInfo().Response()) // Fails only if the client disconnected.
	})
	mux.HandleFunc("/debug/pprof/", pprof.Index)
	mux.HandleFunc("/debug/pprof/cmdline", pprof.Cmdline)
	mux.HandleFunc("/debug/pprof/profile", pprof.Profile)
	mux.HandleFunc("/debug/pprof/symbol", pprof.Symbol)
	mux.HandleFunc("/debug/pprof/trace", pprof.Trace)
	mux.HandleFunc("/{$}", func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Content-Type", "text/html; charset=utf-8")
		_ = landingPage.Execute(w, struct{ Host, Version string }{r.Host, versionText()})
	})
}

func (s *server) serveReady(w http.ResponseWriter, r *http.Request) {
	check := s.ready
	// If no load balancer routes to this process, readiness only paces rolling restarts, so use the stricter check.
	if r.FormValue("next") == "true" || !s.loadBalanced() {
		check = s.readyForNext
	}
	if err := check(); err != nil {
		http.Error(w, err.Error(), http.StatusServiceUnavailable)
		return
	}
	fmt.Fprintln(w, "Varve is ready.")
}

var landingPage = template.Must(template.New("landing").Parse(`<!doctype html>
<html lang="en"><title>Varve</title>
<style>
body{font:16px/1.5 system-ui,sans-serif;max-width:46rem;margin:3rem auto;padding:0 1rem}
code,pre{background:#8882;border-radius:4px;padding:.1rem .3rem}pre{padding:.8rem}
</style>
<h1>Varve</h1>
<p>{{.Version}}</p>
<p>To send samples, add this to your Prometheus configuration:</p>
<pre>remote_write:
  - url: http://{{.Host}}/api/v1/write</pre>
<p>To query them from Grafana, add a <b>Prometheus</b> data source with the URL <code>http://{{.Host}}</code>.</p>
<ul>
<li><a href="/-/ready">Readiness</a></li>
<li><a href="/metrics">Metrics</a></li>
<li><a href="/api/v1/status/tsdb">TSDB status</a></li>
<li><a href="/api/v1/labels">Label names</a></li>
<li><a href="/debug/pprof/">Profiles</a></li>
</ul>
</html>
`))
