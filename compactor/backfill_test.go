package compactor

import (
	"bytes"
	"log/slog"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/tsdbutil"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build/buildtest"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/catalog/catalogtest"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
)

// In these tests, a series written as "util/home" is util{team="home"}; see uploadSeries. Each series has one sample
// per minute, or 1440 per day. Time ranges are in hours. A retention rule such as "{} raw 1d, downsampled forever"
// keeps the raw samples of all series for a day and their aggregates forever. newMonthEnv starts with three series
// (teams home, guests and secret) for two days, which is 6 "series-days".

// retained returns the downsampled blocks that have the given resolution (in milliseconds) and are not superseded.
func (env *testEnv) retained(resolution int64) []*block.Manifest {
	return slices.DeleteFunc(retainedDownsampled(env.downsampledBlocks()), func(m *block.Manifest) bool {
		return m.Resolution != resolution
	})
}

// exceptImported expires the raw samples of all teams but "imported". Only that team can then be backfilled, because
// samples are never added to an expired series while its aggregates exist.
const exceptImported = `{team!="imported"} raw 1d, downsampled forever`

const century = 100 * 365 * 24 * time.Hour

// Retention leaves backfill alone until it has been merged into its day.
func TestBackfillExpiresAfterMerge(t *testing.T) {
	env := newMonthEnv(t, exceptImported)
	env.uploadSeries(int(env.startHour), 24, "util/imported")
	env.c.cfg.WaitPeriod = century
	env.applyRules("{} raw 30d, downsampled forever")
	require.Len(t, env.liveBlocks(), 3, "want two daily blocks and the unmerged backfill")
	require.True(t, slices.ContainsFunc(env.liveBlocks(), (*block.Manifest).FullyRetained))
	env.c.cfg.WaitPeriod = time.Minute
	env.advance()
	require.Empty(t, env.seriesIn(env.liveBlocks()))
	require.Contains(t, env.seriesIn(env.retained(hour)), "util/imported")
}

// Backfill is subject to the current retention rules, not to the ones that previously expired its day.
func TestBackfillAfterRuleReverted(t *testing.T) {
	env := newMonthEnv(t, "{} raw 1d")
	env.applyRules()
	env.uploadSeries(int(env.startHour), 48, "util/home")
	env.advance()
	require.Equal(t, []string{"util/home"}, env.seriesIn(env.liveBlocks()))
	env.applyRules("{} raw 1d, downsampled forever")
	require.Empty(t, env.seriesIn(env.liveBlocks()))
	require.Equal(t, 2., env.seriesDays(), "only the two backfilled days must remain")
}

// Samples that arrive after their selector has expired are kept, and so are the aggregates. The day is compacted again
// once the series has been deleted.
func TestLateSamplesOfExpiredSeries(t *testing.T) {
	env := newMonthEnv(t, exceptImported)
	var log bytes.Buffer
	env.c.opts.Logger = slog.New(slog.NewTextHandler(&log, nil))
	env.uploadSeries(int(env.startHour), 11, "util/home", "util/imported")
	env.advance()
	env.advance()
	require.Equal(t, 6., env.seriesDays())
	require.Equal(t, []string{"util/home", "util/imported"}, env.seriesIn(env.liveBlocks()))
	// The day is held back from merging, because the late samples of util/home cannot be added to its aggregates.
	require.Equal(t, 1., testutil.ToFloat64(env.c.metrics.heldDays))
	require.Equal(t, 1, strings.Count(log.String(), `team=\"home\"`), log.String())

	env.deleteTeam("home", env.startHour, env.startHour+24, env.now)
	env.advance()
	env.advance()
	require.Zero(t, testutil.ToFloat64(env.c.metrics.heldDays))
	// Of the 6 series-days, one of home is deleted. The 11 hours of util/imported are new.
	require.EqualValues(t, 5*1440+11*60, env.compactMonth(env.c, env.now).Samples)
}

