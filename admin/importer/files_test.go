package importer

import (
	"path"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/series"
)

func TestFileSizeMismatch(t *testing.T) {
	ctx := t.Context()
	bkt := objstore.NewInMemBucket()
	b := &sourceBlock{Meta: &bucket.Meta{}}
	b.Thanos.Files = []bucket.File{{RelPath: bucket.IndexFile, SizeBytes: 4}, {RelPath: bucket.MetaFile}}
	index := path.Join(b.ULID.String(), bucket.IndexFile)

	require.NoError(t, bkt.Upload(ctx, index, strings.NewReader("1234")))
	require.NoError(t, b.statFiles(ctx, bkt))
	require.NoError(t, b.download(ctx, bkt, t.TempDir()))

	require.NoError(t, bkt.Upload(ctx, index, strings.NewReader("123")))
	require.Equal(t, series.Corrupt, series.KindOf(b.download(ctx, bkt, t.TempDir())))
	require.Equal(t, series.Corrupt, series.KindOf(b.statFiles(ctx, bkt)))
}
