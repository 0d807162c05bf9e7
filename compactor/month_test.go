package compactor

import (
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/catalog/catalogtest"
	"github.com/varvedb/varve/blocks/retention"
)

// In these tests, a series written as "util/home" is util{team="home"}; see uploadSeries. Each series has one sample
// per minute, or 1440 per day. Time ranges are in hours. A retention rule such as "{} raw 1d, downsampled forever"
// keeps the raw samples of all series for a day and their aggregates forever. newMonthEnv starts with three series
// (teams home, guests and secret) for two days, which is 6 "series-days".

// compactMonth runs c until superseded blocks are deleted and returns the single remaining 1h block.
func (env *testEnv) compactMonth(c *Compactor, now time.Time) *block.Manifest {
	env.t.Helper()
	for i := range 3 {
		env.compactAt(c, now.Add(time.Duration(i)*3*time.Hour))
	}
	var month *block.Manifest
	for _, m := range env.downsampledBlocks() {
		if m.Resolution == hour {
			require.True(env.t, m.IsPartOfMonth() && (month == nil || month == m.WholeBlock()), m.Name())
			month = m.WholeBlock()
		}
	}
	return month
}

// A monthly block supersedes its daily blocks, but backfill, tombstones and retention still apply per day.
func TestMonthlyBlock(t *testing.T) {
	env := &testEnv{t: t, bucket: newMemBucket()}
	month := block.MonthRange(testDay.AddDate(0, 0, -40).UnixMilli())
	startHour := (month.From - testDay.UnixMilli()) / hour
	env.uploadSeries(int(startHour), 72, "util/home", "util/guests", "debug/home")
	now := time.Now()
	c := env.newCompactor(now)
	after := func(days int) time.Time { return now.AddDate(0, 0, days) }
	m := env.compactMonth(c, after(1))
	require.Equal(t, month, block.TimeRange{From: m.From, To: m.To})
	require.Len(t, m.Days, 3)
	require.EqualValues(t, 9*1440, m.Samples, "3 series for 3 days, with one sample per minute")
	require.Equal(t, m.Name(), env.compactMonth(env.newCompactor(now), after(2)).Name(), "block must not be rewritten")

	env.uploadSeries(int(startHour)+24, 1, "util/imported")
	require.EqualValues(t, 9*1440+60, env.compactMonth(c, after(3)).Samples)
	env.deleteTeam("guests", startHour+23, startHour+26, after(3))
	m = env.compactMonth(c, after(4))
	require.EqualValues(t, 9*1440+60-180, m.Samples, "exactly 3 hours of one series must be purged")

	require.NoError(t, env.bucket.Delete(t.Context(), m.Objects(tenant)[1])) // Corrupts the block by deleting a file.
	env.compactAt(c, after(5))
	m = env.compactMonth(c, after(6))
	require.NoError(t, catalog.Fetch(t.Context(), env.bucket, tenant, "", m), "corrupt monthly block must be rebuilt")

	rules, err := retention.Parse([]string{`{__name__="util"} raw 1d, downsampled 200d`})
	require.NoError(t, err)
	c.opts.Retention = retention.Fixed(rules)
	env.compactAt(c, after(7))
	env.compactAt(c, after(15)) // Past the undo window of 7 days.
	require.Equal(t, []string{"debug/home"}, env.seriesIn(env.liveBlocks()))
	env.uploadSeries(int(startHour)+24, 1, "debug/imported")
	require.EqualValues(t, 9*1440+120-180, env.compactMonth(c, after(16)).Samples, "aggregates must outlive raw data")
	env.deleteTeam("guests", startHour, startHour+72, after(16))
	m = env.compactMonth(c, after(17))
	require.EqualValues(t, 6*1440+120, m.Samples)
	// Label sets exclude the metric name, so the teams home and imported make two.
	require.Equal(t, 2, m.LabelSets, "the purged series must no longer be listed in the block")

	// The 1h aggregates are deleted 200 days and a grace period after the end of the month, not after each day.
	deleteAt := time.UnixMilli(month.To).AddDate(0, 0, 200).Add(catalog.DefaultUndoWindow)
	env.compactAt(c, deleteAt.Add(-catalog.DefaultUndoWindow))
	require.Equal(t, m.Name(), env.compactMonth(c, deleteAt.AddDate(0, 0, -1)).Name(),
		"the block must not be rewritten until the whole month has expired")
	m = env.compactMonth(c, deleteAt.AddDate(0, 0, 1))
	require.Equal(t, []string{"debug/home", "debug/imported"}, env.seriesIn(m.SplitDays()))
	require.Zero(t, env.countTombstones())
}

// monthEnv holds three series for two days of a past month, compacted with a retention rule in effect.
type monthEnv struct {
	*testEnv
	c         *Compactor
	startHour int64 // Start of the month, in hours since testDay.
	now       time.Time
}

func newMonthEnv(t *testing.T, rule string) *monthEnv {
	env := &monthEnv{testEnv: &testEnv{t: t, bucket: newMemBucket()}, now: time.Now()}
	month := block.MonthRange(testDay.AddDate(0, 0, -40).UnixMilli())
	env.c = env.newCompactor(env.now)
	env.startHour = (month.From - testDay.UnixMilli()) / hour
	env.uploadSeries(int(env.startHour), 48, "util/home", "util/guests", "util/secret")
	env.applyRules(rule)
	return env
}

