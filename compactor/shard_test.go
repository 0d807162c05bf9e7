package compactor

import (
	"crypto/sha256"
	"fmt"
	"math"
	"path"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/tsdbutil"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
)

// fleetSeries returns one series for each of 16 nodes, which leaves none of four shards empty.
func fleetSeries(metric string, extra ...string) (all []labels.Labels) {
	for i := range 16 {
		all = append(all, labels.FromStrings(append([]string{"__name__", metric, "node", fmt.Sprint("n", i)}, extra...)...))
	}
	return all
}

// uploadShards uploads a 2h range, counted from testDay, as a block with the given number of shards. Series with the
// label histogram="true" have native histograms.
// Each series gets 12 samples, which are added to env.want.
func (env *testEnv) uploadShards(shards, rangeIdx int, series []labels.Labels) {
	if env.want == nil {
		env.want = map[string]string{}
	}
	b, err := tsdb.OpenBlock(nil, blocktest.Write(env.t, func(app storage.AppenderV2) {
		for _, ls := range series {
			for k := range int64(12) {
				ts := testDay.UnixMilli() + int64(rangeIdx)*2*hour + k*hour/6
				h := tsdbutil.GenerateTestHistogram(k)
				value := float64(h.Count)
				if !ls.Has("histogram") {
					h = nil
				}
				_, err := app.Append(0, ls, 0, ts, value, h, nil, storage.AppendV2Options{})
				require.NoError(env.t, err)
				env.want[fmt.Sprint(ls, ts)] = fmt.Sprint(value)
			}
		}
	}), nil, nil)
	require.NoError(env.t, err)
	defer b.Close()
	shipper := build.Shipper{Ranges: block.UTCDays, MinShards: shards}
	written, err := shipper.Upload(env.t.Context(), catalog.New(env.bucket), tenant, env.t.TempDir(), b)
	require.NoError(env.t, err)
	require.Equal(env.t, shards, written[0].NumShards())
}

func (env *testEnv) objectsWith(substring string) []string {
	names, err := bucket.List(env.t.Context(), env.bucket, "", objstore.WithRecursiveIter())
	require.NoError(env.t, err)
	return slices.DeleteFunc(names, func(name string) bool { return !strings.Contains(name, substring) })
}

func byReplica(string) []string { return []string{"replica"} }

// ownsShards returns an Options.Owns for the given shards of all jobs. The owner of shard 0 also cleans up.
// The key of a shard is "<tenant>/<job>/<shard>", and that of the cleanup is the tenant alone.
func ownsShards(shards ...int) func(string) bool {
	return func(key string) bool {
		return slices.ContainsFunc(shards, func(i int) bool {
			return strings.HasSuffix(key, fmt.Sprint("/", i)) || i == 0 && key == tenant
		})
	}
}

// Each compactor writes only its own shards, and together they write what one compactor would.
func TestCompactorsShareDay(t *testing.T) {
	shared := &testEnv{t: t, bucket: newMemBucket()}
	alone := &testEnv{t: t, bucket: newMemBucket()}
	shared.uploadShards(4, 0, slices.Concat(fleetSeries("x", "replica", "a"), fleetSeries("x", "replica", "b")))
	shared.uploadShards(2, 1, fleetSeries("x", "replica", "a"))
	shared.uploadShards(1, 2, fleetSeries("y"))
	for _, name := range shared.objectsWith("") {
		data, err := bucket.ReadObject(t.Context(), shared.bucket, name, 1<<20)
		require.NoError(t, err)
		require.NoError(t, bucket.WriteObject(t.Context(), alone.bucket, name, data))
	}
	c := alone.newCompactor(afterWait)
	c.opts.ReplicaLabels = byReplica
	c.cfg.Concurrency = 3
	alone.compactAt(c, afterWait)

	uploads := map[string]int{}
	var compactors []*Compactor
	for _, shards := range [][]int{{0, 2}, {1, 3}} {
		c := shared.observedCompactor(func(name string, isUpload bool) {
			if isUpload {
				uploads[name]++
			}
		})
		c.opts.ReplicaLabels = byReplica
		c.opts.Owns = ownsShards(shards...)
		compactors = append(compactors, c)
	}
	shared.compactAt(compactors[0], afterWait)
	require.Len(t, shared.liveBlocks(), 3, "half of the shards are missing")
	for i := range 6 {
		shared.compactAt(compactors[i%2], afterWait)
	}
	shared.requireSamples()
	require.Equal(t, 4, shared.dailyBlock("replica").NumShards())
	require.Len(t, shared.downsampledBlocks(), 2)
	contents := func(env *testEnv) (hashes []string) {
		for _, name := range env.objectsWith(".parquet") {
			// A file's name starts with 32 digits of its content hash. The upload ID after them is random.
			hashes = append(hashes, path.Dir(name)+path.Base(name)[:32])
		}
		return hashes
	}
	require.ElementsMatch(t, contents(alone), contents(shared))
	require.Empty(t, shared.objectsWith("/staged/"))
	for name, n := range uploads {
		require.Equal(t, 1, n, name)
	}
}

