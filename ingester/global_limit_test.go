package ingester

import (
	"context"
	"fmt"
	"log/slog"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
)

// testCluster is a set of ingesters that share a view of slot ownership, as they would through gossip. Series are
// hashed into slots. An ingester owns the slots that are assigned to it, and holds those for which it has samples.
type testCluster struct {
	t         *testing.T
	rf        int
	limit     int
	keys      slots.Keys
	clock     fakeClock
	mu        sync.Mutex // Guards writes to ingesters, and reads from callbacks.
	ingesters map[string]*testIngester
	owners    atomic.Pointer[ownership]
}

// ownership is a slot assignment, indexed by member name.
type ownership struct {
	*slots.Owners
	slotsOf map[string]slots.Set
}

func assign(members []slots.Member, rf int) *ownership {
	o := &ownership{Owners: slots.Assign(members, rf), slotsOf: map[string]slots.Set{}}
	for i, set := range o.Slots() {
		o.slotsOf[o.Members()[i].Name] = set
	}
	return o
}

// newTestCluster starts n ingesters with replication factor rf and a cluster-wide series limit (0 for none).
func newTestCluster(t *testing.T, rf, limit, n int) *testCluster {
	f := &testCluster{t: t, rf: rf, limit: limit, keys: slots.DefaultKeys(), ingesters: map[string]*testIngester{}}
	f.clock.t = base.Add(4 * time.Hour)
	t.TempDir() // Registers its cleanup first, so that it runs after the ingesters are closed.
	t.Cleanup(func() {
		for _, ti := range f.ingesters {
			require.NoError(t, ti.Close())
		}
	})
	f.resize(n)
	return f
}

// expireGracePeriod advances the clock until no slot counts as recently gained.
func (f *testCluster) expireGracePeriod() {
	f.clock.advance(DefaultConfig().SeriesLimitGracePeriod)
	for _, ti := range f.ingesters {
		ti.Slots().OwnershipChanged()
	}
}

// resize assigns the slots to n ingesters, starting any that do not exist yet.
func (f *testCluster) resize(n int) {
	var members []slots.Member
	for i := range n {
		name := fmt.Sprintf("ingester-%d", i)
		members = append(members, slots.Member{Name: name})
		if f.ingesters[name] == nil {
			f.start(name, filepath.Join(f.t.TempDir(), name))
		}
	}
	f.owners.Store(assign(members, f.rf))
	for _, ti := range f.ingesters {
		ti.Slots().OwnershipChanged()
	}
}

func (f *testCluster) start(name, dir string) {
	cfg := DefaultConfig()
	cfg.Dir = dir
	cfg.MaintenanceInterval = time.Hour
	cfg.Limits = maxSeries(f.limit)
	i, err := New(cfg, Options{
		Catalog: catalog.New(objstore.NewInMemBucket()), Logger: slog.New(slog.DiscardHandler),
		Registerer: prometheus.NewRegistry(),
		Now:        f.clock.now, SlotKeys: &f.keys, OwnedSlots: func() slots.Set { return f.owned(name) },
		PeerSlots: func() slots.Set { return f.heldByPeers(name) },
	})
	require.NoError(f.t, err)
	require.NoError(f.t, i.Start(context.Background()))
	f.mu.Lock()
	defer f.mu.Unlock()
	f.ingesters[name] = &testIngester{t: f.t, cfg: cfg, Ingester: i}
}

// heldByPeers returns the slots held by all ingesters except the named one.
func (f *testCluster) heldByPeers(name string) (held slots.Set) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for other, ti := range f.ingesters {
		if other != name {
			held = held.Union(ti.Slots().Held())
		}
	}
	return held
}

// owned returns the slots owned by the named ingester.
func (f *testCluster) owned(name string) slots.Set {
	if all := f.owners.Load(); all != nil {
		return all.slotsOf[name]
	}
	return slots.Set{} // The cluster is still starting.
}

