package compactor

import (
	"context"
	"errors"
	"io"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/build/buildtest"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/catalog/catalogtest"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
)

// Readers fall back to the manifest's backup and report the damage, and the compactor repairs it. Here and below, a
// second run three hours after the first passes the deletion delay (2 hours) of the blocks that the first has retired.
func TestDamagedManifestIsRestored(t *testing.T) {
	for _, tc := range []struct {
		name   string
		damage func(env *testEnv, manifest string)
	}{
		{"deleted", func(env *testEnv, manifest string) { require.NoError(t, env.bucket.Delete(t.Context(), manifest)) }},
		{"corrupt", func(env *testEnv, manifest string) {
			env.modifyObject(manifest, func(b []byte) []byte { return b[1:] })
		}},
	} {
		t.Run(tc.name, func(t *testing.T) {
			env := newReplicatedEnv(t, newMemBucket())
			c := env.newCompactor(afterWait)
			env.compactAt(c, afterWait)
			env.compactAt(c, afterWait.Add(3*time.Hour))
			manifest := env.liveBlocks()[0].Name()
			for range 2 { // The repair must restore the backup too.
				tc.damage(env, manifest)
				blocks, err := catalogtest.Raw(t.Context(), env.bucket, tenant)
				require.ErrorContains(t, err, manifest)
				require.Len(t, blocks, 1)
				require.NoError(t, blocks[0].Err())

				c = env.newCompactor(afterWait)
				env.compactAt(c, afterWait.Add(10*time.Hour))
				env.compactAt(c, afterWait.Add(20*time.Hour))
				env.requireSamples()
			}
		})
	}
}

// interleavingBucket calls interrupt before the nth upload or deletion.
type interleavingBucket struct {
	objstore.Bucket
	n         int
	interrupt func()
}

func (b *interleavingBucket) step() {
	b.n--
	if b.n == 0 {
		b.interrupt()
	}
}

func (b *interleavingBucket) Upload(
	ctx context.Context, name string, r io.Reader, options ...objstore.ObjectUploadOption,
) error {
	b.step()
	return b.Bucket.Upload(ctx, name, r, options...)
}

func (b *interleavingBucket) Delete(ctx context.Context, name string) error {
	b.step()
	return b.Bucket.Delete(ctx, name)
}

// One compactor wants to delete the block with both HA replicas in favor of the deduplicated one. The other has no
// replica label configured and wants to do the opposite. Wherever it interrupts the first, one block must remain.
func TestConcurrentCleanup(t *testing.T) {
	for n := 1; n <= 4; n++ {
		env := &testEnv{t: t, bucket: newMemBucket()}
		buildtest.Upload(t, env.bucket, tenant, blocktest.Write(t, func(app storage.AppenderV2) {
			for _, replica := range []string{"a", "b"} {
				ls := labels.FromStrings("__name__", "x", "replica", replica)
				_, err := app.Append(0, ls, 0, testDay.UnixMilli()+1000, 1, nil, nil, storage.AppendV2Options{})
				require.NoError(t, err)
			}
		}))
		first := env.newCompactor(afterWait)
		second := env.newCompactor(afterWait)
		first.opts.ReplicaLabels = func(string) []string { return []string{"replica"} }
		env.compactAt(first, afterWait)
		env.compactAt(first, afterWait.Add(3*time.Hour))

		// At expired, first begins to remove the block with the HA replicas. At due, the undo window ends and the block
		// can be retired. Three hours later, its objects can be deleted.
		expired := afterWait.Add(first.cfg.HAReplicaRetention)
		env.compactAt(first, expired)
		due := expired.Add(catalog.DefaultUndoWindow)
		cleanup := func(c *Compactor) {
			env.compactAt(c, due)
			env.compactAt(c, due.Add(3*time.Hour))
		}
		interleaving := &interleavingBucket{env.bucket, n, func() { cleanup(second) }}
		first.setBucket(interleaving)
		cleanup(first)
		live := env.liveBlocks()
		require.Len(t, live, 1, "interrupted before write %d", n)
		require.NoError(t, catalog.Fetch(t.Context(), env.bucket, tenant, "", live[0]))
		require.LessOrEqual(t, interleaving.n, 0, "the second compactor did not run")
	}
}

func TestNothingIsDeletedWhileTheCatalogIsDamaged(t *testing.T) {
	for _, tc := range []struct {
		name        string
		first, last int64 // The numbers of the commits to delete.
	}{
		// 99 is beyond the last commit. 3 and 9 are among the commits of the twelve uploads.
		{name: "missing", first: 1, last: 99},
		{name: "damaged", first: 3, last: 3},
		{name: "rolled back", first: 9, last: 99},
	} {
		t.Run(tc.name, func(t *testing.T) {
			env := newReplicatedEnv(t, newMemBucket())
			c := env.newCompactor(afterWait)
			env.compactAt(c, afterWait)
			for n := tc.first; n <= tc.last; n++ {
				require.NoError(t, bucket.Delete(t.Context(), env.bucket, catalog.CommitName(tenant, n)))
			}
			before := env.objectsWith("")
			// Unlike c, this compactor has never seen the commits that are now missing. It detects a rollback because
			// each manifest records the last commit that its publisher had seen; see Catalog.CheckUnknown.
			diskless := env.newCompactor(afterWait)
			for days := 1; days < 30; days += 8 {
				env.compactAt(c, afterWait.AddDate(0, 0, days))
				env.compactAt(diskless, afterWait.AddDate(0, 0, days))
			}
			require.Subset(t, env.objectsWith(""), before)
		})
	}
}

// Restarts only delay the end of an undo window, and the wall clock does not bring it closer.
func TestUndoWindowCountsRunningTime(t *testing.T) {
	env := &testEnv{t: t, bucket: newMemBucket()}
	env.uploadSeries(0, 24, "util/home", "util/guests")
	// Delete one of the two series of 1440 samples, with an undo window of five hours.
	env.deleteTeamAfter(5*time.Hour, "guests", 0, 24, time.Now())
	// Each compactor runs for one of the five hours of the window, while its wall clock jumps by a year.
	for restarts := range 5 {
		require.EqualValues(t, 2*1440, env.liveBlocks()[0].Samples)
		c := env.newCompactor(afterWait)
		for hours := range 2 {
			c.opts.Uptime = func() time.Duration { return time.Duration(hours) * time.Hour }
			env.compactAt(c, afterWait.AddDate(2*restarts+hours, 0, 0))
		}
	}
	require.EqualValues(t, 1440, env.liveBlocks()[0].Samples)
}

// busyBucket has another writer commit during each slow call of a cleanup.
type busyBucket struct{ objstore.Bucket }

func (b busyBucket) Delete(ctx context.Context, name string) error {
	return errors.Join(catalogtest.Update(ctx, b.Bucket, tenant, catalog.Because(catalog.KindUpload, "")),
		b.Bucket.Delete(ctx, name))
}

func TestCleanupBesideOtherWriters(t *testing.T) {
	env := newReplicatedEnv(t, newMemBucket())
	c := env.newCompactor(afterWait)
	c.setBucket(busyBucket{env.bucket})
	env.compactAt(c, afterWait)
	env.compactAt(c, afterWait.Add(3*time.Hour))
	require.Empty(t, c.opts.Catalog.Known(tenant).Garbage)
	// Only the daily block remains: its manifest, its series table, and a data file each for floats and histograms.
	require.Equal(t, 4, env.countRawObjects())
}
