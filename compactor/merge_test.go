package compactor

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build/buildtest"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/catalog/catalogtest"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
)

// A block in these tests has three objects, which Manifest.Objects lists in this order: the series table, a data file
// and the manifest. countRawObjects thus returns 3 per block. uploadRange writes 24 samples.
//
// testDay is three days ago, but wait periods count from the creation of a block, by the real clock. Most tests
// therefore compact at times after time.Now. A replaced block keeps its objects for DeletionDelay (2h), which is why a
// pass follows three or four hours later. compactWithBackfill ends at hour 48, so its callers go on from there.

// uploadRange uploads one series for the given 2h range of testDay.
func (env *testEnv) uploadRange(rangeIdx int, gpu string) {
	ls := labels.FromStrings("__name__", "util", "gpu", gpu)
	buildtest.Upload(env.t, env.bucket, tenant, blocktest.Write(env.t, func(app storage.AppenderV2) {
		for k := range 24 {
			ts := testDay.Add(time.Duration(rangeIdx)*2*time.Hour + time.Duration(k)*5*time.Minute).UnixMilli()
			_, err := app.Append(0, ls, 0, ts, float64(k), nil, nil, storage.AppendV2Options{})
			require.NoError(env.t, err)
		}
	}))
}

// dailyBlock returns the fully compacted block for testDay, or nil if there is none.
func (env *testEnv) dailyBlock(replicaLabels ...string) *block.Manifest {
	env.t.Helper()
	blocks, err := catalogtest.Raw(env.t.Context(), env.bucket, tenant)
	require.NoError(env.t, err)
	compacted := catalogtest.Current(catalogtest.Periods(blocks, replicaLabels...), 0)
	day := block.TimeRange{From: testDay.UnixMilli(), To: testDay.Add(24 * time.Hour).UnixMilli()}
	if len(compacted) == 0 || compacted[0].TimeRange() != day {
		return nil
	}
	return compacted[0]
}

func (env *testEnv) downsampledBlocks() []*block.Manifest {
	env.t.Helper()
	listing, err := catalogtest.Load(env.t.Context(), env.bucket, tenant)
	require.NoError(env.t, errors.Join(err, listing.RawDamage, listing.DownsampledDamage))
	return listing.Downsampled
}

// countRawObjects counts the tenant's objects, excluding commits, manifest backups and downsampled blocks.
func (env *testEnv) countRawObjects() (n int) {
	require.NoError(env.t, env.bucket.Iter(env.t.Context(), block.TenantPrefix(tenant)+"/", func(name string) error {
		isDownsampled := regexp.MustCompile("/downsampled/|/resolution=(5m|1h)/").MatchString(name)
		_, isBackup := catalog.BackupOf(tenant, name)
		if !strings.HasSuffix(name, "/") && !isDownsampled && !isBackup && !strings.Contains(name, "/catalog/") {
			n++
		}
		return nil
	}, objstore.WithRecursiveIter()))
	return n
}

// compactAt sets the clock of c to now and runs it until it is idle.
func (env *testEnv) compactAt(c *Compactor, now time.Time) {
	c.opts.Now = func() time.Time { return now }
	for i := 0; c.RunOnce(env.t.Context()); i++ {
		require.Less(env.t, i, 100, "compaction does not converge")
	}
}

// Backfill produces a new version of the daily block after smallMergeWaitPeriod.
func TestDailyBlockLifecycle(t *testing.T) {
	bkt, err := bucket.OpenDir(t.TempDir())
	require.NoError(t, err)
	env := &testEnv{t: t, bucket: bkt}
	for rangeIdx := range 12 {
		env.uploadRange(rangeIdx, "0")
	}
	c := env.newCompactor(afterWait)
	// uploadGracePeriod lasts until 3.5 hours after the day. By soon, WaitPeriod (20m) has passed too.
	env.compactAt(c, testDay.Add(25*time.Hour))
	require.Nil(t, env.dailyBlock(), "within the upload grace period")
	soon := time.Now().Add(time.Hour)
	env.compactAt(c, soon)
	first := env.dailyBlock()
	require.NotNil(t, first)
	require.EqualValues(t, 12*24, first.Samples)
	require.Len(t, first.Sources, 12)
	require.Equal(t, 13*3, env.countRawObjects(), "12 inputs and one output, with three objects each")

	// This adds a twelfth to the day. Anything under 10% is a small merge.
	env.uploadRange(3, "1")
	require.Nil(t, env.dailyBlock(), "backfill is not merged yet")
	env.compactAt(c, soon)
	require.Nil(t, env.dailyBlock(), "within the backfill wait period")
	later := soon.Add(c.cfg.smallMergeWaitPeriod)
	env.compactAt(c, later)
	second := env.dailyBlock()
	require.NotNil(t, second)
	require.EqualValues(t, 13*24, second.Samples)
	require.GreaterOrEqual(t, env.countRawObjects(), 6, "queries may still read the first version")
	env.compactAt(c, later.Add(3*time.Hour))
	require.Equal(t, 3, env.countRawObjects(), "first version must be deleted")
}

