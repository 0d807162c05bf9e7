// Package blocktest provides TSDB block fixtures and a fake S3 server for tests.
package blocktest

import (
	"context"
	"log/slog"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/chunks"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/bucket"
)

// Write creates a TSDB block from the samples that fill appends and returns its directory.
func Write(t testing.TB, fill func(storage.AppenderV2)) string {
	t.Helper()
	opts := tsdb.DefaultHeadOptions()
	opts.ChunkDirRoot = t.TempDir()
	// The appender rejects samples more than half a chunk range older than its first, so make the range long.
	opts.ChunkRange = (1000 * time.Hour).Milliseconds()
	opts.StripeSize = 64 // The defaults take longer to allocate than most blocks take to write.
	opts.ChunkWriteBufferSize = chunks.MinWriteBufferSize
	// These three options make the block keep start timestamps (ST).
	opts.EnableSTStorage.Store(true)
	opts.EnableHistogramSTEncoding.Store(true)
	opts.FloatChunkEncoding.Store(uint32(chunkenc.EncXOR2))
	head, err := tsdb.NewHead(nil, nil, nil, nil, opts, nil)
	require.NoError(t, err)
	defer head.Close()

	app := head.AppenderV2(context.Background())
	fill(app)
	require.NoError(t, app.Commit())

	log := slog.New(slog.DiscardHandler)
	compactor, err := tsdb.NewLeveledCompactor(context.Background(), nil, log, []int64{opts.ChunkRange}, nil, nil)
	require.NoError(t, err)
	parent := t.TempDir()
	ids, err := compactor.Write(parent, head, head.MinTime(), head.MaxTime()+1, nil)
	require.NoError(t, err)
	require.Len(t, ids, 1)
	return filepath.Join(parent, ids[0].String())
}

// Clone copies the TSDB block in dir under a new ULID and returns the new directory.
// The copy keeps the Compaction.Sources of the original.
func Clone(t testing.TB, dir string) string {
	t.Helper()
	id := ulid.MustNew(ulid.Now(), ulid.DefaultEntropy())
	clone := filepath.Join(t.TempDir(), id.String())
	require.NoError(t, os.CopyFS(clone, os.DirFS(dir)))
	meta, err := bucket.ReadMetaFile(clone)
	require.NoError(t, err)
	meta.ULID = id
	require.NoError(t, bucket.WriteMeta(meta, clone))
	return clone
}
