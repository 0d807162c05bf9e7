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
	type outcome struct{ stored, shed int }
	write := func(second int) outcome {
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
		return outcome{stored: res.Samples, shed: res.Shed}
	}

	// Announcing a slot tells queriers about it. The second argument is when that takes effect; zero means at once.
	ti.Slots().Announce(slots.Of(slotOf(0)), time.Time{})
	require.Equal(t, outcome{stored: 1, shed: 2}, write(0))
	require.Equal(t, slots.Of(slotOf(0), slotOf(1), slotOf(2)), ti.Slots().Held(), "includes the slots of rejected series")
	ti.Slots().Announce(slots.Of(slotOf(0), slotOf(1)), f.clock.now().Add(time.Minute))
	require.Equal(t, slots.Of(slotOf(0), slotOf(1)), ti.Slots().Announced())
	require.Equal(t, outcome{stored: 1, shed: 2}, write(1), "announcement is not in effect yet")
	f.clock.advance(time.Minute - time.Second)
	ti.Slots().Announce(slots.Of(slotOf(0), slotOf(1)), f.clock.now().Add(time.Minute))
	f.clock.advance(time.Second)
	require.Equal(t, outcome{stored: 2, shed: 1}, write(2), "repeating an announcement does not delay it")
	ti.Slots().Announce(slots.Set{}, time.Time{})
	require.Equal(t, outcome{stored: 2, shed: 1}, write(3), "existing series are accepted")

	require.NoError(t, ti.Close())
	f.start("ingester-0", ti.cfg.Dir)
	ti = f.ingesters["ingester-0"]
	ti.Slots().Announce(slots.Set{}, time.Time{})
	require.Equal(t, outcome{stored: 2, shed: 1}, write(4), "after a restart")
	ti.Slots().Announce(slots.All(), time.Time{})
	require.Equal(t, outcome{stored: 3, shed: 0}, write(5))
}