// The block with both HA replicas is deleted after HAReplicaRetention, while its deduplicated version is kept.
func TestHAReplicaRetention(t *testing.T) {
	env := &testEnv{t: t, bucket: newMemBucket()}
	// Twelve ranges fill testDay, and the thirteenth begins a second day.
	for rangeIdx := range 13 {
		buildtest.Upload(env.t, env.bucket, tenant, blocktest.Write(env.t, func(app storage.AppenderV2) {
			for k := range 24 {
				for haReplica := range 2 {
					ts := testDay.Add(time.Duration(rangeIdx)*2*time.Hour + time.Duration(k)*5*time.Minute).UnixMilli()
					ls := labels.FromStrings("__name__", "util", "replica", fmt.Sprint(haReplica))
					_, err := app.Append(0, ls, 0, ts+int64(haReplica), float64(k), nil, nil, storage.AppendV2Options{})
					require.NoError(env.t, err)
				}
			}
		}))
	}
	c := env.newCompactor(afterWait)
	c.opts.ReplicaLabels = func(string) []string { return []string{"other", "replica"} }
	now := time.Now().Add(time.Hour)
	env.compactAt(c, now)
	deduplicated := env.dailyBlock("other", "replica")
	require.NotNil(t, deduplicated)
	require.Equal(t, []string{"replica"}, deduplicated.RemovedReplicaLabels)
	require.EqualValues(t, 12*24, deduplicated.Samples)
	require.EqualValues(t, 2*12*24, env.dailyBlock().Samples)
	env.compactAt(c, now.Add(4*time.Hour))
	require.Equal(t, 12, env.countRawObjects(), "two days with two versions each, and three objects per block")

	// At hidden, the compactor begins to drop the first day's HA replicas, which can be undone until final.
	hidden := testDay.Add(24*time.Hour + c.cfg.HAReplicaRetention + 1)
	final := hidden.Add(catalog.DefaultUndoWindow)
	env.compactAt(c, hidden)
	env.compactAt(c, final.Add(-1))
	require.NotNil(t, env.dailyBlock())
	env.compactAt(c, final)
	require.Nil(t, env.dailyBlock())
	require.Equal(t, 12, env.countRawObjects(), "queries may still read the files")
	env.compactAt(c, final.Add(3*time.Hour))
	require.Equal(t, deduplicated, env.dailyBlock("other", "replica"))
	require.Equal(t, 9, env.countRawObjects())
	c.opts.ReplicaLabels = func(string) []string { return []string{"other"} } // Too late: the original block is deleted.
	env.compactAt(c, final.Add(7*time.Hour))
	require.Equal(t, 9, env.countRawObjects())
}

func TestRebuildBlockWithMissingFile(t *testing.T) {
	bkt, err := bucket.OpenDir(t.TempDir())
	require.NoError(t, err)
	env := &testEnv{t: t, bucket: bkt}
	env.uploadRange(0, "0")
	env.uploadRange(1, "0")
	c := env.newCompactor(afterWait)
	now := time.Now().Add(time.Hour)
	env.compactAt(c, now)
	first := env.dailyBlock()
	require.NotNil(t, first)

	require.NoError(t, env.bucket.Delete(t.Context(), first.Objects(tenant)[1]))
	for hours := 1; hours < 6; hours++ {
		env.compactAt(c, now.Add(time.Duration(hours)*time.Hour))
	}
	require.NoError(t, catalog.Fetch(t.Context(), env.bucket, tenant, "", env.dailyBlock()))
	require.Equal(t, 3, env.countRawObjects())
}

