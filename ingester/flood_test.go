package ingester

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/ingester/admit"
	"github.com/varvedb/varve/pkg/series"
)

const floodMemoryLimit = 20 << 20

// floodedIngester sends samples at the time of its clock, so that they are recent.
type floodedIngester struct {
	*testIngester
	pods int // The values of the label "pod" so far.
}

func newFloodedIngester(t *testing.T, memoryLimit int64, seriesLimit int) *floodedIngester {
	ti := newTestIngester(t, func(c *Config) {
		c.MemoryLimit = memoryLimit
		c.Limits = maxSeries(seriesLimit)
		c.Priority = gpusFirst
		c.GPULabels = func(string) []string { return []string{"UUID"} }
	})
	return &floodedIngester{testIngester: ti}
}

func (f *floodedIngester) sample(v float64) series.Sample {
	return series.Sample{T: f.clock.now().UnixMilli(), V: v}
}

// runaway sends n new series of a metric, in turn for each of the first GPUs. Each has the given samples.
func (f *floodedIngester) runaway(tenant, name string, gpus, n int, samples ...series.Sample) series.AppendResult {
	b := new(batch)
	for i := range n {
		f.pods++
		b.floats(metric(name, "UUID", fmt.Sprint(i%gpus), "pod", fmt.Sprint(f.pods)), samples...)
	}
	return f.append(tenant, b)
}

// report sends a new series of the GPU 1, and reports whether it is stored.
func (f *floodedIngester) report(name string, v float64) bool {
	f.pods++
	b := new(batch).floats(metric(name, "UUID", "1", "pod", fmt.Sprint(f.pods)), f.sample(v))
	return f.append("a", b).Samples == 1
}

func TestFloodOfFaultMetricSparesNewFaults(t *testing.T) {
	t.Parallel()
	limits := map[string]func(*testing.T) *floodedIngester{
		"free memory":  func(t *testing.T) *floodedIngester { return newFloodedIngester(t, floodMemoryLimit, 0) },
		"series limit": func(t *testing.T) *floodedIngester { return newFloodedIngester(t, 0, 1000) },
		"full memory": func(t *testing.T) *floodedIngester {
			f := newFloodedIngester(t, floodMemoryLimit, 0)
			f.flood("other", "app", 5000)
			f.setHeap(floodMemoryLimit/100*72, floodMemoryLimit)
			require.True(t, f.memory.Full())
			return f
		},
	}
	for limit, start := range limits {
		for _, c := range []struct {
			name  string
			gpus  int
			value float64
		}{
			{name: "one GPU with an old XID", gpus: 1, value: 13},
			{name: "all GPUs without an XID", gpus: 3, value: 0},
		} {
			t.Run(limit+"/"+c.name, func(t *testing.T) {
				f := start(t)
				first := f.runaway("a", "gpu_xid", c.gpus, 3000, f.sample(c.value))
				require.Less(t, first.Samples*loneSeriesBytes, 900_000)
				require.Zero(t, first.Shed, "retries would hold up the sender's queue")
				require.Zero(t, f.runaway("a", "gpu_xid", c.gpus, 100, f.sample(c.value)).Samples)
				require.Zero(t, f.runaway("a", "gpu_xid", 3, 100, f.sample(staleNaN)).Samples)
				require.True(t, f.report("gpu_xid", 79))
			})
		}
	}
}

// Each GPU keeps reporting, although all of its series are replaced at each scrape.
func TestAllowanceFollowsChurn(t *testing.T) {
	t.Parallel()
	f := newFloodedIngester(t, 4*floodMemoryLimit, 0)
	for scrape := range 5 {
		start := f.sample(60)
		f.clock.advance(30 * time.Second)
		f.runaway("a", "gpu_temp", 2, 8000, start)
		require.False(t, f.report("gpu_temp", 60), "scrape %d", scrape)

		stale := new(batch)
		for s := range f.head("a").db.AllSeries() {
			stale.floats(s.Name().AppendLabelBytes(nil), f.sample(staleNaN))
		}
		f.append("a", stale)
		require.True(t, f.report("gpu_temp", 60), "scrape %d", scrape)
		f.clock.advance(time.Second)
	}
}

func TestAllowancesAreBounded(t *testing.T) {
	t.Parallel()
	f := newFloodedIngester(t, floodMemoryLimit, 0)
	usual := f.runaway("a", "gpu_power", 1, 5000, f.sample(1)).Samples
	withRunawayID := f.runaway("a", "gpu_temp", 5000, 5000, f.sample(1)).Samples
	require.InEpsilon(t, usual, withRunawayID, .2)

	for i := range 10 {
		f.runaway("a", fmt.Sprint("gpu_", i), 2000, 2000, f.sample(1))
	}
	f.runaway("a", "gpu_xid", 2000, 2000, f.sample(0))
	require.Less(t, f.head("a").limiter.allowances.all.Bytes, int64(floodMemoryLimit/100*3))
	require.True(t, f.report("gpu_xid", 79))
}

