// Package alertmanager delivers alerts to the Alertmanagers, and manages each tenant's silences there.
//
// The [Outbox] of a group decides when its alerts are sent, and the [Client] queues and posts them. Varve sends
// silenced alerts too: Alertmanager mutes them. silence.go checks which silences a tenant may create, see and expire,
// and which of its alerts they match.
package alertmanager

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"math"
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

	"github.com/varvedb/varve/pkg/fair"
	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/secret"
	"github.com/varvedb/varve/ruler/host"
)

// Config names the Alertmanagers.
type Config struct {
	// URLs may have the prefix dns+ or dnssrv+, and a user name and password.
	URLs []string
	// HTTPConfigFile names a file with Prometheus' HTTP client settings. It may be empty.
	HTTPConfigFile string
	// ExternalURL is where users reach Alertmanager. If it is nil, the first of URLs is.
	ExternalURL *url.URL
}

// Validate returns an error for an invalid setting.
func (c Config) Validate() error {
	if u := c.ExternalURL; u != nil {
		isWeb := u.Scheme == "http" || u.Scheme == "https"
		if !isWeb || u.Host == "" {
			return fmt.Errorf("--alertmanager.external-url: must be an http or https URL, got %q", u.Redacted())
		}
	}
	_, err := parseAlertmanagers(c)
	return err
}

// Options says how to look up Alertmanagers and send alerts to them. Both default to the network.
type Options struct {
	Resolver Resolver
	Do       func(*http.Client, *http.Request) (*http.Response, error)
}

// Resolver is implemented by net.Resolver.
type Resolver interface {
	LookupHost(ctx context.Context, host string) ([]string, error)
	LookupSRV(ctx context.Context, service, proto, name string) (string, []*net.SRV, error)
}

// Warnings that nobody is notified. The UI recognizes them by their text.
const (
	NoAlertmanager = "alerts are firing, but nobody is notified: set --alertmanager.url"
	NoDelivery     = "alerts reach no Alertmanager, so nobody is notified: check --alertmanager.url and the rulers' logs"
)

// endpoint is one --alertmanager.url.
type endpoint struct {
	lookup string // "dns", "dnssrv", or empty if the host is used as it is.
	url    *url.URL
	config commonconfig.HTTPClientConfig
	do     func(*http.Request) (*http.Response, error) // Set by NewClient.
}

