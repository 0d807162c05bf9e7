package ingester

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/ingester/admit"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/series"
)

// The tenant that has filled the memory cannot keep others from creating series.
func TestFullMemoryHasAReserveForOtherTenants(t *testing.T) {
	t.Parallel()
	const limit = 100 << 20
	const percent = limit / 100
	ti := newTestIngester(t, func(c *Config) { c.MemoryLimit = limit })
	flood := func(tenant, suffix string, n int) series.AppendResult {
		b := new(batch)
		for i := range n {
			b.floats(metric(fmt.Sprint("m", i, suffix)), sampleAt(0, 1))
		}
		return ti.append(tenant, b)
	}
	long := strings.Repeat("x", 10_000)
	for tenant, n := range map[string]int{"a": 4000, "b": 400, "c": 1} {
		require.Equal(t, n, flood(tenant, long, n).Samples)
	}
	defer ti.pauseEviction()() // During an eviction, no rejection would be permanent.
	ti.setHeap(72*percent, limit)
	ti.clock.advance(admit.RetryPeriod)
	res := flood("a", "more", 10)
	require.Equal(t, 10, res.Rejected.Count(series.ReasonMemoryFull))

	// Tenant b has 4% of the limit. It stops at 11%, an eighth of which is then left below 80%.
	res = flood("b", long, 2000)
	require.InEpsilon(t, 11*percent/(len(long)+loneSeriesBytes), res.Samples, .05)
	require.Equal(t, 2000-res.Samples, res.Shed, "tenant b is below its share")
	require.Equal(t, 100, flood("c", "more", 100).Samples)
	require.Equal(t, 100, flood("new", "", 100).Samples)
}

// A few series with huge labels must not make a tenant with many ordinary series look like the largest.
func TestShareCountsLabels(t *testing.T) {
	t.Parallel()
	const limit = 10 << 20
	ti := newTestIngester(t, func(c *Config) { c.MemoryLimit = limit })
	create := func(tenant string, numSeries, labelBytes int) {
		b := new(batch)
		for i := range numSeries {
			b.floats(metric(fmt.Sprint(strings.Repeat("x", labelBytes), i)), sampleAt(0, 1))
		}
		require.Equal(t, numSeries, ti.append(tenant, b).Samples)
	}
	create("many", 100, 10)
	create("large", 10, 100_000)

	ti.setHeap(limit*72/100, limit)
	require.Equal(t, 1, ti.append("many", new(batch).floats(metric("new"), sampleAt(0, 1))).Samples)
	require.Zero(t, ti.append("large", new(batch).floats(metric("new"), sampleAt(0, 1))).Samples)
}

func TestLabelNamesAreLimited(t *testing.T) {
	t.Parallel()
	const namesPerSeries = 250
	ti := newTestIngester(t, func(c *Config) { c.Priority = gpusFirst })
	b := new(batch)
	for i := range admit.MaxLabelNames/namesPerSeries + 3 {
		var pairs []string
		for k := range namesPerSeries {
			pairs = append(pairs, fmt.Sprintf("l%06d", i*namesPerSeries+k), "v")
		}
		b.floats(metric("m", pairs...), sampleAt(0, 1))
	}
	res := ti.append("a", b)
	require.Equal(t, admit.MaxLabelNames/namesPerSeries, res.Samples)
	require.Equal(t, map[series.Reason]int{series.ReasonTooManyLabels: 3}, countByReason(&res.Rejected))
	require.Contains(t, res.Rejected.First, `label name "l020000" is new`)

	accepts := func(tenant, labelName string) bool {
		return ti.append(tenant, new(batch).floats(metric("other", labelName, "w"), sampleAt(0, 1))).Samples == 1
	}
	require.True(t, accepts("a", "l000007"), "known name")
	require.True(t, accepts("b", "new"), "other tenant")
	require.Equal(t, 1, ti.flood("a", "gpu_xid", 1).Samples, "priority metric")
	ti.restart()
	require.False(t, accepts("a", "new"), "after a restart")
	ti.emptyHead()
	require.True(t, accepts("a", "new"), "after the series have left the head")
}

