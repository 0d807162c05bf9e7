package ingester

import (
	"context"
	"fmt"
	"math"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/scan/scantest"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/series"
)

// newWithStaleSeries returns an ingester with 20 stale series and one named "active", whose last sample is at 19s. Use
// fillMemory to trigger an eviction, which cuts the head and removes the stale series.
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

// fillMemory makes memory full, given a Config.MemoryLimit of 1000 bytes.
func (ti *testIngester) fillMemory() {
	ti.setHeap(790, 801)
}

// appendStaleSeries writes 20 series that readSeries shows as "0:1", "1:stale" (seconds:value), and the active one.
func (ti *testIngester) appendStaleSeries(tenant string) {
	for i := range 20 {
		x := metric(staleName(i))
		ti.append(tenant, new(batch).
			floats(x, sampleAt(0, 1)).
			floats(metric("active"), sampleAt(time.Duration(i)*time.Second, 1)))
		ti.append(tenant, new(batch).floats(x, sampleAt(time.Second, staleNaN)))
	}
}

func TestSeriesStayActiveAfterEarlyCut(t *testing.T) {
	t.Parallel()
	ti := newWithStaleSeries(t, nil)
	ti.fillMemory()
	ti.runEviction(t.Context())
	ti.clock.advance(base.Add(time.Minute).Sub(ti.clock.now())) // Back to when the samples were recent.

	stats, err := ti.HeadStats(t.Context(), "a", nil)
	require.NoError(t, err)
	require.Zero(t, stats.Chunks, "all samples are in a block")
	require.Equal(t, source.Counts{"active": 1}, stats.Metrics)
	require.Equal(t, source.Counts{"active": 1}, stats.Active)
}

// A nonzero Origin marks a series as relabeled. Full memory keeps this one out of the head, so the resend is found in a
// block, and there is no series for which appendSample could record the origin.
func TestResentSampleOfEvictedRelabeledSeries(t *testing.T) {
	t.Parallel()
	ti := newWithStaleSeries(t, nil)
	ti.fillMemory()
	ti.runEviction(t.Context())
	resent := new(batch).floats(metric(staleName(1)), sampleAt(0, 1))
	resent.Entries[0].Origin = 5
	ti.append("a", resent)
	require.Equal(t, []string{"0:1", "1:stale"}, ti.readSeries("a", staleName(1)))
}

func staleName(i int) string { return fmt.Sprintf("series_%02d", i) }

func (ti *testIngester) headSeries() (n uint64) {
	ti.forEachOpen(func(h *tenantHead) { n += h.db.NumSeries() })
	return n
}

// When memory is full, stale series are evicted without losing samples.
func TestFullMemoryEvictsStaleSeries(t *testing.T) {
	t.Parallel()
	ti := newWithStaleSeries(t, nil)
	name := staleName
	ti.runEviction(t.Context())
	require.EqualValues(t, 21, ti.headSeries(), "memory is not full")

	ti.fillMemory()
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
	ti.fillMemory()
	ti.runEviction(t.Context())
	require.EqualValues(t, 1, ti.headSeries())
	require.Len(t, ti.exemplars(staleName(3)), 1)
	ti.setHeap(0, 0)
	res := ti.append("a", new(batch).floats(x, sampleAt(time.Second, 7), sampleAt(2*time.Second, 7)))
	require.Equal(t, map[series.Reason]int{series.ReasonConflict: 2}, countByReason(&res.Rejected))
	require.Equal(t, []string{"0:1", "1:stale", "2:1", "3:stale"}, ti.readSeries("a", staleName(3)))
}

// After an eviction, a lagging series that stayed in the head is still in order.
func TestEvictionDoesNotAffectActiveSeries(t *testing.T) {
	t.Parallel()
	ti := newWithStaleSeries(t, func(c *Config) { c.OutOfOrderTimeWindow = 5 * time.Second })
	lagging := new(batch).floats(metric("lags"), sampleAt(2*time.Second, 1))
	ti.append("a", lagging)
	ti.fillMemory()
	ti.runEviction(t.Context())
	ti.setHeap(0, 0)
	require.EqualValues(t, 2, ti.headSeries())
	lagging.Samples[0] = sampleAt(3*time.Second, 2)
	require.Equal(t, 1, ti.append("a", lagging).Samples, "16s behind the head, but in order")
	fresh := new(batch).floats(metric("fresh"), sampleAt(3*time.Second, 2))
	require.Equal(t, 1, ti.append("a", fresh).Samples)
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
	for i := range 20 {
		ti.append("a", new(batch).floats(metric(staleName(i)), sampleAt(-time.Minute, 1)))
	}
	x := metric("with_exemplar")
	b := new(batch).floats(x, sampleAt(2*time.Second, 1))
	b.exemplars(x, traceExemplar("1", 2*time.Second))
	ti.append("a", b)
	ti.append("a", new(batch).floats(x, sampleAt(3*time.Second, staleNaN)))
	ti.fillMemory()
	ti.runEviction(t.Context())
	require.EqualValues(t, 1, ti.headSeries())
	blocks := len(tenant.db.Blocks())
	ti.append("a", new(batch).floats(metric("active"), sampleAt(time.Minute, 1)))
	ti.runEviction(t.Context())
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
	ti.fillMemory()
	ti.runEviction(t.Context())
	ti.setHeap(0, 0)
	for range 2 { // The second time, the series exists under another ID.
		b := new(batch).
			floats(x, sampleAt(5*time.Second, 1)).
			floats(x, sampleAt(4*time.Second, 7), sampleAt(5*time.Second, 2))
		b.Entries[0].Ref = first.Entries[0].Ref
		b.Entries[1].Ref = first.Entries[0].Ref
		res := ti.append("a", b)
		// 5:1 and 4:7 are accepted, the second time as resends. 5:2 conflicts with the first entry.
		require.Equal(t, 2, res.Samples)
		require.Equal(t, map[series.Reason]int{series.ReasonConflict: 1}, countByReason(&res.Rejected))
		require.Equal(t, []string{"0:1", "1:stale", "2:1", "3:stale", "4:7", "5:1"}, ti.readSeries("a", staleName(3)))
	}
}

