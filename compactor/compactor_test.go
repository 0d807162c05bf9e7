package compactor

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/tsdbutil"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build/buildtest"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/catalog/catalogtest"
	"github.com/varvedb/varve/blocks/rangecache"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/blocks/scan/scantest"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
)

const tenant = "fleet"

const (
	minTime = int64(-1 << 60)
	maxTime = int64(1 << 60)
)

// afterWait is a time at which every wait period has elapsed for the blocks that tests upload.
var afterWait = time.Now().Add(100 * time.Hour)

// testDay is the start of the day that contains the test samples.
var testDay = time.Now().Add(-72 * time.Hour).UTC().Truncate(24 * time.Hour)

// testEnv holds a bucket and the samples it is expected to contain.
type testEnv struct {
	t      *testing.T
	bucket *bucket.Client
	want   map[string]string // Value or histogram count, by labels and timestamp.
}

// numRanges is the number of 2h ranges that newReplicatedEnv fills.
const numRanges = 4

// newReplicatedEnv uploads 2h blocks from three ingesters. Each ingester misses some samples and has a few conflicting
// values, for which the majority must win.
func newReplicatedEnv(t *testing.T, b *bucket.Client) *testEnv {
	env := &testEnv{t: t, bucket: b, want: map[string]string{}}
	for rangeIdx := range numRanges {
		for replica := range 3 {
			buildtest.Upload(t, b, tenant, blocktest.Write(t, func(app storage.AppenderV2) {
				for i := range 6 {
					isHistogram := i == 5
					ls := labels.FromStrings("__name__", "x", "gpu", fmt.Sprint(i))
					for k := range 24 {
						missedBy := (k + i + rangeIdx) % 7 // Above 2, all three ingesters have the sample.
						if missedBy == replica {
							continue
						}
						ts := testDay.Add(time.Duration(rangeIdx)*2*time.Hour + time.Duration(k)*5*time.Minute).UnixMilli()
						n := int64(rangeIdx*24 + k)
						v := float64(n)
						var h *histogram.Histogram
						if isHistogram {
							v = 0
							h = tsdbutil.GenerateTestHistogram(n % 50)
						} else if k == 3 && replica == rangeIdx%3 && missedBy > 2 {
							v = -1 // Both other ingesters have this sample and outvote it.
						}
						_, err := app.Append(0, ls, 0, ts, v, h, nil, storage.AppendV2Options{})
						require.NoError(t, err)
						want := fmt.Sprint(n)
						if isHistogram {
							want = fmt.Sprint(tsdbutil.GenerateTestHistogram(n % 50).Count)
						}
						env.want[fmt.Sprint(ls, ts)] = want
					}
				}
			}))
		}
	}
	return env
}

func (env *testEnv) liveBlocks() []*block.Manifest {
	env.t.Helper()
	all, err := catalogtest.Raw(context.Background(), env.bucket, tenant)
	require.NoError(env.t, err)
	return catalog.Live(all)
}

// requireSamples asserts that the live blocks return every expected sample exactly once.
func (env *testEnv) requireSamples() {
	env.t.Helper()
	cache, err := rangecache.New(rangecache.Config{}, env.bucket, nil, nil)
	require.NoError(env.t, err)
	defer cache.Close()
	src := scan.Blocks{Reader: scan.NewReader(cache, 1<<20, nil), Ranges: scan.FullRanges(env.liveBlocks())}
	set, err := scantest.Select(env.t.Context(), src, scantest.Request(tenant, minTime, maxTime))
	require.NoError(env.t, err)
	got := map[string]string{}
	for _, s := range set {
		it := s.Iterator(nil)
		prev := int64(0)
		for typ := it.Next(); typ != chunkenc.ValNone; typ = it.Next() {
			require.Greater(env.t, it.AtT(), prev)
			prev = it.AtT()
			text := ""
			if typ == chunkenc.ValFloat {
				_, v := it.At()
				text = fmt.Sprint(v)
			} else {
				_, h := it.AtFloatHistogram(nil)
				text = fmt.Sprint(h.Count)
			}
			got[fmt.Sprint(s.Labels(), it.AtT())] = text
		}
		require.NoError(env.t, it.Err())
	}
	require.Equal(env.t, env.want, got)
}

