package ingester

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/compactor"
	"github.com/varvedb/varve/ingester/walrepair"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/rangecache"
	"github.com/varvedb/varve/pkg/series"
)

// objects lists the bucket.
func (w *world) objects() map[string][]byte {
	w.t.Helper()
	found := map[string][]byte{}
	require.NoError(w.t, w.bkt.Iter(context.Background(), "", func(name string) error {
		r, err := w.bkt.Get(context.Background(), name)
		if err != nil {
			return err
		}
		defer r.Close()
		found[name], err = io.ReadAll(r)
		return err
	}, objstore.WithRecursiveIter()))
	return found
}

// written returns what queriers read of the bucket, of all tenants.
func (w *world) written() (all []*block.Manifest) {
	w.t.Helper()
	tenants, err := catalog.Tenants(context.Background(), w.bkt)
	require.NoError(w.t, err)
	for _, tenant := range tenants {
		found, err := catalog.List(context.Background(), w.bkt, tenant, nil)
		require.NoError(w.t, err)
		all = append(all, catalog.Live(found)...)
	}
	return all
}

func TestBlocksAreCutByTheirGridAndShippedWhole(t *testing.T) {
	w := newWorld(t, nil)
	x := bytesOf("__name__", "x")
	for m := range 5 * 60 { // 5h of samples
		w.append("a", new(batch).floats(x, sampleAt(time.Duration(m)*time.Minute-3*time.Hour, float64(m))))
	}
	w.append("a", new(batch).floats(bytesOf("__name__", "late"), sampleAt(time.Minute, 7)))
	before := w.read("a")
	require.NoError(t, w.Flush(context.Background()))
	require.Equal(t, before, w.read("a"))

	width := w.cfg.BlockDuration.Milliseconds()
	written := w.written()
	require.Len(t, written, 4, "three windows of samples in order, and one with a late sample")
	for _, m := range written {
		require.Equal(t, m.From/width*width, m.From)
		require.Equal(t, m.From+width, m.To)
		require.NoError(t, catalog.Fetch(t.Context(), w.bkt, "a", "", m))
	}
	require.EqualValues(t, 5*60+1, w.samplesInBucket())
	require.NoDirExists(t, filepath.Join(w.tenants["a"].dir, uploadDir))
	for object := range w.objects() {
		require.NotContains(t, object, bucket.MetaFile)
	}
}

func TestExpired(t *testing.T) {
	cfg := Config{LocalRetention: 6 * time.Hour, VisibleAfter: 15 * time.Minute}
	hour := time.Hour.Milliseconds()
	for name, c := range map[string]struct {
		newest, uploaded int64
		want             bool
	}{
		"old and long uploaded":                  {1 * hour, 1 * hour, true},
		"old, uploaded just now":                 {1 * hour, 10*hour - 1, false},
		"young":                                  {9 * hour, 9 * hour, false},
		"at the edge of both":                    {4 * hour, 10*hour - 15*60_000, true},
		"uploaded by a clock that ran in future": {1 * hour, 11 * hour, false},
	} {
		require.Equal(t, c.want, expired(10*hour, c.newest, c.uploaded, cfg), name)
	}
}

// failing refuses uploads while down is set.
type failing struct {
	objstore.Bucket
	down bool
}

func (f *failing) Upload(ctx context.Context, name string, r io.Reader, o ...objstore.ObjectUploadOption) error {
	if f.down {
		return errors.New("bucket is down")
	}
	return f.Bucket.Upload(ctx, name, r, o...)
}

