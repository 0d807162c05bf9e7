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

// historyMetrics are those that are asked for, and some of other kinds.
var historyMetrics = []string{
	"DCGM_FI_DEV_GPU_UTIL", "DCGM_FI_DEV_POWER_USAGE", "DCGM_FI_DEV_GPU_TEMP", "DCGM_FI_DEV_FB_FREE", "DCGM_FI_DEV_FB_USED",
	"DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION", "DCGM_FI_DEV_THERMAL_VIOLATION", "DCGM_FI_DEV_XID_ERRORS", "DCGM_FI_DEV_SM_CLOCK",
	"DCGM_FI_PROF_PIPE_TENSOR_ACTIVE",
}

// writePast sends the same samples to all targets, half an hour a request, and notes in l what they were. It returns
// how many there were of the metric that checkStored counts.
func writePast(ctx context.Context, f historyFlags, l *load, all []*past, stderr io.Writer) (counted int, err error) {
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
	const window = 30 * time.Minute
	requests := make(chan request, 2)
	var g errgroup.Group
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	e := &pastEncoder{enc: remotewrite.NewEncoder(remotewrite.Protocol1), at: map[uint64]int{}}
	g.Go(func() error {
		defer close(requests)
		for to := l.from; to < l.to && ctx.Err() == nil; {
			if to += window.Milliseconds(); (to-l.from)%(10*24*time.Hour.Milliseconds()) == 0 {
				fmt.Fprintf(stderr, "day %d of %d\n", (to-l.from)/(24*time.Hour.Milliseconds()), f.Days)
			}
			for _, s := range scrapers {
				for s.At() <= min(to, l.to) {
					s.Scrape(e)
				}
			}
			select {
			case requests <- e.cut():
			case <-ctx.Done():
			}
		}
		return e.err
	})
	var senders []*sender
	for _, p := range all {
		s := newSender(p.t.WriteURL, remotewrite.Protocol1, 1)
		defer s.close()
		senders = append(senders, s)
	}
	for r := range requests {
		var both errgroup.Group
		for i, s := range senders {
			both.Go(func() error {
				if _, err := s.send(ctx, []request{r}); err != nil {
					return fmt.Errorf("%s: %w", all[i].t.Name, err)
				}
				return nil
			})
		}
		if err := both.Wait(); err != nil {
			return 0, err
		}
		l.samples += r.samples
	}
	err = g.Wait()
	return e.counted, err
}

// pastEncoder makes requests with many samples of each series.
type pastEncoder struct {
	enc  remotewrite.Encoder
	at   map[uint64]int // places in runs, by the hash of the labels
	runs []pastRun
	err  error

	counted int // samples that checkStored looks for
}

// pastRun is a series in the request that is being made.
type pastRun struct {
	labels  series.LabelBytes
	samples []series.Sample
	drop    bool // what Prometheus says of its scrapes, but for up
	counted bool
}

// Sample implements fleet.Appender.
func (e *pastEncoder) Sample(ls series.LabelBytes, st, t int64, v float64) {
	h := xxhash.Sum64(ls)
	i, ok := e.at[h]
	if !ok {
		i = len(e.runs)
		e.at[h] = i
		name := ls.Get("__name__")
		e.runs = append(e.runs, pastRun{
			labels: bytes.Clone(ls), drop: bytes.HasPrefix(name, []byte("scrape_")), counted: string(name) == "DCGM_FI_DEV_GPU_TEMP",
		})
	}
	e.runs[i].samples = append(e.runs[i].samples, series.Sample{ST: st, T: t, V: v})
}

// Histogram implements fleet.Appender.
func (e *pastEncoder) Histogram(ls series.LabelBytes, _, _ int64, _ *histogram.Histogram) {
	e.err = fmt.Errorf("BUG: the load has only floats, got a histogram of %s", ls)
}

// Exemplar implements fleet.Appender.
func (e *pastEncoder) Exemplar(series.LabelBytes, int64, float64) {}

func (e *pastEncoder) cut() request {
	var r request
	for _, run := range e.runs {
		if run.drop {
			continue
		}
		e.enc.Series(run.labels)
		for _, s := range run.samples {
			e.enc.Sample(s.ST, s.T, s.V)
			if run.counted && !value.IsStaleNaN(s.V) {
				e.counted++
			}
		}
		r.samples += len(run.samples)
	}
	r.body = bytes.Clone(e.enc.Snappy())
	e.enc.Reset()
	clear(e.at)
	e.runs = e.runs[:0]
	return r
}
