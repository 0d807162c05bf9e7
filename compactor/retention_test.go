package compactor

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build/buildtest"
	"github.com/varvedb/varve/blocks/rangecache"
	"github.com/varvedb/varve/blocks/retention"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
)

// uploadSeries uploads one sample per minute for each series, for the given number of hours. from is in hours since
// testDay. A series is written as "metric/team", so "util/home" is util{team="home"}.
func (env *testEnv) uploadSeries(from, hours int, series ...string) {
	env.t.Helper()
	buildtest.Upload(env.t, env.bucket, tenant, blocktest.Write(env.t, func(app storage.AppenderV2) {
		for _, s := range series {
			metric, team, _ := strings.Cut(s, "/")
			ls := labels.FromStrings("__name__", metric, "team", team)
			for k := from * 60; k < (from+hours)*60; k++ {
				ts := testDay.Add(time.Duration(k) * time.Minute).UnixMilli()
				_, err := app.Append(0, ls, 0, ts, float64(k%100), nil, nil, storage.AppendV2Options{})
				require.NoError(env.t, err)
			}
		}
	}))
}

// seriesIn returns the sorted, distinct series in blocks, formatted as "metric/team".
func (env *testEnv) seriesIn(blocks []*block.Manifest) []string {
	env.t.Helper()
	objects, err := rangecache.New(rangecache.Config{}, env.bucket, nil, nil)
	require.NoError(env.t, err)
	defer objects.Close()
	r := scan.NewReader(objects, 1<<20, nil)
	fragments, err := r.Fragments(env.t.Context(), nil, tenant, nil, scan.FullRanges(blocks), minTime, maxTime, false)
	require.NoError(env.t, err)
	var names []string
	for _, f := range fragments {
		teams, err := f.Table.Column(env.t.Context(), "team")
		require.NoError(env.t, err)
		for _, ref := range f.Series {
			name := f.Metric + "/"
			if teams != nil {
				name += teams.Value(ref.Row)
			}
			names = append(names, name)
		}
	}
	slices.Sort(names)
	return slices.Compact(names)
}

func (env *testEnv) seriesByResolution() map[time.Duration][]string {
	env.t.Helper()
	got := map[time.Duration][]string{}
	for _, m := range retainedDownsampled(env.downsampledBlocks()) {
		resolution := time.Duration(m.Resolution) * time.Millisecond
		require.NotContains(env.t, got, resolution)
		got[resolution] = env.seriesIn([]*block.Manifest{m})
	}
	return got
}

