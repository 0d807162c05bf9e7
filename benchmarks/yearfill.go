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
	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"golang.org/x/sync/errgroup"

	"github.com/varvedb/varve/benchmarks/fleet"
	"github.com/varvedb/varve/blocks/days"
	levels "github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

const dayLength = 24 * time.Hour

// simulatedGPUs is how many GPUs have values of their own. All others are copies under other names: to simulate them
// would take longer than to write them.
const simulatedGPUs = 128

func (f *yearFlags) copies() int { return (f.GPUs + simulatedGPUs - 1) / simulatedGPUs }

// samples returns those of the whole fleet in a time.
func (f *yearFlags) samples(of days.Span) ([]days.Collected, error) {
	fl, err := plainFleet(f.Seed, f.Metrics, f.Interval, simulatedGPUs/8, 8)
	if err != nil {
		return nil, err
	}
	return multiply(slices.DeleteFunc(scrape(fl, of.From, of.To), func(s days.Collected) bool {
		return strings.HasPrefix(s.Labels.Get(labels.MetricName), "scrape_")
	}), f.copies()), nil
}

// fillYear puts the days of a fleet into a bucket: the last ones as samples, of which the target makes levels, and
// older ones as the coarsest level, by the code that compactors use. It returns how many samples the first metric has.
func fillYear(ctx context.Context, f yearFlags, all days.Span, stderr io.Writer) (int64, error) {
	bkt, err := bucket.OpenDir(filepath.Join(f.Dir, "data", "bucket"))
	if err != nil {
		return 0, err
	}
	var done, samples atomic.Int64
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(runtime.GOMAXPROCS(0))
	day := dayLength.Milliseconds()
	for from := all.From; from < all.To && ctx.Err() == nil; from += day {
		group.Go(func() error {
			of, write := days.Span{From: from, To: from + day}, writeSummed
			if from >= all.To-int64(f.Samples)*day {
				write = writeSampled
			}
			made, err := f.samples(of)
			if err == nil {
				err = write(ctx, bkt, of, made)
			}
			if err != nil {
				return fmt.Errorf("write the day %s: %w", time.UnixMilli(from).UTC().Format(time.DateOnly), err)
			}
			samples.Add(countOf(made, f.Metrics[0]))
			if n := done.Add(1); n%10 == 0 {
				fmt.Fprintf(stderr, "%d of %d days are written\n", n, (all.To-all.From)/day)
			}
			return nil
		})
	}
	err = group.Wait()
	return samples.Load(), err
}