func TestBlocksQueueWhileTheBucketIsDownAndStayUntilTheyAreSafe(t *testing.T) {
	w := newWorld(t, func(c *Config) { c.LocalRetention = 0 })
	bkt := &failing{Bucket: w.bkt, down: true}
	w.bucket = bkt
	w.append("a", new(batch).floats(bytesOf("__name__", "x"), sampleAt(0, 1)))
	require.Error(t, w.Flush(context.Background()))
	w.clock.advance(time.Hour)
	require.NoError(t, w.tenants["a"].db.Compact(context.Background()))
	require.Len(t, blockDirs(w.tenants["a"].dir), 1, "a block that is not in the bucket stays")
	require.NotEmpty(t, w.read("a", named("x")))

	bkt.down = false
	w.runMaintenance(context.Background())
	require.Len(t, w.written(), 1)
	require.Zero(t, w.tenants["a"].pendingUploads())
	require.Len(t, blockDirs(w.tenants["a"].dir), 1, "queriers do not know of it yet")

	w.clock.advance(time.Hour)
	w.restart() // the list of uploads survives
	w.reload()
	require.Len(t, blockDirs(w.tenants["a"].dir), 1, "nobody has looked whether the bucket has it still")
	w.runMaintenance(context.Background())
	w.reload()
	require.Empty(t, blockDirs(w.tenants["a"].dir), "the bucket answers for it now")
}

// reload has TSDB delete the local blocks of tenant a that may go, as it does each minute.
func (w *world) reload() {
	w.t.Helper()
	require.NoError(w.t, w.tenants["a"].db.CompactOOOHead(context.Background()))
}

// What disappears from the bucket after its upload is uploaded again, and stays here until every querier knows of it.
func TestWhatDisappearsFromTheBucketIsUploadedAgain(t *testing.T) {
	ctx := context.Background()
	for name, vanish := range map[string]func(w *world, objects []string){
		"its samples": func(w *world, objects []string) { require.NoError(w.t, w.bkt.Delete(ctx, objects[1])) },
		"a part of its labels": func(w *world, objects []string) {
			require.NoError(w.t, w.bkt.Upload(ctx, objects[0], strings.NewReader("short")))
		},
		"all of it": func(w *world, objects []string) {
			for _, o := range objects {
				require.NoError(w.t, w.bkt.Delete(ctx, o))
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			w := newWorld(t, func(c *Config) { c.LocalRetention = 0 })
			w.append("a", new(batch).floats(bytesOf("__name__", "x"), sampleAt(0, 1)))
			require.NoError(t, w.Flush(ctx))
			before := w.objects()
			w.clock.advance(w.cfg.VisibleAfter)
			require.EqualValues(t, math.MaxInt64, w.Unshipped())
			vanish(w, w.written()[0].Objects("a"))

			w.runMaintenance(ctx)
			require.Equal(t, before, w.objects())
			require.EqualValues(t, 1, testutil.ToFloat64(w.metrics.missingBlocks))
			w.reload()
			require.Len(t, w.read("a", named("x")), 1, "queriers may not know of it")
			require.Equal(t, at(0), w.Unshipped())

			w.clock.advance(w.cfg.VisibleAfter)
			w.runMaintenance(ctx)
			w.reload()
			require.Empty(t, blockDirs(w.tenants["a"].dir))
			require.Equal(t, before, w.objects())
		})
	}
}

// What was merged in the bucket, and deleted there, is not missing.
func TestWhatWasMergedInTheBucketIsNotUploadedAgain(t *testing.T) {
	ctx := context.Background()
	w := newWorld(t, func(c *Config) { c.LocalRetention = 0 })
	w.append("a", new(batch).floats(bytesOf("__name__", "x"), sampleAt(0, 1)))
	require.NoError(t, w.Flush(ctx))
	w.append("a", new(batch).floats(bytesOf("__name__", "x"), sampleAt(time.Hour, 1)))
	require.NoError(t, w.Flush(ctx))
	require.Len(t, w.written(), 2)
	cfg := compactor.DefaultConfig(w.cfg.BlockDuration)
	cfg.Dir, cfg.MinFreeDisk = t.TempDir(), 1
	later := 100 * time.Hour
	c, err := compactor.New(cfg, compactor.Options{Bucket: &bucket.Client{Bucket: w.bkt}, Now: func() time.Time { return time.Now().Add(later) }})
	require.NoError(t, err)
	for range 2 {
		for c.RunOnce(ctx) {
		}
		later += 2 * cfg.DeletionDelay
	}
	left, err := catalog.List(ctx, w.bkt, "a", nil)
	require.NoError(t, err)
	require.Len(t, left, 1)

	uploads := w.Uploads()
	w.clock.advance(w.cfg.VisibleAfter)
	w.runMaintenance(ctx)
	w.reload()
	require.Equal(t, uploads, w.Uploads())
	require.Empty(t, blockDirs(w.tenants["a"].dir))
}

