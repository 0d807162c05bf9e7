package compactor

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/catalog/catalogtest"
	"github.com/varvedb/varve/blocks/retention"
)

// In these tests, a series written as "util/home" is util{team="home"}; see uploadSeries. Each series has one sample
// per minute, or 1440 per day. Time ranges are in hours. A retention rule such as "{} raw 1d, downsampled forever"
// keeps the raw samples of all series for a day and their aggregates forever.
//
// The argument of compactAfter counts days from the start of the test, not from the previous call. The undo window of
// 7 days runs from the pass that first sees an operation, so retention that begins on day 1 is final on day 9. Each
// env.advance or env.applyRules takes 11 days, so the tests repeat them to outlast a longer window.

// deleteTeam publishes a tombstone without a grace period for a team's series in [from, to), in hours since testDay.
func (env *testEnv) deleteTeam(team string, from, to int64, now time.Time) *block.Tombstone {
	env.t.Helper()
	return env.deleteTeamAfter(0, team, from, to, now)
}

func (env *testEnv) deleteTeamAfter(grace time.Duration, team string, from, to int64, now time.Time) *block.Tombstone {
	env.t.Helper()
	matcher := labels.MustNewMatcher(labels.MatchEqual, "team", team)
	start := testDay.UnixMilli()
	tomb, err := block.NewTombstone(start+from*hour, start+to*hour-1, now, block.Selector{matcher})
	require.NoError(env.t, err)
	env.delete(tomb, grace)
	return tomb
}

func (env *testEnv) delete(tomb *block.Tombstone, window time.Duration) {
	cat := catalog.New(env.bucket)
	cat.UndoWindow = window
	_, err := cat.Update(env.t.Context(), tenant, catalog.Delete(tomb))
	require.NoError(env.t, err)
}

// importSeries is like uploadSeries, but exempts the samples from a tombstone, as the importer does.
func (env *testEnv) importSeries(exempt *block.Tombstone, from, hours int, series ...string) {
	env.t.Helper()
	ctx := env.t.Context()
	dir := env.t.TempDir()
	source := &testEnv{t: env.t, bucket: newMemBucket()}
	source.uploadSeries(from, hours, series...)
	for _, m := range source.liveBlocks() {
		require.NoError(env.t, catalog.Fetch(ctx, source.bucket, tenant, dir, m))
		// A tombstone does not mask a block that lists its ID as a source.
		m.Sources = slices.SortedFunc(slices.Values(append(m.Sources, exempt.ID)), ulid.ULID.Compare)
		require.NoError(env.t, catalogtest.Upload(ctx, env.bucket, tenant, dir, m))
	}
}

const hour = int64(3_600_000)

func (env *testEnv) countTombstones() int {
	env.t.Helper()
	v, err := catalog.New(env.bucket).Read(env.t.Context(), tenant)
	require.NoError(env.t, err)
	return len(v.Active(catalog.KindDeletion))
}

// sampleCounts returns the number of samples in the raw block and the number represented by each downsampled block.
func (env *testEnv) sampleCounts() (raw int64, downsampled []int64) {
	env.t.Helper()
	live := env.liveBlocks()
	require.Len(env.t, live, 1)
	for _, m := range retainedDownsampled(env.downsampledBlocks()) {
		downsampled = append(downsampled, m.Samples)
	}
	slices.Sort(downsampled)
	return live[0].Samples, downsampled
}

