package ingester

import (
	"context"
	"fmt"
	"log/slog"
	"math"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/scan/scantest"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/series"
)

var anyMetric = labels.MustNewMatcher(labels.MatchRegexp, "__name__", ".+")

// restartAndCompare restarts the ingester, and checks that no sample changes.
func (ti *testIngester) restartAndCompare() {
	ti.t.Helper()
	want := ti.readWithST()
	ti.restart()
	require.Equal(ti.t, want, ti.readWithST())
}

func (ti *testIngester) killAndCompare() {
	ti.t.Helper()
	want := ti.readWithST()
	ti.kill()
	ti.start()
	require.Equal(ti.t, want, ti.readWithST())
}

// readWithST is like read for all of tenant a, but includes the start timestamps.
func (ti *testIngester) readWithST() map[string][]string {
	ti.t.Helper()
	got := ti.read("a", anyMetric)
	set, err := scantest.Select(ti.t.Context(), ti, scantest.Request("a", math.MinInt64, math.MaxInt64, anyMetric))
	require.NoError(ti.t, err)
	for _, s := range set {
		it := s.Iterator(nil)
		for i := 0; it.Next() != chunkenc.ValNone; i++ {
			got[s.Labels().String()][i] += fmt.Sprint("@", it.AtST())
		}
	}
	return got
}

// everyKindSamples is the number of samples that writeEveryKind writes: 600 for each of three types, two of a stale
// series, and 140 late ones.
const everyKindSamples = 3*600 + 2 + 140

