package fleet

import (
	"math"
	"slices"
	"testing"
	"time"

	"github.com/cespare/xxhash/v2"
	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/series"
)

// testTime is soon after the simulation's epoch, 2024-01-01. That keeps tests fast, because a source (a simulated
// exporter) integrates its counters over all jobs since the last reboot.
var testTime = time.Date(2024, 1, 20, 9, 0, 0, 0, time.UTC).UnixMilli()

func testFleet(t testing.TB, configure func(*Config)) *Fleet {
	t.Helper()
	cfg := DefaultConfig()
	if configure != nil {
		configure(&cfg)
	}
	f, err := New(cfg)
	if err != nil {
		t.Fatal(err)
	}
	return f
}

func skipIfShort(t *testing.T) {
	t.Helper()
	if testing.Short() {
		t.Skip("simulates a large number of samples")
	}
}

// scaled returns short under -short, and otherwise long.
func scaled(short, long int64) int64 {
	if testing.Short() {
		return short
	}
	return long
}

func (f *Fleet) node(name string) *gpuNode {
	return &f.nodes[slices.IndexFunc(f.nodes, func(n gpuNode) bool { return n.name == name })]
}

func (f *Fleet) target(path string) *Target {
	return &f.targets[slices.IndexFunc(f.targets, func(tg Target) bool { return tg.Path() == path })]
}

// metricNames returns the names of the GPU metrics.
func (f *Fleet) metricNames() (names []string) {
	for _, m := range f.metrics.all {
		names = append(names, m.name)
	}
	return names
}

// Failures returns the node and GPU failures that start in [from, to), in Unix milliseconds.
func (f *Fleet) Failures(from, to int64) []Failure {
	var failures []Failure
	for i := range f.nodes {
		for x := range f.failures(&f.nodes[i], from, to) {
			if x.At >= from && x.At < to {
				failures = append(failures, *x)
			}
		}
	}
	return failures
}

// withEvents enables failures, churn, power caps and invalid values at high rates.
func withEvents(c *Config) {
	c.Nodes = 24
	c.Clusters = 2
	c.Profile = Extended
	c.PowerCaps = true
	c.HostSeries = 30
	c.MIG = 0.1
	c.TimeSlicing = 0.5
	c.Failures = 20
	c.Churn = 4
	c.Garbage = 1e-3
}

type countingAppender struct{ samples, histograms, stale int }

func (c *countingAppender) Sample(_ series.LabelBytes, _ int64, v float64) {
	c.samples++
	if value.IsStaleNaN(v) {
		c.stale++
	}
}
func (c *countingAppender) Histogram(series.LabelBytes, int64, *histogram.Histogram) {
	c.histograms++
}

type point struct {
	t int64
	v float64
}

// recorder is an Appender that stores float samples by encoded label set.
type recorder struct {
	series     map[string][]point
	histograms int
	order      []string
}

func newRecorder() *recorder { return &recorder{series: map[string][]point{}} }

func (c *recorder) Sample(ls series.LabelBytes, t int64, v float64) {
	k := string(ls)
	if _, ok := c.series[k]; !ok {
		c.order = append(c.order, k)
	}
	c.series[k] = append(c.series[k], point{t, v})
}
func (c *recorder) Histogram(series.LabelBytes, int64, *histogram.Histogram) { c.histograms++ }

// each calls f for every series of the named metric, in order of appearance.
func (c *recorder) each(name string, f func(ls series.LabelBytes, ps []point)) {
	for _, k := range c.order {
		ls := series.LabelBytes(k)
		if string(ls.Get("__name__")) == name {
			f(ls, c.series[k])
		}
	}
}

// collect scrapes the targets of one kind (or of all kinds, if kind is empty) as HA replica 0.
func collect(f *Fleet, kind TargetKind, from, to int64) *recorder {
	c := newRecorder()
	for i := range f.targets {
		if kind == "" || f.targets[i].Kind == kind {
			for s := f.NewScraper(&f.targets[i], 0, from); s.At() < to; {
				s.Scrape(c)
			}
		}
	}
	return c
}

// digest is an order-independent hash of the samples in [from, to). It excludes stale markers, because a scraper emits
// those only for series that it has seen, which depends on when it started.
type digest struct {
	from, to int64
	sum      uint64
	n        int
}

func (d *digest) add(ls series.LabelBytes, t int64, bits ...uint64) {
	if t < d.from || t >= d.to {
		return
	}
	k := randKey(xxhash.Sum64(ls)).child(uint64(t))
	for _, b := range bits {
		k = k.child(b)
	}
	d.sum += uint64(k)
	d.n++
}

func (d *digest) Sample(ls series.LabelBytes, t int64, v float64) {
	if !value.IsStaleNaN(v) {
		d.add(ls, t, math.Float64bits(v))
	}
}

