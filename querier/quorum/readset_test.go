package quorum

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
)

// withCurrentView lets reads query just a quorum, as in a healthy cluster. The remaining ingesters are standbys, which
// are queried only if another one fails, is slow or disagrees. Querying them is called hedging.
func (fx *fixture) withCurrentView() *fixture {
	fx.view.Current = func() bool { return true }
	return fx
}

// takeCalls returns the number of ingester reads since the previous call.
func (fx *fixture) takeCalls() (n int) {
	for _, f := range fx.fakes {
		n += int(f.calls.Swap(0))
	}
	return n
}

// withZones spreads the ingesters over n zones and reassigns the slots.
func (fx *fixture) withZones(n int) *fixture {
	var members []slots.Member
	for i := range fx.view.Members {
		fx.view.Members[i].Zone = fmt.Sprint("zone-", i%n)
		members = append(members, slots.Member{Name: fx.view.Members[i].Name, Zone: fx.view.Members[i].Zone})
	}
	for i, owned := range slots.Assign(members, fx.view.ReplicationFactor).Slots() {
		fx.view.Members[i].Held = owned
	}
	return fx
}

// seedMatcher returns a matcher that matches every series but changes the choice of standbys.
// That choice is seeded with a hash of the query's selectors.
func seedMatcher(k int) *labels.Matcher {
	return labels.MustNewMatcher(labels.MatchNotEqual, "also", fmt.Sprint(k))
}

// Two of three replicas cover every acknowledged sample. With zones, a read skips one whole zone.
func TestMinimalReadSet(t *testing.T) {
	cases := []struct{ members, zones, maxQueried int }{
		{members: 3, zones: 1, maxQueried: 2},
		{members: 3, zones: 3, maxQueried: 2},
		{members: 6, zones: 3, maxQueried: 4},
		{members: 12, zones: 3, maxQueried: 8},
		{members: 48, zones: 3, maxQueried: 32},
		// Without zones, any two ingesters may share a slot, so only one standby is certain.
		{members: 12, zones: 1, maxQueried: 11},
	}
	if testing.Short() {
		cases = cases[:3]
	}
	for _, c := range cases {
		fx := newFixture(t, c.members).withCurrentView()
		if c.zones > 1 {
			fx.withZones(c.zones)
		}
		want := map[string][]point{}
		for node := range 60 {
			text := fmt.Sprintf("m node-%d 0", node)
			want[text] = []point{{1, float64(node)}}
			fx.addSeries(text, want[text], node%3) // one replica missed the write
		}
		standbySets := map[string]bool{}
		for k := range 20 {
			extra := seedMatcher(k)
			got, _, err := fx.query(t.Context(), eq("__name__", "m"), extra)
			require.NoError(t, err)
			require.Equal(t, want, got)
			var skipped []string
			for i, f := range fx.fakes {
				if f.calls.Load() == 0 {
					skipped = append(skipped, fx.view.Members[i].Name)
				}
			}
			n := fx.takeCalls()
			require.LessOrEqual(t, n, c.maxQueried, "%+v", c)
			if c.zones > 1 {
				standbySets[fmt.Sprint(skipped)] = true
			}
			for range 2 {
				_, _, err = fx.query(t.Context(), eq("__name__", "m"), extra)
				require.NoError(t, err)
				for i, f := range fx.fakes {
					require.Equal(t, f.calls.Load() == 0, slices.Contains(skipped, fx.view.Members[i].Name),
						"repeating a query must skip the same ingesters")
				}
				fx.takeCalls()
			}
		}
		if c.zones > 1 {
			require.Len(t, standbySets, c.zones, "each zone must be skipped by some query")
		}
		// The series of one node share a slot, so only two of its three owners are read, however large the cluster is.
		_, _, err := fx.query(t.Context(), eq("cluster", "c"), eq("node", "node-7"))
		require.NoError(t, err)
		require.Equal(t, 2, fx.takeCalls())

		fx.view.Current = func() bool { return false }
		_, _, err = fx.query(t.Context(), eq("cluster", "c"), eq("node", "node-7"))
		require.NoError(t, err)
		require.Equal(t, 3, fx.takeCalls(), "a stale view must query all replicas")
	}
}

