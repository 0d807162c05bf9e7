package ingester

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/varvedb/varve/pkg/series"
)

// When the disk is really full, not just below MinFreeDisk, a WAL write is torn. The tenant must reject writes until it
// is reopened, keep serving reads, and retain every acknowledged sample across a restart. The values vary so that the
// WAL does not compress away.
func TestWALWriteFailure(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	if err := unix.Mount("tmpfs", dir, "tmpfs", 0, "size=1m"); err != nil {
		t.Skipf("mounting a tmpfs requires root: %v", err)
	}
	t.Cleanup(func() { require.NoError(t, unix.Unmount(dir, unix.MNT_DETACH)) })
	ti := newTestIngester(t, func(c *Config) { c.Dir = filepath.Join(dir, "ingester") })

	acknowledged := map[string]int{}
	write := func(round int) error {
		b, epoch, offset := new(batch), fmt.Sprint(round/50), time.Duration(round)*time.Second
		for s := range 2000 {
			b.floats(metric("m", "s", fmt.Sprint(s), "epoch", epoch), sampleAt(offset, float64(round*s)*1.1))
		}
		for s := range 20 { // Out-of-order samples, which go to the WBL.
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
	for ; err == nil; round++ {
		require.Less(t, round, 5000, "the disk never filled")
		err = write(round)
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
	ti.runMaintenance(context.Background())
	for range scale(5, 60) {
		round++
		require.NoError(t, write(round))
	}
	check()
	ti.restart()
	check()
}

// TSDB does not return the error of a write to the WBL, so the ingester must notice it in another way.
func TestWBLWriteFailure(t *testing.T) {
	ti := newTestIngester(t, nil)
	x := metric("x")
	ti.append("a", new(batch).floats(x, sampleAt(time.Hour, 1)))
	ti.append("a", new(batch).floats(x, sampleAt(0, 1)))
	undo := ti.makeUnwritable(filepath.Join(ti.cfg.Dir, "a", "wbl", "00000000"))

	late := new(batch).floats(x, sampleAt(time.Minute, 2))
	_, err := ti.tryAppend("a", late)
	require.ErrorContains(t, err, "WBL")
	require.Equal(t, series.Unavailable, series.KindOf(err))
	_, err = ti.tryAppend("a", late)
	require.Error(t, err, "the sample is only in memory, so a resend must not be acknowledged as a duplicate")

	undo() // TSDB leaks the goroutine of a log that it cannot flush on close.
	ti.runMaintenance(t.Context())
	require.Equal(t, 1, ti.append("a", late).Samples)
	ti.kill()
	ti.start()
	require.Equal(t, []string{"0:1", "60:2", "3600:1"}, ti.readSeries("a", "x"))
}

// makeUnwritable makes writes to an open file fail, by replacing its descriptor with a read-only one.
func (ti *testIngester) makeUnwritable(path string) (undo func()) {
	descriptors, _ := filepath.Glob("/proc/self/fd/*")
	for _, link := range descriptors {
		if target, _ := os.Readlink(link); target == path {
			fd, err := strconv.Atoi(filepath.Base(link))
			require.NoError(ti.t, err)
			readOnly, err := os.Open(path)
			require.NoError(ti.t, err)
			defer readOnly.Close()
			original, err := unix.Dup(fd)
			require.NoError(ti.t, err)
			require.NoError(ti.t, unix.Dup2(int(readOnly.Fd()), fd))
			return func() { require.NoError(ti.t, errors.Join(unix.Dup2(original, fd), unix.Close(original))) }
		}
	}
	ti.t.Skip("requires /proc/self/fd")
	return nil
}
