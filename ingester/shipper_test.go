package ingester

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"math"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/catalog/catalogtest"
	"github.com/varvedb/varve/blocks/scan/scantest"
	"github.com/varvedb/varve/compactor"
	"github.com/varvedb/varve/ingester/datadir"
	"github.com/varvedb/varve/ingester/exemplars"
	"github.com/varvedb/varve/ingester/head"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/series"
)

// objects returns the contents of the bucket by object name.
func (ti *testIngester) objects() map[string][]byte {
	ti.t.Helper()
	found := map[string][]byte{}
	require.NoError(ti.t, ti.bkt.Iter(context.Background(), "", func(name string) error {
		r, err := ti.bkt.Get(context.Background(), name)
		if err != nil {
			return err
		}
		defer r.Close()
		found[name], err = io.ReadAll(r)
		return err
	}, objstore.WithRecursiveIter()))
	return found
}

// manifests returns the manifests of all tenants' blocks in the bucket, except those superseded by compaction.
func (ti *testIngester) manifests() (all []*block.Manifest) {
	ti.t.Helper()
	tenants, err := catalog.New(ti.bkt).Tenants(context.Background())
	require.NoError(ti.t, err)
	for _, tenant := range tenants {
		found, err := catalogtest.Raw(context.Background(), ti.bkt, tenant)
		require.NoError(ti.t, err)
		all = append(all, catalog.Live(found)...)
	}
	return all
}

func TestFlushUploadsAlignedBlocks(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	x := metric("x")
	for m := range 5 * 60 { // Five hours of samples.
		ti.append("a", new(batch).floats(x, sampleAt(time.Duration(m)*time.Minute-3*time.Hour, float64(m))))
	}
	ti.append("a", new(batch).floats(metric("ooo"), sampleAt(time.Minute, 7)))
	before := ti.read("a")
	require.NoError(t, ti.Flush(t.Context()))
	require.Equal(t, before, ti.read("a"))

	width := ti.cfg.BlockDuration.Milliseconds()
	written := ti.manifests()
	// The samples from -3h to just before 2h fall into the blocks that start at -4h, -2h and 0.
	require.Len(t, written, 3, "the late sample shares a block with the others")
	for _, m := range written {
		require.Equal(t, m.From/width*width, m.From)
		require.Equal(t, m.From+width, m.To)
		require.NoError(t, catalog.Fetch(t.Context(), ti.bkt, "a", "", m))
	}
	require.EqualValues(t, 5*60+1, ti.samplesInBucket())
	require.NoDirExists(t, filepath.Join(ti.tenants["a"].dir.Path, datadir.UploadDir))
	for object := range ti.objects() {
		require.NotContains(t, object, bucket.MetaFile)
	}
}

// A local block may be deleted once it is older than LocalRetention, and was uploaded at least VisibleAfter ago, the
// time that queriers are given to discover it.
func TestExpendable(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		name          string
		now, uploaded time.Duration // Relative to expiry.
		want          bool
	}{
		{name: "old, uploaded long ago", now: time.Hour, uploaded: 0, want: true},
		{name: "old, uploaded just now", now: time.Hour, uploaded: time.Hour - time.Millisecond, want: false},
		{name: "recent", now: -time.Millisecond, uploaded: -time.Hour, want: false},
		{name: "exactly at both limits", now: 0, uploaded: -DefaultConfig().VisibleAfter, want: true},
		{name: "upload time in the future", now: time.Hour, uploaded: 2 * time.Hour, want: false},
	} {
		t.Run(c.name, func(t *testing.T) {
			ti := newTestIngester(t, nil)
			ti.append("a", new(batch).floats(metric("x"), sampleAt(0, 1)))
			ti.emptyHead()
			expiry := time.UnixMilli(ti.head("a").db.Blocks()[0].MaxTime()).Add(ti.cfg.LocalRetention)
			for _, offset := range []time.Duration{c.uploaded, c.now} {
				ti.clock.advance(expiry.Add(offset).Sub(ti.clock.now()))
				ti.runMaintenance(t.Context())
			}
			require.Equal(t, c.want, len(ti.localBlocks()) == 0)
		})
	}
}

// failingBucket fails uploads while down is set.
type failingBucket struct {
	objstore.Bucket
	down bool
	only string // If set, an upload fails only if the object's name contains this.
}

func (f *failingBucket) Upload(ctx context.Context, name string, r io.Reader, o ...objstore.ObjectUploadOption) error {
	if f.down && strings.Contains(name, f.only) {
		return errors.New("bucket is down")
	}
	return f.Bucket.Upload(ctx, name, r, o...)
}

