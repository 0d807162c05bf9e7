package exporter

import (
	"fmt"
	"io"
	"math"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"

	"github.com/varvedb/varve/blocks/build/buildtest"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
)

// BenchmarkExport exports a day of 10,000 series to each kind of target. The UUIDs and values are arbitrary.
func BenchmarkExport(b *testing.B) {
	const metrics, gpus, minutes = 20, 500, 24 * 60
	bkt, err := bucket.OpenDir(b.TempDir())
	if err != nil {
		b.Fatal(err)
	}
	buildtest.Upload(b, bkt, testTenant, blocktest.Write(b, func(app storage.AppenderV2) {
		for i := range metrics * gpus {
			ls := labels.FromStrings("__name__", fmt.Sprint("DCGM_", i%metrics), "UUID", fmt.Sprintf("GPU-%x", i/metrics*7919))
			for n := range int64(minutes) {
				ts := testDay.UnixMilli() + n*minute
				v := float64(n * int64(i) / 64 % 100)
				if _, err := app.Append(0, ls, 0, ts, v, nil, nil, storage.AppendV2Options{}); err != nil {
					b.Fatal(err)
				}
			}
		}
	}))
	for name, target := range map[string]func() Target{
		"blocks":            func() Target { return NewTSDBTarget(b.TempDir()) },
		"small sort buffer": func() Target { return &tsdbTarget{dir: b.TempDir(), maxRunBytes: 1 << 20} },
		"text":              func() Target { return NewOpenMetricsTarget(io.Discard) },
	} {
		b.Run(name, func(b *testing.B) {
			for b.Loop() {
				err := Run(b.Context(), Config{
					Bucket: bkt, Tenant: testTenant, From: math.MinInt64, To: math.MaxInt64, Dir: b.TempDir(), Now: time.Now,
					Out: io.Discard, Progress: io.Discard,
				}, target())
				if err != nil {
					b.Fatal(err)
				}
			}
			b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N)/(metrics*gpus*minutes), "ns/sample")
		})
	}
}
