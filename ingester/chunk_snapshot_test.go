package ingester

import (
	"context"
	"fmt"
	"log/slog"
	"math"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/scan/scantest"
	"github.com/varvedb/varve/pkg/series"
)

var anyMetric = labels.MustNewMatcher(labels.MatchRegexp, "__name__", ".+")

// logFunc is a slog.Handler that passes on the messages.
type logFunc func(message string)

func (f logFunc) Enabled(context.Context, slog.Level) bool      { return true }
func (f logFunc) Handle(_ context.Context, r slog.Record) error { f(r.Message); return nil }
func (f logFunc) WithAttrs([]slog.Attr) slog.Handler            { return f }
func (f logFunc) WithGroup(string) slog.Handler                 { return f }

// startFromSnapshot starts the ingester, and reports whether TSDB has loaded a snapshot, and none of the older WAL.
func (ti *testIngester) startFromSnapshot() bool {
	ti.t.Helper()
	var mu sync.Mutex
	logged := map[string]int{}
	ti.startWith(Options{Catalog: catalog.New(ti.bkt), readHeap: func() heapStats { return *ti.heap.Load() },
		collectGarbage: func() {},
		Logger: slog.New(logFunc(func(message string) {
			mu.Lock()
			defer mu.Unlock()
			logged[message]++
		}))})
	require.Empty(ti.t, ti.head("a").glob(chunkSnapshotDirs), "a snapshot is used only once")
	mu.Lock()
	defer mu.Unlock()
	return logged["chunk snapshot loaded"] == 1 && logged["WAL segment loaded"] <= 2 && logged["WAL replay completed"] == 1
}

// restartAndCompare restarts the ingester, checks that no sample changes, and reports whether a snapshot was used.
func (ti *testIngester) restartAndCompare() (fromSnapshot bool) {
	ti.t.Helper()
	want := ti.readWithST()
	require.NoError(ti.t, ti.Close())
	fromSnapshot = ti.startFromSnapshot()
	require.Equal(ti.t, want, ti.readWithST())
	return fromSnapshot
}

func (ti *testIngester) killAndCompare() {
	ti.t.Helper()
	want := ti.readWithST()
	ti.kill()
	require.False(ti.t, ti.startFromSnapshot())
	require.Equal(ti.t, want, ti.readWithST())
}

// readWithST is like read for all of tenant a, but includes the start timestamps.
func (ti *testIngester) readWithST() map[string][]string {
	ti.t.Helper()
	got := ti.read("a", anyMetric)
	set, err := scantest.Select(ti.t.Context(), ti, scantest.Request("a", math.MinInt64, math.MaxInt64, anyMetric))
	require.NoError(ti.t, err)
	for _, s := range set {
		for i, it := 0, s.Iterator(nil); it.Next() != chunkenc.ValNone; i++ {
			got[s.Labels().String()][i] += fmt.Sprint("@", it.AtST())
		}
	}
	return got
}

// writeEveryKind writes ten minutes of samples. They fill several chunks per series, in order and out of order.
func (ti *testIngester) writeEveryKind(from time.Duration) {
	ti.t.Helper()
	b := new(batch)
	for i := range 600 {
		st, t := at(from+time.Duration(i/100)*100*time.Second-time.Second), at(from+time.Duration(i)*time.Second)
		h := testHistogram(uint64(1 + i))
		b.floats(metric("float"), series.Sample{ST: st, T: t, V: float64(i)})
		b.histogram(metric("histogram"), series.Histogram{ST: st, T: t, H: h})
		b.histogram(metric("float_histogram"), series.Histogram{ST: st, T: t, FH: h.ToFloat(nil)})
	}
	b.floats(metric("stale"), sampleAt(from, 1), sampleAt(from+time.Second, staleNaN))
	require.Equal(ti.t, 602, ti.append("a", b).Samples) // Histograms are counted separately.
	late := new(batch).floats(metric("float"), samplesFrom(from+time.Second/2, time.Second, 70)...)
	late.floats(metric("only_late"), samplesFrom(from-80*time.Minute, time.Second, 70)...)
	require.Equal(ti.t, 140, ti.append("a", late).Samples)
}

