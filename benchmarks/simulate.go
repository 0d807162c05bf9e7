package main

import (
	"context"
	"fmt"
	"runtime"
	"slices"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"golang.org/x/sync/errgroup"

	"github.com/varvedb/varve/benchmarks/realdata"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/simulator/fleet"
)

const (
	dayLength = 24 * time.Hour
	// scrapeInterval is also the setting from which Grafana derives $__rate_interval.
	scrapeInterval = 30 * time.Second

	// checkedMetric is counted to verify that a store has its samples, because missing data would make it look fast.
	checkedMetric = "DCGM_FI_DEV_GPU_TEMP"
	firstNode     = "gpu-eu-01-node-00001"
	gpusPerNode   = 8
)

// memSeries is a series in memory, whether simulated or real.
type memSeries = realdata.Series

// plainFleet returns a fleet with only dcgm-exporter targets, no partitioned or shared GPUs, and no invalid values.
func plainFleet(nodes int, interval time.Duration) fleet.Config {
	cfg := fleet.DefaultConfig()
	cfg.Nodes = nodes
	cfg.Clusters = min(3, nodes)
	cfg.ScrapeInterval = interval
	cfg.MIG = 0
	cfg.TimeSlicing = 0
	cfg.Garbage = 0
	cfg.Cooling = false
	cfg.Training = false
	cfg.VLLM = false
	return cfg
}

// scrape returns the samples that an HA replica scrapes in [from, to).
func scrape(cfg fleet.Config, replica int, from, to int64) ([]memSeries, error) {
	fl, err := fleet.New(cfg)
	if err != nil {
		return nil, err
	}
	c := collector{index: map[string]int{}, builder: labels.NewScratchBuilder(20)}
	for i := range fl.Targets() {
		// Start early, so that series that end with the first scrape get their stale markers.
		s := fl.NewScraper(&fl.Targets()[i], replica, from-2*cfg.ScrapeInterval.Milliseconds())
		for s.At() < to {
			s.Scrape(&c)
		}
	}
	return realdata.Between(c.series, from, to), nil
}

// relabel returns the series with other labels, and the same samples.
func relabel(set []memSeries, f func(labels.Labels) labels.Labels) []memSeries {
	set = slices.Clone(set)
	for i := range set {
		set[i].Labels = f(set[i].Labels)
	}
	return set
}

// withLabel returns the series with a label set, or removed if the value is empty.
func withLabel(set []memSeries, name, value string) []memSeries {
	return relabel(set, func(ls labels.Labels) labels.Labels { return labels.NewBuilder(ls).Set(name, value).Labels() })
}

// cloneSeries returns the ith copy of a fleet's series. Simulating all nodes of a large fleet would dominate a run.
func cloneSeries(set []memSeries, i int) []memSeries {
	return relabel(set, func(ls labels.Labels) labels.Labels { return cloneLabels(ls, i) })
}

// cloneLabels returns the labels of a series' ith copy.
func cloneLabels(ls labels.Labels, i int) labels.Labels {
	b := labels.NewBuilder(ls)
	for _, name := range []string{"node", "hostname", "Hostname", "instance", "UUID", "pod", "hpc_job"} {
		if v := ls.Get(name); v != "" {
			b.Set(name, fmt.Sprint(v, "-", i))
		}
	}
	return b.Labels()
}

// collector groups samples by series.
type collector struct {
	index   map[string]int
	series  []memSeries
	builder labels.ScratchBuilder
}

// Sample implements fleet.Appender.
func (c *collector) Sample(ls series.LabelBytes, t int64, v float64) {
	i, ok := c.index[string(ls)]
	if !ok {
		i = len(c.series)
		c.index[string(ls)] = i
		c.series = append(c.series, memSeries{Labels: ls.Labels(&c.builder)})
	}
	s := &c.series[i]
	s.Times = append(s.Times, t)
	s.Values = append(s.Values, v)
}

// Histogram implements fleet.Appender. It drops the sample, because a memSeries holds only floats.
func (*collector) Histogram(series.LabelBytes, int64, *histogram.Histogram) {}

// samplesOf returns the number of samples of a metric, without stale markers.
func samplesOf(metric string, set []memSeries) (n int) {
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

// inParallel calls f for each i in [0, n), up to GOMAXPROCS at once. After an error, it skips the remaining calls.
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
