package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"time"

	"github.com/prometheus/prometheus/model/labels"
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
	GPUs        []int         `name:"gpus" default:"1024" help:"Fleet sizes."`
	Metrics     int           `default:"25" help:"Metrics per GPU, at most 25."`
	Interval    time.Duration `default:"30s" help:"Scrape interval."`
	Shards      int           `help:"Shards of the 2h blocks, if more than their size calls for."`
	Concurrency []int         `default:"1,2" help:"Values of --compactor.concurrency."`
}

const ingesterBlockDuration = 2 * time.Hour

// Run measures how a Varve process merges the 2h blocks of an HA pair's day, and deduplicates and downsamples it.
func (c *compactCommand) Run(ctx context.Context, targets []*target, stdout io.Writer) error {
	if err := requireKinds(targets, varveKind); err != nil {
		return err
	}
	results := newTable("Store", "GPUs", "Samples, millions", "Input, MB", "Shards", "Concurrency", "Wall, s",
		"CPU, s", "Peak RSS, MB", "Peak scratch, MB")
	defer func() { results.write(stdout) }()
	for _, gpus := range c.GPUs {
		err := withTempDir(func(input string) error {
			manifests, err := c.shipDay(ctx, gpus, input)
			if err != nil {
				return fmt.Errorf("write 2h blocks: %w", err)
			}
			for _, t := range targets {
				if err := c.measure(ctx, t, input, manifests, gpus, &results); err != nil {
					return fmt.Errorf("%s: %w", t.name, err)
				}
			}
			return nil
		})
		if err != nil {
			return fmt.Errorf("%d GPUs: %w", gpus, err)
		}
	}
	return nil
}

// shipDay uploads a day that has ended to the bucket in dir, as an ingester of this commit does.
func (c *compactCommand) shipDay(ctx context.Context, gpus int, dir string) ([]*block.Manifest, error) {
	bkt, err := bucket.OpenDir(dir)
	if err != nil {
		return nil, err
	}
	flags := loadFlags{Profile: fleet.Default25, HA: true, Duration: dayLength, Interval: c.Interval, Senders: 1}
	l, err := newLoad(flags, gpus, time.Now().Add(-2*dayLength).Truncate(dayLength).Add(2*c.Interval))
	if err != nil {
		return nil, err
	}
	l.metrics = l.metrics[:min(c.Metrics, len(l.metrics))]
	// Give each metric its own file, as the 2h blocks of a large fleet do.
	shipper := build.Shipper{Ranges: block.UTCDays, TargetFileSize: 1, MinShards: c.Shards}
	err = inParallel(ctx, int(dayLength/ingesterBlockDuration), func(i int) error {
		from := time.Duration(i) * ingesterBlockDuration
		return withTempDir(func(dir string) error {
			blockDir, err := realdata.WriteBlock(ctx, dir, l.seriesIn(l.rounds(from), l.rounds(from+ingesterBlockDuration)))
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

// seriesIn returns the samples of the rounds in [from, to).
func (l *load) seriesIn(from, to int) (set []realdata.Series) {
	var g gpuLabels
	builder := labels.NewScratchBuilder(32)
	for node := range l.nodes {
		for replica, name := range l.replicas {
			for end := from; end < to; {
				start, pod := end, podAt(node, l.roundStart(end))
				var times []int64
				for ; end < to && podAt(node, l.roundStart(end)) == pod; end++ {
					times = append(times, l.scrapeTime(node, replica, end))
				}
				for gpu := node * gpusPerNode; gpu < (node+1)*gpusPerNode; gpu++ {
					g.set(gpu, pod, name)
					for _, m := range l.metrics {
						values := m.values[gpu%len(m.values)][start:end]
						set = append(set, realdata.Series{Labels: g.with(nil, m.label).Labels(&builder), Times: times, Values: values})
					}
				}
			}
		}
	}
	return set
}

// measure adds one row for each concurrency.
func (c *compactCommand) measure(
	ctx context.Context, t *target, input string, manifests []*block.Manifest, gpus int, results *table,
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
		results.add(t.name, gpus, float64(samples)/1e6, megabytes(bytes), r.shards, concurrency,
			r.wall.Seconds(), r.cpu.Seconds(), megabytes(r.peakRSS), megabytes(r.peakScratch))
	}
	return nil
}

// compaction is the cost and the result of compacting a day.
type compaction struct {
	usage
	wall        time.Duration
	peakScratch int64 // in bytes
	samples     int64 // in the daily block
	shards      int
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
	c.samples, c.shards = raw[0].Samples, raw[0].NumShards()
	for _, m := range append(raw, downsampled...) {
		c.blocks = append(c.blocks, m.Name())
	}
	return nil
}
