package main

import (
	"crypto/tls"
	"encoding/json"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"github.com/varvedb/varve/pkg/auth"
	"github.com/varvedb/varve/pkg/transport"
	"github.com/varvedb/varve/web"
)

// newGuard returns a guard that has no credentials yet. Without any flags, it allows everything, which requires
// loopback. audit and reg may be nil.
func (f *serveCmd) newGuard(audit *slog.Logger, reg prometheus.Registerer) (*auth.Guard, error) {
	c := auth.Config{
		AnonymousScopes: f.Auth.AnonymousScopes, Origins: f.Web.CORSOrigins, Now: f.now, Logger: audit, Registerer: reg,
	}
	if !f.Tenant.Required {
		c.DefaultTenant = f.Tenant.Default
	}
	if f.Auth.CredentialsFile == "" && len(c.AnonymousScopes) == 0 {
		if host, _, err := net.SplitHostPort(f.Web.ListenAddress); err == nil && !auth.IsLoopback(host) {
			return nil, fmt.Errorf("--web.listen-address=%s is not a loopback address, so Varve must know whom to admit: "+
				`set --auth.credentials-file (see "varve token create --help"), or, if a gateway or firewall keeps others `+
				"out, set --auth.anonymous-scopes=read,write,metrics", f.Web.ListenAddress)
		}
		c.AnonymousScopes = auth.AllScopes()
		// Guard against DNS rebinding, by which a web page could reach a server on loopback.
		c.LocalOnly = true
	}
	return auth.NewGuard(c)
}

// webTLS returns the TLS configuration of the HTTP port, or nil. log, which may be nil, receives reload events.
func (f *serveCmd) webTLS(log *slog.Logger) (*tls.Config, error) {
	files := transport.TLS{CertFile: f.Web.CertFile, KeyFile: f.Web.KeyFile, CAFile: f.Web.ClientCAFile, Log: log}
	c, err := files.HTTPServerConfig()
	if err != nil {
		return nil, fmt.Errorf("--web.tls: %w", err)
	}
	return c, nil
}

func (f *serveCmd) webLinks() ([]web.Link, error) {
	links := []web.Link{}
	for i, text := range f.Web.Link {
		link, err := web.ParseLink(text)
		if err != nil {
			return nil, fmt.Errorf("--web.link: link %d: %w", i+1, err)
		}
		links = append(links, link)
	}
	return links, nil
}

// validateWeb checks the flags and files of the HTTP port.
func (f *serveCmd) validateWeb() error {
	if _, err := f.newGuard(nil, nil); err != nil {
		return err
	}
	if _, err := f.webLinks(); err != nil {
		return err
	}
	_, err := f.webTLS(nil)
	return err
}

// listen loads the credentials and opens the HTTP port.
func (s *server) listen() (err error) {
	if s.guard, err = s.flags.newGuard(s.log.With("component", "audit"), s.registry); err != nil {
		return err
	}
	if s.links, err = s.flags.webLinks(); err != nil {
		return err
	}
	if err := s.reloader.Watch("credentials", s.flags.Auth.CredentialsFile, s.guard.Load); err != nil {
		return err
	}

	tlsConfig, err := s.flags.webTLS(s.log.With("component", "http"))
	if err != nil {
		return err
	}
	if s.listener, err = net.Listen("tcp", s.flags.Web.ListenAddress); err != nil {
		return fmt.Errorf("listen on --web.listen-address: %w", err)
	}
	if host, _, _ := net.SplitHostPort(s.flags.Web.ListenAddress); !auth.IsLoopback(host) {
		if scopes := s.flags.Auth.AnonymousScopes; len(scopes) > 0 {
			s.log.Warn("anyone who can reach the HTTP port has these scopes on all tenants", "scopes", scopes)
		}
		if s.flags.Auth.CredentialsFile != "" && tlsConfig == nil {
			s.log.Warn("tokens are sent unencrypted unless a proxy adds TLS; set --web.tls.cert-file")
		}
	}
	limit := transport.NewConnectionLimit(s.flags.memory.connections, transport.MaxConnections(), time.Now, s.registry)
	s.listener = limit.Listener(s.listener, tlsConfig)
	return nil
}

// attributeConnection tells the limit on connections which credential a request has passed the guard with.
func attributeConnection(policy auth.Policy, h http.Handler) http.Handler {
	if policy.Public {
		return h
	}
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		transport.Authenticated(r.Context(), auth.FromContext(r.Context()).Name)
		h.ServeHTTP(w, r)
	})
}

func (f *serveCmd) webScheme() string {
	if f.Web.CertFile != "" {
		return "https"
	}
	return "http"
}

func (s *server) newHTTPServer() *http.Server {
	routes := s.routes()
	for i, r := range routes {
		routes[i].handler = attributeConnection(r.policy, s.requireFresh(s.rejectDeleted(r)))
	}
	server := &http.Server{
		Handler:           s.closeWhenStopping(newRouter(s.guard, routes)),
		ReadHeaderTimeout: 10 * time.Second,
		ReadTimeout:       2 * time.Minute, // The distributor applies a stricter deadline to stalled writes.
		IdleTimeout:       5 * time.Minute,
		ErrorLog:          transport.NewHTTPErrorLog(s.log.With("component", "http")),
	}
	transport.TrackConnections(server)
	return server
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

func (s *server) metricsHandler() http.Handler {
	return promhttp.HandlerFor(s.registry, promhttp.HandlerOpts{EnableOpenMetrics: true})
}

func serveVersion(w http.ResponseWriter, _ *http.Request) {
	w.Header().Set("Content-Type", "application/json")
	_ = json.NewEncoder(w).Encode(buildInfo().Response()) // Fails only if the client disconnected.
}

// serveReady answers readiness probes. With next=true, it reports whether a rolling restart may go on to the next
// member, which also requires that the ingester is neither recovering from data loss nor rejecting writes.
func (s *server) serveReady(w http.ResponseWriter, r *http.Request) {
	check := s.ready
	// If no load balancer routes to this process, readiness only paces rolling restarts, so use the stricter check.
	// This route is public, so it must not read a body, as FormValue would.
	if r.URL.Query().Get("next") == "true" || !s.loadBalanced() {
		check = s.readyForNext
	}
	if err := check(); err != nil {
		http.Error(w, err.Error(), http.StatusServiceUnavailable)
		return
	}
	fmt.Fprintln(w, "Varve is ready.")
}

// serveFlush uploads the samples of the local ingester, which keeps serving.
func (s *server) serveFlush(w http.ResponseWriter, r *http.Request) {
	if r.Method != http.MethodPost {
		w.Header().Set("Allow", http.MethodPost)
		http.Error(w, "use POST", http.StatusMethodNotAllowed)
		return
	}
	if err := s.ingester.Flush(r.Context()); err != nil {
		http.Error(w, err.Error(), http.StatusServiceUnavailable)
		return
	}
	recovering := s.cluster != nil && s.cluster.HasLostSamples()
	if recovering || len(s.lostRanges()) > 0 {
		alert := "VarveSamplesLost"
		if recovering {
			alert = "VarveIngesterDataLoss"
		}
		// A retry would change nothing, so this is no error.
		fmt.Fprintln(w, "flushed what is on this ingester's disk, but acknowledged samples were lost and may be "+
			`missing from the bucket; see "`+alert+`" in docs/guides/runbook.md`)
		return
	}
	fmt.Fprintln(w, "flushed: the bucket has every sample that this ingester had acknowledged")
}
