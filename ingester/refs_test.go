package ingester

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// What a series had never becomes another one's, whatever became of the logs that told them apart: late samples that were cut into blocks lie in the
// head's chunk files for a while, under a number that TSDB would give again once no log has it.
func TestNumbersOfSeriesAreNeverGivenAgain(t *testing.T) {
	t.Run("after clean stops", func(t *testing.T) { testNumbersOfSeries(t, false, func(string) error { return nil }) })
	t.Run("after kills", func(t *testing.T) { testNumbersOfSeries(t, true, func(string) error { return nil }) })
	t.Run("as of an older version", func(t *testing.T) { testNumbersOfSeries(t, false, os.Remove) })
	t.Run("after a loss of power", func(t *testing.T) {
		testNumbersOfSeries(t, false, func(file string) error { return os.Truncate(file, 0) })
	})
	t.Run("without a log", func(t *testing.T) {
		testNumbersOfSeries(t, false, func(file string) error { return os.RemoveAll(filepath.Dir(file)) })
	})
}

func testNumbersOfSeries(t *testing.T, killed bool, corruption func(stateFile string) error) {
	const n = 8
	w := newWorld(t, nil)
	write := func(order func(k int) int, offset time.Duration) {
		t.Helper()
		for k := range n {
			i := order(k)
			w.append("a", new(batch).floats(bytesOf("__name__", "m", "i", fmt.Sprint(i)), sampleAt(offset, float64(i))))
		}
	}
	check := func() {
		t.Helper()
		for labels, samples := range w.read("a", named("m")) {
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
	write(up, 80*time.Minute) // late
	for range 8 {
		require.NoError(t, w.Flush(t.Context()))
	}
	for minute := range 4 {
		if killed { // what is on the disk at this moment
			image := filepath.Join(t.TempDir(), "ingester")
			require.NoError(t, os.CopyFS(image, os.DirFS(w.cfg.Dir)))
			require.NoError(t, w.Close())
			w.cfg.Dir = image
		} else {
			require.NoError(t, w.Close())
		}
		if minute == 0 {
			require.NoError(t, corruption(filepath.Join(w.cfg.Dir, "a", seriesStateFile)))
		}
		w.start()
		write(down, time.Duration(101+minute)*time.Minute)
		check()
		if minute == 1 {
			require.NoError(t, w.Flush(t.Context()))
		}
	}
}
