package ingester

import (
	"context"
	"fmt"
	"log/slog"
	"runtime"
	"sync/atomic"
	"testing"
	"time"

	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/series"
)

// dcgmLabels returns the i-th series of a fleet with 147 metrics per GPU and 8 GPUs per node.
func dcgmLabels(i int) series.LabelBytes {
	return series.FromStrings(
		"__name__", fmt.Sprintf("DCGM_FI_METRIC_%03d", i%147),
		"UUID", fmt.Sprintf("GPU-%08x-1234-5678-9abc-def012345678", i/147),
		"cluster", "eu-1", "device", "nvidia0", "gpu", fmt.Sprint(i/147%8),
		"hostname", fmt.Sprintf("node-%05d", i/147/8), "instance", "10.0.0.1:9400",
		"job", "dcgm-exporter", "modelName", "NVIDIA H100 80GB HBM3", "pci_bus_id", "00000000:53:00.0",
		"prometheus", "eu-1", "prometheus_replica", "a")
}

// benchIngester is an ingester with a populated head and batches that cover all of its series. Like a Prometheus remote
// write request, each batch has one sample for each of 2,000 series.
type benchIngester struct {
	b *testing.B
	*Ingester
	batches []*batch
	now     int64
}

const benchPerRequest = 2000

func newBenchIngester(b *testing.B, series int) *benchIngester {
	cfg := DefaultConfig()
	cfg.Dir = b.TempDir()
	i, err := New(cfg, Options{Catalog: catalog.New(objstore.NewInMemBucket()), Logger: slog.New(slog.DiscardHandler)})
	if err != nil {
		b.Fatal(err)
	}
	if err := i.Start(context.Background()); err != nil {
		b.Fatal(err)
	}
	b.Cleanup(func() { i.Close() })
	ti := &benchIngester{b: b, Ingester: i, now: at(0)}
	for r := range series / benchPerRequest {
		ti.batches = append(ti.batches, newBenchBatch(r*benchPerRequest))
		ti.send(ti.batches[r], ti.now)
	}
	return ti
}

// newBenchBatch returns a batch of consecutively numbered series, starting at from.
func newBenchBatch(from int) *batch {
	x := new(batch)
	for s := range benchPerRequest {
		x.floats(dcgmLabels(from+s), series.Sample{})
	}
	return x
}

func (b *batch) setTime(at int64) {
	for s := range b.Samples {
		b.Samples[s] = series.Sample{T: at, V: float64(at % 7)}
	}
}

// send appends x at the given time. Append leaves series references in x, so the next call looks up no labels.
func (ti *benchIngester) send(x *batch, at int64) {
	x.setTime(at)
	var res series.AppendResult
	if err := ti.Append(context.Background(), "a", &x.Batch, &res); err != nil || res.Samples != benchPerRequest {
		ti.b.Error(err, res.Samples, res.Rejected.First)
	}
}

// nth returns the n-th batch to send, and its timestamp.
func (ti *benchIngester) nth(n int) (*batch, int64) {
	return ti.batches[n%len(ti.batches)], ti.now + int64(1+n/len(ti.batches))*500
}

func reportPerSample(b *testing.B, d time.Duration, unit string) {
	b.ReportMetric(float64(d.Nanoseconds())/float64(b.N)/benchPerRequest, unit)
}

// BenchmarkAppend measures Append, including the WAL write. One op is one request.
func BenchmarkAppend(b *testing.B) {
	for _, mode := range []string{"known by reference", "known by labels", "out of order"} {
		b.Run(mode, func(b *testing.B) {
			ti := newBenchIngester(b, 20_000)
			// Give each series a sample an hour ahead, so that the measured samples are older than its newest.
			if mode == "out of order" {
				for _, x := range ti.batches {
					ti.send(x, ti.now+3_600_000)
				}
			}
			b.ReportAllocs()
			b.ResetTimer()
			for n := range b.N {
				x, at := ti.nth(n)
				if mode == "known by labels" {
					for e := range x.Entries {
						x.Entries[e].Ref = series.Ref{}
					}
				}
				ti.send(x, at)
			}
			reportPerSample(b, b.Elapsed(), "ns/sample")
		})
	}
}

// BenchmarkAppendNew measures the creation of series. One op is one request.
func BenchmarkAppendNew(b *testing.B) {
	ti := newBenchIngester(b, 0)
	b.ReportAllocs()
	for n := range b.N {
		b.StopTimer()
		x := newBenchBatch(n * benchPerRequest)
		b.StartTimer()
		ti.send(x, ti.now)
	}
	reportPerSample(b, b.Elapsed(), "ns/series")
}

// BenchmarkAppendParallel measures concurrent clients with disjoint series. Run it with -cpu 1,2 to see contention.
func BenchmarkAppendParallel(b *testing.B) {
	ti := newBenchIngester(b, 200_000)
	var senders atomic.Int64
	procs := runtime.GOMAXPROCS(0)
	b.ResetTimer()
	b.RunParallel(func(pb *testing.PB) {
		own := *ti
		share := len(ti.batches) / procs
		first := int(senders.Add(1)-1) * share
		own.batches = ti.batches[first : first+share]
		for n := 0; pb.Next(); n++ {
			own.send(own.nth(n))
		}
	})
	reportPerSample(b, b.Elapsed(), "ns/sample")
}