// Purging rewrites the raw and downsampled blocks, preserves later imports, and eventually completes the tombstone.
func TestPurge(t *testing.T) {
	env := &testEnv{t: t, bucket: newMemBucket()}
	env.uploadSeries(0, 24, "util/home", "util/guests", "temp/guests")
	now := time.Now().Add(time.Minute)
	c := env.newCompactor(now)
	compactAfter := func(days int) { env.compactAt(c, now.Add(time.Duration(days)*24*time.Hour)) }
	compactAfter(1)
	tomb := env.deleteTeam("guests", 2, 5, time.Now())
	env.deleteTeam("nonexistent", 0, 24, time.Now())
	raw, _ := env.sampleCounts()
	require.EqualValues(t, 3*1440, raw)
	compactAfter(1)
	raw, downsampled := env.sampleCounts()
	require.EqualValues(t, 3*1440-2*180, raw, "3 hours of both guests series must be purged")
	require.ElementsMatch(t, []int64{0, raw}, downsampled, "only the 1h block has aggregates")
	require.Equal(t, 1, env.countTombstones(), "only the deletion without data is complete")

	env.uploadSeries(2, 1, "util/guests") // An ingester that was down uploads deleted samples.
	env.importSeries(tomb, 3, 1, "util/guests")
	compactAfter(4)
	raw, downsampled = env.sampleCounts()
	require.EqualValues(t, 3*1440-2*180+60, raw, "only the imported samples must survive")
	require.ElementsMatch(t, []int64{0, raw}, downsampled, "only the 1h block has aggregates")
	require.Equal(t, 1, env.countTombstones(), "a superseded block still has deleted samples")
	compactAfter(9)
	require.Zero(t, env.countTombstones())
	raw, _ = env.sampleCounts()
	require.EqualValues(t, 3*1440-2*180+60, raw)

	env.deleteTeam("guests", 0, 24, now.Add(9*24*time.Hour))
	compactAfter(9)
	require.Equal(t, []string{"util/home"}, env.seriesIn(env.liveBlocks()))
}

// Once the raw data has expired, a purge has to rewrite the downsampled blocks directly.
func TestPurgeDownsampledOnly(t *testing.T) {
	env := &testEnv{t: t, bucket: newMemBucket()}
	env.uploadSeries(0, 24, "util/home", "util/guests")
	now := time.Now().Add(time.Minute)
	c := env.newCompactor(now)
	rules, err := retention.Parse([]string{"{} raw 1d, downsampled 1y"})
	require.NoError(t, err)
	c.opts.Retention = retention.Fixed(rules)
	compactAfter := func(days int) { env.compactAt(c, now.Add(time.Duration(days)*24*time.Hour)) }
	compactAfter(1)
	compactAfter(9)
	raw, downsampled := env.sampleCounts()
	require.Zero(t, raw)
	require.Equal(t, []int64{2 * 1440, 2 * 1440}, downsampled, "only the aggregates must remain")
	env.deleteTeam("guests", 2, 5, now.Add(9*24*time.Hour))
	compactAfter(9)
	raw, downsampled = env.sampleCounts()
	require.Zero(t, raw)
	// An aggregate covers (t-width, t] and cannot be partially deleted. So deleting [02:00, 05:00) drops
	// (01:00, 05:00] from the 1h block, or 240 samples, and (01:55, 05:00] from the 5m block, or 185.
	require.Equal(t, []int64{2*1440 - 240, 2*1440 - 185}, downsampled)
	compactAfter(17)
	compactAfter(18) // The superseded block is gone.
	require.Zero(t, env.countTombstones())
}

