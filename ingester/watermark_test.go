package ingester

import (
	"context"
	"errors"
	"math"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/series"
)

// newWithWatermark returns an ingester whose LowerWatermark callback appends its argument to calls and returns
// lowerErr.
func newWithWatermark(t *testing.T) (ti *testIngester, calls *[]int64, lowerErr *error) {
	ti = newTestIngester(t, func(c *Config) { c.LocalRetention = 4 * time.Hour })
	calls = &[]int64{}
	lowerErr = new(error)
	ti.lowerWatermark = func(_ context.Context, oldest int64) error {
		*calls = append(*calls, oldest)
		if *lowerErr == nil {
			ti.Watermark().Set(oldest)
		}
		return *lowerErr
	}
	ti.restart()
	return ti, calls, lowerErr
}

// hour returns base plus n hours, in Unix ms.
func hour(n int) int64 { return at(time.Duration(n) * time.Hour) }

// The watermark promises that all older samples can be read from the bucket, so it never passes one that cannot.
func TestNextWatermark(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, func(c *Config) { c.LocalRetention = 4 * time.Hour })
	ctx := t.Context()
	x := metric("x")
	baseline := func() int64 {
		return ti.clock.now().Truncate(time.Hour).Add(-ti.cfg.LocalRetention - WatermarkMargin).UnixMilli()
	}
	// The clock starts at hour 3, the local retention is 4h, and the margin 2h.
	require.Equal(t, hour(-3), baseline())
	require.Equal(t, baseline(), ti.NextWatermark(), "no samples")
	ti.append("a", new(batch).floats(x, sampleAt(3*time.Hour, 1)))
	require.Equal(t, baseline(), ti.NextWatermark(), "recent samples do not matter")

	// An active tenant holds the watermark at Config.usualLag, four hours, before its newest sample.
	ti.append("lags", new(batch).floats(x, sampleAt(0, 1)))
	require.Equal(t, hour(-4), ti.NextWatermark(), "out-of-order samples may still arrive")
	ti.append("old", new(batch).floats(x, sampleAt(-30*time.Hour+time.Minute, 1), sampleAt(-29*time.Hour, 1)))
	require.Equal(t, hour(-33), ti.NextWatermark(), "also for a backfilling tenant")
	require.NoError(t, ti.Flush(ctx))
	require.Equal(t, hour(-33), ti.NextWatermark(), "its series is still active")
	ti.forEachOpen(func(h *tenantHead) { require.NoError(t, h.scheduler.cutAll(ctx)) })
	// With the heads empty, only the oldest block holds the watermark, which is truncated to the hour.
	require.Equal(t, hour(-30), ti.NextWatermark(), "upload is not visible yet")
	ti.clock.advance(ti.cfg.VisibleAfter)
	require.Equal(t, baseline(), ti.NextWatermark())

	// Fail a WAL write, and keep a background checkpoint from repairing the WAL.
	ti.pauseWork("a")
	ti.fillDisk("log")
	_, err := ti.tryAppend("a", new(batch).floats(x, sampleAt(3*time.Hour+time.Second, 1)))
	require.Error(t, err)
	require.EqualValues(t, math.MinInt64, ti.NextWatermark(), "there may be unreported data loss")
}

// A sample below the watermark is stored only after the watermark has been lowered.
func TestWatermarkLoweredBeforeOlderSamplesAreStored(t *testing.T) {
	t.Parallel()
	ti, calls, lowerErr := newWithWatermark(t)
	x, old := metric("x"), metric("old")
	*lowerErr = errors.New("not registered yet")
	_, err := ti.tryAppend("a", new(batch).floats(x, sampleAt(3*time.Hour, 1)))
	require.ErrorIs(t, err, *lowerErr, "the previous process may have published any watermark")
	ti.Watermark().Set(hour(-24))
	*calls = nil
	require.True(t, ti.TryRaiseWatermark(ti.NextWatermark()))
	require.Equal(t, hour(-3), ti.Watermark().Get())
	ti.append("a", new(batch).floats(x, sampleAt(3*time.Hour, 1)))
	// Ten days is outside the default out-of-order window of a week. One day, below, is inside it.
	rejected := ti.append("a", new(batch).floats(old, sampleAt(-10*day, 1)))
	require.Equal(t, 1, rejected.Rejected.Total())
	require.Empty(t, *calls, "rejected samples do not lower the watermark")

	_, err = ti.tryAppend("a", new(batch).floats(old, sampleAt(-day, 1)))
	require.ErrorIs(t, err, *lowerErr, "a backlog does")

	backfill := func() *batch {
		return new(batch).
			floats(old, sampleAt(-10*time.Hour, 1), sampleAt(-9*time.Hour, 1)).
			floats(x, sampleAt(-8*time.Hour, 1))
	}
	*lowerErr = errors.New("bucket is down")
	_, err = ti.tryAppend("b", backfill())
	require.ErrorIs(t, err, *lowerErr)
	require.Equal(t, series.Unavailable, series.KindOf(err))
	require.Empty(t, ti.read("b", byName("old")))
	ti.restart()
	require.Empty(t, ti.read("b", byName("old")), "the samples are not in the WAL either")

	ti.Watermark().Set(hour(-3))
	*lowerErr = nil
	*calls = nil
	require.Equal(t, 3, ti.append("b", backfill()).Samples)
	require.Equal(t, []int64{hour(-10)}, *calls)
	require.Len(t, ti.readSeries("b", "old"), 2)
	require.False(t, ti.TryRaiseWatermark(hour(-3)), "the samples have not been uploaded")
	require.Equal(t, hour(-10), ti.Watermark().Get())
}

