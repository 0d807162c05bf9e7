package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunks"
	"github.com/prometheus/prometheus/tsdb/index"
	"golang.org/x/sync/errgroup"

	"github.com/varvedb/varve/benchmarks/fleet"
	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/tenant"
)

type compactFlags struct {
	Target      string            `name:"target" default:"benchmarks/targets/varve.yaml" help:"Varve target file."`
	Bin         map[string]string `name:"bin" help:"Override a target's binary: name=path."`
	GPUs        []int             `name:"gpus" default:"256,512,1024" help:"Fleet sizes, rounded up to multiples of 128."`
	Concurrency []int             `name:"concurrency" default:"1,2" help:"Values of --compactor.concurrency."`
	Interval    time.Duration     `name:"interval" default:"15s" help:"Scrape interval."`
	Seed        uint64            `name:"seed" default:"1" help:"Seed of the simulated fleet."`
}

const ingesterBlockDuration = 2 * time.Hour

// compact measures how a Varve process merges the 2h blocks of one day and downsamples the result.
func compact(ctx context.Context, f compactFlags, stdout io.Writer) error {
	return withTempDir(func(dir string) error {
		simulated, err := simulateDay(ctx, f, dir)
		for _, b := range simulated {
			if b != nil {
				defer b.Close()
			}
		}
		if err != nil {
			return fmt.Errorf("simulate fleet: %w", err)
		}
		m := machine()
		fmt.Fprintf(stdout, "%d × %s. One day at a %s scrape interval.\n\n", m.CPUs, m.CPU, f.Interval)
		fmt.Fprint(stdout, "| GPUs | Samples, millions | Input, MB | Concurrency | Wall, s | CPU, s | Peak RSS, MB | "+
			"Peak scratch, MB |\n| ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: |\n")
		for _, gpus := range f.GPUs {
			err := withTempDir(func(dir string) error { return compactFleet(ctx, f, simulated, gpus, dir, stdout) })
			if err != nil {
				return fmt.Errorf("compact %d GPUs: %w", gpus, err)
			}
		}
		return nil
	})
}

// simulateDay returns the TSDB blocks of simulatedGPUs with dcgm-exporter's default metrics, for a day that has ended.
func simulateDay(ctx context.Context, f compactFlags, dir string) ([]*tsdb.Block, error) {
	plain, err := plainFleet(f.Seed, nil, f.Interval, simulatedGPUs/8, 8)
	if err != nil {
		return nil, err
	}
	cfg := plain.Config()
	cfg.Profile = fleet.Default25
	day, width := time.Now().Add(-3*dayLength).Truncate(dayLength).UnixMilli(), ingesterBlockDuration.Milliseconds()
	blocks := make([]*tsdb.Block, dayLength/ingesterBlockDuration)
	return blocks, inParallel(ctx, len(blocks), func(i int) error {
		fl, err := fleet.New(cfg)
		if err != nil {
			return err
		}
		tr := block.TimeRange{From: day + int64(i)*width, To: day + int64(i+1)*width}
		blockDir, err := writeTSDBBlock(dir, tr, scrape(fl, tr.From, tr.To))
		if err == nil {
			blocks[i], err = tsdb.OpenBlock(nil, blockDir, nil, nil)
		}
		return err
	})
}

func inParallel(ctx context.Context, n int, f func(i int) error) error {
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(runtime.GOMAXPROCS(0))
	for i := range n {
		group.Go(func() error {
			if err := ctx.Err(); err != nil {
				return err
			}
			return f(i)
		})
	}
	return group.Wait()
}

