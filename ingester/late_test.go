package ingester

import (
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/retention"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

const (
	day = 24 * time.Hour
	// present is the initial time of the fake clock.
	present = 3 * time.Hour
	// lateSampleBytes is what a late float sample takes of Config.minBufferSize.
	lateSampleBytes = 40
)

func twoHourWindow(c *Config) { c.OutOfOrderTimeWindow = 2 * time.Hour }

// samplesFrom returns n samples at intervals of step.
func samplesFrom(from, step time.Duration, n int) (samples []series.Sample) {
	for i := range n {
		samples = append(samples, sampleAt(from+time.Duration(i)*step, float64(i)))
	}
	return samples
}

// Series that are created with late samples during a cut keep them.
// A cut moves samples from the head to blocks. As in Prometheus, the first two hours are due at hour 3.
func TestLateSeriesDuringBlockCut(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	ti.append("a", new(batch).floats(metric("live"), sampleAt(0, 1), sampleAt(present-time.Minute, 1)))
	old := new(batch)
	for i := range 10_000 {
		old.floats(metric("old", "i", fmt.Sprint(i)), sampleAt(present-80*time.Minute, 1))
	}
	ti.append("a", old)
	ti.append("a", new(batch).floats(metric("live"), sampleAt(present+time.Minute, 1))) // Makes a block due.
	sent := 0
	for ; sent == 0 || ti.head("a").scheduler.cutting.Load(); sent++ {
		// Every other series is also outside the time range that the cut has seen.
		from := present - 80*time.Minute - time.Duration(sent%2)*day
		samples := samplesFrom(from, time.Second, 40)
		ti.appendWithRetry("a", new(batch).floats(metric("new", "i", fmt.Sprint(sent)), samples...))
	}
	got := ti.read("a", byName("new"))
	require.Len(t, got, sent)
	for name, samples := range got {
		require.Len(t, samples, 40, name)
	}
}

// A crash during a cut loses neither the late samples that it is moving, nor those that have arrived since.
func TestCrashDuringCut(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	x := metric("x")
	ti.append("a", new(batch).floats(x, sampleAt(present, 1)))
	ti.append("a", new(batch).floats(x, samplesFrom(0, time.Second, 5)...))
	cut := ti.stallCut()
	ti.clock.advance(ti.cfg.BlockDuration)
	ti.head("a").scheduler.checkpointing.Store(true) // The directory must not change while it is copied.
	ti.runMaintenance(t.Context())
	<-cut.reached
	ti.append("a", new(batch).floats(x, sampleAt(time.Minute, 1)))
	want := ti.readSeries("a", "x")

	image := ti.copyDir()
	cut.resume()
	require.NoError(t, ti.Close())
	ti.restoreDir(image)
	ti.start()
	require.Equal(t, want, ti.readSeries("a", "x"))
	require.Zero(t, ti.lossReports.Load())
}

// An append that is in flight when a block becomes due may be older than anything in the head.
func TestInFlightAppendBeforeStartOfHead(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	first := new(batch).floats(metric("live"), sampleAt(30*time.Minute, 1))
	ti.append("a", first)
	slow := new(batch).floats(metric("slow"), sampleAt(0, 1))
	stalled := slow.stall(t)
	var requests sync.WaitGroup
	requests.Go(func() { ti.append("a", slow) })
	<-stalled.reached
	first.Samples[0].T = at(present + time.Minute)
	ti.append("a", first)
	time.Sleep(50 * time.Millisecond) // Lets the compaction start.
	stalled.resume()
	requests.Wait()
	ti.waitForWork("a")
	require.Equal(t, []string{"0:1"}, ti.readSeries("a", "slow"))
}

// A backlog of a week is stored, however far other senders have advanced, and does not pile up in the head.
func TestBacklogOfSevenDays(t *testing.T) {
	t.Parallel()
	const bufferSize = 1000 * lateSampleBytes
	ti := newTestIngester(t, func(c *Config) { c.minBufferSize = bufferSize })
	ti.append("a", new(batch).floats(metric("live"), sampleAt(0, 1), sampleAt(present+time.Minute, 1)))
	ti.waitForWork("a")
	x := metric("x")
	tenant := ti.head("a")
	for from := present - 7*day; from < present; from += time.Hour {
		ti.appendWithRetry("a", new(batch).floats(x, samplesFrom(from, time.Minute, 60)...))
		// backlogFull holds from twice the buffer size, and is checked once per request of 60 samples.
		require.LessOrEqual(t, tenant.db.Stats().BufferedBytes, int64(2*bufferSize+60*lateSampleBytes))
	}
	want := ti.readSeries("a", "x")
	require.Len(t, want, 7*24*60)
	require.LessOrEqual(t, ti.NextWatermark(), at(present-7*day))
	require.Error(t, ti.checkGoneBefore("a", at(-6*day)))

	// Resends are recognized, wherever the original is by now.
	for _, from := range []time.Duration{present - 7*day, present - 3*day, 0, present - time.Hour} {
		// Each hour starts with the values 0 and 1, so the first sample is a resend, and 99 is a conflict.
		res := ti.append("a", new(batch).floats(x, sampleAt(from, 0), sampleAt(from+time.Minute, 99)))
		require.Equal(t, 1, res.Samples)
		require.Equal(t, map[series.Reason]int{series.ReasonConflict: 1}, countByReason(&res.Rejected))
	}

	// The rest is uploaded without further writes. Then the backlog leaves the disk, and a restart does not revive it.
	for range 2 {
		ti.waitForWork("a")
		ti.clock.advance(ti.cfg.BlockDuration / 2)
		ti.runMaintenance(t.Context())
	}
	ti.waitForWork("a")
	ti.runMaintenance(t.Context())
	require.Equal(t, want[:len(want)-60], ti.readBucket()[`{__name__="x"}`], "all but the current block range")
	ti.clock.advance(ti.cfg.VisibleAfter)
	ti.restart()
	ti.runMaintenance(t.Context())
	require.NoError(t, ti.Flush(t.Context()))
	require.NoError(t, ti.checkGoneBefore("a", at(-2*day)))
	require.Greater(t, ti.NextWatermark(), at(-day))
}

// While the buffer is full, late samples must be retried, and current ones are unaffected.
func TestBacklogBackpressure(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, func(c *Config) { c.minBufferSize = 500 * lateSampleBytes })
	x := metric("x")
	ti.append("a", new(batch).floats(x, sampleAt(present, 1)))
	resume := ti.pauseWork("a")
	// The buffer counts as full at twice its size; see backlogFull.
	ti.append("a", new(batch).floats(x, samplesFrom(-2*day, time.Second, 1000)...))

	mixed := new(batch).floats(x, sampleAt(-2*day, 0), sampleAt(-day, 1), sampleAt(present+time.Second, 1))
	res := ti.append("a", mixed)
	require.Equal(t, 1, res.Samples, "the current sample")
	require.Equal(t, 2, res.Shed, "including the resend")
	require.Equal(t, series.Unavailable, series.KindOf(res.ShedErr))
	require.ErrorContains(t, res.ShedErr, "backlog is outpacing compaction")

	resume()
	ti.appendWithRetry("a", mixed)
	// The first sample, the backlog of 1000, and the two samples of mixed that are not resends.
	require.Len(t, ti.readSeries("a", "x"), 1003)
}

