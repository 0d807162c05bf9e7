package ingester

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/series"
)

func TestBlockWidth(t *testing.T) {
	t.Parallel()
	hour := time.Hour.Milliseconds()
	now := 100*dayMillis + 5*hour
	for _, c := range []struct {
		name   string
		from   int64
		inHead uint64
		want   int64
	}{
		{name: "historical", from: 10 * dayMillis, inHead: 100, want: dayMillis},
		{name: "historical, middle of a day", from: 10*dayMillis + 13*hour, inHead: 100, want: dayMillis},
		// A day is historical once it has been over for more than 24h. Day 98 ended 29h ago, and day 99 only 5h ago.
		{name: "newest historical day", from: 98*dayMillis + 23*hour, inHead: 100, want: dayMillis},
		{name: "yesterday", from: 99 * dayMillis, inHead: 100, want: 2 * hour},
		{name: "today", from: 100 * dayMillis, inHead: 100, want: 2 * hour},
		{name: "historical, many series", from: 10 * dayMillis, inHead: maxDailyBlockSeries, want: 2 * hour},
	} {
		t.Run(c.name, func(t *testing.T) {
			require.Equal(t, c.want, blockWidth(c.from, now, 2*hour, c.inHead))
		})
	}
}

// During a long backfill, the head and the number of local blocks stay bounded, and queries see every sample.
func TestCompactionKeepsUpWithBackfill(t *testing.T) {
	t.Parallel()
	days := int64(scale(8, 60))
	ti := newTestIngester(t, nil)
	x := metric("x")
	begin := ti.clock.now().UnixMilli()/dayMillis*dayMillis - (days+3)*dayMillis
	headWidth := func() int64 {
		times := ti.head("a").db.Stats().Times
		return times.Max - times.Min
	}
	sent := 0
	for h := range days * 24 {
		b := new(batch)
		var samples []series.Sample
		for m := range int64(60) {
			samples = append(samples, series.Sample{T: begin + (h*60+m)*60_000, V: float64(m)})
		}
		b.floats(x, samples...)
		ti.appendWithRetry("a", b)
		sent += len(samples)
		// Throttling begins only once the head is too wide, so the head can exceed the limit by one request of an hour.
		require.LessOrEqual(t, headWidth(), maxHeadBlockRanges*dayMillis+time.Hour.Milliseconds(), "hour %d", h)
		if h%200 == 0 {
			require.Len(t, ti.readSeries("a", "x"), sent, "hour %d", h)
		}
	}
	require.LessOrEqual(t, len(ti.head("a").db.Blocks()), int(days))

	// Current samples are accepted regardless of pending compactions.
	ti.append("a", new(batch).floats(x, series.Sample{T: ti.clock.now().UnixMilli()}))
	require.Len(t, ti.readSeries("a", "x"), sent+1)

	require.NoError(t, ti.Flush(t.Context()))
	require.Len(t, ti.readSeries("a", "x"), sent+1)
	written := ti.manifests()
	require.Len(t, written, int(days)+1, "one block per day, plus the current one")
	for _, m := range written[:days] {
		require.Equal(t, dayMillis, m.To-m.From)
		require.Zero(t, m.From%dayMillis)
	}
}

// While compaction is stalled, historical samples are throttled and current ones are not.
func TestOnlyBackfillIsThrottled(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	x := metric("x")
	now := ti.clock.now().UnixMilli()
	begin := now/dayMillis*dayMillis - 10*dayMillis
	ti.append("a", new(batch).floats(x, series.Sample{T: begin}))
	resume := ti.pauseWork("a")
	// Historical blocks are a day wide. This sample makes the head too wide, so the next one is throttled.
	ti.append("a", new(batch).floats(x, series.Sample{T: begin + maxHeadBlockRanges*dayMillis + 1}))

	next := new(batch).floats(x, series.Sample{T: begin + maxHeadBlockRanges*dayMillis + 2})
	err := ti.Append(t.Context(), "a", &next.Batch, new(series.AppendResult))
	require.Equal(t, series.Unavailable, series.KindOf(err), "%v", err)
	require.ErrorContains(t, err, "backfill is outpacing compaction")

	resume()
	ti.appendWithRetry("a", next)
	resume = ti.pauseWork("a")
	ti.append("a", new(batch).floats(x, series.Sample{T: now}))
	ti.append("a", new(batch).floats(x, series.Sample{T: now + 1}))
	res := ti.append("a", new(batch).floats(x, series.Sample{T: begin + 1}))
	require.Positive(t, res.Rejected.Count(series.ReasonTooOld), "a sample that is too old is rejected, not throttled")
	resume()
	require.Len(t, ti.readSeries("a", "x"), 5)
}