// Finished shards outlast a restart, and cleanup too, however long the others take.
func TestJobResumes(t *testing.T) {
	for _, loss := range []string{"", "/staged/", "resolution=raw/samples/"} {
		t.Run("lost "+loss, func(t *testing.T) {
			env := &testEnv{t: t, bucket: newMemBucket()}
			env.uploadShards(4, 0, fleetSeries("x"))
			env.uploadShards(4, 1, fleetSeries("x"))
			first := env.newCompactor(afterWait)
			first.opts.Owns = ownsShards(0, 1, 2)
			// Here and below, passes are 3h apart to outlast uploadTimeout and DeletionDelay, which are 2h each.
			for hours := range time.Duration(4) {
				env.compactAt(first, afterWait.Add(3*hours*time.Hour))
			}
			require.Len(t, env.objectsWith("/staged/"), 3)
			// Shards 0 to 2 are staged: written, but not yet published. That leaves shard 3, and any that is damaged here.
			want := 1
			if loss != "" {
				require.NoError(t, bucket.WriteObject(t.Context(), env.bucket, env.objectsWith(loss)[0], []byte("x")))
				want++
			}
			tables := 0
			second := env.observedCompactor(func(name string, isUpload bool) {
				if isUpload && strings.Contains(name, "resolution=raw/series/") {
					tables++
				}
			})
			env.compactAt(second, afterWait)
			env.compactAt(second, afterWait.Add(time.Hour))
			require.Equal(t, want, tables, "shards written after the restart")
			require.NotNil(t, env.dailyBlock())
			env.requireSamples()
		})
	}
}

func TestNewerShardIsLeftAlone(t *testing.T) {
	env := &testEnv{t: t, bucket: newMemBucket()}
	env.uploadShards(4, 0, fleetSeries("x"))
	env.uploadShards(4, 1, fleetSeries("x"))
	c := env.newCompactor(afterWait)
	c.opts.Owns = ownsShards(0, 1)
	c.opts.Catalog.UndoWindow = 0 // Cleanup would otherwise keep orphaned files for days.
	env.compactAt(c, afterWait)
	// A newer release seems to have staged this shard. Neither it nor any file that it may refer to can be removed.
	manifest := fmt.Sprintf(`{"version":%d}`, block.Version+1)
	hash := sha256.Sum256([]byte(manifest))
	name := env.objectsWith("/staged/")[0]
	// A staged part is a name that includes the manifest's hash, followed by the manifest; see task.stage.
	newer := fmt.Appendf(nil, "part-%x.json\n%s", hash[:8], manifest)
	require.NoError(t, bucket.WriteObject(t.Context(), env.bucket, name, newer))
	files := env.objectsWith(".parquet")
	c.opts.Owns = ownsShards(0, 1, 2, 3)
	for hours := range time.Duration(4) {
		env.compactAt(c, afterWait.Add(3*hours*time.Hour))
	}
	stored, err := bucket.ReadObject(t.Context(), env.bucket, name, 1<<20)
	require.NoError(t, err)
	require.Equal(t, newer, stored)
	require.Subset(t, env.objectsWith(".parquet"), files)
}

func TestShardsOfOutdatedJobAreDeleted(t *testing.T) {
	env := &testEnv{t: t, bucket: newMemBucket()}
	env.uploadShards(4, 0, fleetSeries("x"))
	c := env.newCompactor(afterWait)
	c.opts.Owns = ownsShards(0, 1)
	c.opts.Catalog.UndoWindow = 0 // Cleanup would otherwise keep orphaned files for days.
	env.compactAt(c, afterWait)
	env.uploadShards(1, 1, fleetSeries("x"))
	c.opts.Owns = ownsShards(0, 1, 2, 3)
	for hours := range time.Duration(4) {
		env.compactAt(c, afterWait.Add(3*hours*time.Hour))
	}
	env.requireSamples()
	env.requireNoOrphans()
	require.Empty(t, env.objectsWith("/staged/"))
}

