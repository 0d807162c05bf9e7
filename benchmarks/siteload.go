package main

import (
	"bytes"
	"context"
	"slices"
	"sync"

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
	load     *load
	replica  int
	scrapers []*fleet.Scraper
	writer   *shardedWriter
	series   int // in the first round
}

func newSiteServer(l *load, site *fleet.Fleet, targets []*fleet.Target, replica, queues int) *siteServer {
	s := &siteServer{load: l, replica: replica, writer: newShardedWriter(queues, l.Batch)}
	for _, target := range targets {
		s.scrapers = append(s.scrapers, site.NewScraper(target, replica, l.start))
	}
	return s
}

// scrape returns the requests of a round. Rounds must be scraped in order.
func (s *siteServer) scrape(round int) [][]byte {
	for i, scraper := range s.scrapers {
		scraper.ScrapeAt(s.load.scrapeTime(i, s.replica, round), s.writer)
	}
	if round == 0 {
		s.series = s.writer.samples
	}
	return s.writer.drain()
}

// record returns the requests of the first rounds. It returns fewer if ctx is canceled.
func (s *siteServer) record(ctx context.Context, rounds int) (r recording) {
	for round := 0; round < rounds && ctx.Err() == nil; round++ {
		r.requests = append(r.requests, s.scrape(round))
	}
	r.series = s.series
	return r
}

// sitePair is an HA pair that scrapes a whole site. It holds the requests of only one round at a time.
type sitePair struct {
	servers  []*siteServer
	requests [][]byte // of the last round
	series   int      // of both servers, in the first round
}

func newSitePair(l *load, queues int) (*sitePair, error) {
	site, err := newSite(l)
	if err != nil {
		return nil, err
	}
	var targets []*fleet.Target
	for i := range site.Targets() {
		targets = append(targets, &site.Targets()[i])
	}
	p := &sitePair{}
	for replica := range l.replicas {
		p.servers = append(p.servers, newSiteServer(l, site, targets, replica, queues))
	}
	return p, nil
}

// scrape replaces the requests with those of the next round.
func (p *sitePair) scrape(round int) {
	requests := make([][][]byte, len(p.servers))
	var scrapes sync.WaitGroup
	for i, server := range p.servers {
		scrapes.Go(func() { requests[i] = server.scrape(round) })
	}
	scrapes.Wait()
	p.requests = slices.Concat(requests...)
	p.series = 0
	for _, server := range p.servers {
		p.series += server.series
	}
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
