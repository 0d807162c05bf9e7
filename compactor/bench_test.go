package compactor

import (
	"fmt"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/days"
	"github.com/varvedb/varve/blocks/days/daystest"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
)

// What several ingesters have of two hours at 15 s becomes one, and 12 parts become a day.
func BenchmarkMerge(b *testing.B) {
	const series, samples = 2_000, 480
	for name, c := range map[string]struct{ windows, replicas int }{"replicas": {1, 3}, "day": {12, 1}} {
		b.Run(name, func(b *testing.B) {
			folder, err := bucket.OpenDir(b.TempDir())
			require.NoError(b, err)
			for part := range c.windows * c.replicas {
				from := day.Add(time.Duration(part/c.replicas) * 2 * time.Hour)
				daystest.Ship(b, folder, tenant, blocktest.Write(b, func(app storage.AppenderV2) {
					for i := range series {
						ls := labels.FromStrings("__name__", fmt.Sprint("DCGM_", i%10), "UUID", fmt.Sprint("GPU-", i/10), "cluster", "eu-1")
						for k := range samples {
							at := from.Add(time.Duration(k) * 15 * time.Second).UnixMilli()
							_, err := app.Append(0, ls, 0, at, float64(300+(i*k)%17), nil, nil, storage.AppendV2Options{})
							require.NoError(b, err)
						}
					}
				}))
			}
			cfg := DefaultConfig(2 * time.Hour)
			cfg.Dir = b.TempDir()
			c, err := New(cfg, Options{Bucket: folder})
			require.NoError(b, err)
			parts, err := days.List(b.Context(), folder, tenant, nil)
			require.NoError(b, err)
			j := job{days.Span{From: parts[0].From, To: parts[len(parts)-1].To}, parts}
			for b.Loop() {
				require.NoError(b, c.merge(b.Context(), tenant, j, parts, nil))
			}
			all := int64(0)
			for _, m := range parts {
				all += m.Samples
			}
			b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(int64(b.N)*all), "ns/sample")
		})
	}
}
