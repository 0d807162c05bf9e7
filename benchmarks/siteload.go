package main

import (
	"bytes"
	"context"
	"slices"

	"github.com/cespare/xxhash/v2"
	"github.com/prometheus/prometheus/model/histogram"

	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/simulator/fleet"
)

// recording holds requests that were encoded in advance, so that sending them takes no CPU time from the store.
type recording struct {
	requests [][][]byte // by round
	series   int        // in the first round
}

// recordSite returns the requests in which l's HA replicas send all that kube-prometheus scrapes of l's nodes.
func recordSite(ctx context.Context, l *load, rounds, queues int) (*recording, error) {
	cfg := plainFleet(l.nodes, l.Interval)
	cfg.Clusters = 1
	cfg.Convention = fleet.Operator
	cfg.KubePrometheus = true
	cfg.Failures = 0 // stream.missing expects a sample of each GPU in each round.
	cfg.Rollouts = 0
	site, err := fleet.New(cfg)
	if err != nil {
		return nil, err
	}
	servers := make([]recording, len(l.replicas))
	err = inParallel(ctx, len(servers), func(replica int) error {
		var scrapers []*fleet.Scraper
		for i := range site.Targets() {
			scrapers = append(scrapers, site.NewScraper(&site.Targets()[i], replica, l.start))
		}
		server := &servers[replica]
		writer := newShardedWriter(queues, l.Batch)
		for round := 0; round < rounds && ctx.Err() == nil; round++ {
			for i, s := range scrapers {
				s.ScrapeAt(l.scrapeTime(i, replica, round), writer)
			}
			if round == 0 {
				server.series = writer.samples
			}
			server.requests = append(server.requests, writer.drain())
		}
		return ctx.Err()
	})
	if err != nil {
		return nil, err
	}

	all := &recording{requests: make([][][]byte, rounds)}
	for _, server := range servers {
		all.series += server.series
		for round, requests := range server.requests {
			all.requests[round] = slices.Concat(all.requests[round], requests)
		}
	}
	return all, nil
}

// shardedWriter batches samples as Prometheus' remote write does. It scatters the series over queues, so that a
// request has a fraction of several scrapes, and neighbors on an exporter's page are seldom neighbors in it.
type shardedWriter struct {
	queues   []writeQueue
	batch    int      // samples per request
	samples  int      // ever appended
	requests [][]byte // since the last drain
}

type writeQueue struct {
	enc     *remotewrite.Encoder
	pending int // samples in enc
}

func newShardedWriter(queues, batch int) *shardedWriter {
	w := &shardedWriter{batch: batch}
	for range queues {
		w.queues = append(w.queues, writeQueue{enc: remotewrite.NewEncoder(remotewrite.Protocol1)})
	}
	return w
}

// Sample implements fleet.Appender.
func (w *shardedWriter) Sample(ls series.LabelBytes, t int64, v float64) {
	q := &w.queues[xxhash.Sum64(ls)%uint64(len(w.queues))]
	q.enc.Series(ls)
	q.enc.Sample(0, t, v)
	q.pending++
	w.samples++
	if q.pending == w.batch {
		w.flush(q)
	}
}

// Histogram implements fleet.Appender. The site has no native histograms.
func (*shardedWriter) Histogram(series.LabelBytes, int64, *histogram.Histogram) {}

func (w *shardedWriter) flush(q *writeQueue) {
	if q.pending == 0 {
		return
	}
	w.requests = append(w.requests, bytes.Clone(q.enc.Snappy()))
	q.enc.Reset()
	q.pending = 0
}

// drain returns the requests with all samples since the last call.
func (w *shardedWriter) drain() [][]byte {
	for i := range w.queues {
		w.flush(&w.queues[i])
	}
	requests := w.requests
	w.requests = nil
	return requests
}
