package ingester

import (
	"context"
	"fmt"
	"path/filepath"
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
	skipIfShort(t)
	dir := t.TempDir()
	if err := unix.Mount("tmpfs", dir, "tmpfs", 0, "size=2m"); err != nil {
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
	for range 60 {
		round++
		require.NoError(t, write(round))
	}
	check()
	ti.restart()
	check()
}
