package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"slices"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/tsdb"

	"github.com/varvedb/varve/benchmarks/realdata"
	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/simulator/fleet"
)

type compactCommand struct {
	GPUs     int           `name:"gpus" default:"1024" help:"Fleet size."`
	Metrics  int           `default:"25" help:"Maximum number of metrics per GPU."`
	Interval time.Duration `default:"30s" help:"Scrape interval."`
	Shards   int           `help:"Shards of the 2h blocks, if more than their size calls for."`
	Copies   int           `default:"1" help:"Ingesters that upload each sample: 3 for a cluster."`
	Recorded bool          `help:"Use the metrics and values of recorded A100s, instead of simulated ones."`
}

const ingesterBlockDuration = 2 * time.Hour

// Validate is called by the flag parser.
func (c *compactCommand) Validate() error {
	if c.Metrics < 1 {
		return errors.New("--metrics must be positive")
	}
	if c.Copies < 1 {
		return errors.New("--copies must be positive")
	}
	if c.Shards < 0 {
		return errors.New("--shards must not be negative")
	}
	return nil
}

// Run measures how a Varve process merges the 2h blocks of an HA pair's day, and deduplicates and downsamples it.
func (c *compactCommand) Run(ctx context.Context, targets []*target, stdout io.Writer) error {
	if err := requireKinds(targets, varveKind); err != nil {
		return err
	}
	results := newTable("Store", "GPUs", "Samples, millions", "Input, MB", "Shards", "Wall, s", "CPU, s", "Peak RSS, MB",
		"Peak scratch, MB", "Output, MB", "Projections, MB")
	defer func() { results.write(stdout) }()
	return withTempDir(func(input string) error {
		if err := c.shipDay(ctx, input); err != nil {
			return fmt.Errorf("write 2h blocks: %w", err)
		}
		for _, t := range targets {
			if err := withTempDir(func(dir string) error { return c.measure(ctx, t, input, dir, &results) }); err != nil {
				return fmt.Errorf("%s: %w", t.name, err)
			}
		}
		return nil
	})
}

// shipDay uploads a day that has ended to the bucket in dir, as an ingester of this commit does.
func (c *compactCommand) shipDay(ctx context.Context, dir string) error {
	bkt, err := bucket.OpenDir(dir)
	if err != nil {
		return err
	}
	flags := loadFlags{
		Profile: fleet.Default25, HA: true, Duration: dayLength, Interval: c.Interval, Senders: 1, Tenants: 1,
	}
	// newLoad ends two intervals before the given time, so this load covers exactly one UTC day.
	l, err := newLoad(flags, c.GPUs, time.Now().Add(-2*dayLength).Truncate(dayLength).Add(2*c.Interval))
	if err != nil {
		return err
	}
	if c.Recorded {
		if l.metrics, err = recordedMetrics(l.gpus(), l.rounds(dayLength)); err != nil {
			return err
		}
	}
	l.metrics = l.metrics[:min(c.Metrics, len(l.metrics))]
	// Give each metric its own file, as the 2h blocks of a large fleet do.
	shipper := build.Shipper{Ranges: block.UTCDays, TargetFileSize: 1, MinShards: c.Shards}
	return inParallel(ctx, c.Copies*int(dayLength/ingesterBlockDuration), func(i int) error {
		from := time.Duration(i/c.Copies) * ingesterBlockDuration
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
			_, err = shipper.Upload(ctx, catalog.New(bkt), tenant.Default, dir, b)
			return err
		})
	})
}