func TestIdleTenantGoesToTheBucketAndComesBack(t *testing.T) {
	w := newWorld(t, func(c *Config) { c.LocalRetention = 0 })
	b := new(batch).floats(bytesOf("__name__", "x"), sampleAt(0, 1))
	b.Metadata = []series.Metadata{{Family: "x"}}
	b.Metadata[0].Help = "kept"
	w.append("a", b)
	old := b.Entries[0].Ref

	w.clock.advance(w.cfg.IdleTimeout)
	w.runMaintenance(context.Background())
	require.Len(t, w.written(), 1, "its head is cut and uploaded")
	tenant := w.tenants["a"]
	require.NotNil(t, tenant.db, "queriers may not know of the block yet")

	w.clock.advance(w.cfg.VisibleAfter)
	w.runMaintenance(context.Background())
	require.Equal(t, stateClosed, tenant.state)
	require.Nil(t, tenant.head.Load(), "it would keep the head's memory")
	require.Nil(t, tenant.symbols.Load())
	entries, err := os.ReadDir(tenant.dir)
	require.NoError(t, err)
	for _, e := range entries {
		require.Contains(t, []string{metadataFile, shippedFile}, e.Name())
	}
	require.Empty(t, w.read("a", named("x")))
	facts, err := w.Metadata(context.Background(), "a", "x")
	require.NoError(t, err)
	require.Len(t, facts, 1)

	back := new(batch).floats(bytesOf("__name__", "x"), sampleAt(3*time.Hour, 2))
	back.Entries[0].Ref = old
	require.Equal(t, 1, w.append("a", back).Samples)
	require.Equal(t, []string{"10800:2"}, w.read("a", named("x"))[`{__name__="x"}`])
}

func TestQuerierNamesTheBlocksItCovers(t *testing.T) {
	w := newWorld(t, nil)
	w.append("a", new(batch).floats(bytesOf("__name__", "x"), sampleAt(0, 1)))
	require.NoError(t, w.Flush(context.Background()))
	q, covered, err := w.Querier(context.Background(), "a", 0, at(time.Hour), nil)
	require.NoError(t, err)
	require.NoError(t, q.Close())
	require.Len(t, covered, 1)
	for _, m := range w.written() {
		require.True(t, covered.Has(m.Sources[0]))
	}
}

func TestDamagedLocalBlockIsSetAside(t *testing.T) {
	w := newWorld(t, nil)
	w.append("a", new(batch).floats(bytesOf("__name__", "x"), sampleAt(0, 1)))
	require.NoError(t, w.Flush(context.Background()))
	w.append("a", new(batch).floats(bytesOf("__name__", "x"), sampleAt(time.Hour, 2)))
	require.NoError(t, w.Close())
	dir := w.tenants["a"].dir
	name := blockDirs(dir)[0]
	require.NoError(t, os.Truncate(filepath.Join(dir, name, "index"), 10))
	w.start()
	require.Empty(t, blockDirs(dir))
	require.DirExists(t, filepath.Join(dir, quarantineDir, name))
	require.Equal(t, []string{"3600:2"}, w.read("a", named("x"))[`{__name__="x"}`])
}