func (d *digest) Histogram(ls series.LabelBytes, t int64, h *histogram.Histogram) {
	if !value.IsStaleNaN(h.Sum) {
		d.add(ls, t, h.Count, math.Float64bits(h.Sum), uint64(len(h.PositiveBuckets)))
	}
}

// runDigest scrapes the fleet as both HA replicas during [from, to) and hashes the samples from hashFrom onward.
func runDigest(t *testing.T, from, hashFrom, to int64, configure func(*Config)) *digest {
	t.Helper()
	f := testFleet(t, configure)
	d := &digest{from: hashFrom, to: to}
	for i := range f.targets {
		for r := range 2 {
			for s := f.NewScraper(&f.targets[i], r, from); s.At() < to; {
				s.Scrape(d)
			}
		}
	}
	return d
}

func TestDeterministic(t *testing.T) {
	configure := func(c *Config) {
		withEvents(c)
		c.Nodes = 8
		c.TargetSeries = false
	}
	from, to := testTime, testTime+scaled(8, 80)*minute
	midpoint := testTime + scaled(4, 50)*minute + 7*second
	a := runDigest(t, from, midpoint, to, configure)
	if a.n < 100_000 {
		t.Fatalf("only %d samples were compared", a.n)
	}
	if b := runDigest(t, from, midpoint, to, configure); a.sum != b.sum || a.n != b.n {
		t.Errorf("two runs differ: %d samples with digest %x, then %d with %x", a.n, a.sum, b.n, b.sum)
	}
	if c := runDigest(t, midpoint, midpoint, to, configure); a.sum != c.sum || a.n != c.n {
		t.Errorf("later start: got %d samples with digest %x, want %d with %x", c.n, c.sum, a.n, a.sum)
	}
	other := runDigest(t, from, midpoint, to, func(c *Config) { configure(c); c.Seed = 2 })
	if other.sum == a.sum {
		t.Error("different seeds produced identical samples")
	}
}

// A long-running source must match a source created at each timestamp.
func TestStartTimeIndependent(t *testing.T) {
	configure := func(c *Config) {
		withEvents(c)
		c.Nodes = 4
		c.Clusters = 1
		c.Failures = 60
	}
	f := testFleet(t, configure)
	for i := range f.targets {
		tg := &f.targets[i]
		if tg.Kind == hostTarget {
			continue
		}
		old := tg.newSource(0)
		for at := testTime; at < testTime+15*day; at += scaled(1997, 97) * minute {
			fresh := tg.newSource(0)
			up := old.refresh(at)
			if got := fresh.refresh(at); got != up {
				t.Fatalf("%s at %d: up is %v for a fresh source, %v for an old one", tg.Path(), at, got, up)
			}
			if up {
				checkGroupsEqual(t, tg, at, old.groups(), fresh.groups())
			}
			if t.Failed() {
				return
			}
		}
	}
}

// sameLabels reports whether g and o have the same series.
func (g *group) sameLabels(o *group) bool {
	if g.len() != o.len() || string(g.head) != string(o.head) || string(g.tail) != string(o.tail) {
		return false
	}
	for i := range g.len() {
		a, b := g.series(i), o.series(i)
		if string(a.encodedName) != string(b.encodedName) || string(a.encodedLabels) != string(b.encodedLabels) {
			return false
		}
	}
	return true
}

func checkGroupsEqual(t *testing.T, tg *Target, at int64, old, fresh []*group) {
	t.Helper()
	if len(old) != len(fresh) {
		t.Errorf("%s at %d: %d groups, a fresh source has %d", tg.Path(), at, len(old), len(fresh))
		return
	}
	for i := range old {
		if !old[i].sameLabels(fresh[i]) {
			t.Errorf("%s at %d: labels of group %d differ: %q and %q", tg.Path(), at, i, old[i].tail, fresh[i].tail)
			return
		}
		for k := range old[i].vals {
			if math.Float64bits(old[i].vals[k]) != math.Float64bits(fresh[i].vals[k]) {
				t.Errorf("%s at %d: %s of group %d is %v, a fresh source has %v",
					tg.Path(), at, old[i].series(k).family.name, i, old[i].vals[k], fresh[i].vals[k])
				return
			}
		}
	}
}

