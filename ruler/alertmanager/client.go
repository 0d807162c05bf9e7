package ruler

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"net"
	"net/http"
	"net/url"
	"path"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
	commonconfig "github.com/prometheus/common/config"
	"golang.org/x/time/rate"

	"github.com/varvedb/varve/pkg/secret"
)

// alertmanager is one --alertmanager.url.
type alertmanager struct {
	lookup string // "dns", "dnssrv", or empty if the host is used as it is.
	url    *url.URL
	config commonconfig.HTTPClientConfig
	client *http.Client // Set by newSender.
}

func parseAlertmanagers(c Config) (list []alertmanager, err error) {
	client := &commonconfig.DefaultHTTPClientConfig
	if c.AlertmanagerHTTPConfigFile != "" {
		if client, err = secret.LoadHTTPConfig(c.AlertmanagerHTTPConfigFile); err != nil {
			return nil, fmt.Errorf("--alertmanager.http-config-file: %w", err)
		}
	}
	for i, text := range c.AlertmanagerURLs {
		u, err := url.Parse(text)
		if err != nil {
			u = &url.URL{} // The error would quote the password.
		}
		am := alertmanager{url: u}
		if lookup, scheme, ok := strings.Cut(u.Scheme, "+"); ok && (lookup == "dns" || lookup == "dnssrv") {
			am.lookup = lookup
			u.Scheme = scheme
		}
		// An unescaped delimiter in a password would move the rest of it to where it is not redacted.
		misparsed := strings.Contains(u.Path+u.RawQuery+u.Fragment, "@")
		if u.Host == "" || (u.Scheme != "http" && u.Scheme != "https") || misparsed {
			return nil, fmt.Errorf("--alertmanager.url: URL %d is invalid: expected a value such as "+
				"http://alertmanager:9093, optionally with the prefix dns+ or dnssrv+; "+
				"repeat the flag for each Alertmanager", i+1)
		}

		if strings.Contains(u.Host+u.Path, ",") {
			return nil, fmt.Errorf("--alertmanager.url: URL %d has a comma; repeat the flag for each Alertmanager", i+1)
		}

		am.config = *client
		if u.User != nil {
			password, _ := u.User.Password()
			am.config.BasicAuth = &commonconfig.BasicAuth{Username: u.User.Username(), Password: commonconfig.Secret(password)}
		}
		if am.lookup == "dns" && am.config.TLSConfig.ServerName == "" {
			am.config.TLSConfig.ServerName = u.Hostname() // Requests go to IP addresses, but certificates name the host.
		}
		if err := am.config.Validate(); err != nil {
			return nil, fmt.Errorf("--alertmanager.url: URL %d: %w", i+1, err)
		}
		list = append(list, am)
	}
	return list, nil
}

// resolve returns the addresses of the Alertmanagers behind the URL.
func (am alertmanager) resolve(ctx context.Context, resolver Resolver) (addresses []string, err error) {
	switch am.lookup {
	case "dns":
		ips, err := resolver.LookupHost(ctx, am.url.Hostname())
		for _, ip := range ips {
			addresses = append(addresses, net.JoinHostPort(ip, cmp.Or(am.url.Port(), "9093")))
		}
		return addresses, err
	case "dnssrv":
		_, records, err := resolver.LookupSRV(ctx, "", "", am.url.Hostname())
		for _, r := range records {
			addresses = append(addresses, net.JoinHostPort(strings.TrimSuffix(r.Target, "."), strconv.Itoa(int(r.Port))))
		}
		return addresses, err
	}
	return []string{am.url.Host}, nil
}

// apiURL returns the root of the API at one of the addresses, without credentials.
func (am alertmanager) apiURL(address string) *url.URL {
	return &url.URL{Scheme: am.url.Scheme, Host: address, Path: path.Join("/", am.url.Path, "api/v2")}
}

const (
	resolveInterval = 30 * time.Second
	requestTimeout  = 10 * time.Second
	// probeInterval is how often an idle Alertmanager gets an empty batch, which shows whether alerts would reach it.
	probeInterval = 30 * time.Second
	// drainTimeout bounds the shutdown, because an Alertmanager that hangs takes one timeout for each queued batch.
	drainTimeout = 5 * time.Second
)

