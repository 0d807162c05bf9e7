package days

import (
	"testing"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/tsdb"

	"github.com/varvedb/varve/benchmarks/fleet"
	levels "github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/pkg/series"
)

// scraped are the samples of scrapes, by series.
type scraped map[string]*made

func (c scraped) Sample(ls series.LabelBytes, _, t int64, v float64) {
	s := c[string(ls)]
	if s == nil {
		b := labels.NewScratchBuilder(20)
		s = &made{labels: ls.Labels(&b).Copy()}
		c[string(ls)] = s
	}
	s.points = append(s.points, promql.FPoint{T: t, F: v})
}

func (scraped) Histogram(series.LabelBytes, int64, int64, *histogram.Histogram) {}
func (scraped) Exemplar(series.LabelBytes, int64, float64)                      {}

// simulated returns a day of the GPUs of some nodes, scraped each 15 s.
func simulated(tb testing.TB, nodes int, profile fleet.Profile) []made {
	tb.Helper()
	cfg := fleet.DefaultConfig()
	cfg.Nodes, cfg.Profile = nodes, profile
	cfg.Cooling, cfg.Training, cfg.Inferring = false, false, false
	f, err := fleet.New(cfg)
	if err != nil {
		tb.Fatal(err)
	}
	c := scraped{}
	for i := range f.Targets() {
		for s := f.NewScraper(&f.Targets()[i], 0, from); s.At() < from+24*hour; {
			s.Scrape(c)
		}
	}
	var all []made
	for _, s := range c {
		all = append(all, *s)
	}
	return all
}

// A day of 64 GPUs is written from a TSDB block, and then its levels. share is of the bytes that the samples take. With
// -cpu=1 the time is CPU time.
func BenchmarkWriteLevel(b *testing.B) {
	const nodes = 8
	for _, profile := range []fleet.Profile{fleet.Default25, fleet.H100Full} {
		blocks := []tsdb.BlockReader{block(b, simulated(b, nodes, profile))}
		in := Input{From: from, To: from + 24*hour, Blocks: blocks, Now: from + 48*hour}
		m, dir := write(b, in)
		measure := func(level string, write func() (*Manifest, error)) {
			b.Run(string(profile)+"/"+level, func(b *testing.B) {
				var of *Manifest
				for b.Loop() {
					var err error
					if of, err = write(); err != nil {
						b.Fatal(err)
					}
				}
				b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N)/float64(m.Samples), "ns/sample")
				b.ReportMetric(float64(of.Bytes())*365/(8*nodes)/1e6, "MB/GPU-year")
				b.ReportMetric(float64(of.Bytes())/float64(m.Bytes()), "share")
			})
		}
		measure("raw", func() (*Manifest, error) { return Write(b.Context(), dir, in) })
		for _, l := range levels.All {
			measure(l.Name, func() (*Manifest, error) {
				return WriteLevel(b.Context(), dir, Day{m, reader(dir), "t"}, l, levels.DefaultTable())
			})
		}
	}
}
