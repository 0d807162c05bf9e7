package ingester

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/scan/scantest"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/series"
)

// newWithStaleSeries returns an ingester with 20 stale series and one named "active", whose last sample is at 19s. Its
// memory limit is 1000 bytes, so setHeap(790, 801) makes memory full (over 80% used), and setHeap(0, 0) frees it. Full
// memory triggers eviction, which moves stale series from the head to a block.
func newWithStaleSeries(t *testing.T, change func(*Config)) *testIngester {
	ti := newTestIngester(t, func(c *Config) {
		c.MemoryLimit = 1000
		if change != nil {
			change(c)
		}
	})
	ti.appendStaleSeries("a")
	return ti
}

func (ti *testIngester) appendStaleSeries(tenant string) {
	for i := range 20 {
		x := metric(staleName(i))
		ti.append(tenant, new(batch).
			floats(x, sampleAt(0, 1)).
			floats(metric("active"), sampleAt(time.Duration(i)*time.Second, 1)))
		ti.append(tenant, new(batch).floats(x, sampleAt(time.Second, staleNaN)))
	}
}

func staleName(i int) string { return fmt.Sprintf("series_%02d", i) }

func (ti *testIngester) headSeries() (n uint64) {
	ti.forEachOpen(func(h *tenantHead) { n += h.db.Head().NumSeries() })
	return n
}

// When memory is full, stale series are evicted without losing samples.
func TestFullMemoryEvictsStaleSeries(t *testing.T) {
	t.Parallel()
	ti := newWithStaleSeries(t, nil)
	name := staleName
	ti.runEviction(t.Context())
	require.EqualValues(t, 21, ti.headSeries(), "memory is not full")

	ti.setHeap(790, 801)
	ti.runEviction(t.Context())
	require.EqualValues(t, 1, ti.headSeries())
	check := func() {
		t.Helper()
		require.Len(t, ti.readSeries("a", "active"), 20)
		for i := range 20 {
			require.Equal(t, []string{"0:1", "1:stale"}, ti.readSeries("a", name(i)), name(i))
		}
	}
	check()
	ti.setHeap(0, 0)

	// Samples of a returning series are checked against the evicted ones.
	res := ti.append("a", new(batch).floats(metric(name(8)), sampleAt(0, 2)))
	require.Equal(t, 1, res.Rejected.Total(), "first value wins")
	x := metric(name(7))
	res = ti.append("a", new(batch).floats(x, sampleAt(0, 1)))
	require.Equal(t, 1, res.Samples, "resend")
	res = ti.append("a", new(batch).floats(x, sampleAt(0, 2)))
	require.Equal(t, 1, res.Rejected.Total(), "first value wins")
	check()

	// So are its subsequent samples, in the same request or a later one.
	y := metric(name(6))
	res = ti.append("a", new(batch).floats(y, sampleAt(-time.Second, 0), sampleAt(0, 2), sampleAt(time.Second, 2)))
	require.Equal(t, map[series.Reason]int{series.ReasonConflict: 2}, countByReason(&res.Rejected))
	require.Equal(t, []string{"-1:0", "0:1", "1:stale"}, ti.readSeries("a", name(6)))
	z := metric(name(5))
	ti.append("a", new(batch).floats(z, sampleAt(-time.Second, 0)))
	res = ti.append("a", new(batch).floats(z, sampleAt(0, 2)))
	require.Equal(t, map[series.Reason]int{series.ReasonConflict: 1}, countByReason(&res.Rejected))

	ti.restart()
	res = ti.append("a", new(batch).floats(metric(name(9)), sampleAt(time.Second, 2)))
	require.Equal(t, 1, res.Rejected.Total(), "after a restart")
	require.Equal(t, 1, ti.append("a", new(batch).floats(x, sampleAt(time.Minute, 2))).Samples)
	ti.restart()
	require.Equal(t, []string{"0:1", "1:stale", "60:2"}, ti.readSeries("a", name(7)))
	require.Equal(t, []string{"-1:0", "0:1", "1:stale"}, ti.readSeries("a", name(6)))
}

// Exemplars neither keep a series in the head nor hide its evicted samples from the check for conflicts.
func TestEvictedSeriesWithExemplars(t *testing.T) {
	t.Parallel()
	ti := newWithStaleSeries(t, nil)
	x := metric(staleName(3))
	b := new(batch).floats(x, sampleAt(2*time.Second, 1))
	b.exemplars(x, traceExemplar("1", 2*time.Second))
	ti.append("a", b)
	ti.append("a", new(batch).floats(x, sampleAt(3*time.Second, staleNaN)))
	ti.setHeap(790, 801)
	ti.runEviction(t.Context())
	require.EqualValues(t, 1, ti.headSeries())
	require.Len(t, ti.exemplars(staleName(3)), 1)
	ti.setHeap(0, 0)
	res := ti.append("a", new(batch).floats(x, sampleAt(time.Second, 7), sampleAt(2*time.Second, 7)))
	require.Equal(t, map[series.Reason]int{series.ReasonConflict: 2}, countByReason(&res.Rejected))
	require.Equal(t, []string{"0:1", "1:stale", "2:1", "3:stale"}, ti.readSeries("a", staleName(3)))
}

