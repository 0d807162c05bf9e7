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

// newFloored is an ingester that has promised nothing yet. What it asks for is in asked, and answered with untold.
func newFloored(t *testing.T) (w *world, asked *[]int64, reportErr *error) {
	w = newWorld(t, func(c *Config) { c.LocalRetention = 4 * time.Hour })
	asked, reportErr = &[]int64{}, new(error)
	w.lower = func(_ context.Context, oldest int64) error {
		*asked = append(*asked, oldest)
		if *reportErr == nil {
			w.SetWatermark(oldest)
		}
		return *reportErr
	}
	w.restart()
	return w, asked, reportErr
}

// hour is the time (ms) of the n-th whole hour after base.
func hour(n int) int64 { return at(time.Duration(n) * time.Hour) }

// A floor is not above anything that is here and not in the bucket for all to see.
func TestNextFloor(t *testing.T) {
	w := newWorld(t, func(c *Config) { c.LocalRetention = 4 * time.Hour })
	ctx, x := context.Background(), bytesOf("__name__", "x")
	usual := func() int64 {
		return w.clock.now().Truncate(time.Hour).Add(-w.cfg.LocalRetention - WatermarkAge).UnixMilli()
	}
	require.Equal(t, hour(-3), usual())
	require.Equal(t, usual(), w.NextWatermark(), "there is nothing")
	w.append("a", new(batch).floats(x, sampleAt(3*time.Hour, 1)))
	require.Equal(t, usual(), w.NextWatermark(), "what is recent does not matter")
	w.append("lags", new(batch).floats(x, sampleAt(0, 1)))
	require.Equal(t, hour(-4), w.NextWatermark(), "late samples may come any moment")
	w.append("old", new(batch).floats(x, sampleAt(-30*time.Hour+time.Minute, 1), sampleAt(-29*time.Hour, 1)))
	require.Equal(t, hour(-33), w.NextWatermark(), "so they may here")
	require.NoError(t, w.Flush(ctx))
	require.Equal(t, hour(-30), w.NextWatermark(), "not all queriers know of the block yet")
	w.clock.advance(w.cfg.VisibleAfter)
	require.Equal(t, usual(), w.NextWatermark())

	w.tenants["a"].failWrites(errors.New("its logs are gone"))
	require.EqualValues(t, math.MinInt64, w.NextWatermark(), "something may be lost, and not be told yet")
}

// Nothing is stored that is older than the floor before nobody relies on that any more.
func TestNothingOlderThanTheFloorIsStoredUntold(t *testing.T) {
	w, asked, reportErr := newFloored(t)
	ctx, x, old := context.Background(), bytesOf("__name__", "x"), bytesOf("__name__", "old")
	*reportErr = errors.New("it has just started")
	var res series.AppendResult
	require.ErrorIs(t, w.Append(ctx, "a", &new(batch).floats(x, sampleAt(3*time.Hour, 1)).Batch, &res), *reportErr, "an earlier process may have promised anything")
	w.SetWatermark(hour(-24))
	*asked = nil
	require.True(t, w.TryRaiseWatermark(w.NextWatermark()))
	require.Equal(t, hour(-3), w.Watermark())
	w.append("a", new(batch).floats(x, sampleAt(3*time.Hour, 1)))
	refused := w.append("a", new(batch).floats(old, sampleAt(-10*time.Hour, 1)))
	require.Equal(t, 1, refused.Rejected.Total())
	require.Empty(t, *asked, "no sample that is stored is older")

	backfill := func() *batch {
		return new(batch).floats(old, sampleAt(-10*time.Hour, 1), sampleAt(-9*time.Hour, 1)).floats(x, sampleAt(-8*time.Hour, 1))
	}
	*reportErr = errors.New("the bucket is away")
	err := w.Append(ctx, "b", &backfill().Batch, &res)
	require.ErrorIs(t, err, *reportErr)
	require.Equal(t, series.Unavailable, series.KindOf(err))
	require.Empty(t, w.read("b", named("old")))
	w.restart()
	require.Empty(t, w.read("b", named("old")), "it is not in the log, either")

	w.SetWatermark(hour(-3))
	*reportErr, *asked = nil, nil
	require.Equal(t, 3, w.append("b", backfill()).Samples)
	require.Equal(t, []int64{hour(-10)}, *asked)
	require.Len(t, w.read("b", named("old"))[`{__name__="old"}`], 2)
	require.False(t, w.TryRaiseWatermark(hour(-3)), "it is here only")
	require.Equal(t, hour(-10), w.Watermark())
}

// A request that was let in before a floor was promised is reckoned with.
func TestFloorWaitsForRequestsUnderWay(t *testing.T) {
	w, _, _ := newFloored(t)
	w.SetWatermark(hour(-11))
	recent := new(batch).floats(bytesOf("__name__", "x"), sampleAt(-10*time.Hour, 1))
	w.append("a", recent)
	promised := make(chan bool, 1)
	lower, looks := w.watermark.lower, 0
	w.watermark.lower = func(ctx context.Context, oldest int64) error {
		if looks++; looks == 1 {
			return nil // nothing is on its way yet
		}
		require.NoError(t, lower(ctx, oldest))
		recent.Samples[0].T = at(3 * time.Hour) // so that nothing late is expected any more
		w.append("a", recent)
		go func() { promised <- w.TryRaiseWatermark(hour(-10)) }()
		select {
		case early := <-promised: // without a look at this request
			promised <- early
		case <-time.After(50 * time.Millisecond):
		}
		return nil
	}
	w.append("a", new(batch).floats(bytesOf("__name__", "late"), sampleAt(-11*time.Hour-time.Minute, 1)))
	require.False(t, <-promised)
	require.Equal(t, at(-11*time.Hour-time.Minute), w.Watermark())
	require.Equal(t, hour(-12), w.NextWatermark())
}

// While the floor cannot be lowered for one request, others make their series, and blocks are written.
func TestWhatIsRecentDoesNotWaitForAFloor(t *testing.T) {
	w, _, _ := newFloored(t)
	w.SetWatermark(hour(-3))
	waits, end := make(chan struct{}), make(chan struct{})
	w.watermark.lower = func(context.Context, int64) error {
		close(waits)
		<-end
		return errors.New("the bucket hangs")
	}
	old := make(chan error, 1)
	go func() {
		old <- w.Append(context.Background(), "new", &new(batch).floats(bytesOf("__name__", "old"), sampleAt(-10*time.Hour, 1)).Batch, &series.AppendResult{})
	}()
	<-waits
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	settled := make(chan struct{})
	go func() { w.tenants["new"].waitForAppends(); close(settled) }()
	select {
	case <-settled:
	case <-ctx.Done():
		close(end)
		t.Fatal("who writes a block waits for the request, and new ones for him")
	}
	err := w.Append(ctx, "new", &new(batch).floats(bytesOf("__name__", "x"), sampleAt(3*time.Hour, 1)).Batch, &series.AppendResult{})
	close(end)
	require.NoError(t, err)
	require.Equal(t, series.Unavailable, series.KindOf(<-old))
}
