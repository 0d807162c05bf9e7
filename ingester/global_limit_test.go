package ingester

import (
	"context"
	"fmt"
	"log/slog"
	"math"
	"math/rand/v2"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
)

func firstSlots(n int) (set slots.Set) {
	for slot := range slots.Slot(n) {
		set.Add(slot)
	}
	return set
}

func TestEstimateAll(t *testing.T) {
	even := func(slots.Slot) int { return 10 }
	one := func(slot slots.Slot) int {
		if slot == 3 {
			return 10_000
		}
		return 0
	}
	for name, c := range map[string]struct {
		count func(slots.Slot) int
		owned slots.Set
		want  seriesEstimate
	}{
		"nothing is owned, nothing is known":               {even, slots.Set{}, seriesEstimate{}},
		"all is owned, all is known":                       {one, slots.All(), seriesEstimate{expected: 10_000, lowerBound: 10_000}},
		"even slots tell all":                              {even, firstSlots(16), seriesEstimate{expected: 10_240, lowerBound: 10_240}},
		"one slot tells of itself":                         {even, slots.Of(3), seriesEstimate{expected: 10_240, lowerBound: 10}},
		"series in one slot tell nothing of the others":    {one, firstSlots(256), seriesEstimate{expected: 40_000, lowerBound: 10_000}},
		"that slot elsewhere":                              {one, slots.Of(1, 2, 900), seriesEstimate{}},
		"half of the slots, and half of those have series": {func(s slots.Slot) int { return 20 * int(s%2) }, firstSlots(512), seriesEstimate{expected: 10_240, lowerBound: 8_948}},
	} {
		got := estimateSeries(c.count, c.owned)
		require.InDelta(t, c.want.expected, got.expected, 1, name)
		require.InDelta(t, c.want.lowerBound, got.lowerBound, 1, name)
	}
}

// An ingester never infers more series than there are, however they lie, and on average not much less
// where they lie in many slots.
func TestEstimateHoldsForClusters(t *testing.T) {
	spread := func(rng *rand.Rand, n, size int) (at [slots.Count]int) { // n nodes with size series each
		for range n {
			at[rng.IntN(slots.Count)] += size
		}
		return at
	}
	for name, c := range map[string]struct {
		nodes, size int
		short       float64 // how much of the whole is not seen on average, with at most 48 ingesters
	}{
		"a large fleet":         {12_500, 2400, 0.35},
		"series of no node":     {30_000, 1, 0.25},
		"a hundred nodes":       {100, 2400, 1},
		"three nodes":           {3, 2400, 1},
		"one exporter, one pod": {1, 5_000_000, 1},
	} {
		for _, rf := range []int{1, 3} {
			for _, n := range []int{3, 4, 6, 12, 48} {
				var members []slots.Member
				for i := range n {
					members = append(members, slots.Member{Name: fmt.Sprintf("ingester-%d", i)})
				}
				owned := slots.Assign(members, rf).Slots()
				for seed := range uint64(20) {
					at := spread(rand.New(rand.NewPCG(seed, 0)), c.nodes, c.size)
					truth, mean := float64(c.nodes*c.size), 0.0
					for i := range members {
						e := estimateSeries(func(s slots.Slot) int { return at[s] }, owned[i])
						require.LessOrEqual(t, e.lowerBound, truth, "%s, %d ingesters, rf %d", name, n, rf)
						mean += e.lowerBound / float64(n)
						if owned[i] == slots.All() {
							require.Equal(t, truth, e.lowerBound, "%s, %d ingesters, rf %d", name, n, rf)
						}
					}
					require.GreaterOrEqual(t, mean, truth*(1-c.short), "%s, %d ingesters, rf %d", name, n, rf)
				}
			}
		}
	}
}

// fleet is a cluster of ingesters of which each knows who owns what, as they do by gossip.
type fleet struct {
	t     *testing.T
	rf    int
	limit int
	keys  slots.Keys
	clock clock
	mu    sync.Mutex // held to change at, and to read it in callbacks
	at    map[string]*world
	all   atomic.Pointer[ownership]
}