type unreadableBucket struct{ objstore.Bucket }

func (unreadableBucket) Get(context.Context, string) (io.ReadCloser, error) {
	return nil, errors.New("bucket is down")
}

func TestBlocksKeptDuringBucketOutage(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, func(c *Config) { c.LocalRetention = 0 })
	bkt := &failingBucket{Bucket: ti.bkt, down: true}
	ti.catalog.Bucket = bkt
	ti.append("a", new(batch).floats(metric("x"), sampleAt(0, 1)))
	require.Error(t, ti.Flush(t.Context()))
	ti.clock.advance(time.Hour)
	ti.runMaintenance(t.Context())
	require.Len(t, ti.localBlocks(), 1, "block is kept until it is uploaded")
	require.NotEmpty(t, ti.read("a", byName("x")))

	bkt.down = false
	ti.runMaintenance(t.Context())
	require.Len(t, ti.manifests(), 1)
	require.Empty(t, ti.head("a").shipper.PendingUploads(ti.head("a").db))
	require.Len(t, ti.localBlocks(), 1, "upload is not visible yet")

	ti.clock.advance(time.Hour)
	ti.restart() // The upload state is persistent.
	ti.catalog.Bucket = unreadableBucket{ti.bkt}
	ti.runMaintenance(t.Context())
	require.Len(t, ti.localBlocks(), 1, "upload has not been verified since the restart")
	ti.catalog.Bucket = ti.bkt
	ti.runMaintenance(t.Context())
	require.Empty(t, ti.localBlocks(), "block is served from the bucket")
}

// Each value of failing is part of an object's name, and so stops the upload at another stage: the data file, the
// manifest or the catalog commit.
func TestRetriesLeaveNoCopiesInTheBucket(t *testing.T) {
	t.Parallel()
	for _, failing := range []string{"uncompacted_samples", block.RawDir, "catalog"} {
		for _, swept := range []bool{false, true} {
			t.Run(fmt.Sprintf("%s, swept %t", failing, swept), func(t *testing.T) {
				ti := newTestIngester(t, nil)
				files := func() []string {
					isOther := func(name string) bool { return filepath.Ext(name) != ".parquet" }
					return slices.DeleteFunc(slices.Collect(maps.Keys(ti.objects())), isOther)
				}
				require.NoError(t, ti.catalog.Create(t.Context(), "a"))
				bkt := &failingBucket{Bucket: ti.bkt, down: true, only: failing}
				ti.catalog.Bucket = bkt
				ti.append("a", new(batch).floats(metric("x"), sampleAt(0, 1)))
				require.Error(t, ti.Flush(t.Context()))
				require.NotEmpty(t, files())
				before := ti.objects()
				for range 3 {
					require.Error(t, ti.Flush(t.Context()))
				}
				require.Equal(t, before, ti.objects())

				bkt.down = false
				if swept { // The compactor has taken the files for orphans.
					require.NoError(t, bucket.Delete(t.Context(), ti.bkt, files()...))
					require.ErrorIs(t, ti.Flush(t.Context()), catalog.ErrAbandoned)
				}
				require.NoError(t, ti.Flush(t.Context()))
				require.Len(t, ti.manifests(), 1)
				m := ti.manifests()[0]
				require.NoError(t, catalog.Fetch(t.Context(), ti.bkt, "a", "", m))
				if !swept {
					require.Len(t, files(), len(m.Files()))
				}
			})
		}
	}
}

