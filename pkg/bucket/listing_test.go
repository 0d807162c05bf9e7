package bucket

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"
)

// generatedBucket lists a number of objects, and then returns err.
type generatedBucket struct {
	objstore.Bucket
	objects int
	err     error
	listed  atomic.Int64
}

func (b *generatedBucket) IterWithAttributes(
	_ context.Context, dir string, f func(objstore.IterObjectAttributes) error, _ ...objstore.IterOption,
) error {
	for i := range b.objects {
		b.listed.Add(1)
		if err := f(objstore.IterObjectAttributes{Name: fmt.Sprint(dir, i)}); err != nil {
			return err
		}
	}
	return b.err
}

// synctest also fails if a listing leaves a goroutine behind.
func TestLongListingIsNotCollected(t *testing.T) {
	errStop, errProvider := errors.New("stop"), errors.New("provider failed")
	for _, c := range []struct {
		name            string
		objects, stopAt int
		providerErr     error
		want            int
		wantErr         error
	}{
		{name: "whole batches", objects: 4 * listingBatchSize, want: 4 * listingBatchSize},
		{name: "one more", objects: listingBatchSize + 1, want: listingBatchSize + 1},
		{name: "caller stops", objects: 4 * listingBatchSize, stopAt: 2, want: 2, wantErr: errStop},
		{
			name: "provider fails", objects: listingBatchSize + 1, providerErr: errProvider,
			want: listingBatchSize, wantErr: errProvider,
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				provider := &generatedBucket{Bucket: objstore.NewInMemBucket(), objects: c.objects, err: c.providerErr}
				seen := 0
				err := newClient(provider, "").Iter(t.Context(), "dir/", func(name string) error {
					if seen == 0 {
						time.Sleep(2 * stallTimeout) // A slow caller is no stall.
						require.LessOrEqual(t, provider.listed.Load(), int64(2*listingBatchSize))
					}
					if want := fmt.Sprint("dir/", seen); name != want {
						return fmt.Errorf("got %s, want %s", name, want)
					}
					seen++
					if seen == c.stopAt {
						return errStop
					}
					return nil
				})
				require.ErrorIs(t, err, c.wantErr)
				require.Equal(t, c.want, seen)
			})
		})
	}
}
