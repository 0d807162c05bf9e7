package compactor

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/retention"
)

// In these tests, a series written as "util/home" is util{team="home"}; see uploadSeries. Each series has one sample
// per minute, or 1440 per day. Time ranges are in hours. A retention rule such as "{} raw 1d, 1h forever" keeps the raw
// samples of all series for a day and their 1h aggregates forever.

// deleteTeam publishes a tombstone for a team's series in [from, to), in hours since testDay.
func (env *testEnv) deleteTeam(team string, from, to int64, now time.Time) {
	env.t.Helper()
	matcher := labels.MustNewMatcher(labels.MatchEqual, "team", team)
	start := testDay.UnixMilli()
	tomb, err := block.NewTombstone(start+from*hour, start+to*hour-1, []*labels.Matcher{matcher}, now)
	require.NoError(env.t, err)
	require.NoError(env.t, catalog.PublishTombstone(env.t.Context(), env.bucket, tenant, tomb))
}

const hour = int64(3_600_000)

func (env *testEnv) countTombstones() int {
	env.t.Helper()
	all, err := catalog.ListTombstones(env.t.Context(), env.bucket, tenant)
	require.NoError(env.t, err)
	return len(all)
}

// sampleCounts returns the number of samples in the raw block and the number represented by each downsampled block.
func (env *testEnv) sampleCounts() (raw int64, downsampled []int64) {
	env.t.Helper()
	live := env.liveBlocks()
	require.Len(env.t, live, 1)
	for _, m := range retainedDownsampled(env.downsampledBlocks(), nil) {
		downsampled = append(downsampled, m.Samples)
	}
	slices.Sort(downsampled)
	return live[0].Samples, downsampled
}

// Purging rewrites the raw and downsampled blocks, preserves later writes, and eventually removes the tombstone.
func TestPurge(t *testing.T) {
	env := &testEnv{t: t, bucket: newMemBucket()}
	env.uploadSeries(0, 24, "util/home", "util/guests", "temp/guests")
	now := time.Now().Add(time.Minute)
	c := env.newCompactor(now)
	compactAfter := func(days int) { env.compactAt(c, now.Add(time.Duration(days)*24*time.Hour)) }
	compactAfter(1)
	env.deleteTeam("guests", 2, 5, time.Now())
	env.deleteTeam("nonexistent", 0, 24, time.Now())
	time.Sleep(2 * time.Millisecond) // Later blocks must have newer ULIDs than the tombstones.
	raw, _ := env.sampleCounts()
	require.EqualValues(t, 3*1440, raw)
	compactAfter(1)
	raw, downsampled := env.sampleCounts()
	require.EqualValues(t, 3*1440-2*180, raw, "3 hours of both guests series must be purged")
	require.Equal(t, []int64{raw, raw}, downsampled)
	require.Equal(t, 2, env.countTombstones(), "tombstones are newer than MinTombstoneAge")

	env.uploadSeries(3, 1, "util/guests")
	compactAfter(4)
	raw, downsampled = env.sampleCounts()
	require.EqualValues(t, 3*1440-2*180+60, raw, "samples written after the tombstone must survive")
	require.Equal(t, []int64{raw, raw}, downsampled)
	compactAfter(8)
	require.Zero(t, env.countTombstones())
	raw, _ = env.sampleCounts()
	require.EqualValues(t, 3*1440-2*180+60, raw)

	env.deleteTeam("guests", 0, 24, now.Add(8*24*time.Hour))
	compactAfter(8)
	require.Equal(t, []string{"util/home"}, env.seriesIn(env.liveBlocks()))
}

// Once the raw data has expired, a purge has to rewrite the downsampled blocks directly.
func TestPurgeDownsampledOnly(t *testing.T) {
	env := &testEnv{t: t, bucket: newMemBucket()}
	env.uploadSeries(0, 24, "util/home", "util/guests")
	now := time.Now().Add(time.Minute)
	c := env.newCompactor(now)
	var err error
	c.retention, err = retention.Parse([]string{"{} raw 1d, 1h 1y"})
	require.NoError(t, err)
	compactAfter := func(days int) { env.compactAt(c, now.Add(time.Duration(days)*24*time.Hour)) }
	compactAfter(1)
	compactAfter(9)
	raw, downsampled := env.sampleCounts()
	require.Zero(t, raw)
	require.Equal(t, []int64{0, 2 * 1440}, downsampled, "only the 1h aggregates must remain")
	env.deleteTeam("guests", 2, 5, now.Add(9*24*time.Hour))
	compactAfter(9)
	raw, downsampled = env.sampleCounts()
	require.Zero(t, raw)
	require.Len(t, downsampled, 2)
	require.InDelta(t, 2*1440-180, downsampled[1], 61,
		"up to one extra hour may be dropped, because an aggregate cannot be partially deleted")
	compactAfter(17)
	require.Zero(t, env.countTombstones())
}

