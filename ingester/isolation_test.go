package ingester

import (
	"context"
	"fmt"
	"log/slog"
	"math"
	"path/filepath"
	"runtime"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/retention"
	"github.com/varvedb/varve/blocks/scan/scantest"
	"github.com/varvedb/varve/ingester/admit"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/series"
)

// stallRequest holds up a request of the tenant, and with it the tenant's checkpoints and cuts, until the test ends.
func (ti *testIngester) stallRequest(tenant string) {
	b := new(batch)
	stalled := b.stall(ti.t)
	go func() { _, _ = ti.tryAppend(tenant, b) }()
	<-stalled.reached
}

func TestSlowRequestHoldsUpNoOtherTenant(t *testing.T) {
	t.Parallel()
	eventually := func(t *testing.T, condition func() bool) {
		require.Eventually(t, condition, 30*time.Second, time.Millisecond)
	}
	start := func(t *testing.T, change func(*Config)) *testIngester {
		ti := newTestIngester(t, change)
		for _, tenant := range []string{"a", "b"} { // In the order of their names, the slow tenant comes first.
			ti.append(tenant, new(batch).floats(metric("x"), sampleAt(3*time.Hour, staleNaN)))
		}
		ti.stallRequest("a")
		return ti
	}

	t.Run("upload", func(t *testing.T) {
		t.Parallel()
		ti := start(t, func(c *Config) { c.MaintenanceInterval = 10 * time.Millisecond })
		ti.clock.advance(ti.cfg.IdleTimeout) // Both heads are due to be cut and uploaded.
		eventually(t, func() bool { return ti.Uploads() == 1 })
	})
	t.Run("flush", func(t *testing.T) {
		t.Parallel()
		ti := start(t, nil)
		go func() { _ = ti.Flush(t.Context()) }()
		eventually(t, func() bool { return ti.Uploads() == 1 })
	})
	t.Run("eviction", func(t *testing.T) {
		t.Parallel()
		ti := start(t, func(c *Config) { c.MemoryLimit = 1000 })
		for round := range 2 { // The second begins while the first eviction of the slow tenant is still waiting.
			ti.append("b", new(batch).floats(metric(fmt.Sprint("m", round)), sampleAt(3*time.Hour, staleNaN)))
			ti.fillMemory()
			eventually(t, func() bool { return ti.head("b").db.NumSeries() == 0 })
			ti.setHeap(0, 0)
		}
	})
}

// Whatever waits for the requests in flight, such as a checkpoint, need not wait for the end of a long series.
func TestLongSeriesYields(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	ti.append("a", new(batch).floats(metric("x"), sampleAt(3*time.Hour, 1)))
	late := make([]series.Sample, 10_000)
	for i := range late {
		late[i] = sampleAt(time.Duration(i)*time.Millisecond, 1)
	}

	var waited atomic.Bool
	samplesUntilYield := 0
	ti.retention = func(string) retention.Rules { // Called for each late sample.
		if samplesUntilYield == 0 {
			go func() {
				ti.head("a").db.WaitForAppenders()
				waited.Store(true)
			}()
		}
		if !waited.Load() {
			samplesUntilYield++
			time.Sleep(time.Millisecond)
		}
		return nil
	}
	require.Equal(t, len(late), ti.append("a", new(batch).floats(metric("x"), late...)).Samples)
	require.Less(t, samplesUntilYield, len(late))
	ti.killAndCompare()
}

func TestSlowReplayHoldsUpNoOtherTenant(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	// There are more slow tenants than can open at a time, and they come first by name.
	for n := range runtime.GOMAXPROCS(0) + 1 {
		ti.append(fmt.Sprint("large", n), new(batch).gpus("1", 0, 5000, 0))
	}
	ti.append("small", new(batch).floats(metric("x"), sampleAt(0, 1)))
	require.NoError(t, ti.Close())

	finishStart := ti.startWithStalledReplay("large")

	next := new(batch).floats(metric("x"), sampleAt(time.Second, 2))
	require.Eventually(t, func() bool {
		_, err := ti.tryAppend("small", next)
		return err == nil
	}, 30*time.Second, time.Millisecond)
	require.Equal(t, []string{"0:1", "1:2"}, ti.readSeries("small", "x"))
	require.Equal(t, 1, ti.append("new", next).Samples)

	require.Error(t, ti.Ready())
	for n := range runtime.GOMAXPROCS(0) + 1 {
		tenant := fmt.Sprint("large", n)
		_, err := ti.Scan(t.Context(), scantest.Request(tenant, 0, math.MaxInt64))
		require.Equal(t, series.Unavailable, series.KindOf(err), "a tenant that is not open must not look empty")
		_, err = ti.tryAppend(tenant, next)
		require.Equal(t, series.Unavailable, series.KindOf(err))
	}

	finishStart()
	require.Len(t, ti.read("large0"), 5000)
}

// startWithStalledReplay begins a start, in which the tenants with the given prefix stay loading until finish.
func (ti *testIngester) startWithStalledReplay(prefix string) (finish func()) {
	replay := newBreakpoint(ti.t)
	var err error
	ti.Ingester, err = New(ti.cfg, Options{
		Catalog: catalog.New(ti.bkt), Now: ti.clock.now, Logger: slog.New(slog.DiscardHandler),
		readHeap:       func() budget.HeapStats { return *ti.heap.Load() },
		collectGarbage: func() {},
		intercept: func(op, path string, do func() error) error {
			if op == "read" && strings.HasPrefix(path, filepath.Join(ti.cfg.Dir, prefix)) {
				replay.reach()
			}
			return do()
		},
	})
	require.NoError(ti.t, err)
	started := make(chan error, 1)
	go func() { started <- ti.Start(context.Background()) }()
	<-replay.reached
	return func() {
		replay.resume()
		require.NoError(ti.t, <-started)
	}
}

func TestStartKeepsMemoryForLoadingTenants(t *testing.T) {
	t.Parallel()
	const limit = 1 << 20
	start := func(t *testing.T) (_ *testIngester, finishStart func()) {
		ti := newTestIngester(t, func(c *Config) { c.MemoryLimit = limit })
		ti.append("large", new(batch).gpus("1", 0, 100, 0))
		require.NoError(t, ti.Close())
		return ti, ti.startWithStalledReplay("large")
	}

	t.Run("new series are limited", func(t *testing.T) {
		t.Parallel()
		ti, finishStart := start(t)
		const numSeries = 1000
		res := ti.append("small", new(batch).gpus("1", 0, numSeries, 0))
		require.Positive(t, res.Samples)
		require.Less(t, res.Samples*loneSeriesBytes, limit*5/100)
		require.Equal(t, numSeries, res.Samples+res.Shed)

		finishStart()
		require.Equal(t, numSeries, ti.append("small", new(batch).gpus("1", 0, numSeries, 0)).Samples)
	})
	t.Run("the only open tenant is not blamed for full memory", func(t *testing.T) {
		t.Parallel()
		ti, finishStart := start(t)
		defer finishStart()
		ti.append("small", new(batch).gpus("1", 0, 10, 3*time.Hour))
		resume := ti.pauseEviction() // Rejections are retryable during an eviction anyway.
		defer resume()
		ti.setHeap(limit, limit)
		ti.clock.advance(admit.RetryPeriod)
		require.Equal(t, 1, ti.append("small", new(batch).floats(metric("y"), sampleAt(3*time.Hour, 1))).Shed)
	})
}
