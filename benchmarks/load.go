package main

import (
	"bytes"
	"cmp"
	"slices"
	"time"

	"github.com/prometheus/prometheus/model/histogram"

	"github.com/varvedb/varve/benchmarks/fleet"
	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// loadFlags describe the load of the run command.
type loadFlags struct {
	Series   int           `default:"100000" help:"Active series, rounded up to whole nodes."`
	Profile  fleet.Profile `enum:"default-25,h100-147" default:"h100-147" help:"Metrics per GPU: ${enum}."`
	Rounds   int           `default:"60" help:"Samples per series to measure, after the first, which creates the series."`
	Interval time.Duration `default:"15s" help:"Scrape interval."`
	Batch    int           `default:"2000" help:"Samples per request."`
	Protocol int           `enum:"1,2" default:"1" help:"Remote write version: ${enum}."`
}

// load holds write requests, encoded in advance so that the generator does not compete with the store for CPU.
type load struct {
	// Each round is one scrape of the fleet. The first creates the series, and the last is reserved for --kill.
	rounds   [][]writeRequest
	ends     []int64 // the newest timestamp of each round, in Unix milliseconds
	from     int64   // before the first sample
	series   int
	gpus     int
	nodes    []string
	interval time.Duration
}

// newLoad generates a steady load, without churn, that ends shortly before now.
func newLoad(f loadFlags, now time.Time) (*load, error) {
	perNode := gpusPerNode * map[fleet.Profile]int{fleet.Default25: 25, fleet.H100Full: 147}[f.Profile]
	cfg := plainFleet(max(1, (f.Series+perNode-1)/perNode), f.Interval)
	cfg.Profile = f.Profile
	cfg.CollectInterval = 2 * f.Interval // as with the Helm chart's defaults
	cfg.Failures = 0
	cfg.Churn = 0
	cfg.Rollouts = 0
	cfg.TargetSeries = false
	fl, err := fleet.New(cfg)
	if err != nil {
		return nil, err
	}
	first := now.Add(-time.Duration(f.Rounds+3) * f.Interval).UnixMilli()
	l := &load{from: first - time.Second.Milliseconds(), gpus: cfg.Nodes * gpusPerNode, interval: f.Interval}
	var scrapers []*fleet.Scraper
	for i := range fl.Targets() {
		scrapers = append(scrapers, fl.NewScraper(&fl.Targets()[i], 0, first))
		l.nodes = append(l.nodes, fl.Targets()[i].Name)
	}
	// Sort by scrape offset only once: writeRounds requires each series to have the same request index in every round.
	slices.SortStableFunc(scrapers, func(a, b *fleet.Scraper) int { return cmp.Compare(a.At(), b.At()) })
	protocol := remotewrite.Protocol(f.Protocol)
	enc := remotewrite.NewEncoder(protocol)
	for range f.Rounds + 2 {
		round := roundEncoder{protocol: protocol, enc: enc, batchSize: f.Batch}
		for _, s := range scrapers {
			s.Scrape(&round)
		}
		if round.samples%f.Batch != 0 {
			round.finishRequest()
		}
		l.rounds = append(l.rounds, round.requests)
		l.ends = append(l.ends, round.end)
		l.series = round.samples
	}
	return l, nil
}

// timed returns the rounds whose cost per sample is measured.
func (l *load) timed() [][]writeRequest { return l.rounds[1 : len(l.rounds)-1] }

// dashboard covers the rounds up to the last timed one.
func (l *load) dashboard() dashboard {
	end := time.UnixMilli(l.ends[len(l.timed())])
	return dashboard{end: end, length: time.Duration(len(l.timed())) * l.interval, step: l.interval, node: firstNode}
}

// roundEncoder batches the samples of one round into write requests.
type roundEncoder struct {
	protocol  remotewrite.Protocol
	enc       *remotewrite.Encoder
	batchSize int
	samples   int
	end       int64
	requests  []writeRequest
}

// Sample implements fleet.Appender.
func (e *roundEncoder) Sample(ls series.LabelBytes, st, t int64, v float64) {
	e.end = max(e.end, t)
	e.enc.Series(ls)
	e.enc.Sample(st, t, v)
	if e.samples++; e.samples%e.batchSize == 0 {
		e.finishRequest()
	}
}

// Histogram implements fleet.Appender. dcgm-exporter has no histograms.
func (*roundEncoder) Histogram(series.LabelBytes, int64, int64, *histogram.Histogram) {}

func (e *roundEncoder) finishRequest() {
	e.requests = append(e.requests, writeRequest{e.protocol, bytes.Clone(e.enc.Snappy())})
	e.enc.Reset()
}