// What others have copies of is asked of them while it is not in the bucket: so they have to be told when it is lost here. What a hard stop leaves of
// a record was not acknowledged.
func TestLossOfWhatWasAcknowledgedIsTold(t *testing.T) {
	segment := func(dir string) string { return filepath.Join(dir, "wal", "00000000") }
	for name, c := range map[string]struct {
		harm func(t *testing.T, dir string)
		told bool
	}{
		"nothing": {func(*testing.T, string) {}, false},
		"a torn record": {func(t *testing.T, dir string) {
			info, err := os.Stat(segment(dir))
			require.NoError(t, err)
			require.NoError(t, os.Truncate(segment(dir), info.Size()-3))
		}, false},
		"a damaged record": {func(t *testing.T, dir string) {
			content, err := os.ReadFile(segment(dir))
			require.NoError(t, err)
			content[frames(t, segment(dir))[1]+10] ^= 0xff // after the series, of which there is a copy
			require.NoError(t, os.WriteFile(segment(dir), content, 0o666))
		}, true},
		"no log": {func(t *testing.T, dir string) { require.NoError(t, os.RemoveAll(filepath.Join(dir, "wal"))) }, true},
		"a block that is not in the bucket": {func(t *testing.T, dir string) {
			require.NoError(t, os.Mkdir(filepath.Join(dir, "01HZZZZZZZZZZZZZZZZZZZZZZZ"), 0o777))
		}, true},
	} {
		t.Run(name, func(t *testing.T) {
			w := newWorld(t, nil)
			for i := range 3 {
				w.append("a", new(batch).floats(bytesOf("__name__", fmt.Sprint("x", i)), sampleAt(0, 1)))
			}
			require.NoError(t, w.Close())
			c.harm(t, w.tenants["a"].dir)
			w.start()
			require.Equal(t, c.told, w.lost.Load() > 0)
			w.lost.Store(0)
			w.restart()
			require.Zero(t, w.lost.Load(), "it was mended, and is told once")
		})
	}
}

// A log of late samples is there once they are taken, and is missed only then.
func TestLateSamplesAreTakenFromNowOn(t *testing.T) {
	w := newWorld(t, func(c *Config) { c.OutOfOrderTimeWindow = 0 })
	x := bytesOf("__name__", "x")
	w.append("a", new(batch).floats(x, sampleAt(time.Hour, 1)))
	w.restart()
	w.cfg.OutOfOrderTimeWindow = time.Hour
	w.restart()
	require.Zero(t, w.lost.Load(), "there never was one")
	require.Equal(t, 1, w.append("a", new(batch).floats(x, sampleAt(30*time.Minute, 1))).Samples)
	w.restart()
	require.Len(t, w.read("a", named("x"))[`{__name__="x"}`], 2)
	require.Zero(t, w.lost.Load())

	require.NoError(t, w.Close())
	require.NoError(t, os.RemoveAll(filepath.Join(w.cfg.Dir, "a", "wbl")))
	w.start()
	require.Positive(t, w.lost.Load(), "this time it is lost")
}

// A loss is told however the repair goes, and nothing is repaired before that has come to its end.
func TestLossIsToldThoughTheRepairFails(t *testing.T) {
	for name, c := range map[string]struct {
		hinder func(w *world, dir string) (relieve func())
		told   bool // at the start
	}{
		"the log cannot be read": {func(w *world, dir string) func() {
			gone := filepath.Join(dir, "wal", "00000001")
			require.NoError(w.t, os.Symlink("nowhere", gone))
			return func() { require.NoError(w.t, os.Remove(gone)) }
		}, false},
		"it cannot be mended": {func(w *world, dir string) func() {
			file := filepath.Join(dir, "corrupt-segments") // where originals are kept
			require.NoError(w.t, os.WriteFile(file, nil, 0o666))
			return func() { require.NoError(w.t, os.Remove(file)) }
		}, true},
		"the loss cannot be written down": {func(w *world, _ string) func() {
			w.untold = errors.New("the disk is full")
			return func() { w.untold = nil }
		}, true},
	} {
		t.Run(name, func(t *testing.T) {
			w := newWorld(t, nil)
			for i := range 3 {
				w.append("a", new(batch).floats(bytesOf("__name__", fmt.Sprint("x", i)), sampleAt(0, 1)))
			}
			require.NoError(t, w.Close())
			dir := w.tenants["a"].dir
			segment := filepath.Join(dir, "wal", "00000000")
			content, err := os.ReadFile(segment)
			require.NoError(t, err)
			content[frames(t, segment)[1]+10] ^= 0xff // after the series, of which there is a copy
			require.NoError(t, os.WriteFile(segment, content, 0o666))
			relieve := c.hinder(w, dir)

			w.start()
			require.Equal(t, c.told, w.lost.Load() > 0)
			_, err = w.acquire("a", true)
			require.Equal(t, series.Unavailable, series.KindOf(err))
			now, err := os.ReadFile(segment)
			require.NoError(t, err)
			require.Equal(t, content, now)

			relieve()
			w.runMaintenance(context.Background())
			require.Positive(t, w.lost.Load())
			require.Len(t, w.read("a", named("x1")), 1)
			w.lost.Store(0)
			w.restart()
			require.Zero(t, w.lost.Load())
		})
	}
}

