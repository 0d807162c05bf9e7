package holders

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
)

// sure has a rig know for sure who may hold what, as in a cluster where nothing is wrong.
func (r *rig) sure() *rig {
	r.view.Sure = func() bool { return true }
	return r
}

func (r *rig) asked() (n int) {
	for _, f := range r.fakes {
		n += int(f.asked.Swap(0))
	}
	return n
}

// withZones gives the members of a rig zones in turn, and owners accordingly.
func (r *rig) withZones(n int) *rig {
	var members []slots.Member
	for i := range r.view.Members {
		r.view.Members[i].Zone = fmt.Sprint("zone-", i%n)
		members = append(members, slots.Member{Name: r.view.Members[i].Name, Zone: r.view.Members[i].Zone})
	}
	for i, owned := range slots.Assign(members, r.view.ReplicationFactor).Slots() {
		r.view.Members[i].Holds = owned
	}
	return r
}

// Of three copies two are read: a sample that was acknowledged is on one of them. With zones a whole one is spared.
func TestTwoCopiesAreEnough(t *testing.T) {
	for _, c := range []struct{ members, zones, most int }{{3, 1, 2}, {3, 3, 2}, {6, 3, 4}, {12, 3, 8}, {48, 3, 32}, {12, 1, 11}} {
		r := newRig(t, c.members).sure()
		if c.zones > 1 {
			r.withZones(c.zones)
		}
		want := map[string][]point{}
		for node := range 60 {
			text := fmt.Sprintf("m node-%d 0", node)
			want[text] = []point{{1, float64(node)}}
			r.give(text, want[text], node%3) // one of three missed it
		}
		spared := map[string]bool{}
		for k := range 20 {
			also := labels.MustNewMatcher(labels.MatchNotEqual, "also", fmt.Sprint(k)) // another query
			got, _, err := r.query(t.Context(), eq("__name__", "m"), also)
			require.NoError(t, err)
			require.Equal(t, want, got)
			var who []string
			for i, f := range r.fakes {
				if f.asked.Load() == 0 {
					who = append(who, r.view.Members[i].Name)
				}
			}
			n := r.asked()
			require.LessOrEqual(t, n, c.most, "%+v", c)
			if c.zones > 1 {
				spared[fmt.Sprint(who)] = true
			}
			for range 2 {
				_, _, err = r.query(t.Context(), eq("__name__", "m"), also)
				require.NoError(t, err)
				for i, f := range r.fakes {
					require.Equal(t, f.asked.Load() == 0, slices.Contains(who, r.view.Members[i].Name), "the same query spares the same ones")
				}
				r.asked()
			}
		}
		if c.zones > 1 {
			require.Len(t, spared, c.zones, "all have their turn")
		}
		_, _, err := r.query(t.Context(), eq("cluster", "c"), eq("node", "node-7"))
		require.NoError(t, err)
		require.Equal(t, 2, r.asked())

		r.view.Sure = func() bool { return false }
		_, _, err = r.query(t.Context(), eq("cluster", "c"), eq("node", "node-7"))
		require.NoError(t, err)
		require.Equal(t, 3, r.asked(), "it is not known for sure who has it")
	}
}

