package encoding

import (
	"bytes"
	"io"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
)

type countingReader struct {
	io.ReaderAt
	bytes int
}

func (r *countingReader) ReadAt(p []byte, offset int64) (int, error) {
	r.bytes += len(p)
	return r.ReaderAt.ReadAt(p, offset)
}

// writeColumn returns a file whose value column holds the returned values, in many pages.
func writeColumn(t *testing.T, rng *rand.Rand) (*File, *countingReader, []int64) {
	var file bytes.Buffer
	var all []int64
	w := NewWriter(&file, Kind{})
	require.NoError(t, w.Begin("x"))
	for row := range 300 {
		s := randomSamples(rng, uint32(row), 1000)
		require.NoError(t, w.Write(ID{uint64(row), 1}, s.row, s.times, s.values, nil))
		all = append(all, s.values...)
	}
	require.NoError(t, w.Close())
	r := &countingReader{ReaderAt: bytes.NewReader(file.Bytes())}
	f, err := Open(r, int64(file.Len()))
	require.NoError(t, err)
	return f, r, all
}

// Reads return the same values in any order, with no cache, one that thrashes and one that holds everything.
func TestReadsInAnyOrder(t *testing.T) {
	rng := rand.New(rand.NewPCG(5, 6))
	f, r, all := writeColumn(t, rng)
	for _, size := range []int64{0, 1 << 20, 1 << 30} {
		var cache *PageCache
		if size > 0 {
			cache = NewPageCache(size)
		}
		f.CachePages(cache)
		// Jumps stay within a batch, within maxReach, or go beyond it: first with ReadOnce, and then without.
		for i, jump := range []int{10, 3000, 100_000, 10, 3000, 100_000} {
			cursor := f.Cursor(r)
			first := 0
			if i < 3 {
				cursor = f.ReadOnce().Cursor(r)
			}
			for range 500 {
				// A random walk that drifts forward: about a third of the jumps go back.
				first = min(max(0, first+rng.IntN(2*jump)-jump*2/3), len(all)-1)
				n := min(rng.IntN(2*jump), len(all)-first)
				got, err := cursor.Read(Value, nil, int64(first), int64(n))
				require.NoError(t, err)
				require.True(t, slices.Equal(all[first:first+n], got), "%d rows from %d", n, first)
			}
		}
		require.LessOrEqual(t, cache.Size(), size)
	}
}

func TestCachedPagesAreNotReadAgain(t *testing.T) {
	f, r, all := writeColumn(t, rand.New(rand.NewPCG(7, 8)))
	f.CachePages(NewPageCache(1 << 30))
	for range 2 {
		r.bytes = 0
		_, err := f.Cursor(r).Read(Value, nil, 0, int64(len(all)))
		require.NoError(t, err)
	}
	require.Zero(t, r.bytes)
}

// A scan that turns out not to be sequential must not decompress a page for every read.
func TestReadOnceCachesPagesThatAreReadAgain(t *testing.T) {
	f, r, all := writeColumn(t, rand.New(rand.NewPCG(7, 8)))
	f.CachePages(NewPageCache(1 << 30))
	cursor := f.ReadOnce().Cursor(r)
	// The first pass bypasses the cache, the second fills it, and the third is served from it.
	for _, isCached := range []bool{false, false, true} {
		r.bytes = 0
		_, err := cursor.Read(Time, nil, 0, int64(len(all)))
		require.NoError(t, err)
		require.Equal(t, isCached, r.bytes == 0)
	}
}
