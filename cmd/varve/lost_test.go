package main

import (
	"os"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/cluster/registry"
	"github.com/varvedb/varve/pkg/slots"
)

// A full disk takes no note of a loss. The process knows of it all the same, and so may the registry.
func TestALossThatTheDiskDidNotTake(t *testing.T) {
	c, ctx := newMember(t), t.Context()
	require.NoError(t, new(registry.Writer).Write(ctx, c.v.bucket, registry.Entry{Name: "i", Held: slots.Of(1, 2)}, time.Now()))
	require.NoError(t, os.WriteFile(c.own.registeredFile(), nil, 0o666))
	aside := c.own.registeredFile() + ".tmp"
	require.NoError(t, os.Mkdir(aside, 0o777)) // nothing can be written
	require.Error(t, c.own.damaged())
	require.NoError(t, c.own.recallLost(ctx))
	require.NotNil(t, c.own.lost.Load(), "the disk says that nothing was lost")
	require.Equal(t, slots.Of(1, 2), c.own.lost.Load().slots)

	require.NoError(t, c.active())
	require.Error(t, c.own.writeDown(ctx))
	require.True(t, c.own.unwritten(), "it is tried again")
	c.own.lost.Store(nil)
	require.NoError(t, c.own.recallLost(ctx), "after a restart")
	require.NotNil(t, c.own.lost.Load(), "the registry knows")
	require.Equal(t, slots.Of(1, 2), c.own.lost.Load().slots)

	require.NoError(t, os.Remove(aside))
	require.NoError(t, c.own.writeDown(ctx))
	require.False(t, c.own.unwritten())
	kept, err := readLost(c.own.registeredFile())
	require.NoError(t, err)
	require.Equal(t, slots.Of(1, 2), kept.slots)
}

func TestRecalled(t *testing.T) {
	kept, found := &lostSlots{slots.Of(1), noon, 3}, &lostSlots{slots.Of(2), noon.Add(time.Hour), 4}
	known := &registry.Entry{Held: slots.Of(3), Lost: slots.Of(4), LostAt: noon.Add(time.Minute), LostFloor: 2}
	require.Nil(t, recalled(nil, nil, nil))
	require.Nil(t, recalled(&registry.Entry{Held: slots.Of(3)}, nil, nil))
	require.Equal(t, &lostSlots{slots.Of(1, 2), noon.Add(time.Hour), 3}, recalled(nil, kept, found))
	require.Equal(t, &lostSlots{slots.Of(1, 4), noon.Add(time.Minute), 2}, recalled(known, kept, nil))
	require.Equal(t, &lostSlots{slots.Of(4), noon.Add(time.Minute), 2}, recalled(known, nil, nil))
	require.Equal(t, &lostSlots{slots.Of(3, 4), noon.Add(time.Hour), 1}, recalled(known, nil, &lostSlots{slots.All(), noon.Add(time.Hour), 1}), "no more than it may have had")
	require.Equal(t, slots.All(), recalled(nil, kept, &lostSlots{slots: slots.All(), at: noon}).slots, "without the registry")
}

// What was lost first matters still when more is lost: also of slots that are others' by now.
func TestASecondLossAddsToTheFirst(t *testing.T) {
	c := newMember(t)
	first := c.v.flags.now().Add(-time.Hour)
	c.own.lost.Store(&lostSlots{slots.Of(1, 2), first, 1})
	now := slots.Of(2, 3)
	c.own.written.Store(&now)
	require.NoError(t, c.own.damaged())
	require.Equal(t, slots.Of(1, 2, 3), c.own.lost.Load().slots)
	require.True(t, c.own.lost.Load().at.After(first))
	require.Zero(t, c.own.lost.Load().floor, "of the second one it is not known what the bucket had")
}

