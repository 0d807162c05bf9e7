package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"golang.org/x/sync/errgroup"

	"github.com/varvedb/varve/benchmarks/fleet"
	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

const dayLength = 24 * time.Hour

// simulatedGPUs is the number of GPUs with distinct values. The rest are relabeled copies, because simulating them
// would dominate the setup time.
const simulatedGPUs = 128

func (f *yearFlags) copies() int { return (f.GPUs + simulatedGPUs - 1) / simulatedGPUs }

// generate returns the series of the entire fleet in tr.
func (f *yearFlags) generate(tr block.TimeRange) ([]memSeries, error) {
	fl, err := plainFleet(f.Seed, f.Metrics, f.Interval, simulatedGPUs/8, 8)
	if err != nil {
		return nil, err
	}
	return cloneSeries(slices.DeleteFunc(scrape(fl, tr.From, tr.To), func(s memSeries) bool {
		return strings.HasPrefix(s.Labels.Get(model.MetricNameLabel), "scrape_")
	}), f.copies()), nil
}

// fillYear uploads daily blocks: raw for the last f.RawDays days and 1h resolution for older days. It returns the
// sample count of the first metric.
func fillYear(ctx context.Context, f yearFlags, full block.TimeRange, stderr io.Writer) (int64, error) {
	bkt, err := bucket.OpenDir(filepath.Join(f.Dir, "data", "bucket"))
	if err != nil {
		return 0, err
	}
	var done, samples atomic.Int64
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(runtime.GOMAXPROCS(0))
	day := dayLength.Milliseconds()
	for from := full.From; from < full.To && ctx.Err() == nil; from += day {
		group.Go(func() error {
			tr, write := block.TimeRange{From: from, To: from + day}, writeDownsampled
			if from >= full.To-int64(f.RawDays)*day {
				write = writeRaw
			}
			generated, err := f.generate(tr)
			if err == nil {
				err = write(ctx, bkt, tr, generated)
			}
			if err != nil {
				return fmt.Errorf("write block for %s: %w", time.UnixMilli(from).UTC().Format(time.DateOnly), err)
			}
			samples.Add(countNonStale(generated, f.Metrics[0]))
			if n := done.Add(1); n%10 == 0 {
				fmt.Fprintf(stderr, "wrote %d of %d days\n", n, (full.To-full.From)/day)
			}
			return nil
		})
	}
	err = group.Wait()
	return samples.Load(), err
}

func countNonStale(set []memSeries, metric string) (n int64) {
	for _, s := range set {
		if s.Labels.Get(model.MetricNameLabel) != metric {
			continue
		}
		for _, v := range s.Values {
			if !value.IsStaleNaN(v) {
				n++
			}
		}
	}
	return n
}

// sendToday remote-writes the samples in [from, to), five minutes per request.
func sendToday(ctx context.Context, f yearFlags, p *instance, from, to int64) error {
	s, enc := newSender(p.target.WriteURL, remotewrite.Protocol1, 1), remotewrite.NewEncoder(remotewrite.Protocol1)
	defer s.close()
	for step := 5 * time.Minute.Milliseconds(); from < to; from += step {
		generated, err := f.generate(block.TimeRange{From: from, To: min(from+step, to)})
		if err != nil {
			return err
		}
		enc.Reset()
		for _, mem := range generated {
			enc.Series(series.AppendLabels(nil, mem.Labels))
			for i, t := range mem.Times {
				enc.Sample(0, t, mem.Values[i])
			}
		}
		if _, err := s.send(ctx, []request{{body: enc.Snappy()}}); err != nil {
			return fmt.Errorf("send today's samples: %w", err)
		}
	}
	return nil
}

// plainFleet returns a fleet with only dcgm-exporter targets, no partitioned or shared GPUs, and no invalid values.
func plainFleet(seed uint64, metrics []string, interval time.Duration, nodes, gpusPerNode int) (*fleet.Fleet, error) {
	cfg := fleet.DefaultConfig()
	cfg.Seed, cfg.Profile, cfg.Metrics = seed, fleet.H100Full, metrics
	cfg.ScrapeInterval, cfg.CollectInterval = interval, 30*time.Second
	cfg.Nodes, cfg.GPUsPerNode, cfg.Clusters = nodes, gpusPerNode, min(3, nodes)
	cfg.MIG, cfg.TimeSlicing, cfg.Garbage = 0, 0, 0
	cfg.Cooling, cfg.Training, cfg.VLLM = false, false, false
	return fleet.New(cfg)
}

// scrape returns the fleet's samples in [from, to).
func scrape(fl *fleet.Fleet, from, to int64) []memSeries {
	c := collector{index: map[string]int{}}
	for i := range fl.Targets() {
		for s := fl.NewScraper(&fl.Targets()[i], 0, from); s.At() < to; {
			s.Scrape(&c)
		}
	}
	return c.series
}

