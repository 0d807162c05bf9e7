package compactor

import (
	"fmt"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build/buildtest"
	"github.com/varvedb/varve/blocks/catalog/catalogtest"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
)

// BenchmarkMerge merges three replicas of a 2h block, and twelve 2h blocks into a daily block.
func BenchmarkMerge(b *testing.B) {
	const series, samples = 2_000, 480
	for _, tc := range []struct {
		name             string
		ranges, replicas int
	}{
		{name: "replicas", ranges: 1, replicas: 3},
		{name: "day", ranges: 12, replicas: 1},
	} {
		b.Run(tc.name, func(b *testing.B) {
			bkt, err := bucket.OpenDir(b.TempDir())
			require.NoError(b, err)
			for n := range tc.ranges * tc.replicas {
				from := testDay.Add(time.Duration(n/tc.replicas) * 2 * time.Hour)
				buildtest.Upload(b, bkt, tenant, blocktest.Write(b, func(app storage.AppenderV2) {
					for i := range series {
						ls := labels.FromStrings("__name__", fmt.Sprint("DCGM_", i%10),
							"UUID", fmt.Sprint("GPU-", i/10), "cluster", "eu-1")
						for k := range samples {
							ts := from.Add(time.Duration(k) * 15 * time.Second).UnixMilli()
							_, err := app.Append(0, ls, 0, ts, float64(300+(i*k)%17), nil, nil, storage.AppendV2Options{})
							require.NoError(b, err)
						}
					}
				}))
			}
			cfg := DefaultConfig(2 * time.Hour)
			cfg.Dir = b.TempDir()
			c, err := New(cfg, Options{Bucket: bkt})
			require.NoError(b, err)
			blocks, err := catalogtest.Raw(b.Context(), bkt, tenant)
			require.NoError(b, err)
			j := mergeJob{TimeRange: block.TimeRange{From: blocks[0].From, To: blocks[len(blocks)-1].To}, inputs: blocks}
			view, err := c.syncTenant(b.Context(), tenant, &tenantState{})
			require.NoError(b, err)
			j.period = view.days[0]
			for b.Loop() {
				// Write shard 0, the only one. Nothing is committed, so each iteration merges the same inputs.
				_, err := c.newTask(view, j).write(b.Context(), 0, nil)
				require.NoError(b, err)
			}
			total := int64(0)
			for _, m := range blocks {
				total += m.Samples
			}
			b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(int64(b.N)*total), "ns/sample")
		})
	}
}