func TestExistingSeriesCannotGrowWhileMemoryIsFull(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, func(c *Config) { c.MemoryLimit = 1000 })
	at := sampleAt(0, 1).T
	send := func(buckets int) (stored, shed int) {
		h := testHistogram(1)
		h.PositiveSpans[0].Length = uint32(buckets)
		h.PositiveBuckets = append([]int64{1, -1}, make([]int64, buckets-2)...)
		at++
		res := ti.append("a", new(batch).histogram(metric("h"), series.Histogram{T: at, H: h}))
		return res.Histograms, res.Shed
	}
	for _, step := range []struct {
		name         string
		heap         int64
		buckets      int
		stored, shed int
	}{
		// Large means more than admit.MaxHistogramBytes, or about 500 buckets.
		{name: "large histogram, free memory", heap: 100, buckets: 1000, stored: 1},
		{name: "large histogram, full memory", heap: 1000, buckets: 2000, shed: 1},
		{name: "ordinary histogram, full memory", heap: 1000, buckets: 160, stored: 1},
	} {
		ti.setHeap(step.heap, step.heap)
		stored, shed := send(step.buckets)
		require.Equal(t, step.stored, stored, step.name)
		require.Equal(t, step.shed, shed, step.name)
	}
}

// The query is preempted if live, less reserved and cached, exceeds 70% of the limit, or live alone exceeds
// 95%. That frees its memory, so the new series is accepted in every case.
func TestQueriesDoNotFillMemory(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		name                   string
		reserved, cached, live int64
		preempted              bool
	}{
		{name: "reserved", reserved: 300, live: 850},
		{name: "cached", cached: 150, live: 850},
		{name: "not accounted for", reserved: 100, live: 900, preempted: true},
		{name: "urgent", reserved: 400, live: 960, preempted: true},
	} {
		t.Run(c.name, func(t *testing.T) {
			ti := newTestIngester(t, func(c *Config) { c.MemoryLimit = 1000 })
			pool := ti.Queries()
			pool.AddCache(func() int64 { return c.cached })
			ctx, b, err := pool.Admit(t.Context(), 1000)
			require.NoError(t, err)
			require.NoError(t, b.Reserve(c.reserved))
			context.AfterFunc(ctx, func() {
				ti.heap.Store(&budget.HeapStats{Live: 500, Used: 500})
				b.Close()
			})
			ti.setHeap(c.live, 990)
			require.Equal(t, 1, ti.append("a", new(batch).floats(metric("new"), sampleAt(0, 1))).Samples)
			require.Equal(t, c.preempted, budget.Preempted(ctx) != nil)
		})
	}
}

func TestEvictionPreemptsNoQuery(t *testing.T) {
	t.Parallel()
	ti := newWithStaleSeries(t, nil)
	cut := ti.stallCut()
	ti.fillMemory()
	ctx, b, err := ti.Queries().Admit(t.Context(), 1000)
	require.NoError(t, err)
	defer b.Close()
	q, err := ti.holdOpen(ctx, at(0), at(time.Hour))
	require.NoError(t, err)
	defer q.Close()
	cut.resume()
	ti.runEviction(t.Context())
	require.EqualValues(t, 1, ti.headSeries())
	require.NoError(t, budget.Preempted(ctx))
}

// newWithRoomFor returns an ingester whose heap consists of n series when it is at its limit. Like the runtime, it
// notices that memory has been freed only in a GC cycle.
func newWithRoomFor(t *testing.T, n int64) *testIngester {
	const size = 1 << 20
	ti := newTestIngester(t, func(c *Config) { c.MemoryLimit = n * size })
	require.NoError(t, ti.Close())
	var running atomic.Pointer[Ingester]
	var live atomic.Int64
	var collecting sync.Mutex // Keeps an older measurement from replacing a newer one.
	current := func() (bytes int64) {
		if i := running.Load(); i != nil {
			i.forEachOpen(func(h *tenantHead) { bytes += int64(h.db.NumSeries()) * size })
		}
		return bytes
	}
	ti.startWith(Options{
		Catalog: catalog.New(ti.bkt),
		readHeap: func() budget.HeapStats {
			ti.heapMu.Lock()
			defer ti.heapMu.Unlock()
			return budget.HeapStats{Live: live.Load(), Used: max(live.Load(), current())}
		},
		collectGarbage: func() {
			collecting.Lock()
			defer collecting.Unlock()
			live.Store(current())
		},
	})
	running.Store(ti.Ingester)
	return ti
}