// Tombstones and retention apply to both the deduplicated and the non-deduplicated block. The team label serves as the
// HA replica label here, so util/a and util/b are two replicas of one series.
func TestPurgeHAReplicas(t *testing.T) {
	env := &testEnv{t: t, bucket: newMemBucket()}
	env.uploadSeries(0, 24, "util/a", "util/b", "debug/a")
	c := env.newCompactor(afterWait)
	c.opts.ReplicaLabels = func(string) []string { return []string{"team"} }
	rules, err := retention.Parse([]string{`{__name__="debug"} raw 1d`})
	require.NoError(t, err)
	c.opts.Retention = retention.Fixed(rules)
	now := time.Now().Add(time.Minute)
	compactAfter := func(days int) { env.compactAt(c, now.Add(time.Duration(days)*24*time.Hour)) }
	check := func(wantOriginal, wantDeduplicated int64) {
		t.Helper()
		require.Equal(t, wantOriginal, env.liveBlocks()[0].Samples)
		require.Empty(t, env.liveBlocks()[0].RemovedReplicaLabels)
		deduplicated := env.dailyBlock("team")
		require.NotNil(t, deduplicated)
		require.Equal(t, wantDeduplicated, deduplicated.Samples)
		require.Equal(t, []string{"team"}, deduplicated.RemovedReplicaLabels)
		require.Len(t, retainedDownsampled(env.downsampledBlocks()), 2)
		require.Equal(t, wantDeduplicated, env.downsampledAt(hour).Samples)
	}
	compactAfter(1)
	check(3*1440, 2*1440)
	start := testDay.UnixMilli()
	tomb, err := block.NewTombstone(start, start+6*hour-1, now, []*labels.Matcher{
		labels.MustNewMatcher(labels.MatchEqual, "__name__", "util"),
	})
	require.NoError(t, err)
	env.delete(tomb, 0)
	compactAfter(2)
	check(3*1440-2*360, 2*1440-360) // The first 6 hours of util are purged.
	compactAfter(9)
	check(2*1080, 1080) // The debug series has expired, and 18 hours of each util series remain.
	compactAfter(40)    // Past HAReplicaRetention, so only the deduplicated block is kept.
	compactAfter(48)    // Past the undo window.
	require.Equal(t, []string{"team"}, env.liveBlocks()[0].RemovedReplicaLabels)
	require.EqualValues(t, 1080, env.liveBlocks()[0].Samples)
}

