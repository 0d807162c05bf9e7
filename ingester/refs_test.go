package ingester

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// Series references must never be reused, whatever happens to the logs. Compacted out-of-order samples stay in the head
// chunk files for a while, and a replay would attribute them to the series that reused their reference.
func TestSeriesRefsNotReused(t *testing.T) {
	t.Parallel()
	intact := func(string) error { return nil }
	t.Run("clean shutdown", func(t *testing.T) { testSeriesRefsNotReused(t, false, intact) })
	t.Run("killed", func(t *testing.T) { testSeriesRefsNotReused(t, true, intact) })
	t.Run("state file missing", func(t *testing.T) { testSeriesRefsNotReused(t, false, os.Remove) })
	t.Run("state file truncated", func(t *testing.T) {
		testSeriesRefsNotReused(t, false, func(file string) error { return os.Truncate(file, 0) })
	})
	t.Run("WAL missing", func(t *testing.T) {
		testSeriesRefsNotReused(t, false, func(file string) error { return os.RemoveAll(filepath.Dir(file)) })
	})
}

// testSeriesRefsNotReused gives series i the value i, and recreates the series in reverse order after each restart. A
// reused reference then shows up as a sample with the wrong value. corrupt is applied once to seriesStateFile, in which
// TSDB saves the last reference that it assigned.
func testSeriesRefsNotReused(t *testing.T, killed bool, corrupt func(stateFile string) error) {
	const n = 8
	ti := newTestIngester(t, nil)
	write := func(order func(k int) int, offset time.Duration) {
		t.Helper()
		for k := range n {
			i := order(k)
			ti.append("a", new(batch).floats(metric("m", "i", fmt.Sprint(i)), sampleAt(offset, float64(i))))
		}
	}
	check := func() {
		t.Helper()
		for labels, samples := range ti.read("a", byName("m")) {
			for _, s := range samples {
				var i, at, v int
				_, err := fmt.Sscanf(labels, `{__name__="m", i="%d"}`, &i)
				require.NoError(t, err)
				_, err = fmt.Sscanf(s, "%d:%d", &at, &v)
				require.NoError(t, err)
				require.Equal(t, i, v, "%s at second %d", labels, at)
			}
		}
	}
	up := func(k int) int { return k }
	down := func(k int) int { return n - 1 - k }
	write(up, 100*time.Minute)
	write(up, 80*time.Minute) // Out of order.
	for range 8 {
		require.NoError(t, ti.Flush(t.Context()))
	}
	for minute := range 4 {
		if killed { // Continue from a copy of the directory as it is now.
			image := filepath.Join(t.TempDir(), "ingester")
			require.NoError(t, os.CopyFS(image, os.DirFS(ti.cfg.Dir)))
			require.NoError(t, ti.Close())
			ti.cfg.Dir = image
		} else {
			require.NoError(t, ti.Close())
		}
		if minute == 0 {
			require.NoError(t, corrupt(filepath.Join(ti.cfg.Dir, "a", seriesStateFile)))
		}
		ti.start()
		write(down, time.Duration(101+minute)*time.Minute)
		check()
		if minute == 1 {
			require.NoError(t, ti.Flush(t.Context()))
		}
	}
}