// compactWithBackfill builds a daily block, lets its inputs be deleted, then merges backfill into a second version.
func (env *testEnv) compactWithBackfill(c *Compactor, now time.Time) (first, second *block.Manifest) {
	env.uploadRange(0, "0")
	env.uploadRange(1, "0")
	env.compactAt(c, now)
	env.compactAt(c, now.Add(4*time.Hour))
	first = env.dailyBlock()
	require.NotNil(env.t, first)
	require.Equal(env.t, 3, env.countRawObjects())
	env.uploadRange(2, "1")
	env.compactAt(c, now.Add(48*time.Hour))
	second = env.dailyBlock()
	require.EqualValues(env.t, 3*24, second.Samples)
	return first, second
}

// If a new daily block is corrupt, the blocks that it replaced are kept and merged again.
func TestCorruptBlockDoesNotSupersede(t *testing.T) {
	for _, tc := range []struct {
		name    string
		corrupt func(env *testEnv, object string)
	}{
		{"missing", func(env *testEnv, object string) { require.NoError(env.t, env.bucket.Delete(env.t.Context(), object)) }},
		{"bit flip", func(env *testEnv, object string) {
			env.modifyObject(object, func(b []byte) []byte {
				b[len(b)/2] ^= 1
				return b
			})
		}},
		{"truncated", func(env *testEnv, object string) {
			env.modifyObject(object, func(b []byte) []byte { return b[:len(b)/2] })
		}},
	} {
		t.Run(tc.name, func(t *testing.T) {
			env := &testEnv{t: t, bucket: newMemBucket()}
			now := time.Now().Add(time.Hour)
			c := env.newCompactor(now)
			_, second := env.compactWithBackfill(c, now)
			tc.corrupt(env, second.Objects(tenant)[1])
			c = env.newCompactor(now)
			for hours := 49; hours < 60; hours++ {
				env.compactAt(c, now.Add(time.Duration(hours)*time.Hour))
			}
			rebuilt := env.dailyBlock()
			require.NotNil(t, rebuilt)
			require.EqualValues(t, 3*24, rebuilt.Samples)
			require.NoError(t, catalog.Fetch(t.Context(), env.bucket, tenant, "", rebuilt))
			require.Equal(t, 3, env.countRawObjects())
		})
	}
}

// The file list of a corrupt or newer-format manifest is unknown, so cleanup must keep all files of its day.
func TestCleanupKeepsFilesOfCorruptManifest(t *testing.T) {
	env := &testEnv{t: t, bucket: newMemBucket()}
	now := time.Now().Add(time.Hour)
	c := env.newCompactor(now)
	_, second := env.compactWithBackfill(c, now)
	env.compactAt(c, now.Add(49*time.Hour))
	env.compactAt(c, now.Add(52*time.Hour))
	require.Equal(t, 3, env.countRawObjects())
	r, err := env.bucket.Get(t.Context(), second.Name())
	require.NoError(t, err)
	original, err := io.ReadAll(r)
	require.NoError(t, err)
	require.NoError(t, catalog.DeleteObjects(t.Context(), env.bucket, []string{second.Name()})) // Also deletes the backup.
	require.NoError(t, env.bucket.Upload(t.Context(), second.Name(), bytes.NewReader(original[1:])))

	env.uploadRange(3, "2")
	c = env.newCompactor(now)
	// These 350 hours outlast uploadTimeout and the undo window (168h), after which orphans would have been deleted.
	for hours := 100; hours < 500; hours += 50 {
		env.compactAt(c, now.Add(time.Duration(hours)*time.Hour))
	}
	require.NoError(t, env.bucket.Upload(t.Context(), second.Name(), bytes.NewReader(original)))
	for hours := 510; hours < 520; hours++ {
		env.compactAt(c, now.Add(time.Duration(hours)*time.Hour))
	}
	require.EqualValues(t, 4*24, env.dailyBlock().Samples)
}

