package head

import (
	"math"
	"os"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/series"
)

func TestEachViewVerifiesPages(t *testing.T) {
	t.Parallel()
	h := newWorkHead(t)
	for _, name := range []string{"a", "b"} {
		h.mustSend(InOrder, name, Sample{T: 1, V: 1}, Sample{T: 2, V: 2}, Sample{T: 1_000_000})
	}
	h.checkpoint()
	file := h.files[0]
	require.Len(t, file.pages, 1)
	read := func(view *View, name string) error {
		chunks, err := view.AppendChunks(nil, h.index.lookup(series.FromStrings("__name__", name)), 1, 2)
		require.Equal(t, err == nil, len(chunks) == 1)
		return err
	}

	h.lastView = math.MaxUint32 - 1 // The serials wrap around.
	first, second := h.View(AllTime()), h.View(AllTime())
	defer first.Close()
	defer second.Close()
	require.NotZero(t, second.serial)
	require.NoError(t, read(first, "a"))

	path := h.fs.path(file.number, kindChunks)
	out, err := os.OpenFile(path, os.O_WRONLY, 0)
	require.NoError(t, err)
	_, err = out.WriteAt([]byte("junk"), file.pages[0].offset+frameHeaderSize-4) // The checksum.
	require.NoError(t, err)
	require.NoError(t, out.Close())

	require.NoError(t, read(first, "b"), "the view has verified this page")
	for range 2 {
		require.Equal(t, series.Corrupt, series.KindOf(read(second, "b")))
	}
	require.NoError(t, os.Truncate(path, 0))
	require.Equal(t, series.Corrupt, series.KindOf(read(first, "b")), "a fault must not end the process")
}
