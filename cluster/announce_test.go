package cluster

import (
	"os"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/cluster/registry"
	"github.com/varvedb/varve/cluster/state"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
)

// setOwned sets the slots assigned to the member, and whether it suspects a network partition.
func (c *testMember) setOwned(partitioned bool, owned slots.Set) {
	v := *c.current.Load()
	v.Owned = map[string]slots.Set{"i": owned}
	v.PartitionedSince = time.Time{}
	if partitioned {
		v.PartitionedSince = noon
	}
	c.current.Store(&v)
}

// accepts writes a series for tenant and reports whether it was accepted. Each tenant maps to a different slot.
func (c *testMember) accepts(t *testing.T, tenant string) bool {
	err := c.writeAt(tenant, time.Now())
	if err != nil {
		require.Equal(t, series.Unavailable, series.KindOf(err), err)
		require.ErrorContains(t, err, "not yet announced in the cluster registry")
	}
	return err == nil
}

// During a bucket outage, an ingester accepts series only for the slots that are already in its registry
// entry, even after a restart.
func TestUnregisteredSlotsRejected(t *testing.T) {
	t.Parallel()
	c := newMember(t)
	ctx := t.Context()
	tenantSlot := func(tenant string) slots.Slot {
		keys := slots.DefaultKeys()
		return keys.Slot(tenant, seriesX)
	}
	c.setOwned(false, slots.Of(tenantSlot("a"), tenantSlot("b")))
	require.NoError(t, c.ensureRegistered(ctx))
	require.NoError(t, c.markActive())
	require.True(t, c.accepts(t, "z"), "all slots are accepted right after startup")
	// After the handover period, the entry shrinks to the slots that the ingester owns or has samples of.
	c.clockOffset = state.HandoverPeriod
	require.NoError(t, c.registration.syncEntry(ctx))
	require.Equal(t, slots.Of(tenantSlot("a"), tenantSlot("b"), tenantSlot("z")), c.entry(t).Held)
	require.True(t, c.accepts(t, "a"))

	healthy := c.bucket.Bucket
	c.bucket.Bucket = failingBucket{healthy}
	// The ingester now owns the slot of tenant c too, but cannot add it to its entry.
	c.setOwned(true, slots.All())
	require.True(t, c.registration.needsWrite())
	require.Error(t, c.registration.syncEntry(ctx))
	for range 2 { // The second iteration follows a restart.
		require.True(t, c.accepts(t, "a"))
		require.False(t, c.accepts(t, "c"))
		require.NoError(t, c.ensureRegistered(ctx))
	}
	require.True(t, c.accepts(t, "b"), "first series of a registered slot")

	c.bucket.Bucket = healthy
	require.NoError(t, c.registration.syncEntry(ctx))
	require.Equal(t, slots.All(), c.entry(t).Held)
	require.False(t, c.accepts(t, "c"), "slot has not propagated yet")
	c.clockOffset += c.cfg.propagationDelay()
	require.NoError(t, c.registration.writeEntry(ctx))
	require.True(t, c.accepts(t, "c"))
}

// A joining ingester rejects writes until queriers have had time to see its registry entry, even if it restarts.
func TestJoinWaitsForPropagation(t *testing.T) {
	t.Parallel()
	c := newMember(t)
	c.cfg.FastGossip = false // The longer delay tolerates slow machines.
	c.setOwned(false, slots.All())
	c.registration.restoreAnnounced()
	require.NoError(t, c.registration.writeEntry(t.Context()))
	require.False(t, c.accepts(t, "a"))
	c.registration.restoreAnnounced()
	require.False(t, c.accepts(t, "a"), "a restart must not skip the delay")
	// After a restart, the delay counts from the file's modification time. Leave 200 ms for ensureRegistered to wait.
	almostPropagated := time.Now().Add(200*time.Millisecond - c.cfg.propagationDelay())
	require.NoError(t, os.Chtimes(c.registration.announcedFile(), almostPropagated, almostPropagated))
	require.NoError(t, c.ensureRegistered(t.Context()))
	require.True(t, c.accepts(t, "a"))
}

