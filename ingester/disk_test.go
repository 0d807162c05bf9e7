package ingester

import (
	"context"
	"fmt"
	"path/filepath"
	"slices"
	"syscall"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/varvedb/varve/pkg/series"
)

// When the disk is really full, not just below MinFreeDisk, a WAL write is torn. The tenant must reject writes until it
// has a new WAL, keep serving reads, and retain every acknowledged sample across a restart. The values vary so that the
// WAL does not compress away.
func TestWALWriteFailure(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	if err := unix.Mount("tmpfs", dir, "tmpfs", 0, "size=1m"); err != nil {
		t.Skipf("mounting a tmpfs requires root: %v", err)
	}
	t.Cleanup(func() { require.NoError(t, unix.Unmount(dir, unix.MNT_DETACH)) })
	ti := newTestIngester(t, func(c *Config) {
		c.Dir = filepath.Join(dir, "ingester")
		c.MaintenanceInterval = 10 * time.Millisecond
	})

	acknowledged := map[string]int{}
	write := func(round int) error {
		b := new(batch)
		epoch := fmt.Sprint(round / 50)
		offset := time.Duration(round) * time.Second
		for s := range 2000 {
			b.floats(metric("m", "s", fmt.Sprint(s), "epoch", epoch), sampleAt(offset, float64(round*s)*1.1))
		}
		for s := range 20 { // Out-of-order samples.
			ls := metric("m", "s", fmt.Sprint(s), "ooo", epoch)
			b.floats(ls, sampleAt(-30*time.Minute-offset, float64(round*s)*1.1))
		}
		var res series.AppendResult
		if err := ti.Append(context.Background(), "a", &b.Batch, &res); err != nil {
			return err
		}
		require.Equal(t, 2020, res.Samples, res.Rejected.First)
		for i := range b.Entries {
			acknowledged[b.Entries[i].Labels.String()]++
		}
		return nil
	}
	round := 0
	var err error
	for err == nil {
		require.Less(t, round, 5000, "the disk never filled")
		err = write(round)
		round++
	}
	require.Equal(t, series.Unavailable, series.KindOf(err))
	require.Equal(t, series.Unavailable, series.KindOf(write(round)), "head and WAL may be inconsistent")
	check := func() {
		t.Helper()
		got := ti.read("a", byName("m"))
		require.GreaterOrEqual(t, len(got), len(acknowledged))
		total := 0
		for _, samples := range got {
			total += len(samples)
		}
		want := 0
		for _, n := range acknowledged {
			want += n
		}
		require.GreaterOrEqual(t, total, want)
		require.LessOrEqual(t, total, want+2020, "only the failed request may add unacknowledged samples")
	}
	check()

	require.NoError(t, unix.Mount("tmpfs", dir, "tmpfs", unix.MS_REMOUNT, "size=200m"))
	// A background checkpoint replaces the WAL. The short MaintenanceInterval also caps the delay between its attempts.
	require.Eventually(t, func() bool { return ti.head("a").writeErr() == nil }, time.Minute, time.Millisecond)
	for range scale(5, 60) {
		round++
		require.NoError(t, write(round))
	}
	check()
	ti.restart()
	check()
}

// fillDisk fails the given file operations of all heads.
// The names are those that head.Options.Intercept receives. For example, "log" is a write to the WAL.
func (ti *testIngester) fillDisk(operations ...string) (free func()) {
	return ti.onFileOperation(func(op, _ string) error {
		if slices.Contains(operations, op) {
			return syscall.ENOSPC
		}
		return nil
	})
}

// waitForRetry waits until a checkpoint or cut has failed twice.
func (ti *testIngester) waitForRetry(operation string) {
	ti.t.Helper()
	failures := ti.metrics.headFailures.WithLabelValues(operation)
	require.Eventually(ti.t, func() bool { return testutil.ToFloat64(failures) >= 2 }, time.Minute, time.Millisecond)
}

func TestWALRecoversFromFullDisk(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, func(c *Config) { c.MaintenanceInterval = 10 * time.Millisecond })
	ti.append("a", new(batch).floats(metric("x"), sampleAt(time.Hour, 1)))
	free := ti.fillDisk("log", "write")

	b := new(batch).floats(metric("x"), sampleAt(time.Minute, 2)).floats(metric("new"), sampleAt(time.Hour, 3))
	for range 2 { // The samples are only in memory, so a resend must not be acknowledged as a duplicate.
		_, err := ti.tryAppend("a", b)
		require.ErrorIs(t, err, syscall.ENOSPC)
		require.Equal(t, series.Unavailable, series.KindOf(err))
		ti.waitForRetry("checkpoint")
	}
	// readSeries formats samples as "seconds:value".
	require.Contains(t, ti.readSeries("a", "x"), "3600:1")

	free()
	require.Eventually(t, func() bool { return ti.head("a").writeErr() == nil }, time.Minute, time.Millisecond)
	require.Equal(t, 2, ti.append("a", b).Samples)
	ti.kill()
	ti.start()
	require.Equal(t, []string{"60:2", "3600:1"}, ti.readSeries("a", "x"))
	require.Equal(t, []string{"3600:3"}, ti.readSeries("a", "new"))
	require.Zero(t, ti.lossReports.Load())
}

func TestBackgroundWorkRecoversFromFullDisk(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		work, failing string
		newest        time.Duration
		done          func(*testIngester) bool
	}{
		{
			// A checkpoint shows in the chunk file that it writes, which FilesBefore counts.
			work:    "checkpoint",
			failing: "create",
			newest:  time.Hour,
			done:    func(ti *testIngester) bool { return ti.head("a").db.FilesBefore(at(day)) > 0 },
		},
		{
			work:    "cut",
			failing: "write block",
			newest:  present,
			done:    func(ti *testIngester) bool { return ti.Uploads() > 0 },
		},
	} {
		t.Run(c.work, func(t *testing.T) {
			ti := newTestIngester(t, func(c *Config) { c.MaintenanceInterval = 10 * time.Millisecond })
			free := ti.fillDisk(c.failing)
			ti.append("a", new(batch).floats(metric("x"), sampleAt(0, 1), sampleAt(c.newest, 2)))
			// A sample at present (3h) makes the first block due. A checkpoint is due after 30 minutes by the clock.
			ti.clock.advance(time.Hour)
			ti.waitForRetry(c.work)
			ti.append("a", new(batch).floats(metric("x"), sampleAt(time.Second, 3)))
			require.False(t, c.done(ti))

			free()
			require.Eventually(t, func() bool { return c.done(ti) }, time.Minute, time.Millisecond)
			ti.killAndCompare()
			require.Len(t, ti.readSeries("a", "x"), 3)
			require.Zero(t, ti.lossReports.Load())
		})
	}
}
