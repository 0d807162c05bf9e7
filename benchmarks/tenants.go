package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"time"

	"github.com/varvedb/varve/simulator/fleet"
)

type tenantsCommand struct {
	Tenants  []int         `default:"1,200" help:"Number of tenants, for each run. Each tenant has one node with 8 GPUs."`
	Model    bool          `default:"true" negatable:"" help:"Compute the GPU model of each tenant."`
	Interval time.Duration `default:"30s" help:"Scrape interval."`
	WarmUp   time.Duration `default:"10m" help:"How long to send before counting requests."`
	Duration time.Duration `default:"7m" help:"How long to count requests."`
}

// Validate is called by the flag parser.
func (c *tenantsCommand) Validate() error {
	if c.Duration <= 0 || c.WarmUp < 2*c.Interval {
		return errors.New("--duration must be positive, and --warm-up at least twice --interval")
	}
	return nil
}

// Run reports what each process holds for small tenants that report in real time, and its requests to the bucket.
func (c *tenantsCommand) Run(ctx context.Context, targets []*target, stdout io.Writer) error {
	if err := requireKinds(targets, varveKind); err != nil {
		return err
	}
	results := newTable("Store", "Tenants", "Process", "Live heap, MB", "Anonymous memory, MB", "Goroutines",
		"Open files", "Disk, MB", "GET and HEAD an hour", "LIST an hour", "PUT an hour")
	defer func() { results.write(stdout) }()
	for _, t := range targets {
		for _, tenants := range c.Tenants {
			if err := withTempDir(func(dir string) error { return c.measure(ctx, t, dir, tenants, &results) }); err != nil {
				return fmt.Errorf("%s with %d tenants: %w", t.name, tenants, err)
			}
		}
	}
	return nil
}

func (c *tenantsCommand) measure(ctx context.Context, t *target, dir string, tenants int, results *table) error {
	// Each process reaches the bucket through a proxy of its own, which counts its requests.
	proxies := map[string]*slowS3{}
	bucket := newBucketName()
	for _, spec := range t.Processes {
		for _, name := range spec.names() {
			proxy, err := startSlowS3(0)
			if err != nil {
				return err
			}
			defer proxy.Close()
			if len(proxies) == 0 {
				if err := proxy.makeBucket(ctx, bucket); err != nil {
					return err
				}
			}
			proxies[name] = proxy
			if err := os.WriteFile(filepath.Join(dir, name+".yaml"), proxy.config(bucket), 0o666); err != nil {
				return err
			}
		}
	}
	// With the default offset, a busy machine would deliver samples late, and rulers would correct the model.
	s, err := startStore(ctx, t, dir, "--objstore.config-file={{dir}}/{{name}}.yaml", "--rules.query-offset=3m",
		fmt.Sprint("--gpu.model=", c.Model))
	if err != nil {
		return err
	}
	defer s.kill()

	stream, err := c.warmUp(ctx, s, tenants)
	if err != nil {
		return err
	}
	for _, proxy := range proxies {
		proxy.resetCounts()
	}
	start := time.Now()
	if err := stream.sendLive(ctx, start.Sub(time.UnixMilli(stream.start))+c.Duration); err != nil {
		return err
	}
	hours := time.Since(start).Hours()
	requests := map[string]map[string]int{}
	for name, proxy := range proxies {
		requests[name] = proxy.requestsByOperation()
	}

	for _, p := range s.processes {
		f, err := p.footprint(ctx)
		if err != nil {
			return err
		}
		disk, err := diskUsage(p.storagePath(s))
		if err != nil {
			return err
		}
		n := requests[p.name]
		results.add(s.name, tenants, p.name, megabytes(f.liveHeap), megabytes(f.anonymous), f.goroutines, f.openFiles,
			megabytes(disk), float64(n["GET"]+n["HEAD"])/hours, float64(n["LIST"])/hours, float64(n["PUT"])/hours)
	}
	return nil
}

// storagePath returns the directory in which the built-in targets keep the files of p.
func (p *process) storagePath(s *store) string {
	if len(s.processes) == 1 {
		return s.dataDir()
	}
	return filepath.Join(s.dataDir(), p.name)
}

// warmUp gives each tenant a block in the bucket and queries it once, so that every role knows the tenant.
func (c *tenantsCommand) warmUp(ctx context.Context, s *store, tenants int) (*stream, error) {
	flags := loadFlags{
		Profile: fleet.Default25, Duration: c.WarmUp + c.Duration, Interval: c.Interval, Batch: 2000, Senders: 4,
		Tenants: tenants,
	}
	l, err := newLoad(flags, gpusPerNode, time.Now())
	if err != nil {
		return nil, err
	}
	l.start = time.Now().UnixMilli() // newLoad returns a load in the past.
	stream := l.newStream(s.endpoint)
	if err := stream.sendLive(ctx, c.Interval); err != nil {
		return nil, err
	}
	for _, p := range s.ingesters() {
		if _, err := s.do(ctx, http.MethodPost, p.url+"/ingester/flush", nil, nil); err != nil {
			return nil, fmt.Errorf("flush %s: %w", p.name, err)
		}
	}
	missing, err := stream.missing(ctx)
	if err != nil {
		return nil, err
	}
	if missing != 0 {
		return nil, fmt.Errorf("%d acknowledged samples of %s are missing", missing, checkedMetric)
	}
	return stream, stream.sendLive(ctx, c.WarmUp)
}