// An ingester stops accepting series for a slot before removing the slot from its registry entry. If the slot is added
// back, the ingester waits for the propagation delay again.
func TestSlotDroppedAndReadded(t *testing.T) {
	t.Parallel()
	c := newMember(t)
	ctx := t.Context()
	require.NoError(t, c.ensureRegistered(ctx))
	c.activeSince.Store(new(time.Time)) // Active for long enough to drop slots.
	require.NoError(t, c.registration.beforeAppend(ctx))
	c.registration.invalidate()
	c.setOwned(false, slots.Set{})
	c.bucket.Bucket = failingBucket{c.bucket.Bucket}
	require.Error(t, c.registration.syncEntry(ctx))
	require.False(t, c.accepts(t, "a"), "the failed registry write may still remove the slot")
	require.True(t, c.registration.needsWrite())

	c.bucket.Bucket = c.bucket.Bucket.(failingBucket).Bucket
	require.NoError(t, c.registration.syncEntry(ctx))
	// The ingester counts a slot as held even if it rejects the series (limiter.claimSlot), so that a retry can
	// succeed.
	held := c.entry(t).Held
	require.Equal(t, 1, held.Len(), "the rejected sample must cause its slot to be registered again")
	require.False(t, c.accepts(t, "a"), "slot has not propagated yet")
	c.clockOffset += c.cfg.propagationDelay()
	require.True(t, c.accepts(t, "a"))

	// A corrupt file counts as no announced slots.
	require.NoError(t, os.WriteFile(c.registration.announcedFile(), []byte("zz"), 0o666))
	c.registration.restoreAnnounced()
	require.False(t, c.accepts(t, "b"))
}

// A partitioned querier with a stale registry must assume that unreachable ingesters hold every slot.
func TestPartitionWithStaleRegistry(t *testing.T) {
	t.Parallel()
	c := newMember(t)
	c.cfg.FastGossip = false // The longer delay tolerates slow machines.
	c.cfg.Roles = gossip.Ingester | gossip.Querier
	c.cfg.RestartTimeout = 10 * time.Minute
	c.peers = map[string]*peer{}
	c.startedAt = time.Now()
	entries := []registry.Entry{{Name: "a"}, {Name: "b"}}
	c.lastRegistryRead.Store(&registryCopy{entries: entries, readAt: time.Now()})
	membership := func(numDown int) *gossip.Membership {
		s := &gossip.Membership{}
		for k, name := range []string{"a", "b", "c", "d", "i"} {
			s.Members = append(s.Members, ingesterMember(name, k >= numDown, gossip.Active, time.Now().Add(-time.Minute)))
		}
		return s
	}
	// heldSlots advances the clock by after, marks the first numDown ingesters as dead, and returns the number of slots
	// for which the querier assumes that ingester "a" has data.
	heldSlots := func(numDown int, after time.Duration) int {
		c.clockOffset += after
		c.updateViews(membership(numDown))
		return c.current.Load().read.Members[0].Held.Len()
	}
	// Two unreachable ingesters could form a write quorum on their own. Once the propagation delay has passed, they may
	// be accepting slots that this querier's copy of the registry does not show.
	require.Less(t, heldSlots(1, 0), slots.Count)
	require.Less(t, heldSlots(1, time.Minute), slots.Count, "one unreachable ingester cannot form a quorum")
	require.Less(t, heldSlots(2, 0), slots.Count, "partition just started")
	const margin = 3 * time.Second
	require.Less(t, heldSlots(2, c.cfg.propagationDelay()-margin), slots.Count, "within the propagation delay")
	require.Equal(t, slots.Count, heldSlots(2, margin))
	c.lastRegistryRead.Store(&registryCopy{entries: entries, readAt: c.cfg.Now()})
	require.Less(t, heldSlots(2, time.Second), slots.Count, "the registry is fresh again")
}