// countOf returns how many samples a metric has, without stale markers.
func countOf(all []days.Collected, metric string) (n int64) {
	for _, s := range all {
		if s.Labels.Get(labels.MetricName) != metric {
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

// sendToday sends the samples since the end of the history by remote write, five minutes in a request.
func sendToday(ctx context.Context, f yearFlags, p *past, from, to int64) error {
	s, enc := newSender(p.t.WriteURL, remotewrite.Protocol1, 1), remotewrite.NewEncoder(remotewrite.Protocol1)
	defer s.close()
	for step := 5 * time.Minute.Milliseconds(); from < to; from += step {
		all, err := f.samples(days.Span{From: from, To: min(from+step, to)})
		if err != nil {
			return err
		}
		enc.Reset()
		for _, of := range all {
			enc.Series(series.AppendLabels(nil, of.Labels))
			for i, t := range of.Times {
				enc.Sample(0, t, of.Values[i])
			}
		}
		if _, err := s.send(ctx, []request{{body: enc.Snappy()}}); err != nil {
			return fmt.Errorf("send the samples of today: %w", err)
		}
	}
	return nil
}

// plainFleet returns a fleet on which jobs come and go, and nothing else happens.
func plainFleet(seed uint64, metrics []string, interval time.Duration, nodes, gpusPerNode int) (*fleet.Fleet, error) {
	cfg := fleet.DefaultConfig()
	cfg.Seed, cfg.Profile, cfg.Metrics = seed, fleet.H100Full, metrics
	cfg.ScrapeInterval, cfg.CollectInterval = interval, 30*time.Second
	cfg.Nodes, cfg.GPUsPerNode, cfg.Clusters = nodes, gpusPerNode, min(3, nodes)
	cfg.MIG, cfg.TimeSlicing, cfg.Garbage = 0, 0, 0
	cfg.Cooling, cfg.Training, cfg.Inferring = false, false, false
	return fleet.New(cfg)
}

// scrape returns the samples from one time to another, the latter not included.
func scrape(fl *fleet.Fleet, from, to int64) []days.Collected {
	c := collector{at: map[string]int{}}
	for i := range fl.Targets() {
		for s := fl.NewScraper(&fl.Targets()[i], 0, from); s.At() < to; {
			s.Scrape(&c)
		}
	}
	return c.all
}

// multiply adds series of other nodes with the same values. They are as after HA twins were merged.
func multiply(all []days.Collected, copies int) (more []days.Collected) {
	for i := range copies {
		for _, s := range all {
			b := labels.NewBuilder(s.Labels).Del("prometheus_replica")
			for _, name := range []string{"node", "hostname", "Hostname", "instance", "UUID", "pod", "hpc_job"} {
				if v := s.Labels.Get(name); v != "" {
					b.Set(name, fmt.Sprint(v, "-", i))
				}
			}
			more = append(more, days.Collected{Labels: b.Labels(), Times: s.Times, Values: s.Values})
		}
	}
	return more
}

// collector collects samples by series.
type collector struct {
	at  map[string]int
	all []days.Collected
}

// Sample implements fleet.Appender.
func (c *collector) Sample(ls series.LabelBytes, _, t int64, v float64) {
	i, ok := c.at[string(ls)]
	if !ok {
		i = len(c.all)
		builder := labels.NewScratchBuilder(20)
		c.at[string(ls)], c.all = i, append(c.all, days.Collected{Labels: ls.Labels(&builder)})
	}
	s := &c.all[i]
	s.Times, s.Values = append(s.Times, t), append(s.Values, v)
}

// Histogram implements fleet.Appender.
func (*collector) Histogram(series.LabelBytes, int64, int64, *histogram.Histogram) {}

// Exemplar implements fleet.Appender.
func (*collector) Exemplar(series.LabelBytes, int64, float64) {}

// writeSummed puts a day there as the coarsest level, and as what retention rules leave of its samples: a manifest.
func writeSummed(ctx context.Context, bkt *bucket.Opened, of days.Span, all []days.Collected) error {
	return inFolder(func(dir string) error {
		source := ulid.MustNew(uint64(of.From), nil)
		m, err := days.WriteCollected(ctx, dir, of, source, all, levels.Coarsest())
		if err != nil {
			return err
		}
		expired, err := days.Write(ctx, dir, days.Input{From: of.From, To: of.To, Sources: m.Sources})
		if err != nil {
			return err
		}
		return errors.Join(days.Upload(ctx, bkt, tenant.Default, dir, m),
			days.Upload(ctx, bkt, tenant.Default, dir, expired.Without(days.Filter{{Hidden: true}})))
	})
}

// writeSampled puts a day there as samples.
func writeSampled(ctx context.Context, bkt *bucket.Opened, of days.Span, all []days.Collected) error {
	return inFolder(func(dir string) error {
		block, err := writeBlock(dir, of, all)
		if err != nil {
			return err
		}
		b, err := tsdb.OpenBlock(nil, block, nil, nil)
		if err != nil {
			return err
		}
		defer b.Close()
		m, err := days.Write(ctx, dir, days.Input{
			From: of.From, To: of.To, Blocks: []tsdb.BlockReader{b}, Sources: b.Meta().Compaction.Sources, Now: of.To,
			Apart: []string{"prometheus_replica", "__replica__"},
		})
		if err != nil {
			return err
		}
		return days.Upload(ctx, bkt, tenant.Default, dir, m)
	})
}

// writeBlock makes a TSDB block in dir, and returns its folder.
func writeBlock(dir string, of days.Span, all []days.Collected) (string, error) {
	var written []storage.Series
	for _, s := range all {
		points := make([]promql.FPoint, len(s.Times))
		for i, t := range s.Times {
			points[i] = promql.FPoint{T: t, F: s.Values[i]}
		}
		written = append(written, promql.NewStorageSeries(promql.Series{Metric: s.Labels, Floats: points}))
	}
	return tsdb.CreateBlock(written, dir, 2*(of.To-of.From), slog.New(slog.DiscardHandler))
}

func inFolder(do func(dir string) error) error {
	dir, err := os.MkdirTemp("", "year-")
	if err != nil {
		return err
	}
	return errors.Join(do(dir), os.RemoveAll(dir))
}