// A block with a missing file is kept if no other block has its data, and is merged once the file is restored.
func TestRestoredFileIsReused(t *testing.T) {
	env := &testEnv{t: t, bucket: newMemBucket()}
	now := time.Now().Add(time.Hour)
	c := env.newCompactor(now)
	_, second := env.compactWithBackfill(c, now)
	env.compactAt(c, now.Add(49*time.Hour))
	env.compactAt(c, now.Add(52*time.Hour))
	object := second.Objects(tenant)[1]
	r, err := env.bucket.Get(t.Context(), object)
	require.NoError(t, err)
	content, err := io.ReadAll(r)
	require.NoError(t, err)
	require.NoError(t, env.bucket.Delete(t.Context(), object))
	env.uploadRange(3, "2")
	env.compactAt(c, now.Add(100*time.Hour))
	require.NoError(t, env.bucket.Upload(t.Context(), object, bytes.NewReader(content)))
	// recheckUnreadable finds the restored file within recheckInterval (24h). The rest of the loop is slack.
	for hours := 101; hours < 340; hours += 12 {
		env.compactAt(c, now.Add(time.Duration(hours)*time.Hour))
	}
	require.EqualValues(t, 4*24, env.dailyBlock().Samples)
	require.Equal(t, 3, env.countRawObjects())
}

// A compactor that finds a block corrupt rebuilds it, although another one owns the job.
func TestBlockRepairedByCleaner(t *testing.T) {
	env := &testEnv{t: t, bucket: newMemBucket()}
	buildtest.Upload(t, env.bucket, tenant, blocktest.Write(t, func(app storage.AppenderV2) {
		for _, haReplica := range []string{"a", "b"} {
			ls := labels.FromStrings("__name__", "util", "replica", haReplica)
			_, err := app.Append(0, ls, 0, testDay.UnixMilli(), 1, nil, nil, storage.AppendV2Options{})
			require.NoError(t, err)
		}
	}))
	now := time.Now().Add(time.Hour)
	cleaner := env.newCompactor(now)
	writer := env.newCompactor(now)
	// The owner of the bare tenant key runs the cleanup. All other keys belong to jobs that write blocks.
	cleaner.opts.Owns = func(key string) bool { return key == tenant }
	writer.opts.Owns = func(key string) bool { return key != tenant }
	replicaLabels := func(string) []string { return []string{"replica"} }
	cleaner.opts.ReplicaLabels = replicaLabels
	writer.opts.ReplicaLabels = replicaLabels
	env.compactAt(writer, now)
	deduplicated := env.dailyBlock("replica")
	require.NotNil(t, deduplicated)
	require.NoError(t, env.bucket.Delete(t.Context(), deduplicated.Objects(tenant)[0]))
	for hours := 1; hours < 20; hours++ {
		env.compactAt(cleaner, now.Add(time.Duration(hours)*time.Hour))
		env.compactAt(writer, now.Add(time.Duration(hours)*time.Hour))
		// The cleaner misses the file in findOrphans, and task.alone lets it run the job. Five hours is a loose bound.
		if hours > 5 {
			require.Equal(t, deduplicated.Samples, env.dailyBlock("replica").Samples)
			require.NoError(t, catalog.Fetch(t.Context(), env.bucket, tenant, "", env.dailyBlock("replica")))
		}
	}
	require.Empty(t, cleaner.corrupt)
}

// Uploading an orphaned object again restarts its deletion delay.
func TestCleanupOfRetriedUpload(t *testing.T) {
	env := &testEnv{t: t, bucket: newMemBucket()}
	now := time.Now().Add(time.Hour)
	c := env.newCompactor(now)
	// Without an undo window, an orphan is deleted as soon as it has been unchanged for uploadTimeout, two hours.
	c.opts.Catalog.UndoWindow = 0
	env.uploadRange(0, "0")
	env.compactAt(c, now)
	object := block.TenantPrefix(tenant) + "/resolution=raw/series/period=" + testDay.Format(time.DateOnly) +
		"/" + strings.Repeat("0", 32) + ".orphan.parquet"
	upload := func() { require.NoError(t, env.bucket.Upload(t.Context(), object, strings.NewReader("x"))) }
	upload()
	env.compactAt(c, now.Add(time.Hour))
	upload()
	env.compactAt(c, now.Add(4*time.Hour))
	// The orphan was first seen at hour 1, but its new modification time has restarted the two hours at hour 4.
	require.Equal(t, 4, env.countRawObjects())
	env.compactAt(c, now.Add(7*time.Hour))
	require.Equal(t, 3, env.countRawObjects())
}

