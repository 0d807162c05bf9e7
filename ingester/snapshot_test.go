package ingester

import (
	"context"
	"io"
	"path"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/catalog"
)

// A snapshot uploads blocks, in-order head samples and out-of-order samples, while writes continue.
func TestUploadSnapshot(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	x := metric("x")
	for m := range 5 * 60 {
		ti.append("a", new(batch).floats(x, sampleAt(time.Duration(m)*time.Minute-3*time.Hour, float64(m))))
	}
	ti.append("a", new(batch).floats(metric("x", "ooo", "yes"), sampleAt(time.Minute, 7)))
	require.NoError(t, ti.head("a").db.Compact(t.Context()))
	require.NotEmpty(t, ti.head("a").db.Blocks())
	series := ti.headSeries()
	before := ti.read("a", byName("x"))

	stop := make(chan struct{})
	var writing sync.WaitGroup
	writing.Go(func() {
		for i := 0; ; i++ {
			select {
			case <-stop:
				return
			default:
				offset := 2*time.Hour + time.Duration(i)*time.Millisecond
				ti.append("a", new(batch).floats(metric("y"), sampleAt(offset, 1)))
			}
		}
	})
	require.NoError(t, ti.UploadSnapshot(t.Context()))
	close(stop)
	writing.Wait()
	require.Equal(t, before, ti.read("a", byName("x")))
	require.GreaterOrEqual(t, ti.headSeries(), series, "head is not truncated")
	require.NoDirExists(t, filepath.Join(ti.tenants["a"].dir, headSnapshotDir))

	copied := ti.readBucket()
	delete(copied, `{__name__="y"}`)
	require.Equal(t, before, copied)
}

// Recovery from data loss relies on a snapshot, so it must not trust the record of an earlier upload.
func TestSnapshotUploadsMissingBlockAgain(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	ti.append("a", new(batch).floats(metric("x"), sampleAt(0, 1)))
	require.NoError(t, ti.Flush(t.Context()))
	require.NoError(t, catalog.DeleteObjects(t.Context(), ti.bkt, ti.manifests()[0].Objects("a")))
	require.NoError(t, ti.UploadSnapshot(t.Context()))
	require.EqualValues(t, 1, ti.samplesInBucket())

	// If the catalog is gone too, an operator must start a new one first.
	for name := range ti.objects() {
		require.NoError(t, ti.bkt.Delete(t.Context(), name))
	}
	require.ErrorIs(t, ti.UploadSnapshot(t.Context()), catalog.ErrDamaged)
	_, err := catalog.New(ti.bkt).Reset(t.Context(), "a", 0, catalog.Version{}, catalog.KindCreate, "test")
	require.NoError(t, err)
	require.NoError(t, ti.UploadSnapshot(t.Context()))
	require.EqualValues(t, 1, ti.samplesInBucket())
}

// A snapshot needs disk space for only one block at a time, and leaves enough for writes.
func TestSnapshotDiskUsage(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	for m := range 5 * 60 {
		ti.append("a", new(batch).floats(metric("x"), sampleAt(time.Duration(m)*time.Minute-3*time.Hour, 1)))
	}
	a := ti.head("a")
	ranges, rangesErr := a.headRanges(t.Context())
	require.NoError(t, rangesErr)
	require.Greater(t, len(ranges), 1)
	maxBlocks := 0
	ti.catalog.Bucket = &hookBucket{ti.bkt, func() {
		maxBlocks = max(maxBlocks, len(blockDirs(filepath.Join(a.dir, headSnapshotDir))))
	}}

	ti.freeDisk = func(string) (int64, error) { return ti.cfg.MinFreeDisk * 3 / 2, nil }
	ti.checkDisk()
	require.ErrorContains(t, ti.UploadSnapshot(t.Context()), "insufficient disk space")
	require.NoError(t, ti.Admit())
	require.Zero(t, maxBlocks)
	require.NoDirExists(t, filepath.Join(a.dir, headSnapshotDir))

	ti.freeDisk = func(string) (int64, error) { return ti.cfg.MinFreeDisk * 2, nil }
	ti.checkDisk()
	require.NoError(t, ti.UploadSnapshot(t.Context()))
	require.Equal(t, 1, maxBlocks)
	require.Equal(t, ti.read("a", byName("x")), ti.readBucket())
}

// hookBucket calls onUpload before each upload.
type hookBucket struct {
	objstore.Bucket
	onUpload func()
}

func (b *hookBucket) Upload(ctx context.Context, name string, r io.Reader, o ...objstore.ObjectUploadOption) error {
	b.onUpload()
	return b.Bucket.Upload(ctx, name, r, o...)
}

// A backfill can keep compaction running for hours. A snapshot must not wait for it to finish.
func TestSnapshotDuringCompaction(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	ti.append("a", new(batch).floats(metric("x"), sampleAt(0, 1)))
	a := ti.head("a")
	a.compactor.running.Store(true)
	defer a.compactor.running.Store(false)
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute) // Fail instead of hanging.
	defer cancel()
	require.NoError(t, ti.UploadSnapshot(ctx))
}

// Concurrent calls to uploadPending upload a block only once.
func TestConcurrentUploads(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	bkt := &countingBucket{Bucket: ti.bkt}
	ti.catalog.Bucket = bkt
	ti.append("a", new(batch).floats(metric("x"), sampleAt(0, 1)))
	a := ti.head("a")
	require.NoError(t, a.compactor.compactHead(t.Context()))
	var all sync.WaitGroup
	for range 4 {
		all.Go(func() { assert.NoError(t, a.shipper.uploadPending(t.Context(), a.db, false)) })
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

func TestSnapshotFailsDuringBucketOutage(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	bkt := &failingBucket{Bucket: ti.bkt, down: true}
	ti.catalog.Bucket = bkt
	ti.append("a", new(batch).floats(metric("x"), sampleAt(0, 1)))
	require.ErrorContains(t, ti.UploadSnapshot(t.Context()), "tenant a")
	require.Empty(t, ti.manifests())
	bkt.down = false
	require.NoError(t, ti.UploadSnapshot(t.Context()))
	require.Len(t, ti.manifests(), 1)
}
