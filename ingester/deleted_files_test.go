package ingester

import (
	"math"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/ingester/head"
	"github.com/varvedb/varve/pkg/series"
)

// Writes to deleted files succeed but are lost on exit, so the ingester must report the loss and stop.
func TestDirectoryDeletedWhileRunning(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		name    string
		deleted string              // Relative to the storage directory. The tenant is "a".
		notice  func(*testIngester) // If nil, only Close notices the deletion.
	}{
		{
			name:    "storage directory, noticed by the monitor",
			deleted: ".",
			notice:  func(ti *testIngester) { ti.checkFiles() },
		},
		{
			name:    "tenant, noticed at shutdown",
			deleted: "a",
		},
		{
			name:    "head, noticed by a cut",
			deleted: "a/head",
			notice:  func(ti *testIngester) { require.Error(ti.t, ti.Flush(t.Context())) },
		},
		{
			name:    "WAL, noticed by a checkpoint",
			deleted: "a/head/00000001.wal",
			notice:  func(ti *testIngester) { require.Error(ti.t, ti.head("a").scheduler.checkpoint(t.Context())) },
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			ti := newTestIngester(t, nil)
			ti.append("a", new(batch).floats(metric("x"), sampleAt(time.Hour, 1)))
			// The removal fails if the ingester creates a file at the same time.
			remove := func() bool { return os.RemoveAll(filepath.Join(ti.cfg.Dir, c.deleted)) == nil }
			require.Eventually(t, remove, time.Minute, time.Millisecond)
			if c.notice != nil {
				c.notice(ti)
				require.Positive(t, ti.lossReports.Load())
				require.EqualValues(t, 1, ti.shutdowns.Load())
				// The ingester no longer promises, for any time, that all older samples are in the bucket.
				require.EqualValues(t, math.MinInt64, ti.NextWatermark())
				_, err := ti.tryAppend("b", new(batch).floats(metric("x"), sampleAt(time.Hour, 1)))
				require.Equal(t, series.Unavailable, series.KindOf(err))
			}
			require.ErrorContains(t, ti.Close(), "was deleted")
			require.Positive(t, ti.lossReports.Load())

			ti.start()
			require.Equal(t, 1, ti.append("a", new(batch).floats(metric("x"), sampleAt(2*time.Hour, 1))).Samples)
		})
	}
}

// Without its lock, an ingester must neither accept writes nor delete the files of another process.
func TestLockFileDeletedWhileRunning(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	ti.append("a", new(batch).floats(metric("x"), sampleAt(0, 1)))
	lock := filepath.Join(ti.cfg.Dir, lockFile)
	require.NoError(t, os.Remove(lock))
	require.NoError(t, os.WriteFile(lock, nil, 0o666)) // As another process would.
	require.ErrorContains(t, ti.tenants["a"].dir.Discard(t.Context(), []string{head.Dir}), "lock file")
	require.ErrorContains(t, ti.Admit(), "lock file")
	require.EqualValues(t, 1, ti.shutdowns.Load())
	require.ErrorContains(t, ti.Close(), "lock file")
	ti.start()
	require.Len(t, ti.readSeries("a", "x"), 1)
	require.Zero(t, ti.lossReports.Load())
}
