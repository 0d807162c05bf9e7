package ingester

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
)

// The first series of a slot waits until others know of it. All else of the request is stored, and known series go on.
func TestSeriesOfSlotsThatNobodyExpectsHere(t *testing.T) {
	f := newFleet(t, 1, 0, 1)
	w := f.at["ingester-0"]
	pods := pods(0, 3)
	src := func(k int) slots.Slot { return f.keys.Slot("a", bytesOf("__name__", "m", "pod", pods[k])) }
	write := func(second int) (stored, shed int) {
		b := new(batch)
		for _, pod := range pods {
			b.floats(bytesOf("__name__", "m", "pod", pod), sampleAt(time.Duration(second)*time.Second, 1))
		}
		var res series.AppendResult
		require.NoError(t, w.Append(context.Background(), "a", &b.Batch, &res))
		if res.Shed > 0 {
			require.Equal(t, series.Unavailable, series.KindOf(res.ShedErr))
			require.ErrorContains(t, res.ShedErr, "not yet announced in the cluster registry")
		}
		require.Zero(t, res.Rejected.Total())
		return res.Samples, res.Shed
	}
	both := func(stored, shed int) []int { return []int{stored, shed} }

	w.AnnounceSlots(slots.Of(src(0)), time.Time{})
	require.Equal(t, []int{1, 2}, both(write(0)))
	require.Equal(t, slots.Of(src(0), src(1), src(2)), w.HeldSlots(), "so that others are told")
	w.AnnounceSlots(slots.Of(src(0), src(1)), f.clock.now().Add(time.Minute))
	require.Equal(t, slots.Of(src(0), src(1)), w.AnnouncedSlots())
	require.Equal(t, []int{1, 2}, both(write(1)), "they know in a minute")
	f.clock.advance(time.Minute - time.Second)
	w.AnnounceSlots(slots.Of(src(0), src(1)), f.clock.now().Add(time.Minute))
	f.clock.advance(time.Second)
	require.Equal(t, []int{2, 1}, both(write(2)), "it was said a minute ago first")
	w.AnnounceSlots(slots.Set{}, time.Time{})
	require.Equal(t, []int{2, 1}, both(write(3)), "known series go on")

	require.NoError(t, w.Close())
	f.start("ingester-0", w.cfg.Dir)
	w = f.at["ingester-0"]
	w.AnnounceSlots(slots.Set{}, time.Time{})
	require.Equal(t, []int{2, 1}, both(write(4)), "also after a restart")
	w.AnnounceSlots(slots.All(), time.Time{})
	require.Equal(t, []int{3, 0}, both(write(5)))
}