// After an eviction, a lagging series that stayed in the head is still in order, and its samples are not checked
// against blocks.
func TestEvictionDoesNotAffectActiveSeries(t *testing.T) {
	t.Parallel()
	ti := newWithStaleSeries(t, func(c *Config) { c.OutOfOrderTimeWindow = 5 * time.Second })
	lagging := new(batch).floats(metric("lags"), sampleAt(2*time.Second, 1))
	ti.append("a", lagging)
	ti.setHeap(790, 801)
	ti.runEviction(t.Context())
	ti.setHeap(0, 0)
	require.EqualValues(t, 2, ti.headSeries())
	tenant := ti.head("a")
	require.False(t, tenant.eviction.maybeEvicted(storage.SeriesRef(lagging.Entries[0].Ref.ID), at(3*time.Second)))
	lagging.Samples[0] = sampleAt(3*time.Second, 2)
	require.Equal(t, 1, ti.append("a", lagging).Samples, "16s behind the head, but in order")
	fresh := new(batch).floats(metric("fresh"), sampleAt(3*time.Second, 2))
	require.Equal(t, 1, ti.append("a", fresh).Samples)
	freshRef := storage.SeriesRef(fresh.Entries[0].Ref.ID)
	require.True(t, tenant.eviction.maybeEvicted(freshRef, at(4*time.Second)), "a new series may have been evicted")
	fresh.Samples[0] = sampleAt(4*time.Second, 2)
	require.Equal(t, 1, ti.append("a", fresh).Samples, "checked against blocks, and in order")
	ti.restart()
	lagging.Samples[0] = sampleAt(4*time.Second, 2)
	require.Equal(t, 1, ti.append("a", lagging).Samples)
}

// Neither out-of-order samples nor exemplars keep stale series in the head, where they would trigger another eviction.
func TestEvictionNotRepeatedForRetainedSeries(t *testing.T) {
	t.Parallel()
	ti := newWithStaleSeries(t, nil)
	tenant := ti.head("a")
	for i := range 20 { // Out-of-order samples pin the series.
		ti.append("a", new(batch).floats(metric(staleName(i)), sampleAt(-time.Minute, 1)))
	}
	x := metric("with_exemplar")
	b := new(batch).floats(x, sampleAt(2*time.Second, 1))
	b.exemplars(x, traceExemplar("1", 2*time.Second))
	ti.append("a", b)
	ti.append("a", new(batch).floats(x, sampleAt(3*time.Second, staleNaN)))
	ti.setHeap(790, 801)
	ti.runEviction(t.Context())
	require.EqualValues(t, 1, ti.headSeries(), "out-of-order samples are compacted first")
	maxTime, blocks := tenant.eviction.maxTime.Load(), len(tenant.db.Blocks())
	require.Equal(t, at(19*time.Second), maxTime)
	ti.append("a", new(batch).floats(metric("active"), sampleAt(time.Minute, 1)))
	ti.runEviction(t.Context())
	require.Equal(t, maxTime, tenant.eviction.maxTime.Load())
	require.Len(t, tenant.db.Blocks(), blocks)
	require.Equal(t, []string{"-60:1", "0:1", "1:stale"}, ti.readSeries("a", staleName(4)))
}

// A request may use the old reference of an evicted series twice.
func TestEvictedSeriesTwiceInOneRequest(t *testing.T) {
	t.Parallel()
	ti := newWithStaleSeries(t, nil)
	x := metric(staleName(3))
	first := new(batch).floats(x, sampleAt(2*time.Second, 1))
	ti.append("a", first)
	ti.append("a", new(batch).floats(x, sampleAt(3*time.Second, staleNaN)))
	ti.setHeap(790, 801)
	ti.runEviction(t.Context())
	ti.setHeap(0, 0)
	for _, lastRef := range []uint64{ti.head("a").eviction.lastRefAtEviction.Load(), 0} {
		ti.head("a").eviction.lastRefAtEviction.Store(lastRef) // 0 simulates an eviction in progress.
		b := new(batch).
			floats(x, sampleAt(5*time.Second, 1)).
			floats(x, sampleAt(4*time.Second, 7), sampleAt(5*time.Second, 2))
		b.Entries[0].Ref, b.Entries[1].Ref = first.Entries[0].Ref, first.Entries[0].Ref
		res := ti.append("a", b)
		require.Equal(t, 2, res.Samples)
		require.Equal(t, map[series.Reason]int{series.ReasonConflict: 1}, countByReason(&res.Rejected))
		require.Equal(t, []string{"0:1", "1:stale", "2:1", "3:stale", "4:7", "5:1"}, ti.readSeries("a", staleName(3)))
	}
}