// A block that disappears from the bucket is uploaded again, and kept locally until the new upload is visible.
func TestMissingBlockIsUploadedAgain(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	// objects has the series table, then the data file, and the manifest last.
	for name, remove := range map[string]func(ti *testIngester, objects []string){
		"samples deleted": func(ti *testIngester, objects []string) { require.NoError(ti.t, ti.bkt.Delete(ctx, objects[1])) },
		"labels truncated": func(ti *testIngester, objects []string) {
			require.NoError(ti.t, ti.bkt.Upload(ctx, objects[0], strings.NewReader("short")))
		},
		"manifest backup deleted too": func(ti *testIngester, objects []string) {
			require.NoError(ti.t, catalog.DeleteObjects(ctx, ti.bkt, objects))
		},
		"all objects deleted": func(ti *testIngester, objects []string) {
			for _, o := range objects {
				require.NoError(ti.t, ti.bkt.Delete(ctx, o))
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			ti := newTestIngester(t, func(c *Config) { c.LocalRetention = 0 })
			ti.append("a", new(batch).floats(metric("x"), sampleAt(0, 1)))
			require.NoError(t, ti.Flush(ctx))
			ti.clock.advance(ti.cfg.VisibleAfter)
			// MaxInt64 means that all samples are visible in the bucket.
			require.EqualValues(t, math.MaxInt64, ti.minLocalOnlyTime())
			remove(ti, ti.manifests()[0].Objects("a"))

			ti.runMaintenance(ctx)
			require.Len(t, ti.manifests(), 1)
			require.NoError(t, catalog.Fetch(ctx, ti.bkt, "a", "", ti.manifests()[0]))
			require.EqualValues(t, 1, ti.samplesInBucket())
			repaired := ti.objects()
			require.EqualValues(t, 1, ti.counter("varve_ingester_shipper_missing_blocks_total", ""))
			require.Len(t, ti.read("a", byName("x")), 1, "upload is not visible yet")
			require.Equal(t, at(0), ti.minLocalOnlyTime())

			ti.clock.advance(ti.cfg.VisibleAfter)
			ti.runMaintenance(ctx)
			require.Empty(t, ti.localBlocks())
			require.Equal(t, repaired, ti.objects())
		})
	}
}

// An uploaded block can be deleted in the run that uploads an older one. That must not make it count as pending.
func TestBlockDeletedDuringUploadIsNotUploadedAgain(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	ti := newTestIngester(t, func(c *Config) { c.LocalRetention = 0 })
	ti.append("a", new(batch).floats(metric("x"), sampleAt(time.Hour, 1)))
	require.NoError(t, ti.Flush(ctx))
	ti.append("a", new(batch).floats(metric("x"), sampleAt(0, 1)))
	a := ti.head("a")
	require.NoError(t, a.scheduler.cutAll(ctx))
	require.Len(t, a.db.Blocks(), 2)

	ti.clock.advance(ti.cfg.VisibleAfter)
	ti.runMaintenance(ctx)
	require.Len(t, a.db.Blocks(), 1)
	require.EqualValues(t, 2, ti.Uploads())
}

// A block that the compactor has merged and deleted does not count as missing.
func TestCompactedBlockIsNotUploadedAgain(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	ti := newTestIngester(t, func(c *Config) { c.LocalRetention = 0 })
	ti.append("a", new(batch).floats(metric("x"), sampleAt(0, 1)))
	require.NoError(t, ti.Flush(ctx))
	ti.append("a", new(batch).floats(metric("x"), sampleAt(time.Hour, 1)))
	require.NoError(t, ti.Flush(ctx))
	require.Len(t, ti.manifests(), 2)
	cfg := compactor.DefaultConfig(ti.cfg.BlockDuration)
	cfg.Dir = t.TempDir()
	cfg.MinFreeDisk = 1
	later := 100 * time.Hour
	c, err := compactor.New(cfg, compactor.Options{
		Bucket: &bucket.Client{Bucket: ti.bkt},
		Now:    func() time.Time { return time.Now().Add(later) },
		Uptime: func() time.Duration { return later },
	})
	require.NoError(t, err)
	// The first round merges the blocks. The second, after the deletion delay, deletes the originals.
	for range 2 {
		for c.RunOnce(ctx) {
		}
		later += 2 * cfg.DeletionDelay
	}
	left, err := catalogtest.Load(ctx, ti.bkt, "a")
	require.NoError(t, err)
	require.Len(t, left.Raw, 1)
	require.Empty(t, left.Retired)

	uploads := ti.Uploads()
	ti.clock.advance(ti.cfg.VisibleAfter)
	ti.runMaintenance(ctx)
	require.Equal(t, uploads, ti.Uploads())
	require.Empty(t, ti.localBlocks())
}

func TestIdleTenantClosesAndReopens(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, func(c *Config) { c.LocalRetention = 0 })
	b := new(batch).floats(metric("x"), sampleAt(0, 1))
	b.Metadata = []series.Metadata{{Family: "x"}}
	b.Metadata[0].Help = "kept"
	ti.append("a", b)
	old := b.Entries[0].Ref

	ti.clock.advance(ti.cfg.IdleTimeout)
	ti.runMaintenance(t.Context())
	require.Len(t, ti.manifests(), 1, "head is compacted and uploaded")
	tenant := ti.tenants["a"]
	require.NotNil(t, tenant.head, "upload is not visible yet")

	ti.clock.advance(ti.cfg.VisibleAfter)
	ti.runMaintenance(t.Context())
	require.Equal(t, stateClosed, tenant.state)
	require.Nil(t, tenant.head, "head is released")
	entries, err := os.ReadDir(tenant.dir.Path)
	require.NoError(t, err)
	for _, e := range entries {
		require.Contains(t, []string{metadataFile, datadir.UploadStateFile, tenantGenerationFile}, e.Name())
	}
	require.Empty(t, ti.read("a", byName("x")))
	families, err := ti.Metadata(t.Context(), "a", "x")
	require.NoError(t, err)
	require.Len(t, families, 1)

	back := new(batch).floats(metric("x"), sampleAt(3*time.Hour, 2))
	// A distributor may still have the series reference from the closed head.
	back.Entries[0].Ref = old
	require.Equal(t, 1, ti.append("a", back).Samples)
	require.Equal(t, []string{"10800:2"}, ti.readSeries("a", "x"))
}