// An ingester knows of what time all that it has is in the bucket for all to see.
func TestUnshipped(t *testing.T) {
	w := newWorld(t, func(c *Config) { c.LocalRetention = 0 })
	require.EqualValues(t, math.MaxInt64, w.Unshipped())
	x := bytesOf("__name__", "x")
	w.append("a", new(batch).floats(x, sampleAt(time.Hour, 1)))
	require.Equal(t, at(time.Hour), w.Unshipped())
	w.append("a", new(batch).floats(x, sampleAt(time.Minute, 1)))
	require.Equal(t, at(time.Minute), w.Unshipped(), "a late one")
	w.append("b", new(batch).floats(x, sampleAt(0, 1)))
	require.Equal(t, at(0), w.Unshipped())
	w.restart()
	require.Equal(t, at(0), w.Unshipped())

	require.NoError(t, w.Flush(context.Background()))
	require.Equal(t, at(0), w.Unshipped(), "not all queriers know yet")
	w.clock.advance(w.cfg.VisibleAfter)
	require.EqualValues(t, math.MaxInt64, w.Unshipped())
	w.clock.advance(w.cfg.IdleTimeout)
	w.runMaintenance(context.Background())
	require.EqualValues(t, math.MaxInt64, w.Unshipped(), "the tenants sleep")
	require.Equal(t, stateClosed, w.tenants["a"].state)

	w.append("a", new(batch).floats(x, sampleAt(3*time.Hour, 1)))
	require.Equal(t, at(3*time.Hour), w.Unshipped())
	w.tenants["a"].mu.Lock()
	w.tenants["a"].state = stateFailed
	w.tenants["a"].mu.Unlock()
	require.EqualValues(t, math.MinInt64, w.Unshipped(), "nobody can look")
	w.tenants["a"].mu.Lock()
	w.tenants["a"].state = stateOpen
	w.tenants["a"].mu.Unlock()
}

// What is in the bucket follows the samples of a tenant that is written to all the time, late ones included.
func TestUnshippedMovesOn(t *testing.T) {
	w := newWorld(t, nil)
	x := bytesOf("__name__", "x")
	for k := range 12 * 4 { // a quarter of an hour each
		now := time.Duration(k) * 15 * time.Minute
		w.append("a", new(batch).floats(x, sampleAt(now, float64(k))))
		w.append("a", new(batch).floats(bytesOf("__name__", "late"), sampleAt(now, float64(k)), sampleAt(now-time.Hour, float64(k))))
		w.clock.advance(15 * time.Minute)
		require.NoError(t, w.tenants["a"].db.Compact(t.Context()))
		w.runMaintenance(t.Context())
	}
	require.GreaterOrEqual(t, w.Unshipped(), at(7*time.Hour), "of twelve hours")
}

func TestShippedListThatCannotBeReadOnlyCostsUploads(t *testing.T) {
	w := newWorld(t, nil)
	w.append("a", new(batch).floats(bytesOf("__name__", "x"), sampleAt(0, 1)))
	require.NoError(t, w.Flush(context.Background()))
	require.NoError(t, w.Close())
	require.NoError(t, os.WriteFile(filepath.Join(w.tenants["a"].dir, shippedFile), []byte("{"), 0o666))
	w.start()
	w.runMaintenance(context.Background())
	require.Len(t, w.written(), 1)
	document, err := os.ReadFile(filepath.Join(w.tenants["a"].dir, shippedFile))
	require.NoError(t, err)
	require.True(t, json.Valid(document))
}

