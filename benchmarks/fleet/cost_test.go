package fleet

import (
	"maps"
	"math"
	"slices"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/tsdb/chunkenc"

	"github.com/varvedb/varve/pkg/series"
)

// chunkSizer encodes samples into 120-sample XOR chunks, as Prometheus does, and sums their sizes by value class.
type chunkSizer struct {
	fleet   *Fleet
	include func(f *Fleet, name string) bool
	open    map[string]*openChunk
	costs   map[valueClass]*cost
}

type openChunk struct {
	class valueClass
	chunk *chunkenc.XORChunk
	app   chunkenc.Appender
	n     int
}

type cost struct{ samples, bytes int }

func (c cost) perSample() float64 { return float64(c.bytes) / float64(c.samples) }

func (p *chunkSizer) Sample(ls series.LabelBytes, _, t int64, v float64) {
	s := p.open[string(ls)]
	if s == nil {
		s = &openChunk{}
		if name := string(ls.Get("__name__")); p.include(p.fleet, name) {
			s.class = p.fleet.metricClass(name)
		}
		p.open[string(ls)] = s
	}
	if s.class == "" {
		return
	}
	if s.chunk == nil {
		s.chunk = chunkenc.NewXORChunk()
		s.app, _ = s.chunk.Appender()
	}
	s.app.Append(0, t, v)
	if s.n++; s.n == 120 {
		c := p.costs[s.class]
		if c == nil {
			c = &cost{}
			p.costs[s.class] = c
		}
		c.samples += s.n
		c.bytes += len(s.chunk.Bytes())
		s.chunk, s.n = nil, 0
	}
}

func (p *chunkSizer) Histogram(series.LabelBytes, int64, int64, *histogram.Histogram) {}
func (p *chunkSizer) Exemplar(series.LabelBytes, int64, float64)                      {}

func measure(t *testing.T, profile Profile, collect time.Duration) (map[valueClass]*cost, cost) {
	configure := func(c *Config) { c.Profile, c.CollectInterval = profile, collect }
	return measureFleet(t, configure, func(*Fleet, string) bool { return true })
}

// measureFleet returns the encoded size of the included metrics on eight training nodes.
func measureFleet(
	t *testing.T, configure func(*Config), include func(f *Fleet, name string) bool,
) (map[valueClass]*cost, cost) {
	f := testFleet(t, func(c *Config) {
		c.Nodes = 8
		c.Inference, c.Video, c.MIG, c.Cooling, c.Training, c.TargetSeries = 0, 0, 0, false, false, false
		configure(c)
	})
	p := &chunkSizer{fleet: f, include: include, open: map[string]*openChunk{}, costs: map[valueClass]*cost{}}
	for i := range f.targets {
		// Stagger the targets over a week to cover all job phases. Only full chunks count.
		from := testTime + int64(i)*17*hour
		for s := f.NewScraper(&f.targets[i], 0, from); s.At() < from+121*30*second; {
			s.Scrape(p)
		}
	}
	var total cost
	for _, c := range p.costs {
		total.samples += c.samples
		total.bytes += c.bytes
	}
	return p.costs, total
}

func TestXORCostEntities(t *testing.T) {
	skipIfShort(t)
	// Bytes per sample, from minimum to maximum. Links, switches and CPUs should compress like GPU metrics of their class.
	want := map[valueClass][2]float64{
		classConstant: {0.3, 0.7}, classEvent: {0.3, 0.6}, classSmallInt: {0.5, 1.8}, classMilli: {4, 7.6},
		classMicro: {4, 7.6}, classMonotonic: {2, 7.6}, classState: {0.3, 0.7},
	}
	costs, total := measureFleet(t, func(c *Config) {
		c.Nodes, c.CollectInterval = 3, 15*time.Second
		c.NVLink, c.NVSwitch, c.Grace = true, true, 1
	}, func(f *Fleet, name string) bool { return f.metrics.entityClass(name) != "" })
	for class, b := range want {
		got := costs[class].perSample()
		t.Logf("class %-2s %4.1f%% of samples, %.2f B/sample",
			class, 100*float64(costs[class].samples)/float64(total.samples), got)
		if got < b[0] || got > b[1] {
			t.Errorf("class %s costs %.2f B/sample, want %v to %v", class, got, b[0], b[1])
		}
	}
	if len(costs) != len(want) {
		t.Errorf("%d classes were measured, want %d", len(costs), len(want))
	}
}

func TestXORCostPerClass(t *testing.T) {
	skipIfShort(t)
	// Bytes per sample, measured on one synthetic series per class and widened for idle periods, failures and headers.
	type bounds struct{ from, to float64 }
	want := map[valueClass]bounds{
		classConstant: {0.3, 0.7}, classEvent: {0.3, 0.6}, classSmallInt: {0.5, 1.8}, classMilli: {4, 7.6},
		classMicro: {4, 7.6}, classNoisy: {1.8, 5.8}, classMonotonic: {2, 7},
	}
	for _, profile := range []Profile{Default25, H100Full} {
		for _, collect := range []time.Duration{15 * time.Second, 30 * time.Second} {
			costs, total := measure(t, profile, collect)
			for _, c := range slices.Sorted(maps.Keys(costs)) {
				got := costs[c].perSample()
				t.Logf("%s, collected every %v: class %-2s %4.1f%% of samples, %.2f B/sample",
					profile, collect, c, 100*float64(costs[c].samples)/float64(total.samples), got)
				if b, ok := want[c]; ok && collect == 15*time.Second && (got < b.from || got > b.to) {
					t.Errorf("%s: class %s costs %.2f B/sample, want %v to %v", profile, c, got, b.from, b.to)
				}
			}
			t.Logf("%s, collected every %v: total %.2f B/sample", profile, collect, total.perSample())
			if math.IsNaN(total.perSample()) || total.perSample() > 3 {
				t.Errorf("%s: got %.2f B/sample, want at most 3", profile, total.perSample())
			}
		}
	}
}
