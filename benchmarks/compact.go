package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"time"

	"github.com/prometheus/prometheus/tsdb"

	"github.com/varvedb/varve/benchmarks/fleet"
	"github.com/varvedb/varve/benchmarks/realdata"
	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/tenant"
)

type compactCommand struct {
	Nodes       []int         `default:"32,64,128" help:"Fleet sizes, in nodes of 8 GPUs."`
	Concurrency []int         `default:"1,2" help:"Values of --compactor.concurrency."`
	Interval    time.Duration `default:"15s" help:"Scrape interval."`
}

const ingesterBlockDuration = 2 * time.Hour

// Run measures how a Varve process merges the 2h blocks of one day and downsamples the result.
func (c *compactCommand) Run(ctx context.Context, targets []*target, stdout io.Writer) error {
	if err := requireKinds(targets, varveKind); err != nil {
		return err
	}
	results := newTable("Store", "GPUs", "Samples, millions", "Input, MB", "Concurrency", "Wall, s", "CPU, s",
		"Peak RSS, MB", "Peak scratch, MB")
	defer func() { results.write(stdout) }()
	for _, nodes := range c.Nodes {
		err := withTempDir(func(input string) error {
			manifests, err := c.shipDay(ctx, nodes, input)
			if err != nil {
				return fmt.Errorf("write 2h blocks: %w", err)
			}
			for _, t := range targets {
				if err := c.measure(ctx, t, input, manifests, nodes, &results); err != nil {
					return fmt.Errorf("%s: %w", t.name, err)
				}
			}
			return nil
		})
		if err != nil {
			return fmt.Errorf("%d nodes: %w", nodes, err)
		}
	}
	return nil
}

// shipDay uploads dcgm-exporter's default metrics for a day that has ended to the bucket in dir, as an ingester of this
// commit does.
func (c *compactCommand) shipDay(ctx context.Context, nodes int, dir string) ([]*block.Manifest, error) {
	bkt, err := bucket.OpenDir(dir)
	if err != nil {
		return nil, err
	}
	day := time.Now().Add(-3 * dayLength).Truncate(dayLength).UnixMilli()
	width := ingesterBlockDuration.Milliseconds()
	// Give each metric its own file, as the 2h blocks of a large fleet do.
	shipper := build.Shipper{Ranges: block.Ranges(width), TargetFileSize: 1}
	err = inParallel(ctx, int(dayLength/ingesterBlockDuration), func(i int) error {
		from := day + int64(i)*width
		set, err := scrape(plainFleet(nodes, c.Interval), 0, from, from+width, nil)
		if err != nil {
			return err
		}
		return withTempDir(func(dir string) error {
			blockDir, err := realdata.WriteBlock(ctx, dir, withLabel(set, fleet.ReplicaLabel, ""))
			if err != nil {
				return err
			}
			b, err := tsdb.OpenBlock(nil, blockDir, nil, nil)
			if err != nil {
				return err
			}
			defer b.Close()
			_, err = shipper.Upload(ctx, bkt, tenant.Default, dir, b)
			return err
		})
	})
	if err != nil {
		return nil, err
	}
	return catalog.List(ctx, bkt, tenant.Default, nil)
}

// measure adds one row for each concurrency.
func (c *compactCommand) measure(
	ctx context.Context, t *target, input string, manifests []*block.Manifest, nodes int, results *table,
) error {
	var samples, bytes int64
	for _, m := range manifests {
		samples += m.Samples
		bytes += m.Bytes()
	}
	var first compaction
	for i, concurrency := range c.Concurrency {
		var r compaction
		err := withTempDir(func(dir string) error { return r.run(ctx, t, input, dir, concurrency) })
		if i == 0 {
			first = r
		}
		switch {
		case err != nil:
			return err
		case r.samples != samples:
			return fmt.Errorf("the daily block has %d of %d samples", r.samples, samples)
		case !slices.Equal(r.blocks, first.blocks):
			return fmt.Errorf("concurrency changed the output from %v to %v", first.blocks, r.blocks)
		}
		results.add(t.name, nodes*gpusPerNode, float64(samples)/1e6, megabytes(bytes), concurrency,
			r.wall.Seconds(), r.cpu.Seconds(), megabytes(r.peakRSS), megabytes(r.peakScratch))
	}
	return nil
}

// compaction is the cost and the result of compacting a day.
type compaction struct {
	usage
	wall        time.Duration
	peakScratch int64    // in bytes
	samples     int64    // in the daily block
	blocks      []string // manifest names, which include a hash of the content
}

// run runs Varve in dir, on a copy of the bucket directory input, until it has no more jobs.
func (c *compaction) run(ctx context.Context, t *target, input, dir string, concurrency int) error {
	if err := os.CopyFS(bucketDir(dir), os.DirFS(input)); err != nil {
		return err
	}
	start := time.Now()
	s, err := startStore(ctx, t, dir, fmt.Sprint("--compactor.concurrency=", concurrency), "--compactor.wait-period=1ms")
	if err != nil {
		return err
	}
	defer s.kill()
	polls := 0
	err = poll(ctx, 20*time.Millisecond, func() (bool, error) {
		scratch, err := diskUsage(s.dataDir(), "compactor")
		c.peakScratch = max(c.peakScratch, scratch)
		if polls++; err != nil || polls%10 != 0 { // A scrape costs Varve CPU time.
			return false, err
		}
		finished, err := s.lastCompaction(ctx)
		return finished > 0, err
	})
	if err != nil {
		return err
	}
	c.wall = time.Since(start)
	if c.usage, err = s.usage(); err != nil {
		return err
	}
	return c.readOutput(ctx, bucketDir(dir))
}

func (c *compaction) readOutput(ctx context.Context, dir string) error {
	bkt, err := bucket.OpenDir(dir)
	if err != nil {
		return err
	}
	raw, err := catalog.List(ctx, bkt, tenant.Default, nil)
	if err != nil {
		return err
	}
	downsampled, err := catalog.ListDownsampled(ctx, bkt, tenant.Default, nil)
	if err != nil {
		return err
	}
	if raw = catalog.Live(raw); len(raw) != 1 || len(downsampled) < 2 {
		return errors.New("compaction did not result in one day at all resolutions")
	}
	c.samples = raw[0].Samples
	for _, m := range append(raw, downsampled...) {
		c.blocks = append(c.blocks, m.Name())
	}
	return nil
}
