package ingester

import (
	"context"
	"io"
	"math"
	"path"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"
)

// A copy of all that is here comes into the bucket, whether it was in a block, in the head, or late, while writes go
// on.
func TestCopy(t *testing.T) {
	w := newWorld(t, nil)
	x := bytesOf("__name__", "x")
	for m := range 5 * 60 {
		w.append("a", new(batch).floats(x, sampleAt(time.Duration(m)*time.Minute-3*time.Hour, float64(m))))
	}
	w.append("a", new(batch).floats(bytesOf("__name__", "x", "late", "yes"), sampleAt(time.Minute, 7)))
	require.NoError(t, w.tenants["a"].db.Compact(t.Context()))
	require.NotEmpty(t, w.tenants["a"].db.Blocks())
	series := w.headSeries()
	before := w.read("a", named("x"))

	stop := make(chan struct{})
	var writing sync.WaitGroup
	writing.Go(func() {
		for i := 0; ; i++ {
			select {
			case <-stop:
				return
			default:
				w.append("a", new(batch).floats(bytesOf("__name__", "y"), sampleAt(2*time.Hour+time.Duration(i)*time.Millisecond, 1)))
			}
		}
	})
	require.NoError(t, w.UploadSnapshot(t.Context()))
	close(stop)
	writing.Wait()
	require.Equal(t, before, w.read("a", named("x")))
	require.GreaterOrEqual(t, w.headSeries(), series, "the head is as it was")
	require.NoDirExists(t, filepath.Join(w.tenants["a"].dir, snapshotDir))

	copied := w.inBucket()
	delete(copied, `{__name__="y"}`)
	require.Equal(t, before, copied)
}

// A copy needs room on the disk for one block, not for the whole head, and leaves writes what they need.
func TestCopiesAreSparingWithTheDisk(t *testing.T) {
	w := newWorld(t, nil)
	for m := range 5 * 60 {
		w.append("a", new(batch).floats(bytesOf("__name__", "x"), sampleAt(time.Duration(m)*time.Minute-3*time.Hour, 1)))
	}
	a := w.tenants["a"]
	require.Greater(t, len(a.headRanges()), 1)
	limit := 0
	w.bucket = &watching{w.bkt, func() { limit = max(limit, len(blockDirs(filepath.Join(a.dir, snapshotDir)))) }}

	w.free = func(string) (int64, error) { return w.cfg.MinFreeDisk * 3 / 2, nil }
	w.checkDisk()
	require.ErrorContains(t, w.UploadSnapshot(t.Context()), "insufficient disk space")
	require.NoError(t, w.Admit())
	require.Zero(t, limit)
	require.NoDirExists(t, filepath.Join(a.dir, snapshotDir))

	w.free = func(string) (int64, error) { return w.cfg.MinFreeDisk * 2, nil }
	w.checkDisk()
	require.NoError(t, w.UploadSnapshot(t.Context()))
	require.Equal(t, 1, limit)
	require.Equal(t, w.read("a", named("x")), w.inBucket())
}

// watching calls seen at each upload.
type watching struct {
	objstore.Bucket
	seen func()
}

func (b *watching) Upload(ctx context.Context, name string, r io.Reader, o ...objstore.ObjectUploadOption) error {
	b.seen()
	return b.Bucket.Upload(ctx, name, r, o...)
}

// History may come for hours, and its blocks are cut one after the other meanwhile. Copies do not wait for the last
// one.
func TestCopyWhileBlocksAreCut(t *testing.T) {
	w := newWorld(t, nil)
	w.append("a", new(batch).floats(bytesOf("__name__", "x"), sampleAt(0, 1)))
	a := w.tenants["a"]
	a.compacting.Store(true)
	defer a.compacting.Store(false)
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute) // for code that waits without end
	defer cancel()
	require.NoError(t, w.UploadSnapshot(ctx))
}

// A block is uploaded once, though several want to have it in the bucket.
func TestShippingTwiceAtOnce(t *testing.T) {
	w := newWorld(t, nil)
	bkt := &counting{Bucket: w.bkt}
	w.bucket = bkt
	w.append("a", new(batch).floats(bytesOf("__name__", "x"), sampleAt(0, 1)))
	a := w.tenants["a"]
	require.NoError(t, a.compactHead(t.Context()))
	var all sync.WaitGroup
	for range 4 {
		all.Go(func() { assert.NoError(t, a.ship(t.Context(), false)) })
	}
	all.Wait()
	require.Len(t, w.written(), 1)
	require.EqualValues(t, 1, bkt.manifests.Load())
}

// counting counts how often a manifest is uploaded. It takes its time, so that whoever uploads meets the others.
type counting struct {
	objstore.Bucket
	manifests atomic.Int64
}

func (c *counting) Upload(ctx context.Context, name string, r io.Reader, o ...objstore.ObjectUploadOption) error {
	time.Sleep(10 * time.Millisecond)
	if path.Ext(name) == ".json" {
		c.manifests.Add(1)
	}
	return c.Bucket.Upload(ctx, name, r, o...)
}

// An error says that some of it may be here only.
func TestCopyWithoutTheBucket(t *testing.T) {
	w := newWorld(t, nil)
	bkt := &failing{Bucket: w.bkt, down: true}
	w.bucket = bkt
	w.append("a", new(batch).floats(bytesOf("__name__", "x"), sampleAt(0, 1)))
	require.ErrorContains(t, w.UploadSnapshot(t.Context()), "tenant a")
	require.Empty(t, w.written())
	bkt.down = false
	require.NoError(t, w.UploadSnapshot(t.Context()))
	require.Len(t, w.written(), 1)
}

// Unshipped returns the time (Unix ms) of the oldest sample that is not in the bucket for every querier to see: see
// tenantDB.
func (w *world) Unshipped() int64 {
	oldest := int64(math.MaxInt64)
	for _, t := range w.sortedTenants() {
		oldest = min(oldest, t.minUnshippedTime())
	}
	return oldest
}