func (env *monthEnv) applyRules(texts ...string) {
	rules, err := retention.Parse(texts)
	require.NoError(env.t, err)
	env.c.opts.Retention = retention.Fixed(rules)
	env.advance()
}

// advance runs the compactor past all wait periods, grace periods and deletion delays.
func (env *monthEnv) advance() {
	// These pass the wait for small merges (1 day), the undo window (7 days) and the deletion delay (2 hours).
	for _, days := range []int{2, 8, 1} {
		env.now = env.now.AddDate(0, 0, days)
		env.compactAt(env.c, env.now)
	}
}

// seriesDays returns the monthly block's sample count in units of one series for one day.
func (env *monthEnv) seriesDays() float64 {
	return float64(env.compactMonth(env.c, env.now).Samples) / 1440
}

// A rule without a downsampled period keeps the aggregates, so a later rule can let them replace the raw samples.
func TestRetentionRuleChange(t *testing.T) {
	env := newMonthEnv(t, "{} raw 1y")
	require.Len(t, env.seriesIn(env.liveBlocks()), 3)
	env.applyRules("{} raw 30d, downsampled forever")
	require.Empty(t, env.seriesIn(env.liveBlocks()))
	require.Equal(t, 6., env.seriesDays())
}

// Backfill must not resurrect purged aggregates after their tombstone is removed.
func TestBackfillAfterPurge(t *testing.T) {
	env := newMonthEnv(t, exceptImported)
	for i, team := range []string{"guests", "secret"} {
		env.deleteTeam(team, env.startHour, env.startHour+48, env.now)
		env.advance()
		require.Zero(t, env.countTombstones())
		env.uploadSeries(int(env.startHour), 24, "other/imported")
		env.advance()
		// The second round uploads the same samples again, which adds nothing.
		require.EqualValues(t, 5-2*i, env.seriesDays()) // 6 initially, plus 1 imported, less 2 per deleted team.
	}
}

// A corrupt monthly block whose raw data has expired cannot be rebuilt. Until an operator restores it, backfill must
// not replace it, and the tombstones that apply to it must be kept.
func TestMonthlyBlockRestored(t *testing.T) {
	env := newMonthEnv(t, exceptImported)
	object := env.compactMonth(env.c, env.now).Objects(tenant)[1]
	saved, err := env.bucket.Get(t.Context(), object)
	require.NoError(t, err)
	require.NoError(t, env.bucket.Delete(t.Context(), object))
	env.advance()
	env.uploadSeries(int(env.startHour), 24, "other/imported")
	env.deleteTeam("secret", env.startHour, env.startHour+48, env.now)
	env.advance()
	require.NoError(t, env.bucket.Upload(t.Context(), object, saved))
	env.advance()
	require.Equal(t, 5., env.seriesDays()) // 6 initially, plus 1 imported, less 2 deleted.
}

// Aggregates whose raw data has expired cannot be deduplicated by a new replica label. They are kept as they are.
func TestReplicaLabelChangeAfterExpiry(t *testing.T) {
	env := newMonthEnv(t, "{} raw 1d, downsampled forever")
	env.c.opts.ReplicaLabels = func(string) []string { return []string{"team"} }
	env.advance()
	require.Equal(t, 6., env.seriesDays())
	env.deleteTeam("secret", env.startHour, env.startHour+48, env.now)
	env.advance()
	require.Equal(t, 4., env.seriesDays(), "tombstones must still apply")
	require.Zero(t, env.countTombstones())
	env.applyRules(`{team="guests"} raw 1d`)
	require.Equal(t, 2., env.seriesDays(), "retention must still apply")
}

// Queriers ignore aggregates that were deduplicated by other labels, so raw data must outlast their replacement.
func TestReplicaLabelChangeDelaysExpiry(t *testing.T) {
	env := newMonthEnv(t, "{} raw 1y, downsampled forever")
	env.c.opts.ReplicaLabels = func(string) []string { return []string{"team"} }
	// This compactor owns retention, but not the jobs that would replace the aggregates. Their owner is down.
	env.c.opts.Owns = func(key string) bool { return key == tenant || strings.HasPrefix(key, tenant+"/retention/") }
	env.applyRules("{} raw 1d, downsampled forever")
	require.Len(t, env.seriesIn(env.liveBlocks()), 3)

	env.c.opts.Owns = func(string) bool { return true }
	env.advance()
	require.Empty(t, env.seriesIn(env.liveBlocks()))
}

// Backfill into a day on which other series have expired keeps their aggregates.
func TestBackfillAfterExpiry(t *testing.T) {
	env := newMonthEnv(t, exceptImported)
	env.uploadSeries(int(env.startHour), 48, "util/imported")
	env.advance()
	require.Equal(t, 8., env.seriesDays()) // 6 initially, plus 2 imported.
	require.Equal(t, []string{"util/imported"}, env.seriesIn(env.liveBlocks()))
}

// If an operator deletes a downsampled block after its raw data has expired, the compactor can only build an empty
// replacement. Its manifest must mark all series as expired, or queries would treat the empty block as complete.
func TestDownsampledOnlyBlockDeleted(t *testing.T) {
	env := newMonthEnv(t, "{} raw 1d, downsampled forever")
	require.NoError(t, catalogtest.Remove(t.Context(), env.bucket, tenant, env.compactMonth(env.c, env.now)))
	env.advance()
	require.False(t, env.compactMonth(env.c, env.now).Days[0].RetainsAny(nil))
}
