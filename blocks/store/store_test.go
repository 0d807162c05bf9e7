package store

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/build/buildtest"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/catalog/catalogtest"
	"github.com/varvedb/varve/blocks/rangecache"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/blocks/scan/scantest"
	"github.com/varvedb/varve/compactor"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
	"github.com/varvedb/varve/pkg/leaks"
	"github.com/varvedb/varve/pkg/series"
)

func TestMain(m *testing.M) { leaks.Main(m) }

const (
	testTenant      = "fleet"
	hour            = int64(3_600_000)
	blockRange      = 2 * hour
	step            = int64(30_000)
	samplesPerBlock = 2 * int(blockRange/step)
)

// appendBlock appends one block range of two series. Each value is its timestamp divided by step.
func appendBlock(from int64) func(storage.AppenderV2) {
	return func(app storage.AppenderV2) {
		for _, gpu := range []string{"0", "1"} {
			ls := labels.FromStrings("__name__", "power", "gpu", gpu, "block", fmt.Sprint(from/blockRange))
			for at := from; at < from+blockRange; at += step {
				if _, err := app.Append(0, ls, 0, at, float64(at/step), nil, nil, storage.AppendV2Options{}); err != nil {
					panic(err)
				}
			}
		}
	}
}

type testEnv struct {
	t     *testing.T
	bkt   objstore.Bucket
	store *Store
	reg   *prometheus.Registry
	now   atomic.Int64 // Unix ms, the store's clock.
	cfg   Config
}

func (env *testEnv) clock() time.Time { return time.UnixMilli(env.now.Load()) }

func (env *testEnv) advance(d time.Duration) { env.now.Add(d.Milliseconds()) }

func newTestEnv(t *testing.T, bkt objstore.Bucket, configure func(*Config)) *testEnv {
	t.Helper()
	env := &testEnv{t: t, bkt: bkt, cfg: DefaultConfig(), reg: prometheus.NewRegistry()}
	env.now.Store(1000 * hour)
	if configure != nil {
		configure(&env.cfg)
	}
	cache, err := rangecache.New(rangecache.Config{}, bkt, nil, nil)
	require.NoError(t, err)
	env.store, err = Open(env.cfg, Options{Catalog: catalog.New(bkt), Objects: cache, Now: env.clock, Registerer: env.reg})
	require.NoError(t, err)
	t.Cleanup(func() {
		require.NoError(t, env.store.Close())
		require.NoError(t, cache.Close())
	})
	return env
}

func (env *testEnv) upload(tenant string, from int64) ulid.ULID {
	return buildtest.Upload(env.t, env.bkt, tenant, blocktest.Write(env.t, appendBlock(from)))
}

func (env *testEnv) sync() {
	env.t.Helper()
	require.NoError(env.t, env.store.Sync(env.t.Context(), testTenant))
}

// countSamples queries a range, validates each value and returns the number of samples.
func (env *testEnv) countSamples(ctx context.Context, mint, maxt int64) (n int, err error) {
	view, err := env.store.View(ctx, testTenant, mint, maxt)
	if err != nil {
		return 0, err
	}
	src := scan.Blocks{Reader: env.store.Reader(), Ranges: scan.FullRanges(view.Raw(mint, maxt))}
	set, err := scantest.Select(ctx, src, scantest.Request(testTenant, mint, maxt))
	for _, s := range set {
		it := s.Iterator(nil)
		for it.Next() == chunkenc.ValFloat {
			if at, v := it.At(); v != float64(at/step) {
				return 0, fmt.Errorf("sample at %d: got %g, want %d", at, v, at/step)
			}
			n++
		}
		if it.Err() != nil {
			return 0, it.Err()
		}
	}
	return n, err
}

func (env *testEnv) requireSamples(mint, maxt int64, want int) {
	env.t.Helper()
	got, err := env.countSamples(env.t.Context(), mint, maxt)
	require.NoError(env.t, err)
	require.Equal(env.t, want, got)
}

func (env *testEnv) metric(name string) float64 {
	env.t.Helper()
	families, err := env.reg.Gather()
	require.NoError(env.t, err)
	for _, f := range families {
		if f.GetName() == name {
			last := f.Metric[len(f.Metric)-1]
			if c := last.Counter; c != nil {
				return c.GetValue()
			}
			return last.GetGauge().GetValue()
		}
	}
	env.t.Fatalf("no metric %s", name)
	return 0
}

