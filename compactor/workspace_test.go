package compactor

import (
	"context"
	"fmt"
	"io"
	"io/fs"
	"math"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
	"github.com/varvedb/varve/pkg/disk/disktest"
)

// observedBucket calls a function before each download or upload of a Parquet file.
type observedBucket struct {
	objstore.Bucket
	observe func(name string, isUpload bool)
}

func (b observedBucket) Get(ctx context.Context, name string) (io.ReadCloser, error) {
	if strings.HasSuffix(name, ".parquet") {
		b.observe(name, false)
	}
	return b.Bucket.Get(ctx, name)
}

func (b observedBucket) Upload(ctx context.Context, name string, r io.Reader, o ...objstore.ObjectUploadOption) error {
	if strings.HasSuffix(name, ".parquet") {
		b.observe(name, true)
	}
	return b.Bucket.Upload(ctx, name, r, o...)
}

// observedCompactor returns a compactor whose transfers are reported to observe.
func (env *testEnv) observedCompactor(observe func(name string, isUpload bool)) *Compactor {
	observed := &testEnv{t: env.t, bucket: &bucket.Client{Bucket: observedBucket{env.bucket, observe}}}
	return observed.newCompactor(afterWait)
}

func TestWorkspaceHoldsOnlyCurrentFiles(t *testing.T) {
	const metrics, inputs = 6, 2
	env := &testEnv{t: t, bucket: newMemBucket()}
	for input := range int64(inputs) {
		b, err := tsdb.OpenBlock(nil, blocktest.Write(t, func(app storage.AppenderV2) {
			for i := range metrics {
				ls := labels.FromStrings("__name__", fmt.Sprint("m", i))
				for k := range int64(70_000) { // Enough for a file of its own.
					ts := testDay.UnixMilli() + input*2*hour + 100*k
					_, _ = app.Append(0, ls, 0, ts, math.Sqrt(float64(k+int64(i))), nil, nil, storage.AppendV2Options{})
				}
			}
		}), nil, nil)
		require.NoError(t, err)
		shipper := build.Shipper{Ranges: block.Ranges(2 * hour), TargetFileSize: 1}
		written, err := shipper.Upload(t.Context(), catalog.New(env.bucket), tenant, t.TempDir(), b)
		require.NoError(t, err)
		require.Len(t, written[0].Data, metrics)
		require.NoError(t, b.Close())
	}
	var c *Compactor
	peak := 0
	downloads := map[string]int{}
	c = env.observedCompactor(func(name string, isUpload bool) {
		files := 0
		require.NoError(t, filepath.WalkDir(c.cfg.Dir, func(path string, _ fs.DirEntry, err error) error {
			if strings.HasSuffix(path, ".parquet") {
				files++
			}
			return err
		}))
		peak = max(peak, files)
		if !isUpload {
			downloads[name]++
		}
	})
	shipped := env.liveBlocks()
	env.compactAt(c, afterWait)
	require.EqualValues(t, metrics*inputs*70_000, env.dailyBlock().Samples)
	require.LessOrEqual(t, peak, 2*inputs+1, "a series table and a data file per input, and an output")
	for _, m := range shipped {
		// The Parquet files come first. The manifest, which is last, is not observed.
		for _, name := range m.Objects(tenant)[:len(m.Files())] {
			require.Equal(t, 1, downloads[name], name)
		}
	}
}

func TestJobLeavesDiskSpace(t *testing.T) {
	env := &testEnv{t: t, bucket: newMemBucket()}
	env.uploadRange(0, "0")
	c := env.newCompactor(afterWait)
	c.cfg.MinFreeDisk = 1 << 60
	_, _, err := c.compactTenant(t.Context(), tenant, &tenantState{})
	require.ErrorContains(t, err, "insufficient disk space")
	// A full disk must not be blamed on the input blocks.
	require.Empty(t, c.corrupt)
}

func TestRunningJobYieldsDiskSpace(t *testing.T) {
	dir := disktest.Volume(t, 4<<20)
	synctest.Test(t, func(t *testing.T) {
		env := &testEnv{t: t, bucket: newMemBucket()}
		env.uploadRange(0, "0")
		wal := filepath.Join(dir, "wal")
		c := env.observedCompactor(func(name string, isUpload bool) {
			if isUpload && strings.HasSuffix(name, ".parquet") {
				// Leave less than MinFreeDisk of the 4 MiB, and give disk.Guard time to notice.
				require.NoError(t, os.WriteFile(wal, make([]byte, 3<<20), 0o666))
				time.Sleep(5 * time.Second)
			}
		})
		c.cfg.Dir = filepath.Join(dir, "compactor")
		c.cfg.MinFreeDisk = 2 << 20
		_, _, err := c.compactTenant(t.Context(), tenant, &tenantState{})
		require.ErrorContains(t, err, "insufficient disk space")
		require.Empty(t, c.corrupt)
		left, err := os.ReadDir(c.cfg.Dir)
		require.NoError(t, err)
		require.Empty(t, left)
	})
}

func TestBlockWithDeletedFileIsNotPublished(t *testing.T) {
	env := &testEnv{t: t, bucket: newMemBucket()}
	env.uploadRange(0, "0")
	previous := ""
	c := env.observedCompactor(func(name string, isUpload bool) {
		if isUpload {
			_ = env.bucket.Delete(t.Context(), previous) // The first upload has no predecessor to delete.
			previous = name
		}
	})
	_, _, err := c.compactTenant(t.Context(), tenant, &tenantState{})
	require.ErrorContains(t, err, "deleted after their upload")
	require.Nil(t, env.dailyBlock())
}

// Another compactor's cleanup spares the files of a job that takes ten hours, but not those of an abandoned one.
func TestCleanupSparesActiveUploads(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		env := &testEnv{t: t, bucket: newMemBucket()}
		upload := func(name string) (exists func() bool) {
			name = block.TenantPrefix(tenant) + "/" + name
			require.NoError(t, env.bucket.Upload(t.Context(), name, strings.NewReader("")))
			return func() bool {
				ok, _ := env.bucket.Exists(t.Context(), name)
				return ok
			}
		}
		cleaner := env.newCompactor(time.Now())
		cleaner.opts.Catalog.UndoWindow = 0
		require.NoError(t, cleaner.opts.Catalog.Create(t.Context(), tenant))
		cleanUpFor := func(hours int) {
			for range 6 * hours {
				time.Sleep(10 * time.Minute)
				env.compactAt(cleaner, time.Now())
			}
		}
		// Files with the same id belong to one upload, which is abandoned after two hours without a new file.
		file := func(n int, id string) string { return fmt.Sprintf("resolution=raw/%032d.%s.parquet", n, id) }
		active := upload(file(99, "aa"))
		abandoned := upload(file(99, "bb"))
		// Varve generates no such name, so cleanup must leave the file alone.
		foreign := upload("resolution=raw/mine.parquet")
		for hour := range 10 {
			upload(file(hour, "aa"))
			cleanUpFor(1)
		}
		require.True(t, active())
		require.False(t, abandoned())
		cleanUpFor(2)
		require.False(t, active())
		require.True(t, foreign())
	})
}

func TestFailingJobLeavesNoFiles(t *testing.T) {
	env := newReplicatedEnv(t, newMemBucket())
	// Corrupt the first data file. Object 0 is the series table.
	env.modifyObject(env.liveBlocks()[0].Objects(tenant)[1], func(b []byte) []byte {
		b[10]++
		return b
	})
	_, _, err := env.newCompactor(afterWait).compactTenant(t.Context(), tenant, &tenantState{})
	require.ErrorContains(t, err, "corrupt")
	env.requireNoOrphans()
}