func TestChunkSnapshot(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	ti.writeEveryKind(0)
	require.True(t, ti.restartAndCompare())
	require.True(t, ti.restartAndCompare(), "without writes in between")
	require.EqualValues(t, 1, ti.head("a").db.Head().NumStaleSeries())
	res := ti.append("a", new(batch).floats(metric("float"), sampleAt(599*time.Second, -1), sampleAt(time.Second, -1)))
	require.Equal(t, map[series.Reason]int{series.ReasonConflict: 2}, countByReason(&res.Rejected))

	ti.writeEveryKind(10 * time.Minute)
	ti.waitForCompaction("a") // Of the replayed out-of-order samples.
	require.True(t, ti.restartAndCompare())
	require.True(t, ti.restartAndCompare())
	ti.writeEveryKind(20 * time.Minute)
	ti.waitForCompaction("a")
	ti.killAndCompare()
	ti.restartAndCompare() // The replay may have merged series; see TestChunkSnapshotAfterMergedSeries.
	require.NoError(t, ti.Flush(t.Context()))
	require.True(t, ti.restartAndCompare())
	require.Zero(t, ti.headSeries(), "compacted samples must not return")
	require.Zero(t, ti.lossReports.Load())
}

// Out-of-order chunks stay in the head chunk files after they have been compacted.
func TestChunkSnapshotOmitsCompactedSamples(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	ti.writeEveryKind(0)
	require.NoError(t, ti.head("a").compactor.compactOOO(t.Context()))
	require.True(t, ti.restartAndCompare())
	require.NoError(t, ti.Flush(t.Context()))
	require.EqualValues(t, 1802+140, ti.samplesInBucket(), "each sample is uploaded once")
}

func TestChunkSnapshotAfterEviction(t *testing.T) {
	t.Parallel()
	ti := newWithStaleSeries(t, nil)
	newest := metric("newest")
	ti.append("a", new(batch).floats(newest, sampleAt(time.Minute, 1), sampleAt(2*time.Minute, staleNaN)))
	ti.setHeap(790, 801)
	ti.runEviction(t.Context())
	ti.setHeap(0, 0)
	ti.restartAndCompare()
	res := ti.append("a", new(batch).floats(newest, sampleAt(time.Minute, 2)))
	require.Equal(t, map[series.Reason]int{series.ReasonConflict: 1}, countByReason(&res.Rejected))

	ti.append("a", new(batch).floats(metric(staleName(0)), sampleAt(3*time.Minute, 1)))
	want := ti.headSeries()
	require.True(t, ti.restartAndCompare())
	require.LessOrEqual(t, ti.headSeries(), want)
	ti.killAndCompare()
}

// A series that left the head and returned has two references in the WAL, which a replay merges.
func TestChunkSnapshotAfterMergedSeries(t *testing.T) {
	t.Parallel()
	for _, outOfOrder := range []bool{false, true} {
		ti := newTestIngester(t, nil)
		x := metric("x")
		ti.append("a", new(batch).floats(x, sampleAt(0, 1)))
		require.NoError(t, ti.Flush(t.Context()))
		ti.append("a", new(batch).floats(x, samplesFrom(time.Hour, time.Second, 600)...))
		if outOfOrder {
			ti.append("a", new(batch).floats(x, sampleAt(-time.Minute, 1)))
		}
		ti.head("a").db.ForceHeadMMap()
		require.True(t, ti.restartAndCompare())
		ti.killAndCompare()
		ti.restartAndCompare()
		ti.killAndCompare()

		ti.append("a", new(batch).floats(x, sampleAt(2*time.Hour, 1)))
		require.NoError(t, ti.Flush(t.Context()))
		ti.append("a", new(batch).floats(x, sampleAt(150*time.Minute, 1)))
		require.True(t, ti.restartAndCompare(), "the merged samples have been compacted")
	}
}

