package ingester

import (
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/series"
)

func isWALSync(op, path string) bool { return op == "sync" && strings.Contains(path, ".wal/") }

func TestEachWriteIsSynced(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	var syncs atomic.Int64
	ti.onFileOperation(func(op, path string) error {
		if isWALSync(op, path) {
			syncs.Add(1)
		}
		return nil
	})
	// A new series, a duplicate, a late sample and a backlog.
	for _, age := range []time.Duration{0, 0, time.Minute, 3 * day} {
		before := syncs.Load()
		require.Equal(t, 1, ti.append("a", new(batch).floats(metric("x"), sampleAt(present-age, 1))).Samples)
		require.Greater(t, syncs.Load(), before)
	}

	ti.kill()
	ti.startWith(Options{Catalog: catalog.New(ti.bkt), HostCrashed: true})
	require.Len(t, ti.readSeries("a", "x"), 3)
	require.Zero(t, ti.lossReports.Load(), "a power cut is no reason to suspect a loss")
}

func TestFailedSyncIsRetryable(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, func(c *Config) { c.MaintenanceInterval = 10 * time.Millisecond })
	mend := ti.onFileOperation(func(op, path string) error {
		if isWALSync(op, path) && strings.Contains(path, "/a/head/") {
			return syscall.EIO
		}
		return nil
	})
	b := new(batch).floats(metric("x"), sampleAt(time.Hour, 1))
	for range 2 { // The resend finds the sample in memory.
		_, err := ti.tryAppend("a", b)
		require.ErrorIs(t, err, syscall.EIO)
		require.Equal(t, series.Unavailable, series.KindOf(err))
	}
	require.Equal(t, 1, ti.append("other", new(batch).floats(metric("x"), sampleAt(time.Hour, 1))).Samples)

	mend()
	require.Eventually(t, func() bool { return ti.head("a").writeErr() == nil }, time.Minute, time.Millisecond)
	require.Equal(t, 1, ti.append("a", b).Samples)
}
