package scan_test

import (
	"context"
	"io"
	"runtime"
	"strings"
	"testing"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/blocks/scan/scantest"
)

// contextDir returns readers that refer to their context, as those of a bucket do.
type contextDir struct{ scan.Dir }

func (d contextDir) At(ctx context.Context, name string, size int64) io.ReaderAt {
	return struct {
		io.ReaderAt
		context.Context
	}{d.Dir.At(ctx, name, size), ctx}
}

// writeRaw writes a raw block of the first day.
func writeRaw(t *testing.T, dir string, all churn) *block.Manifest {
	head, err := build.NewHead(t.TempDir())
	require.NoError(t, err)
	defer head.Close()
	app := head.Appender(t.Context())
	for _, s := range all {
		_, err := app.Append(0, s.labels, s.t, 1)
		require.NoError(t, err)
	}
	require.NoError(t, app.Commit())

	in := build.Input{To: day, TSDBBlocks: []tsdb.BlockReader{head}, Sources: []ulid.ULID{ulid.Make()}}
	m, err := build.Write(t.Context(), build.Output{Dir: dir}, in)
	require.NoError(t, err)
	return m
}

func liveHeap() int64 {
	runtime.GC()
	runtime.GC() // The contents of a sync.Pool survive one cycle.
	var stats runtime.MemStats
	runtime.ReadMemStats(&stats)
	return int64(stats.HeapAlloc)
}

// The cache's limit holds only if it counts all that its entries keep alive.
func TestMetadataBytesMatchesHeap(t *testing.T) {
	type resultKey struct{}
	for _, c := range []struct {
		name         string
		pods         int
		resultBytes  int // The context of an API request refers to its result.
		queryPadding int // The names in a matcher are substrings of the query.
	}{
		{name: "small block", pods: 1},
		{name: "large block", pods: 100},
		{name: "large result", pods: 1, resultBytes: 1 << 20},
		{name: "long query", pods: 1, queryPadding: 200 << 10},
	} {
		t.Run(c.name, func(t *testing.T) {
			dir := t.TempDir()
			ranges := scan.FullRanges([]*block.Manifest{writeRaw(t, dir, newChurn(0, c.pods))})

			// Many readers make other changes of the heap negligible.
			readers := make([]*scan.Reader, 50)
			var counted int64
			for i := range readers {
				readers[i] = scan.NewReader(contextDir{scan.Dir(dir)}, 1<<30, nil)
				ctx := context.WithValue(t.Context(), resultKey{}, make([]byte, c.resultBytes))
				query := `gpu{team="0"}` + strings.Repeat(" ", c.queryPadding)
				req := scantest.Request("t", 0, day, selector(t, query)...)
				found, err := scantest.Select(ctx, scan.Blocks{Reader: readers[i], Ranges: ranges}, req)
				require.NoError(t, err)
				require.NotEmpty(t, found)
				counted += readers[i].MetadataBytes()
			}

			withReaders := liveHeap()
			clear(readers)
			held := withReaders - liveHeap()
			runtime.KeepAlive(readers)
			t.Logf("the caches count %d bytes, and hold %d", counted, held)
			require.InEpsilon(t, counted, held, 0.3)
		})
	}
}
