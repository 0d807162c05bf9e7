package cluster

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/cluster/state"
	"github.com/varvedb/varve/pkg/slots"
)

func TestHealthListsWhatIsDown(t *testing.T) {
	t.Parallel()
	since := time.Date(2026, time.December, 1, 8, 0, 0, 0, time.UTC)
	full := ingesterMember("full", true, gossip.Active, since)
	full.ReadOnly = true
	querier := ingesterMember("querier", false, gossip.Active, since)
	querier.Roles = gossip.Querier

	c := newMember(t)
	c.current.Store(newViews(state.State{
		Gossip: &gossip.Membership{Members: []gossip.Member{
			ingesterMember("dead", false, gossip.Active, since),
			ingesterMember("forgotten", false, gossip.Active, since),
			full,
			ingesterMember("healthy", true, gossip.Active, since),
			querier,
		}},
		Owners:   slots.Assign(nil, 3),
		Replicas: []state.Replica{{Name: "dead", Suspect: true}, {Name: "full"}, {Name: "healthy"}},
	}))
	require.Equal(t, []DownMember{
		{Name: "dead", Roles: "ingester", Reason: "unreachable since 2026-12-01T08:00:00Z"},
		{Name: "full", Roles: "ingester", Reason: "read-only: disk is full or its free space is unknown"},
		{Name: "querier", Roles: "querier", Reason: "unreachable since 2026-12-01T08:00:00Z"},
	}, c.Health().Down)
}
