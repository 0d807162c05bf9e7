package head_test

import (
	"fmt"
	"math"
	"os"
	"runtime"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/ingester/head"
)

// A start removes the series without samples, and does not log that. Once they are back, each has one ID in the
// checkpoint and another in the WAL, which belong to different workers.
func TestReplayOfSeriesWithTwoIDs(t *testing.T) {
	scrape := func(at int64) (points []point) {
		for i := range 1500 {
			points = append(points, point{named("__name__", "float", "pod", fmt.Sprint(i)), at})
		}
		return points
	}
	dir := t.TempDir()
	h := openHead(t, dir)
	want := samples{}
	require.NoError(t, write(h, scrape(0)...))
	want.expect(scrape(0))
	keepAll := cutBefore(math.MaxInt64)
	keepAll.KeepSince = math.MinInt64
	require.NoError(t, h.Cut(t.Context(), keepAll))
	require.NoError(t, h.Close())

	h = openHead(t, dir)
	require.Zero(t, h.NumSeries())
	for at := int64(1); at <= 40; at++ {
		points := scrape(at)
		slices.Reverse(points)
		require.NoError(t, write(h, points...))
		want.expect(points)
	}
	before := h.Stats()
	require.NoError(t, h.Close())

	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(5))
	h = openHead(t, dir)
	defer h.Close()
	require.EqualValues(t, 1500, h.NumSeries())
	for s := range h.AllSeries() {
		require.LessOrEqual(t, s.ID(), uint64(1500), "the head keeps the first ID")
	}
	require.Equal(t, before, h.Stats()) // A sample that overtook another would count as buffered.
	got, err := readAndClose(h.View(head.AllTime()))
	require.NoError(t, err)
	require.Len(t, got, len(want))
	require.NoError(t, got.include(want))
}

// A late sample in the WAL meets a corrupt page, so the WAL is replayed twice.
func TestRepeatedReplayReportsDamageOnce(t *testing.T) {
	dir := t.TempDir()
	h := openHead(t, dir)
	hit := named("__name__", "hit")
	for _, name := range []seriesName{hit, named("__name__", "spared")} { // Each has a page of its own.
		var points []point
		for at := int64(0); at <= chunkRange; at += 2 {
			points = append(points, point{name, at})
		}
		require.NoError(t, write(h, points...))
	}
	require.NoError(t, h.Checkpoint(t.Context(), math.MinInt64))
	require.NoError(t, write(h, point{hit, 1}))
	require.NoError(t, h.Close())
	chunks, summary := glob(t, dir, head.Dir, "*.chunks")[0], glob(t, dir, head.Dir, "*.committed")[0]
	for _, path := range []string{chunks, summary} {
		data, err := os.ReadFile(path)
		require.NoError(t, err)
		data[10] ^= 1
		require.NoError(t, os.WriteFile(path, data, 0o666))
	}

	var reported []string
	opts := testOptions()
	opts.OnDamage = func(d head.Damage) error {
		reported = append(reported, d.Path)
		return nil
	}
	h, err := head.Open(t.Context(), dir, opts)
	require.NoError(t, err)
	defer h.Close()
	require.Equal(t, []string{summary, chunks}, reported)
}