// sender delivers notifications. Each Alertmanager has its own queue, so one that hangs does not delay the others. It
// replaces Prometheus' notifier, whose queues are first in, first out, and uses its names for the metrics it has.
type sender struct {
	alertmanagers []alertmanager
	resolver      Resolver
	do            func(*http.Client, *http.Request) (*http.Response, error)
	log           *slog.Logger

	sent, dropped *prometheus.CounterVec
	queued, up    *prometheus.GaugeVec

	// addresses is parallel to alertmanagers, and holds the last successful lookup of each. Only discover uses it.
	addresses [][]string
	running   sync.WaitGroup
	unheard   rate.Sometimes // Limits the warnings about the lack of Alertmanagers.

	mu      sync.Mutex
	targets map[string]*target // By URL.
}

// target is one Alertmanager.
type target struct {
	url     string // Without credentials.
	client  *http.Client
	queue   fairQueue   // Guarded by sender.mu.
	failing atomic.Bool // The last request failed.
	wake    chan struct{}
	cancel  context.CancelFunc
}

func newSender(cfg Config, opts Options) (*sender, error) {
	list, err := parseAlertmanagers(cfg)
	if err != nil {
		return nil, err
	}
	for i, am := range list {
		if list[i].client, err = secret.NewClient(am.config, "alertmanager"); err != nil {
			return nil, fmt.Errorf("--alertmanager.url: URL %d: %w", i+1, err)
		}
	}
	factory := promauto.With(opts.Registerer)
	byTarget := []string{"alertmanager"}
	s := &sender{
		alertmanagers: list,
		resolver:      cmp.Or[Resolver](opts.Resolver, net.DefaultResolver),
		do:            opts.Do,
		log:           opts.Logger,
		addresses:     make([][]string, len(list)),
		targets:       map[string]*target{},
		unheard:       rate.Sometimes{Interval: time.Hour},
		sent: factory.NewCounterVec(prometheus.CounterOpts{
			Name: "prometheus_notifications_sent_total", Help: "Alerts that an Alertmanager has accepted.",
		}, byTarget),
		dropped: factory.NewCounterVec(prometheus.CounterOpts{
			Name: "prometheus_notifications_dropped_total", Help: "Alerts that were lost to a failed request or a full queue.",
		}, byTarget),
		queued: factory.NewGaugeVec(prometheus.GaugeOpts{
			Name: "prometheus_notifications_queue_length", Help: "Alerts that are waiting for an Alertmanager.",
		}, byTarget),
		up: factory.NewGaugeVec(prometheus.GaugeOpts{
			Name: "varve_ruler_alertmanager_up",
			Help: "Whether an Alertmanager accepted the last batch of alerts. Empty batches are sent while none fire.",
		}, byTarget),
	}
	factory.NewGaugeFunc(prometheus.GaugeOpts{
		Name: "prometheus_notifications_alertmanagers_discovered", Help: "Alertmanagers that alerts are sent to.",
	}, func() float64 { return float64(len(s.urls())) })
	if s.do == nil {
		s.do = (*http.Client).Do
	}
	return s, nil
}

// urls returns the URLs of the current Alertmanagers.
func (s *sender) urls() []string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Collect(maps.Keys(s.targets))
}

// failing reports whether Alertmanagers are configured, but each is unresolved or has failed its last request.
func (s *sender) failing() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, t := range s.targets {
		if !t.failing.Load() {
			return false
		}
	}
	return len(s.alertmanagers) > 0
}

// start resolves the Alertmanagers once, and then keeps them up to date until stop is called. Nothing may be sent after
// that.
func (s *sender) start() (stop func()) {
	sendCtx, abort := context.WithCancel(context.Background())
	discoverCtx, stopDiscovery := context.WithCancel(sendCtx)
	s.setTargets(sendCtx, s.discover(discoverCtx))
	var discovery sync.WaitGroup
	discovery.Go(func() {
		for sleep(discoverCtx, resolveInterval) {
			s.setTargets(sendCtx, s.discover(discoverCtx))
		}
	})
	return func() {
		defer abort()
		stopDiscovery()
		discovery.Wait()
		timeout := time.AfterFunc(drainTimeout, func() {
			s.log.Warn("timed out sending the remaining alerts")
			abort()
		})
		defer timeout.Stop()
		s.drain()
	}
}

// drain removes all targets, and waits until they have emptied their queues.
func (s *sender) drain() {
	s.mu.Lock()
	for _, t := range s.targets {
		close(t.wake)
	}
	clear(s.targets)
	s.mu.Unlock()
	s.running.Wait()
}

// discover returns the client for the URL of each Alertmanager. A failed lookup keeps the previous addresses.
func (s *sender) discover(ctx context.Context) map[string]*http.Client {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	clients := map[string]*http.Client{}
	for i, am := range s.alertmanagers {
		if addresses, err := am.resolve(ctx, s.resolver); len(addresses) > 0 {
			s.addresses[i] = addresses
		} else if !errors.Is(ctx.Err(), context.Canceled) {
			s.log.Warn("failed to resolve Alertmanager", "host", am.url.Host, "err", err)
		}
		for _, address := range s.addresses[i] {
			clients[am.apiURL(address).JoinPath("alerts").String()] = am.client
		}
	}
	return clients
}

