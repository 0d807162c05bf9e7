package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"time"

	"github.com/varvedb/varve/simulator/fleet"
)

type routingCommand struct {
	Nodes  int      `default:"4" help:"Nodes of 8 GPUs, with all that kube-prometheus scrapes."`
	Shards int      `default:"6" help:"HA pairs of Prometheus servers that divide the targets. Each server is a sender."`
	Rounds int      `default:"15" help:"Scrapes of each target. With too few, random routing does not fill the caches."`
	Routes []string `enum:"random,even,nginx" default:"random,even" help:"How requests reach the distributors: ${enum}."`

	Nginx       string `default:"nginx" help:"Binary for the route nginx."`
	NginxConfig string `default:"deploy/examples/nginx/varve-write.conf" help:"Configuration for the route nginx."`
}

// Validate is called by the flag parser.
func (c *routingCommand) Validate() error {
	if c.Nodes < 1 || c.Rounds < 1 || c.Shards < 1 || c.Shards > 100 {
		return errors.New("--nodes and --rounds must be positive, and --shards must be from 1 to 100")
	}
	return nil
}

// Run sends the same requests to a new cluster for each route, and reports the memory of its distributors.
func (c *routingCommand) Run(ctx context.Context, targets []*target, stdout io.Writer) error {
	if err := requireKinds(targets, varveKind); err != nil {
		return err
	}
	senders, err := c.record(ctx)
	if err != nil {
		return fmt.Errorf("generate load: %w", err)
	}
	series := 0
	for _, sender := range senders {
		series += sender.series
	}
	fmt.Fprintf(stdout, "\n%d senders with %d active series in all.\n", len(senders), series)

	results := newTable("Store", "Route", "Process", "Cached series", "Label cache, MB", "Live heap at the start, MB",
		"Live heap, MB", "Anonymous memory, MB")
	defer func() { results.write(stdout) }()
	for _, t := range targets {
		for _, route := range c.Routes {
			measure := func(s *store) error { return c.measure(ctx, s, route, senders, &results) }
			if err := withStore(ctx, t, []string{"--gpu.model=false"}, measure); err != nil {
				return fmt.Errorf("%s, route %s: %w", t.name, route, err)
			}
		}
	}
	return nil
}

// record returns the requests of each sender.
func (c *routingCommand) record(ctx context.Context) ([]recording, error) {
	const interval, queues = 30 * time.Second, 4
	l := &load{loadFlags: loadFlags{Interval: interval, Batch: 2000}, nodes: c.Nodes}
	l.start = time.Now().Add(-time.Duration(c.Rounds) * interval).UnixMilli()
	site, err := newSite(l)
	if err != nil {
		return nil, err
	}
	shards := make([][]*fleet.Target, c.Shards)
	for i := range site.Targets() {
		shard := mix(i) % int64(c.Shards)
		shards[shard] = append(shards[shard], &site.Targets()[i])
	}
	senders := make([]recording, c.Shards*len(haPair))
	err = inParallel(ctx, len(senders), func(i int) error {
		senders[i] = newSiteServer(l, site, shards[i%c.Shards], i/c.Shards, queues).record(ctx, c.Rounds)
		return ctx.Err()
	})
	return senders, err
}

