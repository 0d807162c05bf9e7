package querier_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math/rand/v2"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/retention"
	"github.com/varvedb/varve/compactor"
	"github.com/varvedb/varve/pkg/bucket"
)

// Late samples, deletions, new rules and compactors that crash come in any order. As long as rules keep the hours of a
// series, queries count each of its samples once.
func TestLifeOfOldDays(t *testing.T) {
	first := seedOf(t)
	for seed := first; seed < first+3; seed++ {
		t.Run(fmt.Sprint("VARVE_SEED=", seed), func(t *testing.T) {
			l := &life{server: serve(t, nil), random: rand.New(rand.NewPCG(seed, 17)), now: time.Now()}
			for range 8 {
				for range 3 {
					[]func(){l.send, l.send, l.erase, l.changeRules, l.crash}[l.random.IntN(5)]()
				}
				l.compact(1<<30, 0)
				l.check()
			}
		})
	}
}

// life is a store with two old days, and what it should have of them.
type life struct {
	*server
	random *rand.Rand
	now    time.Time // of compactors
	rules  []string
	has    [3][48]bool // by team and hour
	cut    [3]bool     // a deletion may have taken the values of a whole day
}

const samplesOfHour = 12

func (l *life) pick(what string) (team int, from, to int64) {
	team, from = l.random.IntN(len(l.has)), l.random.Int64N(48)
	to = min(48, from+1+l.random.Int64N(30))
	l.T.Logf("%s team %d, hours %d to %d", what, team, from, to)
	return team, from, to
}

func (l *life) send() {
	team, from, to := l.pick("send")
	l.Upload(func(app storage.AppenderV2) {
		for at := from*hour + 1000; at < to*hour; at += hour / samplesOfHour {
			l.has[team][at/hour] = true
			for _, name := range []string{fmt.Sprint(team), "guests"} {
				_, err := app.Append(0, labels.FromStrings("__name__", "x", "team", name), 0, midnight+at, 2, nil, nil,
					storage.AppendV2Options{})
				require.NoError(l.T, err)
			}
		}
	})
}

func (l *life) erase() {
	team, from, to := l.pick("delete")
	clear(l.has[team][from:to])
	l.cut[team] = true
	l.delete(midnight+from*hour+1, midnight+to*hour, "team", fmt.Sprint(team))
}

// delete deletes the samples between mint and maxt (Unix ms) of the series that have a label.
func (l *life) delete(mint, maxt int64, name, value string) {
	of := []*labels.Matcher{labels.MustNewMatcher(labels.MatchEqual, name, value)}
	d, err := block.NewTombstone(mint, maxt, of, time.Now())
	require.NoError(l.T, err)
	require.NoError(l.T, catalog.PublishTombstone(l.T.Context(), l.Bucket, fleet, d))
	time.Sleep(2 * time.Millisecond) // IDs of blocks and deletions tell their order by the millisecond
}

func (l *life) changeRules() {
	all := [][]string{
		nil, {"{} raw 1d, 1h forever"}, {"{} raw 1d, 5m 90y, 1h forever"}, {"{} raw 90y"},
		{`{team="guests"} raw 1d`, "{} raw 1d, 1h forever"}, {`{team="1"} raw 1d, 1h forever`}, {`{team="guests"} raw 1d`},
	}
	l.rules = all[l.random.IntN(len(all))]
	l.T.Log("rules", l.rules)
}

// crash lets a compactor do a part of its work. Half of the time, late samples still wait for others.
func (l *life) crash() {
	l.compact(l.random.Int64N(25), time.Duration(l.random.IntN(2))*50*365*24*time.Hour)
}

// compact lets a compactor work for longer than anything waits. Only so many of its uploads succeed.
func (l *life) compact(uploads int64, settle time.Duration) {
	l.T.Logf("compact with %d uploads, settle for %s", uploads, settle)
	cfg, failing := compactor.DefaultConfig(2*time.Hour), &failingUploads{Bucket: l.Bucket}
	cfg.Dir, cfg.WaitPeriod = l.T.TempDir(), max(cfg.WaitPeriod, settle)
	cfg.MinTombstoneAge *= time.Duration(1 + 1000*l.random.IntN(2))
	failing.left.Store(uploads)
	rules, err := retention.Parse(l.rules)
	require.NoError(l.T, err)
	c, err := compactor.New(cfg, compactor.Options{
		ReplicaLabels: func(string) []string { return append([]string{"prometheus_replica"}, l.replicaLabels...) },
		Bucket:        &bucket.Client{Bucket: failing}, Retention: rules, Now: func() time.Time { return l.now },
		Logger: slog.New(slog.NewTextHandler(l.T.Output(), &slog.HandlerOptions{Level: slog.LevelError})),
	})
	require.NoError(l.T, err)
	for _, days := range []int{2, 8, 1} {
		l.now = l.now.AddDate(0, 0, days)
		for i := 0; c.RunOnce(l.T.Context()); i++ {
			require.Less(l.T, i, 20, "the compactor comes to no end")
		}
	}
}

func (l *life) check() {
	l.keep(400, l.rules...)
	deletions, err := catalog.ListTombstones(l.T.Context(), l.Bucket, fleet)
	require.NoError(l.T, err)
	ask := func(query string, want int) {
		a := l.at(48*hour, "sum("+query+") or vector(0)")
		require.Contains(l.T, string(a.Data), fmt.Sprintf(`,"%d"]`, want), "%s: %s", query, a.Body)
		if len(deletions) == 0 {
			require.NotContains(l.T, a.Body, "predates a backfill")
		}
	}
	all := 0
	for team, hours := range l.has {
		want := 0
		for _, has := range hours {
			if has {
				want += samplesOfHour
			}
		}
		all += want
		ask(fmt.Sprintf(`count_over_time(x{team="%d"}[2d])`, team), want)
		if !l.cut[team] {
			ask(fmt.Sprintf(`count_over_time((x{team="%d"} < 5)[40d:299s]) > bool %d`, team, want*9/10), min(1, want))
			ask(fmt.Sprintf(`count_over_time((x{team="%d"} < 5)[40d:299s]) > %d`, team, want*11/10), 0)
		}
	}
	ask(`count_over_time(x{team!="guests"}[2d])`, all)
	ask(`count_over_time(x[2d]) unless on (team) label_replace(vector(1), "team", "guests", "", "")`, all)
}

type failingUploads struct {
	objstore.Bucket
	left atomic.Int64
}

func (f *failingUploads) Upload(ctx context.Context, name string, r io.Reader, o ...objstore.ObjectUploadOption) error {
	if f.left.Add(-1) < 0 {
		return errors.New("the compactor has crashed")
	}
	return f.Bucket.Upload(ctx, name, r, o...)
}