// setTargets starts the new targets, and stops those that are gone.
func (s *sender) setTargets(ctx context.Context, clients map[string]*http.Client) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for u, t := range s.targets {
		if clients[u] == nil {
			t.cancel()
			delete(s.targets, u)
		}
	}
	for u, client := range clients {
		if s.targets[u] == nil {
			ctx, cancel := context.WithCancel(ctx)
			t := &target{url: u, client: client, wake: make(chan struct{}, 1), cancel: cancel}
			s.targets[u] = t
			s.dropped.WithLabelValues(u) // An alert on its rate needs the initial zero.
			s.running.Go(func() { s.serve(ctx, t) })
		}
	}
}

// send queues notifications for all Alertmanagers. They must not be modified afterward.
func (s *sender) send(list []*notification) {
	if len(s.alertmanagers) == 0 && len(list) > 0 {
		s.unheard.Do(func() { s.log.Warn(NoAlertmanager) })
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, t := range s.targets {
		dropped := 0
		for _, n := range list {
			dropped += t.queue.push(n)
		}
		s.dropped.WithLabelValues(t.url).Add(float64(dropped))
		s.queued.WithLabelValues(t.url).Set(float64(t.queue.len))
		select {
		case t.wake <- struct{}{}:
		default:
		}
	}
}

// serve empties a target's queue until ctx is canceled, or until it is empty and t.wake has been closed. A batch that
// fails is dropped, because its alerts are sent again after resendInterval.
func (s *sender) serve(ctx context.Context, t *target) {
	defer s.queued.DeleteLabelValues(t.url)
	defer s.dropped.DeleteLabelValues(t.url)
	defer s.sent.DeleteLabelValues(t.url)
	defer s.up.DeleteLabelValues(t.url)
	probe := time.NewTimer(0)
	defer probe.Stop()

	open := true // Whether t.wake is still open.
	for ctx.Err() == nil {
		if batch := s.nextBatch(t); len(batch) > 0 {
			s.deliver(ctx, t, batch)
			// Firing alerts are sent again before this timer expires. An Alertmanager that rejects them might accept an
			// empty probe, which would then mark it as up.
			probe.Reset(resendInterval + probeInterval)
			continue
		}
		if !open {
			return
		}
		select {
		case _, open = <-t.wake:
		case <-probe.C:
			s.deliver(ctx, t, []*notification{}) // Not nil, which JSON would encode as null.
			probe.Reset(probeInterval)
		case <-ctx.Done():
		}
	}
}

// deliver sends a batch and records the outcome.
func (s *sender) deliver(ctx context.Context, t *target, batch []*notification) {
	err := s.post(ctx, t, batch)
	if ctx.Err() != nil {
		return
	}
	t.failing.Store(err != nil)
	if err != nil {
		s.up.WithLabelValues(t.url).Set(0)
		s.dropped.WithLabelValues(t.url).Add(float64(len(batch)))
		s.log.Error("failed to send alerts", "alertmanager", t.url, "count", len(batch), "err", err)
		return
	}
	s.up.WithLabelValues(t.url).Set(1)
	s.sent.WithLabelValues(t.url).Add(float64(len(batch)))
}

func (s *sender) nextBatch(t *target) []*notification {
	s.mu.Lock()
	defer s.mu.Unlock()
	batch := t.queue.popBatch()
	s.queued.WithLabelValues(t.url).Set(float64(t.queue.len))
	return batch
}

func (s *sender) post(ctx context.Context, t *target, batch []*notification) error {
	body, err := json.Marshal(batch)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, t.url, bytes.NewReader(body))
	if err != nil {
		return err
	}
	req.Header.Set("Content-Type", "application/json")
	resp, err := s.do(t.client, req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	_, _ = io.Copy(io.Discard, resp.Body) // Lets the connection be reused. Not logged, as it may quote credentials.
	if resp.StatusCode/100 != 2 {
		return fmt.Errorf("bad response status %s", resp.Status)
	}
	if resp.Request.Method != http.MethodPost { // net/http follows a 301, 302 or 303 with a GET that has no body.
		return errors.New("request was redirected without its alerts")
	}
	if strings.HasPrefix(resp.Header.Get("Content-Type"), "text/html") {
		return errors.New("response is a web page, not that of an Alertmanager")
	}
	return nil
}