func (c *routingCommand) measure(ctx context.Context, s *store, route string, senders []recording, results *table,
) error {
	distributors := s.processesOf("distributor")
	if len(distributors) == 0 {
		return errors.New("the store has no distributors: use --store=varve-cluster,distributor=3")
	}
	heapAtStart := map[*process]int64{}
	for _, p := range distributors {
		f, err := p.footprint(ctx)
		if err != nil {
			return err
		}
		heapAtStart[p] = f.liveHeap
	}

	var choose func(sender int) (url string)
	switch route {
	case "random":
		choose = func(int) string { return distributors[rand.IntN(len(distributors))].url }
	case "even":
		choose = func(sender int) string { return distributors[sender%len(distributors)].url }
	case "nginx":
		url, stop, err := c.startNginx(ctx, s.dir, distributors)
		if err != nil {
			return fmt.Errorf("start nginx: %w", err)
		}
		defer stop()
		choose = func(int) string { return url }
	}
	if err := c.send(ctx, senders, choose); err != nil {
		return err
	}

	for _, p := range distributors {
		f, err := p.footprint(ctx)
		if err != nil {
			return err
		}
		series, err := sumMetrics(ctx, []*process{p}, "varve_distributor_label_cache_series")
		if err != nil {
			return err
		}
		cacheBytes, err := sumMetrics(ctx, []*process{p}, "varve_cache_bytes") // A distributor has no other cache.
		if err != nil {
			return err
		}
		results.add(s.name, route, p.name, int(series), cacheBytes/1e6, megabytes(heapAtStart[p]),
			megabytes(f.liveHeap), megabytes(f.anonymous))
	}
	return nil
}

// send sends each request to the URL that choose returns. Each sender has a loopback address of its own.
func (c *routingCommand) send(ctx context.Context, senders []recording, choose func(sender int) string) error {
	var endpoints []endpoint
	for i := range senders {
		dialer := &net.Dialer{LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 0, 0, byte(2+i))}}
		e := newEndpoint("", "", nil)
		e.client = &http.Client{Transport: &http.Transport{DialContext: dialer.DialContext}}
		defer e.client.CloseIdleConnections()
		endpoints = append(endpoints, e)
	}
	for round := range c.Rounds {
		for i, e := range endpoints {
			for _, req := range senders[i].requests[round] {
				e.writeURL = choose(i) + "/api/v1/write"
				if _, err := e.write(ctx, req); err != nil {
					return err
				}
			}
		}
	}
	return nil
}

// nginxMain runs nginx as one process in the foreground, with all of its files in its prefix directory. The user
// matters only to root, for whom nginx would otherwise look up a group that not every system has.
const nginxMain = `daemon off; master_process off; user root; pid nginx.pid; events {}
http {
  access_log off;
  client_body_temp_path tmp; proxy_temp_path tmp; fastcgi_temp_path tmp; uwsgi_temp_path tmp; scgi_temp_path tmp;
  %s
}`

// exampleServers matches the list of distributors in the example configuration.
var exampleServers = regexp.MustCompile(`(\s+server distributor-\d+:9433;)+`)

// startNginx runs the example configuration, in which only the addresses are replaced.
func (c *routingCommand) startNginx(ctx context.Context, dir string, distributors []*process,
) (url string, stop func(), _ error) {
	example, err := os.ReadFile(c.NginxConfig)
	if err != nil {
		return "", nil, err
	}
	var servers strings.Builder
	for _, p := range distributors {
		fmt.Fprintf(&servers, "\nserver %s;", strings.TrimPrefix(p.url, "http://"))
	}
	address := freeAddress()
	config := exampleServers.ReplaceAllString(string(example), servers.String())
	config = strings.Replace(config, "listen 9433;", "listen "+address+";", 1)
	configPath := filepath.Join(dir, "nginx.conf")
	if err := os.WriteFile(configPath, fmt.Appendf(nil, nginxMain, config), 0o666); err != nil {
		return "", nil, err
	}

	logPath := filepath.Join(dir, "nginx.log")
	p := &process{
		spec: processSpec{Ready: "/-/ready"}, name: "nginx", url: "http://" + address, logPath: logPath,
		cmd: exec.Command(c.Nginx, "-p", dir, "-c", configPath, "-e", logPath), exited: make(chan struct{}),
	}
	if err := p.cmd.Start(); err != nil {
		return "", nil, err
	}
	go func() {
		_ = p.cmd.Wait() // The outcome is in ProcessState.
		close(p.exited)
	}()
	stop = func() {
		_ = p.cmd.Process.Kill() // It may already have exited.
		<-p.exited
	}
	if err := p.waitReady(ctx); err != nil {
		stop()
		return "", nil, err
	}
	return p.url, stop, nil
}