// appendWithRetry appends b, retrying on retryable errors.
func (ti *testIngester) appendWithRetry(tenant string, b *batch) {
	ti.t.Helper()
	for {
		var res series.AppendResult
		err := ti.Append(context.Background(), tenant, &b.Batch, &res)
		switch {
		case err != nil:
			require.Equal(ti.t, series.Unavailable, series.KindOf(err))
		case res.ShedErr != nil:
			require.Equal(ti.t, series.Unavailable, series.KindOf(res.ShedErr))
		default:
			require.Equal(ti.t, len(b.Samples), res.Samples, res.Rejected.First)
			return
		}
		time.Sleep(time.Millisecond)
	}
}

// An append that started while a block range was writable may still add samples to it, so compaction must wait.
func TestCompactionWaitsForInFlightAppends(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, func(c *Config) { c.BlockDuration = time.Minute })
	known, other := metric("known"), metric("other")
	first := new(batch).floats(known, sampleAt(0, 1))
	ti.append("a", first)
	ti.append("a", new(batch).floats(other, sampleAt(10*time.Second, 1)))
	tenant := ti.head("a")

	slow := new(batch).floats(known, sampleAt(5*time.Second, 2))
	slow.Entries[0].Ref = first.Entries[0].Ref
	stalled := slow.stall(t)
	var requests sync.WaitGroup
	requests.Go(func() { ti.append("a", slow) })
	<-stalled.reached
	ti.append("a", new(batch).floats(other, sampleAt(95*time.Second, 1))) // Makes the first minute due.

	time.Sleep(100 * time.Millisecond) // Long enough to write the block, if it were not blocked.
	blocks := len(tenant.db.Blocks())
	stalled.resume()
	requests.Wait()
	require.Zero(t, blocks, "block written before the append finished")
	ti.waitForWork("a")
	require.NotEmpty(t, tenant.db.Blocks())
	require.Equal(t, []string{"0:1", "5:2"}, ti.readSeries("a", "known"))
}

// A cut must not touch the exemplars that queries are reading, which -race verifies.
func TestExemplarsAreReadableDuringCut(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	x := metric("x")
	for i := range 100 {
		b := new(batch).floats(x, sampleAt(time.Duration(i)*time.Second, 1))
		b.exemplars(x, traceExemplar(fmt.Sprint(i), time.Duration(i)*time.Second))
		ti.append("a", b)
	}
	tenant := ti.head("a")
	var stop atomic.Bool
	var readers sync.WaitGroup
	readers.Go(func() {
		for !stop.Load() {
			got, err := ti.Exemplars(t.Context(), "a", at(0), at(time.Hour), []*labels.Matcher{byName("x")})
			if err != nil {
				t.Error(err)
				return
			}
			if len(got) != 1 || len(got[0].Exemplars) != 100 {
				t.Errorf("got exemplars %v, want one series with 100", got)
			}
		}
	})
	ti.append("a", new(batch).floats(x, sampleAt(2*time.Hour, 1)))
	require.NoError(t, tenant.scheduler.cutAll(t.Context()))
	stop.Store(true)
	readers.Wait()
}

func TestCutDelay(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, func(c *Config) {
		c.BlockDuration = time.Minute
		c.CutDelay = 10 * time.Second
	})
	blocksAfter := func(newest time.Duration) int {
		ti.append("a", new(batch).floats(metric("x"), sampleAt(newest, 1)))
		require.NoError(t, ti.head("a").scheduler.cutDueBlocks(t.Context()))
		return len(ti.head("a").db.Blocks())
	}
	require.Zero(t, blocksAfter(0))
	// The first minute is due at 100s: half a block range after its end, plus the delay.
	require.Zero(t, blocksAfter(95*time.Second))
	require.Equal(t, 1, blocksAfter(101*time.Second))

	a := StaggeredCutDelay("ingester-1", 2*time.Hour)
	b := StaggeredCutDelay("ingester-2", 2*time.Hour)
	require.NotEqual(t, a, b)
	// The delay is less than a sixth of the block duration.
	require.Less(t, max(a, b), 20*time.Minute)
}