// A block that is damaged before it comes into the bucket costs what cannot be read of it, and nothing waits for that.
func TestTheRestOfADamagedBlockIsUploaded(t *testing.T) {
	for name, c := range map[string]struct {
		file string
		harm func([]byte)
		rest bool
	}{
		"a chunk":   {"chunks/000001", func(b []byte) { b[len(b)-6] ^= 1 }, true},
		"its index": {"index", func(b []byte) { clear(b[:len(b)/2]) }, false},
	} {
		for _, alone := range []bool{true, false} {
			t.Run(fmt.Sprint(name, ", alone ", alone), func(t *testing.T) {
				w := newWorld(t, nil)
				w.alone = alone
				w.restart()
				bkt := &failing{Bucket: w.bkt, down: true}
				w.bucket = bkt
				w.append("a", new(batch).floats(bytesOf("__name__", "x"), sampleAt(0, 1)).floats(bytesOf("__name__", "y"), sampleAt(0, 1)))
				require.Error(t, w.Flush(t.Context()))
				w.append("a", new(batch).floats(bytesOf("__name__", "z"), sampleAt(time.Hour, 1)))
				tenant := w.tenants["a"]
				damaged := blockDirs(tenant.dir)[0]
				w.harmInPlace(filepath.Join(damaged, c.file), c.harm)

				require.Error(t, w.UploadSnapshot(t.Context()), "the bucket is down")
				bkt.down = false
				for range 2 { // TSDB may not have looked for blocks meanwhile
					require.NoError(t, w.UploadSnapshot(t.Context()))
				}
				want := map[string][]string{`{__name__="z"}`: {"3600:1"}}
				if c.rest {
					want[`{__name__="x"}`] = []string{"0:1"}
				}
				require.Equal(t, want, w.inBucket())
				w.reload()
				require.Equal(t, want, w.read("a", labels.MustNewMatcher(labels.MatchRegexp, model.MetricNameLabel, ".+")))
				require.DirExists(t, filepath.Join(tenant.dir, quarantineDir, damaged))
				w.runMaintenance(t.Context())
				require.Zero(t, tenant.pendingUploads())
				if alone {
					require.NotEmpty(t, w.warnings(0, time.Minute))
					require.Empty(t, w.warnings(time.Hour, 2*time.Hour))
				} else {
					require.EqualValues(t, 1, w.lost.Load())
				}
			})
		}
	}
}

// harmInPlace changes the bytes of a file of tenant a that is mapped into memory.
func (w *world) harmInPlace(file string, change func([]byte)) {
	w.t.Helper()
	path := filepath.Join(w.cfg.Dir, "a", file)
	content, err := os.ReadFile(path)
	require.NoError(w.t, err)
	change(content)
	f, err := os.OpenFile(path, os.O_WRONLY, 0)
	require.NoError(w.t, err)
	_, err = f.WriteAt(content, 0)
	require.NoError(w.t, errors.Join(err, f.Close()))
}

// inBucket returns what queriers find in the bucket of tenant a, as read does.
func (w *world) inBucket() map[string][]string {
	w.t.Helper()
	columns, err := rangecache.New(rangecache.Config{}, w.bkt, nil, nil)
	require.NoError(w.t, err)
	defer columns.Close()
	q := scan.NewReader(columns, 1<<20, nil).Querier("a", w.written(), math.MinInt64, math.MaxInt64)
	defer q.Close()
	return w.samplesOf(q, labels.MustNewMatcher(labels.MatchRegexp, model.MetricNameLabel, ".+"))
}

