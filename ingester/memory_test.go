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
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/series"
)

func TestMemoryFull(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, func(c *Config) { c.MemoryLimit = 1000 })
	for _, step := range []struct {
		live, used int64
		want       bool
	}{
		{600, 720, false},
		{700, 990, false}, // Garbage does not count.
		{701, 801, true},
		{660, 700, true}, // Still above the lower threshold.
		{650, 801, false},
		{660, 700, false},
	} {
		ti.setHeap(step.live, step.used)
		require.Equal(t, step.want, ti.memFull.Load(), "%+v", step)
	}
	require.Positive(t, readHeapStats().used)
}

// The tenant that has filled the memory cannot keep others from creating series.
func TestFullMemoryHasAReserveForOtherTenants(t *testing.T) {
	t.Parallel()
	const limit = 10 << 20
	ti := newTestIngester(t, func(c *Config) { c.MemoryLimit = limit })
	ti.evictMu.Lock() // No rejection is permanent during an eviction.
	defer ti.evictMu.Unlock()
	flood := func(tenant, suffix string, n int) int {
		b := new(batch)
		for i := range n {
			b.floats(metric(fmt.Sprint("m", i, suffix)), sampleAt(0, 1))
		}
		return ti.append(tenant, b).Samples
	}
	for tenant, n := range map[string]int{"a": 2000, "b": 400, "c": 1, "d": 1, "e": 1} {
		require.Equal(t, n, flood(tenant, "", n))
	}
	ti.setHeap(limit, limit)
	require.Zero(t, flood("a", "more", 1000))
	const reserve = limit * reservePercent / 100
	require.InEpsilon(t, reserve/2/(4*seriesBytes), flood("b", strings.Repeat("x", 3*seriesBytes), 1000), .05)
	require.InEpsilon(t, reserve/4/seriesBytes, flood("new", "", 1000), .05)

	ti.memFullSince.Store(0)
	for name, permanent := range map[string]bool{"a": true, "b": false} {
		var full *memoryFullError
		require.ErrorAs(t, ti.head(name).limiter.checkMemory(), &full)
		require.Equal(t, permanent, full.permanent, name)
	}
}

// A few series with huge labels must not make a tenant with many ordinary series look like the largest.
func TestShareCountsLabels(t *testing.T) {
	t.Parallel()
	const limit = 10 << 20
	ti := newTestIngester(t, func(c *Config) { c.MemoryLimit = limit })
	for tenant, c := range map[string]struct{ series, bytes int }{"many": {100, 10}, "large": {10, 100_000}} {
		b := new(batch)
		for i := range c.series {
			b.floats(metric(fmt.Sprint(strings.Repeat("x", c.bytes), i)), sampleAt(0, 1))
		}
		require.Equal(t, c.series, ti.append(tenant, b).Samples)
	}
	ti.setHeap(limit, limit)
	for tenant, want := range map[string]int{"many": 1, "large": 0} {
		require.Equal(t, want, ti.append(tenant, new(batch).floats(metric("new"), sampleAt(0, 1))).Samples, tenant)
	}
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
	for _, c := range []struct{ heap, buckets, stored int }{{100, 1000, 1}, {1000, 2000, 0}, {1000, 160, 1}} {
		ti.setHeap(int64(c.heap), int64(c.heap))
		stored, shed := send(c.buckets)
		require.Equal(t, []int{c.stored, 1 - c.stored}, []int{stored, shed}, "%+v", c)
	}
}

func TestQueriesDoNotFillMemory(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		reserved, cached, live int64
		preempted              bool
	}{
		"reserved":          {reserved: 300, live: 850},
		"cached":            {cached: 150, live: 850},
		"not accounted for": {reserved: 100, live: 900, preempted: true},
		"urgent":            {reserved: 400, live: 960, preempted: true},
	} {
		t.Run(name, func(t *testing.T) {
			ti := newTestIngester(t, func(c *Config) { c.MemoryLimit = 1000 })
			pool := ti.Queries()
			pool.AddCache(func() int64 { return c.cached })
			ctx, b, err := pool.Admit(t.Context(), 1000)
			require.NoError(t, err)
			require.NoError(t, b.Reserve(c.reserved))
			context.AfterFunc(ctx, func() {
				ti.heap.Store(&heapStats{live: 500, used: 500})
				b.Close()
			})
			ti.setHeap(c.live, 990)
			require.Equal(t, 1, ti.append("a", new(batch).floats(metric("new"), sampleAt(0, 1))).Samples)
			require.Equal(t, c.preempted, budget.Preempted(ctx) != nil)
		})
	}
}

func TestQueriesGetWhatWritesLeave(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, func(c *Config) { c.MemoryLimit = 1000 })
	for live, want := range map[int64]int64{100: 800, 600: 300, 890: 50} {
		ti.setHeap(live, live)
		require.Equal(t, want, ti.Queries().Limit())
	}
}

func TestEvictionPreemptsNoQuery(t *testing.T) {
	t.Parallel()
	ti := newWithStaleSeries(t, nil)
	cut := ti.stallCut()
	ti.setHeap(790, 801)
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
		Catalog:  catalog.New(ti.bkt),
		readHeap: func() heapStats { return heapStats{live: live.Load(), used: max(live.Load(), current())} },
		collectGarbage: func() {
			collecting.Lock()
			defer collecting.Unlock()
			live.Store(current())
		},
	})
	running.Store(ti.Ingester)
	return ti
}

