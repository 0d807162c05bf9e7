package ingester

import (
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/ingester/admit"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

// gpusFirst gives priority to the metrics gpu_*, and to the model's results.
func gpusFirst(_, metric string) bool {
	return strings.HasPrefix(metric, "gpu_") || series.IsModelMetric(metric)
}

// flood sends n series of a metric, and returns the result.
func (ti *testIngester) flood(tenant, name string, n int) series.AppendResult {
	b := new(batch)
	for i := range n {
		b.floats(metric(name, "id", fmt.Sprint(i)), sampleAt(0, 1))
	}
	return ti.append(tenant, b)
}

func TestPriorityAtSeriesLimit(t *testing.T) {
	t.Parallel()
	const limit = 100
	type write struct {
		metric       string
		sent, stored int
	}
	for name, writes := range map[string][]write{
		"an application fills the limit":    {{"app", 500, 100}, {"gpu_xid", 8, 8}, {"other", 1, 0}},
		"a priority metric fills the limit": {{"gpu_temp", 500, 100}, {"gpu_xid", 8, 8}, {"other", 1, 0}},
		"a flood beyond the limit":          {{"app", 500, 100}, {"gpu_temp", 500, 50}, {"gpu_xid", 8, 8}},
	} {
		t.Run(name, func(t *testing.T) {
			ti := newTestIngester(t, func(c *Config) {
				c.Limits = maxSeries(limit)
				c.Priority = gpusFirst
			})
			for _, phase := range []string{"at first", "when resent"} {
				for _, w := range writes {
					res := ti.flood("a", w.metric, w.sent)
					require.Equal(t, w.stored, res.Samples, "%s, %s", w.metric, phase)
					require.Equal(t, w.sent-w.stored, res.Rejected.Count(series.ReasonSeriesLimit), "%s, %s", w.metric, phase)
				}
			}
		})
	}
}

func TestPriorityOutlastsFloods(t *testing.T) {
	t.Parallel()
	const limit = 100
	for name, prepare := range map[string]func(ti *testIngester, setLimit func(int64)){
		"the limit is set after a flood": func(ti *testIngester, setLimit func(int64)) {
			setLimit(0)
			ti.flood("a", "gpu_temp", 10*limit)
			setLimit(limit)
		},
		"the model's results flood in turn": func(ti *testIngester, _ func(int64)) {
			for i := range 20 {
				ti.flood("a", fmt.Sprint("varve:run_", i), 2*limit)
			}
			require.Equal(ti.t, 1, ti.flood("a", "varve:fault", 1).Samples)
		},
		"the limit is lowered during a flood": func(ti *testIngester, setLimit func(int64)) {
			ti.flood("a", "gpu_temp", 10*limit)
			setLimit(limit / 2)
		},
		"the ingester restarts": func(ti *testIngester, _ func(int64)) {
			ti.flood("a", "gpu_temp", 10*limit)
			ti.restart()
		},
		"earlier floods have left the head": func(ti *testIngester, _ func(int64)) {
			for i := range 20 {
				ti.flood("a", fmt.Sprint("gpu_", i), 2*limit)
			}
			ti.emptyHead()
			ti.flood("a", "app", limit)
		},
	} {
		t.Run(name, func(t *testing.T) {
			var current atomic.Int64
			current.Store(limit)
			ti := newTestIngester(t, func(c *Config) {
				c.Limits = func(name string) *tenant.Limits { return maxSeries(int(current.Load()))(name) }
				c.Priority = gpusFirst
			})
			prepare(ti, current.Store)
			require.Zero(t, ti.flood("a", "other", 1).Samples)
			require.Equal(t, 8, ti.flood("a", "gpu_xid", 8).Samples)
		})
	}
}

func TestNothingIsGrantedTwice(t *testing.T) {
	t.Parallel()
	const limit = 100
	for name, disturb := range map[string]func(ti *testIngester, setLimit func(int64)){
		"a restart": func(ti *testIngester, _ func(int64)) { ti.restart() },
		"a lower limit in between": func(ti *testIngester, setLimit func(int64)) {
			setLimit(limit / 2)
			ti.flood("a", "other", 1)
			setLimit(limit)
		},
	} {
		t.Run(name, func(t *testing.T) {
			var current atomic.Int64
			current.Store(limit)
			ti := newTestIngester(t, func(c *Config) {
				c.Limits = func(name string) *tenant.Limits { return maxSeries(int(current.Load()))(name) }
				c.Priority = gpusFirst
			})
			for range 4 {
				ti.flood("a", "app", 10*limit)
				for i := range 20 {
					ti.flood("a", fmt.Sprint("gpu_", i), 10*limit)
				}
				require.EqualValues(t, limit+limit*150/100, ti.headSeries())
				disturb(ti, current.Store)
			}
		})
	}
}

// A reload of the rules can give priority to a metric that the head already has.
func TestLatePriorityCountsEarlierSeries(t *testing.T) {
	t.Parallel()
	var reloaded atomic.Bool
	ti := newTestIngester(t, func(c *Config) {
		c.Limits = maxSeries(100)
		c.Priority = func(_, _ string) bool { return reloaded.Load() }
	})
	require.Equal(t, 100, ti.flood("a", "m", 500).Samples)
	reloaded.Store(true)
	require.LessOrEqual(t, ti.flood("a", "m", 500).Samples, 101)
}

func TestPriorityMetricFloodsLabelNames(t *testing.T) {
	t.Parallel()
	const namesPerSeries = 250
	ti := newTestIngester(t, func(c *Config) { c.Priority = gpusFirst })
	b := new(batch)
	for i := range 2 * admit.MaxLabelNames / namesPerSeries {
		var pairs []string
		for k := range namesPerSeries {
			pairs = append(pairs, fmt.Sprintf("l%d_%d", i, k), "v")
		}
		b.floats(metric("gpu_temp", pairs...), sampleAt(0, 1))
	}
	require.Equal(t, admit.MaxLabelNames/namesPerSeries, ti.append("a", b).Samples)
	require.Equal(t, 8, ti.flood("a", "gpu_xid", 8).Samples)
}

// Pods keep changing, while a flood takes whatever room their old series leave.
func TestPriorityOutlastsChurn(t *testing.T) {
	t.Parallel()
	const limit, gpus = 200, 8
	ti := newTestIngester(t, func(c *Config) {
		c.Limits = maxSeries(limit)
		c.Priority = func(_, metric string) bool { return metric == "m" }
	})
	for pod := range 10 * limit / gpus {
		now := time.Duration(pod) * time.Second
		ti.flood("a", "app", 2*limit)
		require.Zero(t, ti.appendLimited(new(batch).gpus(fmt.Sprint(pod), 0, gpus, now)), "pod %d", pod)
		ti.append("a", new(batch).staleGPUs(fmt.Sprint(pod), 0, gpus, now+time.Millisecond))
		ti.runEviction(t.Context())
	}
}

func TestPriorityInFullMemory(t *testing.T) {
	t.Parallel()
	const limit = 100 << 20
	const percent = limit / 100
	start := func(t *testing.T) *testIngester {
		ti := newTestIngester(t, func(c *Config) {
			c.MemoryLimit = limit
			c.Priority = gpusFirst
		})
		ti.flood("a", "app", 30_000)
		ti.flood("b", "app", 10)
		ti.setHeap(72*percent, limit)
		require.Equal(t, 1, ti.flood("a", "other", 1).Shed)
		return ti
	}

	for name, flood := range map[string]func(t *testing.T, ti *testIngester){
		"a priority metric floods": func(t *testing.T, ti *testIngester) {
			res := ti.flood("a", "gpu_temp", 10_000)
			require.InEpsilon(t, 3*percent/(loneSeriesBytes+150), res.Samples, .1)
			require.Equal(t, 10_000-res.Samples, res.Shed, "the rest can be retried")
		},
		"a small tenant floods": func(t *testing.T, ti *testIngester) {
			require.Positive(t, ti.flood("c", "app", 20_000).Shed)
		},
		"the chunks of the flood keep growing": func(_ *testing.T, ti *testIngester) { ti.setHeap(90*percent, limit) },
	} {
		t.Run(name, func(t *testing.T) {
			ti := start(t)
			flood(t, ti)
			require.Equal(t, 8, ti.flood("a", "gpu_xid", 8).Samples)
			require.Equal(t, 8, ti.flood("b", "other", 8).Samples)
		})
	}

	t.Run("many floods are bounded, also across a restart", func(t *testing.T) {
		ti := start(t)
		floodAll := func() {
			for i := range 24 {
				ti.flood("a", fmt.Sprint("gpu_", i), 5000)
			}
		}
		floodAll()
		require.InDelta(t, 85*percent, ti.memory.State().Level, percent/10)
		before := ti.headSeries()
		ti.setHeap(85*percent, limit)
		ti.restart()
		floodAll()
		require.Equal(t, before, ti.headSeries())
	})
}

// A distributor may answer the series limit with 429, but full memory ends in 400.
func TestRefusedPriorityKeepsTheReason(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, func(c *Config) {
		c.MemoryLimit = 1000
		c.Limits = maxSeries(10)
		c.Priority = gpusFirst
	})
	ti.flood("a", "app", 10)
	ti.setHeap(1000, 1000)
	res := ti.flood("a", "gpu_xid", 1)
	require.Equal(t, 1, res.Rejected.Count(series.ReasonSeriesLimit))
}
