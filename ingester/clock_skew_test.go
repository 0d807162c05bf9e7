package ingester

import (
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/retention"
	"github.com/varvedb/varve/pkg/series"
)

// A sample from a clock that was ahead must not cause current samples to be rejected.
func TestAppendAfterFutureSample(t *testing.T) {
	t.Parallel()
	for name, interrupt := range map[string]func(ti *testIngester){
		"immediately":     func(*testIngester) {},
		"after a restart": func(ti *testIngester) { ti.restart() },
		"after a flush":   func(ti *testIngester) { require.NoError(ti.t, ti.Flush(t.Context())) },
		"after both": func(ti *testIngester) {
			require.NoError(ti.t, ti.Flush(t.Context()))
			ti.restart()
		},
	} {
		t.Run(name, func(t *testing.T) {
			ti := newTestIngester(t, func(c *Config) {
				twoHourWindow(c)
				c.LocalRetention = 1000 * time.Hour // Keep all blocks on disk.
			})
			x, y := metric("x"), metric("y")
			// The clock starts at base+3h. Set it 26 hours ahead for one sample, and then correct it.
			ti.clock.advance(26 * time.Hour)
			ti.append("a", new(batch).floats(x, sampleAt(29*time.Hour, 1)))
			ti.clock.advance(-26 * time.Hour)
			want := 1
			for i := range 3 {
				interrupt(ti)
				now := 3*time.Hour + time.Duration(i)*time.Minute
				res := ti.append("a", new(batch).floats(x, sampleAt(now, 2)).floats(y, sampleAt(now, 2)))
				require.Equal(t, 2, res.Samples, res.Rejected.First)
				want++
				require.Len(t, ti.readSeries("a", "x"), want)
				require.Len(t, ti.readSeries("a", "y"), want-1)
			}
			// windowFor caps the newest timestamp at the clock, so the window starts at 1h now, and at 28h below.
			res := ti.append("a", new(batch).floats(x, sampleAt(-2*time.Hour, 2)))
			if name == "immediately" || name == "after a restart" {
				require.Equal(t, map[series.Reason]int{series.ReasonTooOld: 1}, countByReason(&res.Rejected))
			}
			ti.clock.advance(27 * time.Hour)
			require.Equal(t, 1, ti.append("a", new(batch).floats(x, sampleAt(30*time.Hour, 3))).Samples)
			res = ti.append("a", new(batch).floats(x, sampleAt(4*time.Hour, 3)))
			require.Equal(t, map[series.Reason]int{series.ReasonTooOld: 1}, countByReason(&res.Rejected), "clock caught up")
			ti.restart()
			require.Len(t, ti.readSeries("a", "y"), 3)
		})
	}
}

// A future timestamp from one client must not shorten the out-of-order window of the others.
func TestFutureSampleDoesNotShortenOOOWindow(t *testing.T) {
	t.Parallel()
	const window = 2 * time.Hour
	for name, newest := range map[string]time.Duration{ // Relative to now.
		"within the grace period": 590 * time.Second,
		"end of the grace period": 10 * time.Minute,
		"far in the future":       50 * time.Hour,
		"now":                     0,
		"in the past":             -30 * time.Minute,
	} {
		t.Run(name, func(t *testing.T) {
			ti := newTestIngester(t, twoHourWindow)
			now := 3 * time.Hour // The fake clock's time.
			ti.append("a", new(batch).floats(metric("a"), sampleAt(now-window/2, 1)))
			ti.append("a", new(batch).floats(metric("b"), sampleAt(now+newest, 1)))
			oldest := now + min(newest, 0) - window
			check := func(label string) {
				appendAt := func(name string, at time.Duration) series.AppendResult {
					return ti.append("a", new(batch).floats(metric(name, "l", label), sampleAt(at, 1)))
				}
				// The first timestamp, 1h55m ago, would be too old if the window were measured from a future sample.
				for _, at := range []time.Duration{now - 115*time.Minute, oldest + time.Millisecond, oldest} {
					res := appendAt(fmt.Sprint("c", at), at)
					require.Equal(t, 1, res.Samples, "%s: %s", at, res.Rejected.First)
				}
				res := appendAt("d", oldest-time.Millisecond)
				require.Equal(t, map[series.Reason]int{series.ReasonTooOld: 1}, countByReason(&res.Rejected))
				from := "the current time"
				if newest < 0 {
					from = "the tenant's newest sample"
				}
				want := "is 2h1ms behind " + from + ", outside the out-of-order time window of 2h"
				require.Contains(t, res.Rejected.First, want)
			}
			check("immediately")
			ti.restart()
			check("after a restart")
		})
	}
}

// Samples that follow a future sample are uploaded on schedule, without waiting for the clock to catch up.
func TestCompactionAfterFutureSample(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	ti.append("a", new(batch).floats(metric("x"), sampleAt(100*time.Hour, 1)))
	for minute := range 180 {
		now := 3*time.Hour + time.Duration(minute)*time.Minute
		ti.append("a", new(batch).floats(metric("y"), sampleAt(now, 1)))
		ti.clock.advance(time.Minute)
		ti.runMaintenance(t.Context())
		ti.waitForWork("a")
	}
	// After 2h, hasStrandedSamples has the head cut. The last 60 samples are not due yet.
	require.EqualValues(t, 120+1, ti.samplesInBucket(), "the first two hours, and the future sample")
}