// Tombstones and retention apply to both the deduplicated and the non-deduplicated block. The team label serves as the
// HA replica label here, so util/a and util/b are two replicas of one series.
func TestPurgeHAReplicas(t *testing.T) {
	env := &testEnv{t: t, bucket: newMemBucket()}
	env.uploadSeries(0, 24, "util/a", "util/b", "debug/a")
	c := env.newCompactor(afterWait)
	c.replicaLabels = func(string) []string { return []string{"team"} }
	var err error
	c.retention, err = retention.Parse([]string{`{__name__="debug"} raw 1d`})
	require.NoError(t, err)
	now := time.Now().Add(time.Minute)
	compactAfter := func(days int) { env.compactAt(c, now.Add(time.Duration(days)*24*time.Hour)) }
	check := func(wantOriginal, wantDeduplicated int64) {
		t.Helper()
		require.Equal(t, wantOriginal, env.liveBlocks()[0].Samples)
		require.Empty(t, env.liveBlocks()[0].ReplicaLabels)
		deduplicated := env.dailyBlock("team")
		require.NotNil(t, deduplicated)
		require.Equal(t, wantDeduplicated, deduplicated.Samples)
		require.Equal(t, []string{"team"}, deduplicated.ReplicaLabels)
		require.Len(t, retainedDownsampled(env.downsampledBlocks(), []string{"team"}), 2)
		for _, m := range retainedDownsampled(env.downsampledBlocks(), []string{"team"}) {
			require.Equal(t, wantDeduplicated, m.Samples)
		}
	}
	compactAfter(1)
	check(3*1440, 2*1440)
	start := testDay.UnixMilli()
	tomb, err := block.NewTombstone(start, start+6*hour-1, []*labels.Matcher{
		labels.MustNewMatcher(labels.MatchEqual, "__name__", "util"),
	}, now)
	require.NoError(t, err)
	require.NoError(t, catalog.PublishTombstone(t.Context(), env.bucket, tenant, tomb))
	compactAfter(2)
	check(3*1440-2*360, 2*1440-360) // The first 6 hours of util are purged.
	compactAfter(9)
	check(2*1080, 1080) // The debug series has expired, and 18 hours of each util series remain.
	compactAfter(40)    // Past HAReplicaRetention, so only the deduplicated block is kept.
	compactAfter(41)    // Past the deletion delay.
	require.Equal(t, []string{"team"}, env.liveBlocks()[0].ReplicaLabels)
	require.EqualValues(t, 1080, env.liveBlocks()[0].Samples)
}

// Masking on read and purging must give the same result, including for native histograms.
func TestPurgeHistograms(t *testing.T) {
	env := newReplicatedEnv(t, newMemBucket())
	start := testDay.UnixMilli()
	tomb, err := block.NewTombstone(start+90*60_000, start+5*hour, []*labels.Matcher{
		labels.MustNewMatcher(labels.MatchRegexp, "gpu", "4|5"),
	}, time.Now())
	require.NoError(t, err)
	require.NoError(t, catalog.PublishTombstone(t.Context(), env.bucket, tenant, tomb))
	before := len(env.want)
	for ts := tomb.From; ts < tomb.To; ts += 5 * 60_000 {
		for _, gpu := range []string{"4", "5"} {
			delete(env.want, fmt.Sprint(labels.FromStrings("__name__", "x", "gpu", gpu), ts))
		}
	}
	require.Less(t, len(env.want), before)
	env.requireSamples()
	env.compactAt(env.newCompactor(afterWait), afterWait)
	require.Len(t, env.liveBlocks(), 1)
	env.requireSamples()
}
