package querier_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math/rand/v2"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/catalog/catalogtest"
	"github.com/varvedb/varve/blocks/retention"
	"github.com/varvedb/varve/compactor"
	"github.com/varvedb/varve/pkg/bucket"
)

// TestBlockLifecycle applies backfills, deletions, retention changes and compactor crashes in random order. As long as
// the rules retain a series' aggregates, queries must count each of its samples exactly once. A rule such as
// `{team="1"} raw 1d, downsampled forever` keeps the matching series' raw samples for a day and their aggregates
// forever.
func TestBlockLifecycle(t *testing.T) {
	first := testSeed(t)
	runs := size[uint64](1, 3)
	for seed := first; seed < first+runs; seed++ {
		t.Run(fmt.Sprint("VARVE_SEED=", seed), func(t *testing.T) {
			l := &lifecycle{server: newServer(t, nil), rng: rand.New(rand.NewPCG(seed, 17)), now: time.Now()}
			for range size(5, 8) {
				for range 3 {
					action := pick(l.rng, l.backfill, l.backfill, l.deleteRandom, l.changeRules, l.crash)
					action()
				}
				l.compact(unlimitedUploads, 0)
				l.check()
			}
		})
	}
}

// lifecycle is a server with two days of old data, and a model of what they should contain.
type lifecycle struct {
	*server
	rng     *rand.Rand
	now     time.Time // the compactor's clock
	rules   []string
	present [3][48]bool // by team and hour
	used    [2]bool     // by day; some samples have been uploaded
	// sealed lists the rules under which the raw samples of each day may have expired, which rules out further backfill.
	sealed  [2][]retention.Rules
	deleted [3]bool // by team; if set, check skips the query that needs the daily counts of each value
}

const (
	samplesPerHour   = 12
	unlimitedUploads = 1 << 30
)

// pickRange returns a random team and a range of hours after midnight, and logs them under the name op.
func (l *lifecycle) pickRange(op string) (team int, from, to int64) {
	team = l.rng.IntN(len(l.present))
	from = l.rng.Int64N(48)
	to = min(48, from+1+l.rng.Int64N(30))
	l.T.Logf("%s team %d, hours %d to %d", op, team, from, to)
	return team, from, to
}

// backfill uploads a random range of a team's series, and of a new series of team "guests". It skips sealed days.
func (l *lifecycle) backfill() {
	team, from, to := l.pickRange("backfill")
	tombstones := l.tombstones()
	guests := labelSet("__name__", "x", "team", "guests", "upload", fmt.Sprint(l.rng.Uint64()))
	own := labelSet("__name__", "x", "team", fmt.Sprint(team), "node", fmt.Sprint("n", team))
	isClosed := func(d int64) bool { return l.isSealed(guests, d) && l.isSealed(own, d) }
	// Upload needs at least one sample.
	if isClosed(from/24) && isClosed((to-1)/24) {
		return
	}
	l.Upload(func(app storage.AppenderV2) {
		// The offset keeps samples off the hour, so the deletions and queries, which are open on the left, cover whole
		// hours.
		for at := from*hour + 1000; at < to*hour; at += hour / samplesPerHour {
			l.used[at/day] = true
			if !l.isSealed(guests, at/day) {
				mustAppend(l.T, app, guests, midnight+at, 2)
			}
			if !l.isSealed(own, at/day) {
				// A deletion that has not completed also hides the samples that are uploaded after it.
				l.present[team][at/hour] = !slices.ContainsFunc(tombstones, func(t *block.Tombstone) bool {
					return t.From <= midnight+at && midnight+at < t.To && t.Matches(labelSet("team", fmt.Sprint(team)).Get)
				})
				mustAppend(l.T, app, own, midnight+at, 2)
			}
		}
	})
}

func (l *lifecycle) tombstones() []*block.Tombstone {
	v, err := catalog.New(l.Bucket).Read(l.T.Context(), testTenant)
	require.NoError(l.T, err)
	tombstones, err := v.Tombstones()
	require.NoError(l.T, err)
	return tombstones
}

// uptime returns a compactor's monotonic clock that follows *now.
func uptime(now *time.Time) func() time.Duration {
	start := *now
	return func() time.Duration { return now.Sub(start) }
}

// isSealed reports whether a compaction may have expired the raw samples of a series on day d.
func (l *lifecycle) isSealed(ls labels.Labels, d int64) bool {
	return slices.ContainsFunc(l.sealed[d], func(rules retention.Rules) bool {
		return rules.RawExpired(ls.Get, midnight+(d+1)*day, l.now) != nil
	})
}

func (l *lifecycle) deleteRandom() {
	team, from, to := l.pickRange("delete")
	clear(l.present[team][from:to])
	l.deleted[team] = true
	l.delete(midnight+from*hour+1, midnight+to*hour, "team", fmt.Sprint(team))
}

// delete publishes a tombstone for the series with the given label in [mint, maxt] (Unix ms).
func (l *lifecycle) delete(mint, maxt int64, name, value string) {
	matchers := []*labels.Matcher{labels.MustNewMatcher(labels.MatchEqual, name, value)}
	tombstone, err := block.NewTombstone(mint, maxt, time.Now(), matchers)
	require.NoError(l.T, err)
	require.NoError(l.T, catalogtest.Update(l.T.Context(), l.Bucket, testTenant, catalog.Delete(tombstone)))
}

