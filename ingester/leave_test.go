package ingester

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/series"
)

// After StopWrites and Flush, every acknowledged sample is in the bucket, including those of a slow request that was
// admitted earlier.
func TestStopWritesThenFlush(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	write := func(name string) error {
		_, err := ti.tryAppend("a", new(batch).floats(metric(name), sampleAt(0, 1)))
		return err
	}
	rejected := func() {
		t.Helper()
		err := write("known")
		require.Equal(t, series.Unavailable, series.KindOf(err))
		require.ErrorContains(t, err, "ingester is leaving")
	}
	require.NoError(t, write("known"))

	createMu := &ti.head("a").limiter.createMu
	createMu.Lock() // Block series creation.
	slow := make(chan error, 1)
	go func() { slow <- write("slow") }()
	// Each Append holds appendMu for reading, so TryLock fails once the slow request has been admitted.
	inFlight := func() bool {
		free := ti.appendMu.TryLock()
		if free {
			ti.appendMu.Unlock()
		}
		return !free
	}
	require.Eventually(t, inFlight, time.Minute, time.Millisecond)

	flushed := make(chan error, 1)
	go func() {
		ti.StopWrites()
		flushed <- ti.Flush(t.Context())
	}()
	require.Eventually(t, ti.leaving.Load, time.Minute, time.Millisecond)
	rejected() // Even while StopWrites is still waiting.
	createMu.Unlock()
	require.NoError(t, <-slow, "admitted before StopWrites")
	require.NoError(t, <-flushed)
	require.EqualValues(t, 2, ti.samplesInBucket())
	rejected()
	require.Len(t, ti.read("a", byName("slow")), 1, "reads still work")

	uploads := ti.Uploads()
	require.NoError(t, ti.Flush(t.Context()))
	require.Equal(t, uploads, ti.Uploads(), "no new data")

	ti.ResumeWrites()
	require.NoError(t, write("later"))
	require.NoError(t, ti.Flush(t.Context()))
	require.Greater(t, ti.Uploads(), uploads)
}

// If Flush has to skip a tenant, it returns an error that names the tenant.
func TestFlushReportsFailedTenants(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, func(c *Config) { c.LocalRetention = 0 })
	x := new(batch).floats(metric("x"), sampleAt(0, 1))
	ti.append("idle", x)
	// The first run uploads the idle tenant's block. Without local retention, the second deletes it and closes the
	// tenant.
	ti.clock.advance(ti.cfg.IdleTimeout)
	ti.runMaintenance(t.Context())
	ti.clock.advance(ti.cfg.VisibleAfter)
	ti.runMaintenance(t.Context())
	require.Equal(t, stateClosed, ti.tenants["idle"].state)
	ti.append("bad", x)
	ti.append("good", x)
	require.NoError(t, ti.Close())
	repair := ti.breakTenant("bad")
	ti.start()

	err := ti.Flush(t.Context())
	require.ErrorContains(t, err, "tenant bad")
	require.NotContains(t, err.Error(), "good")
	require.NotContains(t, err.Error(), "idle", "a closed tenant has nothing to flush")
	// One sample is from "idle", and one from "good".
	require.EqualValues(t, 2, ti.samplesInBucket(), "other tenants are still flushed")

	repair()
	// Pretend that a reopening is under way. Then restore stateFailed, so that maintenance really reopens the tenant.
	bad := ti.tenants["bad"]
	bad.mu.Lock()
	bad.state = stateReopening
	bad.mu.Unlock()
	require.ErrorContains(t, ti.Flush(t.Context()), "tenant bad is being reopened")
	bad.mu.Lock()
	bad.state = stateFailed
	bad.mu.Unlock()
	ti.runMaintenance(t.Context())
	require.NoError(t, ti.Flush(t.Context()))
	require.EqualValues(t, 3, ti.samplesInBucket())
}