// A rule on a label that an earlier deduplication removed destroys nothing that it might match.
func TestRetentionOnRemovedLabel(t *testing.T) {
	env := &monthEnv{testEnv: &testEnv{t: t, bucket: newMemBucket()}, now: time.Now().AddDate(0, 0, 40)}
	env.uploadSeries(0, 24, "util/a", "util/b", "debug/a", "debug/b")
	env.c = env.newCompactor(env.now)
	env.c.opts.ReplicaLabels = func(string) []string { return []string{"team"} }
	env.advance()
	env.c.opts.ReplicaLabels = func(string) []string { return nil }
	env.applyRules(`util{team="a"} raw forever`, "{} raw 5d")
	env.advance()
	// Deduplication has merged teams a and b into one series per metric. That of util may be team a's, so it stays.
	// That of debug cannot match the first rule, and expires under the second.
	require.Equal(t, []string{"util"}, env.liveBlocks()[0].MetricNames())
	require.EqualValues(t, 1440, env.liveBlocks()[0].Samples)
	require.NotZero(t, testutil.ToFloat64(env.c.metrics.unevaluable))
}

// A filter that retention has applied must not hide the remaining series once its label becomes a replica label.
func TestDeduplicationAfterRetention(t *testing.T) {
	env := &monthEnv{testEnv: &testEnv{t: t, bucket: newMemBucket()}, now: time.Now()}
	env.uploadSeries(0, 24, "util/a", "util/b", "util/c")
	env.c = env.newCompactor(env.now)
	env.applyRules(`{team=~"a|b"} raw forever`, "{} raw 1d")
	env.c.opts.ReplicaLabels = func(string) []string { return []string{"team"} }
	env.applyRules()
	require.Equal(t, []string{"util"}, env.dailyBlock("team").MetricNames())
	require.Empty(t, env.dailyBlock("team").Hidden(nil))
}

// Blocks of a newer format may refer to any object, so the compactor neither writes nor deletes anything.
func TestUnsupportedVersion(t *testing.T) {
	for _, tc := range []struct {
		name       string
		resolution int64
	}{
		{name: "raw"},
		{name: "downsampled", resolution: hour},
	} {
		t.Run(tc.name, func(t *testing.T) {
			env := newReplicatedEnv(t, newMemBucket())
			future := &block.Manifest{Version: block.Version + 1, Resolution: tc.resolution}
			future.From, future.To = testDay.UnixMilli(), testDay.UnixMilli()+24*hour
			require.NoError(t, catalog.New(env.bucket).UploadManifest(t.Context(), tenant, future))
			err := catalogtest.Update(t.Context(), env.bucket, tenant, func(*catalog.Version) (*catalog.Commit, error) {
				return &catalog.Commit{Add: catalog.Refs(future)}, nil
			})
			require.NoError(t, err)
			require.NoError(t, env.bucket.Upload(t.Context(), block.TenantPrefix(tenant)+"/v2/data", strings.NewReader("x")))
			objects := func() (names []string) {
				add := func(name string) error {
					names = append(names, name)
					return nil
				}
				require.NoError(t, env.bucket.Iter(t.Context(), "", add, objstore.WithRecursiveIter()))
				return names
			}
			before := objects()
			c := env.newCompactor(afterWait)
			for days := range 3 {
				c.opts.Now = func() time.Time { return afterWait.AddDate(0, 0, days) }
				require.False(t, c.RunOnce(t.Context()))
			}
			require.Equal(t, before, objects())
			// Each pass fails once.
			require.Equal(t, 3., testutil.ToFloat64(c.metrics.failures))
		})
	}
}

// Backfilling a counter-like or native histogram series into a gauge metric must not change which aggregates are stored
// for the metric's existing series.
func TestBackfillWithDifferentAggregateKind(t *testing.T) {
	for _, tc := range []struct {
		name      string
		histogram *histogram.Histogram
	}{
		{name: "counter"},
		{name: "native histogram", histogram: tsdbutil.GenerateTestHistogram(1)},
	} {
		t.Run(tc.name, func(t *testing.T) {
			env := newMonthEnv(t, exceptImported)
			buildtest.Upload(t, env.bucket, tenant, blocktest.Write(t, func(app storage.AppenderV2) {
				for k := range int64(2500) {
					_, err := app.Append(0, labels.FromStrings("__name__", "util", "team", "imported"), 0,
						testDay.UnixMilli()+env.startHour*hour+k*15000, float64(k), tc.histogram, nil, storage.AppendV2Options{})
					require.NoError(t, err)
				}
			}))
			env.advance()
			require.Contains(t, []block.AggregateKind{block.KindExact, block.KindRounded}, env.retained(hour)[0].Kind("util"))
			require.Contains(t, env.seriesIn(append(env.liveBlocks(), env.retained(hour)...)), "util/imported")
		})
	}
}

