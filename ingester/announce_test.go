package ingester

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
)

// New series get a retryable error until queriers know that this ingester may have data for their slot. The
// rest of the request is stored.
func TestSeriesInUnannouncedSlotsAreRejected(t *testing.T) {
	t.Parallel()
	f := newTestCluster(t, 1, 0, 1)
	ti := f.ingesters["ingester-0"]
	pods := pods(0, 3)
	slotOf := func(k int) slots.Slot { return f.keys.Slot("a", metric("m", "pod", pods[k])) }
	write := func(second int) (stored, rejected int) {
		b := new(batch)
		for _, pod := range pods {
			b.floats(metric("m", "pod", pod), sampleAt(time.Duration(second)*time.Second, 1))
		}
		var res series.AppendResult
		require.NoError(t, ti.Append(t.Context(), "a", &b.Batch, &res))
		if res.Shed > 0 {
			require.Equal(t, series.Unavailable, series.KindOf(res.ShedErr))
			require.ErrorContains(t, res.ShedErr, "not yet announced in the cluster registry")
		}
		require.Zero(t, res.Rejected.Total())
		return res.Samples, res.Shed
	}
	counts := func(stored, rejected int) []int { return []int{stored, rejected} }

	// Announcing a slot tells queriers about it. The second argument is when that takes effect; zero means at once.
	ti.AnnounceSlots(slots.Of(slotOf(0)), time.Time{})
	require.Equal(t, []int{1, 2}, counts(write(0)))
	require.Equal(t, slots.Of(slotOf(0), slotOf(1), slotOf(2)), ti.HeldSlots(), "includes the slots of rejected series")
	ti.AnnounceSlots(slots.Of(slotOf(0), slotOf(1)), f.clock.now().Add(time.Minute))
	require.Equal(t, slots.Of(slotOf(0), slotOf(1)), ti.AnnouncedSlots())
	require.Equal(t, []int{1, 2}, counts(write(1)), "announcement is not in effect yet")
	f.clock.advance(time.Minute - time.Second)
	ti.AnnounceSlots(slots.Of(slotOf(0), slotOf(1)), f.clock.now().Add(time.Minute))
	f.clock.advance(time.Second)
	require.Equal(t, []int{2, 1}, counts(write(2)), "repeating an announcement does not delay it")
	ti.AnnounceSlots(slots.Set{}, time.Time{})
	require.Equal(t, []int{2, 1}, counts(write(3)), "existing series are accepted")

	require.NoError(t, ti.Close())
	f.start("ingester-0", ti.cfg.Dir)
	ti = f.ingesters["ingester-0"]
	ti.AnnounceSlots(slots.Set{}, time.Time{})
	require.Equal(t, []int{2, 1}, counts(write(4)), "after a restart")
	ti.AnnounceSlots(slots.All(), time.Time{})
	require.Equal(t, []int{3, 0}, counts(write(5)))
}
