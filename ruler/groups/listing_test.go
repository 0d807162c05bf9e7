package ruler

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"
	"golang.org/x/sync/semaphore"
)

// cancelingBucket calls cancel after each listing.
type cancelingBucket struct {
	objstore.Bucket
	cancel func()
}

func (b cancelingBucket) IterWithAttributes(
	ctx context.Context, dir string, f func(objstore.IterObjectAttributes) error, options ...objstore.IterOption,
) error {
	defer b.cancel()
	return b.Bucket.IterWithAttributes(ctx, dir, f, options...)
}

// An upload lists all tenants too. If its client gives up, the GPU models must not start without their stored groups.
func TestCanceledSyncIsNotFirstListing(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	s := &source{
		bucket:  cancelingBucket{objstore.NewInMemBucket(), cancel},
		syncing: semaphore.NewWeighted(1), objects: map[string]*entry{},
	}
	require.ErrorIs(t, s.sync(ctx, allTenants), context.Canceled)
	require.False(t, s.listed.Load())
	require.NoError(t, s.sync(t.Context(), allTenants))
	require.True(t, s.listed.Load())
}