func TestQuerierReturnsLocalBlocks(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	ti.append("a", new(batch).floats(metric("x"), sampleAt(0, 1)))
	require.NoError(t, ti.Flush(t.Context()))
	q, err := ti.Scan(t.Context(), scantest.Request("a", 0, at(time.Hour)))
	require.NoError(t, err)
	q.Close()
	require.Len(t, q.Summary().Blocks, 1)
	for _, m := range ti.manifests() {
		require.True(t, q.Summary().Blocks.Has(m.Sources[0]))
	}
}

func TestMinLocalOnlyTime(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, func(c *Config) { c.LocalRetention = 0 })
	require.EqualValues(t, math.MaxInt64, ti.minLocalOnlyTime())
	x := metric("x")
	ti.append("a", new(batch).floats(x, sampleAt(time.Hour, 1)))
	require.Equal(t, at(time.Hour), ti.minLocalOnlyTime())
	ti.append("a", new(batch).floats(x, sampleAt(time.Minute, 1)))
	require.Equal(t, at(time.Minute), ti.minLocalOnlyTime(), "out-of-order sample")
	ti.append("b", new(batch).floats(x, sampleAt(0, 1)))
	require.Equal(t, at(0), ti.minLocalOnlyTime())
	ti.restart()
	require.Equal(t, at(0), ti.minLocalOnlyTime())

	require.NoError(t, ti.Flush(t.Context()))
	require.Equal(t, at(0), ti.minLocalOnlyTime(), "upload is not visible yet")
	ti.clock.advance(ti.cfg.VisibleAfter)
	require.EqualValues(t, math.MaxInt64, ti.minLocalOnlyTime())
	ti.clock.advance(ti.cfg.IdleTimeout)
	ti.runMaintenance(t.Context())
	require.EqualValues(t, math.MaxInt64, ti.minLocalOnlyTime(), "tenants are closed")
	require.Equal(t, stateClosed, ti.tenants["a"].state)

	ti.append("a", new(batch).floats(x, sampleAt(3*time.Hour, 1)))
	require.Equal(t, at(3*time.Hour), ti.minLocalOnlyTime())
	ti.tenants["a"].mu.Lock()
	ti.tenants["a"].state = stateFailed
	ti.tenants["a"].mu.Unlock()
	require.EqualValues(t, math.MinInt64, ti.NextWatermark(), "unknown for a failed tenant")
	ti.tenants["a"].mu.Lock()
	ti.tenants["a"].state = stateOpen
	ti.tenants["a"].mu.Unlock()
}

// The oldest timestamp that is not yet in the bucket keeps advancing under continuous writes, even out-of-order ones.
func TestMinLocalOnlyTimeAdvances(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	x := metric("x")
	for k := range 12 * 4 { // Twelve hours in steps of 15 minutes.
		now := time.Duration(k) * 15 * time.Minute
		ti.append("a", new(batch).floats(x, sampleAt(now, float64(k))))
		ti.append("a", new(batch).
			floats(metric("ooo"), sampleAt(now, float64(k)), sampleAt(now-time.Hour, float64(k))))
		ti.clock.advance(15 * time.Minute)
		require.NoError(t, ti.head("a").scheduler.cutDueBlocks(t.Context()))
		ti.runMaintenance(t.Context())
	}
	// The block of 8h to 10h was due at 11h. The bound leaves room for late samples, which are cut up to a range later.
	require.GreaterOrEqual(t, ti.minLocalOnlyTime(), at(7*time.Hour), "after twelve hours")
}

func TestCorruptUploadStateCausesReupload(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	ti.append("a", new(batch).floats(metric("x"), sampleAt(0, 1)))
	require.NoError(t, ti.Flush(t.Context()))
	require.NoError(t, ti.Close())
	require.NoError(t, os.WriteFile(filepath.Join(ti.tenants["a"].dir.Path, datadir.UploadStateFile), []byte("{"), 0o666))
	ti.start()
	ti.runMaintenance(t.Context())
	require.Len(t, ti.manifests(), 1)
	data, err := os.ReadFile(filepath.Join(ti.tenants["a"].dir.Path, datadir.UploadStateFile))
	require.NoError(t, err)
	require.True(t, json.Valid(data))
}

