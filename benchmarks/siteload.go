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

// newSite returns l's nodes, with all that kube-prometheus scrapes.
func newSite(l *load) (*fleet.Fleet, error) {
	cfg := plainFleet(l.nodes, l.Interval)
	cfg.Clusters = 1
	cfg.Convention = fleet.Operator
	cfg.KubePrometheus = true
	cfg.Failures = 0 // stream.missing expects a sample of each GPU in each round.
	cfg.Rollouts = 0
	return fleet.New(cfg)
}

// siteServer is a Prometheus server that scrapes some targets of a site.
type siteServer struct {
	site    *fleet.Fleet
	targets []*fleet.Target
	replica int
	queues  int
}

// record returns the requests of the first rounds of l. It returns fewer if ctx is canceled.
func (s siteServer) record(ctx context.Context, l *load, rounds int) (r recording) {
	var scrapers []*fleet.Scraper
	for _, target := range s.targets {
		scrapers = append(scrapers, s.site.NewScraper(target, s.replica, l.start))
	}
	writer := newShardedWriter(s.queues, l.Batch)
	for round := 0; round < rounds && ctx.Err() == nil; round++ {
		for i, scraper := range scrapers {
			scraper.ScrapeAt(l.scrapeTime(i, s.replica, round), writer)
		}
		if round == 0 {
			r.series = writer.samples
		}
		r.requests = append(r.requests, writer.drain())
	}
	return r
}

// recordSite returns the requests in which l's HA replicas send all that kube-prometheus scrapes of l's nodes.
func recordSite(ctx context.Context, l *load, rounds, queues int) (*recording, error) {
	site, err := newSite(l)
	if err != nil {
		return nil, err
	}
	var targets []*fleet.Target
	for i := range site.Targets() {
		targets = append(targets, &site.Targets()[i])
	}
	servers := make([]recording, len(l.replicas))
	err = inParallel(ctx, len(servers), func(replica int) error {
		server := siteServer{site: site, targets: targets, replica: replica, queues: queues}
		servers[replica] = server.record(ctx, l, rounds)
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