func TestInputSizeCountsRecentSeries(t *testing.T) {
	t.Parallel()
	const age = admit.ReadWindow + time.Minute
	for name, c := range map[string]struct {
		change  func(f *floodedIngester)
		hasRoom bool
	}{
		"in the head":            {change: func(*floodedIngester) {}},
		"evicted to a block":     {change: func(f *floodedIngester) { f.emptyHead() }},
		"after a restart":        {change: func(f *floodedIngester) { f.restart() }},
		"old, but in the head":   {change: func(f *floodedIngester) { f.clock.advance(age) }, hasRoom: true},
		"evicted, and since old": {change: func(f *floodedIngester) { f.emptyHead(); f.clock.advance(age) }, hasRoom: true},
	} {
		t.Run(name, func(t *testing.T) {
			f := newFloodedIngester(t, floodMemoryLimit, 0)
			first := f.runaway("a", "gpu_temp", 1, 3000, f.sample(1))
			require.Contains(t, first.Rejected.First, "more series than the GPU model can read")
			c.change(f)
			stored := f.runaway("a", "gpu_temp", 1, 1000, f.sample(1)).Samples
			if c.hasRoom {
				require.Equal(t, 1000, stored)
			} else {
				require.Less(t, stored, 2*admit.AllowanceSeries)
			}
		})
	}

	t.Run("a backlog and other metrics have no cap", func(t *testing.T) {
		f := newFloodedIngester(t, floodMemoryLimit, 0)
		require.Equal(t, 3000, f.runaway("a", "gpu_temp", 1, 3000, sampleAt(2*time.Hour, 1)).Samples)
		require.Equal(t, 1000, f.runaway("a", "gpu_temp", 1, 1000, f.sample(1)).Samples)
		require.Equal(t, 3000, f.runaway("a", "app", 1, 3000, f.sample(1)).Samples)
	})

	t.Run("long values count", func(t *testing.T) {
		f := newFloodedIngester(t, floodMemoryLimit, 0)
		b := new(batch)
		for i := range 1000 {
			b.floats(metric("gpu_temp", "pod", fmt.Sprint(i, strings.Repeat("x", 2000))), f.sample(1))
		}
		require.Less(t, f.append("a", b).Samples*2000, floodMemoryLimit/20)
	})
}

// The rows are those of docs/guides/sizing.md, at a hundredth of their size. Each sends the largest input that it has,
// from an HA pair, after a rollout has replaced all of its pods.
func TestSitesOfSizingGuideFit(t *testing.T) {
	t.Parallel()
	const (
		scale = 100
		// kube_pod_status_phase has five series for each of a node's 18 pods, which is more than a metric of 8 GPUs has.
		perNode = 5 * 18
		// The busiest of twelve ingesters holds this part of all series.
		ofTwelve = 3.0 / 12 * 1.2
	)
	for name, site := range map[string]struct{ series, gib float64 }{
		"140 nodes":                     {140 * perNode, 4},
		"250 nodes":                     {250 * perNode, 7},
		"1,250 nodes":                   {1250 * perNode * ofTwelve, 10},
		"20,000 GPUs with 25 metrics":   {20_000, 4},
		"20,000 GPUs with 147 metrics":  {20_000, 6},
		"100,000 GPUs with 25 metrics":  {100_000, 12},
		"100,000 GPUs with 147 metrics": {100_000 * ofTwelve, 8},
	} {
		t.Run(name, func(t *testing.T) {
			f := newFloodedIngester(t, int64(site.gib*(1<<30)*0.9/scale), 0) // --memory.limit is 90% of a container's.
			f.cfg.GPULabels = nil                                            // The site must fit without allowances.
			f.restart()
			b := new(batch)
			for i := range int(site.series / scale) {
				for _, replica := range []string{"prometheus-k8s-0", "prometheus-k8s-1"} {
					for _, rollout := range []string{"7d9c8b6f5d", "5f6b8c9d7b"} {
						b.floats(gpuOperatorSeries(i, replica, rollout), f.sample(1))
					}
				}
			}
			require.Equal(t, len(b.Samples), f.append("a", b).Samples)
		})
	}
}

// gpuOperatorSeries has the labels that dcgm-exporter's series get under kube-prometheus.
func gpuOperatorSeries(gpu int, replica, rollout string) series.LabelBytes {
	node := gpu / 8
	return metric("gpu_temp", "DCGM_FI_DRIVER_VERSION", "570.124.06", "Hostname", fmt.Sprintf("gpu-node-%05d", node),
		"UUID", fmt.Sprintf("GPU-%036d", gpu), "container", "nvidia-dcgm-exporter", "device", fmt.Sprint("nvidia", gpu%8),
		"endpoint", "gpu-metrics", "exported_container", "main", "exported_namespace", "research",
		"exported_pod", fmt.Sprintf("train-%s-%05d", rollout, node), "gpu", fmt.Sprint(gpu%8),
		"instance", fmt.Sprintf("10.244.%d.17:9400", node), "job", "nvidia-dcgm-exporter",
		"modelName", "NVIDIA H100 80GB HBM3", "namespace", "gpu-operator", "pci_bus_id", "00000000:18:00.0",
		"pod", fmt.Sprintf("nvidia-dcgm-exporter-%05d", node), "prometheus", "monitoring/k8s",
		"prometheus_replica", replica, "service", "nvidia-dcgm-exporter")
}

func TestTightMemoryClosesChunks(t *testing.T) {
	t.Parallel()
	f := newFloodedIngester(t, floodMemoryLimit, 0)
	send := func() (chunks int) {
		f.clock.advance(time.Second)
		f.append("a", new(batch).floats(metric("app"), f.sample(1)))
		f.waitForWork("a")
		for s := range f.head("a").db.AllSeries() {
			chunks += s.NumChunks()
		}
		return chunks
	}
	require.Equal(t, 1, send())
	f.setHeap(floodMemoryLimit/100*72, floodMemoryLimit)
	require.Equal(t, 1, send(), "memory is full")
	f.setHeap(floodMemoryLimit/100*80, floodMemoryLimit)
	require.Equal(t, 0, send(), "the heap has grown since")
	require.Equal(t, 1, send(), "the last checkpoint was just now")
	f.clock.advance(earlyCloseInterval)
	require.Equal(t, 0, send())
	require.Len(t, f.read("a", byName("app"))[`{__name__="app"}`], 5)
}