// TryRaiseWatermark must wait for a request that has passed the watermark check but not committed yet. Otherwise it
// would miss that request's old sample, and approve a watermark above it.
func TestRaiseWatermarkWaitsForInFlightAppends(t *testing.T) {
	t.Parallel()
	ti, _, _ := newWithWatermark(t)
	ti.Watermark().Set(hour(-11))
	recent := new(batch).floats(metric("x"), sampleAt(-10*time.Hour, 1))
	ti.append("a", recent)
	raised := make(chan bool, 1)
	lower := ti.lowerWatermark
	calls := 0
	ti.lowerWatermark = func(ctx context.Context, oldest int64) error {
		calls++
		if calls == 1 {
			return nil // The early check, before the request takes any locks.
		}
		// The second call comes once the appender has begun. Try to raise the watermark before the old sample is stored.
		require.NoError(t, lower(ctx, oldest))
		// A newest sample at hour -10 would by itself hold NextWatermark at -14 (Config.usualLag). With one at hour 3,
		// only the in-flight sample stands in the way of raising the watermark to -10.
		recent.Samples[0].T = at(3 * time.Hour)
		ti.append("a", recent)
		go func() { raised <- ti.TryRaiseWatermark(hour(-10)) }()
		select {
		case early := <-raised: // It did not wait for this request.
			raised <- early
		case <-time.After(50 * time.Millisecond):
		}
		return nil
	}
	ti.append("a", new(batch).floats(metric("ooo"), sampleAt(-11*time.Hour-time.Minute, 1)))
	require.False(t, <-raised)
	require.Equal(t, at(-11*time.Hour-time.Minute), ti.Watermark().Get())
	// This is the old sample's time, truncated to the hour.
	require.Equal(t, hour(-12), ti.NextWatermark())
}

// A request that is waiting to lower the watermark blocks neither series creation nor compaction.
func TestLoweringWatermarkDoesNotBlockOtherRequests(t *testing.T) {
	t.Parallel()
	ti, _, _ := newWithWatermark(t)
	ti.Watermark().Set(hour(-3))
	lowering, unblock := make(chan struct{}), make(chan struct{})
	ti.lowerWatermark = func(context.Context, int64) error {
		close(lowering)
		<-unblock
		return errors.New("bucket timed out")
	}
	old := make(chan error, 1)
	go func() {
		_, err := ti.tryAppend("new", new(batch).floats(metric("old"), sampleAt(-10*time.Hour, 1)))
		old <- err
	}()
	<-lowering
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	drained := make(chan struct{})
	go func() {
		ti.head("new").db.WaitForAppenders()
		close(drained)
	}()
	select {
	case <-drained:
	case <-ctx.Done():
		close(unblock)
		t.Fatal("the waiting request holds the append barrier")
	}
	b := new(batch).floats(metric("x"), sampleAt(3*time.Hour, 1))
	err := ti.Append(ctx, "new", &b.Batch, &series.AppendResult{})
	close(unblock)
	require.NoError(t, err)
	require.Equal(t, series.Unavailable, series.KindOf(<-old))
}

// Once the watermark has been lowered for a block that is missing from the bucket, it cannot be raised past it again.
func TestMissingBlockHoldsWatermarkDown(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	ti, _, lowerErr := newWithWatermark(t)
	ti.append("a", new(batch).floats(metric("x"), sampleAt(-10*time.Hour, 1)))
	ti.emptyHead()
	require.NoError(t, ti.Flush(ctx))
	ti.clock.advance(ti.cfg.VisibleAfter)
	require.True(t, ti.TryRaiseWatermark(hour(-3)))
	for _, object := range ti.manifests()[0].Objects("a") {
		require.NoError(t, ti.bkt.Delete(ctx, object))
	}

	*lowerErr = errors.New("bucket is down")
	require.ErrorIs(t, ti.Flush(ctx), *lowerErr)

	// The next attempt succeeds, and the cluster tries to raise the watermark at once.
	ti.lowerWatermark = func(_ context.Context, oldest int64) error {
		ti.Watermark().Set(oldest)
		ti.TryRaiseWatermark(hour(-3))
		return nil
	}
	require.NoError(t, ti.Flush(ctx))
	require.Equal(t, hour(-10), ti.Watermark().Get())
}