func TestLabelBytesAreCanonical(t *testing.T) {
	skipIfShort(t)
	for name, configure := range map[string]func(*Config){
		"plain":          withEvents,
		"exporter 1.7":   func(c *Config) { withEvents(c); c.Exporter = v17 },
		"target labels":  func(c *Config) { withEvents(c); c.Convention = Operator },
		"exporter 4.9.0": func(c *Config) { withEvents(c); c.Exporter = v490 },
		"exporter 4.8.2": func(c *Config) { withEvents(c); c.Exporter = v482 },
	} {
		t.Run(name, func(t *testing.T) {
			f := testFleet(t, configure)
			c := collect(f, "", testTime, testTime+minute)
			sb := labels.NewScratchBuilder(0)
			for _, k := range c.order {
				ls := series.LabelBytes(k)
				built := ls.Labels(&sb)
				if encoded := series.AppendLabels(nil, built); string(encoded) != k {
					t.Fatalf("%s: encoding does not round-trip", ls)
				}
				sb.Reset()
				built.Range(func(l labels.Label) { sb.Add(l.Name, l.Value) })
				sb.Sort()
				if sorted := sb.Labels(); !labels.Equal(sorted, built) {
					t.Fatalf("%s: labels are not sorted", ls)
				}
				if name, dup := built.HasDuplicateLabelNames(); dup {
					t.Fatalf("%s: duplicate label %s", ls, name)
				}
				for _, want := range []string{"__name__", "cluster", "job", "instance", "prometheus", "prometheus_replica"} {
					if ls.Get(want) == nil {
						t.Fatalf("%s: no label %s", ls, want)
					}
				}
			}
		})
	}
}

func TestConfigValidation(t *testing.T) {
	for _, tc := range []struct {
		name      string
		configure func(*Config)
	}{
		{"no nodes", func(c *Config) { c.Nodes = 0 }},
		{"more clusters than nodes", func(c *Config) { c.Clusters = 11 }},
		{"no GPUs", func(c *Config) { c.GPUsPerNode = 0 }},
		{"unknown profile", func(c *Config) { c.Profile = "a100" }},
		{"unknown exporter", func(c *Config) { c.Exporter = "1.0" }},
		{"zero interval", func(c *Config) { c.ScrapeInterval = 0 }},
		{"inference above 1", func(c *Config) { c.Inference = 1.1 }},
		{"NaN fraction", func(c *Config) { c.Liquid = math.NaN() }},
		{"fractions sum above 1", func(c *Config) { c.Inference, c.Video = 0.6, 0.6 }},
		{"negative rate", func(c *Config) { c.Failures = -1 }},
	} {
		t.Run(tc.name, func(t *testing.T) {
			cfg := DefaultConfig()
			tc.configure(&cfg)
			if _, err := New(cfg); series.KindOf(err) != series.Invalid {
				t.Errorf("got error %v, want kind Invalid", err)
			}
		})
	}
}

func TestFamilies(t *testing.T) {
	f := testFleet(t, func(c *Config) {
		c.Nodes = 40
		c.Failures = 0
	})
	types := map[string]string{}
	for _, m := range f.Families() {
		require.NotContains(t, types, m.Family)
		types[m.Family] = string(m.Type)
	}
	for name, kind := range map[string]string{
		"DCGM_FI_DEV_GPU_TEMP": "gauge", "coolant_flow_liters_per_minute": "gauge",
		"vllm:num_requests_running": "gauge", "vllm:prompt_tokens_total": "counter",
	} {
		require.Equal(t, kind, types[name], name)
	}
}

func BenchmarkScrape(b *testing.B) {
	for _, p := range []Profile{Default25, Extended} {
		for _, collect := range []time.Duration{30 * time.Second, 15 * time.Second} {
			b.Run(string(p)+"/collect="+collect.String(), func(b *testing.B) {
				f := testFleet(b, func(c *Config) {
					c.Nodes = 50
					c.Profile = p
					c.CollectInterval = collect
				})
				var scrapers []*Scraper
				for i := range f.targets {
					if f.targets[i].Kind == NodeTarget {
						scrapers = append(scrapers, f.NewScraper(&f.targets[i], 0, testTime))
					}
				}
				c := &countingAppender{}
				for _, s := range scrapers {
					s.Scrape(c)
				}
				*c = countingAppender{}
				b.ReportAllocs()
				b.ResetTimer()
				for i := range b.N {
					scrapers[i%len(scrapers)].Scrape(c)
				}
				b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(c.samples), "ns/sample")
			})
		}
	}
}

// BenchmarkFirstScrape measures target startup, which builds all labels and integrates up to three months of jobs.
func BenchmarkFirstScrape(b *testing.B) {
	f := testFleet(b, func(c *Config) { c.Nodes = 40 })
	for _, k := range []TargetKind{NodeTarget, vllmTarget, trainTarget, cduTarget} {
		b.Run(string(k), func(b *testing.B) {
			var targets []*Target
			for i := range f.targets {
				if f.targets[i].Kind == k {
					targets = append(targets, &f.targets[i])
				}
			}
			c := &countingAppender{}
			for i := range b.N {
				f.NewScraper(targets[i%len(targets)], 0, testTime).Scrape(c)
			}
		})
	}
}