// Masking on read and purging must give the same result, including for native histograms.
func TestPurgeHistograms(t *testing.T) {
	env := newReplicatedEnv(t, newMemBucket())
	start := testDay.UnixMilli()
	tomb, err := block.NewTombstone(start+90*60_000, start+5*hour, time.Now(), []*labels.Matcher{
		labels.MustNewMatcher(labels.MatchRegexp, "gpu", "4|5"),
	})
	require.NoError(t, err)
	env.delete(tomb, 0)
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

// No job may remove samples for a deletion that can still be canceled.
func TestCancelRestoresAllResolutions(t *testing.T) {
	env := &monthEnv{testEnv: &testEnv{t: t, bucket: newMemBucket()}, now: time.Now()}
	month := block.MonthRange(testDay.AddDate(0, 0, -40).UnixMilli())
	env.startHour = (month.From - testDay.UnixMilli()) / hour
	for _, from := range []int64{0, 12, 24, 36} {
		env.uploadSeries(int(env.startHour+from), 12, "util/home", "util/guests", "debug/home")
	}
	env.c = env.newCompactor(env.now)
	tomb := env.deleteTeamAfter(century, "guests", env.startHour, env.startHour+48, env.now)
	env.applyRules(`{__name__="debug"} raw 1d, downsampled forever`) // Merges, downsamples, expires and builds the month.
	require.NoError(t, catalogtest.Update(t.Context(), env.bucket, tenant, catalog.Undo(tomb.ID.String())))
	env.advance()
	require.Equal(t, []string{"util/guests", "util/home"}, env.seriesIn(env.liveBlocks()))
	require.Equal(t, 6., env.seriesDays()) // Three series for two days. The aggregates of debug remain.
}

// While a deletion is pending, samples that were imported after it stay apart from those that it masks.
func TestImportDuringGracePeriod(t *testing.T) {
	for _, cancel := range []bool{false, true} {
		t.Run(fmt.Sprint("cancel=", cancel), func(t *testing.T) {
			env := &testEnv{t: t, bucket: newMemBucket()}
			now := time.Now()
			env.uploadSeries(0, 24, "util/guests")
			tomb := env.deleteTeamAfter(5*24*time.Hour, "guests", 0, 24, now)
			env.importSeries(tomb, 0, 24, "temp/guests")
			c := env.newCompactor(now)
			want := []string{"temp/guests"}
			env.compactAt(c, now.AddDate(0, 0, 3))
			require.Equal(t, want, env.seriesIn(env.liveBlocks()))
			if cancel {
				require.NoError(t, catalogtest.Update(t.Context(), env.bucket, tenant, catalog.Undo(tomb.ID.String())))
				want = append(want, "util/guests")
			}
			env.compactAt(c, now.AddDate(0, 0, 9))
			require.Len(t, env.liveBlocks(), 1)
			require.Equal(t, want, env.seriesIn(env.liveBlocks()))
		})
	}
}

// Raw samples outlive their retention until a deletion of part of their day is purged, which keeps it exact. That also
// holds if the range falls between two samples.
func TestPartialDeletionDelaysExpiry(t *testing.T) {
	env := &monthEnv{testEnv: &testEnv{t: t, bucket: newMemBucket()}, now: time.Now()}
	env.uploadSeries(0, 24, "util/home", "temp/home")
	env.c = env.newCompactor(env.now)
	start := testDay.UnixMilli() + 90*60_000
	deleteUntil := func(metric string, end int64) {
		tomb, err := block.NewTombstone(start+1, end, env.now, block.MetricSelector(metric))
		require.NoError(t, err)
		env.delete(tomb, 20*24*time.Hour)
	}
	deleteUntil("util", start+10*60_000) // Ten samples.
	deleteUntil("temp", start+2)         // Between two samples.
	env.applyRules("{} raw 1d, downsampled forever")
	env.advance()
	env.advance()
	raw, downsampled := env.sampleCounts()
	require.Zero(t, raw)
	require.Equal(t, []int64{2*1440 - 10, 2*1440 - 10}, downsampled)
}

// Deduplication must not remove a label that a deletion matches on, even if it became a replica label only later.
func TestDeletionBeforeReplicaLabelChange(t *testing.T) {
	env := &monthEnv{testEnv: &testEnv{t: t, bucket: newMemBucket()}, now: time.Now().AddDate(0, 0, 40)}
	env.uploadSeries(0, 12, "util/a")
	env.uploadSeries(0, 24, "util/b")
	env.c = env.newCompactor(env.now)
	env.advance()
	env.deleteTeamAfter(15*24*time.Hour, "b", 0, 24, env.now)
	env.c.opts.ReplicaLabels = func(string) []string { return []string{"team"} }
	for range 3 {
		env.advance()
	}
	require.EqualValues(t, 720, env.dailyBlock("team").Samples) // Only the 12 hours of util/a remain.
}

// fakeIngesters gives the same answer to every request.
type fakeIngesters func() error

func (f fakeIngesters) CheckDeleted(context.Context, string, block.StoredTombstone) error { return f() }
func (f fakeIngesters) DropTenant(context.Context, string) error                          { return f() }

// A tombstone stays active for as long as an ingester may have samples that it masks.
func TestTombstoneWaitsForIngesters(t *testing.T) {
	env := &monthEnv{testEnv: &testEnv{t: t, bucket: newMemBucket()}, now: time.Now()}
	env.uploadSeries(0, 24, "util/home")
	env.c = env.newCompactor(env.now)
	env.c.opts.Ingesters = fakeIngesters(func() error { return errors.New("unreachable") })
	env.deleteTeam("guests", 0, 24, env.now)
	env.advance()
	require.Equal(t, 1, env.countTombstones())

	uploaded := false
	env.c.opts.Ingesters = fakeIngesters(func() error {
		if !uploaded { // The ingester's last upload comes after the compactor's listing.
			env.uploadSeries(0, 24, "util/guests")
		}
		uploaded = true
		return nil
	})
	env.advance()
	env.advance()
	require.Zero(t, env.countTombstones())
	require.Equal(t, []string{"util/home"}, env.seriesIn(env.liveBlocks()))
}

// A monthly block has one run of rows per series, which also spans the days on which the series has no samples.
func TestDeletionAcrossGapDay(t *testing.T) {
	env := &monthEnv{testEnv: &testEnv{t: t, bucket: newMemBucket()}, now: time.Now()}
	month := block.MonthRange(testDay.AddDate(0, 0, -40).UnixMilli())
	env.c = env.newCompactor(env.now)
	env.startHour = (month.From - testDay.UnixMilli()) / hour
	env.uploadSeries(int(env.startHour), 48, "util/home", "util/guests")
	env.uploadSeries(int(env.startHour)+48, 24, "util/home")
	env.uploadSeries(int(env.startHour)+72, 24, "util/home", "util/guests")
	env.advance()
	// Of the 7 series-days, this deletes one: guests has no samples on the second day of the range.
	env.deleteTeam("guests", env.startHour+24, env.startHour+72, env.now)
	env.advance()
	require.Zero(t, env.countTombstones())
	require.Equal(t, 6., env.seriesDays())
}

// A day that is held back because of late samples does not delay deletions on the other days of its month.
// A day is held if samples arrive for a series whose raw samples have expired, here util/guests. newMonthEnv stores the
// teams home, guests and secret for two days, which makes 6 series-days.
func TestDeletionBesideHeldDay(t *testing.T) {
	env := newMonthEnv(t, `{team="guests"} raw 1d, downsampled forever`)
	env.uploadSeries(int(env.startHour), 11, "util/guests")
	env.deleteTeam("secret", env.startHour+24, env.startHour+48, env.now)
	env.advance()
	require.Equal(t, 1., testutil.ToFloat64(env.c.metrics.heldDays))
	require.Zero(t, env.countTombstones())
	require.Equal(t, 5., env.seriesDays())
}

// A deletion completes on a held day, whose blocks are neither merged nor downsampled.
func TestDeletionOnHeldDay(t *testing.T) {
	env := newMonthEnv(t, `{team="guests"} raw 1d, downsampled forever`)
	env.uploadSeries(int(env.startHour), 11, "util/guests", "util/secret")
	env.deleteTeam("secret", env.startHour, env.startHour+48, env.now)
	env.advance()
	env.advance()
	require.Equal(t, 1., testutil.ToFloat64(env.c.metrics.heldDays))
	require.Zero(t, env.countTombstones())
	require.Equal(t, []string{"util/guests", "util/home"}, env.seriesIn(env.liveBlocks()))
	require.Equal(t, 4., env.seriesDays())

	// Deleting the late samples releases the day.
	env.deleteTeam("guests", env.startHour, env.startHour+24, env.now)
	env.advance()
	env.advance()
	require.Zero(t, testutil.ToFloat64(env.c.metrics.heldDays))
	require.Zero(t, env.countTombstones())
	require.Equal(t, 3., env.seriesDays())
}

// Aggregates follow deletions and late samples even if their day was deduplicated for good by a former replica label.
func TestDeletionAfterReplicaLabelRemoval(t *testing.T) {
	env := &monthEnv{testEnv: &testEnv{t: t, bucket: newMemBucket()}, now: time.Now()}
	month := block.MonthRange(testDay.AddDate(0, 0, -70).UnixMilli())
	env.c = env.newCompactor(env.now)
	env.startHour = (month.From - testDay.UnixMilli()) / hour
	env.c.opts.ReplicaLabels = func(string) []string { return []string{"team"} }
	env.uploadSeries(int(env.startHour), 48, "util/a", "util/b", "secret/a", "secret/b")
	env.advance()
	require.Equal(t, []string{"team"}, env.liveBlocks()[0].RemovedReplicaLabels)
	require.Equal(t, 4., env.seriesDays())

	env.c.opts.ReplicaLabels = func(string) []string { return nil }
	tomb, err := block.NewTombstone(month.From, month.From+6*hour-1, env.now, block.MetricSelector("secret"))
	require.NoError(t, err)
	env.delete(tomb, 0)
	env.advance()
	env.advance()
	require.Zero(t, env.countTombstones())
	// Two deduplicated series for two days, less six hours of one.
	require.Equal(t, 3.75, env.seriesDays())

	env.uploadSeries(int(env.startHour), 24, "late/a")
	env.advance()
	require.Equal(t, 4.75, env.seriesDays())
}
