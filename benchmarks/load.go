package main

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"maps"
	"net/http"
	"slices"
	"strconv"
	"sync"
	"time"

	"github.com/cespare/xxhash/v2"
	"github.com/prometheus/prometheus/model/histogram"

	"github.com/varvedb/varve/benchmarks/fleet"
	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// load holds write requests, encoded in advance so that the generator does not compete with the target for CPU. They
// are organized in rounds, each of which holds one scrape of the whole fleet.
type load struct {
	protocol    remotewrite.Protocol
	firstRound  []request   // creates the series; timed separately
	rounds      [][]request // the timed phase
	series      int
	addedSeries int         // series created during the timed phase
	samples     int         // in the timed phase
	bytes       int64       // total request size
	from, to    int64       // first and last timestamp, in milliseconds
	extraRounds [][]request // rounds for --burst and --kill
	lastFrom    int64       // time range of the last extra round
	lastTo      int64
	gpus        int
	nodes       []string
	uuids       []string
}

type request struct {
	body    []byte
	samples int
}

// newLoad generates a steady-state load of at least f.Series series, without churn, that ends shortly before now.
func newLoad(f runFlags, protocol remotewrite.Protocol, now time.Time) (*load, error) {
	cfg := fleet.DefaultConfig()
	cfg.Seed = f.Seed
	cfg.Profile = fleet.Profile(f.Profile)
	cfg.ScrapeInterval = f.Interval
	cfg.CollectInterval = 2 * f.Interval // as with the Helm chart's defaults
	cfg.MIG, cfg.TimeSlicing = 0, 0
	cfg.Failures, cfg.Churn, cfg.Rollouts, cfg.Garbage = 0, 0, 0, 0
	cfg.Cooling, cfg.Training, cfg.VLLM, cfg.TargetSeries = false, false, false, false
	perGPU := 25 // series
	if cfg.Profile == fleet.H100Full {
		perGPU = 147
	}
	cfg.Nodes = max(1, (f.Series+perGPU*cfg.GPUsPerNode-1)/(perGPU*cfg.GPUsPerNode))
	cfg.Clusters = min(3, cfg.Nodes)
	fl, err := fleet.New(cfg)
	if err != nil {
		return nil, err
	}
	l := &load{protocol: protocol, gpus: cfg.Nodes * cfg.GPUsPerNode}
	extraRounds := numExtraRounds(f, cfg.Nodes*cfg.GPUsPerNode*perGPU)
	first := now.Add(-time.Duration(f.Rounds+extraRounds+2) * f.Interval).UnixMilli()
	e := &requestEncoder{
		enc: remotewrite.NewEncoder(protocol), batchSize: f.Batch, load: l,
		seen: map[uint64]struct{}{}, uuids: map[string]struct{}{},
	}
	var scrapers []*fleet.Scraper
	for i := range fl.Targets() {
		if tg := &fl.Targets()[i]; tg.Kind == fleet.NodeTarget {
			scrapers = append(scrapers, fl.NewScraper(tg, 0, first))
			l.nodes = append(l.nodes, tg.Name)
		}
	}
	// Sort by scrape offset only once: sender requires each series to have the same request index in every round.
	slices.SortStableFunc(scrapers, func(a, b *fleet.Scraper) int { return int(a.At() - b.At()) })
	round := func() []request {
		for _, s := range scrapers {
			s.Scrape(e)
		}
		return e.finishRound()
	}
	l.firstRound = round()
	l.series = len(e.seen)
	for range f.Rounds {
		reqs := round()
		l.rounds = append(l.rounds, reqs)
		for _, req := range reqs {
			l.samples += req.samples
		}
	}
	l.from, l.to = e.from, e.to
	l.addedSeries = len(e.seen) - l.series
	for range extraRounds {
		e.from = 0
		l.extraRounds = append(l.extraRounds, round())
		l.lastFrom, l.lastTo = e.from, e.to
	}
	if e.err != nil {
		return nil, e.err
	}
	l.uuids = slices.Sorted(maps.Keys(e.uuids))
	return l, nil
}

// requestEncoder batches scraped samples into write requests.
type requestEncoder struct {
	enc       remotewrite.Encoder
	batchSize int
	pending   int                 // samples in the request being built
	done      []request           // finished requests of the current round
	seen      map[uint64]struct{} // label hashes of all series
	uuids     map[string]struct{}
	from      int64 // first and last timestamp, in milliseconds
	to        int64
	load      *load
	err       error
}

