package head_test

import (
	"flag"
	"fmt"
	"math"
	"math/rand/v2"
	"runtime"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/ingester/head"
	"github.com/varvedb/varve/pkg/series"
)

var benchGPUs = flag.Int("bench.gpus", 1000, "number of GPUs in BenchmarkFleet")

// BenchmarkFleet fills a head with three hours of 147 metrics per GPU at 30 s, with six-hour pods. It then restarts it,
// and cuts and uploads a block. Figures are CPU time or live heap, per sample or active series.
func BenchmarkFleet(b *testing.B) {
	const (
		minute     = int64(60_000)
		chunkRange = 15 * minute
		start      = 1_800_000_000_000 // A multiple of two hours.
	)
	for b.Loop() {
		f := newBenchFleet(*benchGPUs)
		dir := b.TempDir()
		opts := head.Options{ChunkRange: chunkRange}
		empty := liveHeap()
		h, err := head.Open(b.Context(), dir, opts)
		require.NoError(b, err)
		report := func(total int64, unit string) { b.ReportMetric(float64(total)/float64(len(f.ids)), unit) }

		report(cpuTime(func() { f.scrape(b, h, start) }), "create-ns/series")
		var appending, checkpointing, peak int64
		const scrapes = 360
		for i := int64(1); i <= scrapes; i++ {
			at := start + i*minute/2
			appending += cpuTime(func() { f.scrape(b, h, at) })
			// Checkpoint once per chunk range. That frees the closed chunks, so the heap peaks just before.
			if at%chunkRange == 2*minute {
				peak = max(peak, liveHeap()-empty)
				checkpointing += cpuTime(func() { require.NoError(b, h.Checkpoint(b.Context(), at-2*chunkRange)) })
			}
		}
		report(peak, "peak-B/series")
		report(appending/scrapes, "append-ns/sample")
		report(checkpointing/scrapes, "checkpoint-ns/sample")

		require.NoError(b, h.Close())
		report(cpuTime(func() { h, err = head.Open(b.Context(), dir, opts) }), "restart-ns/series")
		require.NoError(b, err)
		// Cut the first two hours into one block. With this KeepSince, no series stays in the head without samples.
		cut := head.CutOptions{
			Before: start + 120*minute, KeepSince: math.MaxInt64, BlockWidth: func(int64) int64 { return 120 * minute },
		}
		report(cpuTime(func() { require.NoError(b, h.Cut(b.Context(), cut)) }), "cut-ns/series")
		shipper := build.Shipper{Ranges: block.Ranges(120 * minute), KeepReplicaLabels: []string{"prometheus_replica"}}
		report(cpuTime(func() {
			_, err = shipper.Upload(b.Context(), catalog.New(objstore.NewInMemBucket()), "a", b.TempDir(), h.Blocks()[0])
		}), "upload-ns/series")
		require.NoError(b, err)
		require.NoError(b, h.Close())
	}
}

const metricsPerGPU = 147

// benchFleet sends its series as Prometheus does: scattered over many queues.
type benchFleet struct {
	rng    *rand.Rand
	queues [50][]int // Each holds indexes into ids.
	ids    []uint64  // By GPU and then by metric, or 0 for a new series.
	names  []string
	labels []series.LabelBytes // The current labels of each GPU.
}

func newBenchFleet(gpus int) *benchFleet {
	f := &benchFleet{
		rng:    rand.New(rand.NewPCG(1, 2)),
		ids:    make([]uint64, gpus*metricsPerGPU),
		labels: make([]series.LabelBytes, gpus),
	}
	for i := range metricsPerGPU {
		f.names = append(f.names, fmt.Sprint("DCGM_FI_DEV_FIELD_", i))
	}
	for i := range f.ids {
		queue := f.rng.IntN(len(f.queues))
		f.queues[queue] = append(f.queues[queue], i)
	}
	for gpu := range gpus {
		f.startPod(gpu)
	}
	return f
}

func (f *benchFleet) startPod(gpu int) {
	node := fmt.Sprint("node-", gpu/8)
	f.labels[gpu] = series.FromStrings(
		"cluster", "west", "container", "trainer", "device", fmt.Sprint("nvidia", gpu%8), "gpu", fmt.Sprint(gpu%8),
		"hostname", node, "instance", node+":9400", "job", "dcgm-exporter", "modelName", "NVIDIA H100 80GB HBM3",
		"namespace", "research", "pod", fmt.Sprint("job-", f.rng.Uint64()), "uuid", fmt.Sprintf("GPU-%036d", gpu),
	)
	clear(f.ids[gpu*metricsPerGPU:][:metricsPerGPU])
}

func (f *benchFleet) scrape(b *testing.B, h *head.Head, at int64) {
	const scrapesPerPod = 720
	for gpu := range f.labels {
		if f.rng.IntN(scrapesPerPod) == 0 {
			f.startPod(gpu)
		}
	}
	var app head.Appender
	var ls []byte
	for _, queue := range f.queues {
		app.Begin(b.Context(), h)
		for _, i := range queue {
			s := app.ByID(f.ids[i])
			if s == nil {
				ls = series.AppendLabel(ls[:0], "__name__", f.names[i%metricsPerGPU])
				ls = append(ls, f.labels[i/metricsPerGPU]...)
				s = app.GetOrCreate(ls)
				f.ids[i] = s.ID()
			}
			sample := head.Sample{T: at}
			if i%3 == 0 { // The other metrics are constant.
				sample.V = float64(f.rng.IntN(700))
			}
			if _, err := app.Append(s, &sample); err != nil {
				b.Fatal(err)
			}
		}
		require.NoError(b, app.Commit())
	}
}

func liveHeap() int64 {
	runtime.GC()
	var stats runtime.MemStats
	runtime.ReadMemStats(&stats)
	return int64(stats.HeapAlloc)
}

// cpuTime returns the nanoseconds of CPU time that the process uses during f.
func cpuTime(f func()) int64 {
	used := func() int64 {
		var usage syscall.Rusage
		_ = syscall.Getrusage(syscall.RUSAGE_SELF, &usage) // It fails only for invalid arguments.
		return usage.Utime.Nano() + usage.Stime.Nano()
	}
	before := used()
	f()
	return used() - before
}
