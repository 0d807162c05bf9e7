package main

import (
	"context"
	"fmt"
	"io"
	"path/filepath"
	"slices"
	"time"

	"github.com/prometheus/common/model"
	"golang.org/x/sync/errgroup"

	"github.com/varvedb/varve/benchmarks/realdata"
	"github.com/varvedb/varve/blocks/block"
)

type sizeCommand struct {
	Datasets []string `help:"Datasets to load; see benchmarks/realdata. Defaults to all."`
	Parallel int      `default:"4" help:"Stores to run at once. Each mostly waits."`
}

// rawResolution stands for raw samples among the resolutions.
const rawResolution time.Duration = 0

// storedSize holds the bytes that one dataset takes in one store.
type storedSize struct {
	dataset string
	target  *target
	samples int

	total, index int64
	byResolution map[time.Duration]int64 // Varve's blocks include their series and manifests.
}

// Run loads real data into each store, and reports the bytes per sample after compaction.
func (c *sizeCommand) Run(ctx context.Context, targets []*target, stdout io.Writer) error {
	if err := requireKinds(targets, varveKind, victoriaMetricsKind); err != nil {
		return err
	}
	if len(c.Datasets) == 0 {
		for _, d := range realdata.Datasets() {
			c.Datasets = append(c.Datasets, d.Name)
		}
	}
	var sizes []*storedSize
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(max(1, c.Parallel))
	for _, name := range c.Datasets {
		for _, t := range targets {
			r := &storedSize{dataset: name, target: t, byResolution: map[time.Duration]int64{}}
			sizes = append(sizes, r)
			group.Go(func() error {
				if err := r.measure(ctx); err != nil {
					return fmt.Errorf("%s, dataset %s: %w", t.name, name, err)
				}
				return nil
			})
		}
	}
	if err := group.Wait(); err != nil {
		return err
	}
	results := newTable("Dataset", "Store", "Samples", "Raw, B/sample", "5m", "1h", "Index", "Total")
	for _, r := range sizes {
		per := func(bytes int64) float64 { return float64(bytes) / float64(r.samples) }
		results.add(r.dataset, r.target.name, r.samples, per(r.byResolution[rawResolution]),
			per(r.byResolution[5*time.Minute]), per(r.byResolution[time.Hour]), per(r.index), per(r.total))
	}
	results.write(stdout)
	return nil
}

func (r *storedSize) measure(ctx context.Context) error {
	data, err := realdata.Load(r.dataset)
	if err != nil {
		return err
	}
	_, _, r.samples = realdata.Bounds(data)
	measure := r.measureVictoriaMetrics
	var args []string
	if r.target.Kind == varveKind {
		measure = r.measureVarve
		// Upload soon after the last write, and leave the compaction to compactAll.
		args = []string{"--ingester.maintenance-interval=1s", "--ingester.idle-timeout=10s", "--compactor.interval=24h"}
	}
	return withStore(ctx, r.target, args, func(s *store) error {
		if err := s.replay(ctx, data, nil); err != nil {
			return err
		}
		stored, err := measure(ctx, s, data)
		if err != nil {
			return err
		}
		if stored != r.samples {
			return fmt.Errorf("the store holds %d of %d samples", stored, r.samples)
		}
		return nil
	})
}

// measureVarve lets Varve upload and compact its samples, measures the bucket, and returns the number of raw samples.
func (r *storedSize) measureVarve(ctx context.Context, s *store, _ []memSeries) (stored int, err error) {
	// measure has set a short --ingester.idle-timeout, after which the ingester uploads its whole head and closes it.
	if err := s.waitZero(ctx, "varve_ingester_memory_series", "varve_ingester_blocks_pending_upload"); err != nil {
		return 0, err
	}
	if err := s.stop(); err != nil {
		return 0, err
	}
	if err := compactAll(ctx, s.target, s.dir); err != nil {
		return 0, err
	}
	blocks, err := listBlocks(ctx, bucketDir(s.dir))
	if err != nil {
		return 0, err
	}
	for _, m := range blocks.Raw {
		stored += int(m.Samples)
	}
	root := filepath.Join(bucketDir(s.dir), block.RootPrefix)
	for width, parts := range resolutionPaths {
		if r.byResolution[width], err = diskUsage(root, parts...); err != nil {
			return 0, err
		}
	}
	r.total, err = diskUsage(root)
	return stored, err
}

// resolutionPaths identifies the files, manifests and backups of manifests of each resolution in Varve's bucket.
var resolutionPaths = map[time.Duration][]string{
	rawResolution:   {"/resolution=raw/", "/manifests/"},
	5 * time.Minute: {"/resolution=5m/", "-5m-"},
	time.Hour:       {"/resolution=1h/", "-1h-"},
}

// measureVictoriaMetrics lets the store merge its samples, measures them and the index, and returns the number of
// samples. Persisted caches are not counted.
func (r *storedSize) measureVictoriaMetrics(ctx context.Context, s *store, data []memSeries) (stored int, err error) {
	if err := s.merge(ctx); err != nil {
		return 0, err
	}
	var names []string
	for _, series := range data {
		names = append(names, series.Labels.Get(model.MetricNameLabel))
	}
	slices.Sort(names)
	first, last, _ := realdata.Bounds(data)
	for _, name := range slices.Compact(names) {
		n, err := s.countSamples(ctx, name, first, last)
		if err != nil {
			return 0, err
		}
		stored += n
	}
	if err := s.stop(); err != nil {
		return 0, err
	}
	// VictoriaMetrics keeps its samples in the directories small and big.
	if r.byResolution[rawResolution], err = diskUsage(s.dataDir(), "/small/", "/big/"); err != nil {
		return 0, err
	}
	r.index, err = diskUsage(s.dataDir(), "/indexdb/")
	r.total = r.byResolution[rawResolution] + r.index
	return stored, err
}