// Sample implements fleet.Appender.
func (e *requestEncoder) Sample(ls series.LabelBytes, st, t int64, v float64) {
	if _, ok := e.seen[xxhash.Sum64(ls)]; !ok {
		e.seen[xxhash.Sum64(ls)] = struct{}{}
		if u := ls.Get("UUID"); u != nil {
			e.uuids[string(u)] = struct{}{}
		}
	}
	if e.from == 0 || t < e.from {
		e.from = t
	}
	e.to = max(e.to, t)
	e.enc.Series(ls)
	e.enc.Sample(st, t, v)
	if e.pending++; e.pending == e.batchSize {
		e.finishRequest()
	}
}

// Histogram implements fleet.Appender.
func (e *requestEncoder) Histogram(ls series.LabelBytes, _, _ int64, _ *histogram.Histogram) {
	e.err = fmt.Errorf("BUG: unexpected native histogram %s in a float-only load", ls)
}

// Exemplar implements fleet.Appender.
func (e *requestEncoder) Exemplar(series.LabelBytes, int64, float64) {}

func (e *requestEncoder) finishRequest() {
	body := bytes.Clone(e.enc.Snappy())
	e.done = append(e.done, request{body: body, samples: e.pending})
	e.load.bytes += int64(len(body))
	e.enc.Reset()
	e.pending = 0
}

// finishRound ends a round and returns its requests. Requests never span rounds.
func (e *requestEncoder) finishRound() []request {
	if e.pending > 0 {
		e.finishRequest()
	}
	done := e.done
	e.done = nil
	return done
}

type writeStats struct {
	Wall    time.Duration
	Samples int
	Retries int
	Latency []time.Duration // per request
}

// sender writes over a fixed number of connections. Requests with the same index in each round share a connection,
// which keeps every series in order.
type sender struct {
	url     string
	headers http.Header
	clients []*http.Client
}

func newSender(url string, protocol remotewrite.Protocol, n int) *sender {
	s := &sender{url: url, headers: http.Header{}}
	remotewrite.SetRequestHeaders(s.headers, protocol)
	for range n {
		transport := &http.Transport{MaxIdleConnsPerHost: 1}
		s.clients = append(s.clients, &http.Client{Transport: transport, Timeout: time.Minute})
	}
	return s
}

func (s *sender) close() {
	for _, c := range s.clients {
		c.CloseIdleConnections()
	}
}

// send sends the rounds as fast as the target accepts them.
func (s *sender) send(ctx context.Context, rounds ...[]request) (writeStats, error) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	results := make([]writeStats, len(s.clients))
	start := time.Now()
	var wg sync.WaitGroup
	for i, client := range s.clients {
		wg.Go(func() {
			for _, reqs := range rounds {
				for j := i; j < len(reqs); j += len(s.clients) {
					if err := s.post(ctx, client, reqs[j], &results[i]); err != nil {
						cancel(err)
						return
					}
				}
			}
		})
	}
	wg.Wait()
	return mergeStats(results, time.Since(start)), context.Cause(ctx)
}

func mergeStats(results []writeStats, wall time.Duration) writeStats {
	stats := writeStats{Wall: wall}
	for _, r := range results {
		stats.Samples += r.Samples
		stats.Retries += r.Retries
		stats.Latency = append(stats.Latency, r.Latency...)
	}
	return stats
}

// maxRetries limits the retries of a request after 429 or 5xx.
const maxRetries = 100

func (s *sender) post(ctx context.Context, client *http.Client, req request, stats *writeStats) error {
	for attempt := 0; ; attempt++ {
		start := time.Now()
		status, msg, err := s.postOnce(ctx, client, req.body)
		if err != nil {
			return fmt.Errorf("write %d samples: %w", req.samples, err)
		}
		stats.Latency = append(stats.Latency, time.Since(start))
		switch {
		case status/100 == 2:
			stats.Samples += req.samples
			return nil
		case status != http.StatusTooManyRequests && status/100 != 5 || attempt == maxRetries:
			return fmt.Errorf("write %d samples: status %d: %s", req.samples, status, msg)
		}
		stats.Retries++
		if err := sleep(ctx, 20*time.Millisecond); err != nil {
			return err
		}
	}
}

func (s *sender) postOnce(ctx context.Context, client *http.Client, body []byte) (int, string, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, s.url, bytes.NewReader(body))
	if err != nil {
		return 0, "", err
	}
	req.Header = s.headers.Clone()
	resp, err := client.Do(req)
	if err != nil {
		return 0, "", err
	}
	defer resp.Body.Close()
	msg, err := io.ReadAll(io.LimitReader(resp.Body, 2000))
	return resp.StatusCode, string(bytes.TrimSpace(msg)), err
}

// formatSeconds formats a millisecond timestamp as seconds, for the HTTP API.
func formatSeconds(ms int64) string { return strconv.FormatFloat(float64(ms)/1000, 'f', 3, 64) }
