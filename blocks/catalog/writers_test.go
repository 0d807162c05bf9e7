package catalog

import (
	"context"
	"io"
	"os"
	"path/filepath"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/prometheus/tsdb"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/bucket"
)

// unconditionalBucket ignores the condition of a commit. It honors those of all other objects, and so passes a probe.
type unconditionalBucket struct{ objstore.Bucket }

func (b unconditionalBucket) Upload(
	ctx context.Context, name string, r io.Reader, o ...objstore.ObjectUploadOption,
) error {
	if filepath.Ext(name) == ".gz" {
		time.Sleep(time.Second) // Lets all other writers catch up.
		o = nil
	}
	return b.Bucket.Upload(ctx, name, r, o...)
}

func TestProcessSerializesItsCommits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const writers = 5
		mem := objstore.NewInMemBucket()
		c := New(unconditionalBucket{mem})
		var wg sync.WaitGroup
		for range writers {
			wg.Go(func() {
				_, err := c.Update(t.Context(), "t", Because(KindUpload, ""))
				assert.NoError(t, err)
			})
		}
		wg.Wait()
		v, err := New(mem).Read(t.Context(), "t")
		require.NoError(t, err)
		require.EqualValues(t, writers, v.Number)
	})
}

func TestStuckCommitHoldsUpOnlyItsTenant(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := New(objstore.NewInMemBucket())
		go func() {
			_, _ = c.Update(t.Context(), "stuck", func(*Version) (*Commit, error) {
				<-t.Context().Done()
				return nil, nil
			})
		}()
		synctest.Wait()
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		require.NoError(t, c.Create(ctx, "other"))
		require.ErrorIs(t, c.Create(ctx, "stuck"), context.DeadlineExceeded)
	})
}

// An ingester deletes its copy of a block that MissingTSDBBlocks finds.
func TestBlockOfAnOverwrittenCommitIsNotVerified(t *testing.T) {
	mem := objstore.NewInMemBucket()
	c := New(mem)
	m := publishDay(t, c, 0)
	metas := []tsdb.BlockMeta{{MinTime: m.From, MaxTime: m.To, Compaction: tsdb.BlockMetaCompaction{Sources: m.Sources}}}
	missing, err := c.MissingTSDBBlocks(t.Context(), "t", metas)
	require.NoError(t, err)
	require.Empty(t, missing)

	require.NoError(t, mem.Delete(t.Context(), CommitName("t", c.Known("t").Number)))
	mustCommit(t, New(mem), Commit{Reason: "second winner"})
	_, err = c.MissingTSDBBlocks(t.Context(), "t", metas)
	require.ErrorIs(t, err, ErrDamaged)
}

func TestStrayFilesAreNotTenants(t *testing.T) {
	c := New(objstore.NewInMemBucket())
	c.Dir = t.TempDir()
	for _, tenant := range []string{".hidden", "a"} {
		require.NoError(t, c.Create(t.Context(), tenant))
	}
	for _, name := range []string{
		".DS_Store", "Thumbs.db", "._a", "@eaDir/a", ".Trashes/501/a", "notes/catalog",
		"without-catalog/manifests/a.json",
	} {
		require.NoError(t, bucket.WriteObject(t.Context(), c.Bucket, block.RootPrefix+"/"+name, nil))
	}
	require.NoError(t, os.WriteFile(filepath.Join(c.Dir, "._a.json"), []byte("junk"), 0o666))

	tenants, err := c.Tenants(t.Context())
	require.NoError(t, err)
	require.Equal(t, []string{".hidden", "a", "without-catalog"}, tenants)
}

func TestUnreadableCopyIsNeitherAbsentNorReplaced(t *testing.T) {
	running := New(objstore.NewInMemBucket())
	running.Dir = t.TempDir()
	require.NoError(t, running.Create(t.Context(), "a"))
	path := filepath.Join(running.Dir, "a.json")
	require.NoError(t, os.WriteFile(path, []byte("{"), 0o666))

	restarted := New(running.Bucket)
	restarted.Dir = running.Dir
	_, err := restarted.Read(t.Context(), "a")
	require.ErrorContains(t, err, path)
	content, err := os.ReadFile(path)
	require.NoError(t, err)
	require.Equal(t, "{", string(content))

	require.NoError(t, os.Remove(path))
	_, err = restarted.Read(t.Context(), "a")
	require.NoError(t, err)
}