// Series of a backlog that have ended do not count as active, however fast the backlog arrives.
func TestBacklogChurnFitsSeriesLimit(t *testing.T) {
	t.Parallel()
	for name, live := range map[string]bool{"in order": false, "behind live samples": true} {
		t.Run(name, func(t *testing.T) {
			ti := newTestIngester(t, func(c *Config) {
				c.Limits = func(string) *tenant.Limits { return &tenant.Limits{MaxSeries: 10} }
			})
			if live {
				ti.append("a", new(batch).floats(metric("live"), sampleAt(present, 1)))
			}
			const generations = 12
			for g := range generations {
				b := new(batch)
				age := time.Duration(generations-g) * 8 * time.Minute // Each step exceeds seriesIdleTimeout.
				for i := range 4 {
					b.floats(metric("x", "pod", fmt.Sprint(g, i)), sampleAt(present-age, 1))
				}
				ti.appendWithRetry("a", b)
			}
			require.Len(t, ti.read("a", byName("x")), 4*generations)
		})
	}
}

// A compaction may discard the count of idle series between a request's scan and its check of the limit.
func TestBacklogIsRetriedWithoutIdleCount(t *testing.T) {
	t.Parallel()
	var discard atomic.Pointer[idleCountCache]
	ti := newTestIngester(t, func(c *Config) {
		// Limits serves as a hook: the limiter calls it before each decision.
		c.Limits = func(string) *tenant.Limits {
			if cache := discard.Load(); cache != nil {
				cache.count.Store(nil)
			}
			return &tenant.Limits{MaxSeries: 2}
		}
	})
	ti.append("a", new(batch).floats(metric("live"), sampleAt(present, 1)))
	ti.pauseWork("a")
	ti.append("a", new(batch).floats(metric("x", "pod", "1"), sampleAt(present, 1)))

	discard.Store(&ti.head("a").limiter.idle)
	next := new(batch).floats(metric("x", "pod", "2"), sampleAt(present-time.Hour, 1))
	require.Equal(t, series.Unavailable, series.KindOf(ti.append("a", next).ShedErr))
	discard.Store(nil)
	require.Equal(t, 1, countByReason(new(ti.append("a", next).Rejected))[series.ReasonSeriesLimit])
}