// No periodic check is fast enough for every request, so this test has none.
func TestOneRequestCannotOverfillMemory(t *testing.T) {
	t.Parallel()
	const limit = 10 << 20
	ti := newTestIngester(t, func(c *Config) { c.MemoryLimit = limit })
	require.NoError(t, ti.Close())
	used := func() (bytes int64) {
		for _, size := range ti.tenantSizes() {
			bytes += size
		}
		return bytes
	}
	var running atomic.Bool
	ti.startWith(Options{Catalog: catalog.New(ti.bkt), collectGarbage: func() {}, readHeap: func() budget.HeapStats {
		if !running.Load() {
			return budget.HeapStats{}
		}
		return budget.HeapStats{Live: used(), Used: used()}
	}})
	ti.stopBackground()
	ti.stopping.Store(false)
	running.Store(true)

	b := new(batch)
	for i := range 2 * limit / loneSeriesBytes {
		b.floats(metric("m", "i", fmt.Sprint(i)), sampleAt(0, 1))
	}
	res := ti.append("a", b)
	require.Positive(t, res.Shed)
	require.Greater(t, used(), int64(limit*70/100))
	require.LessOrEqual(t, used(), int64(limit*74/100))
}

// Series are replaced without stale markers by a sender that retries, until they have filled memory several times.
func TestFullMemoryRecovers(t *testing.T) {
	t.Parallel()
	const generations = 7
	for _, c := range []struct {
		name            string
		series, tenants int
		from, lifetime  time.Duration // Generation g has its samples at from+g*lifetime. The clock starts at 3h.
		current         bool          // The tenant also has a series with a current sample.
		live            bool          // The clock advances with the samples.
	}{
		{name: "backfill", series: 30, tenants: 1, from: -100 * time.Hour, lifetime: 2 * time.Hour},
		{name: "one generation fills it", series: 90, tenants: 1, from: -100 * time.Hour, lifetime: 2 * time.Hour},
		{name: "short-lived series", series: 30, tenants: 1, lifetime: time.Minute},
		{
			name:     "next to current samples",
			series:   30,
			tenants:  1,
			from:     -100 * time.Hour,
			lifetime: time.Hour,
			current:  true,
		},
		{name: "one tenant after another", series: 30, tenants: generations, lifetime: time.Second},
		{
			name:     "churn of current series",
			series:   30,
			tenants:  1,
			from:     3 * time.Hour,
			lifetime: 6 * time.Minute,
			live:     true,
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			ti := newWithRoomFor(t, 100)
			tenantOf := func(generation int) string { return fmt.Sprint("t", generation%c.tenants) }
			if c.current {
				ti.append("t0", new(batch).floats(metric("current"), sampleAt(3*time.Hour, 1)))
			}
			for g := range generations {
				b := new(batch)
				for i := range c.series {
					b.floats(metric(fmt.Sprint("m", g), "i", fmt.Sprint(i)), sampleAt(c.from+time.Duration(g)*c.lifetime, 1))
				}
				for ti.memory.Check(); ti.memory.Full(); ti.memory.Check() {
					require.Less(t, ti.memory.State().FullFor, admit.RetryPeriod, "memory stays full")
					// A rejection after blockedAfter without progress marks the head as stalled. The eviction may then
					// empty it, although its series are not idle; see progress.shouldEmpty.
					ti.clock.advance(blockedAfter)
					_, _ = ti.tryAppend(tenantOf(g), b) // A new tenant is refused as a whole.
					ti.runEviction(t.Context())
				}
				ti.runEviction(t.Context()) // Waits for the one in the background.

				// Memory must not become full halfway through the request, nor seem to stay so while the clock jumps.
				ti.heapMu.Lock()
				res, err := ti.tryAppend(tenantOf(g), b)
				if c.live {
					ti.clock.advance(c.lifetime)
				}
				ti.heapMu.Unlock()
				require.NoError(t, err)
				require.Equal(t, c.series, res.Samples)
			}
			ti.restart()
			for g := range generations {
				require.Len(t, ti.read(tenantOf(g), byName(fmt.Sprint("m", g))), c.series)
			}
		})
	}
}

