package compactor

import (
	"math"
	"runtime"
	"runtime/debug"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build/buildtest"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/budget"
)

// These tests measure the heap, so they are not parallel.

// runawayLimit is the smallest --memory.limit.
const runawayLimit = 128 << 20

const expireRunaway = `{__name__="runaway"} raw 1d, downsampled forever`

// newRunawayEnv uploads a flood to a bucket on disk.
func newRunawayEnv(t *testing.T, flood buildtest.Runaway) *monthEnv {
	bkt, err := bucket.OpenDir(t.TempDir())
	require.NoError(t, err)
	env := &monthEnv{testEnv: &testEnv{t: t, bucket: bkt}, now: time.Now()}
	flood.Upload(t, bkt, tenant, testDay)
	env.c = env.newCompactor(env.now)
	env.c.cfg.MemoryLimit = runawayLimit
	return env
}

// withinLimit runs f, which may take two thirds of the memory, and must not fail any job.
func (env *monthEnv) withinLimit(name string, f func()) {
	defer debug.SetGCPercent(debug.SetGCPercent(25)) // Only a collection measures the live heap.
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1))  // Otherwise the number of pooled compressors is up to chance.
	runtime.GC()
	runtime.GC() // The buffers in a sync.Pool survive one cycle.
	before := budget.ReadHeapStats().Live
	stop, result := make(chan struct{}), make(chan int64, 1)
	go func() {
		for peak := before; ; peak = max(peak, budget.ReadHeapStats().Live) {
			select {
			case <-stop:
				result <- peak - before
				return
			case <-time.After(time.Millisecond):
			}
		}
	}()
	func() {
		defer close(stop)
		f()
	}()
	growth := <-result
	env.t.Logf("%s: %d MiB", name, growth>>20)
	require.Less(env.t, growth, int64(runawayLimit*2/3), name)
	require.Zero(env.t, testutil.ToFloat64(env.c.metrics.failures), name)
}

// requireFlood checks that a block has each series of a flood once, with its number as the last value of a column.
func (env *monthEnv) requireFlood(m *block.Manifest, flood buildtest.Runaway, column encoding.Column) {
	seen := make([]bool, flood.Series)
	ranges := []scan.Range{{TimeRange: m.TimeRange(), Manifest: m, Columns: []encoding.Column{column}}}
	reader := env.c.newReader()
	selector := block.MetricSelector("runaway")
	fragments, err := reader.Fragments(env.t.Context(), nil, tenant, selector, ranges, math.MinInt64, scan.MaxTime, false)
	require.NoError(env.t, err)
	require.Len(env.t, fragments, 1)
	require.Len(env.t, fragments[0].Series, flood.Series)
	columns := fragments[0].Columns()
	index, err := fragments[0].Table.Column(env.t.Context(), "request")
	require.NoError(env.t, err)

	check := func(ls labels.Labels, cursor *scan.Cursor, ref source.Ref) error {
		i, err := strconv.Atoi(ls.Get("request"))
		require.NoError(env.t, err)
		rows := make([][]int64, len(columns))
		require.NoError(env.t, cursor.Rows(ref, rows))
		values := rows[slices.Index(columns, column)]
		isRight := len(values) > 0 && encoding.Float(values[len(values)-1], fragments[0].Scale) == float64(i)
		if !isRight || seen[i] || index.Value(ref.Row) != ls.Get("request") {
			env.t.Fatalf("series %d has the values %v, is repeated, or is missing from the index", i, values)
		}
		seen[i] = true
		return nil
	}
	err = reader.EachSeries(env.t.Context(), tenant, selector, ranges, math.MinInt64, scan.MaxTime, check)
	require.NoError(env.t, err)
}

// A flood is merged. Another series of its day is erased, and then it expires.
func TestRunawayDayIsCompactedErasedAndExpires(t *testing.T) {
	flood := buildtest.Runaway{Series: 320_000, ValueBytes: 8}
	if testing.Short() {
		flood.Series = 70_000 // Enough for temporary files, and for two row groups.
	}
	env := newRunawayEnv(t, flood)
	env.uploadSeries(4, 2, "util/secret")
	env.withinLimit("compaction", env.advance)
	require.Len(t, env.liveBlocks(), 1)

	env.deleteTeam("secret", 0, 24, time.Now())
	env.withinLimit("erasure", env.advance)
	require.Zero(t, env.countTombstones())
	require.Equal(t, []string{"runaway/"}, env.seriesIn(env.liveBlocks()))
	env.requireFlood(env.dailyBlock(), flood, encoding.Value)

	env.withinLimit("expiry", func() { env.applyRules(expireRunaway) })
	require.Empty(t, env.seriesIn(env.liveBlocks()))
	env.requireFlood(env.retained(hour)[0], flood, encoding.Last)
}

func TestRunawayLabelOfPairIsDeduplicated(t *testing.T) {
	flood := buildtest.Runaway{Series: 100_000, ValueBytes: 8, Replicas: []string{"a", "b"}}
	if testing.Short() {
		flood.Series = 14_000 // Enough for temporary files.
	}
	env := newRunawayEnv(t, flood)
	env.c.opts.ReplicaLabels = byReplica
	env.withinLimit("compaction", env.advance)
	day := env.dailyBlock("replica")
	require.EqualValues(t, flood.Series*buildtest.RunawaySamples, day.Samples)
	env.requireFlood(day, flood, encoding.Value)
}

// The labels of the flood are larger than the memory.
func TestLateSamplesBesideExpiredRunawayLabel(t *testing.T) {
	flood := buildtest.Runaway{Series: 56_000, ValueBytes: 8000}
	if testing.Short() {
		flood.Series = 12_000
	}
	env := newRunawayEnv(t, flood)
	env.withinLimit("expiry", func() { env.applyRules(expireRunaway) })
	require.Empty(t, env.seriesIn(env.liveBlocks()))

	env.uploadSeries(0, 17, "util/late")
	env.withinLimit("late samples", env.advance)
	require.Len(t, env.liveBlocks(), 1)
	require.EqualValues(t, 17*60, env.liveBlocks()[0].Samples)
	require.EqualValues(t, flood.Series*buildtest.RunawaySamples+17*60, env.retained(hour)[0].WholeBlock().Samples)
}
