package main

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"sync"
	"time"

	"github.com/varvedb/varve/pkg/httpapi"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/simulator/fleet"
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
	if err := checkHost(host, c.AllowRemote); err != nil {
		return fmt.Errorf("--listen: %w", err)
	}
	ln, err := new(net.ListenConfig).Listen(ctx, "tcp", c.Listen)
	if err != nil {
		return fmt.Errorf("listen on %s: %w", c.Listen, err)
	}

	fmt.Fprintf(stdout, "serving %d targets at http://%s (/sd lists them)\n", len(f.Targets()), ln.Addr())
	srv := &http.Server{Handler: newHandler(f, ln.Addr().String()), ReadHeaderTimeout: 10 * time.Second}
	stopWatching := context.AfterFunc(ctx, func() { srv.Close() })
	defer stopWatching()
	err = srv.Serve(ln)
	if ctx.Err() != nil {
		return nil
	}
	return err
}

// newHandler exposes each target at its own path. Service discovery lists them all under the given address.
func newHandler(f *fleet.Fleet, address string) http.Handler {
	mux := http.NewServeMux()
	up := func(w http.ResponseWriter, _ *http.Request) { fmt.Fprintln(w, "fleetgen is up") }
	mux.HandleFunc("/-/healthy", up)
	mux.HandleFunc("/-/ready", up)
	mux.HandleFunc("/sd", func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", "application/json")
		_ = json.NewEncoder(w).Encode(targetGroups(f, address)) // This fails only if the client has disconnected.
	})
	for i := range f.Targets() {
		tg := &f.Targets()[i]
		mux.Handle(tg.Path(), pageHandler(f.NewPage(tg)))
	}
	return mux
}

func pageHandler(page *fleet.Page) http.HandlerFunc {
	var mu sync.Mutex // Both HA replicas scrape the page.
	return func(w http.ResponseWriter, _ *http.Request) {
		var text bytes.Buffer // A slow client must not hold the lock.
		mu.Lock()
		err := page.Write(&text, time.Now().UnixMilli())
		mu.Unlock()
		if err != nil {
			http.Error(w, err.Error(), httpapi.StatusOfKind(series.KindOf(err)).Code)
			return
		}
		w.Header().Set("Content-Type", "text/plain; version=0.0.4; charset=utf-8")
		_, _ = w.Write(text.Bytes())
	}
}

// targetGroup is an element of Prometheus' http_sd document.
type targetGroup struct {
	Targets []string          `json:"targets"`
	Labels  map[string]string `json:"labels"`
}

func targetGroups(f *fleet.Fleet, address string) (groups []targetGroup) {
	for _, tg := range f.Targets() {
		labels := tg.Labels(time.Now().UnixMilli())
		labels["__metrics_path__"] = tg.Path()
		groups = append(groups, targetGroup{Targets: []string{address}, Labels: labels})
	}
	return groups
}
