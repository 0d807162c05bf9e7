package build

import (
	"testing"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/simulator/fleet"
)

// scrapeSink collects scraped float samples by series.
type scrapeSink map[string]*testSeries

func (sink scrapeSink) Sample(ls series.LabelBytes, t int64, v float64) {
	s := sink[string(ls)]
	if s == nil {
		b := labels.NewScratchBuilder(20)
		s = &testSeries{labels: ls.Labels(&b).Copy()}
		sink[string(ls)] = s
	}
	s.points = append(s.points, promql.FPoint{T: t, F: v})
}

func (scrapeSink) Histogram(series.LabelBytes, int64, *histogram.Histogram) {}

// simulateDay returns one day of GPU metrics, scraped every 15s.
func simulateDay(tb testing.TB, nodes int, profile fleet.Profile) []testSeries {
	tb.Helper()
	cfg := fleet.DefaultConfig()
	cfg.Nodes = nodes
	cfg.Profile = profile
	cfg.Cooling = false
	cfg.Training = false
	cfg.VLLM = false
	f, err := fleet.New(cfg)
	if err != nil {
		tb.Fatal(err)
	}
	sink := scrapeSink{}
	for i := range f.Targets() {
		for s := f.NewScraper(&f.Targets()[i], 0, from); s.At() < from+24*hour; {
			s.Scrape(sink)
		}
	}
	var all []testSeries
	for _, s := range sink {
		all = append(all, *s)
	}
	return all
}

// BenchmarkDownsample writes one day of 64 GPUs at each resolution. The "size/raw" metric is the size relative to the
// raw block. Run with -cpu=1 to measure CPU time.
func BenchmarkDownsample(b *testing.B) {
	const nodes = 8
	for _, profile := range []fleet.Profile{fleet.Default25, fleet.Extended} {
		in := dayInput(createTSDBBlock(b, simulateDay(b, nodes, profile)))
		m, dir := mustWrite(b, in)
		measure := func(name string, write func() (*block.Manifest, error)) {
			b.Run(string(profile)+"/"+name, func(b *testing.B) {
				var out *block.Manifest
				for b.Loop() {
					var err error
					if out, err = write(); err != nil {
						b.Fatal(err)
					}
				}
				b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N)/float64(m.Samples), "ns/sample")
				// Each node is a server with 8 GPUs.
				b.ReportMetric(float64(out.Bytes())*365/(8*nodes)/1e6, "MB/GPU-year")
				b.ReportMetric(float64(out.Bytes())/float64(m.Bytes()), "size/raw")
			})
		}
		measure("raw", func() (*block.Manifest, error) { return Write(b.Context(), Output{Dir: dir}, in) })
		for _, res := range downsample.Resolutions {
			measure(res.Name, func() (*block.Manifest, error) {
				return PlanDownsample(Block{m, newDirReader(dir), "t"}, res).Write(b.Context(), Output{Dir: dir})
			})
		}
	}
}
