package ingester

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/series"
)

func gpusFirst(_, metric string) bool { return strings.HasPrefix(metric, "gpu_") }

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
		"each flood leaves half":            {{"app", 500, 100}, {"gpu_a", 500, 50}, {"gpu_b", 500, 25}, {"gpu_xid", 8, 8}},
	} {
		t.Run(name, func(t *testing.T) {
			ti := newTestIngester(t, func(c *Config) {
				c.Limits = maxSeries(limit)
				c.HasPriority = gpusFirst
			})
			for _, phase := range []string{"at first", "after a restart"} {
				for _, w := range writes {
					res := ti.flood("a", w.metric, w.sent)
					require.Equal(t, w.stored, res.Samples, "%s, %s", w.metric, phase)
					require.Equal(t, w.sent-w.stored, res.Rejected.Count(series.ReasonSeriesLimit), "%s, %s", w.metric, phase)
				}
				ti.restart()
			}
		})
	}
}

// Pods keep changing, while a flood takes whatever room their old series leave.
func TestPriorityOutlastsChurn(t *testing.T) {
	t.Parallel()
	const limit, gpus = 200, 8
	ti := newTestIngester(t, func(c *Config) {
		c.Limits = maxSeries(limit)
		c.HasPriority = func(_, metric string) bool { return metric == "m" }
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
		c.HasPriority = gpusFirst
	})
	ti.flood("a", "app", 2000)
	ti.flood("b", "app", 10)
	defer ti.pauseEviction()()
	ti.setHeap(limit, limit)
	require.Equal(t, 1, ti.flood("a", "other", 1).Shed)

	res := ti.flood("a", "gpu_temp", 2000)
	require.InEpsilon(t, reserve/3, res.Samples, .05)
	require.Equal(t, 2000-res.Samples, res.Shed, "the rest can be retried")
	require.Equal(t, 8, ti.flood("a", "gpu_xid", 8).Samples)

	taken := res.Samples
	for i := range 20 {
		taken += ti.flood("a", fmt.Sprint("gpu_", i), 200).Samples
	}
	require.LessOrEqual(t, taken, reserve/2, "many metrics stay within the tenant's share")
	require.Positive(t, ti.flood("b", "other", 2000).Shed)
	require.Equal(t, 8, ti.flood("b", "gpu_xid", 8).Samples, "even after the tenant's other metrics have had their part")
}

// A distributor may answer the series limit with 429, but full memory ends in 400.
func TestExhaustedReserveKeepsTheReason(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, func(c *Config) {
		c.MemoryLimit = 1000
		c.Limits = maxSeries(10)
		c.HasPriority = gpusFirst
	})
	ti.flood("a", "app", 10)
	ti.setHeap(1000, 1000)
	res := ti.flood("a", "gpu_xid", 1)
	require.Equal(t, 1, res.Rejected.Count(series.ReasonSeriesLimit))
}