// cloneSeries returns copies of every series with distinct node labels and no HA replica label.
func cloneSeries(set []memSeries, copies int) (clones []memSeries) {
	for i := range copies {
		for _, s := range set {
			clones = append(clones, memSeries{Labels: cloneLabels(s.Labels, i), Times: s.Times, Values: s.Values})
		}
	}
	return clones
}

// cloneLabels returns the labels of a series' ith copy.
func cloneLabels(ls labels.Labels, i int) labels.Labels {
	b := labels.NewBuilder(ls).Del("prometheus_replica")
	for _, name := range []string{"node", "hostname", "Hostname", "instance", "UUID", "pod", "hpc_job"} {
		if v := ls.Get(name); v != "" {
			b.Set(name, fmt.Sprint(v, "-", i))
		}
	}
	return b.Labels()
}

// collector groups samples by series.
type collector struct {
	index  map[string]int // -1 for a dropped series
	series []memSeries
	keep   func(metric []byte) bool // nil keeps all series
}

// Sample implements fleet.Appender.
func (c *collector) Sample(ls series.LabelBytes, _, t int64, v float64) {
	i, ok := c.index[string(ls)]
	if !ok && c.keep != nil && !c.keep(ls.Get(model.MetricNameLabel)) {
		c.index[string(ls)] = -1
		return
	}
	if i < 0 {
		return
	}
	if !ok {
		i = len(c.series)
		builder := labels.NewScratchBuilder(20)
		c.index[string(ls)], c.series = i, append(c.series, memSeries{Labels: ls.Labels(&builder)})
	}
	s := &c.series[i]
	s.Times, s.Values = append(s.Times, t), append(s.Values, v)
}

// Histogram implements fleet.Appender.
func (*collector) Histogram(series.LabelBytes, int64, int64, *histogram.Histogram) {}

// Exemplar implements fleet.Appender.
func (*collector) Exemplar(series.LabelBytes, int64, float64) {}

// writeDownsampled uploads a day whose raw samples have expired: a block at 1h resolution, and an empty raw block.
func writeDownsampled(ctx context.Context, bkt *bucket.Client, tr block.TimeRange, set []memSeries) error {
	return withTempDir(func(dir string) error {
		source := ulid.MustNew(uint64(tr.From), nil)
		m, err := build.DownsampleFloats(ctx, dir, tr, source, newMemSource(set), downsample.Coarsest())
		if err != nil {
			return err
		}
		expired, err := build.Write(ctx, build.Output{Dir: dir}, build.Input{From: tr.From, To: tr.To, Sources: m.Sources})
		if err != nil {
			return err
		}
		// A filter without a selector marks all series as expired.
		return errors.Join(catalog.Upload(ctx, bkt, tenant.Default, dir, m),
			catalog.Upload(ctx, bkt, tenant.Default, dir, expired.Without(block.Filter{{Hidden: true}})))
	})
}

// writeRaw uploads a raw daily block.
func writeRaw(ctx context.Context, bkt *bucket.Client, tr block.TimeRange, set []memSeries) error {
	return withTempDir(func(dir string) error {
		blockDir, err := writeTSDBBlock(dir, tr, set)
		if err != nil {
			return err
		}
		b, err := tsdb.OpenBlock(nil, blockDir, nil, nil)
		if err != nil {
			return err
		}
		defer b.Close()
		m, err := build.Write(ctx, build.Output{Dir: dir}, build.Input{
			From: tr.From, To: tr.To, Now: tr.To,
			TSDBBlocks: []tsdb.BlockReader{b}, Sources: b.Meta().Compaction.Sources,
			KeepReplicaLabels: []string{"prometheus_replica", "__replica__"},
		})
		if err != nil {
			return err
		}
		return catalog.Upload(ctx, bkt, tenant.Default, dir, m)
	})
}

// writeTSDBBlock creates a TSDB block in dir and returns its path.
func writeTSDBBlock(dir string, tr block.TimeRange, set []memSeries) (string, error) {
	var written []storage.Series
	for _, s := range set {
		points := make([]promql.FPoint, len(s.Times))
		for i, t := range s.Times {
			points[i] = promql.FPoint{T: t, F: s.Values[i]}
		}
		written = append(written, promql.NewStorageSeries(promql.Series{Metric: s.Labels, Floats: points}))
	}
	return tsdb.CreateBlock(written, dir, 2*(tr.To-tr.From), slog.New(slog.DiscardHandler))
}

func withTempDir(fn func(dir string) error) error {
	dir, err := os.MkdirTemp("", "year-")
	if err != nil {
		return err
	}
	return errors.Join(fn(dir), os.RemoveAll(dir))
}
