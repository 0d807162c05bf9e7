package main

import (
	"context"
	"slices"

	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/simulator/fleet"
)

// liveFeed is one connection of a Prometheus server, with its share of the targets.
type liveFeed interface {
	// send scrapes and sends the targets whose time in the current round is in [from, to), in Unix milliseconds.
	send(ctx context.Context, s *stream, from, to int64) error
	// samples returns how many have been sent.
	samples() int
}

// feedsPerReplica gives an HA pair four concurrent requests, as in the other commands.
const feedsPerReplica = 2

// siteFeed sends the targets of whole nodes.
type siteFeed struct {
	replica  int
	scrapers map[int]*fleet.Scraper // by the index of the target
	writer   *shardedWriter
}

func newSiteFeeds(l *load, queues int) (feeds []liveFeed, _ error) {
	site, err := newSite(l)
	if err != nil {
		return nil, err
	}
	for i := range len(haPair) * feedsPerReplica {
		f := &siteFeed{replica: i / feedsPerReplica, scrapers: map[int]*fleet.Scraper{}}
		f.writer = newShardedWriter(queues, l.Batch)
		for target := i % feedsPerReplica; target < len(site.Targets()); target += feedsPerReplica {
			f.scrapers[target] = site.NewScraper(&site.Targets()[target], f.replica, l.start)
		}
		feeds = append(feeds, f)
	}
	return feeds, nil
}

func (f *siteFeed) samples() int { return f.writer.samples }

func (f *siteFeed) send(ctx context.Context, s *stream, from, to int64) error {
	for target, scraper := range f.scrapers {
		if t := s.scrapeTime(target, f.replica, s.round); t >= from && t < to {
			scraper.ScrapeAt(t, f.writer)
		}
	}
	for _, req := range f.writer.drain() {
		if err := s.send(ctx, s.endpoints[0], req); err != nil {
			return err
		}
	}
	return nil
}

// gpuFeed sends the GPU exporters of a load without a site.
type gpuFeed struct {
	sender    *sender
	replica   int
	firstNode int // It has every feedsPerReplica-th node from this one.
	scrapes   int // sent so far
}

func newGPUFeeds(l *load) (feeds []liveFeed) {
	for i := range len(haPair) * feedsPerReplica {
		s := &sender{load: l, enc: remotewrite.NewEncoder(remotewrite.Protocol1)}
		feeds = append(feeds, &gpuFeed{sender: s, replica: i / feedsPerReplica, firstNode: i % feedsPerReplica})
	}
	return feeds
}

func (f *gpuFeed) samples() int { return f.scrapes * f.sender.nodeSize * len(f.sender.metrics) }

func (f *gpuFeed) send(ctx context.Context, s *stream, from, to int64) error {
	var due []int
	for node := f.firstNode; node < s.nodes; node += feedsPerReplica {
		if t := s.scrapeTime(node, f.replica, s.round); t >= from && t < to {
			due = append(due, node)
		}
	}
	for nodes := range slices.Chunk(due, s.nodesPerRequest()) {
		f.sender.enc.Reset()
		for _, node := range nodes {
			f.sender.encodeScrapes(node, f.replica, oneRound(s.round))
		}
		if err := s.send(ctx, s.endpoints[0], f.sender.enc.Snappy()); err != nil {
			return err
		}
	}
	f.scrapes += len(due)
	return nil
}