// Expired data is deleted after a grace period of 7 days. Its aggregates survive a later backfill of the same day. Each
// rule is a selector followed by how long to keep the raw samples and the 5m and 1h aggregates.
func TestRetention(t *testing.T) {
	rules, err := retention.Parse([]string{
		`{__name__="debug"} raw 7d, downsampled 1y`, `{team="guests"} raw 30d`, `{} raw 1y, downsampled forever`,
	})
	require.NoError(t, err)
	env := &testEnv{t: t, bucket: newMemBucket()}
	env.uploadSeries(0, 24, "debug/home", "util/home", "util/guests")
	c := env.newCompactor(afterWait)
	c.opts.Retention = retention.Fixed(rules)
	end := testDay.Add(24 * time.Hour)
	compactAfter := func(days int) { env.compactAt(c, end.Add(time.Duration(days)*24*time.Hour+time.Hour)) }
	res5m, res1h := 5*time.Minute, time.Hour
	all := []string{"debug/home", "util/guests", "util/home"}

	// The grace period, or undo window, starts at the pass that first sees data expired. So each expiry takes two
	// passes, 7 days apart: days 8 and 15 for debug, 31 and 38 for guests, and 366 and 373 for the remaining raw
	// samples.
	compactAfter(3)
	require.Equal(t, all, env.seriesIn(env.liveBlocks()))
	require.Equal(t, map[time.Duration][]string{res5m: nil, res1h: all}, env.seriesByResolution())
	compactAfter(8)
	require.Equal(t, all, env.seriesIn(env.liveBlocks()), "within the grace period of the new rules")
	compactAfter(11)
	require.Equal(t, all, env.seriesIn(env.liveBlocks()))
	require.Equal(t, map[time.Duration][]string{res5m: all, res1h: all}, env.seriesByResolution())
	compactAfter(15)
	require.Equal(t, []string{"util/guests", "util/home"}, env.seriesIn(env.liveBlocks()))

	env.uploadSeries(2, 2, "util/imported")
	compactAfter(16)
	compactAfter(23) // The new blocks have an undo window of their own.
	require.Len(t, env.liveBlocks(), 1)
	require.Equal(t, []string{"util/guests", "util/home", "util/imported"}, env.seriesIn(env.liveBlocks()))
	require.Equal(t, map[time.Duration][]string{
		res5m: {"debug/home", "util/guests", "util/home", "util/imported"},
		res1h: {"debug/home", "util/guests", "util/home", "util/imported"},
	}, env.seriesByResolution())

	compactAfter(31)
	compactAfter(38)
	require.Equal(t, []string{"util/home", "util/imported"}, env.seriesIn(env.liveBlocks()))
	compactAfter(365 + 1)
	compactAfter(365 + 8)
	require.Empty(t, env.seriesIn(env.liveBlocks()))
	// Only the aggregates under the last rule remain. A rule without "downsampled" keeps them as long as raw samples.
	compactAfter(2*365 + 1)
	compactAfter(2*365 + 8)
	require.Equal(t, map[time.Duration][]string{
		res5m: {"util/home", "util/imported"}, res1h: {"util/home", "util/imported"},
	}, env.seriesByResolution())
	compactAfter(2*365 + 9)
	require.LessOrEqual(t, env.countRawObjects(), 3, "superseded blocks must be deleted")
}

// Another spelling of the recorded rules must not restart the undo window.
func TestRespelledRulesKeepUndoWindow(t *testing.T) {
	recorded, err := retention.Parse([]string{`{} raw 24h, downsampled 365d`})
	require.NoError(t, err)
	respelled, err := retention.Parse([]string{`raw 1d, downsampled 1y`})
	require.NoError(t, err)

	env := &testEnv{t: t, bucket: newMemBucket()}
	env.uploadSeries(0, 24, "new/home", "util/home")
	c := env.newCompactor(afterWait)
	c.opts.Retention = retention.Fixed(recorded)
	expiry := afterWait.AddDate(0, 0, 2)
	env.compactAt(c, expiry)

	c.opts.Retention = retention.Fixed(respelled)
	env.compactAt(c, expiry.AddDate(0, 0, 6))
	require.Len(t, env.seriesIn(env.liveBlocks()), 2)
	env.compactAt(c, expiry.AddDate(0, 0, 8))
	require.Empty(t, env.seriesIn(env.liveBlocks()), "the undo window must end seven days after it began")
}

// The samples have expired by day 0, which starts a grace period of 7 days. If the rules are removed on day 2 and
// restored on day 4, it ends on day 11 instead.
func TestRemovingAllRulesRestartsGracePeriod(t *testing.T) {
	rules, err := retention.Parse([]string{`{} raw 1d`})
	require.NoError(t, err)
	for _, tc := range []struct {
		name        string
		rulesOnDay2 retention.Rules
		deletionDay int
	}{
		{name: "rules unchanged", rulesOnDay2: rules, deletionDay: 7},
		{name: "rules removed and restored", rulesOnDay2: nil, deletionDay: 11},
	} {
		t.Run(tc.name, func(t *testing.T) {
			env := &testEnv{t: t, bucket: newMemBucket()}
			env.uploadSeries(0, 24, "util/home")
			// All passes share a compactor, because the grace period elapses only during its uptime.
			c := env.newCompactor(afterWait)
			compactOnDay := func(day int, rules retention.Rules) {
				c.opts.Retention = retention.Fixed(rules)
				env.compactAt(c, afterWait.Add(time.Duration(day)*24*time.Hour))
			}
			compactOnDay(0, rules)
			compactOnDay(2, tc.rulesOnDay2)
			compactOnDay(4, rules)

			compactOnDay(tc.deletionDay-1, rules)
			require.Equal(t, []string{"util/home"}, env.seriesIn(env.liveBlocks()), "within the grace period")
			compactOnDay(tc.deletionDay, rules)
			require.Empty(t, env.seriesIn(env.liveBlocks()), "after the grace period")
		})
	}
}

