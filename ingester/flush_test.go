package ingester

import (
	"context"
	"io"
	"path"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/series"
)

// A flush uploads blocks, in-order head samples and out-of-order samples, while writes continue.
func TestFlushDuringWrites(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	x := metric("x")
	// Five hours of samples, from -3h, make a block due and leave the rest in the head. The sample at 1m is out of order
	// although its series is new, because it is over an hour behind the tenant's newest.
	for m := range 5 * 60 {
		ti.append("a", new(batch).floats(x, sampleAt(time.Duration(m)*time.Minute-3*time.Hour, float64(m))))
	}
	ti.append("a", new(batch).floats(metric("x", "ooo", "yes"), sampleAt(time.Minute, 7)))
	require.NoError(t, ti.head("a").scheduler.cutDueBlocks(t.Context()))
	require.NotEmpty(t, ti.head("a").db.Blocks())
	// Time 0 is minute 180 of the loop above. The resend only serves to obtain a reference to x.
	resend := new(batch).floats(x, sampleAt(0, 180))
	ti.append("a", resend)
	before := ti.read("a", byName("x"))

	stop := make(chan struct{})
	var writing sync.WaitGroup
	writing.Go(func() {
		for i := 0; ; i++ {
			select {
			case <-stop:
				return
			default:
				offset := 2*time.Hour + time.Duration(i%60_000)*time.Millisecond
				ti.append("a", new(batch).floats(metric("y"), sampleAt(offset, 1)))
			}
		}
	})
	require.NoError(t, ti.Flush(t.Context()))
	close(stop)
	writing.Wait()
	require.Equal(t, before, ti.read("a", byName("x")))
	// Without labels, this append succeeds only if the reference from before the flush is still valid.
	byRef := new(batch).floats(nil, sampleAt(2*time.Hour, 1))
	byRef.Entries[0].Ref = resend.Entries[0].Ref
	byRef.LabelsOf = func(int) series.LabelBytes { return nil }
	require.Equal(t, 1, ti.append("a", byRef).Samples, "the active series has stayed in the head")

	copied := ti.readBucket()
	delete(copied, `{__name__="y"}`)
	require.Equal(t, before, copied)
}

// Recovery from data loss relies on a flush, so it must not trust the record of an earlier upload.
func TestFlushUploadsMissingBlockAgain(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	ti.append("a", new(batch).floats(metric("x"), sampleAt(0, 1)))
	require.NoError(t, ti.Flush(t.Context()))
	require.NoError(t, catalog.DeleteObjects(t.Context(), ti.bkt, ti.manifests()[0].Objects("a")))
	require.NoError(t, ti.Flush(t.Context()))
	require.EqualValues(t, 1, ti.samplesInBucket())

	// If the catalog is gone too, an operator must start a new one first.
	for name := range ti.objects() {
		require.NoError(t, ti.bkt.Delete(t.Context(), name))
	}
	require.ErrorIs(t, ti.Flush(t.Context()), catalog.ErrDamaged)
	_, err := catalog.New(ti.bkt).Reset(t.Context(), "a", 0, catalog.Version{}, catalog.KindCreate, "test")
	require.NoError(t, err)
	require.NoError(t, ti.Flush(t.Context()))
	require.EqualValues(t, 1, ti.samplesInBucket())
}

// A backfill can keep compaction running for hours. A flush must not wait for it to finish.
func TestFlushDuringCompaction(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	ti.append("a", new(batch).floats(metric("x"), sampleAt(0, 1)))
	ti.pauseWork("a")                                            // As if a checkpoint and a cut never ended.
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute) // Fail instead of hanging.
	defer cancel()
	require.NoError(t, ti.Flush(ctx))
}

// Concurrent calls to uploadPending upload a block only once.
func TestConcurrentUploads(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	bkt := &countingBucket{Bucket: ti.bkt}
	ti.catalog.Bucket = bkt
	ti.append("a", new(batch).floats(metric("x"), sampleAt(0, 1)))
	a := ti.head("a")
	require.NoError(t, a.scheduler.cutAll(t.Context()))
	var all sync.WaitGroup
	for range 4 {
		all.Go(func() { assert.NoError(t, a.upload(t.Context(), false)) })
	}
	all.Wait()
	require.Len(t, ti.manifests(), 1)
	require.EqualValues(t, 1, bkt.manifests.Load())
}

// countingBucket counts manifest uploads. It delays each upload so that concurrent ones overlap.
type countingBucket struct {
	objstore.Bucket
	manifests atomic.Int64
}

func (c *countingBucket) Upload(ctx context.Context, name string, r io.Reader, o ...objstore.ObjectUploadOption) error {
	time.Sleep(10 * time.Millisecond)
	if path.Ext(name) == ".json" {
		c.manifests.Add(1)
	}
	return c.Bucket.Upload(ctx, name, r, o...)
}

func TestFlushFailsDuringBucketOutage(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	bkt := &failingBucket{Bucket: ti.bkt, down: true}
	ti.catalog.Bucket = bkt
	ti.append("a", new(batch).floats(metric("x"), sampleAt(0, 1)))
	require.ErrorContains(t, ti.Flush(t.Context()), "tenant a")
	ti.append("a", new(batch).floats(metric("x"), sampleAt(time.Second, 1)))
	require.Error(t, ti.Flush(t.Context()))
	// A flush uploads pending blocks before it cuts, so the second one has failed without cutting.
	require.Equal(t, 1, ti.PendingUploads(), "retries must not fill the disk with blocks")
	require.Empty(t, ti.manifests())
	bkt.down = false
	require.NoError(t, ti.Flush(t.Context()))
	require.EqualValues(t, 2, ti.samplesInBucket())
}