func parseAlertmanagers(c Config) (list []endpoint, err error) {
	client := &commonconfig.DefaultHTTPClientConfig
	if c.HTTPConfigFile != "" {
		if client, err = secret.LoadHTTPConfig(c.HTTPConfigFile); err != nil {
			return nil, fmt.Errorf("--alertmanager.http-config-file: %w", err)
		}
	}
	for i, text := range c.URLs {
		u, err := url.Parse(text)
		if err != nil {
			u = &url.URL{} // The error would quote the password.
		}
		am := endpoint{url: u}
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
func (am endpoint) resolve(ctx context.Context, resolver Resolver) (addresses []string, err error) {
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

// server is one of the Alertmanagers behind an endpoint.
type server struct {
	base *url.URL // The root of its API, without credentials.
	do   func(*http.Request) (*http.Response, error)
}

// at returns the server at one of the addresses.
func (am endpoint) at(address string) server {
	base := &url.URL{Scheme: am.url.Scheme, Host: address, Path: path.Join("/", am.url.Path, "api/v2")}
	return server{base: base, do: am.do}
}

// call passes the response to read, unless that is nil. Its errors omit the response, which may quote credentials.
func (a server) call(
	ctx context.Context, method string, u *url.URL, body []byte, read func(*http.Response) error,
) error {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, method, u.String(), bytes.NewReader(body))
	if err != nil {
		return err
	}
	req.Header.Set("Content-Type", "application/json")
	resp, err := a.do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	switch {
	case resp.StatusCode/100 != 2:
		return fmt.Errorf("%s: bad response status %d", req.URL, resp.StatusCode)
	case resp.Request.Method != method: // net/http follows a 301, 302 or 303 with a GET that has no body.
		return fmt.Errorf("%s: a redirect has turned the request into a %s", req.URL, resp.Request.Method)
	case read == nil:
		return nil
	}
	if err := read(resp); err != nil {
		return fmt.Errorf("%s: read response: %w", req.URL, err)
	}
	return nil
}

const (
	resolveInterval = 30 * time.Second
	requestTimeout  = 10 * time.Second
	// probeInterval is how often an idle Alertmanager gets an empty batch, which shows whether alerts would reach it.
	probeInterval = 30 * time.Second
	// drainTimeout bounds the shutdown, because an Alertmanager that hangs takes one timeout for each queued batch.
	drainTimeout = 5 * time.Second
)

// Client delivers notifications. Each Alertmanager has its own queue, so one that hangs does not delay the others. It
// replaces Prometheus' notifier, whose queues are first in, first out, and uses its names for the metrics it has. It is
// safe for concurrent use.
type Client struct {
	host          *host.Host
	externalURL   *url.URL
	alertmanagers []endpoint
	resolver      Resolver
	// silencing admits one new silence of each tenant, so that concurrent ones cannot together exceed its limits.
	silencing *fair.Gate

	sent, dropped *prometheus.CounterVec
	queued, up    *prometheus.GaugeVec

	// addresses is parallel to alertmanagers, and holds the last successful lookup of each. Only discover uses it.
	addresses [][]string
	running   sync.WaitGroup
	unheard   rate.Sometimes // Limits the warnings about the lack of Alertmanagers.

	mu      sync.Mutex
	targets map[string]*target // By URL.
}

// target is a server that gets alerts.
type target struct {
	server
	url     string      // That of its alerts.
	queue   fairQueue   // Guarded by Client.mu.
	failing atomic.Bool // The last request failed.
	wake    chan struct{}
	cancel  context.CancelFunc
}

// NewClient returns a Client, which sends no alerts before Start.
func NewClient(h *host.Host, cfg Config, opts Options) (*Client, error) {
	list, err := parseAlertmanagers(cfg)
	if err != nil {
		return nil, err
	}
	do := opts.Do
	if do == nil {
		do = (*http.Client).Do
	}
	for i, am := range list {
		client, err := secret.NewClient(am.config, "alertmanager")
		if err != nil {
			return nil, fmt.Errorf("--alertmanager.url: URL %d: %w", i+1, err)
		}
		list[i].do = func(req *http.Request) (*http.Response, error) { return do(client, req) }
	}
	const label = "alertmanager"
	c := &Client{
		host:          h,
		externalURL:   cfg.ExternalURL,
		silencing:     fair.NewGate(math.MaxInt32, host.OnePerTenant),
		alertmanagers: list,
		resolver:      cmp.Or[Resolver](opts.Resolver, net.DefaultResolver),
		addresses:     make([][]string, len(list)),
		targets:       map[string]*target{},
		unheard:       rate.Sometimes{Interval: time.Hour},

		sent: h.NewCounter("prometheus_notifications_sent_total", "Alerts that an Alertmanager has accepted.", label),
		dropped: h.NewCounter("prometheus_notifications_dropped_total",
			"Alerts that were lost to a failed request or a full queue.", label),
		queued: h.NewGaugeVec("prometheus_notifications_queue_length", "Alerts that are waiting for an Alertmanager.", label),
		up: h.NewGaugeVec("varve_ruler_alertmanager_up",
			"Whether an Alertmanager accepted the last batch of alerts. Empty batches are sent while none fire.", label),
	}
	promauto.With(h.Registerer).NewGaugeFunc(prometheus.GaugeOpts{
		Name: "prometheus_notifications_alertmanagers_discovered", Help: "Alertmanagers that alerts are sent to.",
	}, func() float64 { return float64(len(c.URLs())) })
	return c, nil
}

// URLs returns the URLs of the current Alertmanagers.
func (c *Client) URLs() []string {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.Collect(maps.Keys(c.targets))
}

// IsConfigured reports whether there is an --alertmanager.url.
func (c *Client) IsConfigured() bool { return len(c.alertmanagers) > 0 }

// Page returns the URL of Alertmanager's UI, without credentials, or "" if it is unknown.
func (c *Client) Page() string {
	page := c.externalURL
	if page == nil && len(c.alertmanagers) > 0 {
		page = c.alertmanagers[0].url
	}
	if page == nil {
		return ""
	}
	return page.Scheme + "://" + page.Host + strings.TrimSuffix(page.EscapedPath(), "/")
}

// Failing reports whether Alertmanagers are configured, but each is unresolved or has failed its last request.
func (c *Client) Failing() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, t := range c.targets {
		if !t.failing.Load() {
			return false
		}
	}
	return c.IsConfigured()
}

// Start resolves the Alertmanagers once, and then keeps them up to date until stop is called. Nothing may be sent after
// that.
func (c *Client) Start() (stop func()) {
	sendCtx, abort := context.WithCancel(context.Background())
	discoverCtx, stopDiscovery := context.WithCancel(sendCtx)
	c.setTargets(sendCtx, c.discover(discoverCtx))
	var discovery sync.WaitGroup
	discovery.Go(func() {
		for loop.Sleep(discoverCtx, resolveInterval) == nil {
			c.setTargets(sendCtx, c.discover(discoverCtx))
		}
	})
	return func() {
		defer abort()
		stopDiscovery()
		discovery.Wait()
		timeout := time.AfterFunc(drainTimeout, func() {
			c.host.Logger.Warn("timed out sending the remaining alerts")
			abort()
		})
		defer timeout.Stop()
		c.drain()
	}
}

// drain removes all targets, and waits until they have emptied their queues.
func (c *Client) drain() {
	c.mu.Lock()
	for _, t := range c.targets {
		close(t.wake)
	}
	clear(c.targets)
	c.mu.Unlock()
	c.running.Wait()
}

// discover returns the Alertmanagers, by the URL of their alerts. A failed lookup keeps the previous addresses.
func (c *Client) discover(ctx context.Context) map[string]server {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	servers := map[string]server{}
	for i, am := range c.alertmanagers {
		if addresses, err := am.resolve(ctx, c.resolver); len(addresses) > 0 {
			c.addresses[i] = addresses
		} else if !errors.Is(ctx.Err(), context.Canceled) {
			c.host.Logger.Warn("failed to resolve Alertmanager", "host", am.url.Host, "err", err)
		}
		for _, address := range c.addresses[i] {
			s := am.at(address)
			servers[s.base.JoinPath("alerts").String()] = s
		}
	}
	return servers
}

// setTargets starts the new targets, and stops those that are gone.
func (c *Client) setTargets(ctx context.Context, servers map[string]server) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for u, t := range c.targets {
		if _, exists := servers[u]; !exists {
			t.cancel()
			delete(c.targets, u)
		}
	}
	for u, s := range servers {
		if c.targets[u] == nil {
			ctx, cancel := context.WithCancel(ctx)
			t := &target{server: s, url: u, wake: make(chan struct{}, 1), cancel: cancel}
			c.targets[u] = t
			c.dropped.WithLabelValues(u) // An alert on its rate needs the initial zero.
			c.running.Go(func() { c.serve(ctx, t) })
		}
	}
}