func (l *lifecycle) changeRules() {
	choices := [][]string{
		nil, {"{} raw 1d, downsampled forever"}, {"{} raw 1d, downsampled 90y"}, {"{} raw 90y"},
		{`{team="guests"} raw 1d`, "{} raw 1d, downsampled forever"}, {`{team="1"} raw 1d, downsampled forever`},
		{`{team="guests"} raw 1d`},
	}
	l.rules = choices[l.rng.IntN(len(choices))]
	l.T.Log("rules", l.rules)
}

// crash runs a compactor that fails partway. Half of the time, backfilled blocks are still too recent for it to
// compact.
func (l *lifecycle) crash() {
	maxUploads := l.rng.Int64N(25)
	waitPeriod := pick(l.rng, 0, 50*365*24*time.Hour)
	l.compact(maxUploads, waitPeriod)
}

// compact runs a compactor until it has no work left, advancing its clock by 11 days to pass its delays. Uploads beyond
// maxUploads fail. Half of the time, an ingester keeps deletions from completing.
func (l *lifecycle) compact(maxUploads int64, waitPeriod time.Duration) {
	l.T.Logf("compact with at most %d uploads, wait period %s", maxUploads, waitPeriod)
	cfg := compactor.DefaultConfig(2 * time.Hour)
	failing := &failingUploads{Bucket: l.Bucket}
	cfg.Dir = l.T.TempDir()
	cfg.WaitPeriod = max(cfg.WaitPeriod, waitPeriod)
	ingestersErr := pick(l.rng, nil, errors.New("an ingester has old samples"))
	cfg.MinShards = 1 << l.rng.IntN(3)
	failing.remaining.Store(maxUploads)
	rules, err := retention.Parse(l.rules)
	require.NoError(l.T, err)
	c, err := compactor.New(cfg, compactor.Options{
		ReplicaLabels: func(string) []string { return append([]string{"prometheus_replica"}, l.replicaLabels...) },
		Bucket:        &bucket.Client{Bucket: failing}, Retention: retention.Fixed(rules),
		Now: func() time.Time { return l.now }, Uptime: uptime(&l.now),
		Ingesters: deletionAnswer{&ingestersErr},
		Logger:    slog.New(slog.NewTextHandler(l.T.Output(), &slog.HandlerOptions{Level: slog.LevelError})),
	})
	require.NoError(l.T, err)
	for d, used := range l.used {
		if used {
			l.sealed[d] = append(l.sealed[d], rules)
		}
	}
	for _, days := range []int{2, 8, 1} {
		l.now = l.now.AddDate(0, 0, days)
		for i := 0; c.RunOnce(l.T.Context()); i++ {
			require.Less(l.T, i, 20, "compactor did not converge")
		}
	}
}

// check compares query results with the model. It ignores team "guests", whose samples some rules expire entirely.
func (l *lifecycle) check() {
	l.setRetention(400, l.rules...) // On day 400, a period of 1d has expired, and one of 90y has not.
	tombstones := l.tombstones()
	requireCount := func(query string, want int) {
		resp := l.queryAt(48*hour, "sum("+query+") or vector(0)")
		require.Contains(l.T, string(resp.Data), fmt.Sprintf(`,"%d"]`, want), "%s: %s", query, resp.Body)
		if len(tombstones) == 0 {
			require.NotContains(l.T, resp.Body, "predates a backfill")
		}
	}
	total := 0
	for team, hours := range l.present {
		want := 0
		for _, present := range hours {
			if present {
				want += samplesPerHour
			}
		}
		total += want
		requireCount(fmt.Sprintf(`count_over_time(x{team="%d"}[2d])`, team), want)
		if !l.deleted[team] {
			// Where raw samples have expired, this query uses value distributions (daily counts of each value), which
			// are only approximate for a step other than 1m; see chooseDistribution in package plan. Samples are 300s
			// apart and all below 5, so each counts about once. The tolerance of 10% is empirical.
			below := fmt.Sprintf(`count_over_time((x{team="%d"} < 5)[40d:299s])`, team)
			// The lower bound yields 1 unless the team has no samples. The upper bound must filter out the series.
			requireCount(fmt.Sprintf("%s > bool %d", below, want*9/10), min(1, want))
			requireCount(fmt.Sprintf("%s > %d", below, want*11/10), 0)
		}
	}
	requireCount(`count_over_time(x{team!="guests"}[2d])`, total)
	// The result must be the same if the selector includes the guests, and they are only dropped afterward.
	requireCount(`count_over_time(x[2d]) unless on (team) label_replace(vector(1), "team", "guests", "", "")`, total)
}

type failingUploads struct {
	objstore.Bucket
	remaining atomic.Int64
}

func (f *failingUploads) Upload(ctx context.Context, name string, r io.Reader, o ...objstore.ObjectUploadOption) error {
	if f.remaining.Add(-1) < 0 {
		return errors.New("simulated crash")
	}
	return f.Bucket.Upload(ctx, name, r, o...)
}

// deletionAnswer implements compactor.Ingesters.
type deletionAnswer struct{ err *error }

func (a deletionAnswer) CheckDeleted(context.Context, string, block.StoredTombstone) error {
	return *a.err
}
func (a deletionAnswer) DropTenant(context.Context, string) error { return *a.err }