// ownership is who owns what.
type ownership struct {
	*slots.Owners
	of map[string]slots.Set
}

func assign(members []slots.Member, rf int) *ownership {
	o := &ownership{slots.Assign(members, rf), map[string]slots.Set{}}
	for i, set := range o.Slots() {
		o.of[o.Members()[i].Name] = set
	}
	return o
}

func newFleet(t *testing.T, rf, limit, n int) *fleet {
	f := &fleet{t: t, rf: rf, limit: limit, keys: slots.DefaultKeys(), clock: clock{at: base.Add(4 * time.Hour)}, at: map[string]*world{}}
	t.TempDir() // is removed after what is cleaned up below
	t.Cleanup(func() {
		for _, w := range f.at {
			require.NoError(t, w.Close())
		}
	})
	f.resize(n)
	return f
}

// settle lets time go by, so that all have had their slots for long.
func (f *fleet) settle() {
	f.clock.advance(DefaultConfig().SeriesLimitGracePeriod)
	for _, w := range f.at {
		w.OwnershipChanged()
	}
}

// resize has the slots owned by n ingesters, and starts those that are not there.
func (f *fleet) resize(n int) {
	var members []slots.Member
	for i := range n {
		name := fmt.Sprintf("ingester-%d", i)
		members = append(members, slots.Member{Name: name})
		if f.at[name] == nil {
			f.start(name, filepath.Join(f.t.TempDir(), name))
		}
	}
	f.all.Store(assign(members, f.rf))
	for _, w := range f.at {
		w.OwnershipChanged()
	}
}

func (f *fleet) start(name, dir string) {
	cfg := DefaultConfig()
	cfg.Dir, cfg.MaintenanceInterval, cfg.HeadStripes, cfg.MaxSeries = dir, time.Hour, 64, f.limit
	i, err := New(cfg, Options{
		Bucket: objstore.NewInMemBucket(), Logger: slog.New(slog.DiscardHandler), Registerer: prometheus.NewRegistry(),
		Now: f.clock.now, SlotKeys: &f.keys, OwnedSlots: func() slots.Set { return f.owned(name) },
		PeerSlots: func() slots.Set { return f.heldByOthers(name) },
	})
	require.NoError(f.t, err)
	require.NoError(f.t, i.Start(context.Background()))
	f.mu.Lock()
	defer f.mu.Unlock()
	f.at[name] = &world{t: f.t, cfg: cfg, Ingester: i}
}

// heldByOthers returns the slots of which others than that one have samples.
func (f *fleet) heldByOthers(name string) (held slots.Set) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for other, w := range f.at {
		if other != name {
			held = held.Union(w.HeldSlots())
		}
	}
	return held
}

// owned returns the slots of an ingester by name.
func (f *fleet) owned(name string) slots.Set {
	if all := f.all.Load(); all != nil {
		return all.of[name]
	}
	return slots.Set{} // they are starting
}

// write sends one sample of each series to its owners, and returns how many series a majority
// refused, and a message.
func (f *fleet) write(second int, names ...string) (refused int, cause string) {
	f.t.Helper()
	all := f.all.Load()
	parts, src := map[string]*batch{}, map[string][]int{}
	for k, name := range names {
		ls := bytesOf("__name__", "m", "pod", name)
		for _, m := range all.Of(f.keys.Slot("a", ls)) {
			owner := all.Members()[m].Name
			if parts[owner] == nil {
				parts[owner] = new(batch)
			}
			parts[owner].floats(ls, sampleAt(time.Duration(second)*time.Second, float64(second)))
			src[owner] = append(src[owner], k)
		}
	}
	by := map[int]int{}
	for owner, b := range parts {
		res := series.AppendResult{OnRejected: func(entry, _ int, reason series.Reason) {
			require.Equal(f.t, series.ReasonSeriesLimit, reason)
			if by[src[owner][entry]]++; by[src[owner][entry]] == (f.rf+1)/2 {
				refused++
			}
		}}
		require.NoError(f.t, f.at[owner].Append(context.Background(), "a", &b.Batch, &res))
		if res.Rejected.Total() > 0 {
			cause = res.Rejected.First
		}
	}
	return refused, cause
}

