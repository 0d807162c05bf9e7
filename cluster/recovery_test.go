package cluster

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/cluster/registry"
	"github.com/varvedb/varve/cluster/state"
	"github.com/varvedb/varve/pkg/slots"
)

// Data loss is cleared from the registry once every peer has uploaded all its data (a recovery upload) and queriers
// have had time to see it. The test covers each kind of state.Loss: a running ingester that lost data, an abandoned
// ingester and an under-replication marker. The local ingester is "i".
func TestDataLossRecovery(t *testing.T) {
	t.Parallel()
	c := newMember(t)
	ctx := t.Context()
	now := c.cfg.Now()
	registered := func(name string) *registry.Entry { return c.lookup(t, name) }
	// uploads maps the name of each loss for which the peer has uploaded its data to the time of that loss.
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
	require.NoError(t, c.markActive())
	require.NoError(t, c.write())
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
	require.NotNil(t, registered("abandoned"), `ingester "lost" has not uploaded its data yet`)
	putLostPeer(map[string]int64{"abandoned": now.UnixMilli(), markerName("x"): now.UnixMilli()})
	// From here on, clearing a loss takes two calls of resolveLosses, an hour apart. The first one that finds all
	// uploads complete starts the wait.
	c.cfg.VisibleAfter = time.Hour
	refresh()
	c.resolveLosses(ctx)
	require.NotNil(t, registered("abandoned"), "uploads are not visible yet")
	c.clockOffset = time.Hour
	refresh()
	c.resolveLosses(ctx)
	require.Nil(t, registered("abandoned"))
	require.NotNil(t, registered(markerName("x")), "the marker was still waiting for the abandoned ingester's upload")
	refresh()
	c.resolveLosses(ctx)
	c.clockOffset += time.Hour
	refresh()
	c.resolveLosses(ctx)
	require.Nil(t, registered(markerName("x")))
	require.NotNil(t, registered("lost"), "must not remove the entry of a running peer")

	// Now the local ingester loses data as well.
	require.NoError(t, c.registration.reportCorruption())
	require.NoError(t, c.registration.writeEntry(ctx))
	at := c.registration.loss.Load().detectedAt.UnixMilli()
	refresh()
	c.resolveLosses(ctx)
	c.clockOffset += time.Hour
	refresh()
	c.resolveLosses(ctx)
	require.NotNil(t, c.registration.loss.Load(), "the peer's upload is pending")
	putLostPeer(map[string]int64{"i": at})
	refresh()
	c.resolveLosses(ctx)
	require.NotNil(t, c.registration.loss.Load())
	c.clockOffset += time.Hour
	refresh()
	c.resolveLosses(ctx)
	require.Nil(t, c.registration.loss.Load(), "the peer's own data loss must not block local recovery")
	require.Empty(t, registered("i").Lost)
	stored, err := readLoss(c.registration.registeredFile())
	require.NoError(t, err)
	require.Nil(t, stored)
}