func TestPreferredIngesters(t *testing.T) {
	const hour = 3_600_000
	for _, c := range []struct {
		name      string
		zone      string
		startedAt int64 // Of an ingester in zone-1. The read covers the second half of the second hour.
		skipped   []string
	}{
		{name: "the own zone is never left out", zone: "zone-0", skipped: []string{"zone-1", "zone-2"}},
		{name: "a restart in the read's hour", zone: "zone-0", startedAt: hour + 1, skipped: []string{"zone-1"}},
		{name: "an earlier restart", zone: "zone-0", startedAt: hour - 1, skipped: []string{"zone-1", "zone-2"}},
		{name: "a restart in the own zone", zone: "zone-1", startedAt: hour + 1, skipped: []string{"zone-0", "zone-2"}},
	} {
		t.Run(c.name, func(t *testing.T) {
			fx := newFixture(t, 6).withCurrentView().withZones(3)
			fx.store.cfg.Zone = c.zone
			fx.view.Members[1].Started = c.startedAt
			var skipped []string
			for k := range 20 {
				req := fx.request(seedMatcher(k))
				req.Start, req.End = hour*3/2, 2*hour
				req.Output = &source.Output{Start: req.Start, End: req.End}
				sel, err := fx.store.Scan(t.Context(), req)
				require.NoError(t, err)
				sel.Close()
				for i, f := range fx.fakes {
					if f.calls.Swap(0) == 0 {
						skipped = append(skipped, fx.view.Members[i].Zone)
					}
				}
			}
			require.Equal(t, c.skipped, source.Union(skipped))
		})
	}
}

// Results stay complete under any single failure, even if each sample reached only a quorum.
func TestMinimalReadSetSingleFailure(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		fail := errors.New("disk failure")
		modes := []string{
			"unavailable", "fails", "fails mid-stream", "fails mid-stream", "hangs", "hangs mid-stream", "healthy",
		}
		runs := uint64(80)
		if testing.Short() {
			runs = 8
		}
		for seed := range runs {
			rnd := rand.New(rand.NewPCG(seed, 0))
			fx := newFixture(t, 3+rnd.IntN(6)).withCurrentView()
			if rnd.IntN(2) == 0 {
				fx.withZones(3)
			}
			want := map[string][]point{}
			for node := range 40 {
				text := fmt.Sprintf("m node-%d %d", node/2, node%2)
				var missing []int // index of the replica that misses each sample; 3 means none
				for at := int64(1); at < 5; at++ {
					want[text] = append(want[text], point{at, float64(node)})
					missing = append(missing, rnd.IntN(4))
				}
				keys := slots.DefaultKeys()
				slot := keys.Slot("a", series.AppendLabels(nil, fx.fakes[0].parse(text)))
				replica := 0
				for i, m := range fx.view.Members {
					if m.Held.Has(slot) {
						for at, p := range want[text] {
							if missing[at] != replica {
								fx.fakes[i].series[text] = append(fx.fakes[i].series[text], p)
							}
						}
						replica++
					}
				}
			}
			victim := rnd.IntN(len(fx.fakes))
			mode := modes[seed%uint64(len(modes))]
			switch mode {
			case "unavailable":
				fx.setUnavailable(victim)
			case "fails":
				fx.fakes[victim].err = fail
			case "fails mid-stream":
				fx.fakes[victim].err = fail
				fx.fakes[victim].failAfter = 1 + rnd.IntN(5)
			case "hangs":
				fx.fakes[victim].hang = make(chan struct{})
			case "hangs mid-stream":
				fx.fakes[victim].hang = make(chan struct{})
				fx.fakes[victim].hangAfter = 1 + rnd.IntN(10)
			}
			if fx.fakes[victim].hang != nil { // a short timeout would make the other modes flaky
				fx.setTimeout(200 * time.Millisecond)
			}
			for range 3 {
				got, warnings, err := fx.query(t.Context(), eq("__name__", "m"))
				require.NoError(t, err, "seed %d, mode %s", seed, mode)
				require.Empty(t, warnings)
				require.Equal(t, want, got, "seed %d, mode %s", seed, mode)
			}
			values, err := fx.labels(t.Context(), "node")
			require.NoError(t, err, "seed %d, mode %s", seed, mode)
			require.Len(t, values, 20)
		}
	})
}

// If the two queried replicas disagree on a sample, the third one breaks the tie.
func TestConflictQueriesStandby(t *testing.T) {
	for outlier := range 3 {
		fx := newFixture(t, 3).withCurrentView()
		want := map[string][]point{}
		for node := range 20 {
			text := fmt.Sprintf("m node-%d 0", node)
			want[text] = []point{{1, 1}, {2, 2}, {3, 3}, {4, 4}}
			fx.addSeries(text, want[text])
			if node%3 == 0 {
				fx.fakes[outlier].series[text] = []point{{1, 1}, {2, 2}, {3, 33}, {4, 4}}
			}
		}
		for k := range 10 {
			before := fx.retries
			got, _, err := fx.query(t.Context(), eq("__name__", "m"), seedMatcher(k))
			require.NoError(t, err)
			require.Equal(t, want, got)
			// The first attempt calls two replicas, and a retry calls all three.
			require.Equal(t, 2+3*(fx.retries-before), fx.takeCalls())
		}
		require.NotZero(t, fx.retries)
	}
}