// writeEveryKind writes ten minutes of samples. They fill several chunks per series, in order and out of order.
func (ti *testIngester) writeEveryKind(from time.Duration) {
	ti.t.Helper()
	b := new(batch)
	for i := range 600 {
		st := at(from + time.Duration(i/100)*100*time.Second - time.Second) // Changes every 100 samples.
		t := at(from + time.Duration(i)*time.Second)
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

func TestRestart(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	ti.writeEveryKind(0)
	ti.restartAndCompare()
	ti.restartAndCompare()
	require.EqualValues(t, 1, ti.head("a").db.NumStaleSeries())
	res := ti.append("a", new(batch).floats(metric("float"), sampleAt(599*time.Second, -1), sampleAt(time.Second, -1)))
	require.Equal(t, map[series.Reason]int{series.ReasonConflict: 2}, countByReason(&res.Rejected))

	ti.writeEveryKind(10 * time.Minute)
	ti.checkpoint()
	ti.restartAndCompare()
	ti.restartAndCompare()
	ti.writeEveryKind(20 * time.Minute)
	ti.waitForWork("a")
	ti.killAndCompare()
	ti.restartAndCompare()
	require.NoError(t, ti.Flush(t.Context()))
	ti.restartAndCompare()
	require.Zero(t, ti.headSeries(), "compacted samples must not return")
	require.Zero(t, ti.lossReports.Load())
}

// Chunks that have been cut (moved to a block) stay in their chunk file as long as it has others.
func TestRestartOmitsCompactedSamples(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	ti.writeEveryKind(0)
	// Only the series only_late has samples before 0. They share a chunk file with later ones.
	require.NoError(t, ti.head("a").scheduler.cut(t.Context(), at(0), at(0)))
	ti.restartAndCompare()
	require.NoError(t, ti.Flush(t.Context()))
	require.EqualValues(t, everyKindSamples, ti.samplesInBucket(), "each sample is uploaded once")
}

func TestRestartAfterEviction(t *testing.T) {
	t.Parallel()
	ti := newWithStaleSeries(t, nil)
	newest := metric("newest")
	ti.append("a", new(batch).floats(newest, sampleAt(time.Minute, 1), sampleAt(2*time.Minute, staleNaN)))
	ti.fillMemory()
	ti.runEviction(t.Context())
	ti.setHeap(0, 0)
	ti.restartAndCompare()
	res := ti.append("a", new(batch).floats(newest, sampleAt(time.Minute, 2)))
	require.Equal(t, map[series.Reason]int{series.ReasonConflict: 1}, countByReason(&res.Rejected))

	ti.append("a", new(batch).floats(metric(staleName(0)), sampleAt(3*time.Minute, 1)))
	want := ti.headSeries()
	ti.restartAndCompare()
	require.LessOrEqual(t, ti.headSeries(), want)
	ti.killAndCompare()
}

// A series that left the head and returned has had two IDs.
func TestRestartAfterSeriesHasReturned(t *testing.T) {
	t.Parallel()
	for _, outOfOrder := range []bool{false, true} {
		t.Run(fmt.Sprint("out of order=", outOfOrder), func(t *testing.T) {
			ti := newTestIngester(t, nil)
			x := metric("x")
			ti.append("a", new(batch).floats(x, sampleAt(0, 1)))
			ti.emptyHead()
			ti.append("a", new(batch).floats(x, samplesFrom(time.Hour, time.Second, 600)...))
			if outOfOrder {
				ti.append("a", new(batch).floats(x, sampleAt(-time.Minute, 1)))
			}
			ti.restartAndCompare()
			ti.killAndCompare()
			ti.restartAndCompare()
			ti.killAndCompare()

			ti.append("a", new(batch).floats(x, sampleAt(2*time.Hour, 1)))
			ti.emptyHead()
			ti.append("a", new(batch).floats(x, sampleAt(150*time.Minute, 1)))
			ti.restartAndCompare()
		})
	}
}

// Damage to a file is either made up for by a second copy, or reported once. It never affects the open chunks.
func TestRestartWithDamagedFiles(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	ti.writeEveryKind(0)
	// The sample of "open" is in an open chunk, which the checkpoint saves. That of "logged" is only in the WAL.
	ti.append("a", new(batch).floats(metric("open"), sampleAt(20*time.Minute, 1)))
	ti.checkpoint()
	ti.append("a", new(batch).floats(metric("logged"), sampleAt(time.Minute, 1)))
	want := ti.readWithST()
	require.NoError(t, ti.Close())
	intact := ti.copyDir()

	dir := filepath.Join(ti.cfg.Dir, "a")
	damages := []struct {
		name  string
		apply func(file string)
	}{
		{"delete", func(file string) { require.NoError(t, os.Remove(filepath.Join(dir, file))) }},
		{"truncate", func(file string) { require.NoError(t, os.Truncate(filepath.Join(dir, file), 8)) }},
		{"zero", func(file string) { ti.corrupt(file, func(b []byte) { clear(b[8:]) }) }},
	}
	for _, c := range []struct {
		pattern string
		lossy   bool
	}{
		// The checkpoint is stored twice. The committed file only summarizes the WAL (walSummary in package head), and
		// the series log repeats the WAL's series definitions. Samples in the WAL and in chunk files have no copy.
		{pattern: "*.checkpoint"},
		{pattern: "*.checkpoint-copy"},
		{pattern: "*.committed"},
		{pattern: "*.series/0*"},
		{pattern: "*.wal/0*", lossy: true},
		{pattern: "*.chunks", lossy: true},
	} {
		for _, damage := range damages {
			t.Run(damage.name+" "+c.pattern, func(t *testing.T) {
				ti.restoreDir(intact)
				damage.apply(ti.headFiles(c.pattern)[0])
				ti.start()
				defer func() { require.NoError(t, ti.Close()) }()
				require.Equal(t, c.lossy, len(ti.lostRanges(0, time.Hour)) > 0)
				if !c.lossy {
					require.Equal(t, want, ti.readWithST())
					require.EqualValues(t, 1, ti.head("a").db.NumStaleSeries())
				}
				require.Equal(t, []string{"1200:1"}, ti.readSeries("a", "open"))
				ti.restartAndCompare()
				require.Empty(t, ti.lostRanges(-day, day))
			})
		}
	}
	ti.start()
}

// Neither the WAL nor a chunk file may bring back what an erasure has since removed from the bucket.
func TestRestartAfterBlocksWereDeleted(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, func(c *Config) { c.LocalRetention = 0 })
	ti.writeEveryKind(0)
	// The sample at present (3h) triggers a cut of everything before 2h. The sample at 2h stays in the head, and keeps
	// alive the chunk file that it shares with the cut samples.
	ti.append("a", new(batch).floats(metric("float"), sampleAt(2*time.Hour, 1), sampleAt(present, 2)))
	ti.waitForWork("a")
	ti.runMaintenance(t.Context())
	ti.clock.advance(ti.cfg.VisibleAfter)
	ti.runMaintenance(t.Context())
	require.Equal(t, map[string][]string{`{__name__="float"}`: {"7200:1", "10800:2"}}, ti.read("a"))

	ti.killAndCompare()
	ti.restartAndCompare()
	require.NoError(t, ti.checkGoneBefore("a", at(2*time.Hour)))
	require.NoError(t, ti.Flush(t.Context()))
	require.EqualValues(t, everyKindSamples+2, ti.samplesInBucket(), "each sample is uploaded once")
}

// watchStart starts the ingester, and returns what Ready reports whenever the head has read from a file.
func (ti *testIngester) watchStart() (progress []string) {
	ti.t.Helper()
	var err error
	ti.Ingester, err = New(ti.cfg, Options{
		Catalog: catalog.New(ti.bkt), Now: ti.clock.now, readHeap: func() budget.HeapStats { return budget.HeapStats{} },
		Logger: slog.New(slog.DiscardHandler),
		intercept: func(op, _ string, do func() error) error {
			if op == "read" {
				progress = append(progress, strings.TrimPrefix(ti.Ready().Error(), "ingester is starting: "))
			}
			return do()
		},
	})
	require.NoError(ti.t, err)
	require.NoError(ti.t, ti.Start(context.Background()))
	return slices.Compact(progress)
}

func TestStartupProgress(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	ti.append("a", new(batch).floats(metric("x"), sampleAt(0, 1)).floats(metric("y"), sampleAt(0, 1)))
	ti.checkpoint()
	ti.append("a", new(batch).floats(metric("z"), sampleAt(0, 1)))
	ti.kill()
	require.Equal(t, []string{
		"0 of 1 tenants are open; loading the head (0 series so far)",
		"0 of 1 tenants are open; loading the head (2 series so far)",
		"0 of 1 tenants are open; loading the head (3 series so far)",
	}, ti.watchStart())
}

// A replay must not load series that have left the head, because they may not fit in memory beside their successors.
func TestReplayOmitsRemovedSeries(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	ti.append("a", new(batch).gpus("1", 0, 100, 0))
	ti.emptyHead()
	ti.append("a", new(batch).floats(metric("live"), sampleAt(time.Hour, 1)))
	want := ti.readWithST()
	ti.kill()
	progress := ti.watchStart()
	require.Contains(t, progress[len(progress)-1], "(1 series")
	require.Equal(t, want, ti.readWithST())
}

// The labels of evicted series must not be in memory after a replay.
func TestReplayReleasesEvictedLabels(t *testing.T) { // Not parallel, because it measures the heap.
	const numSeries = 32
	const labelBytes = 1 << 20
	ti := newTestIngester(t, func(c *Config) { c.MemoryLimit = 1000 })
	for i := range numSeries {
		x := metric("x", "query", fmt.Sprint(i, strings.Repeat("a", labelBytes)))
		ti.append("a", new(batch).floats(x, sampleAt(0, 1), sampleAt(time.Second, staleNaN)))
	}
	ti.append("a", new(batch).floats(metric("live"), sampleAt(time.Minute, 1)))
	ti.fillMemory()
	ti.runEviction(t.Context())
	ti.append("a", new(batch).floats(metric("live"), sampleAt(2*time.Minute, 1)))
	ti.kill()
	ti.heap.Store(&budget.HeapStats{})
	before := liveHeap()
	ti.start()
	require.EqualValues(t, 1, ti.headSeries())
	require.Less(t, liveHeap()-before, int64(numSeries*labelBytes/2))
}