// countdownContext is canceled after a given number of calls to Err.
type countdownContext struct {
	context.Context
	remaining int
}

func (c *countdownContext) Err() error {
	c.remaining--
	if c.remaining < 0 {
		return context.Canceled
	}
	return nil
}

// A crash at any step of deleting an idle tenant's files must not look like data loss on the next start.
func TestCrashWhileClosingIdleTenant(t *testing.T) {
	t.Parallel()
	closed := false
	for calls := 0; !closed; calls++ {
		ti := newTestIngester(t, func(c *Config) { c.LocalRetention = 0 })
		for i := range 3 {
			ti.append("a", new(batch).floats(metric("x"), sampleAt(time.Duration(i)*time.Hour, 1)))
		}
		ti.append("a", new(batch).floats(metric("x"), sampleAt(90*time.Minute, 1)))
		ti.clock.advance(ti.cfg.IdleTimeout)
		ti.runMaintenance(t.Context())
		ti.clock.advance(ti.cfg.VisibleAfter)
		tenant := ti.tenants["a"]
		// Nothing is left to upload. This deletes the local blocks, but unlike runMaintenance leaves the tenant open.
		require.NoError(t, tenant.head.upload(t.Context(), false))
		// closeIdle checks the context before each step, so canceling it stands in for a crash at that step.
		closed = tenant.closeIdle(&countdownContext{Context: t.Context(), remaining: calls}) == nil
		// Leave a partially deleted log in the trash, as a crash would.
		if !closed {
			left := filepath.Join(tenant.dir.Path, trashDir, exemplars.Dir)
			require.NoError(t, os.RemoveAll(filepath.Join(left, "00000000")))
		}
		ti.restart()
		require.Zero(t, ti.lossReports.Load(), "killed after %d steps", calls)
		ti.clock.advance(ti.cfg.IdleTimeout)
		ti.runMaintenance(t.Context())
		ti.waitForWork("a") // A checkpoint keeps the tenant open.
		ti.clock.advance(ti.cfg.VisibleAfter)
		ti.runMaintenance(t.Context())
		require.Equal(t, stateClosed, ti.tenants["a"].state, "killed after %d steps", calls)
		require.NoDirExists(t, filepath.Join(tenant.dir.Path, head.Dir))
		require.NoDirExists(t, filepath.Join(tenant.dir.Path, trashDir))
	}
}

// hookContext calls onErr on every call to Err.
type hookContext struct {
	context.Context
	onErr func()
}

func (l hookContext) Err() error {
	l.onErr()
	return nil
}

// While an idle tenant's files are being deleted, readers get an empty result without blocking, and writers wait until
// the tenant can be opened again.
func TestClosingIdleTenantDoesNotBlockReaders(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, func(c *Config) { c.LocalRetention = 0 })
	ti.append("a", new(batch).floats(metric("x"), sampleAt(0, 1)))
	ti.clock.advance(ti.cfg.IdleTimeout)
	ti.runMaintenance(t.Context())
	ti.clock.advance(ti.cfg.VisibleAfter)
	tenant := ti.tenants["a"]
	require.NoError(t, tenant.head.upload(t.Context(), false))
	written := make(chan error, 1)
	write := sync.OnceFunc(func() {
		go func() {
			b := new(batch).floats(metric("x"), sampleAt(ti.cfg.IdleTimeout+ti.cfg.VisibleAfter, 2))
			written <- ti.Append(t.Context(), "a", &b.Batch, &series.AppendResult{})
		}()
	})
	calls := 0
	beforeEachDeletion := func() {
		calls++
		seen := make(chan error, 1)
		go func() {
			ti.NextWatermark()
			_, err := tenant.retain(false)
			seen <- err
		}()
		select {
		case err := <-seen:
			require.NoError(t, err)
		case <-time.After(time.Minute):
			t.Error("reader blocked while files were being deleted")
		}
		write()
	}
	require.NoError(t, tenant.closeIdle(hookContext{Context: t.Context(), onErr: beforeEachDeletion}))
	require.Positive(t, calls)
	require.NoError(t, <-written)
	require.Len(t, ti.read("a", byName("x")), 1)
	ti.restart()
	require.Len(t, ti.read("a", byName("x")), 1)
}