func TestView(t *testing.T) {
	env := newTestEnv(t, objstore.NewInMemBucket(), nil)
	var ids []ulid.ULID
	for i := range int64(3) {
		ids = append(ids, env.upload(testTenant, i*blockRange))
	}
	env.upload("another", 0)
	env.requireSamples(0, 3*blockRange, 3*samplesPerBlock)
	env.requireSamples(blockRange, 2*blockRange-1, samplesPerBlock)
	env.requireSamples(blockRange-step, blockRange, 2*2) // Two series, with one sample on each side of the boundary.
	env.requireSamples(5*blockRange, 6*blockRange, 0)

	metas, err := env.store.Blocks(t.Context(), testTenant)
	require.NoError(t, err)
	require.Len(t, metas, 3)
	for i, m := range metas {
		require.Equal(t, []ulid.ULID{ids[i]}, m.Compaction.Sources)
		require.EqualValues(t, samplesPerBlock, m.Stats.NumSamples)
	}
	require.EqualValues(t, 3, env.metric("varve_bucket_store_blocks_loaded"))
}

// Queries fall back to the inputs of a corrupt daily block while they still exist.
func TestCorruptBlockFallsBackToInputs(t *testing.T) {
	bkt := &bucket.Client{Bucket: objstore.NewInMemBucket()}
	env := newTestEnv(t, bkt, nil)
	for i := range int64(3) {
		env.upload(testTenant, i*blockRange)
	}
	cfg := compactor.DefaultConfig(2 * time.Hour)
	cfg.Dir = t.TempDir()
	// Let the compactor run on any disk, and with a clock by which the uploads are old enough to be merged.
	cfg.MinFreeDisk = 1
	now := func() time.Time { return time.Now().Add(time.Hour) }
	c, err := compactor.New(cfg, compactor.Options{Bucket: bkt, Now: now})
	require.NoError(t, err)
	for c.RunOnce(t.Context()) {
	}
	env.sync()
	env.requireSamples(0, 3*blockRange, 3*samplesPerBlock)

	view, err := env.store.View(t.Context(), testTenant, 0, 3*blockRange)
	require.NoError(t, err)
	found := catalogtest.Current(view.Periods(nil), 0)
	require.Len(t, found, 1)
	require.NoError(t, env.bkt.Delete(t.Context(), found[0].Objects(testTenant)[1])) // The first data file.

	env = newTestEnv(t, bkt, nil) // Start with cold caches.
	_, err = env.countSamples(t.Context(), 0, 3*blockRange)
	require.Equal(t, series.Corrupt, series.KindOf(err), "the query that finds the corruption must fail")
	env.requireSamples(0, 3*blockRange, 3*samplesPerBlock)
	require.EqualValues(t, 1, env.metric("varve_bucket_store_corruptions_total"))
}

// faultyBucket injects errors, and counts listings.
type faultyBucket struct {
	objstore.Bucket
	fail atomic.Bool
	// manifestReadsLeft, if set, is the number of manifest reads allowed before reads start to fail.
	manifestReadsLeft *atomic.Int64
	mu                sync.Mutex
	lists             map[string]int // Calls by prefix.
}

func (f *faultyBucket) listings(tenant string) int {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.lists[catalog.LogPrefix(tenant)+"/"]
}

var errDown = errors.New("bucket unavailable")

func (f *faultyBucket) Iter(ctx context.Context, dir string, fn func(string) error, opts ...objstore.IterOption) error {
	if f.fail.Load() {
		return errDown
	}
	f.mu.Lock()
	if f.lists == nil {
		f.lists = map[string]int{}
	}
	f.lists[dir]++
	f.mu.Unlock()
	return f.Bucket.Iter(ctx, dir, fn, opts...)
}

func (f *faultyBucket) Get(ctx context.Context, name string) (io.ReadCloser, error) {
	if f.fail.Load() {
		return nil, errDown
	}
	if f.manifestReadsLeft != nil && strings.HasSuffix(name, ".json") && f.manifestReadsLeft.Add(-1) < 0 {
		return nil, errDown
	}
	return f.Bucket.Get(ctx, name)
}

