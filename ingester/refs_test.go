package ingester

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// Whatever happens to the head's files, samples must never be attributed to a series that has reused an ID.
// Despite the name, IDs may be reused: after a restart, a new series can get the ID of one that has left the head.
// A chunk file may still hold the old chunks under that ID, and chunkFile.offers in package head must hide them.
func TestSeriesRefsNotReused(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		name    string
		killed  bool
		deleted string
	}{
		{name: "clean shutdown"},
		{name: "killed", killed: true},
		{name: "checkpoint missing", deleted: "*.checkpoint"},
		{name: "WAL missing", deleted: "*.wal"},
		{name: "both logs missing", deleted: "*/0*"},
	} {
		t.Run(c.name, func(t *testing.T) { testSeriesRefsNotReused(t, c.killed, c.deleted) })
	}
}

// testSeriesRefsNotReused gives series i the value i, and recreates the series in reverse order after each restart. A
// reused ID then shows up as a sample with the wrong value. The head's files that match deleted are removed once.
func testSeriesRefsNotReused(t *testing.T, killed bool, deleted string) {
	const n = 8
	ti := newTestIngester(t, nil)
	write := func(order func(k int) int, offset time.Duration) {
		t.Helper()
		for k := range n {
			i := order(k)
			res := ti.append("a", new(batch).floats(metric("m", "i", fmt.Sprint(i)), sampleAt(offset, float64(i))))
			require.Equal(t, 1, res.Samples, res.Rejected.First)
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
	ti.append("a", new(batch).floats(metric("other"), sampleAt(0, 1))) // Takes the lowest ID.
	write(up, 100*time.Minute)
	write(up, 80*time.Minute) // Out of order.
	// This series keeps the chunk file alive, along with the chunks of the others, which leave the head.
	ti.append("a", new(batch).floats(metric("other"), sampleAt(2*time.Hour, 1), sampleAt(present, 1)))
	// The sample at the present, 3h, makes the first two hours due to be cut into a block.
	ti.waitForWork("a")
	require.EqualValues(t, 1, ti.headSeries())
	for minute := range 4 {
		if killed {
			ti.kill()
		} else {
			require.NoError(t, ti.Close())
		}
		if minute == 0 && deleted != "" {
			for _, file := range ti.headFiles(deleted) {
				require.NoError(t, os.RemoveAll(filepath.Join(ti.cfg.Dir, "a", file)))
			}
		}
		ti.start()
		write(down, time.Duration(101+minute)*time.Minute)
		write(down, 80*time.Minute) // A resend, which must not conflict with the chunks of another series.
		check()
		if minute == 1 {
			require.NoError(t, ti.Flush(t.Context()))
		}
	}
}
