package ingester

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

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

// newFullIngester returns an ingester whose memory another tenant has filled.
func newFullIngester(t *testing.T, memoryLimit int64) *floodedIngester {
	f := newFloodedIngester(t, memoryLimit, 0)
	f.flood("other", "app", 5000)
	f.setHeap(memoryLimit/100*72, memoryLimit)
	require.True(t, f.memory.Full())
	return f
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
		"series limit": func(t *testing.T) *floodedIngester { return newFloodedIngester(t, 0, 1000) },
		"full memory":  func(t *testing.T) *floodedIngester { return newFullIngester(t, floodMemoryLimit) },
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
	f := newFloodedIngester(t, 0, 10_000)
	for scrape := range 5 {
		start := f.sample(60)
		f.clock.advance(30 * time.Second)
		f.runaway("a", "gpu_temp", 2, 12_000, start)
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
	f := newFullIngester(t, floodMemoryLimit)
	usual := f.runaway("a", "gpu_power", 1, 5000, f.sample(1)).Samples
	withRunawayID := f.runaway("a", "gpu_temp", 5000, 5000, f.sample(1)).Samples
	require.Less(t, withRunawayID, usual+usual/5)

	for i := range 10 {
		f.runaway("a", fmt.Sprint("gpu_", i), 2000, 2000, f.sample(1))
	}
	f.runaway("a", "gpu_xid", 2000, 2000, f.sample(0))
	require.Less(t, f.head("a").limiter.allowances.all.Bytes, int64(floodMemoryLimit/100*3))
	require.True(t, f.report("gpu_xid", 79))
}

func TestInputMayUseFreeMemory(t *testing.T) {
	t.Parallel()
	f := newFloodedIngester(t, floodMemoryLimit, 0)
	require.Equal(t, 10_000, f.runaway("a", "gpu_temp", 1, 10_000, f.sample(1)).Samples)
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
