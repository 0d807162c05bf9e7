package ingester

import (
	"fmt"
	"math"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/ingester/admit"
	"github.com/varvedb/varve/pkg/series"
)

// gpus adds a sample for each GPU in [from, to), labeled with driver.
func (b *batch) gpus(driver string, from, to int, at time.Duration) *batch {
	return b.gpuSamples(driver, from, to, at, 1)
}

// staleGPUs is like gpus, but adds stale markers.
func (b *batch) staleGPUs(driver string, from, to int, at time.Duration) *batch {
	return b.gpuSamples(driver, from, to, at, staleNaN)
}

func (b *batch) gpuSamples(driver string, from, to int, at time.Duration, v float64) *batch {
	for i := from; i < to; i++ {
		b.floats(metric("m", "driver", driver, "gpu", fmt.Sprint(i)), sampleAt(at, v))
	}
	return b
}

// appendLimited appends b and returns the number of samples rejected by the series limit. All others must be stored.
func (ti *testIngester) appendLimited(b *batch) int {
	ti.t.Helper()
	res := ti.append("a", b)
	require.Equal(ti.t, len(b.Samples), res.Samples+res.Rejected.Total())
	require.Equal(ti.t, res.Rejected.Total(), countByReason(&res.Rejected)[series.ReasonSeriesLimit], res.Rejected.First)
	return res.Rejected.Total()
}

// A driver upgrade replaces 20 series (driver "1") with 20 new ones (driver "2") under a limit of 30. The old series
// stop counting once they are stale (end in a stale marker) or idle (have no sample for seriesIdleTimeout).
func TestInactiveSeriesDoNotCountTowardLimit(t *testing.T) {
	t.Parallel()
	second := time.Second
	for name, upgrade := range map[string]func(ti *testIngester){
		"staleness markers first": func(ti *testIngester) {
			require.Zero(t, ti.appendLimited(new(batch).staleGPUs("1", 0, 20, second).gpus("2", 0, 20, second)))
		},
		"staleness markers last, as in a scrape": func(ti *testIngester) {
			require.Zero(t, ti.appendLimited(new(batch).gpus("2", 0, 20, second).staleGPUs("1", 0, 20, second)))
		},
		"mixed": func(ti *testIngester) {
			b := new(batch)
			for i := range 20 {
				b.gpus("2", i, i+1, second).staleGPUs("1", i, i+1, second)
			}
			require.Zero(t, ti.appendLimited(b))
		},
		"in several requests": func(ti *testIngester) {
			require.Zero(t, ti.appendLimited(new(batch).gpus("2", 0, 10, second).staleGPUs("1", 0, 10, second)))
			require.Zero(t, ti.appendLimited(new(batch).staleGPUs("1", 10, 20, second)))
			require.Zero(t, ti.appendLimited(new(batch).gpus("2", 10, 20, second)))
		},
		"duplicate and out-of-order staleness markers": func(ti *testIngester) {
			require.Zero(t, ti.appendLimited(new(batch).staleGPUs("1", 0, 20, second)))
			require.Zero(t, ti.appendLimited(new(batch).gpus("2", 0, 20, second).staleGPUs("1", 0, 20, second)))
			require.Zero(t, ti.appendLimited(new(batch).staleGPUs("2", 0, 20, -second)), "series stay active")
		},
		"without staleness markers": func(ti *testIngester) {
			// Only 10 new series fit beside the 20 old ones, until a sample is more than seriesIdleTimeout newer than
			// theirs (see idleCutoff). Advancing the clock only expires the cached count of idle series.
			require.Equal(t, 10, ti.appendLimited(new(batch).gpus("2", 0, 20, second)))
			require.Zero(t, ti.appendLimited(new(batch).gpus("2", 0, 10, seriesIdleTimeout)))
			b := new(batch).gpus("2", 10, 20, seriesIdleTimeout)
			require.Equal(t, 10, ti.appendLimited(b), "old series are not idle yet")
			ti.clock.advance(idleCountTTL)
			require.Zero(t, ti.appendLimited(new(batch).gpus("2", 0, 20, seriesIdleTimeout+second)))
			ti.clock.advance(idleCountTTL) // Force a rescan.
		},
	} {
		t.Run(name, func(t *testing.T) {
			ti := newTestIngester(t, func(c *Config) { c.Limits = maxSeries(30) })
			later := 10 * time.Minute
			require.Zero(t, ti.appendLimited(new(batch).gpus("1", 0, 20, 0)))
			upgrade(ti)
			require.EqualValues(t, 40, ti.headSeries())
			// checkAtLimit grows driver "2" to exactly the limit, and checks that only further new series are rejected.
			checkAtLimit := func() {
				t.Helper()
				later += second
				require.Zero(t, ti.appendLimited(new(batch).gpus("2", 0, 30, later)))
				b := new(batch).gpus("3", 0, 5, later).gpus("2", 0, 30, later+1)
				require.Equal(t, 5, ti.appendLimited(b), "existing series are accepted")
			}
			checkAtLimit()
			ti.restart()
			checkAtLimit()
		})
	}
}