// write sends one sample per series to the series' owners. It returns the number of series that a quorum rejected, and
// one of the error messages.
func (f *testCluster) write(second int, names ...string) (rejected int, msg string) {
	f.t.Helper()
	all := f.owners.Load()
	parts := map[string]*batch{}  // By owner.
	indexes := map[string][]int{} // For each entry of a part, its index in names.
	for k, name := range names {
		ls := metric("m", "pod", name)
		for _, m := range all.Of(f.keys.Slot("a", ls)) {
			owner := all.Members()[m].Name
			if parts[owner] == nil {
				parts[owner] = new(batch)
			}
			parts[owner].floats(ls, sampleAt(time.Duration(second)*time.Second, float64(second)))
			indexes[owner] = append(indexes[owner], k)
		}
	}

	// This many rejections leave a series without a majority.
	quorum := (f.rf + 1) / 2
	rejections := map[int]int{} // By index in names.
	for owner, b := range parts {
		res := series.AppendResult{OnNotStored: func(entry, _ int, reason series.Reason) {
			require.Equal(f.t, series.ReasonSeriesLimit, reason)
			k := indexes[owner][entry]
			rejections[k]++
			if rejections[k] == quorum {
				rejected++
			}
		}}
		require.NoError(f.t, f.ingesters[owner].Append(context.Background(), "a", &b.Batch, &res))
		if res.Rejected.Total() > 0 {
			msg = res.Rejected.First
		}
	}
	return rejected, msg
}

func pods(from, to int) (names []string) {
	for i := from; i < to; i++ {
		names = append(names, fmt.Sprintf("pod-%d", i))
	}
	return names
}

// The limit is independent of the cluster's size. Through scaling up and down, existing series are never rejected, and
// new series are rejected only near the limit.
func TestGlobalLimitAcrossResizes(t *testing.T) {
	t.Parallel()
	for _, rf := range []int{1, 3} {
		t.Run(fmt.Sprintf("replication factor %d", rf), func(t *testing.T) {
			const (
				limit  = 6000
				active = 4000 // Series in each scrape.
				churn  = 240  // Series that each scrape replaces.
				more   = 2000 // New series that exceed the limit.
			)
			f := newTestCluster(t, rf, limit, 3)
			require.Zero(t, numRejected(f.write(0, pods(0, active)...)))
			f.resize(6)
			replaced := 0
			for second := 1; second <= 5; second++ { // Too soon for the replaced series to count as idle.
				replaced += churn
				rejected, msg := f.write(second, pods(replaced, replaced+active)...)
				require.Zero(t, rejected, "second %d, %d series: %s", second, replaced+active, msg)
			}
			f.expireGracePeriod()
			all := replaced + active // 5,200, which leaves room for an uneven spread.
			rejected, msg := f.write(31, pods(all, all+more)...)
			accepted := more - rejected
			// The first 240 series had no sample after the resize, so no ingester counts those whose slots moved. Each
			// ingester also enforces only its own share of the limit. The 10% is a loose allowance for both.
			require.InEpsilon(t, limit, all+accepted, 0.1)
			require.Contains(t, msg, "series limit of 6000 exceeded (cluster-wide")
			require.Contains(t, msg, `m{pod="pod-`)

			known := pods(replaced, replaced+active)
			require.Zero(t, numRejected(f.write(32, known...)))
			f.resize(5) // The removed ingester's series are new to the others.
			require.Zero(t, numRejected(f.write(33, known...)))
			f.expireGracePeriod()
			require.Zero(t, numRejected(f.write(34, known...)))
			require.Positive(t, numRejected(f.write(35, pods(all+more, all+2*more)...)))
		})
	}
}

// For a grace period after a slot moves to an ingester, its series look new there, so the limit is doubled for them.
func TestGlobalLimitForGainedSlots(t *testing.T) {
	t.Parallel()
	const limit = 5000
	f := newTestCluster(t, 1, limit, 3)
	require.Zero(t, numRejected(f.write(0, pods(0, limit*9/10)...)))
	f.resize(1)
	rejected, _ := f.write(1, pods(0, 3*limit)...)
	// The one ingester left admits series of its gained slots until it has 2*limit in all.
	require.Equal(t, limit, rejected)
	f.expireGracePeriod()
	require.Zero(t, numRejected(f.write(2, pods(0, limit*9/10)...)))
	require.Equal(t, limit, numRejected(f.write(2, pods(3*limit, 4*limit)...)))
}