// Series are replaced without staleness markers by a sender that retries, until they have filled memory several times.
func TestFullMemoryRecovers(t *testing.T) {
	t.Parallel()
	const generations = 7
	for name, c := range map[string]struct {
		series, tenants int
		from, lifetime  time.Duration
		current, live   bool
	}{
		"backfill":                 {series: 30, tenants: 1, from: -100 * time.Hour, lifetime: 2 * time.Hour},
		"one generation fills it":  {series: 90, tenants: 1, from: -100 * time.Hour, lifetime: 2 * time.Hour},
		"short-lived series":       {series: 30, tenants: 1, lifetime: time.Minute},
		"next to current samples":  {series: 30, tenants: 1, from: -100 * time.Hour, lifetime: time.Hour, current: true},
		"one tenant after another": {series: 30, tenants: generations, lifetime: time.Second},
		"churn of current series":  {series: 30, tenants: 1, from: 3 * time.Hour, lifetime: 6 * time.Minute, live: true},
	} {
		t.Run(name, func(t *testing.T) {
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
				for ti.checkMemory(); ti.memFull.Load(); ti.checkMemory() {
					require.False(t, ti.memoryTimeoutExpired(ti.memFullSince.Load()), "memory stays full")
					ti.clock.advance(blockedAfter)
					ti.append(tenantOf(g), b)
					ti.runEviction(t.Context())
				}
				ti.runEviction(t.Context()) // Waits for the one in the background.
				ti.memory.mu.Lock()         // Memory must not become full halfway through the request.
				res, err := ti.tryAppend(tenantOf(g), b)
				ti.memory.mu.Unlock()
				require.NoError(t, err)
				require.Equal(t, c.series, res.Samples)
				if c.live {
					ti.clock.advance(c.lifetime)
				}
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
	ti.evictMu.Lock()
	defer ti.evictMu.Unlock()
	ti.append("a", new(batch).floats(metric("m"), sampleAt(3*time.Hour, 1)))
	ti.checkMemory()
	require.True(t, ti.memFull.Load())
	ti.emptyHead()
	require.Eventually(t, func() bool { return !ti.memFull.Load() }, time.Minute, time.Millisecond)
}

// A sender that lags but makes progress keeps its series, and a slow eviction does not make a rejection final.
func TestFullMemorySparesSenders(t *testing.T) {
	t.Parallel()
	ti := newWithStaleSeries(t, nil)
	cut := ti.stallCut()
	ti.setHeap(790, 801)
	require.Eventually(t, ti.memory.freeing.Load, time.Minute, time.Millisecond)
	ti.clock.advance(ti.cfg.memoryFullTimeout)
	sample := sampleAt(time.Minute, 1)
	res := ti.append("a", new(batch).floats(metric("new"), sample).floats(metric("active"), sample))
	cut.resume()
	require.Equal(t, 1, res.Shed)
	ti.runEviction(t.Context())
	require.EqualValues(t, 1, ti.headSeries())
}

func TestBacklogReleasesLabels(t *testing.T) {
	const numSeries, labelBytes = 200, 50_000
	ti := newTestIngester(t, nil)
	ti.append("a", new(batch).floats(metric("current"), sampleAt(0, 1)))
	before := liveHeap()
	for i := range numSeries {
		late := metric("late", "pod", fmt.Sprint(i, strings.Repeat("x", labelBytes)))
		ti.append("a", new(batch).floats(late, sampleAt(-5*time.Hour, 1)))
	}
	require.NoError(t, ti.head("a").cut(t.Context(), at(0), at(0)))
	require.Less(t, liveHeap()-before, int64(numSeries*labelBytes/2))
}

// A live sender whose series do not fit must lose some to catch up, whereas a backfill can take its time.
func TestSenderThatFallsBehind(t *testing.T) {
	t.Parallel()
	for from, backfill := range map[time.Duration]bool{0: false, -100 * time.Hour: true} {
		ti := newTestIngester(t, func(c *Config) { c.MemoryLimit = 1000 })
		for round := range 2 {
			sample := sampleAt(from+time.Duration(round)*time.Second, 1)
			ti.setHeap(0, 0)
			require.Equal(t, 1, ti.append("a", new(batch).floats(metric("fits"), sample)).Samples)
			ti.evictMu.Lock()
			ti.setHeap(790, 801)
			ti.clock.advance(ti.cfg.memoryFullTimeout)
			res := ti.append("a", new(batch).floats(metric("excess"), sample))
			ti.evictMu.Unlock()
			require.Equal(t, backfill, res.Shed == 1)
			ti.runEviction(t.Context())
			require.Equal(t, backfill || round == 0, ti.headSeries() == 0)
		}
	}
}

// No eviction could free the labels that a local block retains.
func TestReadingBlocksRetainsNoLabels(t *testing.T) {
	const numSeries, labelBytes = 200, 50_000
	ti := newTestIngester(t, func(c *Config) { c.IndexCacheBytes = 0 })
	send := func() {
		b := new(batch)
		for i := range numSeries {
			b.floats(metric("m", "pod", fmt.Sprint(i, strings.Repeat("x", labelBytes))), sampleAt(0, 1))
		}
		require.Equal(t, numSeries, ti.append("a", b).Samples)
		require.NoError(t, ti.head("a").cutAll(t.Context()))
	}
	send()
	before := liveHeap()
	require.Len(t, ti.read("a"), numSeries)
	require.Less(t, liveHeap()-before, int64(numSeries*labelBytes/2))
}