// Under constant churn, stale series are evicted before they outnumber the limit.
func TestStaleSeriesEvictedUnderChurn(t *testing.T) {
	t.Parallel()
	const limit = 20
	ti := newTestIngester(t, func(c *Config) { c.Limits = maxSeries(limit) })
	scrape := func(minute int) *batch {
		at := time.Duration(minute) * time.Minute
		return new(batch).gpus(fmt.Sprint(minute), 0, limit, at).staleGPUs(fmt.Sprint(minute-1), 0, limit, at)
	}
	require.Zero(t, ti.appendLimited(new(batch).gpus("0", 0, limit, 0)))
	for minute := 1; minute <= 10; minute++ {
		require.Zero(t, ti.appendLimited(scrape(minute)), "minute %d", minute)
		require.EqualValues(t, 2*limit, ti.headSeries())
		ti.runEviction(t.Context())
		require.EqualValues(t, limit, ti.headSeries())
	}
	require.Zero(t, ti.appendLimited(scrape(11)))

	// If eviction falls behind, new series get a retryable error at first, and a permanent one after the timeout.
	resumeEviction := ti.pauseEviction() // Simulate a slow eviction.
	var res series.AppendResult
	b := scrape(12)
	require.NoError(t, ti.Append(t.Context(), "a", &b.Batch, &res))
	// The stale markers of existing series are stored. The new series are shed, that is, left for a retry.
	require.Equal(t, limit, res.Samples)
	require.Equal(t, limit, res.Shed)
	require.ErrorContains(t, res.ShedErr, "twice as many series in memory as its limit")
	ti.clock.advance(admit.RetryPeriod)
	res = ti.append("a", b)
	require.Equal(t, map[series.Reason]int{series.ReasonMemoryFull: limit}, countByReason(&res.Rejected))
	resumeEviction()
	ti.runEviction(t.Context())
	require.Zero(t, ti.appendLimited(b), "resend")
	for minute := range 13 {
		got := ti.read("a", byName("m"))[fmt.Sprintf(`{__name__="m", driver="%d", gpu="7"}`, minute)]
		want := []string{fmt.Sprint(60*minute, ":1"), fmt.Sprint(60*(minute+1), ":stale")}
		if minute == 12 {
			want = want[:1] // The last driver was never replaced, so it has no stale marker.
		}
		require.Equal(t, want, got, "driver %d", minute)
	}
}

// Series that stop without a stale marker, as with OTLP or a killed client, are evicted too.
func TestIdleSeriesEvictedUnderChurn(t *testing.T) {
	t.Parallel()
	const limit = 20
	const interval = seriesIdleTimeout + time.Minute
	rounds := scale(4, 30)
	ti := newTestIngester(t, func(c *Config) { c.Limits = maxSeries(limit) })
	scrape := func(round int) *batch {
		return new(batch).gpus(fmt.Sprint(round), 0, limit, time.Duration(round)*interval)
	}
	for round := range rounds {
		ti.clock.advance(interval)
		require.Zero(t, ti.appendLimited(scrape(round)), "round %d", round)
		ti.runEviction(t.Context())
		require.EqualValues(t, limit, ti.headSeries())
	}
	blocks := len(ti.head("a").db.Blocks())
	ti.runEviction(t.Context())
	require.Len(t, ti.head("a").db.Blocks(), blocks, "active series are not evicted")
	b := new(batch).gpus("new", 0, limit, time.Duration(rounds-1)*interval)
	require.Equal(t, limit, ti.appendLimited(b), "the limit still applies to active series")

	// These series are evicted and the limit is reached, but storeSample finds their samples in the blocks.
	last := scrape(rounds - 2)
	require.Zero(t, ti.appendLimited(last), "resend")
	last.Samples[0].V++
	res := ti.append("a", last)
	require.Equal(t, map[series.Reason]int{series.ReasonConflict: 1}, countByReason(&res.Rejected), "first value wins")
	for range 2 {
		got := ti.read("a", byName("m"))
		require.Len(t, got, rounds*limit)
		for round := range rounds {
			want := []string{fmt.Sprintf("%.0f:1", (time.Duration(round) * interval).Seconds())}
			require.Equal(t, want, got[fmt.Sprintf(`{__name__="m", driver="%d", gpu="7"}`, round)], "round %d", round)
		}
		ti.restart()
	}
}

func TestInactiveSeriesDoNotCountTowardGlobalLimit(t *testing.T) {
	t.Parallel()
	const limit = 300
	const active = 200
	// With three ingesters and three replicas, each ingester's share is the whole limit.
	f := newTestCluster(t, 3, limit, 3)
	for _, ti := range f.ingesters {
		require.Zero(t, ti.appendLimited(new(batch).gpus("1", 0, active, 0)))
		b := new(batch).gpus("2", 0, active, time.Second).staleGPUs("1", 0, active, time.Second)
		require.Zero(t, ti.appendLimited(b))
		// Only limit-active = 100 of these 300 series fit, so 200 are rejected.
		require.Equal(t, active, ti.appendLimited(new(batch).gpus("3", 0, limit, time.Second)))
	}
	for _, ti := range f.ingesters {
		ti.runEviction(t.Context())
		require.EqualValues(t, limit, ti.headSeries())
		f.clock.advance(idleCountTTL)
		// The last samples, at 1s, are exactly seriesIdleTimeout older than these, so their series still fill the limit.
		require.Equal(t, active, ti.appendLimited(new(batch).gpus("4", 0, active, seriesIdleTimeout+time.Second)))
		f.clock.advance(idleCountTTL)
		b := new(batch).gpus("4", 0, active, seriesIdleTimeout+2*time.Second)
		require.Zero(t, ti.appendLimited(b), "the earlier series are idle by now, so they do not count")
	}
}