// In a new cluster no slots have moved, so there is no grace period.
func TestGlobalLimitInNewCluster(t *testing.T) {
	t.Parallel()
	const limit = 300
	f := newTestCluster(t, 3, limit, 3)
	require.Zero(t, numRejected(f.write(0, pods(0, limit)...)))
	require.Equal(t, limit, numRejected(f.write(1, pods(limit, 2*limit)...)))
}

func numRejected(rejected int, _ string) int { return rejected }

// The per-slot counts track the head through restarts, evictions and compactions.
func TestSlotCounts(t *testing.T) {
	t.Parallel()
	f := newTestCluster(t, 1, 1_000_000, 1)
	counted := func(ti *testIngester) (n int) {
		for slot := range slots.Slot(slots.Count) {
			n += int(ti.head("a").limiter.bySlot[slot])
		}
		return n
	}
	check := func(ti *testIngester, series int) {
		t.Helper()
		require.EqualValues(t, series, ti.head("a").db.NumSeries())
		require.Equal(t, series, counted(ti))
	}
	ti := f.ingesters["ingester-0"]
	f.write(0, pods(0, 500)...)
	f.write(1, pods(0, 600)...)
	check(ti, 600)

	t.Log("restart")
	require.NoError(t, ti.Close())
	f.start("ingester-0", ti.cfg.Dir)
	ti = f.ingesters["ingester-0"]
	check(ti, 600)

	t.Log("eviction")
	b := new(batch)
	for _, pod := range pods(0, 200) {
		b.floats(metric("m", "pod", pod), sampleAt(2*time.Second, staleNaN))
	}
	ti.append("a", b)
	require.NoError(t, ti.head("a").scheduler.evictInactive(t.Context()))
	check(ti, 400)

	t.Log("head compaction")
	ti.emptyHead()
	check(ti, 0)
	f.write(10, pods(0, 5)...)
	check(ti, 5)
}

// The series of slots that have moved away stay in the head for hours, and must not take the room of priority metrics.
func TestPriorityAfterScalingOut(t *testing.T) {
	t.Parallel()
	const limit = 5000
	f := newTestCluster(t, 1, limit, 1)
	ti := f.ingesters["ingester-0"]
	ti.Ingester.cfg.Priority = gpusFirst
	for i := range 10 {
		require.Equal(t, 400, ti.flood("a", fmt.Sprint("gpu_", i), 400).Samples)
	}
	f.resize(4)
	sendOwned := func(name string, n int) int {
		b := new(batch)
		for i := 0; len(b.Entries) < n; i++ {
			ls := metric(name, "id", fmt.Sprint(i))
			if owned := f.owned("ingester-0"); owned.Has(f.keys.Slot("a", ls)) {
				b.floats(ls, sampleAt(0, 1))
			}
		}
		return ti.append("a", b).Samples
	}
	require.Less(t, sendOwned("app", limit/4), limit/8)
	require.Equal(t, 8, sendOwned("gpu_xid", 8))
}

// An ingester with a stale cluster view does not apply the limit to slots that it does not own yet.
func TestGlobalLimitIgnoresUnownedSlots(t *testing.T) {
	t.Parallel()
	f := newTestCluster(t, 1, 10, 1)
	require.Equal(t, 40, numRejected(f.write(0, pods(0, 50)...)), "the limit is exact if all slots are owned")
	ti := f.ingesters["ingester-0"]
	f.owners.Store(assign([]slots.Member{{Name: "another"}}, 1))
	b := new(batch).floats(metric("m", "pod", "new"), sampleAt(0, 1))
	require.Equal(t, 1, ti.append("a", b).Samples)
}

// A starting ingester owns no slots, which must not count as having filled its share of the limit.
func TestGlobalLimitWithoutSlots(t *testing.T) {
	t.Parallel()
	f := newTestCluster(t, 1, 10, 1)
	f.owners.Store(nil)
	// None of the 30 series is rejected, although the limit is 10.
	require.Zero(t, f.ingesters["ingester-0"].appendLimited(new(batch).gpus("1", 0, 30, 0)))
}
