package mapped

import (
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"reflect"
	"runtime"
	"slices"
	"testing"
	"unsafe"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"
)

// within runs f with a Space in dir, and returns the error of that.
func within(dir string, f func(*Space)) (err error) {
	s := NewSpace(dir)
	defer s.Close(&err)
	f(s)
	return nil
}

func TestLargeSliceLeavesTheHeap(t *testing.T) {
	const n = 2 << 20 // 16 MiB.
	dir := t.TempDir()
	require.NoError(t, within(dir, func(s *Space) {
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		var list []int64
		for i := range int64(n) {
			list = Append(s, list, i)
		}
		runtime.ReadMemStats(&after)
		require.Less(t, after.TotalAlloc-before.TotalAlloc, uint64(4*maxHeapBytes))
		require.Len(t, s.mappings, 1, "growing frees the old file")
		require.Len(t, list, n)
		for i, v := range list {
			if v != int64(i) {
				t.Fatalf("element %d is %d", i, v)
			}
		}
		entries, err := os.ReadDir(dir)
		require.NoError(t, err)
		require.Empty(t, entries, "a kill must leave no files")
	}))
}

func TestMapAgreesWithBuiltinMap(t *testing.T) {
	check := func(s *Space) {
		rng := rand.New(rand.NewPCG(1, 2))
		got, want := NewMap[uint64, int](s), map[uint64]int{}
		for i := range 200_000 {
			key := rng.Uint64N(100_000) // Includes zero.
			value, ok := got.Get(key)
			if wantValue, wantOK := want[key]; value != wantValue || ok != wantOK {
				t.Fatalf("key %d has %d, %t; want %d, %t", key, value, ok, wantValue, wantOK)
			}
			got.Set(key, i)
			want[key] = i
		}
		require.Equal(t, len(want), got.Len())
		require.Equal(t, slices.Sorted(maps.Keys(want)), slices.Sorted(got.Keys()))
		got.Clear()
		require.Zero(t, got.Len())
	}
	check(nil)
	require.NoError(t, within(t.TempDir(), check))
}

func TestFailuresBecomeErrors(t *testing.T) {
	err := within(filepath.Join(t.TempDir(), "missing"), func(s *Space) { Make[byte](s, 2*maxHeapBytes) })
	require.ErrorIs(t, err, os.ErrNotExist)

	err = within(t.TempDir(), func(s *Space) {
		list := Make[byte](s, 2*maxHeapBytes)
		require.NoError(t, unix.Mprotect(s.mappings[unsafe.Pointer(&list[0])], unix.PROT_NONE)) // As a bad sector does.
		list[5] = 1
	})
	require.ErrorContains(t, err, "the disk is full or has failed")

	require.PanicsWithValue(t, "bug", func() { _ = within(t.TempDir(), func(*Space) { panic("bug") }) })
}

func TestHasPointers(t *testing.T) {
	require.False(t, hasPointers(reflect.TypeFor[slot[[2]uint64, float64]]()))
	require.True(t, hasPointers(reflect.TypeFor[slot[[2]string, int]]()))
	require.True(t, hasPointers(reflect.TypeFor[slot[int, *int]]()))
}
