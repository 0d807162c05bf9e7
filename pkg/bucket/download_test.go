package bucket

import (
	"path"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/pkg/series"
)

func TestTSDBFileSizeMismatch(t *testing.T) {
	ctx, bkt := t.Context(), objstore.NewInMemBucket()
	meta := &Meta{Thanos: Thanos{Files: []File{{RelPath: IndexFile, SizeBytes: 4}, {RelPath: MetaFile}}}}
	index := path.Join(meta.ULID.String(), IndexFile)

	require.NoError(t, bkt.Upload(ctx, index, strings.NewReader("1234")))
	require.NoError(t, CheckTSDBFiles(ctx, bkt, meta))
	require.NoError(t, DownloadTSDBBlock(ctx, bkt, meta, t.TempDir()))

	require.NoError(t, bkt.Upload(ctx, index, strings.NewReader("123")))
	require.Equal(t, series.Corrupt, series.KindOf(CheckTSDBFiles(ctx, bkt, meta)))
	require.Equal(t, series.Corrupt, series.KindOf(DownloadTSDBBlock(ctx, bkt, meta, t.TempDir())))
}
