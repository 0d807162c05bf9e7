package store

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/pkg/series"
)

// hangingBucket answers no listing while hangs is set. They fail after as long as a real client's would.
type hangingBucket struct {
	objstore.Bucket
	hangs    atomic.Bool
	timeouts atomic.Int64
}

func (b *hangingBucket) Iter(ctx context.Context, dir string, f func(string) error, o ...objstore.IterOption) error {
	if !b.hangs.Load() {
		return b.Bucket.Iter(ctx, dir, f, o...)
	}
	ctx, cancel := context.WithTimeout(ctx, DefaultConfig().SyncInterval)
	defer cancel()
	<-ctx.Done()
	b.timeouts.Add(1)
	return ctx.Err()
}

func TestUsableListDoesNotWaitForHangingSync(t *testing.T) {
	for name, hasBlocks := range map[string]bool{"tenant with blocks": true, "tenant without blocks": false} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				bkt := &hangingBucket{Bucket: objstore.NewInMemBucket()}
				env := newTestEnv(t, bkt, nil)
				want := 0
				if hasBlocks {
					env.upload(testTenant, 0)
					want = samplesPerBlock
				}
				env.sync()

				bkt.hangs.Store(true)
				env.advance(env.cfg.MaxBlockListAge)
				for range 100 { // Their waits must not add up either.
					env.requireSamples(0, blockRange, want)
				}
				require.Zero(t, bkt.timeouts.Load())
			})
		})
	}
}

// A deletion that the process knows of applies even if the bucket fails before the block list has been synced.
func TestListWithoutKnownDeletionIsNotUsed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		bkt := &hangingBucket{Bucket: objstore.NewInMemBucket()}
		env := newTestEnv(t, bkt, nil)
		env.upload(testTenant, 0)
		env.sync()
		_, err := env.store.opts.Catalog.DeleteTenant(t.Context(), testTenant)
		require.NoError(t, err)

		bkt.hangs.Store(true)
		_, err = env.countSamples(t.Context(), 0, blockRange)
		require.Equal(t, series.Unavailable, series.KindOf(err))
		require.Len(t, env.store.Tombstones(testTenant, 0, blockRange), 1)
	})
}
