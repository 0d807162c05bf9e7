package compactor

import (
	"context"
	"io"
	"path"
	"strings"
	"testing"
	"time"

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

func TestDamagedManifestIsRestored(t *testing.T) {
	for name, damage := range map[string]func(env *testEnv, manifest string){
		"deleted": func(env *testEnv, manifest string) { require.NoError(t, env.bucket.Delete(t.Context(), manifest)) },
		"corrupt": func(env *testEnv, manifest string) {
			env.modifyObject(manifest, func(b []byte) []byte { return b[1:] })
		},
	} {
		t.Run(name, func(t *testing.T) {
			env := newReplicatedEnv(t, newMemBucket())
			c := env.newCompactor(afterWait)
			env.compactAt(c, afterWait)
			env.compactAt(c, afterWait.Add(3*time.Hour))
			manifest := env.liveBlocks()[0].Name()
			for range 2 { // The repair must restore the backup too.
				damage(env, manifest)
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
	if b.n--; b.n == 0 {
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
		first, second := env.newCompactor(afterWait), env.newCompactor(afterWait)
		first.opts.ReplicaLabels = func(string) []string { return []string{"replica"} }
		env.compactAt(first, afterWait)
		env.compactAt(first, afterWait.Add(3*time.Hour))

		cleanup := func(c *Compactor, now time.Time) {
			c.opts.Now = func() time.Time { return now }
			view, err := c.syncTenant(t.Context(), tenant, c.tenants[tenant])
			require.NoError(t, err)
			require.NoError(t, c.cleanup(t.Context(), view))
		}
		second.tenants[tenant] = &tenantState{}
		expired := afterWait.Add(first.cfg.HAReplicaRetention)
		cleanup(first, expired)
		cleanup(second, expired)
		due := expired.Add(3 * time.Hour)
		interleaving := &interleavingBucket{env.bucket, n, func() { cleanup(second, due) }}
		first.opts.Bucket = &bucket.Client{Bucket: interleaving}
		cleanup(first, due)
		live := env.liveBlocks()
		require.Len(t, live, 1, "interrupted before write %d", n)
		require.NoError(t, catalog.Fetch(t.Context(), env.bucket, tenant, "", live[0]))
		require.LessOrEqual(t, interleaving.n, 0, "the second compactor did not run")
	}
}

func TestLockOfCrashedCompactorExpires(t *testing.T) {
	env := newReplicatedEnv(t, newMemBucket())
	c := env.newCompactor(afterWait)
	env.compactAt(c, afterWait)
	before := env.countRawObjects()
	lock := path.Join(block.TenantPrefix(tenant), "locks", "crashed")
	require.NoError(t, env.bucket.Upload(t.Context(), lock, strings.NewReader("")))
	env.compactAt(c, afterWait.Add(3*time.Hour))
	require.Equal(t, before+1, env.countRawObjects())
	env.compactAt(c, afterWait.Add(6*time.Hour))
	require.Equal(t, 4, env.countRawObjects(), "only the daily block must remain")
}