func pods(from, to int) (names []string) {
	for i := from; i < to; i++ {
		names = append(names, fmt.Sprintf("pod-%d", i))
	}
	return names
}

// Case LM-01: ingesters that join take their part of the limit along. Known series are never
// refused, nor new ones below the limit; above it new ones are.
func TestLimitIsOfTheClusterWhateverItsSize(t *testing.T) {
	for _, rf := range []int{1, 3} {
		t.Run(fmt.Sprintf("replication factor %d", rf), func(t *testing.T) {
			if rf > 1 && testing.Short() {
				t.Skip("a quarter of a million samples, three times")
			}
			const limit, live, churn, more = 30_000, 23_000, 1380, 5000
			f := newFleet(t, rf, limit, 3)
			require.Zero(t, first(f.write(0, pods(0, live)...)))
			f.resize(6)
			ended := 0
			for second := 1; second <= 5; second++ { // of a head's life
				ended += churn
				refused, cause := f.write(second, pods(ended, ended+live)...)
				require.Zero(t, refused, "second %d, %d series: %s", second, ended+live, cause)
			}
			f.settle()
			all := ended + live // 29,900
			refused, cause := f.write(31, pods(all, all+more)...)
			taken := more - refused
			t.Logf("%d of %d series were taken: %.1f %% above the limit", all+taken, limit, 100*float64(all+taken-limit)/limit)
			require.GreaterOrEqual(t, all+taken, limit)
			// Six per cent for certainty, and series that had ended when their slots moved: nobody counts them.
			require.Less(t, all+taken, limit*110/100)
			require.Contains(t, cause, "limit of 30000 active series reached (about 3")
			require.Contains(t, cause, `m{pod="pod-`)

			known := pods(ended, ended+live)
			require.Zero(t, first(f.write(32, known...)))
			f.resize(5) // one left, and its series are new to the others
			require.Zero(t, first(f.write(33, known...)))
			f.settle()
			require.Zero(t, first(f.write(34, known...)))
			require.Positive(t, first(f.write(35, pods(all+more, all+2*more)...)))
		})
	}
}

// Slots that moved are no way around the limit: at twice as many series it holds for them, too.
func TestSlotsThatMovedAreLimited(t *testing.T) {
	const limit = 5000
	f := newFleet(t, 1, limit, 3)
	require.Zero(t, first(f.write(0, pods(0, limit)...)))
	f.resize(1)
	refused, _ := f.write(1, pods(0, 3*limit)...)
	require.Equal(t, limit, refused)
	f.settle()
	require.Zero(t, first(f.write(2, pods(0, limit)...)))
	require.Equal(t, limit, first(f.write(2, pods(3*limit, 4*limit)...)))
}

// Nothing has moved to the ingesters of a new cluster: its limit holds from the first series on.
func TestLimitHoldsInANewCluster(t *testing.T) {
	const limit = 3000
	f := newFleet(t, 3, limit, 3)
	require.Zero(t, first(f.write(0, pods(0, limit)...)))
	require.Equal(t, limit, first(f.write(1, pods(limit, 2*limit)...)))
}

func TestTenure(t *testing.T) {
	var h ownershipTracker
	h.init(slots.Of(1, 2))
	elsewhere := slots.All()
	note := func(at time.Duration, owned ...slots.Slot) slots.Set {
		return h.update(slots.Of(owned...), func() slots.Set { return elsewhere }, base.Add(at), time.Hour)
	}
	require.Equal(t, slots.Set{}, note(0), "the process has not found the cluster yet")
	require.Equal(t, slots.Set{}, note(0, 1, 2), "what a process had before")
	require.Equal(t, slots.Of(3), note(time.Minute, 2, 3))
	require.Equal(t, slots.Of(1, 3), note(10*time.Minute, 1, 2, 3), "a slot that comes back")
	require.Equal(t, slots.Of(1), note(11*time.Minute, 1, 2), "one that went")
	require.Equal(t, slots.Of(1), note(62*time.Minute, 1, 2), "an hour later")
	require.Equal(t, slots.Set{}, note(71*time.Minute, 1, 2))
	elsewhere = slots.Of(5)
	require.Equal(t, slots.Of(5), note(71*time.Minute, 4, 5), "nobody had samples of the other")
	elsewhere = slots.All()
	require.Equal(t, slots.Of(5), note(71*time.Minute, 4, 5), "others have some since, which came there and here")
	for i := range 200 {
		note(72*time.Minute+time.Duration(i)*time.Second, slots.Slot(i))
	}
	require.LessOrEqual(t, len(h.gains), 4)
}

