package quorum

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/blocks/versions"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
)

// While slots move, they can have more or fewer holders than the three replicas of a sample.
func TestHowManyIngestersAreAsked(t *testing.T) {
	for _, c := range []struct {
		name                   string
		holders, down, suspect int // Of five ingesters.
		staleView              bool
		want                   int
	}{
		{name: "two holders are both needed", holders: 2, want: 2},
		{name: "one of three can be spared", holders: 3, want: 2},
		{name: "only one of four", holders: 4, want: 3},
		{name: "none if one is down", holders: 4, down: 1, want: 3},
		{name: "none if one is suspect", holders: 4, suspect: 1, want: 4},
		{name: "stale view asks all holders", holders: 3, staleView: true, want: 3},
		{name: "stale view asks everyone after a failure", holders: 3, down: 1, staleView: true, want: 4},
	} {
		runWithFakeClock(t, c.name, func(t *testing.T) {
			fx := newFixture(t, 5)
			fx.view.Current = func() bool { return !c.staleView }
			for i := range fx.view.Members {
				fx.view.Members[i].Held = slots.Set{}
			}
			firstHolder := len(fx.fakes) - c.holders
			for i := range c.holders {
				fx.view.Members[firstHolder+i].Held = slots.All()
				fx.view.Members[firstHolder+i].Suspect = i < c.suspect
			}
			for i := range c.down {
				fx.setUnavailable(firstHolder + i)
			}
			_, err := fx.labels(t.Context(), "")
			require.NoError(t, err)
			require.Equal(t, c.want, fx.takeCalls())
		})
	}
}

// Only the first ingester has the series, so the result shows whether the read has waited for it.
func TestSlowIngesterIsNotAwaitedAgainUntilItRecovers(t *testing.T) {
	for name, hangAfter := range map[string]int{"slow call": 0, "slow stream": 1} {
		runWithFakeClock(t, name, func(t *testing.T) {
			fx := newFixture(t, 3)
			fx.setTimeout(2 * time.Second)
			fx.addSeries("m node-1 0", []point{{1, 7}}, 1, 2)
			fx.addSeries("m node-2 0", []point{{1, 7}}, 1, 2)
			isAwaited := func(delay time.Duration, hangAfter int) bool {
				synctest.Wait() // The call that the last query abandoned also reads the view.
				hang := make(chan struct{})
				fx.view.Members[0].Ingester = &fakeIngester{series: fx.fakes[0].series, hang: hang, hangAfter: hangAfter}
				timer := time.AfterFunc(delay, func() { close(hang) })
				defer timer.Stop()
				got, _, err := fx.query(t.Context())
				require.NoError(t, err)
				return len(got) == 2
			}
			require.False(t, isAwaited(2*time.Second+time.Millisecond, hangAfter))
			require.False(t, isAwaited(time.Second, 0), "it has just been slow")
			require.True(t, isAwaited(time.Millisecond, 0))
			require.True(t, isAwaited(time.Second, 0), "it has responded promptly since")
			require.EqualValues(t, 2, testutil.ToFloat64(fx.store.metrics.failures))

			// The mark expires just as the short timeout would end.
			require.False(t, isAwaited(time.Minute, 0))
			time.Sleep(slowTTL - shortTimeout)
			require.True(t, isAwaited(time.Second, 0))
		})
	}
}

func TestStreamsAreInTheOrderOfTheView(t *testing.T) {
	runWithFakeClock(t, "the first ingester responds last", func(t *testing.T) {
		fx := newFixture(t, 3)
		fx.addSeries("m node-1 0", []point{{1, 7}}, 1, 2)
		fx.fakes[0].hang = make(chan struct{})
		time.AfterFunc(time.Second, func() { close(fx.fakes[0].hang) })
		sel, err := fx.store.Scan(t.Context(), fx.request())
		require.NoError(t, err)
		defer sel.Close()
		batch, err := sel.Streams(t.Context(), source.IDRange{})[0]()
		require.NoError(t, err)
		require.NotNil(t, batch)
	})
}

func TestQuorumErrorKeepsASpecificKind(t *testing.T) {
	for name, kind := range map[string]series.Kind{
		"corrupt": series.Corrupt, "invalid": series.Invalid, "limited": series.Limited,
	} {
		t.Run(name, func(t *testing.T) {
			fx := newFixture(t, 3)
			fx.setUnavailable(1)
			fx.fakes[0].err = series.Errorf(kind, "failed")
			_, err := fx.labels(t.Context(), "")
			require.Equal(t, kind, series.KindOf(err))
			require.ErrorContains(t, err, "ingester-00 (failed), ingester-01 (unreachable)")
		})
	}
}

func TestHeadStatsAreEstimatedAfterAFailure(t *testing.T) {
	for name, failure := range map[string]error{"healthy": nil, "one failure": errors.New("down")} {
		t.Run(name, func(t *testing.T) {
			fx := newFixture(t, 3)
			fx.addSeries("m node-1 0", []point{{1, 7}})
			fx.fakes[0].err = failure
			stats, err := fx.store.HeadStats(t.Context(), "a")
			require.NoError(t, err)
			require.EqualValues(t, 1, stats.Series)
			require.Equal(t, failure != nil, stats.Estimated)
		})
	}
}

func TestVersionsAreSummed(t *testing.T) {
	fx := newFixture(t, 3)
	want, _ := versions.ForDays(0, 0)
	for _, f := range fx.fakes {
		f.versions.Record(0, 0)
		f.versions.AddTo(want)
	}
	got, _ := versions.ForDays(0, 0)
	require.NoError(t, fx.store.AddVersions(t.Context(), "a", got))
	require.Equal(t, want, got)
}

func TestHedgesAreExportedFromTheStart(t *testing.T) {
	require.Equal(t, 2, testutil.CollectAndCount(newFixture(t, 3).store.metrics.hedged))
}

// If all are slow, the request is probably expensive, so the standby is spared for a whole timeout.
func TestHedgeIfAllAreSlow(t *testing.T) {
	for _, c := range []struct {
		name      string
		deadline  time.Duration
		wantCalls int
	}{
		{"before the timeout", time.Second - time.Millisecond, 2},
		{"after the timeout", time.Second + time.Millisecond, 3},
	} {
		runWithFakeClock(t, c.name, func(t *testing.T) {
			fx := newFixture(t, 3).withCurrentView()
			fx.setTimeout(time.Second)
			for _, f := range fx.fakes {
				f.hang = make(chan struct{})
			}
			ctx, cancel := context.WithTimeout(t.Context(), c.deadline)
			defer cancel()
			_, err := fx.labels(ctx, "")
			require.EqualError(t, err, "query ingesters: context deadline exceeded")
			require.Equal(t, c.wantCalls, fx.takeCalls())
		})
	}
}