func (env *testEnv) newCompactor(now time.Time) *Compactor {
	cfg := DefaultConfig(2 * time.Hour)
	cfg.Dir = filepath.Join(env.t.TempDir(), "compactor")
	cfg.MinFreeDisk = 1
	c, err := New(cfg, Options{Bucket: env.bucket, Now: func() time.Time { return now }})
	require.NoError(env.t, err)
	// Uptime follows Now, so moving the clock also ends undo windows and deletion delays.
	c.opts.Uptime = func() time.Duration { return c.opts.Now().Sub(time.Unix(0, 0)) }
	return c
}

func (c *Compactor) setBucket(bkt objstore.Bucket) {
	c.opts.Bucket = &bucket.Client{Bucket: bkt}
	c.opts.Catalog.Bucket = bkt
}

func newMemBucket() *bucket.Client { return &bucket.Client{Bucket: objstore.NewInMemBucket()} }

func TestMergeDailyBlock(t *testing.T) {
	fsBucket, err := bucket.OpenDir(t.TempDir())
	require.NoError(t, err)
	for _, tc := range []struct {
		name string
		b    *bucket.Client
	}{
		{"filesystem", fsBucket},
		{"in-memory", newMemBucket()},
		{"S3", blocktest.NewS3(t).Client},
	} {
		t.Run(tc.name, func(t *testing.T) {
			if testing.Short() && tc.name != "in-memory" {
				t.Skip("skipping slow bucket in short mode")
			}
			env := newReplicatedEnv(t, tc.b)
			env.requireSamples()
			require.Len(t, env.liveBlocks(), 3*numRanges)
			c := env.newCompactor(afterWait)
			env.compactAt(c, afterWait)
			env.requireSamples()
			merged := env.liveBlocks()
			require.Len(t, merged, 1)
			require.Len(t, merged[0].Sources, 3*numRanges)
			require.Greater(t, env.countRawObjects(), 3*numRanges, "inputs must outlive the deletion delay")
			env.compactAt(c, afterWait.Add(3*time.Hour))
			// A manifest, a series table, and a data file each for floats and histograms.
			require.Equal(t, 4, env.countRawObjects(), "only the daily block must remain")
			env.requireSamples()
			entries, err := os.ReadDir(c.cfg.Dir)
			require.NoError(t, err)
			require.Empty(t, entries)
		})
	}
}

// While uploads for a day are still expected, each 2h range is merged separately.
func TestMergeOpenDay(t *testing.T) {
	env := newReplicatedEnv(t, newMemBucket())
	c := env.newCompactor(afterWait)
	c.cfg.uploadGracePeriod = 1e6 * time.Hour
	env.compactAt(c, afterWait)
	require.Len(t, env.liveBlocks(), numRanges)
	env.requireSamples()
}

// crashingBucket fails all uploads and deletions after a fixed number of them.
type crashingBucket struct {
	objstore.Bucket
	mu        sync.Mutex
	remaining int
}

var errInjected = errors.New("injected failure")

func (b *crashingBucket) countWrite() error {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.remaining--
	if b.remaining < 0 {
		return errInjected
	}
	return nil
}

func (b *crashingBucket) Upload(
	ctx context.Context, name string, r io.Reader, options ...objstore.ObjectUploadOption,
) error {
	if err := b.countWrite(); err != nil {
		return err
	}
	return b.Bucket.Upload(ctx, name, r, options...)
}

func (b *crashingBucket) Delete(ctx context.Context, name string) error {
	if err := b.countWrite(); err != nil {
		return err
	}
	return b.Bucket.Delete(ctx, name)
}