// send queues notifications for all Alertmanagers. They must not be modified afterward.
func (c *Client) send(list []*notification) {
	if !c.IsConfigured() && len(list) > 0 {
		c.unheard.Do(func() { c.host.Logger.Warn(NoAlertmanager) })
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, t := range c.targets {
		dropped := 0
		for _, n := range list {
			dropped += t.queue.push(n)
		}
		c.dropped.WithLabelValues(t.url).Add(float64(dropped))
		c.queued.WithLabelValues(t.url).Set(float64(t.queue.len))
		loop.Notify(t.wake)
	}
}

// serve empties a target's queue until ctx is canceled, or until it is empty and t.wake has been closed. A batch that
// fails is dropped, because its alerts are sent again after ResendInterval.
func (c *Client) serve(ctx context.Context, t *target) {
	defer c.queued.DeleteLabelValues(t.url)
	defer c.dropped.DeleteLabelValues(t.url)
	defer c.sent.DeleteLabelValues(t.url)
	defer c.up.DeleteLabelValues(t.url)
	probe := time.NewTimer(0)
	defer probe.Stop()

	open := true // Whether t.wake is still open.
	for ctx.Err() == nil {
		if batch := c.nextBatch(t); len(batch) > 0 {
			c.deliver(ctx, t, batch)
			// Firing alerts are sent again before this timer expires. An Alertmanager that rejects them might accept an
			// empty probe, which would then mark it as up.
			probe.Reset(ResendInterval + probeInterval)
			continue
		}
		if !open {
			return
		}
		select {
		case _, open = <-t.wake:
		case <-probe.C:
			c.deliver(ctx, t, []*notification{}) // Not nil, which JSON would encode as null.
			probe.Reset(probeInterval)
		case <-ctx.Done():
		}
	}
}

// deliver sends a batch and records the outcome.
func (c *Client) deliver(ctx context.Context, t *target, batch []*notification) {
	err := t.post(ctx, batch)
	if ctx.Err() != nil {
		return
	}
	t.failing.Store(err != nil)
	if err != nil {
		c.up.WithLabelValues(t.url).Set(0)
		c.dropped.WithLabelValues(t.url).Add(float64(len(batch)))
		c.host.Logger.Error("failed to send alerts", "alertmanager", t.url, "count", len(batch), "err", err)
		return
	}
	c.up.WithLabelValues(t.url).Set(1)
	c.sent.WithLabelValues(t.url).Add(float64(len(batch)))
}

func (c *Client) nextBatch(t *target) []*notification {
	c.mu.Lock()
	defer c.mu.Unlock()
	batch := t.queue.popBatch()
	c.queued.WithLabelValues(t.url).Set(float64(t.queue.len))
	return batch
}

func (a server) post(ctx context.Context, batch []*notification) error {
	body, err := json.Marshal(batch)
	if err != nil {
		return err
	}
	return a.call(ctx, http.MethodPost, a.base.JoinPath("alerts"), body, func(resp *http.Response) error {
		_, _ = io.Copy(io.Discard, resp.Body) // Lets the connection be reused.
		if strings.HasPrefix(resp.Header.Get("Content-Type"), "text/html") {
			return errors.New("it is a web page, not that of an Alertmanager")
		}
		return nil
	})
}