// Out-of-order samples are not blocked by an eviction that is waiting for a query.
func TestOOOAppendDuringEviction(t *testing.T) {
	t.Parallel()
	ti := newWithStaleSeries(t, nil)
	q, err := ti.holdOpen(t.Context(), at(0), at(time.Hour))
	require.NoError(t, err)
	ti.setHeap(790, 801)
	done := make(chan struct{})
	go func() { defer close(done); ti.runEviction(t.Context()) }()
	tenant := ti.head("a")
	removing := func() bool { return tenant.eviction.removingSince.Load() != 0 }
	require.Eventually(t, removing, time.Minute, time.Millisecond)
	tenant.readerGate.close() // Simulate an eviction that blocks readers for a long time.
	require.Equal(t, 1, ti.append("a", new(batch).floats(metric("active"), sampleAt(500*time.Millisecond, 1))).Samples)
	q.Close()
	<-done
}

// A block written by an eviction extends to a block boundary. After a restart, eviction.maxTime must still be the
// newest sample's time, or every append up to that boundary would be checked against blocks.
func TestEvictionMaxTimeAfterRestart(t *testing.T) {
	t.Parallel()
	ti := newWithStaleSeries(t, nil)
	ti.setHeap(790, 801)
	ti.runEviction(t.Context())
	require.Equal(t, at(19*time.Second), ti.head("a").eviction.maxTime.Load())
	ti.restart()
	require.Equal(t, at(19*time.Second), ti.head("a").eviction.maxTime.Load())
}

// Continuously overlapping queries do not starve an eviction.
func TestEvictionWithOverlappingQueries(t *testing.T) {
	t.Parallel()
	ti := newWithStaleSeries(t, nil)
	var stop atomic.Bool
	var readers sync.WaitGroup
	for i := range 8 {
		readers.Go(func() {
			time.Sleep(time.Duration(i) * 50 * time.Millisecond)
			for !stop.Load() {
				q, err := ti.holdOpen(t.Context(), at(0), at(time.Hour))
				if err == nil {
					time.Sleep(400 * time.Millisecond)
					q.Close()
				}
				if err != nil {
					t.Error(err)
					return
				}
			}
		})
	}
	time.Sleep(500 * time.Millisecond)
	ti.setHeap(790, 801)
	done := make(chan struct{})
	go func() { defer close(done); ti.runEviction(t.Context()) }()
	select {
	case <-done:
	case <-time.After(time.Minute):
		t.Error("eviction did not finish")
	}
	stop.Store(true)
	readers.Wait()
	require.EqualValues(t, 1, ti.headSeries())
}

// A stuck query blocks only its own tenant's eviction.
func TestEvictionIsIndependentPerTenant(t *testing.T) {
	t.Parallel()
	ti := newWithStaleSeries(t, nil)
	ti.appendStaleSeries("b")
	q, err := ti.holdOpen(t.Context(), at(0), at(time.Hour))
	require.NoError(t, err)
	ti.setHeap(790, 801)
	done := make(chan struct{})
	go func() { defer close(done); ti.runEviction(t.Context()) }()
	require.Eventually(t, func() bool { return ti.headSeries() == 21+1 }, time.Minute, 10*time.Millisecond)
	q.Close()
	<-done
	require.EqualValues(t, 2, ti.headSeries())
}

// No series may be created while evicted ones are being removed, because WAL replay could delete the new series.
func TestNoSeriesCreatedDuringEviction(t *testing.T) {
	t.Parallel()
	ti := newWithStaleSeries(t, nil)
	later := 2*time.Hour + time.Minute // The head's last block range has no stale series.
	ti.append("a", new(batch).floats(metric("active"), sampleAt(later, 1)))
	q, err := ti.holdOpen(t.Context(), at(0), at(time.Hour))
	require.NoError(t, err)
	ti.setHeap(790, 801)
	done := make(chan struct{})
	go func() { defer close(done); ti.runEviction(t.Context()) }()
	tenant := ti.head("a")
	removing := func() bool { return tenant.eviction.removingSince.Load() != 0 }
	require.Eventually(t, removing, time.Minute, time.Millisecond)
	ti.setHeap(0, 0)
	var b *batch
	tries := 0
	require.Eventually(t, func() bool { // Until the last of several blocks has been written.
		tries++
		tenant.eviction.writtenAt.Store(new(time.Time)) // Skip the wait for the eviction.
		b = new(batch).floats(metric(fmt.Sprint("new", tries)), sampleAt(later, 1))
		res, err := ti.tryAppend("a", b)
		return err == nil && res.Shed == 1
	}, time.Minute, time.Millisecond)
	q.Close()
	<-done
	res := ti.append("a", b)
	require.Equal(t, 1, res.Samples, "%+v", res)
}

// holdOpen starts a query of tenant a. It selects nothing, so that it takes none of the tests' little memory.
func (ti *testIngester) holdOpen(ctx context.Context, mint, maxt int64) (source.Selection, error) {
	return ti.Scan(ctx, scantest.Request("a", mint, maxt, byName("absent")))
}
