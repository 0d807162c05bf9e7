package cluster

import (
	"context"
	"log/slog"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/cluster/registry"
	"github.com/varvedb/varve/cluster/state"
	"github.com/varvedb/varve/pkg/tenant"
)

// Every registered ingester must confirm, including those that gossip does not know.
func TestCheckNoSamplesBefore(t *testing.T) {
	c, now := newMember(t), time.Now()
	cfg := gossip.DefaultConfig()
	cfg.Self = gossip.Meta{Name: "i", Roles: gossip.Ingester}
	cfg.Listen, cfg.Fast, cfg.Handle = "127.0.0.1:0", true, c.handleCall
	g, err := gossip.Start(cfg, c.log, nil, time.Now)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, g.Close()) })
	c.gossip = g
	c.awaitState(t, gossip.Starting)
	require.NoError(t, c.writeAt("a", now))
	check := func(tenant string, before time.Time) error {
		return c.CheckNoSamplesBefore(t.Context(), tenant, before.UnixMilli())
	}
	require.ErrorContains(t, check("b", now), "still loading")

	c.current.Store(newViews(state.State{RegistryReadAt: now, Entries: []registry.Entry{{Name: "i"}}}))
	require.ErrorContains(t, check("a", now.Add(time.Second)), "i: ingester still has samples")
	require.NoError(t, check("a", now.Add(-3*time.Hour)))
	require.NoError(t, check("b", now.Add(time.Second)))

	c.current.Store(newViews(state.State{RegistryReadAt: now, Entries: []registry.Entry{{Name: "i"}, {Name: "down"}}}))
	require.EqualError(t, check("b", now), "down: unreachable")
}

// FuzzHandleCall checks that no request from another member crashes this one or names an invalid tenant.
func FuzzHandleCall(f *testing.F) {
	for _, seed := range []string{
		`{"tenant":"../a"}`, `{"tenant":"a","no_samples_before":1}`, `{"name":{"yielded":true}}`,
	} {
		f.Add([]byte(seed))
	}
	f.Fuzz(func(t *testing.T, request []byte) {
		c := &Cluster{log: slog.New(slog.DiscardHandler), reloadTombstones: func(_ context.Context, name string) error {
			require.NoError(t, tenant.Validate(name))
			return nil
		}}
		_, _ = c.handleCall(t.Context(), request)
	})
}