// A crash at any point loses no data, and the next compactor finishes the work.
func TestCrashRecovery(t *testing.T) {
	env := newReplicatedEnv(t, newMemBucket())
	healthy := env.bucket.Bucket
	// Crash during the merge, after 0 to 11 writes. The loop ends once an attempt gets far enough to commit the block.
	for step := 0; len(env.liveBlocks()) > 1; step++ {
		require.Less(t, step, 300)
		env.bucket.Bucket = &crashingBucket{Bucket: healthy, remaining: step % 12}
		env.newCompactor(afterWait).RunOnce(t.Context())
		env.bucket.Bucket = healthy
		env.requireSamples()
	}
	// Crash during the cleanup. The compactor is reused, because it measures deletion delays by its own uptime.
	c := env.newCompactor(afterWait)
	for step := 0; env.countRawObjects() > 4; step++ { // Until only the four objects of the daily block remain.
		require.Less(t, step, 300)
		c.opts.Now = func() time.Time { return afterWait.Add(time.Duration(step) * 30 * time.Hour) }
		c.setBucket(&crashingBucket{Bucket: healthy, remaining: step})
		c.RunOnce(t.Context())
	}
	env.requireSamples()
}

func TestConcurrentCompactors(t *testing.T) {
	env := newReplicatedEnv(t, newMemBucket())
	var wg sync.WaitGroup
	for range 2 {
		c := env.newCompactor(afterWait)
		wg.Go(func() {
			for c.RunOnce(t.Context()) {
			}
		})
	}
	wg.Wait()
	env.requireSamples()
	require.Len(t, env.liveBlocks(), 1)
}

func TestSkipsUnownedJobs(t *testing.T) {
	env := newReplicatedEnv(t, newMemBucket())
	c := env.newCompactor(afterWait)
	var keys []string
	c.opts.Owns = func(key string) bool {
		keys = append(keys, key)
		return false
	}
	require.False(t, c.RunOnce(t.Context()))
	require.Len(t, env.liveBlocks(), 3*numRanges)
	// The compactor asks about the tenant's cleanup, and about the merge job, whose key is <duration>/<start> in ms.
	require.Equal(t, []string{tenant, fmt.Sprintf("%s/86400000/%d", tenant, testDay.UnixMilli())}, keys)
}

// modifyObject replaces an object's content with the result of f.
func (env *testEnv) modifyObject(object string, f func([]byte) []byte) {
	env.t.Helper()
	r, err := env.bucket.Get(context.Background(), object)
	require.NoError(env.t, err)
	content, err := io.ReadAll(r)
	require.NoError(env.t, err)
	require.NoError(env.t, env.bucket.Upload(context.Background(), object, bytes.NewReader(f(bytes.Clone(content)))))
}

// Three ingesters must not outvote an imported day, which has a single source.
func TestResentValuesDoNotChangeADay(t *testing.T) {
	env := &testEnv{t: t, bucket: newMemBucket(), want: map[string]string{}}
	ls := labels.FromStrings("__name__", "x")
	first := testDay.UnixMilli()
	last := testDay.Add(20 * time.Hour).UnixMilli()
	upload := func(factor int, v float64, times ...int64) {
		for range factor {
			env.uploadAt(time.Time{}, factor, func(app storage.AppenderV2) {
				for _, ts := range times {
					_, err := app.Append(0, ls, 0, ts, v, nil, nil, storage.AppendV2Options{})
					require.NoError(t, err)
					env.want[fmt.Sprint(ls, ts)] = "7"
				}
			})
		}
	}
	upload(1, 7, first, last)
	upload(3, 0, first)
	env.requireSamples()
	env.compactAt(env.newCompactor(afterWait), afterWait)
	require.Len(t, env.liveBlocks(), 1)
	env.requireSamples()
}
