package cluster

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/cluster/registry"
	"github.com/varvedb/varve/cluster/state"
	"github.com/varvedb/varve/pkg/slots"
)

// Every kind of loss is resolved once all peers' recovery uploads are visible.
func TestDataLossRecovery(t *testing.T) {
	t.Parallel()
	c, ctx := newMember(t), t.Context()
	now := c.cfg.Now()
	registered := func(name string) *registry.Entry { return c.lookup(t, name) }
	putLostPeer := func(uploads map[string]int64) {
		c.put(t, registry.Entry{
			Name: "lost", Held: slots.All(), Lost: slots.All(), LostAt: now, Written: now, RecoveryUploads: uploads,
		})
	}
	refresh := func() {
		entries, err := registry.NewReader(c.bucket).List(ctx)
		require.NoError(t, err)
		ingesters, markers := state.SplitMarkers(entries)
		c.current.Store(newViews(state.State{
			Owned: map[string]slots.Set{"i": slots.Of(1, 2)}, Entries: ingesters, RegistryReadAt: c.cfg.Now(),
			Losses: state.Losses(ingesters, markers, []string{"abandoned"}),
		}))
	}
	refresh()
	require.NoError(t, c.ensureRegistered(ctx))
	require.NoError(t, c.write())
	require.NoError(t, c.markActive())
	require.NoError(t, c.registration.writeEntry(ctx))

	putLostPeer(nil)
	c.put(t, registry.Entry{Name: "abandoned", Held: slots.All(), Written: now.Add(-20 * time.Hour)})
	c.put(t, registry.Entry{Name: markerName("x"), Held: slots.All(), Written: now, UnderReplicated: true})
	refresh()
	losses := c.pendingLosses()
	require.Len(t, losses, 3)
	require.NoError(t, c.uploadForRecovery(ctx, losses))
	require.Empty(t, c.pendingLosses())
	require.NoError(t, c.registration.syncEntry(ctx))
	require.Equal(t, map[string]int64{
		"lost": now.UnixMilli(), "abandoned": now.Add(-20 * time.Hour).UnixMilli(), markerName("x"): now.UnixMilli(),
	}, registered("i").RecoveryUploads)
	c.resolveLosses(ctx)
	require.NotNil(t, registered("abandoned"), "a recovery upload is pending")
	putLostPeer(map[string]int64{"abandoned": now.UnixMilli(), markerName("x"): now.UnixMilli()})
	c.cfg.VisibleAfter = time.Hour
	refresh()
	c.resolveLosses(ctx)
	require.NotNil(t, registered("abandoned"), "uploads are not visible yet")
	c.clockOffset = time.Hour
	refresh()
	c.resolveLosses(ctx)
	require.Nil(t, registered("abandoned"))
	require.NotNil(t, registered(markerName("x")), "the abandoned ingester was still a pending uploader")
	refresh()
	c.resolveLosses(ctx)
	c.clockOffset += time.Hour
	refresh()
	c.resolveLosses(ctx)
	require.Nil(t, registered(markerName("x")))
	require.NotNil(t, registered("lost"), "a running ingester clears its own loss")

	// Now the local ingester loses data as well.
	require.NoError(t, c.registration.reportCorruption())
	require.NoError(t, c.registration.writeEntry(ctx))
	at := c.registration.lost.Load().at.UnixMilli()
	refresh()
	c.resolveLosses(ctx)
	c.clockOffset += time.Hour
	refresh()
	c.resolveLosses(ctx)
	require.NotNil(t, c.registration.lost.Load(), "the peer's upload is pending")
	putLostPeer(map[string]int64{"i": at})
	refresh()
	c.resolveLosses(ctx)
	require.NotNil(t, c.registration.lost.Load())
	c.clockOffset += time.Hour
	refresh()
	c.resolveLosses(ctx)
	require.Nil(t, c.registration.lost.Load(), "overlapping losses must not block each other")
	require.Empty(t, registered("i").Lost)
	stored, err := readLoss(c.registration.registeredFile())
	require.NoError(t, err)
	require.Nil(t, stored)
}