// An eviction holds up no write, and loses none: late samples, new series, and series that it is about to remove.
func TestAppendDuringEviction(t *testing.T) {
	t.Parallel()
	ti := newWithStaleSeries(t, nil)
	cut := ti.stallCut()
	ti.fillMemory()
	// fillMemory has started an eviction in the background. It stalls just before it writes a block.
	<-cut.reached
	ti.setHeap(0, 0)
	res := ti.append("a", new(batch).
		floats(metric("active"), sampleAt(500*time.Millisecond, 1)).
		floats(metric("new"), sampleAt(0, 2)).
		floats(metric(staleName(0)), sampleAt(-time.Second, 3)).
		floats(metric(staleName(1)), sampleAt(time.Minute, 4)))
	require.Equal(t, 4, res.Samples)
	want := ti.read("a")
	cut.resume()
	ti.runEviction(t.Context()) // Waits for the one in the background.
	require.EqualValues(t, 4, ti.headSeries())
	require.Equal(t, want, ti.read("a"))
	ti.killAndCompare()
}

// An open query holds up nothing, and still reads what was in a block, a chunk file and memory when it began.
func TestQueryOutlivesItsData(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, func(c *Config) { c.LocalRetention = 0 })
	ti.writeEveryKind(0)
	ti.emptyHead()
	ti.writeEveryKind(10 * time.Minute)
	ti.checkpoint()
	ti.writeEveryKind(20 * time.Minute)
	want := ti.read("a")
	held, err := ti.Scan(t.Context(), scantest.Request("a", math.MinInt64, math.MaxInt64))
	require.NoError(t, err)
	defer held.Close()

	// Take the data away from under the query: evict it, upload the blocks, and delete them once they are visible.
	require.NoError(t, ti.head("a").scheduler.evictInactive(t.Context()))
	// Of the five series of writeEveryKind, "stale" and "only_late" have been idle for over seriesIdleTimeout (5m).
	require.EqualValues(t, 3, ti.headSeries())
	ti.runMaintenance(t.Context())
	ti.clock.advance(ti.cfg.VisibleAfter)
	ti.runMaintenance(t.Context())
	require.Empty(t, ti.read("a"))
	require.Empty(t, ti.localBlocks())
	ti.restart()
	require.Equal(t, want, ti.selectAll(heldSource{selection: held}, "a"))
}

// heldSource answers a scan with a selection that is already open.
type heldSource struct {
	source.Source
	selection source.Selection
}

func (s heldSource) Scan(context.Context, source.Request) (source.Selection, error) {
	return s.selection, nil
}

// A stuck cut blocks only its own tenant's eviction.
func TestEvictionIsIndependentPerTenant(t *testing.T) {
	t.Parallel()
	ti := newWithStaleSeries(t, nil)
	ti.appendStaleSeries("b")
	cut := ti.stallCut()
	ti.fillMemory()
	done := make(chan struct{})
	go func() {
		defer close(done)
		ti.runEviction(t.Context())
	}()
	// Tenant a still has all 21 series, and tenant b only its active one.
	require.Eventually(t, func() bool { return ti.headSeries() == 21+1 }, time.Minute, 10*time.Millisecond)
	cut.resume()
	<-done
	require.EqualValues(t, 2, ti.headSeries())
}

// holdOpen starts a query of tenant a. It selects nothing, so that it takes none of the tests' little memory.
func (ti *testIngester) holdOpen(ctx context.Context, mint, maxt int64) (source.Selection, error) {
	return ti.Scan(ctx, scantest.Request("a", mint, maxt, byName("absent")))
}
