package placement

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/slots"
)

func TestOwnershipTracker(t *testing.T) {
	t.Parallel()
	base := time.Date(2026, 1, 1, 0, 0, 0, 0, time.UTC)
	var tracker ownershipTracker
	tracker.keep(slots.Of(1, 2))
	peerSlots := slots.All()
	// update sets the slots owned at the given time, and returns those taken over from a peer within the last hour.
	update := func(at time.Duration, owned ...slots.Slot) slots.Set {
		tracker.update(slots.Of(owned...), func() slots.Set { return peerSlots }, base.Add(at))
		var recent slots.Set
		for _, slot := range owned {
			if tracker.gained[slot] > base.Add(at-time.Hour).UnixMilli() {
				recent.Add(slot)
			}
		}
		return recent
	}
	require.Equal(t, slots.Set{}, update(0), "cluster not joined yet")
	require.Equal(t, slots.Set{}, update(0, 1, 2), "slots held at startup")
	require.Equal(t, slots.Of(3), update(time.Minute, 2, 3))
	require.Equal(t, slots.Of(1, 3), update(10*time.Minute, 1, 2, 3), "slot regained")
	require.Equal(t, slots.Of(1), update(11*time.Minute, 1, 2), "slot 3 moved away")
	require.Equal(t, slots.Of(1), update(62*time.Minute, 1, 2), "grace period of slot 3 expired")
	require.Equal(t, slots.Set{}, update(71*time.Minute, 1, 2))
	peerSlots = slots.Of(5)
	require.Equal(t, slots.Of(5), update(71*time.Minute, 4, 5), "no peer held slot 4")
	peerSlots = slots.All()
	require.Equal(t, slots.Of(5), update(71*time.Minute, 4, 5), "peers received slot 4 after it was gained")
	tracker.keep(slots.Of(5))
	require.Equal(t, slots.Set{}, update(71*time.Minute, 4, 5), "slot 5 was announced before the restart")
	update(72 * time.Minute)
	require.Equal(t, slots.Set{}, update(72*time.Minute+time.Second, 4, 5), "the slots were away only for a moment")
}