// A local block that is damaged after it was uploaded fails the queries that need it until it
// is read from the bucket instead.
func TestDamagedBlockIsDroppedOnceTheBucketHasIt(t *testing.T) {
	w := newWorld(t, func(c *Config) { c.MaintenanceInterval = time.Second })
	for i := range 10 {
		w.append("a", new(batch).floats(bytesOf("__name__", "x"), sampleAt(time.Duration(i)*time.Second, float64(i*i))))
	}
	require.NoError(t, w.Flush(context.Background()))
	tenant := w.tenants["a"]
	name := blockDirs(tenant.dir)[0]
	w.harmInPlace(filepath.Join(name, "chunks", "000001"), func(b []byte) { b[len(b)-6] ^= 1 })

	query := func() error {
		q, _, err := w.Querier(context.Background(), "a", math.MinInt64, math.MaxInt64, nil)
		require.NoError(t, err)
		defer q.Close()
		set := q.Select(context.Background(), false, nil, named("x"))
		for set.Next() {
			it := set.At().Iterator(nil)
			for it.Next() != chunkenc.ValNone {
			}
			if it.Err() != nil {
				return it.Err()
			}
		}
		return set.Err()
	}
	require.Error(t, query())
	time.Sleep(2500 * time.Millisecond) // maintenance and reload
	require.Len(t, blockDirs(tenant.dir), 1, "queriers may not know of it yet")
	w.clock.advance(w.cfg.VisibleAfter)
	require.Eventually(t, func() bool { return len(tenant.db.Blocks()) == 0 }, time.Minute, 50*time.Millisecond)
	require.NoError(t, query())
	q, covered, err := w.Querier(context.Background(), "a", math.MinInt64, math.MaxInt64, nil)
	require.NoError(t, err)
	require.NoError(t, q.Close())
	require.Empty(t, covered, "it is the bucket's")
}

// What is not a file, and a log that is gone as a whole, do not stop the start, nor go unsaid.
func TestFoldersInPlaceOfFilesAndLostLogs(t *testing.T) {
	w := newWorld(t, nil)
	w.append("a", new(batch).floats(bytesOf("__name__", "x"), sampleAt(0, 1)))
	w.append("*", new(batch).floats(bytesOf("__name__", "x"), sampleAt(0, 1)))
	require.NoError(t, w.Close())
	dir := filepath.Join(w.cfg.Dir, "a")
	for _, name := range []string{metadataFile, shippedFile} {
		require.NoError(t, os.RemoveAll(filepath.Join(dir, name)))
		require.NoError(t, os.MkdirAll(filepath.Join(dir, name), 0o777))
	}
	require.NoError(t, os.RemoveAll(filepath.Join(w.cfg.Dir, "*", "wal")))
	w.start()
	require.Len(t, w.read("a", named("x")), 1)
	require.DirExists(t, filepath.Join(dir, quarantineDir, metadataFile))
	require.EqualValues(t, 1, testutil.ToFloat64(w.metrics.walCorruptions.WithLabelValues(string(walrepair.MissingSegment))))
	require.Empty(t, w.read("*", named("x")))
	require.Equal(t, 1, w.append("*", new(batch).floats(bytesOf("__name__", "x"), sampleAt(0, 1))).Samples)
	w.restart()
	require.EqualValues(t, 0, testutil.ToFloat64(w.metrics.walCorruptions.WithLabelValues(string(walrepair.MissingSegment))))
}

// Case IN-02: what the head's chunk files hold is in the WAL, too.
func TestDamagedHeadChunks(t *testing.T) {
	w := newWorld(t, nil)
	b := new(batch)
	for i := range 400 {
		b.floats(bytesOf("__name__", "x"), sampleAt(time.Duration(i)*time.Second, float64(i)))
	}
	w.append("a", b)
	w.tenants["a"].db.ForceHeadMMap()
	before := w.read("a", named("x"))
	require.NoError(t, w.Close())
	files, err := filepath.Glob(filepath.Join(w.cfg.Dir, "a", "chunks_head", "*"))
	require.NoError(t, err)
	require.NotEmpty(t, files)
	content, err := os.ReadFile(files[0])
	require.NoError(t, err)
	content[0] ^= 1 // its magic number
	require.NoError(t, os.WriteFile(files[0], content, 0o666))
	w.start()
	require.Equal(t, before, w.read("a", named("x")))
}