// Whatever happens to one while others are spared, the answer is complete, and where it cannot be it is an error. Copies miss what they may miss.
func TestNothingIsMissedWithTheFewest(t *testing.T) {
	fail := errors.New("its disk is on fire")
	for seed := range uint64(80) {
		rnd := rand.New(rand.NewPCG(seed, 0))
		r := newRig(t, 3+rnd.IntN(6)).sure()
		if rnd.IntN(2) == 0 {
			r.withZones(3)
		}
		want := map[string][]point{}
		for node := range 40 {
			text := fmt.Sprintf("m node-%d %d", node/2, node%2)
			var missing []int // of each sample one copy at most
			for at := int64(1); at < 5; at++ {
				want[text] = append(want[text], point{at, float64(node)})
				missing = append(missing, rnd.IntN(4))
			}
			keys := slots.DefaultKeys()
			slot, copy := keys.Slot("a", series.AppendLabels(nil, r.fakes[0].parse(text))), 0
			for i, m := range r.view.Members {
				if m.Holds.Has(slot) {
					for at, p := range want[text] {
						if missing[at] != copy {
							r.fakes[i].series[text] = append(r.fakes[i].series[text], p)
						}
					}
					copy++
				}
			}
		}
		one := rnd.IntN(len(r.fakes))
		what := rnd.IntN(7)
		switch what {
		case 0:
			r.gone(one)
		case 1:
			r.fakes[one].err = fail
		case 2, 3:
			r.fakes[one].err, r.fakes[one].failAfter = fail, 1+rnd.IntN(5)
		case 4:
			r.fakes[one].hang = make(chan struct{})
		case 5:
			r.patience(200 * time.Millisecond)
			r.fakes[one].hang, r.fakes[one].stalls = make(chan struct{}), 1+rnd.IntN(10)
		}
		if r.fakes[one].hang != nil { // else who is late on a slow machine is not silent, too
			r.patience(200 * time.Millisecond)
		}
		for range 3 {
			got, warnings, err := r.query(t.Context(), eq("__name__", "m"))
			require.NoError(t, err, "seed %d, %d", seed, what)
			require.Empty(t, warnings)
			require.Equal(t, want, got, "seed %d, %d", seed, what)
		}
		q, _, err := r.store.Querier(t.Context(), "a", 0, 100, nil)
		require.NoError(t, err)
		values, _, err := q.LabelValues(t.Context(), "node", nil)
		if what < 2 || what > 3 { // a fake that fails half-way has all its labels
			require.NoError(t, err, "seed %d, %d", seed, what)
			require.Len(t, values, 20)
		}
		require.NoError(t, q.Close())
	}
}

// Where two copies have different values for a moment the third one is read.
func TestTheThirdCopyDecides(t *testing.T) {
	for odd := range 3 {
		r := newRig(t, 3).sure()
		want := map[string][]point{}
		for node := range 20 {
			text := fmt.Sprintf("m node-%d 0", node)
			want[text] = []point{{1, 1}, {2, 2}, {3, 3}, {4, 4}}
			r.give(text, want[text])
			if node%3 == 0 {
				r.fakes[odd].series[text] = []point{{1, 1}, {2, 2}, {3, 33}, {4, 4}}
			}
		}
		undecided := r.store.metrics.calledIn.WithLabelValues(calledDisputed)
		for k := range 10 {
			before := testutil.ToFloat64(undecided)
			got, _, err := r.query(t.Context(), eq("__name__", "m"), labels.MustNewMatcher(labels.MatchNotEqual, "also", fmt.Sprint(k)))
			require.NoError(t, err)
			require.Equal(t, want, got)
			n := r.asked()
			require.Equal(t, float64(n-2), testutil.ToFloat64(undecided)-before, "at most once for all series")
			require.LessOrEqual(t, n, 3)
		}
		require.NotZero(t, testutil.ToFloat64(undecided))
	}
}

// A value that was acknowledged is on a majority, which those who are asked need not be.
func TestAMajorityDecidesAmongFive(t *testing.T) {
	for odd := range 5 {
		r := newRig(t, 5).sure()
		r.view.ReplicationFactor = 5
		want := map[string][]point{"m n 0": {{1, 1}, {2, 2}, {3, 3}}}
		for i, f := range r.fakes {
			r.view.Members[i].Holds = slots.All()
			f.series["m n 0"] = want["m n 0"]
			if i == odd || i == (odd+1)%5 {
				f.series["m n 0"] = []point{{1, 1}, {2, 22}, {3, 3}}
			}
		}
		for k := range 5 {
			got, _, err := r.query(t.Context(), eq("__name__", "m"), labels.MustNewMatcher(labels.MatchNotEqual, "also", fmt.Sprint(k)))
			require.NoError(t, err)
			require.Equal(t, want, got)
		}
	}
}

