package importer

import (
	"fmt"
	"math/rand/v2"
	"runtime"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/storage"
)

// BenchmarkImport imports 14 days of 400 series, from a single TSDB block and from daily ones.
func BenchmarkImport(b *testing.B) {
	const numDays = 14
	for _, daysPerBlock := range []int{numDays, 1} {
		b.Run(fmt.Sprintf("days=%d", daysPerBlock), func(b *testing.B) {
			source := b.TempDir()
			samples := 0
			for from := 0; from < numDays; from += daysPerBlock {
				var all []storage.Series
				rng := rand.New(rand.NewPCG(1, uint64(from)))
				for i := range 400 {
					s := promql.Series{Metric: labels.FromStrings(
						"__name__", fmt.Sprint("DCGM_", i%4), "node", fmt.Sprint(i/32), "UUID", fmt.Sprint(i/4))}
					start := baseTime.AddDate(0, 0, from)
					for minute := range daysPerBlock * 24 * 60 {
						ts := start.Add(time.Duration(minute) * time.Minute)
						s.Floats = append(s.Floats, promql.FPoint{T: ts.UnixMilli(), F: float64(rng.IntN(100))})
					}
					samples += len(s.Floats)
					all = append(all, promql.NewStorageSeries(s))
				}
				writeBlock(b, source, map[string]string{"cluster": "eu", "replica": "a"}, all...)
			}
			for b.Loop() {
				env := newTestEnv(b)
				env.Concurrency = runtime.GOMAXPROCS(0)
				err := env.run(source, "")
				if err != nil || !strings.Contains(env.out.String(), fmt.Sprint(samples, " samples")) {
					b.Fatal(err, env.out.String())
				}
			}
			b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N)/float64(samples), "ns/sample")
		})
	}
}