// countdown is a context that ends after so many looks at it.
type countdown struct {
	context.Context
	looks int
}

func (c *countdown) Err() error {
	if c.looks--; c.looks < 0 {
		return context.Canceled
	}
	return nil
}

// Wherever the process is killed while it removes what an idle tenant had, which is all in the bucket, nothing looks lost at the next start.
func TestKilledWhileATenantGoesToSleep(t *testing.T) {
	for looks, asleep := 0, false; !asleep; looks++ {
		w := newWorld(t, func(c *Config) { c.LocalRetention = 0 })
		for i := range 3 {
			w.append("a", new(batch).floats(bytesOf("__name__", "x"), sampleAt(time.Duration(i)*time.Hour, 1)))
		}
		w.append("a", new(batch).floats(bytesOf("__name__", "x"), sampleAt(90*time.Minute, 1)))
		w.clock.advance(w.cfg.IdleTimeout)
		w.runMaintenance(context.Background())
		w.clock.advance(w.cfg.VisibleAfter)
		tenant := w.tenants["a"]
		require.NoError(t, tenant.verifyShipped(context.Background(), false))
		asleep = tenant.closeIdle(&countdown{context.Background(), looks}) == nil
		if left := filepath.Join(tenant.dir, trashDir, "wal"); !asleep {
			require.NoError(t, os.RemoveAll(filepath.Join(left, "00000000")))
		}
		w.restart()
		require.Zero(t, w.lost.Load(), "killed after %d steps", looks)
		w.clock.advance(w.cfg.IdleTimeout)
		w.runMaintenance(context.Background())
		w.clock.advance(w.cfg.VisibleAfter)
		w.runMaintenance(context.Background())
		require.Equal(t, stateClosed, w.tenants["a"].state, "killed after %d steps", looks)
		require.NoDirExists(t, filepath.Join(tenant.dir, "wal"))
		require.NoDirExists(t, filepath.Join(tenant.dir, trashDir))
	}
}

// looked is a context that calls a function whenever somebody looks whether it has ended.
type looked struct {
	context.Context
	look func()
}

func (l looked) Err() error { l.look(); return nil }

// While an idle tenant's folder is emptied, others can see how it is. Readers find nothing here, and a writer waits until it can be opened again.
func TestNobodyWaitsForATenantThatGoesToSleep(t *testing.T) {
	w := newWorld(t, func(c *Config) { c.LocalRetention = 0 })
	w.append("a", new(batch).floats(bytesOf("__name__", "x"), sampleAt(0, 1)))
	w.clock.advance(w.cfg.IdleTimeout)
	w.runMaintenance(context.Background())
	w.clock.advance(w.cfg.VisibleAfter)
	tenant := w.tenants["a"]
	require.NoError(t, tenant.verifyShipped(context.Background(), false))
	written := make(chan error, 1)
	write := sync.OnceFunc(func() {
		go func() {
			b := new(batch).floats(bytesOf("__name__", "x"), sampleAt(w.cfg.IdleTimeout+w.cfg.VisibleAfter, 2))
			written <- w.Append(context.Background(), "a", &b.Batch, &series.AppendResult{})
		}()
	})
	looks := 0
	require.NoError(t, tenant.closeIdle(looked{context.Background(), func() {
		looks++
		seen := make(chan error, 1)
		go func() {
			w.Unshipped()
			_, err := tenant.retain(false)
			seen <- err
		}()
		select {
		case err := <-seen:
			require.NoError(t, err)
		case <-time.After(time.Minute):
			t.Error("who looks at the tenant waits for the disk")
		}
		write()
	}}))
	require.Positive(t, looks)
	require.NoError(t, <-written)
	require.Len(t, w.read("a", named("x")), 1)
	w.restart()
	require.Len(t, w.read("a", named("x")), 1)
}