// While the bucket is down, queries use the cached block list until it is older than MaxBlockListAge.
func TestMaxBlockListAge(t *testing.T) {
	bkt := &faultyBucket{Bucket: objstore.NewInMemBucket()}
	env := newTestEnv(t, bkt, nil)
	env.upload(testTenant, 0)
	env.requireSamples(0, blockRange, samplesPerBlock)

	bkt.fail.Store(true)
	env.advance(env.cfg.MaxBlockListAge)
	env.requireSamples(0, blockRange, samplesPerBlock)
	env.advance(time.Second)
	_, err := env.countSamples(t.Context(), 0, blockRange)
	require.Equal(t, series.Unavailable, series.KindOf(err))
	require.ErrorIs(t, err, errDown)
	require.Positive(t, env.metric("varve_bucket_store_sync_failures_total"))

	bkt.fail.Store(false)
	env.advance(time.Minute) // The store caches a sync error for retryAfter.
	env.requireSamples(0, blockRange, samplesPerBlock)
}

func TestConcurrentSyncsShareListing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		bkt := &faultyBucket{Bucket: objstore.NewInMemBucket()}
		env := newTestEnv(t, bkt, nil)
		// Hold the lock until all three calls wait for it. The first listing then starts after each of them was made.
		lock := env.store.tenant(testTenant).syncLock
		lock <- struct{}{}
		results := make(chan error, 3)
		for range cap(results) {
			go func() { results <- env.store.Sync(t.Context(), testTenant) }()
		}
		synctest.Wait()
		env.advance(time.Millisecond)
		<-lock
		for range cap(results) {
			require.NoError(t, <-results)
		}
		require.Equal(t, 1, bkt.listings(testTenant))
		env.sync()
		require.Equal(t, 2, bkt.listings(testTenant))
	})
}

// An initial sync that fails midway makes progress across attempts.
func TestSyncResumesAfterFailure(t *testing.T) {
	bkt := &faultyBucket{Bucket: objstore.NewInMemBucket(), manifestReadsLeft: &atomic.Int64{}}
	env := newTestEnv(t, bkt, func(c *Config) { c.RecentDays = 100 })
	for i := range int64(5) {
		env.upload(testTenant, i*blockRange)
	}
	attempts := 0
	for ; ; attempts++ {
		bkt.manifestReadsLeft.Store(2)
		n, err := env.countSamples(t.Context(), 0, 5*blockRange)
		if err == nil {
			require.Equal(t, 5*samplesPerBlock, n)
			break
		}
		require.Equal(t, series.Unavailable, series.KindOf(err))
		require.ErrorIs(t, err, errDown)
		require.Less(t, attempts, 50, "the sync is not making progress")
		env.advance(time.Minute) // The store caches a sync error for retryAfter.
	}
	require.GreaterOrEqual(t, attempts, 2, "five manifests at two per sync must take two failed attempts")
}

// gatedBucket blocks listings until open is closed. Receiving from entered waits until a listing is blocked.
type gatedBucket struct {
	objstore.Bucket
	entered, open chan struct{}
}

