package ingester

import (
	"fmt"
	"math"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/scan/scantest"
	"github.com/varvedb/varve/ingester/placement"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
)

// After a slot moves to another ingester, it stays held only until queriers can read its
// samples from the bucket. Otherwise, long after a scale-up, queries would fail whenever two ingesters that once shared
// a slot were both down.
// An ingester owns the slots whose writes it should get, and holds those for which queries need it.
func TestMovedSlotsAreReleased(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, func(c *Config) { c.IdleTimeout = 0 })
	require.NoError(t, ti.Close())
	keys := slots.DefaultKeys()
	owned := atomic.Pointer[slots.Set]{}
	own := func(s slots.Set) { owned.Store(&s) }
	own(slots.All())
	bkt := &failingBucket{Bucket: ti.bkt, down: true}
	ti.startWith(Options{
		Catalog: catalog.New(bkt), SlotKeys: &keys, OwnedSlots: func() slots.Set { return *owned.Load() },
	})
	moved := metric("x", "node", "n1")
	stays := metric("x", "node", "n2")
	both := slots.Of(keys.Slot("t", moved), keys.Slot("t", stays))
	one := slots.Of(keys.Slot("t", stays))
	heldAfter := func(d time.Duration) slots.Set {
		ti.clock.advance(d)
		ti.runMaintenance(t.Context())
		return ti.Slots().Held()
	}

	ti.append("t", new(batch).floats(moved, sampleAt(0, 1)).floats(stays, sampleAt(0, 1)))
	own(one)
	require.Equal(t, both, heldAfter(placement.RefreshInterval), "samples are in the head")
	// This makes the moved series idle, so the flush removes it from the head, and only the block holds its slot.
	ti.append("t", new(batch).floats(stays, sampleAt(time.Hour, 1)))
	require.Error(t, ti.Flush(t.Context()))
	require.Equal(t, both, heldAfter(placement.RefreshInterval), "block is not uploaded")
	// The next maintenance uploads the block. By the one after it, an hour later, Config.VisibleAfter has passed.
	bkt.down = false
	require.Equal(t, both, heldAfter(placement.RefreshInterval), "upload is not visible yet")
	require.Equal(t, one, heldAfter(placement.RefreshInterval))
	require.Equal(t, []string{"0:1"}, ti.read("t", byName("x"))[`{__name__="x", node="n1"}`], "block is still on disk")

	ti.append("t", new(batch).floats(moved, sampleAt(time.Hour, 1)))
	require.Equal(t, both, ti.Slots().Held(), "write from a distributor with a stale view")
}

// Held never omits the slot of a sample that is appended during a refresh.
func TestHeldSlotsRefreshDuringAppends(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	require.NoError(t, ti.Close())
	ti.startInCluster(nil)
	ti.append("t", new(batch).floats(metric("x"), sampleAt(0, 1))) // Opens the tenant.
	keys := slots.DefaultKeys()
	var writers, refresher sync.WaitGroup
	stop := make(chan struct{})
	refresher.Go(func() {
		for {
			select {
			case <-stop:
				return
			default:
			}
			ti.clock.advance(placement.RefreshInterval)
			if err := ti.refreshHeldSlots(); err != nil {
				t.Error(err)
			}
		}
	})
	for n := range 4 {
		writers.Go(func() {
			var written slots.Set
			for i := range 300 {
				ls := labels.FromStrings("__name__", "x", "node", fmt.Sprint(n, i))
				written.Add(keys.SlotForLabels("t", ls))
				res, err := ti.tryAppend("t", new(batch).floats(series.AppendLabels(nil, ls), sampleAt(0, 1)))
				if err != nil || res.Samples != 1 {
					t.Error(err, res)
				}
				if missing := written.Without(ti.Slots().Held()); !missing.Empty() {
					t.Errorf("%d slots are missing", missing.Len())
				}
			}
		})
	}
	writers.Wait()
	close(stop)
	refresher.Wait()
}