// Damage to any file that a snapshot depends on makes the ingester replay the WAL.
func TestChunkSnapshotWithDamagedFiles(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	ti.append("a", new(batch).floats(metric("old"), sampleAt(-3*time.Hour, 1)))
	require.NoError(t, ti.Flush(t.Context()))
	// Keep background compactions from starting, because they would empty the WBL.
	running := &ti.head("a").compactor.running
	require.Eventually(t, func() bool { return running.CompareAndSwap(false, true) }, time.Minute, time.Millisecond)
	ti.writeEveryKind(0)
	want, env := ti.readWithST(), ti.head("a").tenantEnv
	require.NoError(t, ti.Close())
	intact := t.TempDir()
	require.NoError(t, os.CopyFS(intact, os.DirFS(ti.cfg.Dir)))

	edit := func(f func([]byte)) func(string) error {
		return func(path string) error { ti.corrupt(strings.TrimPrefix(path, env.dir), f); return nil }
	}
	damages := map[string]func(path string) error{
		"delete":   os.RemoveAll,
		"truncate": func(path string) error { return os.Truncate(path, 8) }, // Leaves a valid, empty head chunk file.
		"flip":     edit(func(b []byte) { b[10] ^= 0x40 }),
		"zero":     edit(func(b []byte) { clear(b[8:]) }),
		"crash":    func(path string) error { return os.Rename(path, path+".tmp") },
		"reseal": func(path string) error { // Leaves it to TSDB to notice.
			ti.corrupt(strings.TrimPrefix(path, env.dir), func(b []byte) {
				offsets := recordOffsets(t, path)
				b[offsets[len(offsets)-1]+3] ^= 1
			})
			return env.sealChunkSnapshot(5)
		},
	}
	for _, c := range []struct {
		pattern, damages string
		lossy            bool
	}{
		{pattern: chunkSnapshotDirs, damages: "delete crash"},
		{pattern: chunkSnapshotDirs + "/0*", damages: "delete truncate flip zero reseal"},
		{pattern: chunkSnapshotDirs + "/seal*", damages: "delete truncate"},
		{pattern: headChunksDir, damages: "delete"},
		{pattern: headChunksDir + "/*", damages: "delete truncate flip zero"},
		{pattern: seriesStateFile, damages: "delete flip"},
		{pattern: "*/index", damages: "truncate"}, // The WAL still has the block's sample.
		{pattern: firstSegment, damages: "flip"},  // The series record has a backup.
		{pattern: "wbl/0*", damages: "flip", lossy: true},
	} {
		for damage := range strings.FieldsSeq(c.damages) {
			name := damage + " " + c.pattern
			ti.restoreDir(intact)
			// Depending on the timing of a background compaction, the last file may hold only its header.
			files := slices.DeleteFunc(env.glob(c.pattern), func(file string) bool {
				info, err := os.Stat(filepath.Join(env.dir, file))
				return err == nil && info.Size() <= 10 && !strings.Contains(file, "seal")
			})
			if strings.HasSuffix(c.pattern, "index") { // That compaction's blocks are the only copy of their samples.
				files = files[:1]
			}
			require.NotEmpty(t, files, name)
			require.NoError(t, damages[damage](filepath.Join(env.dir, files[len(files)-1])), name)
			require.False(t, ti.startFromSnapshot(), name)
			if c.lossy {
				require.NotEmpty(t, ti.lostRanges(0, time.Hour), name)
			} else {
				require.Equal(t, want, ti.readWithST(), name)
			}
			require.EqualValues(t, 1, ti.head("a").db.Head().NumStaleSeries(), name)
			require.NoError(t, ti.Close())
		}
	}
	ti.restoreDir(intact)
	require.True(t, ti.startFromSnapshot())
}

// The WBL is replayed even with a snapshot. TSDB would truncate it at a record that was already corrupt at shutdown.
func TestChunkSnapshotWithCorruptWBL(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	ti.writeEveryKind(0)
	ti.append("a", new(batch).floats(metric("later"), sampleAt(-2*time.Hour, 1)))
	ti.corrupt("wbl/00000000", func(b []byte) { b[10] ^= 1 })
	require.NoError(t, ti.Close())
	require.False(t, ti.startFromSnapshot())
	require.NotZero(t, ti.lossReports.Load())
	require.Len(t, ti.readSeries("a", "later"), 1)
}