// A series without a replica label, here "load/", may have another writer than its HA replicas. Neither deduplication
// nor the expiry of raw samples leaves only one of them.
func TestMixedSeriesOutlastDeduplication(t *testing.T) {
	for _, shards := range []int{1, 4} {
		t.Run(fmt.Sprint("shards=", shards), func(t *testing.T) {
			env := &monthEnv{testEnv: &testEnv{t: t, bucket: newMemBucket()}, now: time.Now()}
			// The start of an earlier month, in hours since testDay, and thus negative.
			start := int((block.MonthRange(testDay.AddDate(0, 0, -70).UnixMilli()).From - testDay.UnixMilli()) / hour)
			env.c = env.newCompactor(env.now)
			env.c.cfg.MinShards = shards
			env.c.opts.ReplicaLabels = func(string) []string { return []string{"team"} }
			onDay := func(i int) []string { return env.seriesIn(env.liveBlocks()[i : i+1]) }
			env.uploadSeries(start, 48, "load/a", "load/b", "util/a", "util/b", "rule/")
			env.uploadSeries(start+22, 2, "load/")
			env.advance()
			// load is mixed only on day 0, which keeps the HA replicas of all its metrics. Deduplication drops team
			// from day 1.
			require.Equal(t, []string{"load/", "load/a", "load/b", "rule/", "util/a", "util/b"}, onDay(0))
			require.Equal(t, []string{"load/", "rule/", "util/"}, onDay(1))
			require.Equal(t, 1., testutil.ToFloat64(env.c.metrics.mixedDays))

			env.applyRules("{} raw 1d, downsampled 1y")
			env.advance()
			// keepMixed in package retention exempts load's raw samples until its aggregates expire.
			require.Equal(t, []string{"load/", "load/a", "load/b"}, onDay(0))
			require.Empty(t, onDay(1))
			// The aggregates are deduplicated: one series each of load, rule and util, for two days.
			require.Equal(t, 6., env.seriesDays())

			env.now = env.now.AddDate(1, 0, 0)
			env.advance()
			require.Empty(t, env.seriesIn(env.liveBlocks()))
			require.Zero(t, testutil.ToFloat64(env.c.metrics.mixedDays))
		})
	}
}

// Too many mixed metrics to list keep the whole day, until they are deleted.
func TestManyMixedMetrics(t *testing.T) {
	env := &monthEnv{testEnv: &testEnv{t: t, bucket: newMemBucket()}, now: time.Now()}
	env.c = env.newCompactor(env.now)
	env.c.opts.ReplicaLabels = func(string) []string { return []string{"team"} }
	series := []string{"debug/a", "util/a"}
	// One more than maxListedMetrics in package retention.
	for i := range 101 {
		series = append(series, fmt.Sprintf("load%d/a", i), fmt.Sprintf("load%d/", i))
	}
	env.uploadSeries(0, 1, series...)
	env.applyRules("debug raw 1d", "{} raw 1d, downsampled 1y")
	env.advance()
	// debug/a is gone, because raw samples are exempt only while their aggregates are retained.
	require.ElementsMatch(t, series[1:], env.seriesIn(env.liveBlocks()))

	loads := block.Selector{labels.MustNewMatcher(labels.MatchRegexp, "__name__", "load.*")}
	tomb, err := block.NewTombstone(testDay.UnixMilli(), testDay.UnixMilli()+24*hour-1, env.now, loads)
	require.NoError(t, err)
	env.delete(tomb, 0)
	env.advance()
	env.advance()
	require.Empty(t, env.seriesIn(env.liveBlocks()))
}