// Where the one that is called in is dead, the slow one is waited for.
func TestWhoIsSlowIsNeededWhereTheOthersAreDead(t *testing.T) {
	for dead := range 3 {
		for slow := range 3 {
			if slow == dead {
				continue
			}
			r := newRig(t, 3).sure()
			r.patience(time.Second)
			want := map[string][]point{}
			for node := range 20 {
				text := fmt.Sprintf("m node-%d 0", node)
				want[text] = []point{{1, float64(node)}}
				r.give(text, want[text], node%3)
			}
			r.fakes[dead].err = errors.New("connection refused")
			answers := make(chan struct{})
			r.fakes[slow].hang, r.fakes[slow].stalls = answers, dead*3
			time.AfterFunc(700*time.Millisecond, func() { close(answers) })
			got, warnings, err := r.query(t.Context(), eq("__name__", "m"))
			require.NoError(t, err, "%d is dead, %d slow", dead, slow)
			require.Empty(t, warnings)
			require.Equal(t, want, got)
		}
	}
}

// One that hangs for long is not waited for anew because others are spared who have none of its slots.
func TestWhoHangsForLongIsLeftBehind(t *testing.T) {
	r := newRig(t, 6).sure().withZones(3)
	r.store.cfg.Patience, r.store.patience = time.Hour, newPatience(time.Hour)
	r.give("m node-1 0", []point{{1, 7}})
	r.fakes[0].hang = make(chan struct{})
	r.store.patience.noteLate(r.view.Members[0].Name)
	for k := range 6 {
		got, _, err := r.query(t.Context(), eq("__name__", "m"), labels.MustNewMatcher(labels.MatchNotEqual, "also", fmt.Sprint(k)))
		require.NoError(t, err)
		require.Len(t, got, 1)
	}
	require.Zero(t, testutil.ToFloat64(r.store.metrics.calledIn.WithLabelValues(calledLate)))
}

// One that gossip has found not to answer is hardly waited for, whoever else is asked.
func TestWhoIsDoubtedIsWaitedForBriefly(t *testing.T) {
	for i := range 3 {
		r := newRig(t, 3).sure()
		r.patience(time.Hour)
		r.give("m node-1 0", []point{{1, 7}})
		r.fakes[i].hang, r.view.Members[i].Doubted = make(chan struct{}), true
		got, _, err := r.query(t.Context(), eq("__name__", "m"))
		require.NoError(t, err)
		require.Len(t, got, 1)
	}
}

// One that hangs costs a query the time until the others are called in, and the next ones next to nothing.
func TestWhoHangsIsReplaced(t *testing.T) {
	r := newRig(t, 3).sure()
	r.store.cfg.Patience, r.store.patience = 4*time.Minute, newPatience(4*time.Minute)
	r.give("m node-1 0", []point{{1, 7}})
	late := r.store.metrics.calledIn.WithLabelValues(calledLate)
	ask := func() {
		got, _, err := r.query(t.Context(), eq("__name__", "m"))
		require.NoError(t, err)
		require.Equal(t, map[string][]point{"m node-1 0": {{1, 7}}}, got)
	}
	ask()
	hangs := slices.IndexFunc(r.fakes, func(f *fake) bool { return f.asked.Load() > 0 })
	r.fakes[hangs].hang = make(chan struct{})
	r.store.cfg.Patience = time.Second // it is called in after a quarter of that; nobody is given up before four minutes unless he is known to be late
	ask()
	require.EqualValues(t, 1, testutil.ToFloat64(late))
	r.asked()
	ask()
	require.Equal(t, 3, r.asked(), "who may be late is asked, and spares nobody else")
	require.EqualValues(t, 1, testutil.ToFloat64(late))
}

func BenchmarkFewest(b *testing.B) {
	for _, n := range []int{3, 12, 48, 300} {
		b.Run(fmt.Sprint(n), func(b *testing.B) {
			r := newRig(b, n).sure().withZones(3)
			quiet := newSilence(&r.view, slots.All(), 0, nil)
			for turn := range uint64(b.N) {
				r.view.fewest(slots.All(), quiet, turn, func(int) bool { return true })
			}
		})
	}
}