// A compaction or an upload can fill memory for a moment.
func TestMemoryRecoversWithoutEviction(t *testing.T) {
	t.Parallel()
	ti := newWithRoomFor(t, 1)
	_, err := ti.tenant("a", true)
	require.NoError(t, err)
	defer ti.pauseEviction()()
	ti.append("a", new(batch).floats(metric("m"), sampleAt(3*time.Hour, 1)))
	ti.memory.Check()
	require.True(t, ti.memory.Full())
	ti.emptyHead()
	require.Eventually(t, func() bool { return !ti.memory.Full() }, time.Minute, time.Millisecond)
}

// A sender that lags but makes progress keeps its series, and a slow eviction does not make a rejection final.
func TestFullMemorySparesSenders(t *testing.T) {
	t.Parallel()
	ti := newWithStaleSeries(t, nil)
	cut := ti.stallCut()
	ti.fillMemory()
	require.Eventually(t, func() bool { return ti.memory.State().Evicting }, time.Minute, time.Millisecond)
	ti.clock.advance(admit.RetryPeriod)
	sample := sampleAt(time.Minute, 1)
	res := ti.append("a", new(batch).floats(metric("new"), sample).floats(metric("active"), sample))
	cut.resume()
	require.Equal(t, 1, res.Shed)
	ti.runEviction(t.Context())
	require.EqualValues(t, 1, ti.headSeries()) // Only "active" remains.
}

// Once late series have been cut into a block, the head must not keep their labels in memory.
func TestBacklogReleasesLabels(t *testing.T) {
	const numSeries = 200
	const labelBytes = 50_000
	ti := newTestIngester(t, nil)
	ti.append("a", new(batch).floats(metric("current"), sampleAt(0, 1)))
	before := liveHeap()
	for i := range numSeries {
		late := metric("late", "pod", fmt.Sprint(i, strings.Repeat("x", labelBytes)))
		ti.append("a", new(batch).floats(late, sampleAt(-5*time.Hour, 1)))
	}
	require.NoError(t, ti.head("a").scheduler.cut(t.Context(), at(0), at(0)))
	require.Less(t, liveHeap()-before, int64(numSeries*labelBytes/2))
}

// A live sender whose series do not fit must lose some to catch up, whereas a backfill can take its time.
func TestSenderThatFallsBehind(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		name        string
		from        time.Duration
		wantShed    bool   // The excess series gets a retryable error.
		wantEmptied []bool // Whether the eviction of each round empties the head.
	}{
		// The second round is admit.RetryPeriod later, but its sample only a second. Emptying the head again would not
		// let a live sender catch up (progress.shouldEmpty). More than a day behind, it is a backfill (isHistorical),
		// whose rejections also stay retryable after the timeout.
		{name: "live sender", wantEmptied: []bool{true, false}},
		{name: "backfill", from: -100 * time.Hour, wantShed: true, wantEmptied: []bool{true, true}},
	} {
		t.Run(c.name, func(t *testing.T) {
			ti := newTestIngester(t, func(c *Config) { c.MemoryLimit = 1000 })
			for round, wantEmptied := range c.wantEmptied {
				sample := sampleAt(c.from+time.Duration(round)*time.Second, 1)
				ti.setHeap(0, 0)
				require.Equal(t, 1, ti.append("a", new(batch).floats(metric("fits"), sample)).Samples)

				resumeEviction := ti.pauseEviction()
				ti.fillMemory()
				ti.clock.advance(admit.RetryPeriod)
				res := ti.append("a", new(batch).floats(metric("excess"), sample))
				resumeEviction()
				require.Equal(t, c.wantShed, res.Shed == 1)

				ti.runEviction(t.Context())
				require.Equal(t, wantEmptied, ti.headSeries() == 0)
			}
		})
	}
}

// No eviction could free the labels that a local block retains.
func TestReadingBlocksRetainsNoLabels(t *testing.T) {
	const numSeries = 200
	const labelBytes = 50_000
	ti := newTestIngester(t, func(c *Config) { c.IndexCacheBytes = 0 })
	send := func() {
		b := new(batch)
		for i := range numSeries {
			b.floats(metric("m", "pod", fmt.Sprint(i, strings.Repeat("x", labelBytes))), sampleAt(0, 1))
		}
		require.Equal(t, numSeries, ti.append("a", b).Samples)
		require.NoError(t, ti.head("a").scheduler.cutAll(t.Context()))
	}
	send()
	before := liveHeap()
	require.Len(t, ti.read("a"), numSeries)
	require.Less(t, liveHeap()-before, int64(numSeries*labelBytes/2))
}
