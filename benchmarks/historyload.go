package main

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"time"

	"github.com/cespare/xxhash/v2"
	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/value"
	"golang.org/x/sync/errgroup"

	"github.com/varvedb/varve/benchmarks/fleet"
	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// historyMetrics are the metrics that history.yaml queries, plus a few that compress differently.
var historyMetrics = []string{
	"DCGM_FI_DEV_GPU_UTIL", "DCGM_FI_DEV_POWER_USAGE", "DCGM_FI_DEV_GPU_TEMP", "DCGM_FI_DEV_FB_FREE",
	"DCGM_FI_DEV_FB_USED", "DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION", "DCGM_FI_DEV_THERMAL_VIOLATION",
	"DCGM_FI_DEV_XID_ERRORS", "DCGM_FI_DEV_SM_CLOCK", "DCGM_FI_PROF_PIPE_TENSOR_ACTIVE",
}

// writeHistory sends the same samples to all targets, 30 minutes per request, and records the nodes and sample count in
// l. It returns the number of GPU temperature samples, for checkStored.
func writeHistory(ctx context.Context, f historyFlags, l *load, instances []*instance, stderr io.Writer) (int, error) {
	const perNode = 4
	fl, err := plainFleet(f.Seed, historyMetrics, time.Minute, (f.GPUs+perNode-1)/perNode, perNode)
	if err != nil {
		return 0, err
	}
	var scrapers []*fleet.Scraper
	for i := range fl.Targets() {
		scrapers = append(scrapers, fl.NewScraper(&fl.Targets()[i], 0, l.from+1))
		l.nodes = append(l.nodes, fl.Targets()[i].Name)
	}
	const step = 30 * time.Minute
	requests := make(chan request, 2)
	var g errgroup.Group
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	e := &historyEncoder{enc: remotewrite.NewEncoder(remotewrite.Protocol1), index: map[uint64]int{}}
	g.Go(func() error {
		defer close(requests)
		for to := l.from; to < l.to && ctx.Err() == nil; {
			if to += step.Milliseconds(); (to-l.from)%(10*24*time.Hour.Milliseconds()) == 0 {
				fmt.Fprintf(stderr, "day %d of %d\n", (to-l.from)/(24*time.Hour.Milliseconds()), f.Days)
			}
			for _, s := range scrapers {
				for s.At() <= min(to, l.to) {
					s.Scrape(e)
				}
			}
			select {
			case requests <- e.finishRequest():
			case <-ctx.Done():
			}
		}
		return e.err
	})
	var senders []*sender
	for _, p := range instances {
		s := newSender(p.target.WriteURL, remotewrite.Protocol1, 1)
		defer s.close()
		senders = append(senders, s)
	}
	for r := range requests {
		var sends errgroup.Group
		for i, s := range senders {
			sends.Go(func() error {
				if _, err := s.send(ctx, []request{r}); err != nil {
					return fmt.Errorf("%s: %w", instances[i].target.Name, err)
				}
				return nil
			})
		}
		if err := sends.Wait(); err != nil {
			return 0, err
		}
		l.samples += r.samples
	}
	err = g.Wait()
	return e.tempSamples, err
}

// historyEncoder builds requests with many samples per series.
type historyEncoder struct {
	enc    remotewrite.Encoder
	index  map[uint64]int // maps a label hash to an index in series
	series []bufferedSeries
	err    error

	tempSamples int // GPU temperature samples encoded so far
}

// bufferedSeries holds the samples of one series in the current request.
type bufferedSeries struct {
	labels    series.LabelBytes
	samples   []series.Sample
	drop      bool // set for scrape_* series
	isGPUTemp bool
}

// Sample implements fleet.Appender.
func (e *historyEncoder) Sample(ls series.LabelBytes, st, t int64, v float64) {
	h := xxhash.Sum64(ls)
	i, ok := e.index[h]
	if !ok {
		i = len(e.series)
		e.index[h] = i
		name := ls.Get("__name__")
		e.series = append(e.series, bufferedSeries{
			labels:    bytes.Clone(ls),
			drop:      bytes.HasPrefix(name, []byte("scrape_")),
			isGPUTemp: string(name) == "DCGM_FI_DEV_GPU_TEMP",
		})
	}
	e.series[i].samples = append(e.series[i].samples, series.Sample{ST: st, T: t, V: v})
}

// Histogram implements fleet.Appender.
func (e *historyEncoder) Histogram(ls series.LabelBytes, _, _ int64, _ *histogram.Histogram) {
	e.err = fmt.Errorf("BUG: unexpected native histogram %s in a float-only load", ls)
}

// Exemplar implements fleet.Appender.
func (e *historyEncoder) Exemplar(series.LabelBytes, int64, float64) {}

func (e *historyEncoder) finishRequest() request {
	var r request
	for _, buffered := range e.series {
		if buffered.drop {
			continue
		}
		e.enc.Series(buffered.labels)
		for _, s := range buffered.samples {
			e.enc.Sample(s.ST, s.T, s.V)
			if buffered.isGPUTemp && !value.IsStaleNaN(s.V) {
				e.tempSamples++
			}
		}
		r.samples += len(buffered.samples)
	}
	r.body = bytes.Clone(e.enc.Snappy())
	e.enc.Reset()
	clear(e.index)
	e.series = e.series[:0]
	return r
}