// While another process has its name an ingester misses what that one takes: up to when it is started again, and of all slots that the other one had.
func TestWhoGaveWayHasLostUntilItIsBack(t *testing.T) {
	c, ctx, ended := newMember(t), t.Context(), false
	c.v.end = func() { ended = true }
	mine := slots.Of(1, 2)
	c.own.written.Store(&mine)
	require.NoError(t, os.WriteFile(c.own.registeredFile(), nil, 0o666))
	c.giveWay(gossip.Self{Name: "i", Process: 2, Started: noon})
	require.True(t, ended)
	require.ErrorContains(t, c.superseded(), "began later")
	require.ErrorContains(t, c.own.writeDown(ctx), "began later", "the entry is the other one's")
	require.Error(t, c.write(), "it takes no more")

	require.NoError(t, new(registry.Writer).Write(ctx, c.v.bucket, registry.Entry{Name: "i", Held: slots.Of(2, 3)}, time.Now()))
	c.successor.Store(nil)
	c.own.lost.Store(nil)
	again := time.Now()
	require.NoError(t, c.own.recallLost(ctx))
	require.Equal(t, slots.Of(1, 2, 3), c.own.lost.Load().slots)
	require.False(t, c.own.lost.Load().at.Before(again))
	kept, err := readLost(c.own.registeredFile())
	require.NoError(t, err)
	require.Equal(t, slots.All(), kept.until(noon, nil).slots, "without the registry")
}

// An older copy of a disk lacks what came after it. A crash at any moment of a start makes no such copy of a disk.
func TestAnOlderCopyOfADisk(t *testing.T) {
	t.Parallel() // it takes seconds
	c, ctx := newMember(t), t.Context()
	restart := func() {
		c.own.edition = 0
		c.own.lost.Store(nil)
		c.own.written.Store(nil)
	}
	entry := func() *registry.Entry {
		e, err := registry.Read(ctx, c.v.bucket, "i")
		require.NoError(t, err)
		return e
	}
	require.NoError(t, new(registry.Writer).Write(ctx, c.v.bucket, registry.Entry{Name: "i", Held: slots.Of(1, 2)}, time.Now())) // by a version that did not count
	require.NoError(t, os.WriteFile(c.own.registeredFile(), nil, 0o666))
	for n := range uint64(3) {
		restart()
		require.NoError(t, c.ensureRegistered(ctx))
		require.Nil(t, c.own.lost.Load())
		require.Equal(t, n+1, entry().Edition, "before it takes samples")
	}
	restart()
	require.NoError(t, c.own.countEdition(entry())) // and it crashes before the registry knows
	restart()
	require.NoError(t, c.ensureRegistered(ctx))
	require.Nil(t, c.own.lost.Load())
	require.Equal(t, uint64(5), entry().Edition)

	restart()
	require.NoError(t, os.WriteFile(c.own.editionFile(), []byte("4"), 0o666))
	require.NoError(t, c.own.countEdition(entry())) // and it crashes
	restart()
	require.NoError(t, c.ensureRegistered(ctx))
	require.NotNil(t, c.own.lost.Load(), "the disk remembers")
	require.Equal(t, slots.Of(1, 2), c.own.lost.Load().slots)
	require.Equal(t, uint64(7), entry().Edition)

	// The bucket was away when it started: it is found when the entry is written next.
	restart()
	require.NoError(t, os.WriteFile(c.own.registeredFile(), nil, 0o666))
	require.NoError(t, os.WriteFile(c.own.editionFile(), []byte("6"), 0o666))
	require.NoError(t, c.active())
	require.NoError(t, c.own.writeDown(ctx))
	require.Equal(t, slots.Of(1, 2), entry().Lost)

	// A copy that was made while it ran, longer than an hour before.
	require.NoError(t, c.own.forgetLoss(ctx))
	copied := entry().Edition
	require.NoError(t, c.own.renewEdition(ctx))
	require.Equal(t, copied, entry().Edition, "it is young")
	c.v.flags.ClockSkew = editionAge
	require.NoError(t, c.own.renewEdition(ctx))
	require.Equal(t, copied+1, entry().Edition)
	require.NoError(t, c.own.renewEdition(ctx))
	require.Equal(t, copied+1, entry().Edition)
	restart()
	require.NoError(t, os.WriteFile(c.own.registeredFile(), nil, 0o666))
	require.NoError(t, os.WriteFile(c.own.editionFile(), strconv.AppendUint(nil, copied, 10), 0o666))
	require.NoError(t, c.ensureRegistered(ctx))
	require.NotNil(t, c.own.lost.Load())
}
