package cluster

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/cluster/registry"
	"github.com/varvedb/varve/cluster/state"
	"github.com/varvedb/varve/proto/clusterpb"
)

// Every registered ingester must confirm, including those that gossip does not know.
func TestCheckDeleted(t *testing.T) {
	t.Parallel()
	c := newMember(t)
	now := time.Now()
	c.serve(t)
	require.NoError(t, c.writeAt("a", now))
	check := func(tenant string, before time.Time) error {
		return c.CheckDeleted(t.Context(), tenant, block.StoredTombstone{To: before.UnixMilli()})
	}
	require.ErrorContains(t, check("b", now), "still loading")

	c.current.Store(newViews(state.State{RegistryReadAt: now, Entries: []registry.Entry{{Name: "i"}}}))
	require.ErrorContains(t, check("a", now.Add(time.Second)), "i: ingester still has samples")
	require.NoError(t, check("a", now.Add(-3*time.Hour)))
	require.NoError(t, check("b", now.Add(time.Second)))

	c.current.Store(newViews(state.State{RegistryReadAt: now, Entries: []registry.Entry{{Name: "i"}, {Name: "down"}}}))
	require.EqualError(t, check("b", now), "down: unreachable")
	require.ErrorContains(t, c.DropTenant(t.Context(), "b"), "down: unreachable")
}

// serve starts a gRPC server for the member's ingester, and announces it in gossip.
func (c *testMember) serve(t *testing.T) *Cluster {
	c.cfg.GossipListenAddress = "127.0.0.1:0"
	c.cfg.GRPCListenAddress = "127.0.0.1:0"
	server, err := New(*c.cfg, Options{Bucket: c.bucket, Ingester: c.ingester, Logger: c.log})
	require.NoError(t, err)
	server.registerServices(nil)
	done := make(chan error, 1)
	go func() { done <- server.grpc.Serve(server.listener) }()
	t.Cleanup(func() {
		server.grpc.Stop()
		require.NoError(t, <-done)
	})
	c.dialOpts = server.dialOpts

	cfg := gossip.DefaultConfig()
	cfg.Listen = "127.0.0.1:0"
	cfg.Self = gossip.Meta{
		Name: "i", Roles: gossip.Ingester, Process: server.processID, GRPC: server.listener.Addr().String(),
	}
	c.gossip, err = gossip.Start(cfg, c.log, nil, time.Now)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, c.gossip.Close()) })
	c.awaitState(t, gossip.Starting)
	return server
}

func TestCallsToIngesters(t *testing.T) {
	t.Parallel()
	c := newMember(t)
	now := time.Now()
	c.serve(t)
	c.activeSince.Store(&now)
	// This is beyond the default out-of-order window of seven days, so the ingester rejects the sample.
	old := now.Add(-30 * 24 * time.Hour)
	require.NoError(t, c.writeAt("a", now))
	require.NoError(t, c.writeAt("a", old))

	names, err := c.Tenants(t.Context())
	require.NoError(t, err)
	require.Equal(t, []string{"a"}, names)
	rejected, err := c.TooOld(t.Context(), "a")
	require.NoError(t, err)
	// TooOld divides by the replication factor of 3 and rounds up, so one sample stays one.
	require.Equal(t, c.ingester.TooOld("a"), rejected)
	require.Equal(t, old.UnixMilli(), rejected.MinTime)
}

// Under load, gossip declares members dead that are not.
func TestCallReachesSuspectMember(t *testing.T) {
	t.Parallel()
	c := newMember(t)
	c.serve(t)
	m := *c.gossip.Membership().Get("i")
	m.Alive = false
	m.Since = time.Now()
	_, err := call(t.Context(), c.Cluster, m, memberClient.Tenants, &clusterpb.Empty{})
	require.NoError(t, err)

	// A dead member is still called for only ten seconds; see state.IsSuspect.
	m.Since = m.Since.Add(-time.Minute)
	_, err = call(t.Context(), c.Cluster, m, memberClient.Tenants, &clusterpb.Empty{})
	require.EqualError(t, err, "i: unreachable")
}

// No request from another member may crash this one or name an invalid tenant.
func TestInvalidCalls(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct {
		name   string
		roles  gossip.Role
		tenant string
	}{
		{name: "wrong role", roles: gossip.Compactor, tenant: "a"},
		{name: "invalid tenant", roles: gossip.Ingester | gossip.Ruler, tenant: "../a"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			s := memberServer{c: &Cluster{cfg: &Config{Roles: tc.roles}}}
			_, err := s.RuleStates(t.Context(), &clusterpb.TenantRequest{Tenant: tc.tenant})
			require.Error(t, err)
			_, err = s.TooOld(t.Context(), &clusterpb.TenantRequest{Tenant: tc.tenant})
			require.Error(t, err)
			_, err = s.IngestionStatus(t.Context(), &clusterpb.TenantRequest{Tenant: tc.tenant})
			require.Error(t, err)
			_, err = s.CheckDeleted(t.Context(), &clusterpb.DeletionRequest{Tenant: tc.tenant})
			require.Error(t, err)
			_, err = s.DropTenant(t.Context(), &clusterpb.TenantRequest{Tenant: tc.tenant})
			require.Error(t, err)
			// Tenants takes no tenant. It fails in both cases because the Cluster has no ingester.
			_, err = s.Tenants(t.Context(), &clusterpb.Empty{})
			require.Error(t, err)
			_, err = s.ReloadTombstones(t.Context(), &clusterpb.TenantRequest{Tenant: "../a"})
			require.Error(t, err)
		})
	}
}
