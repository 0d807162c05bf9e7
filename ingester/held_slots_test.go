package ingester

import (
	"context"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
)

// Slots that moved to other ingesters are held until what is here of them is in the bucket for all to see, and no longer: else, years after a cluster has
// grown, queries could not do without two that are gone and once had the same slots.
func TestSlotsThatMovedAreNotHeldForEver(t *testing.T) {
	w := newWorld(t, func(c *Config) { c.IdleTimeout = 0 })
	require.NoError(t, w.Close())
	keys := slots.DefaultKeys()
	owned := atomic.Pointer[slots.Set]{}
	own := func(s slots.Set) { owned.Store(&s) }
	own(slots.All())
	bkt := &failing{Bucket: w.bkt, down: true}
	i, err := New(w.cfg, Options{Bucket: bkt, Logger: slog.New(slog.DiscardHandler), Now: w.clock.now, SlotKeys: &keys, OwnedSlots: func() slots.Set { return *owned.Load() }})
	require.NoError(t, err)
	require.NoError(t, i.Start(context.Background()))
	w.Ingester = i
	moved, stays := bytesOf("__name__", "x", "node", "n1"), bytesOf("__name__", "x", "node", "n2")
	both, one := slots.Of(keys.Slot("t", moved), keys.Slot("t", stays)), slots.Of(keys.Slot("t", stays))
	later := func(d time.Duration) slots.Set {
		w.clock.advance(d)
		w.runMaintenance(context.Background())
		return w.HeldSlots()
	}

	w.append("t", new(batch).floats(moved, sampleAt(0, 1)).floats(stays, sampleAt(0, 1)))
	own(one)
	require.Equal(t, both, later(heldSlotsRefreshInterval), "it is in the head")
	require.Error(t, w.Flush(context.Background()))
	w.append("t", new(batch).floats(stays, sampleAt(time.Hour, 1)))
	require.Equal(t, both, later(heldSlotsRefreshInterval), "it is in a block, which the bucket does not take")
	bkt.down = false
	require.Equal(t, both, later(heldSlotsRefreshInterval), "the bucket has it, and queriers may not know")
	require.Equal(t, one, later(heldSlotsRefreshInterval))
	require.Equal(t, []string{"0:1"}, w.read("t", named("x"))[`{__name__="x", node="n1"}`], "it is here still")

	w.append("t", new(batch).floats(moved, sampleAt(time.Hour, 1)))
	require.Equal(t, both, w.HeldSlots(), "a distributor had not heard that it moved")
}

// While it is found out anew what is held, samples come: of none of them the slot is missing at any time.
func TestNoSlotIsMissingWhileTheyAreFoundOutAnew(t *testing.T) {
	w := newWorld(t, nil)
	require.NoError(t, w.Close())
	w.startInCluster(nil)
	w.append("t", new(batch).floats(bytesOf("__name__", "x"), sampleAt(0, 1))) // it is open from now on
	keys := slots.DefaultKeys()
	var writers, rest sync.WaitGroup
	stop := make(chan struct{})
	rest.Go(func() {
		for {
			select {
			case <-stop:
				return
			default:
			}
			w.clock.advance(heldSlotsRefreshInterval)
			if err := w.refreshHeldSlots(); err != nil {
				t.Error(err)
			}
		}
	})
	for n := range 4 {
		writers.Go(func() {
			var here slots.Set
			for i := range 300 {
				ls := labels.FromStrings("__name__", "x", "node", fmt.Sprint(n, i))
				here.Add(keys.SlotForLabels("t", ls))
				var res series.AppendResult
				if err := w.Append(context.Background(), "t", &new(batch).floats(series.AppendLabels(nil, ls), sampleAt(0, 1)).Batch, &res); err != nil || res.Samples != 1 {
					t.Error(err, res)
				}
				if missing := here.Without(w.HeldSlots()); !missing.Empty() {
					t.Errorf("%d slots are missing", missing.Len())
				}
			}
		})
	}
	writers.Wait()
	close(stop)
	rest.Wait()
}
