package ingester

import (
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

// gpusFirst gives priority to two groups of metrics, gpu_* and job_*.
func gpusFirst(_, metric string) string {
	if prefix, _, _ := strings.Cut(metric, "_"); prefix == "gpu" || prefix == "job" {
		return prefix
	}
	return ""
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
		"a priority metric fills the limit": {{"gpu_temp", 500, 137}, {"gpu_xid", 8, 8}, {"other", 1, 0}},
		"floods in two groups":              {{"app", 500, 100}, {"gpu_a", 500, 37}, {"job_a", 500, 37}, {"gpu_xid", 8, 8}},
		"each flood leaves half":            {{"app", 500, 100}, {"gpu_a", 500, 37}, {"gpu_b", 500, 19}, {"gpu_xid", 8, 8}},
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

func TestReserveOutlastsFloods(t *testing.T) {
	t.Parallel()
	const limit = 100
	for name, prepare := range map[string]func(ti *testIngester, setLimit func(int64)){
		"the limit is set after a flood": func(ti *testIngester, setLimit func(int64)) {
			setLimit(0)
			ti.flood("a", "gpu_temp", 10*limit)
			setLimit(limit)
		},
		"all metrics of another group flood in turn": func(ti *testIngester, _ func(int64)) {
			for i := range 20 {
				ti.flood("a", fmt.Sprint("job_", i), 2*limit)
			}
		},
		"the limit is lowered during a flood": func(ti *testIngester, setLimit func(int64)) {
			ti.flood("a", "gpu_temp", 10*limit)
			setLimit(limit / 2)
		},
		"the ingester restarts": func(ti *testIngester, _ func(int64)) {
			ti.flood("a", "gpu_temp", 10*limit)
			ti.restart()
		},
		"the limit has had room for all in between": func(ti *testIngester, setLimit func(int64)) {
			for i := range 20 {
				ti.flood("a", fmt.Sprint("gpu_", i), 2*limit)
			}
			// The new limit has a reserve of 132 for the group, of which these floods leave 16 if it is renewed.
			setLimit(176)
			for _, name := range []string{"app", "gpu_a", "gpu_b", "gpu_c"} {
				ti.flood("a", name, limit)
			}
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

func TestPriorityMetricFloodsLabelNames(t *testing.T) {
	t.Parallel()
	const namesPerSeries = 250
	ti := newTestIngester(t, func(c *Config) { c.Priority = gpusFirst })
	b := new(batch)
	for i := range (maxLabelNames + labelNamesReserve) / namesPerSeries {
		var pairs []string
		for k := range namesPerSeries {
			pairs = append(pairs, fmt.Sprintf("l%d_%d", i, k), "v")
		}
		b.floats(metric("gpu_temp", pairs...), sampleAt(0, 1))
	}
	require.Equal(t, (maxLabelNames+labelNamesReserve/8)/namesPerSeries, ti.append("a", b).Samples)
	require.Equal(t, 8, ti.flood("a", "gpu_xid", 8).Samples)
}

// Pods keep changing, while a flood takes whatever room their old series leave.
func TestPriorityOutlastsChurn(t *testing.T) {
	t.Parallel()
	const limit, gpus = 200, 8
	ti := newTestIngester(t, func(c *Config) {
		c.Limits = maxSeries(limit)
		c.Priority = func(_, metric string) string { return map[string]string{"m": "gpu"}[metric] }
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
	const limit = 10 << 20
	const reserve = limit * reservePercent / 100 / seriesBytes // In series, without their labels.
	ti := newTestIngester(t, func(c *Config) {
		c.MemoryLimit = limit
		c.Priority = gpusFirst
	})
	ti.flood("a", "app", 2000)
	ti.flood("b", "app", 10)
	defer ti.pauseEviction()()
	ti.setHeap(limit, limit)
	require.Equal(t, 1, ti.flood("a", "other", 1).Shed)

	res := ti.flood("a", "gpu_temp", 2000)
	require.InEpsilon(t, reserve/8, res.Samples, .05)
	require.Equal(t, 2000-res.Samples, res.Shed, "the rest can be retried")
	require.Equal(t, 8, ti.flood("a", "gpu_xid", 8).Samples)

	taken := res.Samples
	for i := range 20 {
		taken += ti.flood("a", fmt.Sprint("gpu_", i), 200).Samples
	}
	require.LessOrEqual(t, taken, reserve/4, "many metrics stay within the group's share")
	require.Equal(t, 8, ti.flood("a", "job_loss", 8).Samples)
	require.Positive(t, ti.flood("b", "other", 2000).Shed)
	require.Equal(t, 8, ti.flood("b", "gpu_xid", 8).Samples, "even after the tenant's other metrics have had their part")
}

// A distributor may answer the series limit with 429, but full memory ends in 400.
func TestExhaustedReserveKeepsTheReason(t *testing.T) {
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
