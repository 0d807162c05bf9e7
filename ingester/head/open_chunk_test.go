package head_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/ingester/head"
	"github.com/varvedb/varve/pkg/series"
)

// A cut relies on chunks that lie within one chunk range, so a start must not simply copy a chunk that no longer does.
func TestOpenChunkFollowsNewChunkRange(t *testing.T) {
	for name, valueAt := range map[string]func(t int64) float64{
		"steady":   func(int64) float64 { return 1 },
		"changing": func(t int64) float64 { return float64(t) },
	} {
		t.Run(name, func(t *testing.T) {
			dir := t.TempDir()
			h, err := head.Open(t.Context(), dir, head.Options{ChunkRange: 2 * chunkRange})
			require.NoError(t, err)
			var app head.Appender
			app.Begin(t.Context(), h)
			s := app.GetOrCreate(series.FromStrings("__name__", "a"))
			for at := int64(0); at < 2*chunkRange; at += 100 {
				_, err := app.Append(s, &head.Sample{T: at, V: valueAt(at)})
				require.NoError(t, err)
			}
			require.NoError(t, app.Commit())
			require.NoError(t, h.Checkpoint(t.Context(), 0))
			want, err := readAndClose(h.View(head.AllTime()))
			require.NoError(t, err)
			require.Len(t, want, 20)
			require.NoError(t, h.Close())

			for width, chunks := range map[int64]int{2 * chunkRange: 1, chunkRange: 2} {
				h, err = head.Open(t.Context(), dir, head.Options{ChunkRange: width})
				require.NoError(t, err)
				got, err := readAndClose(h.View(head.AllTime()))
				require.NoError(t, err)
				require.Equal(t, want, got)
				for s := range h.AllSeries() {
					require.Equal(t, chunks, s.NumChunks())
				}
				require.NoError(t, h.Close())
			}
		})
	}
}
