package main

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"sync"
	"time"

	"github.com/varvedb/varve/benchmarks/fleet"
	"github.com/varvedb/varve/pkg/series"
)

type serveCommand struct {
	fleetFlags  `embed:""`
	Listen      string `default:"127.0.0.1:9500" help:"Address to listen on."`
	AllowRemote bool   `help:"Allow a non-loopback listen address."`
}

// Run serves until ctx is canceled.
func (c *serveCommand) Run(ctx context.Context, stdout io.Writer) error {
	f, err := c.build(time.Now())
	if err != nil {
		return err
	}
	host, _, err := net.SplitHostPort(c.Listen)
	if err != nil {
		return fmt.Errorf("--listen: %w", err)
	}
	if !c.AllowRemote {
		if err := checkLoopback(host); err != nil {
			return fmt.Errorf("--listen: %w", err)
		}
	}
	ln, err := new(net.ListenConfig).Listen(ctx, "tcp", c.Listen)
	if err != nil {
		return fmt.Errorf("listen on %s: %w", c.Listen, err)
	}
	fmt.Fprintf(stdout, "serving %d targets at http://%s (/sd lists them)\n", len(f.Targets()), ln.Addr())
	srv := &http.Server{Handler: newServer(f, ln.Addr().String()), ReadHeaderTimeout: 10 * time.Second}
	defer context.AfterFunc(ctx, func() { srv.Close() })()
	if err := srv.Serve(ln); ctx.Err() == nil {
		return err
	}
	return nil
}

// server exposes each target at its own path.
type server struct {
	fleet   *fleet.Fleet
	address string
	pages   map[string]*lockedPage
}

// lockedPage serializes scrapes of a page, which both HA replicas share.
type lockedPage struct {
	mu   sync.Mutex
	page *fleet.Page
}

func newServer(f *fleet.Fleet, address string) *server {
	s := &server{fleet: f, address: address, pages: map[string]*lockedPage{}}
	targets := f.Targets()
	for i := range targets {
		s.pages[targets[i].Path()] = &lockedPage{page: f.NewPage(&targets[i])}
	}
	return s
}

// ServeHTTP implements http.Handler.
func (s *server) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	switch r.URL.Path {
	case "/-/healthy", "/-/ready":
		fmt.Fprintln(w, "fleetgen is up")
	case "/sd":
		w.Header().Set("Content-Type", "application/json")
		_, _ = w.Write(s.discovery())
	default:
		s.page(w, r)
	}
}

func (s *server) page(w http.ResponseWriter, r *http.Request) {
	p := s.pages[r.URL.Path]
	if p == nil {
		http.NotFound(w, r)
		return
	}
	var b bytes.Buffer
	openMetrics := p.page.OpenMetrics() && strings.Contains(r.Header.Get("Accept"), "application/openmetrics-text")
	p.mu.Lock()
	err := p.page.Write(&b, time.Now().UnixMilli(), openMetrics)
	p.mu.Unlock()
	if err != nil {
		http.Error(w, err.Error(), series.KindOf(err).HTTPStatus())
		return
	}
	if openMetrics {
		w.Header().Set("Content-Type", "application/openmetrics-text; version=1.0.0; charset=utf-8")
	} else {
		w.Header().Set("Content-Type", "text/plain; version=0.0.4; charset=utf-8")
	}
	_, _ = w.Write(b.Bytes())
}

// targetGroup is an element of Prometheus' http_sd document.
type targetGroup struct {
	Targets []string          `json:"targets"`
	Labels  map[string]string `json:"labels"`
}

// discovery returns the target groups as JSON.
func (s *server) discovery() []byte {
	now := time.Now().UnixMilli()
	targets := s.fleet.Targets()
	groups := make([]targetGroup, 0, len(targets))
	for i := range targets {
		tg := &targets[i]
		labels := tg.Labels(now)
		labels["__metrics_path__"] = tg.Path()
		groups = append(groups, targetGroup{Targets: []string{s.address}, Labels: labels})
	}
	doc, err := json.Marshal(groups)
	if err != nil {
		panic("BUG: marshal service discovery: " + err.Error())
	}
	return doc
}