func (b *gatedBucket) Iter(
	ctx context.Context, dir string, fn func(string) error, opts ...objstore.IterOption,
) error {
	for {
		select {
		case b.entered <- struct{}{}:
		case <-b.open:
			return b.Bucket.Iter(ctx, dir, fn, opts...)
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// Canceling the query that started a sync must not abort the sync, so the next query does not list the bucket again.
func TestSyncOutlivesCanceledQuery(t *testing.T) {
	bkt := &faultyBucket{Bucket: objstore.NewInMemBucket()}
	blocked := &gatedBucket{Bucket: bkt, entered: make(chan struct{}), open: make(chan struct{})}
	env := newTestEnv(t, blocked, nil)
	buildtest.Upload(t, bkt, testTenant, blocktest.Write(t, appendBlock(0)))
	clear(bkt.lists) // The upload has listed the catalog too.
	ctx, cancel := context.WithCancel(t.Context())
	errc := make(chan error, 1)
	go func() {
		_, err := env.countSamples(ctx, 0, blockRange)
		errc <- err
	}()
	<-blocked.entered
	cancel()
	require.ErrorIs(t, <-errc, context.Canceled)
	close(blocked.open)
	env.requireSamples(0, blockRange, samplesPerBlock)
	require.Equal(t, 1, bkt.listings(testTenant))
	require.Zero(t, env.metric("varve_bucket_store_sync_failures_total"))
}

func TestCloseCancelsSync(t *testing.T) {
	blocked := &gatedBucket{Bucket: objstore.NewInMemBucket(), entered: make(chan struct{}), open: make(chan struct{})}
	env := newTestEnv(t, blocked, nil)
	errc := make(chan error, 1)
	go func() {
		_, err := env.countSamples(t.Context(), 0, blockRange)
		errc <- err
	}()
	<-blocked.entered
	require.NoError(t, env.store.Close())
	require.Equal(t, series.Unavailable, series.KindOf(<-errc))
}

func TestBackgroundSyncSkipsEmptyTenants(t *testing.T) {
	bkt := &faultyBucket{Bucket: objstore.NewInMemBucket()}
	env := newTestEnv(t, bkt, func(c *Config) { c.maxTenants = 10 })
	env.upload(testTenant, 0)
	clear(bkt.lists) // The upload has listed the catalog too.
	env.requireSamples(0, blockRange, samplesPerBlock)
	query := func(name string) {
		t.Helper()
		found, err := env.store.Blocks(t.Context(), name)
		require.NoError(t, err)
		require.Empty(t, found)
	}
	for i := range 1000 {
		query(fmt.Sprint("unknown-", i))
	}
	query("unknown-999")
	env.store.syncAll()
	require.LessOrEqual(t, numTenants(env.store), 10)
	require.Equal(t, 1, bkt.listings("unknown-999"))
	require.Equal(t, 2, bkt.listings(testTenant), "want one listing for the query and one for the background sync")

	env.advance(time.Minute + time.Second) // Just over Config.SyncInterval.
	query("unknown-999")
	require.Equal(t, 2, bkt.listings("unknown-999"), "a query must reload a stale block list")

	env.advance(env.cfg.MaxBlockListAge + time.Second)
	env.store.syncAll()
	require.Equal(t, 1, numTenants(env.store), "idle tenants without blocks must be evicted")
}

func TestMaxTenants(t *testing.T) {
	env := newTestEnv(t, objstore.NewInMemBucket(), func(c *Config) { c.maxTenants = 2 })
	for i := range 4 {
		name := fmt.Sprint("t", i)
		env.upload(name, 0)
		env.advance(time.Second)
		found, err := env.store.Blocks(t.Context(), name)
		require.NoError(t, err)
		require.Len(t, found, 1)
	}
	require.Equal(t, 2, numTenants(env.store))
}

func TestInitialSyncFailure(t *testing.T) {
	bkt := &faultyBucket{Bucket: objstore.NewInMemBucket()}
	bkt.fail.Store(true)
	env := newTestEnv(t, bkt, nil)
	_, err := env.countSamples(t.Context(), 0, blockRange)
	require.Equal(t, series.Unavailable, series.KindOf(err))
	require.ErrorIs(t, err, errDown)
}

// A corrupt manifest fails only the queries that overlap its day.
func TestCorruptManifest(t *testing.T) {
	env := newTestEnv(t, objstore.NewInMemBucket(), nil)
	env.upload(testTenant, 0)
	env.upload(testTenant, 24*hour)
	all, err := catalogtest.Raw(t.Context(), env.bkt, testTenant)
	require.NoError(t, err)
	require.NoError(t, catalog.DeleteObjects(t.Context(), env.bkt, []string{all[0].Name()})) // Also deletes the backup.
	require.NoError(t, env.bkt.Upload(t.Context(), all[0].Name(), bytes.NewReader([]byte("{"))))
	env.sync()
	_, err = env.countSamples(t.Context(), 0, blockRange)
	require.Equal(t, series.Corrupt, series.KindOf(err))
	env.requireSamples(24*hour, 26*hour, samplesPerBlock)
	require.EqualValues(t, 1, env.metric("varve_bucket_store_blocks_unreadable"))
}

// numTenants returns the number of cached tenants.
func numTenants(s *Store) int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.tenants)
}

func TestCacheMetrics(t *testing.T) {
	env := newTestEnv(t, objstore.NewInMemBucket(), func(c *Config) { c.PageCacheBytes = 1 << 20 })
	env.upload(testTenant, 0)
	require.Zero(t, env.metric("varve_cache_bytes"))
	env.requireSamples(0, blockRange, samplesPerBlock)
	require.Positive(t, env.store.Reader().PageBytes())
	require.Positive(t, env.metric("varve_cache_bytes")) // metric returns the last series, for the page cache.
	require.EqualValues(t, env.cfg.PageCacheBytes, env.metric("varve_cache_limit_bytes"))
}
