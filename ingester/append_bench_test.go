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

	"github.com/varvedb/varve/pkg/series"
)

func dcgmLabels(i int) series.LabelBytes {
	return series.FromStrings(
		"__name__", fmt.Sprintf("DCGM_FI_METRIC_%03d", i%147), "UUID", fmt.Sprintf("GPU-%08x-1234-5678-9abc-def012345678", i/147),
		"cluster", "eu-1", "device", "nvidia0", "gpu", fmt.Sprint(i/147%8), "hostname", fmt.Sprintf("node-%05d", i/147/8), "instance", "10.0.0.1:9400",
		"job", "dcgm-exporter", "modelName", "NVIDIA H100 80GB HBM3", "pci_bus_id", "00000000:53:00.0", "prometheus", "eu-1", "prometheus_replica", "a")
}

// benchWorld is an ingester with a head of 20,000 series, and requests for all of them:
// 2,000 series each, one sample of each, as a Prometheus sender does.
type benchWorld struct {
	b *testing.B
	*Ingester
	batches []*batch
	now     int64
}

const benchPerRequest = 2000

func newBenchWorld(b *testing.B, series int) *benchWorld {
	cfg := DefaultConfig()
	cfg.Dir = b.TempDir()
	i, err := New(cfg, Options{Bucket: objstore.NewInMemBucket(), Logger: slog.New(slog.DiscardHandler)})
	if err != nil {
		b.Fatal(err)
	}
	if err := i.Start(context.Background()); err != nil {
		b.Fatal(err)
	}
	b.Cleanup(func() { i.Close() })
	w := &benchWorld{b: b, Ingester: i, now: at(0)}
	for r := range series / benchPerRequest {
		w.batches = append(w.batches, newSeries(r*benchPerRequest))
		w.send(w.batches[r], w.now)
	}
	return w
}

// newSeries is a request of the series from, from+1, ...
func newSeries(from int) *batch {
	x := new(batch)
	for s := range benchPerRequest {
		x.floats(dcgmLabels(from+s), series.Sample{})
	}
	return x
}

func (x *batch) setTime(at int64) {
	for s := range x.Samples {
		x.Samples[s] = series.Sample{T: at, V: float64(at % 7)}
	}
}

func (w *benchWorld) send(x *batch, at int64) {
	x.setTime(at)
	var res series.AppendResult
	if err := w.Append(context.Background(), "a", &x.Batch, &res); err != nil || res.Samples != benchPerRequest {
		w.b.Error(err, res.Samples, res.Rejected.First)
	}
}

// nth returns the request that is the n-th to be sent, and its time.
func (w *benchWorld) nth(n int) (*batch, int64) {
	return w.batches[n%len(w.batches)], w.now + int64(1+n/len(w.batches))*500
}

func perSample(b *testing.B, d time.Duration, unit string) {
	b.ReportMetric(float64(d.Nanoseconds())/float64(b.N)/benchPerRequest, unit)
}

// BenchmarkAppend measures Append alone, WAL included. One op is one request.
func BenchmarkAppend(b *testing.B) {
	for _, mode := range []string{"known by reference", "known by labels", "late"} {
		b.Run(mode, func(b *testing.B) {
			w := newBenchWorld(b, 20_000)
			if mode == "late" {
				for _, x := range w.batches {
					w.send(x, w.now+3_600_000)
				}
			}
			b.ReportAllocs()
			b.ResetTimer()
			for n := range b.N {
				x, at := w.nth(n)
				if mode == "known by labels" {
					for e := range x.Entries {
						x.Entries[e].Ref = series.Ref{}
					}
				}
				w.send(x, at)
			}
			perSample(b, b.Elapsed(), "ns/sample")
		})
	}
}

// BenchmarkAppendNew measures series that were never seen. One op is one request.
func BenchmarkAppendNew(b *testing.B) {
	w := newBenchWorld(b, 0)
	b.ReportAllocs()
	for n := range b.N {
		b.StopTimer()
		x := newSeries(n * benchPerRequest)
		b.StartTimer()
		w.send(x, w.now)
	}
	perSample(b, b.Elapsed(), "ns/series")
}

// BenchmarkAppendParallel measures senders at the same time, each with series of its own:
// go test -cpu 1,2 shows how far they get in each other's way.
func BenchmarkAppendParallel(b *testing.B) {
	w := newBenchWorld(b, 200_000)
	var senders atomic.Int64
	procs := runtime.GOMAXPROCS(0)
	b.ResetTimer()
	b.RunParallel(func(pb *testing.PB) {
		own := *w
		share := len(w.batches) / procs
		first := int(senders.Add(1)-1) * share
		own.batches = w.batches[first : first+share]
		for n := 0; pb.Next(); n++ {
			own.send(own.nth(n))
		}
	})
	perSample(b, b.Elapsed(), "ns/sample")
}

// BenchmarkStages tells the two parts of an append of known series apart: handing samples
// to TSDB's appender, and the commit, which writes the WAL and the chunks.
func BenchmarkStages(b *testing.B) {
	w := newBenchWorld(b, 20_000)
	t, err := w.acquire("a", true)
	if err != nil {
		b.Fatal(err)
	}
	defer t.release()
	var appending, committing time.Duration
	b.ResetTimer()
	for n := range b.N {
		x, at := w.nth(n)
		x.setTime(at)
		var res series.AppendResult
		q := w.appenders.Get().(*batchAppender)
		start := time.Now()
		q.start(context.Background(), t, &x.Batch, &res, at)
		for e := range x.Entries {
			if err := q.appendEntry(e); err != nil {
				b.Fatal(err)
			}
		}
		appended := time.Now()
		if err := q.commit(); err != nil || res.Samples != benchPerRequest {
			b.Fatal(err, res.Samples)
		}
		committing += time.Since(appended)
		appending += appended.Sub(start)
		q.recycle()
	}
	perSample(b, appending, "append-ns/sample")
	perSample(b, committing, "commit-ns/sample")
}
