package main

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/cluster/registry"
	"github.com/varvedb/varve/pkg/slots"
)

func TestCountDistributors(t *testing.T) {
	member := func(roles gossip.Role, alive bool, state gossip.State, since time.Duration) gossip.Member {
		return gossip.Member{Self: gossip.Self{Roles: roles, State: state}, Alive: alive, Since: noon.Add(-since)}
	}
	both := gossip.Distributor | gossip.Ingester
	for name, c := range map[string]struct {
		members []gossip.Member
		want    int
	}{
		"nobody is known yet":        {nil, 0},
		"those with other roles":     {[]gossip.Member{member(gossip.Ingester, true, gossip.Active, 0), member(both, true, gossip.Active, 0), member(gossip.Distributor, true, gossip.Active, 0)}, 2},
		"one that is lost":           {[]gossip.Member{member(both, false, gossip.Active, time.Minute), member(both, true, gossip.Active, 0)}, 1},
		"one in doubt":               {[]gossip.Member{member(both, false, gossip.Active, time.Second), member(both, true, gossip.Active, 0)}, 2},
		"one that starts, or leaves": {[]gossip.Member{member(both, true, gossip.Starting, 0), member(both, true, gossip.Leaving, 0), member(both, true, gossip.Active, 0)}, 1},
	} {
		require.Equal(t, c.want, countDistributors(&gossip.Snapshot{Members: c.members}, noon), name)
	}
}

func TestHeldBeside(t *testing.T) {
	holds := func(name string, held slots.Set) gossip.Member {
		m := ingesterMember(name, true, gossip.Active, noon)
		m.Held = held
		return m
	}
	s := &gossip.Snapshot{Members: []gossip.Member{holds("a", slots.Of(1)), holds("b", slots.Of(2)), holds("new", slots.Set{})}}
	entries := []registry.Entry{{Name: "a", Held: slots.All()}, {Name: "gone", Held: slots.Of(3)}, {Name: "new", Held: slots.All()}}
	require.Equal(t, slots.Of(2, 3), heldBeside("a", s, entries), "the registry has what they own as well")
	require.Equal(t, slots.Of(1, 2, 3), heldBeside("new", s, entries))
}
