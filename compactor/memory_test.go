package compactor

import (
	"bytes"
	"fmt"
	"log/slog"
	"runtime"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build/buildtest"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/catalog/catalogtest"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
)

// These tests measure the heap, so they are not parallel.

// uploadRunaway uploads a block for each of the first ranges of testDay, all of whose series are new and of one node.
func (env *testEnv) uploadRunaway(tenant string, ranges, seriesPerRange, valueBytes int) {
	for r := range ranges {
		ts := testDay.Add(time.Duration(r) * 2 * time.Hour).UnixMilli()
		buildtest.Upload(env.t, env.bucket, tenant, blocktest.Write(env.t, func(app storage.AppenderV2) {
			for i := range seriesPerRange {
				ls := labels.FromStrings("__name__", "x", "node", "n1", "request", fmt.Sprintf("%d-%0*d", r, valueBytes, i))
				_, err := app.Append(0, ls, 0, ts, 1, nil, nil, storage.AppendV2Options{})
				require.NoError(env.t, err)
			}
		}))
	}
}

// compactWithFullMemory compacts while the heap is at the limit, so that a shard gets only its granted share.
func (env *testEnv) compactWithFullMemory(limit int64) (failures float64, log string) {
	c := env.newCompactor(afterWait)
	c.cfg.MemoryLimit = limit
	var out bytes.Buffer
	c.opts.Logger = slog.New(slog.NewTextHandler(&out, nil))
	heads := make([]byte, limit)
	runtime.GC()
	for c.RunOnce(env.t.Context()) {
	}
	runtime.KeepAlive(heads)
	return testutil.ToFloat64(c.metrics.failures), out.String()
}

func (env *testEnv) countLive(tenant string) (blocks int, samples int64) {
	all, err := catalogtest.Raw(env.t.Context(), env.bucket, tenant)
	require.NoError(env.t, err)
	for _, m := range catalog.Live(all) {
		blocks++
		samples += m.Samples
	}
	return blocks, samples
}

// The day has 96 MB of label values, and the compactor 32 MiB.
func TestLongLabelValuesAreNotHeldInMemory(t *testing.T) {
	env := &testEnv{t: t, bucket: newMemBucket()}
	env.uploadRunaway(tenant, 12, 1000, 8000)
	failures, log := env.compactWithFullMemory(640 << 20)
	require.Zero(t, failures, log)
	blocks, samples := env.countLive(tenant)
	require.Equal(t, 1, blocks)
	require.EqualValues(t, 12_000, samples)
}

func TestJobThatExceedsMemoryIsRefused(t *testing.T) {
	env := &testEnv{t: t, bucket: newMemBucket()}
	env.uploadRunaway(tenant, 2, 20_000, 8)
	env.uploadRunaway("spared", 2, 5, 8)

	failures, log := env.compactWithFullMemory(40 << 20)
	require.EqualValues(t, 1, failures, log)
	require.Regexp(t, `tenant=fleet .*merge 2 blocks starting at .*too many label sets.*--memory.limit`, log)
	blocks, samples := env.countLive(tenant)
	require.Equal(t, 2, blocks)
	require.EqualValues(t, 40_000, samples)
	blocks, _ = env.countLive("spared")
	require.Equal(t, 1, blocks)

	env.newCompactor(afterWait).RunOnce(t.Context()) // With enough memory.
	blocks, samples = env.countLive(tenant)
	require.Equal(t, 1, blocks)
	require.EqualValues(t, 40_000, samples)
}

func TestDeletingARunawayLabelEndsTheRefusal(t *testing.T) {
	env := &testEnv{t: t, bucket: newMemBucket()}
	env.uploadRunaway(tenant, 2, 10_000, 8)
	env.uploadSeries(4, 2, "util/home")
	failures, log := env.compactWithFullMemory(40 << 20)
	require.EqualValues(t, 1, failures, log)

	runaway := block.Selector{labels.MustNewMatcher(labels.MatchEqual, "__name__", "x")}
	tomb, err := block.NewTombstone(minTime, maxTime, time.Now(), runaway)
	require.NoError(t, err)
	env.delete(tomb, 0)
	failures, log = env.compactWithFullMemory(40 << 20)
	require.Zero(t, failures, log)
	blocks, samples := env.countLive(tenant)
	require.Equal(t, 1, blocks)
	require.EqualValues(t, 120, samples)
}

// A cut or an upload may take much of the memory while a shard is being written.
func TestSmallJobIsGrantedWhateverTheProcessUses(t *testing.T) {
	env := &testEnv{t: t, bucket: newMemBucket()}
	env.uploadRunaway(tenant, 2, 500, 8)
	c := env.newCompactor(afterWait)
	c.cfg.MemoryLimit = 40 << 20
	others := int64(0)
	c.opts.QueryMemory = func() int64 { // It is subtracted from the heap, which thus grows with each reading.
		others += c.cfg.MemoryLimit
		return -others
	}
	c.RunOnce(t.Context())
	blocks, samples := env.countLive(tenant)
	require.Equal(t, 1, blocks)
	require.EqualValues(t, 1000, samples)
}