// Slots are held for new series, replayed series, and blocks that are not yet visible in the bucket.
func TestHeldSlots(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	require.Empty(t, ti.Slots().Held(), "slots are not tracked without a cluster")
	keys := slots.DefaultKeys()
	var added atomic.Int64
	restart := func() {
		t.Helper()
		require.NoError(t, ti.Close())
		ti.startInCluster(func() { added.Add(1) })
	}
	restart()
	require.True(t, new(ti.Slots().Held()).Empty())
	a := metric("x", "cluster", "c", "node", "n1")
	b := metric("x", "cluster", "c", "node", "n2")
	ti.append("t", new(batch).floats(a, sampleAt(0, 1)))
	require.Equal(t, slots.Of(keys.Slot("t", a)), ti.Slots().Held())
	ti.append("t", new(batch).floats(a, sampleAt(time.Second, 1)).floats(b, sampleAt(time.Second, 1)))
	both := slots.Of(keys.Slot("t", a), keys.Slot("t", b))
	require.Equal(t, both, ti.Slots().Held())
	// The callback has run once for each newly held slot.
	require.EqualValues(t, 2, added.Load())
	restart()
	require.Equal(t, both, ti.Slots().Held(), "from the WAL")

	require.NoError(t, ti.head("t").scheduler.cutAll(t.Context()))
	require.NoError(t, ti.Flush(t.Context()))
	restart()
	require.Equal(t, both, ti.Slots().Held(), "from a block that is not visible yet")
	ti.clock.advance(ti.cfg.VisibleAfter)
	restart()
	require.True(t, new(ti.Slots().Held()).Empty(), "everything is visible in the bucket")
}

// A tenant that fails to open may have samples in any slot, so all queries must reach this ingester and get an error.
func TestAllSlotsHeldWhileTenantIsUnreadable(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	keys := slots.DefaultKeys()
	x := metric("x", "cluster", "c", "node", "n1")
	ti.append("bad", new(batch).floats(x, sampleAt(0, 1)))
	require.NoError(t, ti.Close())
	repair := ti.breakTenant("bad")
	added := 0
	ti.startInCluster(func() { added++ })
	require.Equal(t, slots.All(), ti.Slots().Held())
	require.Equal(t, 1, added)
	_, err := ti.Scan(t.Context(), scantest.Request("bad", 0, math.MaxInt64))
	require.Error(t, err)
	ti.runMaintenance(t.Context())
	require.Equal(t, slots.All(), ti.Slots().Held(), "still unreadable")

	repair()
	ti.runMaintenance(t.Context())
	require.Equal(t, slots.Of(keys.Slot("bad", x)), ti.Slots().Held())

	// Once the tenant has been opened, its slots stay known even if reopening fails.
	ti.closeHead("bad")
	repair = ti.breakTenant("bad")
	require.Error(t, ti.tenants["bad"].reopen())
	require.Equal(t, slots.Of(keys.Slot("bad", x)), ti.Slots().Held())
	repair()
	ti.runMaintenance(t.Context())
	require.Equal(t, slots.Of(keys.Slot("bad", x)), ti.Slots().Held())
}

// A quarantined block may contain any slot, which matters unless its upload is visible to all queriers.
func TestHeldSlotsWithQuarantinedBlock(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		name     string
		uploaded time.Duration // How long before the restart.
		want     slots.Set
	}{
		{name: "upload not visible yet", uploaded: time.Minute, want: slots.All()},
		{name: "upload visible", uploaded: time.Hour, want: slots.Set{}},
	} {
		t.Run(c.name, func(t *testing.T) {
			// The brackets check that the path is not interpreted as a glob pattern.
			ti := newTestIngester(t, func(c *Config) { c.Dir += "[1]" })
			ti.append("a", new(batch).floats(metric("x"), sampleAt(0, 1)))
			ti.emptyHead()
			require.NoError(t, ti.Flush(t.Context()))
			quarantined, err := ti.Dir().Quarantined()
			require.NoError(t, err)
			require.Empty(t, quarantined)
			require.NoError(t, ti.Close())
			dir := ti.tenants["a"].dir.Path
			require.NoError(t, os.Truncate(filepath.Join(dir, ti.localBlocks()[0], "index"), 10))
			ti.clock.advance(c.uploaded)
			ti.startInCluster(nil)
			require.Equal(t, c.want, ti.Slots().Held())
			quarantined, err = ti.Dir().Quarantined()
			require.NoError(t, err)
			require.Equal(t, []string{filepath.Join(dir, quarantineDir)}, quarantined)
		})
	}
}