// Only the owner of its shard finds a corrupt file. From then on, it plans other jobs than the rest of the compactors.
func TestCorruptShardDoesNotStallCompactors(t *testing.T) {
	env := &testEnv{t: t, bucket: newMemBucket()}
	env.uploadShards(4, 0, fleetSeries("x"))
	corrupt := env.liveBlocks()[0].SplitShards(encoding.Shard{})[1].Data[0]
	env.modifyObject(path.Join(block.TenantPrefix(tenant), corrupt.Name), func(b []byte) []byte {
		b[10]++
		return b
	})
	env.uploadShards(4, 0, fleetSeries("x"))
	env.uploadShards(4, 1, fleetSeries("x"))
	// Range 0 has been uploaded twice, so an intact block has the samples of the corrupt one.
	compactors := []*Compactor{env.newCompactor(afterWait), env.newCompactor(afterWait)}
	compactors[0].opts.Owns = ownsShards(0, 2)
	compactors[1].opts.Owns = ownsShards(1, 3)
	for i := range 6 {
		env.compactAt(compactors[i%2], afterWait.Add(time.Duration(i)*10*time.Minute))
	}
	require.Len(t, env.downsampledBlocks(), 2)
	require.EqualValues(t, len(env.want), env.downsampledAt(hour).Samples)
}

// A job that the compactor which cleans up does not plan keeps its shards for as long as it makes progress.
func TestSlowUnplannedJobKeepsShards(t *testing.T) {
	env := &testEnv{t: t, bucket: newMemBucket()}
	env.uploadShards(4, 0, fleetSeries("x"))
	writer := env.newCompactor(afterWait)
	cleaner := env.newCompactor(afterWait)
	// The cleaner never plans the merge. A shard arrives every 90 minutes, within the uploadTimeout of two hours.
	cleaner.cfg.WaitPeriod = math.MaxInt64
	for i := range 4 {
		now := afterWait.Add(time.Duration(i) * 90 * time.Minute)
		env.compactAt(cleaner, now)
		writer.opts.Owns = func(key string) bool { return strings.HasSuffix(key, fmt.Sprint("/", i)) }
		env.compactAt(writer, now)
	}
	require.NotNil(t, env.dailyBlock())
}

func (env *testEnv) deleteFirstNode() *block.Tombstone {
	node := block.Selector{labels.MustNewMatcher(labels.MatchEqual, "node", "n0")}
	tomb, err := block.NewTombstone(minTime, maxTime, time.Now(), node)
	require.NoError(env.t, err)
	env.delete(tomb, 0)
	for key := range env.want {
		if strings.Contains(key, `"n0"`) {
			delete(env.want, key)
		}
	}
	return tomb
}

// Deleting a node rewrites only its shard, in each version and resolution of the day.
func TestPurgeRewritesOneShard(t *testing.T) {
	env := &testEnv{t: t, bucket: newMemBucket()}
	series := slices.Concat(fleetSeries("x", "replica", "a"), fleetSeries("x", "replica", "b"))
	env.uploadShards(4, 0, series)
	c := env.newCompactor(afterWait)
	c.opts.ReplicaLabels = byReplica
	c.cfg.HAReplicaRetention = 1000 * 24 * time.Hour
	current := func() []*block.Manifest {
		downsampled := retainedDownsampled(env.downsampledBlocks())
		slices.SortFunc(downsampled, func(a, b *block.Manifest) int { return int(a.Resolution - b.Resolution) })
		return slices.Concat(env.liveBlocks(), []*block.Manifest{env.dailyBlock("replica")}, downsampled)
	}
	env.compactAt(c, afterWait)
	before := current()

	tomb := env.deleteFirstNode()
	for hours := range time.Duration(3) {
		env.compactAt(c, afterWait.Add(3*hours*time.Hour))
	}
	env.requireSamples()
	env.requireNoOrphans()
	touched := int((&encoding.Hasher{}).ID(series[0]).ShardIndex(4))
	// These are the raw day, its deduplicated copy, and the 5m and 1h blocks. Each has lost one of the 16 nodes.
	require.Len(t, current(), 4)
	for i, m := range current() {
		require.True(t, m.HasSource(tomb.ID))
		require.Equal(t, before[i].Samples*15/16, m.Samples)
		require.NoError(t, catalog.Fetch(t.Context(), env.bucket, tenant, "", m))
		for k, old := range before[i].SplitShards(encoding.Shard{}) {
			for _, f := range old.Files() {
				require.Equal(t, k != touched, len(env.objectsWith(f.Name)) > 0, "shard %d of %s", k, m.Name())
			}
		}
	}
}

