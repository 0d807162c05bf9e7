package cluster

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/cluster/registry"
	"github.com/varvedb/varve/pkg/slots"
)

// Recovery removes the entries of a zone that has been down for three hours. Its slots must still not move, even for a
// member that has never seen the zone, until the operator forgets it.
func TestZoneOutageOutlastsRecovery(t *testing.T) {
	t.Parallel()
	c := newMember(t)
	ctx := t.Context()
	c.peers = map[string]*peer{}
	c.cfg.RestartTimeout = 10 * time.Minute
	c.startedAt = time.Now().Add(-4 * time.Hour)
	require.NoError(t, c.markActive())

	diedAt := c.startedAt
	c.put(t, registry.Entry{Name: "c1", Zone: "c", Held: slots.All(), Written: diedAt})
	survivors := &gossip.Membership{}
	for _, name := range []string{"a1", "a2", "b1", "b2"} {
		m := ingesterMember(name, true, gossip.Active, c.startedAt)
		m.Zone = name[:1]
		m.GRPC = ""
		survivors.Members = append(survivors.Members, m)
		uploads := map[string]int64{"c1": diedAt.UnixMilli()}
		c.put(t, registry.Entry{Name: name, Zone: m.Zone, Held: slots.All(), Written: time.Now(), RecoveryUploads: uploads})
	}
	observe := func() clusterStatus {
		require.NoError(t, c.readRegistry(ctx, registry.NewReader(c.bucket)))
		c.updateViews(survivors)
		return c.status(func() error { return nil })
	}
	require.Equal(t, slots.Count, observe().Slots.Degraded)

	c.resolveLosses(ctx)
	require.Nil(t, c.lookup(t, "c1"))
	status := observe()
	require.Equal(t, slots.Count, status.Slots.Degraded)
	require.Len(t, c.ReadView().Members, 4, "queries do not need c1 anymore")
	require.Equal(t, "c1", status.Members[4].Name, "the operator needs the name")
	c.resolveLosses(ctx)
	require.Equal(t, slots.Count, observe().Slots.Degraded)

	_, err := c.forget(ctx, "c1")
	require.NoError(t, err)
	require.Equal(t, slots.Count, observe().Slots.Healthy)
}
