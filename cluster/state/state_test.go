package state

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/cluster/registry"
	"github.com/varvedb/varve/pkg/slots"
)

var noon = time.Date(2026, 12, 9, 12, 0, 0, 0, time.UTC)

func ingesterMember(name string, alive bool, st gossip.State, since time.Time) gossip.Member {
	meta := gossip.Meta{
		Name: name, Zone: "z", Host: "host-" + name, Roles: gossip.Ingester, State: st,
		GRPC: name + ":9434", Held: slots.Of(1),
	}
	return gossip.Member{Meta: meta, Alive: alive, Since: since}
}

// The output follows the input once that has been stable for 10 seconds.
func TestDebouncer(t *testing.T) {
	d := Debouncer{}
	at := func(second int, input bool) bool {
		return d.Update(input, noon.Add(time.Duration(second)*time.Second))
	}
	for second := range 20 {
		require.False(t, at(second, second%3 > 0), second)
	}
	require.False(t, at(20, true)) // The input has been true since second 19.
	require.False(t, at(28, true))
	require.True(t, at(29, true))
	require.True(t, at(30, false))
	require.True(t, at(35, true))
	require.True(t, at(41, false))
	require.True(t, at(50, false))
	require.False(t, at(51, false))
}

// A former owner keeps its slots for HandoverPeriod, 30 seconds inclusive, after the time in its Ownership.
func TestHandoverPeriod(t *testing.T) {
	start := time.Unix(1_000_000, 0)
	owned := map[string]slots.Set{"b": slots.Of(1), "c": slots.Of(2)}
	former := []Ownership{
		{map[string]slots.Set{"a": slots.Of(1), "b": slots.Of(2)}, start},
		{map[string]slots.Set{"b": slots.Of(2, 3), "d": slots.Of(1)}, start.Add(10 * time.Second)},
	}
	require.Equal(t, map[string]slots.Set{"a": slots.Of(1), "b": slots.Of(1, 2, 3), "c": slots.Of(2), "d": slots.Of(1)},
		recentlyOwned(owned, inHandover(former, start.Add(30*time.Second))))
	require.Equal(t, map[string]slots.Set{"b": slots.Of(1, 2, 3), "c": slots.Of(2), "d": slots.Of(1)},
		recentlyOwned(owned, inHandover(former, start.Add(31*time.Second))))
	require.Equal(t, owned, recentlyOwned(owned, inHandover(former, start.Add(time.Minute))))
	require.Len(t, owned, 2, "inputs must not be modified")
	require.Len(t, former, 2)
}

func TestUnwritableWithout(t *testing.T) {
	member := func(name string) slots.Member { return slots.Member{Name: name, Host: name} }
	members := []slots.Member{member("a"), member("b"), member("c")}
	// The last argument is the replication factor. A write needs a majority of that many owners.
	require.Zero(t, UnwritableWithout(members, "a", 3))
	members[1].Down = true
	// With b down, removing a leaves only c, and the quorum is two. Removing b itself (last case) leaves a and c.
	require.Equal(t, slots.Count, UnwritableWithout(members, "a", 3))
	require.Equal(t, slots.Count, UnwritableWithout(members[:1], "a", 1))
	require.Zero(t, UnwritableWithout(members, "b", 2))
}

func TestWithoutDeparted(t *testing.T) {
	s := &gossip.Membership{Left: map[string]time.Time{"a": noon}}
	entries := []registry.Entry{{Name: "a", Held: slots.Of(1)}, {Name: "b", Held: slots.Of(1)}}
	require.Equal(t, entries[1:], withoutDeparted(entries, noon.Add(-time.Second), s))
	require.Equal(t, entries, withoutDeparted(entries, noon.Add(time.Second), s), "registered again after leaving")
}

func TestCompleteSince(t *testing.T) {
	// The result is the time before which samples may exist only in the bucket.
	// The arguments are the replicas before and after, the previous result, the last time that slots moved, and now.
	ab := []Replica{{Name: "a"}, {Name: "b"}}
	b := []Replica{{Name: "b"}}
	later := noon.Add(time.Hour)
	moved := noon.Add(-time.Hour)
	require.Equal(t, noon, completeSince(nil, ab, time.Time{}, moved, noon), "first observation")
	require.Equal(t, noon, completeSince(ab, ab, noon, moved, later))
	require.Equal(t, noon, completeSince(b, ab, noon, moved, later), "replica added")
	require.Equal(t, later, completeSince(ab, b, noon, moved, later), "replica removed")

	// holds returns one ingester whose process with the given ID reports the held slots. ID 0 means it is not serving.
	holds := func(process uint64, held ...slots.Slot) []Replica {
		return []Replica{{Name: "a", reporting: process != 0, reported: slots.Of(held...), reportedBy: process}}
	}
	// The next three calls share restarting. The first modifies it: it inherits process 1 and its slots 1 and 2, with
	// which the other two compare the new process.
	restarting := holds(0)
	require.Equal(t, noon, completeSince(holds(1, 1, 2), restarting, noon, moved, later), "restarting")
	require.Equal(t, noon, completeSince(restarting, holds(2, 1, 2, 3), noon, moved, later), "restarted with all slots")
	require.Equal(t, later, completeSince(restarting, holds(2, 1), noon, moved, later), "restarted with fewer slots")

	// A running ingester drops a slot that has moved. Its new owners have all samples from HandoverPeriod after the
	// move, so the result advances only that far, and never goes back. Gaining a slot changes nothing.
	require.Equal(t, noon, completeSince(holds(1, 1, 2), holds(1, 1), noon, moved, later), "slot moved long ago")
	moved = noon.Add(time.Minute)
	require.Equal(t, moved.Add(HandoverPeriod), completeSince(holds(1, 1, 2), holds(1, 1), noon, moved, later))
	require.Equal(t, noon, completeSince(holds(1, 1), holds(1, 1, 2), noon, moved, later))
}