func BenchmarkUpdateIdleCount(b *testing.B) {
	const n = 100_000
	ti := newBenchIngester(b, n)
	tenant := ti.head("a")
	for b.Loop() {
		tenant.limiter.idle.count.Store(nil)
		tenant.limiter.updateIdleCount(math.MaxInt64)
	}
	b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N)/n, "ns/series")
}

// countActive counts the series whose last sample is no stale marker, and has a time from since on.
func (ti *testIngester) countActive(since int64) (n int) {
	for s := range ti.head("a").db.AllSeries() {
		if last, stale := s.Last(); !stale && last >= since {
			n++
		}
	}
	return n
}

// When a flood stops, its sender also writes stale markers for the series that were refused, which enter the head.
func TestFloodThatStartsAgainStaysWithinLimit(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, func(c *Config) { c.Limits = maxSeries(1100) })
	require.Zero(t, ti.appendLimited(new(batch).gpus("fleet", 0, 1090, 0)))
	require.Equal(t, 1990, ti.appendLimited(new(batch).gpus("flood", 0, 2000, 0)))
	for from := 0; from < 2000; from += 500 {
		ti.waitForWork("a")
		ti.append("a", new(batch).staleGPUs("flood", from, from+500, 15*time.Second))
		if from < 1500 {
			ti.runEviction(t.Context())
		}
	}
	ti.clock.advance(30 * time.Second)
	ti.append("a", new(batch).gpus("flood", 0, 2000, 30*time.Second))
	require.Equal(t, 1100, ti.countActive(at(0)))
	require.Zero(t, ti.appendLimited(new(batch).gpus("fleet", 0, 1090, 30*time.Second)))
}

// Senders start, stop with and without stale markers, and return, between evictions and restarts.
func TestActiveSeriesNeverExceedLimit(t *testing.T) {
	t.Parallel()
	const limit, senders = 50, 6
	for seed := range uint64(scale(4, 40)) {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			random := rand.New(rand.NewPCG(seed, 0))
			ti := newTestIngester(t, func(c *Config) { c.Limits = maxSeries(limit) })
			ti.append("a", new(batch).gpus("0", 0, 1, 0))
			var elapsed time.Duration
			most := 0
			for step := range 120 {
				pause := time.Duration(1+random.IntN(90)) * time.Second
				elapsed += pause
				ti.clock.advance(pause)
				sender, size := fmt.Sprint(random.IntN(senders)), 1+random.IntN(limit)
				switch action := random.IntN(20); {
				case action == 0:
					ti.restart()
				case action == 1:
					ti.runEviction(t.Context())
				case action < 7:
					ti.append("a", new(batch).staleGPUs(sender, 0, size, elapsed))
				default:
					ti.append("a", new(batch).gpus(sender, 0, size, elapsed))
				}
				active := ti.countActive(at(elapsed - seriesIdleTimeout))
				require.LessOrEqual(t, active, limit, "step %d", step)
				most = max(most, active)
			}
			require.Equal(t, limit, most, "the limit must be usable")
		})
	}
}

func TestPrioritySeriesReturnsAtLimit(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, func(c *Config) { c.Limits, c.Priority = maxSeries(10), gpusFirst })
	send := func(offset time.Duration, v float64) *batch {
		return new(batch).floats(metric("gpu_xid"), sampleAt(offset, v)).floats(metric("app"), sampleAt(offset, v))
	}
	require.Zero(t, ti.appendLimited(send(0, staleNaN).gpus("flood", 0, 10, 0)))
	require.Equal(t, 1, ti.appendLimited(send(time.Second, 79)))
	require.Len(t, ti.readSeries("a", "gpu_xid"), 2)
}

// The stale markers of a refused flood can outnumber the room in the head. Each retry must get further than the last,
// or the sender would be stuck for good.
func TestRetriesOfStaleMarkersMakeProgress(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, func(c *Config) { c.Limits = maxSeries(110) })
	require.Zero(t, ti.appendLimited(new(batch).gpus("fleet", 0, 100, 0)))
	require.Equal(t, 390, ti.appendLimited(new(batch).gpus("flood", 0, 400, 0)))
	for attempt := 0; ; attempt++ {
		require.Less(t, attempt, 10)
		var res series.AppendResult
		require.NoError(t, ti.Append(t.Context(), "a", &new(batch).staleGPUs("flood", 0, 400, time.Second).Batch, &res))
		if res.Shed == 0 {
			require.Equal(t, 400, res.Samples)
			return
		}
		ti.waitForWork("a")
		ti.runEviction(t.Context())
	}
}
