package site

import (
	"maps"
	"math"
	"math/rand/v2"
	"slices"
	"strings"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"

	"github.com/varvedb/varve/blocks/samples"
)

// Replicas is the number of Prometheus servers that scrape a site.
const Replicas = 2

// ScrapeInterval is the time between two scrapes of a target by one replica.
const ScrapeInterval = 30 * second

const (
	maxLag            = 30 * second
	scrapesPerFailure = 200
)

// Series is all that the HA pair has scraped of one series.
type Series struct {
	Labels   labels.Labels
	Replicas [Replicas]samples.Floats
}

// DeliveredUntil returns the time up to which a replica's samples have reached the store at now. Each sender lags by up
// to 30 seconds. The lag is drawn anew for each now, so calls should be at least that far apart.
func (s *Site) DeliveredUntil(replica int, now int64) int64 {
	rng := rand.NewPCG(s.cfg.Seed*Replicas+uint64(replica), uint64(now))
	return now - int64(rng.Uint64()%uint64(maxLag))
}

// target is an endpoint that both replicas scrape.
type target struct {
	life   Span
	labels []string // The names and values that a scrape adds to each series.
	// expose fills the page at a time, and reports whether the target answers.
	expose func(p *page, t int64) (isUp bool)
	// version lets scrapes reuse a page, which makes a month many times cheaper. Two times may have the same version
	// only if expose does the same at both.
	version func(t int64) int64

	unscraped         [Replicas]timeline // The replica is down.
	lacksStaleMarkers bool
}

// page is what a target exposes.
type page struct {
	targetLabels []string
	series       map[string]*Series // All that the target has ever exposed, by the arguments of add.
	lines        []line
	builder      labels.ScratchBuilder
}

type line struct {
	series *Series
	read   func(t int64) float64
}

// add exposes a constant. pairs are the names and values of labels, in the same order each time.
func (p *page) add(metric string, v float64, pairs ...string) {
	p.addFunc(metric, func(int64) float64 { return v }, pairs...)
}

// addFunc exposes a value that each scrape reads anew.
func (p *page) addFunc(metric string, read func(t int64) float64, pairs ...string) {
	p.lines = append(p.lines, line{p.seriesOf(metric, pairs...), read})
}

func (p *page) seriesOf(metric string, pairs ...string) *Series {
	key := metric + "\x00" + strings.Join(pairs, "\x00")
	if p.series[key] == nil {
		p.builder.Reset()
		for pair := range slices.Chunk(slices.Concat([]string{"__name__", metric}, p.targetLabels, pairs), 2) {
			p.builder.Add(pair[0], pair[1])
		}
		p.builder.Sort()
		p.series[key] = &Series{Labels: p.builder.Labels()}
	}
	return p.series[key]
}

// scraper is one replica's scrape loop for a target.
type scraper struct {
	replica int
	offset  int64
	last    []line // Those of the previous scrape, if they need stale markers.
}

// store appends the samples of a scrape, and a stale marker to each series that has disappeared.
func (s *scraper) store(lines []line, t int64) {
	for _, l := range lines {
		l.series.Replicas[s.replica].Add(t, l.read(t), 0)
	}
	for _, l := range s.last {
		if stored := &l.series.Replicas[s.replica]; stored.Times[stored.Len()-1] < t {
			stored.Add(t, math.Float64frombits(value.StaleNaN), 0)
		}
	}
	s.last = lines
}

// scrape returns the series of a target's whole life. As in Prometheus, each replica has its own offset for the target,
// and a scrape that fails yields only an `up` of 0.
func (tg target) scrape(rng random) (all []*Series) {
	var scrapers []*scraper
	for replica := range Replicas {
		scrapers = append(scrapers, &scraper{replica: replica, offset: rng.between(0, ScrapeInterval)})
	}
	slices.SortStableFunc(scrapers, func(a, b *scraper) int { return int(a.offset - b.offset) })

	p := &page{targetLabels: tg.labels, series: map[string]*Series{}, builder: labels.NewScratchBuilder(0)}
	p.add("up", 0)
	failed := p.lines
	version := int64(-1)
	isUp := false
	for round := tg.life.From; round < tg.life.To+ScrapeInterval; round += ScrapeInterval {
		for _, s := range scrapers {
			t := round + s.offset
			// A server that is down forgets which series it has had.
			isDown := tg.unscraped[s.replica].contain(t)
			if isDown || tg.lacksStaleMarkers {
				s.last = nil
			}
			if isDown || !tg.life.contains(t) {
				s.store(nil, t)
				continue
			}
			if current := tg.version(t); current != version {
				version = current
				p.lines = nil // The scrapers still need the old lines.
				p.add("up", 1)
				isUp = tg.expose(p, t)
			}
			if isUp && !rng.oneIn(scrapesPerFailure) {
				s.store(p.lines, t)
			} else {
				s.store(failed, t)
			}
		}
	}
	for _, key := range slices.Sorted(maps.Keys(p.series)) {
		all = append(all, p.series[key])
	}
	return all
}

// changes holds the times at which a page may change.
type changes []int64

func (c *changes) add(spans ...Span) {
	for _, s := range spans {
		*c = append(*c, s.From, s.To)
	}
}

func (c *changes) addNode(n *node) {
	c.add(n.life)
	for _, entry := range slices.Concat(n.silent, n.down, n.closed, n.conditions, n.taints) {
		c.add(entry.Span)
	}
	for _, i := range n.instances {
		for _, j := range i.jobs {
			c.add(j.Span, Span{j.stoppedAt, j.To})
		}
	}
	for gpu := range gpusPerNode {
		for _, x := range n.xids[gpu] {
			c.add(x.Span)
		}
		for _, l := range n.leftovers[gpu] {
			c.add(l.Span)
		}
		for _, j := range n.jobs[gpu] {
			c.add(j.Span, j.suspended, Span{j.stoppedAt, j.To + listedAfterEnd})
			for _, s := range j.segments {
				c.add(s.Span)
			}
		}
	}
}

// version returns a target.version.
func (c changes) version() func(t int64) int64 {
	sorted := slices.Compact(slices.Sorted(slices.Values(c)))
	return func(t int64) int64 {
		passed, _ := slices.BinarySearch(sorted, t+1)
		return int64(passed)
	}
}

// everChanging is the target.version of a page that cannot be reused.
func everChanging(t int64) int64 { return t }