func TestCountDistributors(t *testing.T) {
	member := func(roles gossip.Role, alive bool, state gossip.State, since time.Duration) gossip.Member {
		return gossip.Member{Meta: gossip.Meta{Roles: roles, State: state}, Alive: alive, Since: noon.Add(-since)}
	}
	const both = gossip.Distributor | gossip.Ingester
	active := member(both, true, gossip.Active, 0)
	for _, c := range []struct {
		name    string
		members []gossip.Member
		want    int
	}{
		{name: "no members", members: nil, want: 0},
		{
			name: "mixed roles",
			members: []gossip.Member{
				member(gossip.Ingester, true, gossip.Active, 0), member(gossip.Distributor, true, gossip.Active, 0), active,
			},
			want: 2,
		},
		{
			name:    "unreachable",
			members: []gossip.Member{member(both, false, gossip.Active, time.Minute), active},
			want:    1,
		},
		// A member that was declared dead less than suspectPeriod ago still counts.
		{name: "suspect", members: []gossip.Member{member(both, false, gossip.Active, time.Second), active}, want: 2},
		{
			name: "starting or leaving",
			members: []gossip.Member{
				member(both, true, gossip.Starting, 0), member(both, true, gossip.Leaving, 0), active,
			},
			want: 1,
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			require.Equal(t, c.want, CountDistributors(&gossip.Membership{Members: c.members}, noon))
		})
	}
}

func TestHeldByPeers(t *testing.T) {
	holds := func(name string, held slots.Set) gossip.Member {
		m := ingesterMember(name, true, gossip.Active, noon)
		m.Held = held
		return m
	}
	s := &gossip.Membership{Members: []gossip.Member{
		holds("a", slots.Of(1)), holds("b", slots.Of(2)), holds("new", slots.Set{}),
	}}
	entries := []registry.Entry{
		{Name: "a", Held: slots.All()}, {Name: "dead", Held: slots.Of(3)}, {Name: "new", Held: slots.All()},
	}
	require.Equal(t, slots.Of(2, 3), HeldByPeers("a", s, entries), "gossip takes precedence over the registry")
	require.Equal(t, slots.Of(1, 2, 3), HeldByPeers("new", s, entries))
}

func TestBoundMissingData(t *testing.T) {
	cfg := Config{ReplicationFactor: 3}
	newest := func(at time.Time) int64 { return at.Add(maxClockSkew).UnixMilli() }
	dead := Replica{Name: "dead", Unreachable: true, since: noon}
	unseen := Replica{Name: "unseen", Unreachable: true}
	lost := Replica{Name: "lost", Lost: slots.Of(1), since: noon}
	alive := Replica{Name: "alive"}
	firstContact := noon.Add(-time.Hour)

	// bounds returns each replica's MissingUntil, which is 0 if there is no bound.
	bounds := func(firstContact *time.Time, replicas ...Replica) (times []int64) {
		boundMissingData(replicas, firstContact, cfg)
		for _, r := range replicas {
			times = append(times, r.MissingUntil)
		}
		return times
	}
	require.Equal(t, []int64{0, newest(noon), newest(noon)}, bounds(&firstContact, alive, dead, lost))
	require.Equal(t, []int64{newest(firstContact)}, bounds(&firstContact, unseen))
	require.Equal(t, []int64{0}, bounds(nil, unseen))
	require.Equal(t, []int64{0, newest(noon), 0}, bounds(&firstContact, dead, lost, unseen),
		"two unreachable ingesters may still be accepting writes together, across a partition")
	require.Equal(t, []int64{0, 0, 0}, bounds(&firstContact, alive, dead, Replica{Name: "suspect", Suspect: true}),
		"the dead and the suspect ingester may still be accepting writes together, across a partition")
}

func TestQueriers(t *testing.T) {
	querier := func(name string, change func(*gossip.Member)) gossip.Member {
		m := gossip.Member{Alive: true, Meta: gossip.Meta{
			Name: name, Roles: gossip.Querier, State: gossip.Active, GRPC: name + ":9434", Version: "1",
		}}
		change(&m)
		return m
	}
	s := &gossip.Membership{Members: []gossip.Member{
		querier("all-in-one", func(m *gossip.Member) { m.Roles |= gossip.Ingester }),
		querier("dead", func(m *gossip.Member) { m.Alive = false }),
		querier("ingester", func(m *gossip.Member) { m.Roles = gossip.Ingester }),
		querier("newer", func(m *gossip.Member) { m.Version = "2" }),
		querier("no-server", func(m *gossip.Member) { m.GRPC = "" }),
		querier("self", func(m *gossip.Member) { m.GRPC = "" }),
		querier("starting", func(m *gossip.Member) { m.State = gossip.Starting }),
	}}
	// The local querier needs no gRPC server. The others must be alive, active, serving and of the same version.
	require.Equal(t, []gossip.Member{s.Members[0], s.Members[5]}, Queriers(s, "self"))
	require.Empty(t, Queriers(s, "ingester"))
}
