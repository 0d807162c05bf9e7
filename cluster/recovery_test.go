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
	c, ctx := newMember(t), t.Context()
	now := c.cfg.Now()
	write := func(e registry.Entry) { require.NoError(t, new(registry.Writer).Write(ctx, c.bucket, e, time.Now())) }
	registered := func(name string) *registry.Entry {
		e, err := registry.Read(ctx, c.bucket, name)
		require.NoError(t, err)
		return e
	}
	refresh := func() *views {
		entries, err := registry.NewReader(c.bucket).List(ctx)
		require.NoError(t, err)
		ingesters, markers := state.SplitMarkers(entries)
		v := newViews(state.State{Owned: map[string]slots.Set{"i": slots.Of(1, 2)}, Entries: ingesters, Losses: state.Losses(ingesters, markers, []string{"gone"}), RegistryReadAt: c.cfg.Now()})
		c.current.Store(v)
		return v
	}
	refresh()
	require.NoError(t, c.ensureRegistered(ctx))
	require.NoError(t, c.write())
	require.NoError(t, c.markActive())
	require.NoError(t, c.registration.writeEntry(ctx))

	write(registry.Entry{Name: "lost", Held: slots.All(), Lost: slots.All(), LostAt: now, Written: now})
	write(registry.Entry{Name: "gone", Held: slots.All(), Written: now.Add(-20 * time.Hour)})
	write(registry.Entry{Name: markerName("x"), Held: slots.All(), Written: now, UnderReplicated: true})
	refresh()
	losses := c.pendingLosses()
	require.Len(t, losses, 3)
	require.NoError(t, c.uploadForRecovery(ctx, losses))
	require.Empty(t, c.pendingLosses())
	require.NoError(t, c.registration.syncEntry(ctx))
	require.Equal(t, map[string]int64{"lost": now.UnixMilli(), "gone": now.Add(-20 * time.Hour).UnixMilli(), markerName("x"): now.UnixMilli()}, registered("i").RecoveryUploads)
	c.resolveLosses(ctx)
	require.NotNil(t, registered("gone"), "a recovery upload is pending")
	uploads := map[string]int64{"gone": now.UnixMilli(), markerName("x"): now.UnixMilli()}
	write(registry.Entry{Name: "lost", Held: slots.All(), Lost: slots.All(), LostAt: now, Written: now, RecoveryUploads: uploads})
	c.cfg.VisibleAfter = time.Hour
	refresh()
	c.resolveLosses(ctx)
	require.NotNil(t, registered("gone"), "uploads are not visible yet")
	c.clockOffset = time.Hour
	refresh()
	c.resolveLosses(ctx)
	require.Nil(t, registered("gone"))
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
	write(registry.Entry{Name: "lost", Held: slots.All(), Lost: slots.All(), LostAt: now, Written: now, RecoveryUploads: map[string]int64{"i": at}})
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