func TestWhenCheckpointsAreDue(t *testing.T) {
	t.Parallel()
	const bufferSize = 100 * lateSampleBytes
	// A chunk range is 15 minutes, and counts as ended an eighth of that later, at 16m52.5s; see closedBefore. dense
	// returns enough samples to be worth a chunk file (bufferSize/32 bytes; see checkpointDue), followed by one at
	// last.
	dense := func(last time.Duration) []series.Sample {
		return append(samplesFrom(time.Second, time.Second, 200), sampleAt(last, 1))
	}
	for _, c := range []struct {
		name    string
		samples []series.Sample
		wait    time.Duration
		want    bool
	}{
		{name: "nothing has changed", wait: time.Hour},
		{name: "recent change", samples: samplesFrom(time.Second, 0, 1), wait: 29 * time.Minute},
		{name: "change two chunk ranges ago", samples: samplesFrom(time.Second, 0, 1), wait: 30 * time.Minute, want: true},
		{name: "chunk range has only just ended", samples: dense(16 * time.Minute)},
		{name: "chunk range has ended", samples: dense(17 * time.Minute), want: true},
		{name: "chunk range is nearly empty", samples: samplesFrom(17*time.Minute, 0, 1)},
		// These samples precede the one at 0, so they go to the buffer of late samples, which holds 100.
		{name: "buffer has room", samples: samplesFrom(-time.Hour, time.Second, 90)},
		{name: "buffer is full", samples: samplesFrom(-time.Hour, time.Second, 110), want: true},
	} {
		t.Run(c.name, func(t *testing.T) {
			ti := newTestIngester(t, func(c *Config) { c.minBufferSize = bufferSize })
			// The sample of y ends the chunk range before 0, so that this checkpoint takes care of it.
			ti.append("a", new(batch).floats(metric("x"), sampleAt(0, 1)).floats(metric("y"), sampleAt(5*time.Minute, 1)))
			ti.checkpoint()
			before := ti.headFiles("*.checkpoint")
			if c.samples != nil {
				ti.append("a", new(batch).floats(metric("x"), c.samples...))
			}
			ti.clock.advance(c.wait)
			ti.runMaintenance(t.Context())
			ti.waitForWork("a")
			require.Equal(t, c.want, !slices.Equal(before, ti.headFiles("*.checkpoint")))
		})
	}
}

func TestWhenCutsAreDue(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	blocksAfter := func(offset time.Duration) int {
		ti.append("a", new(batch).floats(metric("x"), sampleAt(offset, 1)))
		ti.waitForWork("a")
		return len(ti.head("a").db.Blocks())
	}
	require.Zero(t, blocksAfter(0))
	require.Zero(t, blocksAfter(3*time.Hour-time.Millisecond))
	require.Equal(t, 1, blocksAfter(3*time.Hour), "half a range after the end of the first")

	require.Equal(t, 1, blocksAfter(time.Second), "late samples are collected")
	ti.clock.advance(ti.cfg.BlockDuration - time.Millisecond)
	require.Equal(t, 1, blocksAfter(2*time.Second))
	ti.clock.advance(time.Millisecond)
	require.Equal(t, 2, blocksAfter(3*time.Second), "but only for one range by the clock")

	for file := range time.Duration(lateFilesPerCut) {
		require.Equal(t, 2, blocksAfter(time.Minute+file*time.Second))
		ti.checkpoint()
	}
	require.Equal(t, 3, blocksAfter(time.Hour), "or until they take many files")
}

// Work that counts as finished must not keep its tenant open. waitForWork relies on this.
func TestWorkRunsUntilItHasReleasedTenant(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	ti.append("a", new(batch).floats(metric("x"), sampleAt(0, 1)))
	ti.waitForWork("a")
	h := ti.head("a")
	stalled := newBreakpoint(t)
	h.scheduler.startWork("cut", &h.scheduler.cutting, func(context.Context) error {
		stalled.reach()
		return nil
	})
	<-stalled.reached

	ti.tenants["a"].mu.Lock() // Blocks the release.
	defer ti.tenants["a"].mu.Unlock()
	stalled.resume()
	require.Never(t, func() bool { return !h.scheduler.cutting.Load() }, 50*time.Millisecond, time.Millisecond)
}
