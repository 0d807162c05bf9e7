package groups

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"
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
	s := NewStore(Options{Bucket: cancelingBucket{objstore.NewInMemBucket(), cancel}})
	require.ErrorIs(t, s.Sync(ctx, allTenants), context.Canceled)
	require.False(t, s.Listed())
	require.NoError(t, s.Sync(t.Context(), allTenants))
	require.True(t, s.Listed())
}