// recordedMetrics returns real values for each GPU and round. The recordings of a metric are joined into a ring, and
// each GPU starts at its own place in it. If GPUs repeated each other, a projection would compress too well.
func recordedMetrics(gpus, rounds int) (metrics []templateMetric, err error) {
	set, err := realdata.Load("dcgm-10m")
	if err != nil {
		return nil, err
	}
	byMetric := map[string][]float64{}
	for _, s := range set {
		name := s.Labels.Get(model.MetricNameLabel)
		byMetric[name] = append(byMetric[name], s.Values...)
	}
	for _, name := range slices.Sorted(maps.Keys(byMetric)) {
		recorded := byMetric[name]
		// Unroll the ring, so that a GPU that starts anywhere in the first repetition has a value for each round.
		ring := slices.Repeat(recorded, 2+rounds/len(recorded))
		m := templateMetric{label: series.FromStrings(model.MetricNameLabel, name)}
		for gpu := range gpus {
			m.values = append(m.values, ring[mix(gpu)%int64(len(recorded)):])
		}
		metrics = append(metrics, m)
	}
	return metrics, nil
}

// seriesIn returns the samples of the rounds in [from, to). A round is one scrape of the whole fleet.
func (l *load) seriesIn(from, to int) (set []realdata.Series) {
	var g gpuLabels
	builder := labels.NewScratchBuilder(32)
	for node := range l.nodes {
		for replica, name := range l.replicas {
			// Each iteration covers the rounds [start, end) of one pod, whose series have their own labels.
			for end := from; end < to; {
				start := end
				pod := podAt(node, l.roundStart(end))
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

// measure runs Varve in dir, on a copy of the bucket directory input, for one pass of its compactor, and adds one row.
func (c *compactCommand) measure(ctx context.Context, t *target, input, dir string, results *table) error {
	before, err := listBlocks(ctx, input)
	if err != nil {
		return err
	}
	var samples, bytes, peakScratch int64
	for _, m := range before.Raw {
		samples += m.Samples
		bytes += m.Bytes()
	}
	samples /= int64(c.Copies)
	if err := os.CopyFS(bucketDir(dir), os.DirFS(input)); err != nil {
		return err
	}

	start := time.Now()
	s, err := startStore(ctx, t, dir, "--compactor.wait-period=1ms")
	if err != nil {
		return err
	}
	defer s.kill()
	polls := 0
	err = poll(ctx, 20*time.Millisecond, func() (bool, error) {
		scratch, err := diskUsage(s.dataDir(), "/compactor/")
		if err != nil {
			return false, err
		}
		peakScratch = max(peakScratch, scratch)
		polls++
		if polls%10 != 0 { // Read Varve's metrics less often, because serving them costs it CPU time.
			return false, nil
		}
		finished, err := s.lastCompaction(ctx)
		return finished > 0, err
	})
	if err != nil {
		return err
	}
	wall := time.Since(start)
	u, err := s.usage()
	if err != nil {
		return err
	}

	after, err := listBlocks(ctx, bucketDir(dir))
	if err != nil {
		return err
	}
	// The bucket holds one day, which is the only catalog.Period once it is compacted. Its Received block has the
	// samples of both HA replicas. The compactor has derived the Current blocks from it, including those at 5m and 1h.
	periods := after.Periods(catalog.PeriodOptions{ReplicaLabels: []string{fleet.ReplicaLabel}})
	raw := periods.Received()
	if len(raw) != 1 || raw[0].Samples != samples || len(after.Downsampled) < 2 {
		return fmt.Errorf("compaction did not result in one day of %d samples, at all resolutions", samples)
	}
	var output, projections int64 // The output includes the projections, but not the HA replicas.
	for _, m := range periods.All()[0].Current() {
		output += m.Bytes()
		for _, f := range m.Projections() {
			projections += f.Bytes
		}
	}
	results.add(t.name, c.GPUs, float64(samples)/1e6, megabytes(bytes), raw[0].NumShards(), wall.Seconds(),
		u.cpu.Seconds(), megabytes(u.peakRSS), megabytes(peakScratch), megabytes(output), megabytes(projections))
	return nil
}

// listBlocks lists the default tenant in a bucket directory.
func listBlocks(ctx context.Context, dir string) (catalog.Listing, error) {
	bkt, err := bucket.OpenDir(dir)
	if err != nil {
		return catalog.Listing{}, err
	}
	l, err := catalog.New(bkt).Load(ctx, tenant.Default, catalog.Listing{})
	return l, errors.Join(err, l.RawDamage, l.DownsampledDamage)
}
