package head_test

import (
	"context"
	"fmt"
	"math"
	"os"
	"runtime"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/ingester/head"
	"github.com/varvedb/varve/pkg/series"
)

// A chunk file's first page is corrupt. Whatever comes upon it first, the loss is reported once, and no more is lost.
func TestCorruptPageAtStart(t *testing.T) {
	hit, spared := named("__name__", "hit"), named("__name__", "spared")
	late := point{hit, 1}
	for _, c := range []struct {
		name        string
		closeBefore int64
		logged      []point // The samples in the WAL.
		find        func(*testing.T, *head.Head)
	}{
		{name: "replay", closeBefore: math.MinInt64, logged: []point{{spared, 2 * chunkRange}, late}},
		{name: "series that have ended", closeBefore: math.MaxInt64, find: func(t *testing.T, h *head.Head) {
			require.NoError(t, h.Verify(t.Context()))
			require.NoError(t, h.Checkpoint(t.Context(), math.MinInt64))
		}},
		{name: "verification", closeBefore: math.MinInt64, find: func(t *testing.T, h *head.Head) {
			canceled, cancel := context.WithCancel(t.Context())
			cancel()
			require.ErrorIs(t, h.Verify(canceled), context.Canceled)
			require.True(t, h.Stats().Unverified)
			require.NoError(t, h.Verify(t.Context()))
			require.False(t, h.Stats().Unverified)
			require.True(t, h.Stats().NeedsRepair)
			require.NoError(t, h.Checkpoint(t.Context(), math.MinInt64))
		}},
		{name: "read", closeBefore: math.MinInt64, find: func(t *testing.T, h *head.Head) {
			_, err := readAndClose(h.View(head.AllTime()))
			require.Equal(t, series.Corrupt, series.KindOf(err))
			require.NoError(t, h.Checkpoint(t.Context(), math.MinInt64))
		}},
		{name: "cut", closeBefore: math.MinInt64, find: func(t *testing.T, h *head.Head) {
			require.NoError(t, h.Cut(t.Context(), cutBefore(math.MaxInt64)))
		}},
	} {
		t.Run(c.name, func(t *testing.T) {
			dir := t.TempDir()
			h := openHead(t, dir)
			want := samples{}
			for _, name := range []seriesName{hit, spared} { // Each has a page of its own.
				var points []point
				for at := int64(0); at <= chunkRange; at += 2 {
					points = append(points, point{name, at})
				}
				require.NoError(t, write(h, points...))
				if name == spared {
					want.expect(points)
				}
			}
			require.NoError(t, h.Checkpoint(t.Context(), c.closeBefore))
			require.NoError(t, write(h, c.logged...))
			want.expect(c.logged)
			require.NoError(t, h.Close())
			path := glob(t, dir, head.Dir, "*.chunks")[0]
			data, err := os.ReadFile(path)
			require.NoError(t, err)
			data[10] ^= 1
			require.NoError(t, os.WriteFile(path, data, 0o666))

			var reported []head.Damage
			opts := testOptions()
			opts.OnDamage = func(d head.Damage) error {
				require.FileExists(t, d.Path)
				reported = append(reported, d)
				return nil
			}
			h, err = head.Open(t.Context(), dir, opts)
			require.NoError(t, err)
			defer h.Close()
			if c.find != nil {
				require.Empty(t, reported, "Open has read the page")
				c.find(t, h)
			}
			require.Len(t, reported, 1)
			require.True(t, contains(reported[0].Lost, 0) && contains(reported[0].Lost, chunkRange-2))
			got, err := readAndClose(h.View(head.AllTime()))
			require.NoError(t, err)
			require.NoError(t, got.include(want))
		})
	}
}

// expect adds what write stores for the points.
func (all samples) expect(points []point) {
	for _, p := range points {
		all[p] = contentOf(p.sample(0))
	}
}

// Each worker gets several batches. A sample that overtook another would be late, which BufferedBytes reveals.
func TestReplayOnManyCores(t *testing.T) {
	dir := t.TempDir()
	h := openHead(t, dir)
	want := samples{}
	for at := range int64(40) {
		var points []point
		for i := range 1500 {
			points = append(points, point{named("__name__", []string{"float", "float", "histogram"}[i%3],
				"pod", fmt.Sprint(i)), at})
		}
		require.NoError(t, write(h, points...))
		want.expect(points)
	}
	before := h.Stats()
	require.NoError(t, h.Close())

	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(0))
	for _, cores := range []int{1, 5} {
		runtime.GOMAXPROCS(cores)
		h = openHead(t, dir)
		got, err := readAndClose(h.View(head.AllTime()))
		require.NoError(t, err)
		require.Len(t, got, len(want))
		require.NoError(t, got.include(want))
		require.Equal(t, before, h.Stats())
		require.NoError(t, h.Close())
	}
}
