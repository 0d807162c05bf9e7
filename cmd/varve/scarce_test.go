package main

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/cluster/registry"
	"github.com/varvedb/varve/pkg/slots"
	holders "github.com/varvedb/varve/querier/quorum"
)

// What was not on the disk when the power went is with the others only, of whom one may have missed it: queries ask all until it is in the bucket.
func TestCopiesAreScarceAfterALossOfPower(t *testing.T) {
	t.Parallel() // it takes seconds
	c, ctx := newMember(t), t.Context()
	c.v.ingester.Announce(slots.Of(1, 2), time.Time{})
	notes := func() []registry.Entry {
		entries, err := registry.NewReader(c.v.bucket).List(ctx)
		require.NoError(t, err)
		_, notes := apart(entries)
		return notes
	}
	start := func(boot string) {
		c.own.mark.boot = []byte(boot)
		c.own.noticePowerLoss(ctx)
	}
	start("monday")
	start("monday") // after kill -9
	require.NoError(t, c.own.mark.remove())
	start("tuesday") // after a good end
	require.Empty(t, notes())

	up := c.v.bucket.Bucket
	c.v.bucket.Bucket = away{up}
	start("friday")
	c.v.bucket.Bucket = up
	require.NoError(t, c.own.mark.remove(), "there is something to note yet")
	start("friday")
	require.Len(t, notes(), 1)
	require.Equal(t, slots.Of(1, 2), notes()[0].Held)
	start("friday")
	require.NoError(t, c.own.mark.remove())

	require.NoError(t, c.active())
	see := func(answered map[string]int64) *views {
		entries := []registry.Entry{{Name: "i", Held: slots.Of(1)}, {Name: "other", Held: slots.Of(2)}}
		for i := range entries {
			entries[i].Answered = answered
		}
		v := &views{snapshot: &gossip.Snapshot{}, read: &holders.View{}, entries: entries, scarce: notes(), losses: lossesIn(entries, notes(), nil), registryRead: c.v.flags.now()}
		c.current.Store(v)
		return v
	}
	require.False(t, see(nil).sure(c.v.flags))
	c.settle(ctx)
	require.Len(t, notes(), 1, "the others have what they had then")
	see(map[string]int64{scarce("i"): notes()[0].Written.UnixMilli()})
	c.settle(ctx)
	require.Empty(t, notes())
	require.True(t, see(nil).sure(c.v.flags))
}
