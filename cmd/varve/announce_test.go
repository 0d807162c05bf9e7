package main

import (
	"os"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/cluster/registry"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
)

// owns has this member own slots from now on, at a time when it may be cut off from others or not.
func (c *cluster) owns(split bool, owned slots.Set) {
	now := *c.current.Load()
	now.owned, now.split = map[string]slots.Set{"i": owned}, time.Time{}
	if split {
		now.split = noon
	}
	c.current.Store(&now)
}

// taken tells whether the first series of a tenant is taken, which has a slot of its own.
func (c *cluster) taken(t *testing.T, tenant string) bool {
	err := c.writeAt(tenant, time.Now())
	if err != nil {
		require.Equal(t, series.Unavailable, series.KindOf(err), err)
		require.ErrorContains(t, err, "registry in the bucket does not say so yet")
	}
	return err == nil
}

// Where the bucket cannot be reached an ingester takes nothing that the registry does not say of it: who cannot ask it has no other way to know. What it had it
// takes, also after a restart.
func TestNothingIsTakenThatTheRegistryDoesNotSay(t *testing.T) {
	t.Parallel() // it takes seconds
	c, ctx := newMember(t), t.Context()
	slotOf := func(tenant string) slots.Slot {
		keys := slots.DefaultKeys()
		return keys.Slot(tenant, seriesX)
	}
	c.owns(false, slots.Of(slotOf("a"), slotOf("b")))
	require.NoError(t, c.ensureRegistered(ctx))
	require.NoError(t, c.active())
	require.True(t, c.taken(t, "z"), "it has just begun, and may not know yet what it owns")
	c.v.flags.ClockSkew = lately
	require.NoError(t, c.own.writeRegistry(ctx))
	require.Equal(t, slots.Of(slotOf("a"), slotOf("b"), slotOf("z")), c.entry(t).Held)
	require.True(t, c.taken(t, "a"))

	up := c.v.bucket.Bucket
	c.v.bucket.Bucket = away{up}
	c.owns(true, slots.All())
	require.True(t, c.own.unwritten())
	require.Error(t, c.own.writeRegistry(ctx))
	for range 2 { // the second time after a restart
		require.True(t, c.taken(t, "a"))
		require.False(t, c.taken(t, "c"))
		require.NoError(t, c.ensureRegistered(ctx))
	}
	require.True(t, c.taken(t, "b"), "its first series")

	c.v.bucket.Bucket = up
	require.NoError(t, c.own.writeRegistry(ctx))
	require.Equal(t, slots.All(), c.entry(t).Held)
	require.False(t, c.taken(t, "c"), "those who read that have not done so yet")
	c.v.flags.ClockSkew += c.v.flags.readWithin()
	require.NoError(t, c.own.writeDown(ctx))
	require.True(t, c.taken(t, "c"))
}

// Queriers count on reading the registry in time: an ingester that joins waits for them before it says that it is there, also one that was stopped meanwhile.
func TestQueriersKnowWhoTakesItsFirstSample(t *testing.T) {
	t.Parallel() // it takes seconds
	c := newMember(t)
	c.v.flags.Gossip.Fast = false // which gives a slow machine more time to open a tenant
	c.owns(false, slots.All())
	c.own.recallAnnounced()
	began := time.Now()
	require.NoError(t, c.own.writeDown(t.Context()))
	require.False(t, c.taken(t, "a"))
	c.own.recallAnnounced()
	require.False(t, c.taken(t, "a"), "it was stopped and started again at once")
	require.NoError(t, c.ensureRegistered(t.Context()))
	require.GreaterOrEqual(t, time.Since(began), c.v.flags.readWithin())
	require.True(t, c.taken(t, "a"))
}

// A slot that an ingester gives up is in the registry for as long as it takes series of it, and comes back the same way.
func TestSlotsThatComeBack(t *testing.T) {
	t.Parallel() // it takes seconds
	c, ctx := newMember(t), t.Context()
	require.NoError(t, c.ensureRegistered(ctx))
	c.since.Store(new(time.Time))
	c.owns(false, slots.Set{})
	c.v.bucket.Bucket = away{c.v.bucket.Bucket}
	require.Error(t, c.own.writeRegistry(ctx))
	require.False(t, c.taken(t, "a"), "the entry without it may come any moment")
	require.True(t, c.own.unwritten())

	c.v.bucket.Bucket = c.v.bucket.Bucket.(away).Bucket
	require.NoError(t, c.own.writeRegistry(ctx))
	held := c.entry(t).Held
	require.Equal(t, 1, held.Len(), "it was asked for")
	require.False(t, c.taken(t, "a"), "queriers have not read that yet")
	c.v.flags.ClockSkew += c.v.flags.readWithin()
	require.True(t, c.taken(t, "a"))

	require.NoError(t, os.WriteFile(c.own.announcedFile(), []byte("zz"), 0o666))
	c.own.recallAnnounced()
	require.False(t, c.taken(t, "b"))
}

// A querier that may be cut off from others counts on its answers only as long as it reads the registry: who is on the other side may have taken any slot.
func TestQueriersThatCannotReadTheRegistry(t *testing.T) {
	c := newMember(t)
	c.v.flags.Gossip.Fast = false // so that there are seconds to spare
	c.roles, c.peers, c.began, c.v.flags.Cluster.RestartPatience = gossip.Ingester|gossip.Querier, map[string]*peer{}, time.Now(), 10*time.Minute
	entries := []registry.Entry{{Name: "a"}, {Name: "b"}}
	c.reading.Store(&reading{entries, time.Now()})
	snapshot := func(away int) *gossip.Snapshot {
		s := &gossip.Snapshot{}
		for k, name := range []string{"a", "b", "c", "d", "i"} {
			s.Members = append(s.Members, ingesterMember(name, k >= away, gossip.Active, time.Now().Add(-time.Minute)))
		}
		return s
	}
	holds := func(away int, after time.Duration) int {
		c.v.flags.ClockSkew += after
		c.makeViews(snapshot(away))
		return c.current.Load().read.Members[0].Holds.Len()
	}
	require.Less(t, holds(1, 0), slots.Count)
	require.Less(t, holds(1, time.Minute), slots.Count, "a single one takes nothing without those who are here")
	require.Less(t, holds(2, 0), slots.Count, "it is about to read it")
	const spare = 3 * time.Second
	require.Less(t, holds(2, c.v.flags.readWithin()-spare), slots.Count)
	require.Equal(t, slots.Count, holds(2, spare))
	c.reading.Store(&reading{entries, c.v.flags.now()})
	require.Less(t, holds(2, time.Second), slots.Count)
}