// Backfilled raw data is kept until its downsampled block has been verified.
func TestBackfillWithCorruptDownsampledBlock(t *testing.T) {
	env := newMonthEnv(t, exceptImported)
	env.uploadSeries(int(env.startHour), 24, "util/imported")
	// Hold back retention and the monthly block, so that the day's new aggregates can be corrupted first.
	env.c.opts.Owns = func(key string) bool {
		return !strings.Contains(key, "/retention/") && !strings.Contains(key, "/month/")
	}
	env.applyRules("{} raw 1d, downsampled forever")
	// Object 0 is the series table, and object 1 a data file.
	object := env.retained(hour)[0].Objects(tenant)[1]
	require.NoError(t, env.bucket.Upload(t.Context(), object, strings.NewReader("corrupt")))
	env.c.opts.Owns = func(string) bool { return true }
	env.advance()
	require.Contains(t, env.seriesIn(env.liveBlocks()), "util/imported")
}

// A tombstone does not mask a later import, even if only the deduplicated block remains.
func TestBackfillAfterTombstone(t *testing.T) {
	env := &monthEnv{testEnv: &testEnv{t: t, bucket: newMemBucket()}, now: time.Now().AddDate(0, 0, 40)}
	env.uploadSeries(0, 24, "util/a", "util/b")
	env.c = env.newCompactor(env.now)
	env.c.opts.ReplicaLabels = func(string) []string { return []string{"team"} }
	env.c.opts.Ingesters = fakeIngesters(func() error { return errInjected }) // The tombstone stays.
	env.advance()
	tomb, err := block.NewTombstone(0, maxTime, time.Now(), block.MetricSelector("temp"))
	require.NoError(t, err)
	env.delete(tomb, 0)
	env.advance()
	env.importSeries(tomb, 0, 24, "temp/a")
	env.advance()
	// The deduplicated util, and the imported temp.
	require.EqualValues(t, 2*1440, env.dailyBlock("team").Samples)
}

// A temporarily misconfigured replica label must not drop aggregates when backfill is merged.
func TestBackfillWithWrongReplicaLabel(t *testing.T) {
	env := newMonthEnv(t, "util raw 1d, downsampled forever")
	env.c.opts.ReplicaLabels = func(string) []string { return []string{"team"} }
	env.uploadSeries(int(env.startHour), 48, "other/home")
	env.advance()
	env.c.opts.ReplicaLabels = func(string) []string { return nil }
	env.advance()
	// The initial 6 series-days, and 2 of other/home.
	require.Equal(t, 8., env.seriesDays())
}

// A newer release may have uploaded a block that it has yet to commit. Its files are unknown, so none is an orphan.
func TestUncommittedBlockOfUnsupportedVersion(t *testing.T) {
	env := newReplicatedEnv(t, newMemBucket())
	future := &block.Manifest{Version: block.Version + 1}
	future.From, future.To = testDay.UnixMilli(), testDay.UnixMilli()+24*hour
	require.NoError(t, catalog.New(env.bucket).UploadManifest(t.Context(), tenant, future))
	c := env.newCompactor(afterWait)
	c.RunOnce(t.Context())
	require.Positive(t, testutil.ToFloat64(c.metrics.failures))

	// The manifest's backup has the version too.
	require.NoError(t, env.bucket.Upload(t.Context(), future.Name(), strings.NewReader("damaged")))
	c = env.newCompactor(afterWait)
	c.RunOnce(t.Context())
	require.Positive(t, testutil.ToFloat64(c.metrics.failures))
}