// Three of five replicas hold the acknowledged value. It must win even if the three ingesters that are queried first
// include both that hold another value.
func TestConflictWithFiveReplicas(t *testing.T) {
	for outlier := range 5 {
		fx := newFixture(t, 5).withCurrentView()
		fx.view.ReplicationFactor = 5
		want := map[string][]point{"m n 0": {{1, 1}, {2, 2}, {3, 3}}}
		for i, f := range fx.fakes {
			fx.view.Members[i].Held = slots.All()
			f.series["m n 0"] = want["m n 0"]
			if i == outlier || i == (outlier+1)%5 {
				f.series["m n 0"] = []point{{1, 1}, {2, 22}, {3, 3}}
			}
		}
		for k := range 5 {
			got, _, err := fx.query(t.Context(), eq("__name__", "m"), seedMatcher(k))
			require.NoError(t, err)
			require.Equal(t, want, got)
		}
	}
}

func TestSlowIngesterAwaitedIfStandbyFails(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for dead := range 3 {
			for slow := range 3 {
				if slow == dead {
					continue
				}
				fx := newFixture(t, 3).withCurrentView()
				fx.setTimeout(time.Second)
				want := map[string][]point{}
				for node := range 20 {
					text := fmt.Sprintf("m node-%d 0", node)
					want[text] = []point{{1, float64(node)}}
					fx.addSeries(text, want[text], node%3)
				}
				fx.fakes[dead].err = errors.New("connection refused")
				release := make(chan struct{})
				fx.fakes[slow].hang = release
				// dead only serves to vary where the ingester stalls: in the call itself, or after 3 or 6 series.
				fx.fakes[slow].hangAfter = dead * 3
				// The stall outlasts the hedge delay, a quarter of the timeout, but not the timeout itself.
				time.AfterFunc(700*time.Millisecond, func() { close(release) })
				got, warnings, err := fx.query(t.Context(), eq("__name__", "m"))
				require.NoError(t, err, "%d is dead, %d slow", dead, slow)
				require.Empty(t, warnings)
				require.Equal(t, want, got)
			}
		}
	})
}

// A known slow ingester must not trigger hedging to standbys that share none of its slots.
func TestKnownSlowIngesterNotHedged(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		fx := newFixture(t, 6).withCurrentView().withZones(3)
		fx.setTimeout(time.Hour)
		fx.addSeries("m node-1 0", []point{{1, 7}})
		fx.fakes[0].hang = make(chan struct{})
		fx.store.timeouts.markSlow(fx.view.Members[0].Name)
		for k := range 6 {
			got, _, err := fx.query(t.Context(), eq("__name__", "m"), seedMatcher(k))
			require.NoError(t, err)
			require.Len(t, got, 1)
		}
		require.Zero(t, testutil.ToFloat64(fx.store.metrics.hedged.WithLabelValues(hedgeSlow)))
	})
}

// A suspect ingester is still queried, but with shortTimeout (100ms). The normal timeout would outlast the context.
func TestSuspectIngesterShortTimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for i := range 3 {
			fx := newFixture(t, 3).withCurrentView()
			fx.setTimeout(time.Hour)
			fx.addSeries("m node-1 0", []point{{1, 7}})
			fx.fakes[i].hang = make(chan struct{})
			fx.view.Members[i].Suspect = true
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute) // On synctest's clock.
			got, _, err := fx.query(ctx, eq("__name__", "m"))
			cancel()
			require.NoError(t, err)
			require.Len(t, got, 1)
		}
	})
}

// Only the first query waits for a hung ingester before querying the standby. Later ones query all three at once.
func TestHungIngesterHedged(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		fx := newFixture(t, 3).withCurrentView()
		fx.setTimeout(4 * time.Minute)
		fx.addSeries("m node-1 0", []point{{1, 7}})
		hedges := fx.store.metrics.hedged.WithLabelValues(hedgeSlow)
		fetch := func() {
			got, _, err := fx.query(t.Context(), eq("__name__", "m"))
			require.NoError(t, err)
			require.Equal(t, map[string][]point{"m node-1 0": {{1, 7}}}, got)
		}
		fetch()
		hung := slices.IndexFunc(fx.fakes, func(f *fakeIngester) bool { return f.calls.Load() > 0 })
		fx.fakes[hung].hang = make(chan struct{})
		fx.store.cfg.timeout = time.Second // query the standby after 250ms, without changing the 4m read timeout
		fetch()
		require.EqualValues(t, 1, testutil.ToFloat64(hedges))
		fx.takeCalls()
		fetch()
		require.Equal(t, 3, fx.takeCalls(), "a slow ingester must be queried in addition to a quorum")
		require.EqualValues(t, 1, testutil.ToFloat64(hedges))
	})
}

func BenchmarkMinimalReadSet(b *testing.B) {
	for _, n := range []int{3, 12, 48, 300} {
		b.Run(fmt.Sprint(n), func(b *testing.B) {
			fx := newFixture(b, n).withCurrentView().withZones(3)
			tracker := newFailureTracker(&fx.view, slots.All(), 0, nil)
			for seed := range uint64(b.N) {
				fx.view.minimalReadSet(slots.All(), tracker, preference{seed: seed}, func(int) bool { return true })
			}
		})
	}
}