// Failing to write a snapshot does not fail the shutdown.
func TestChunkSnapshotNotWritable(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	ti.writeEveryKind(0)
	require.NoError(t, os.WriteFile(filepath.Join(ti.cfg.Dir, "a", "chunk_snapshot.file"), nil, 0o666))
	require.False(t, ti.restartAndCompare())
	require.True(t, ti.restartAndCompare())
}

// watchStart starts the ingester, and returns what Ready reports whenever TSDB has read a segment of the WAL.
func (ti *testIngester) watchStart() (progress []string) {
	ti.t.Helper()
	var err error
	ti.Ingester, err = New(ti.cfg, Options{
		Catalog: catalog.New(ti.bkt), Now: ti.clock.now, readHeap: func() heapStats { return heapStats{} },
		Logger: slog.New(logFunc(func(message string) {
			if message == "WAL segment loaded" {
				progress = append(progress, strings.TrimPrefix(ti.Ready().Error(), "ingester is starting: "))
			}
		})),
	})
	require.NoError(ti.t, err)
	require.NoError(ti.t, ti.Start(context.Background()))
	return slices.Compact(progress)
}

func TestStartupProgress(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	ti.append("a", new(batch).floats(metric("x"), sampleAt(0, 1)).floats(metric("y"), sampleAt(0, 1)))
	require.NoError(t, ti.Close())
	require.Equal(t, []string{"0 of 1 tenants are open; loading snapshot (99%, 2 series)"}, ti.watchStart())
	ti.append("a", new(batch).floats(metric("z"), sampleAt(0, 1)))
	ti.kill()
	require.Equal(t, []string{
		"0 of 1 tenants are open; replaying WAL (25%, 2 series)",
		"0 of 1 tenants are open; replaying WAL (50%, 3 series)",
		"0 of 1 tenants are open; replaying WAL (75%, 3 series)",
	}, ti.watchStart())
}

// Series that have left the head are still in the WAL. A replay must not load them if they may not fit in memory.
func TestReplayOmitsCompactedSeries(t *testing.T) {
	t.Parallel()
	for limit, loaded := range map[int64]string{1 << 30: " 101 series", 100 * seriesBytes: " 1 series"} {
		ti := newTestIngester(t, func(c *Config) { c.MemoryLimit = limit })
		for pod := range 100 {
			ti.append("a", new(batch).floats(metric("x", "pod", fmt.Sprint(pod)), sampleAt(0, 1)))
		}
		require.NoError(t, ti.Flush(t.Context()))
		ti.append("a", new(batch).floats(metric("live"), sampleAt(time.Hour, 1)))
		want := ti.readWithST()
		ti.kill()
		progress := ti.watchStart()
		require.Contains(t, progress[len(progress)-1], loaded)
		require.Equal(t, want, ti.readWithST())
	}
}

// A replay reads the labels of all series that were evicted since the last checkpoint. They must not stay in memory.
func TestReplayReleasesEvictedLabels(t *testing.T) { // Not parallel, because it measures the heap.
	const numSeries, labelBytes = 32, 1 << 20
	ti := newTestIngester(t, func(c *Config) { c.MemoryLimit = 1000 })
	for i := range numSeries {
		x := metric("x", "query", fmt.Sprint(i, strings.Repeat("a", labelBytes)))
		ti.append("a", new(batch).floats(x, sampleAt(0, 1), sampleAt(time.Second, staleNaN)))
	}
	ti.append("a", new(batch).floats(metric("live"), sampleAt(time.Minute, 1)))
	ti.setHeap(790, 801)
	ti.runEviction(t.Context())
	ti.kill()
	liveHeap := func() int64 {
		runtime.GC()
		runtime.GC() // Pools survive one cycle.
		return readHeapStats().live
	}
	before := liveHeap()
	ti.startFromSnapshot()
	require.EqualValues(t, 1, ti.headSeries())
	require.Less(t, liveHeap()-before, int64(numSeries*labelBytes/2))
}