func first(refused int, _ string) int { return refused }

// What is counted by slot is what is in the head, after all that may happen to one.
func TestSeriesAreCountedBySlot(t *testing.T) {
	f := newFleet(t, 1, 1_000_000, 1)
	counted := func(w *world) (n int) {
		for slot := range slots.Slot(slots.Count) {
			n += w.sortedTenants()[0].bySlot.get(slot)
		}
		return n
	}
	check := func(w *world, series int) {
		t.Helper()
		require.EqualValues(t, series, w.sortedTenants()[0].db.Head().NumSeries())
		require.Equal(t, series, counted(w))
	}
	w := f.at["ingester-0"]
	f.write(0, pods(0, 500)...)
	f.write(1, pods(0, 600)...)
	check(w, 600)

	t.Log("a restart")
	require.NoError(t, w.Close())
	f.start("ingester-0", w.cfg.Dir)
	w = f.at["ingester-0"]
	check(w, 600)

	t.Log("series that ended are evicted")
	b := new(batch)
	for _, pod := range pods(0, 200) {
		b.floats(bytesOf("__name__", "m", "pod", pod), sampleAt(2*time.Second, math.Float64frombits(value.StaleNaN)))
	}
	w.append("a", b)
	require.NoError(t, w.sortedTenants()[0].evictInactive(context.Background()))
	check(w, 400)

	t.Log("the head is cut")
	require.NoError(t, w.Flush(context.Background()))
	check(w, 0)
	f.write(10, pods(0, 5)...)
	check(w, 5)
}

// An ingester whose view of the cluster is late refuses no series of slots that it does not own yet.
func TestSeriesOfOthersAreNotRefused(t *testing.T) {
	f := newFleet(t, 1, 10, 1)
	require.Equal(t, 40, first(f.write(0, pods(0, 50)...)), "where it owns all, the limit is exact")
	w := f.at["ingester-0"]
	f.all.Store(assign([]slots.Member{{Name: "another"}}, 1))
	b := new(batch).floats(bytesOf("__name__", "m", "pod", "new"), sampleAt(0, 1))
	require.Equal(t, 1, w.append("a", b).Samples)
}

// An ingester that starts owns nothing and has no series: that is no tenant at its limit.
func TestNoSeriesAreNotTooMany(t *testing.T) {
	keys := slots.DefaultKeys()
	o := &Ingester{cfg: Config{MaxSeries: 100}, held: heldSlots{keys: &keys}, opts: Options{OwnedSlots: func() slots.Set { return slots.Set{} }}}
	a := &tenantDB{ing: o, name: "a"}
	a.resetSlotCounts()
	require.Nil(t, a.checkGlobalLimit(0, 0))
}

func BenchmarkSeriesAtTheLimit(b *testing.B) {
	keys, owned := slots.DefaultKeys(), firstSlots(341)
	o := &Ingester{cfg: Config{MaxSeries: 30_000}, held: heldSlots{keys: &keys}, opts: Options{OwnedSlots: func() slots.Set { return owned }}}
	t := &tenantDB{ing: o, name: "a"}
	t.resetSlotCounts()
	for i := range 10_000 {
		t.addSlotCount(labels.FromStrings("__name__", "m", "pod", fmt.Sprint(i)), 1)
	}
	for b.Loop() {
		t.checkGlobalLimit(10_000, 10_000)
	}
}
