package ruler

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	commonconfig "github.com/prometheus/common/config"
	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/config"
	"github.com/prometheus/prometheus/discovery/targetgroup"
	"github.com/prometheus/prometheus/notifier"

	"github.com/varvedb/varve/pkg/secret"
)

// alertmanager is one --alertmanager.url.
type alertmanager struct {
	lookup string // "dns", "dnssrv", or empty if the host is used as it is.
	url    *url.URL
	config config.AlertmanagerConfig
}

func parseAlertmanagers(c Config) (list []alertmanager, err error) {
	client := &commonconfig.DefaultHTTPClientConfig
	if c.AlertmanagerHTTPConfigFile != "" {
		if client, _, err = commonconfig.LoadHTTPConfigFile(c.AlertmanagerHTTPConfigFile); err != nil {
			// Other errors quote values, which may be secrets.
			if !errors.As(err, new(*fs.PathError)) && !strings.HasPrefix(err.Error(), "at most one of") {
				err = secret.YAMLError(err)
			}
			return nil, fmt.Errorf("--alertmanager.http-config-file: %w", err)
		}
	}
	for i, text := range c.AlertmanagerURLs {
		u, err := url.Parse(text)
		if err != nil {
			u = &url.URL{} // The error would quote the password.
		}
		am := alertmanager{url: u, config: config.DefaultAlertmanagerConfig}
		if lookup, scheme, ok := strings.Cut(u.Scheme, "+"); ok && (lookup == "dns" || lookup == "dnssrv") {
			am.lookup, u.Scheme = lookup, scheme
		}
		// An unescaped delimiter in a password would move the rest of it to where it is not redacted.
		misparsed := strings.Contains(u.Path+u.RawQuery+u.Fragment, "@")
		if u.Host == "" || u.Scheme != "http" && u.Scheme != "https" || misparsed {
			return nil, fmt.Errorf("--alertmanager.url: URL %d is invalid: expected a value such as "+
				"http://alertmanager:9093, optionally with the prefix dns+ or dnssrv+", i+1)
		}
		am.config.Scheme, am.config.PathPrefix, am.config.HTTPClientConfig = u.Scheme, u.Path, *client
		client := &am.config.HTTPClientConfig
		if password, _ := u.User.Password(); u.User != nil {
			client.BasicAuth = &commonconfig.BasicAuth{Username: u.User.Username(), Password: commonconfig.Secret(password)}
		}
		if am.lookup == "dns" {
			client.TLSConfig.ServerName = cmp.Or(client.TLSConfig.ServerName, u.Hostname())
		}
		if err := client.Validate(); err != nil {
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

const (
	// queueCapacity is the number of alerts that can wait for one Alertmanager. A fleet-wide event makes one per GPU.
	queueCapacity   = 200_000
	resolveInterval = 30 * time.Second
	// drainTimeout bounds the shutdown, because an Alertmanager that hangs takes one timeout for each queued batch.
	drainTimeout = 5 * time.Second
)

// sender passes alerts to Prometheus' notifier, which has a separate queue for each Alertmanager.
type sender struct {
	*notifier.Manager
	alertmanagers []alertmanager
	resolver      Resolver
	log           *slog.Logger
	// addresses holds the current []string of each Alertmanager URL, by its index.
	addresses sync.Map
}

func newSender(cfg Config, opts Options) (*sender, error) {
	list, err := parseAlertmanagers(cfg)
	if err != nil {
		return nil, err
	}
	s := &sender{alertmanagers: list, resolver: cmp.Or[Resolver](opts.Resolver, net.DefaultResolver), log: opts.Logger}
	if opts.Do == nil {
		opts.Do = (*http.Client).Do
	}
	s.Manager = notifier.NewManager(&notifier.Options{
		QueueCapacity: queueCapacity, DrainOnShutdown: true, Registerer: opts.Registerer,
		Do: func(ctx context.Context, client *http.Client, req *http.Request) (*http.Response, error) {
			// The notifier drains the queue of an address that is gone, and blocks all other alerts until that is done.
			if !s.isCurrent(req.URL.Host) {
				return nil, errors.New("the address is no longer in use")
			}
			return opts.Do(client, req.WithContext(ctx))
		},
	}, model.UTF8Validation, opts.Logger)
	var c config.Config
	for i := range list {
		c.AlertingConfig.AlertmanagerConfigs = append(c.AlertingConfig.AlertmanagerConfigs, &list[i].config)
	}
	return s, s.ApplyConfig(&c)
}

func (s *sender) isCurrent(address string) bool {
	for _, addresses := range s.addresses.Range {
		if slices.Contains(addresses.([]string), address) {
			return true
		}
	}
	return false
}

// start resolves the Alertmanagers once, and then keeps them up to date until stop is called.
func (s *sender) start() (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	targets, done := make(chan map[string][]*targetgroup.Group), make(chan struct{})
	go func() {
		defer close(done)
		s.Run(targets)
	}()
	targets <- s.discover(ctx)
	targets <- nil // Its receipt shows that the previous update has been applied.
	go func() {
		for sleep(ctx, resolveInterval) {
			select {
			case targets <- s.discover(ctx):
			case <-ctx.Done():
			}
		}
	}()
	return func() {
		cancel()
		s.Stop()
		select {
		case <-done:
		case <-time.After(drainTimeout):
			s.log.Warn("timed out sending the remaining alerts")
			s.addresses.Clear()
		}
	}
}

// discover leaves out the URLs that it cannot resolve, which keeps their previous addresses.
func (s *sender) discover(ctx context.Context) map[string][]*targetgroup.Group {
	ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	sets := map[string][]*targetgroup.Group{}
	for i, am := range s.alertmanagers {
		addresses, err := am.resolve(ctx, s.resolver)
		if len(addresses) == 0 {
			if !errors.Is(ctx.Err(), context.Canceled) {
				s.log.Warn("failed to resolve Alertmanager", "host", am.url.Host, "err", err)
			}
			continue
		}
		s.addresses.Store(i, addresses)
		group := &targetgroup.Group{}
		for _, address := range addresses {
			group.Targets = append(group.Targets, model.LabelSet{model.AddressLabel: model.LabelValue(address)})
		}
		sets[fmt.Sprintf("config-%d", i)] = []*targetgroup.Group{group} // See config.AlertmanagerConfigs.ToMap.
	}
	return sets
}
