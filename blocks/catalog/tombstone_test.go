package catalog_test

import (
	"context"
	"fmt"
	"io"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/catalog/catalogtest"
	"github.com/varvedb/varve/pkg/series"
)

func publishTombstone(t *testing.T, bkt objstore.Bucket) *block.Tombstone {
	t.Helper()
	tomb, err := block.NewTombstone(0, 1000, time.Now(), block.MetricSelector("x"))
	require.NoError(t, err)
	require.NoError(t, catalogtest.Update(t.Context(), bkt, "t", catalog.Delete(tomb)))
	return tomb
}

// steppedBucket announces each operation on ready, and then waits for permission on the same channel.
type steppedBucket struct {
	objstore.Bucket
	ready chan struct{}
}

func (b steppedBucket) wait() { b.ready <- struct{}{}; <-b.ready }

func (b steppedBucket) Exists(ctx context.Context, name string) (bool, error) {
	b.wait()
	return b.Bucket.Exists(ctx, name)
}

func (b steppedBucket) Upload(ctx context.Context, name string, r io.Reader, _ ...objstore.ObjectUploadOption) error {
	b.wait()
	return b.Bucket.Upload(ctx, name, r)
}

// In every interleaving of their bucket operations, at most one of a cancellation and a commit succeeds.
func TestCancelRacesWithCommit(t *testing.T) {
	outcomes := map[string]bool{}
	for schedule := range 1 << 6 { // Each side has three operations. Bit i says which side performs the i-th.
		bkt := objstore.NewInMemBucket()
		toCancel := publishTombstone(t, bkt)
		toCommit := *toCancel
		sides := [2]steppedBucket{{bkt, make(chan struct{})}, {bkt, make(chan struct{})}}
		var cancelErr, commitErr error
		go func() {
			defer close(sides[0].ready)
			cancelErr = catalogtest.Update(t.Context(), sides[0], "t", catalog.Undo(toCancel.ID.String()))
		}()
		go func() {
			defer close(sides[1].ready)
			commitErr = catalogtest.Update(t.Context(), sides[1], "t", catalog.Erase((&toCommit).ID.String()))
		}()
		_, _ = <-sides[0].ready, <-sides[1].ready
		for running := [2]bool{true, true}; running[0] || running[1]; schedule >>= 1 {
			side := schedule & 1
			if !running[side] {
				side = 1 - side
			}
			sides[side].ready <- struct{}{}
			_, running[side] = <-sides[side].ready
		}
		require.NoError(t, commitErr)
		all, err := catalog.ListAllTombstones(t.Context(), bkt, "t")
		require.NoError(t, err)
		require.Equal(t, toCommit.State, all[0].State)
		outcomes[fmt.Sprint(all[0].State, " confirmed=", cancelErr == nil)] = true
	}
	require.Equal(t, map[string]bool{
		"canceled confirmed=true": true, "canceled confirmed=false": true, "committed confirmed=false": true,
	}, outcomes)
}

// Corruption is detected even if the result is valid JSON.
func TestCorruptTombstone(t *testing.T) {
	bkt := objstore.NewInMemBucket()
	name, data, err := publishTombstone(t, bkt).Encode("t")
	require.NoError(t, err)
	for _, content := range []string{"", "{}", strings.Replace(string(data), "1001", "1000", 1)} {
		require.NoError(t, bkt.Upload(t.Context(), name, strings.NewReader(content)))
		active, err := catalog.ListTombstones(t.Context(), bkt, "t")
		require.Equal(t, series.Corrupt, series.KindOf(err))
		require.Len(t, active, 1)
		require.ErrorContains(t, active[0].Err, name)
	}
}