// A restart does not load the part of a backlog that is already in blocks.
func TestRestartAfterBacklog(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	ti.append("a", new(batch).floats(metric("live"), sampleAt(present, 1)))
	for pod := range 100 {
		ti.append("a", new(batch).floats(metric("x", "pod", fmt.Sprint(pod)), samplesFrom(-3*day, time.Second, 40)...))
	}
	require.NoError(t, ti.head("a").scheduler.cut(t.Context(), at(0), at(0)))
	ti.append("a", new(batch).floats(metric("late"), sampleAt(-day, 1)))
	ti.append("a", new(batch).floats(metric("lagging"), sampleAt(present-time.Hour, 1)))
	all := labels.MustNewMatcher(labels.MatchRegexp, "__name__", ".+")
	want := ti.read("a", all)
	for range 2 {
		ti.kill()
		ti.start()
		require.Equal(t, want, ti.read("a", all))
		// Only live, late and lagging.
		require.EqualValues(t, 3, ti.head("a").db.NumSeries())
		require.Equal(t, at(-day), ti.head("a").db.Stats().Times.Min)
	}
	require.Zero(t, ti.lossReports.Load())
}

func TestTooOldSamplesAreReported(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	rules, err := retention.Parse([]string{`kept raw 30d`, `{job="brief"} raw 2d, downsampled 1y`})
	require.NoError(t, err)
	ti.retention = retention.Fixed(rules)
	ti.append("a", new(batch).floats(metric("live"), sampleAt(present, 1)))
	require.Zero(t, ti.TooOld("a"))

	// The older sample of each series is rejected: that of x by retention, and that of kept, to which the first rule
	// applies, by the out-of-order window of 7 days. Retention counts from the end of a sample's day (see expiredBy),
	// so "raw 2d" still admits the sample of x that is two days old.
	res := ti.append("a", new(batch).
		floats(metric("x", "job", "brief"), sampleAt(present-4*day, 1), sampleAt(present-2*day, 1)).
		floats(metric("kept", "job", "brief"), sampleAt(present-8*day, 1), sampleAt(present-4*day, 1)))
	require.Equal(t, 2, res.Samples)
	require.Equal(t, map[series.Reason]int{series.ReasonTooOld: 2}, countByReason(&res.Rejected))
	require.Contains(t, res.Rejected.First, `past the raw retention of rule {job="brief"} raw 2d`)

	want := TooOld{
		Tally:        Tally{Samples: 2, MinTime: at(present - 8*day), MaxTime: at(present - 4*day)},
		LastRejected: at(present),
	}
	require.Equal(t, want, ti.TooOld("a"))
	ti.restart()
	require.Equal(t, want, ti.TooOld("a"))
	require.Zero(t, ti.TooOld("other"))
	ti.clock.advance(8 * day) // Past tooOldExpiry, a week.
	require.Zero(t, ti.TooOld("a"))
}

// After an outage, a lagging sender can add a sample ahead of the oldest one that a running cut leaves in the head.
func TestLaggingSenderDuringCut(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	ti.clock.advance(day)
	cut := ti.stallCut()
	ti.append("a", new(batch).floats(metric("live"), sampleAt(0, 1), sampleAt(10*time.Hour, 1)))
	<-cut.reached
	ti.append("a", new(batch).floats(metric("lagging"), sampleAt(9*time.Hour+30*time.Minute, 1)))
	ti.append("a", new(batch).floats(metric("live"), sampleAt(10*time.Hour+50*time.Minute, 1)))
	cut.resume()
	ti.waitForWork("a")
	require.NoError(t, ti.Flush(t.Context()))
	require.Len(t, ti.readSeries("a", "lagging"), 1)
}