func TestRetryAfterUploadFailure(t *testing.T) {
	inner := objstore.NewInMemBucket()
	env := &testEnv{t: t, bucket: &bucket.Client{Bucket: inner}}
	for rangeIdx := range 2 {
		env.uploadRange(rangeIdx, fmt.Sprint(rangeIdx))
	}
	bkt := &rejectingBucket{Bucket: inner, reject: true}
	env.bucket.Bucket = bkt
	c := env.newCompactor(afterWait)
	env.compactAt(c, afterWait)
	require.Nil(t, env.dailyBlock())
	require.Positive(t, bkt.rejected)
	bkt.reject = false
	env.compactAt(c, afterWait.Add(time.Minute))
	require.NotNil(t, env.dailyBlock())
}

// rejectingBucket fails block uploads while reject is set.
type rejectingBucket struct {
	objstore.Bucket
	reject   bool
	rejected int
}

func (b *rejectingBucket) Upload(
	ctx context.Context, name string, r io.Reader, options ...objstore.ObjectUploadOption,
) error {
	if b.reject && strings.HasPrefix(name, "__varve__/blocks/") {
		b.rejected++
		return fmt.Errorf("upload %s: quota exceeded", name)
	}
	return b.Bucket.Upload(ctx, name, r, options...)
}

// If two inputs were built from the same TSDB block, the deduplicated output must not list that source twice. With more
// sources than the non-deduplicated output, it would wrongly supersede it.
func TestMergeWithSharedSource(t *testing.T) {
	env := &testEnv{t: t, bucket: newMemBucket()}
	for ingester := range byte(2) {
		dir := blocktest.Write(t, func(app storage.AppenderV2) {
			for _, haReplica := range []string{"a", "b"} {
				ls := labels.FromStrings("__name__", "util", "replica", haReplica)
				_, err := app.Append(0, ls, 0, testDay.UnixMilli()+int64(ingester), 1, nil, nil, storage.AppendV2Options{})
				require.NoError(t, err)
			}
		})
		data, err := os.ReadFile(filepath.Join(dir, bucket.MetaFile))
		require.NoError(t, err)
		meta, err := bucket.ParseMeta(data)
		require.NoError(t, err)
		// Each block has a source of its own and one that both share, which makes three.
		meta.Compaction.Sources = []ulid.ULID{{0, 1, ingester}, {0, 2}}
		require.NoError(t, bucket.WriteMeta(meta, dir))
		buildtest.Upload(t, env.bucket, tenant, dir, "replica")
	}
	c := env.newCompactor(afterWait)
	c.opts.ReplicaLabels = func(string) []string { return []string{"replica"} }
	env.compactAt(c, afterWait)
	require.NotNil(t, env.dailyBlock("replica"))
	live := env.liveBlocks()
	require.Len(t, live, 1)
	require.Empty(t, live[0].RemovedReplicaLabels)
	require.Len(t, live[0].Sources, 3)
}

// Downsampled blocks are built with the daily block and rebuilt after backfill or if they are missing.
func TestDownsampling(t *testing.T) {
	env := &testEnv{t: t, bucket: newMemBucket()}
	now := time.Now().Add(time.Hour)
	c := env.newCompactor(now)
	resolutions := func(samples int64) (all []time.Duration) {
		for _, m := range env.downsampledBlocks() {
			require.NoError(t, catalog.Fetch(t.Context(), env.bucket, tenant, "", m))
			if m.Samples == samples {
				all = append(all, time.Duration(m.Resolution)*time.Millisecond)
			}
		}
		return all
	}
	_, second := env.compactWithBackfill(c, now)
	require.Equal(t, []time.Duration{time.Hour}, resolutions(second.Samples))
	env.compactAt(c, now.Add(52*time.Hour))
	require.Len(t, env.downsampledBlocks(), 2, "first versions must be deleted")

	for _, m := range env.downsampledBlocks() {
		require.NoError(t, catalogtest.Remove(t.Context(), env.bucket, tenant, m))
	}
	env.compactAt(c, now.Add(53*time.Hour))
	require.Equal(t, []time.Duration{time.Hour}, resolutions(second.Samples))
	require.Equal(t, second.Name(), env.dailyBlock().Name())
}

// retainedDownsampled returns those of the downsampled blocks that no other supersedes, in the same order.
func retainedDownsampled(blocks []*block.Manifest) []*block.Manifest {
	redundant := catalogtest.Periods(blocks).Redundant()
	return slices.DeleteFunc(slices.Clone(blocks), func(m *block.Manifest) bool { return slices.Contains(redundant, m) })
}
