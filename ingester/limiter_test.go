package ingester

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/ingester/admit"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

func TestSeriesLimitRejectsOnlyNewSeries(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, func(c *Config) { c.Limits = maxSeries(3) })
	b := new(batch)
	for i := range 5 {
		b.floats(metric("m", "i", fmt.Sprint(i)), sampleAt(0, 1))
	}
	res := ti.append("a", b)
	require.Equal(t, 3, res.Samples)
	require.Equal(t, map[series.Reason]int{series.ReasonSeriesLimit: 2}, countByReason(&res.Rejected))
	res = ti.append("a", new(batch).floats(metric("m", "i", "0"), sampleAt(time.Second, 2)))
	require.Equal(t, 1, res.Samples)
	res = ti.append("other", new(batch).floats(metric("m"), sampleAt(0, 1)))
	require.Equal(t, 1, res.Samples, "other tenants are unaffected")
}

func TestFullDiskRejectsWritesButServesReads(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	x := metric("x")
	ti.append("a", new(batch).floats(x, sampleAt(0, 1)))
	ti.freeDisk = func(string) (int64, error) { return 1000, nil }
	ti.dataDir.CheckSpace()
	_, err := ti.tryAppend("a", new(batch).floats(x, sampleAt(time.Second, 2)))
	require.Equal(t, series.Unavailable, series.KindOf(err))
	require.ErrorContains(t, err, "disk is full")
	require.ErrorContains(t, ti.Admit(), "disk is full")
	require.Equal(t, []string{"0:1"}, ti.readSeries("a", "x"))
	ti.freeDisk = func(string) (int64, error) { return 1 << 40, nil }
	ti.dataDir.CheckSpace()
	require.Equal(t, 1, ti.append("a", new(batch).floats(x, sampleAt(time.Second, 2))).Samples)
}

// While memory is full, new series get a retryable error, and existing series in the same request are stored.
func TestFullMemoryRejectsOnlyNewSeries(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, func(c *Config) { c.MemoryLimit = 1000 })
	ti.clock.advance(base.Sub(ti.clock.now())) // The samples are current.
	known, fresh := metric("known"), metric("new")
	ti.append("a", new(batch).floats(known, sampleAt(0, 1)))
	ti.fillMemory()
	sample := sampleAt(time.Second, 2)
	b := new(batch).floats(fresh, sample).floats(known, sample).floats(metric("new too"), sample)
	send := func() series.AppendResult { return ti.append("a", b) }
	res := send()
	require.Equal(t, series.Unavailable, series.KindOf(res.ShedErr))
	require.ErrorContains(t, res.ShedErr, "memory is full")
	require.ErrorContains(t, res.ShedErr, "create series new{}", "error names the first rejected series")
	require.Equal(t, 1, res.Samples, "each sample is accounted for")
	require.Equal(t, 2, res.Shed, "each sample is accounted for")
	require.Empty(t, ti.read("a", byName("new")))
	require.Equal(t, 1, ti.append("a", new(batch).floats(known, sampleAt(2*time.Second, 3))).Samples)
	ti.restart() // WAL replay ignores the limit.
	ti.memory.Check()
	require.Equal(t, 2, send().Shed)

	// After the timeout the error becomes permanent, so that retries do not delay existing series.
	ti.clock.advance(admit.RetryPeriod - time.Second)
	require.Equal(t, 2, send().Shed)
	ti.clock.advance(time.Second)
	res = send()
	require.NoError(t, res.ShedErr)
	require.Equal(t, map[series.Reason]int{series.ReasonMemoryFull: 2}, countByReason(&res.Rejected))

	// Memory recovers at 65% of the limit, which is 650 live bytes.
	ti.setHeap(650, 700)
	require.Equal(t, 3, ti.append("a", b).Samples, "the resend includes the stored sample")
	ti.fillMemory()
	b = new(batch).floats(metric("new again"), sampleAt(time.Second, 2))
	require.Equal(t, 1, send().Shed, "the timeout restarts")

	// The reads come last, because what they cache counts as query memory and would shift the thresholds above.
	require.Equal(t, []string{"1:2"}, ti.readSeries("a", "new"))
	require.Equal(t, []string{"0:1", "1:2", "2:3"}, ti.readSeries("a", "known"))
}

// The label strings of rejected series are unbounded, so they must not accumulate in memory.
func TestRejectedSeriesDoNotLeakLabels(t *testing.T) {
	const labelBytes = 2000
	padding := strings.Repeat("x", labelBytes)
	for name, limit := range map[string]func(*Config){
		"series limit": func(c *Config) { c.Limits = maxSeries(1) },
		"memory":       func(c *Config) { c.MemoryLimit = 1000 },
	} {
		t.Run(name, func(t *testing.T) {
			ti := newTestIngester(t, limit)
			known := metric("known")
			ti.append("a", new(batch).floats(known, sampleAt(0, 1)))
			ti.setHeap(1000, 1000)
			before := liveHeap()
			for i := range 20 {
				b := new(batch).floats(known, sampleAt(time.Duration(i)*time.Second, 1))
				b.exemplars(known, traceExemplar(fmt.Sprint(i), time.Duration(i)*time.Second))
				for j := range 500 {
					b.floats(metric("new", "pod", fmt.Sprint(i, padding, j)), sampleAt(0, 1))
				}
				res := ti.append("a", b)
				require.Equal(t, 500, res.Shed+res.Rejected.Total())
				require.Equal(t, 1, res.Exemplars)
			}
			// Allow a tenth of the size of the rejected labels.
			require.Less(t, liveHeap()-before, int64(20*500*labelBytes/10))
		})
	}
}

func TestTenantLimitRejectsOnlyNewTenants(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, func(c *Config) { c.MaxTenants = 1 })
	b := new(batch).floats(metric("x"), sampleAt(0, 1))
	ti.append("a", b)
	_, err := ti.tryAppend("b", b)
	require.Equal(t, series.Invalid, series.KindOf(err))
	require.ErrorContains(t, err, "limit")
	require.Equal(t, 1, ti.append("a", b).Samples)
}

func maxSeries(n int) tenant.LimitsFunc { return tenant.FixedLimits(tenant.Limits{MaxSeries: n}) }
