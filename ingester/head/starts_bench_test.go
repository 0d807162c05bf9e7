package head_test

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/ingester/head"
	"github.com/varvedb/varve/pkg/series"
)

// BenchmarkStartTimestamps appends half an hour at 30 s to series with a constant start timestamp, as remote write 2.0
// and OTLP send for counters. There are more series than fit in the CPU's caches.
func BenchmarkStartTimestamps(b *testing.B) {
	const numSeries, scrapes, step, start = 200_000, 60, 30_000, 1_800_000_000_000
	for _, increase := range []float64{0, 7} {
		b.Run(fmt.Sprint("increase ", increase), func(b *testing.B) {
			for b.Loop() {
				h, err := head.Open(b.Context(), b.TempDir(), head.Options{ChunkRange: 30 * step})
				require.NoError(b, err)
				var app head.Appender
				var all []*head.Series
				app.Begin(b.Context(), h)
				for i := range numSeries {
					ls := series.FromStrings("__name__", fmt.Sprint("m", i%100), "pod", fmt.Sprint(i/100))
					all = append(all, app.GetOrCreate(ls))
				}
				require.NoError(b, app.Commit())
				cpu := cpuTime(func() {
					for i := range int64(scrapes) {
						app.Begin(b.Context(), h)
						for _, s := range all {
							sample := head.Sample{ST: start - 3_600_000, T: start + i*step, V: increase * float64(i)}
							if _, err := app.Append(s, &sample); err != nil {
								b.Fatal(err)
							}
						}
						require.NoError(b, app.Commit())
					}
				})
				b.ReportMetric(float64(cpu)/numSeries/scrapes, "append-ns/sample")
				require.NoError(b, h.Close())
			}
		})
	}
}