// compactFleet fills a bucket in dir and prints one table row for each concurrency.
func compactFleet(
	ctx context.Context, f compactFlags, simulated []*tsdb.Block, gpus int, dir string, stdout io.Writer,
) error {
	input, copies := filepath.Join(dir, "input"), (gpus+simulatedGPUs-1)/simulatedGPUs
	bkt, err := bucket.OpenDir(input)
	if err != nil {
		return err
	}
	// Give each metric its own file, as the 2h blocks of a large fleet do.
	shipper := build.Shipper{Ranges: block.Ranges(ingesterBlockDuration.Milliseconds()), TargetFileSize: 1}
	err = inParallel(ctx, len(simulated), func(i int) error {
		return withTempDir(func(dir string) error {
			_, err := shipper.Upload(ctx, bkt, tenant.Default, dir, clonedBlock{simulated[i], copies})
			return err
		})
	})
	if err != nil {
		return err
	}
	inputs, err := catalog.List(ctx, bkt, tenant.Default, nil)
	if err != nil {
		return err
	}
	var samples, bytes int64
	for _, m := range inputs {
		samples, bytes = samples+m.Samples, bytes+m.Bytes()
	}
	var first compaction
	for i, concurrency := range f.Concurrency {
		c, err := runCompactor(ctx, f, input, filepath.Join(dir, fmt.Sprint(i)), concurrency)
		if i == 0 {
			first = c
		}
		switch {
		case err != nil:
			return err
		case c.samples != samples:
			return fmt.Errorf("the daily block has %d of %d samples", c.samples, samples)
		case !slices.Equal(c.blocks, first.blocks):
			return fmt.Errorf("concurrency changed the output from %v to %v", first.blocks, c.blocks)
		}
		fmt.Fprintf(stdout, "| %d | %d | %d | %d | %.1f | %.1f | %d | %d |\n", copies*simulatedGPUs, samples/1e6, bytes/1e6,
			concurrency, c.wall.Seconds(), c.CPU.Seconds(), c.PeakRSS/1e6, c.peakScratch/1e6)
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

// runCompactor runs Varve in dir, on a copy of the bucket directory input, until it has no more jobs.
func runCompactor(ctx context.Context, f compactFlags, input, dir string, concurrency int) (c compaction, err error) {
	bucketDir := filepath.Join(dir, "data", "bucket")
	if err := os.CopyFS(bucketDir, os.DirFS(input)); err != nil {
		return c, err
	}
	start := time.Now()
	p, err := startInDir(ctx, yearFlags{Target: f.Target, Bin: f.Bin, Dir: dir},
		fmt.Sprint("--compactor.concurrency=", concurrency), "--compactor.wait-period=1ms")
	if err != nil {
		return c, err
	}
	defer func() { err = errors.Join(err, p.stop(time.Minute)) }()
	for poll, done := 0, 0.0; done == 0; poll++ {
		// The walk fails if a file disappears, and its result is then a lower bound.
		scratch, _, _ := diskUsage(filepath.Join(dir, "data", "compactor"), nil)
		c.peakScratch = max(c.peakScratch, scratch)
		if err = sleep(ctx, 20*time.Millisecond); err == nil && poll%10 == 0 {
			done, err = sumMetrics(ctx, p.target.History.MetricsURL,
				[]string{"varve_compactor_last_success_timestamp_seconds", "varve_compactor_failures_total"})
		}
		if err != nil {
			return c, err
		}
	}
	c.wall = time.Since(start)
	if c.usage, err = p.usage(); err != nil {
		return c, err
	}
	bkt, err := bucket.OpenDir(bucketDir)
	if err != nil {
		return c, err
	}
	raw, rawErr := catalog.List(ctx, bkt, tenant.Default, nil)
	downsampled, err := catalog.ListDownsampled(ctx, bkt, tenant.Default, nil)
	if raw = catalog.Live(raw); rawErr != nil || err != nil || len(raw) != 1 || len(downsampled) < 2 {
		return c, errors.Join(rawErr, err, fmt.Errorf("compaction did not finish\n%s", p.tail()))
	}
	c.samples = raw[0].Samples
	for _, m := range append(raw, downsampled...) {
		c.blocks = append(c.blocks, m.Name())
	}
	return c, nil
}

// clonedBlock presents several relabeled copies of each series in a block. Copy i of the series with reference r has
// the reference r*copies + i. It supports only the methods that build.Shipper calls.
type clonedBlock struct {
	*tsdb.Block
	copies int
}

func (b clonedBlock) Index() (tsdb.IndexReader, error) {
	ix, err := b.Block.Index()
	return clonedIndex{ix, storage.SeriesRef(b.copies)}, err
}

type clonedIndex struct {
	tsdb.IndexReader
	copies storage.SeriesRef
}

func (ix clonedIndex) Postings(ctx context.Context, name string, values ...string) (index.Postings, error) {
	p, err := ix.IndexReader.Postings(ctx, name, values...)
	if err != nil {
		return nil, err
	}
	var refs []storage.SeriesRef
	for p.Next() {
		for i := range ix.copies {
			refs = append(refs, p.At()*ix.copies+i)
		}
	}
	return index.NewListPostings(refs), p.Err()
}

func (ix clonedIndex) Series(ref storage.SeriesRef, b *labels.ScratchBuilder, metas *[]chunks.Meta) error {
	if err := ix.IndexReader.Series(ref/ix.copies, b, metas); err != nil {
		return err
	}
	ls := cloneLabels(b.Labels(), int(ref%ix.copies))
	b.Reset()
	ls.Range(func(l labels.Label) { b.Add(l.Name, l.Value) })
	return nil
}