// A clock that jumps ahead, and a sample that follows it, do not make the samples of other senders too old.
func TestClockJumpRejectsNoCurrentSample(t *testing.T) {
	t.Parallel()
	for _, jump := range []time.Duration{3 * time.Hour, 730 * day} {
		ti := newTestIngester(t, twoHourWindow)
		rules, err := retention.Parse([]string{"{} raw 30d"})
		require.NoError(t, err)
		var uptime atomic.Int64
		restart := func() {
			require.NoError(t, ti.Close())
			opts := ti.opts
			opts.Registerer = prometheus.NewRegistry()
			opts.Retention = retention.Fixed(rules)
			opts.Uptime = func() time.Duration { return time.Duration(uptime.Load()) }
			ti.startWith(opts)
		}
		restart()
		ti.clock.advance(time.Hour) // An earlier jump must not shorten the clockProbation of the next one.
		restart()
		ti.clock.advance(6 * day)
		uptime.Add(int64(6 * day))
		// A jump is a move of the clock without as much uptime. With the earlier hour, the clock is now ahead by jump.
		ti.clock.advance(jump - time.Hour)
		restart()
		accepts := func(ahead time.Duration) bool {
			defer func() { require.NoError(t, ti.head("a").scheduler.cutDueBlocks(t.Context())) }() // Or writes are throttled.
			at := 3*time.Hour + time.Duration(uptime.Load()) + ahead
			return ti.append("a", new(batch).floats(metric("x"), sampleAt(at, 1))).Samples == 1
		}
		// After clockProbation, seven days, the jump is believed, and samples at the true time are too old.
		for days := range 8 {
			require.True(t, accepts(jump))
			require.Equal(t, days < 7, accepts(0), "day %d", days)
			require.False(t, accepts(-3*time.Hour), "the window still applies")
			ti.clock.advance(day)
			uptime.Add(int64(day))
			if days%3 == 0 {
				restart()
			}
		}
	}
}

func TestFlushSkipsYearsBeforeFutureSample(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	ti.append("a", new(batch).floats(metric("x"), sampleAt(0, 1)))
	ti.pauseWork("a") // Keep everything in the head.
	for _, name := range []string{"x", "y"} {
		ti.append("a", new(batch).floats(metric(name), sampleAt(100*day, 1), sampleAt(730*day, 1)))
	}
	ti.append("a", new(batch).floats(metric("z"), sampleAt(3*time.Hour, 1)))
	require.NoError(t, ti.Flush(t.Context()))
	// Only the block ranges with samples get a block: those of 0, 3h, 100 days and 730 days.
	require.Len(t, ti.manifests(), 4)
	require.EqualValues(t, 6, ti.samplesInBucket())
}

// After the correction of a running process' clock, all samples are uploaded and leave the disk as usual.
func TestCorrectedClockPostponesNoUpload(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, func(c *Config) { c.IdleTimeout = 0 })
	ti.clock.advance(730 * day)
	ti.append("a", new(batch).floats(metric("future"), sampleAt(730*day, 1)))
	ti.clock.advance(-730 * day)
	for hour := range time.Duration(24) {
		res := ti.append("a", new(batch).floats(metric("x"), sampleAt((3+hour)*time.Hour, 1)))
		require.Equal(t, 1, res.Samples, res.Rejected.First)
		ti.runMaintenance(t.Context())
		ti.waitForWork("a")
		ti.clock.advance(time.Hour)
	}
	require.NoError(t, ti.Flush(t.Context()))
	require.EqualValues(t, 25, ti.samplesInBucket())
	for range 2 {
		require.Empty(t, ti.readSeries("a", "future"))
		require.NoError(t, ti.checkGoneBefore("a", at(12*time.Hour)))
		ti.restart() // The WAL must not bring back what an erasure may have removed from the bucket.
	}
}

// Samples that keep arriving from two days ahead must not be cut as stranded; see hasStrandedSamples. 150 minutes
// exceed the 2h that it waits, but are less than the 3h after which a regular cut is due.
func TestClockBehindCutsNoBlocksEarly(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	for minute := range time.Duration(150) {
		ti.append("a", new(batch).floats(metric("x"), sampleAt(2*day+minute*time.Minute, 1)))
		ti.clock.advance(time.Minute)
		ti.runMaintenance(t.Context())
	}
	require.Zero(t, ti.samplesInBucket())
}

func TestSeriesIsInOrderAfterFutureSampleIsCut(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		name  string
		flush bool
	}{
		{name: "cut by maintenance"},
		{name: "cut by a flush, which keeps the series", flush: true},
	} {
		t.Run(c.name, func(t *testing.T) {
			ti := newTestIngester(t, nil)
			ti.append("a", new(batch).floats(metric("x"), sampleAt(730*day, 1)))
			if c.flush {
				require.NoError(t, ti.Flush(t.Context()))
			}
			scrape := func() (late bool) {
				before := testutil.ToFloat64(ti.metrics.oooSamples)
				res := ti.append("a", new(batch).floats(metric("x"), series.Sample{T: ti.clock.now().UnixMilli()}))
				require.Equal(t, 1, res.Samples)
				ti.waitForWork("a")
				ti.runMaintenance(t.Context())
				ti.clock.advance(time.Hour)
				return testutil.ToFloat64(ti.metrics.oooSamples) > before
			}
			// Current samples are out of order until the future one has left the head; see hasStrandedSamples.
			require.True(t, scrape())
			scrape()
			scrape() // A block range has passed.
			require.False(t, scrape())
			ti.killAndCompare()
			require.False(t, scrape())
		})
	}
}