// A purge supersedes the deduplicated block too. Its replacement reuses its files, and may appear during a cleanup.
func TestCleanupKeepsReusedShards(t *testing.T) {
	env := &testEnv{t: t, bucket: newMemBucket()}
	env.uploadShards(4, 0, slices.Concat(fleetSeries("x", "replica", "a"), fleetSeries("x", "replica", "b")))
	writer := env.newCompactor(afterWait)
	writer.opts.ReplicaLabels = byReplica
	writer.cfg.HAReplicaRetention = 1000 * 24 * time.Hour
	env.compactAt(writer, afterWait)
	tomb := env.deleteFirstNode()
	// Run only the purge, which is a rewriteJob and has a retention key. The day is not deduplicated again yet.
	writer.opts.Owns = func(key string) bool { return strings.Contains(key, "/retention/") }
	env.compactAt(writer, afterWait)

	later := afterWait.Add(3 * time.Hour)
	writer.opts.Owns = func(key string) bool { return key != tenant }
	// At the cleaner's first transfer, the writer runs its remaining jobs, and publishes the replacement.
	var once sync.Once
	cleaner := env.observedCompactor(func(string, bool) { once.Do(func() { env.compactAt(writer, later) }) })
	cleaner.opts.ReplicaLabels = byReplica
	cleaner.cfg = writer.cfg
	cleaner.opts.Owns = func(key string) bool { return key == tenant }
	env.compactAt(cleaner, afterWait)
	env.compactAt(cleaner, later)
	require.True(t, env.dailyBlock("replica").HasSource(tomb.ID))
	require.NoError(t, catalog.Fetch(t.Context(), env.bucket, tenant, "", env.dailyBlock("replica")))
}

// A second HA replica or a native histogram in just one shard determines how all shards are stored.
func TestShardsAgree(t *testing.T) {
	for node := range 4 {
		t.Run(fmt.Sprint("node=", node), func(t *testing.T) {
			env := &testEnv{t: t, bucket: newMemBucket()}
			env.uploadShards(4, 0, slices.Concat(fleetSeries("x"), fleetSeries("ha", "replica", "a")[:8],
				fleetSeries("ha", "replica", "b")[node:node+1], fleetSeries("x", "histogram", "true")[node:node+1]))
			c := env.newCompactor(afterWait)
			c.opts.ReplicaLabels = byReplica
			env.compactAt(c, afterWait)
			env.requireSamples()
			day := env.liveBlocks()[0]
			require.Empty(t, day.SingleReplicaLabels)
			for _, f := range day.Files() {
				require.Contains(t, f.Name, "/replica_", "other readers would count its samples twice")
			}
			hourly := env.downsampledAt(hour)
			require.Equal(t, block.KindHistogram, hourly.Kind("x"))
			for _, f := range hourly.Data {
				require.Equal(t, f.RowType == block.HistogramRows, f.Metrics.Has("x"), f.Name)
			}
		})
	}
}

// A replica label that is part of the shard key would keep the HA replicas of a series apart.
func TestDeduplicateByShardLabel(t *testing.T) {
	env := &testEnv{t: t, bucket: newMemBucket()}
	env.uploadShards(4, 0, slices.Concat(fleetSeries("x", "cluster", "a"), fleetSeries("x", "cluster", "b")))
	c := env.newCompactor(afterWait)
	c.opts.ReplicaLabels = func(string) []string { return []string{"cluster"} }
	env.compactAt(c, afterWait)
	env.requireSamples()
	require.EqualValues(t, 16*12, env.dailyBlock("cluster").Samples)
}

func TestMonthOfDifferentShardCounts(t *testing.T) {
	env := &testEnv{t: t, bucket: newMemBucket()}
	// first is the index of the month's first 2h range, relative to testDay. A day has 12 ranges.
	first := int(block.MonthRange(testDay.UnixMilli()).From-testDay.UnixMilli()) / int(2*hour)
	for day, shards := range []int{1, 4, 2} {
		env.uploadShards(shards, first+12*day, fleetSeries("x"))
	}
	later := afterWait.AddDate(0, 2, 0)
	env.compactAt(env.newCompactor(later), later)
	month := env.downsampledAt(hour).WholeBlock()
	require.Len(t, month.Days, 3)
	require.Equal(t, 4, month.NumShards())
	require.Equal(t, 16, month.LabelSets)
	require.EqualValues(t, len(env.want), month.Samples)
}
