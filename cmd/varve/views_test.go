package main

import (
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/cluster/registry"
	"github.com/varvedb/varve/pkg/slots"
)

var noon = time.Date(2026, 12, 9, 12, 0, 0, 0, time.UTC)

func ingesterMember(name string, alive bool, state gossip.State, since time.Time) gossip.Member {
	return gossip.Member{
		Self:  gossip.Self{Name: name, Zone: "z", Host: "host of " + name, Roles: gossip.Ingester, State: state, GRPC: name + ":9434", Held: slots.Of(1)},
		Alive: alive, Since: since,
	}
}

func TestCandidates(t *testing.T) {
	querier := ingesterMember("querier", true, gossip.Active, noon)
	querier.Roles = gossip.Querier
	full := ingesterMember("full", true, gossip.Active, noon)
	full.Refuses = true
	s := &gossip.Snapshot{Members: []gossip.Member{
		ingesterMember("active", true, gossip.Active, noon),
		ingesterMember("doubted", false, gossip.Active, noon.Add(-9*time.Second)),
		full,
		ingesterMember("gone", false, gossip.Active, noon.Add(-11*time.Minute)),
		ingesterMember("leaving", true, gossip.Leaving, noon),
		ingesterMember("restarts", false, gossip.Active, noon.Add(-9*time.Minute)),
		ingesterMember("starting", true, gossip.Starting, noon),
		querier,
	}}
	member := func(name string, down bool) slots.Member {
		return slots.Member{Name: name, Zone: "z", Host: "host of " + name, Down: down}
	}
	require.Equal(t, []slots.Member{member("active", false), member("doubted", false), member("full", true), member("restarts", true), member("starting", true)}, candidates(s, nil, noon.Add(-time.Hour), noon, 10*time.Minute))

	// Of one that died before this process began gossip says nothing, and the registry does.
	entries := []registry.Entry{{Name: "active"}, {Name: "gone"}, {Name: "restarts, too", Zone: "z", Host: "host of restarts, too"}}
	require.Equal(t, []slots.Member{member("active", false), member("doubted", false), member("full", true), member("restarts", true), member("restarts, too", true), member("starting", true)},
		candidates(s, entries, noon.Add(-9*time.Minute), noon, 10*time.Minute))
	require.Len(t, candidates(s, entries, noon.Add(-11*time.Minute), noon, 10*time.Minute), 5, "it had its time")
}

// A process that has just begun takes those for dead that others have taken for dead long ago: else it would keep places for them, and write two copies only.
func TestLongDeadIngestersAreNotExpected(t *testing.T) {
	entry := func(name string, age time.Duration) registry.Entry {
		return registry.Entry{Name: name, Written: noon.Add(-age)}
	}
	down := func(now time.Time, entries ...registry.Entry) (names []string) {
		for _, m := range candidates(&gossip.Snapshot{}, entries, now, now, 10*time.Minute) {
			require.True(t, m.Down)
			names = append(names, m.Name)
		}
		return names
	}
	joining := entry("joining", 0)
	joining.Joining = true
	dead, restarts, young := entry("dead", 2*time.Hour), entry("restarts", 70*time.Minute), entry("young", 0)
	require.Equal(t, []string{"restarts", "young"}, down(noon, dead, joining, restarts, young))
	require.Equal(t, []string{"dead", "restarts"}, down(noon.Add(5*time.Hour), dead, restarts), "all were away, or the bucket")
}

// A disk that is full for a second, or that has room for a second, is no news: slots would move there and back.
func TestRefusalIsSteady(t *testing.T) {
	r := refusal{}
	at := func(second int, refuses bool) bool {
		return r.note(refuses, noon.Add(time.Duration(second)*time.Second))
	}
	for second := range 20 {
		require.False(t, at(second, second%3 > 0), second)
	}
	require.False(t, at(20, true)) // since 19
	require.False(t, at(28, true))
	require.True(t, at(29, true))
	require.True(t, at(30, false))
	require.True(t, at(35, true))
	require.True(t, at(41, false))
	require.True(t, at(50, false))
	require.False(t, at(51, false))
}

func TestTheCompactorsWorkIsShared(t *testing.T) {
	s := &gossip.Snapshot{Members: []gossip.Member{
		ingesterMember("a", true, gossip.Active, noon),
		ingesterMember("dead", false, gossip.Active, noon),
		ingesterMember("leaving", true, gossip.Leaving, noon),
		ingesterMember("b", true, gossip.Active, noon),
	}}
	require.Equal(t, []string{"a", "b"}, compactorsOf(s), "ingesters do it where nobody else does")
	s.Members[0].Roles |= gossip.Compactor
	require.Equal(t, []string{"a"}, compactorsOf(s))
	s.Members[0].Alive = false
	require.Equal(t, []string{"b"}, compactorsOf(s))
}

func TestHoldersOf(t *testing.T) {
	querier := ingesterMember("querier", true, gossip.Active, noon)
	querier.Roles = gossip.Querier
	s := &gossip.Snapshot{Members: []gossip.Member{
		ingesterMember("active", true, gossip.Active, noon),
		ingesterMember("dead", false, gossip.Active, noon),
		ingesterMember("doubted", false, gossip.Active, noon.Add(time.Minute)),
		ingesterMember("forgotten", false, gossip.Active, noon),
		ingesterMember("leaving", true, gossip.Leaving, noon),
		ingesterMember("left", true, gossip.Left, noon),
		ingesterMember("starting", true, gossip.Starting, noon),
		ingesterMember("young and dead", false, gossip.Active, noon.Add(40*time.Second)),
		ingesterMember("young and doubted", false, gossip.Active, noon.Add(59*time.Second)),
		querier,
	}}
	entries := []registry.Entry{
		{Name: "active", Held: slots.Of(9)},
		{Name: "dead", Held: slots.Of(2)},
		{Name: "doubted", Held: slots.Of(2)},
		{Name: "vanished", Held: slots.Of(3), Written: noon},
		{Name: "starting", Held: slots.Of(4)},
	}
	got := holdersOf(s, entries, noon.Add(30*time.Second), map[string]slots.Set{"active": slots.Of(5)}, noon.Add(time.Minute))
	require.Equal(t, []holder{
		{name: "active", holds: slots.Of(1, 5, 9), says: true, said: slots.Of(1), grpc: "active:9434"},
		{name: "dead", holds: slots.Of(1, 2), gone: true, since: noon, fault: "it does not answer since 2026-12-09T12:00:00Z"},
		{name: "doubted", holds: slots.Of(1, 2), doubt: true, grpc: "doubted:9434"},
		{name: "leaving", holds: slots.Of(1), says: true, said: slots.Of(1), grpc: "leaving:9434"},
		{name: "starting", holds: slots.Of(1, 4), fault: "it is starting"},
		{name: "vanished", holds: slots.Of(3), gone: true, fault: "it is not in the cluster, and did not leave: it was last written down at 2026-12-09T12:00:00Z"},
		{name: "young and dead", holds: slots.Of(1), gone: true, since: noon.Add(40 * time.Second), fault: "it does not answer since 2026-12-09T12:00:40Z"},
		{name: "young and doubted", holds: slots.Of(1), doubt: true, grpc: "young and doubted:9434"},
	}, got)
}

// An ingester that does not own a slot any more takes its first series for a while, from distributors that have not heard of that. A querier that has just begun does not know who
// owned what, and the registry does.
func TestQueriersThatNeverKnewAnOwnerAskIt(t *testing.T) {
	s := &gossip.Snapshot{Members: []gossip.Member{ingesterMember("owner", true, gossip.Active, noon), ingesterMember("owner before", true, gossip.Active, noon)}}
	s.Members[1].Held = slots.Set{}
	got := holdersOf(s, []registry.Entry{{Name: "owner before", Held: slots.Of(5)}}, noon, map[string]slots.Set{"owner": slots.Of(5)}, noon)
	require.Equal(t, []slots.Set{slots.Of(1, 5), slots.Of(5)}, []slots.Set{got[0].holds, got[1].holds})
	require.Empty(t, got[1].said, "it has nothing yet")
}

// Who owned a slot within the last half minute is asked, too, however often owners changed since.
func TestOwnersOfBeforeAreAskedForAWhile(t *testing.T) {
	set := func(of ...slots.Slot) (s slots.Set) {
		for _, i := range of {
			s.Add(i)
		}
		return s
	}
	start := time.Unix(1_000_000, 0)
	owned := map[string]slots.Set{"b": set(1), "c": set(2)}
	before := []formerOwners{
		{map[string]slots.Set{"a": set(1), "b": set(2)}, start},
		{map[string]slots.Set{"b": set(2, 3), "d": set(1)}, start.Add(10 * time.Second)},
	}
	require.Equal(t, map[string]slots.Set{"a": set(1), "b": set(1, 2, 3), "c": set(2), "d": set(1)}, ownedLately(owned, stillAsked(before, start.Add(30*time.Second))))
	require.Equal(t, map[string]slots.Set{"b": set(1, 2, 3), "c": set(2), "d": set(1)}, ownedLately(owned, stillAsked(before, start.Add(31*time.Second))))
	require.Equal(t, owned, ownedLately(owned, stillAsked(before, start.Add(time.Minute))))
	require.Len(t, owned, 2, "what is owned now stays what it is")
	require.Len(t, before, 2)
}

// An ingester that comes back with an empty disk is no copy of what it had; one that never had anything is nobody to wait for.
func TestHoldersThatAreNewOrLostTheirDisk(t *testing.T) {
	fresh := func(name string) gossip.Member {
		m := ingesterMember(name, true, gossip.Starting, noon)
		m.Fresh, m.Held = true, slots.Set{}
		return m
	}
	lost := func(name string) gossip.Member {
		m := ingesterMember(name, true, gossip.Active, noon)
		m.Lost = true
		return m
	}
	again := lost("lost, once more")
	again.Started = noon
	s := &gossip.Snapshot{Members: []gossip.Member{fresh("back"), lost("lost"), ingesterMember("lost long ago", true, gossip.Active, noon), lost("lost, not read yet"), again, fresh("new"), fresh("new, written down")}}
	entries := []registry.Entry{
		{Name: "back", Held: slots.Of(7)},
		{Name: "lost", Held: slots.Of(1), Lost: slots.Of(1, 7), LostAt: noon.Add(-time.Hour)},
		{Name: "lost long ago", Held: slots.Of(1), Lost: slots.Of(1, 7), LostAt: noon.Add(-time.Hour)},
		{Name: "lost, once more", Held: slots.Of(1), Lost: slots.Of(1), LostAt: noon.Add(-time.Hour), Written: noon.Add(-time.Hour)},
		{Name: "new, written down", Held: slots.All(), Joining: true},
		{Name: "vanished", Held: slots.Of(1), Lost: slots.Of(8), LostAt: noon.Add(-time.Hour)},
	}
	got := holdersOf(s, entries, noon, map[string]slots.Set{"new": slots.Of(5)}, noon)
	require.Equal(t, []holder{
		{name: "back", holds: slots.Of(7), fault: "it is starting"},
		{name: "lost", holds: slots.Of(1), says: true, said: slots.Of(1), lost: slots.Of(1, 7), since: noon.Add(-time.Hour), grpc: "lost:9434"},
		{name: "lost long ago", holds: slots.Of(1), says: true, said: slots.Of(1), grpc: "lost long ago:9434"},
		{name: "lost, not read yet", holds: slots.Of(1), says: true, said: slots.Of(1), lost: slots.All(), grpc: "lost, not read yet:9434"},
		{name: "lost, once more", holds: slots.Of(1), says: true, said: slots.Of(1), lost: slots.All(), grpc: "lost, once more:9434"},
		{name: "vanished", holds: slots.Of(1, 8), gone: true, fault: "it is not in the cluster, and did not leave: it was last written down at 0001-01-01T00:00:00Z"},
	}, got)
}

// An ingester that starts for the first time and does not get to its end keeps no places from those who are there.
func TestNewIngestersOwnNothingYet(t *testing.T) {
	fresh := ingesterMember("fresh", true, gossip.Starting, noon)
	fresh.Fresh = true
	s := &gossip.Snapshot{Members: []gossip.Member{fresh}}
	owners := func(entries ...registry.Entry) int { return len(candidates(s, entries, noon, noon, time.Hour)) }
	require.Zero(t, owners())
	require.Zero(t, owners(registry.Entry{Name: "fresh", Joining: true}))
	require.Equal(t, 1, owners(registry.Entry{Name: "fresh"}), "it comes back with an empty disk")
	s.Members[0].State = gossip.Active
	require.Equal(t, 1, owners())
}

func TestStranded(t *testing.T) {
	member := func(name string) slots.Member { return slots.Member{Name: name, Host: name} }
	members := []slots.Member{member("a"), member("b"), member("c")}
	require.Zero(t, stranded(members, "a", 3))
	members[1].Down = true
	require.Equal(t, slots.Count, stranded(members, "a", 3))
	require.Equal(t, slots.Count, stranded(members[:1], "a", 1))
	require.Zero(t, stranded(members, "b", 2))
}

// Who says good-bye has removed its entry before: one that was read earlier says nothing any more.
func TestEntriesOfThoseWhoLeft(t *testing.T) {
	s := &gossip.Snapshot{Left: map[string]time.Time{"a": noon}}
	entries := []registry.Entry{{Name: "a", Held: slots.Of(1)}, {Name: "b", Held: slots.Of(1)}}
	require.Equal(t, entries[1:], standing(entries, noon.Add(-time.Second), s))
	require.Equal(t, entries, standing(entries, noon.Add(time.Second), s), "there is a new one of that name")
}

func TestLossOfADisk(t *testing.T) {
	require.Nil(t, lossOf(nil, noon), "it is new, or has left")
	require.Nil(t, lossOf(&registry.Entry{Held: slots.All(), Joining: true}, noon), "it never had anything")
	require.Nil(t, lossOf(&registry.Entry{}, noon))
	twice := lossOf(&registry.Entry{Held: slots.Of(1), Floor: 6, Lost: slots.Of(2), LostAt: noon.Add(-time.Hour), LostFloor: 5}, noon)
	require.Equal(t, &lostSlots{slots.Of(1, 2), noon, 5}, twice)

	file := filepath.Join(t.TempDir(), "registered")
	for _, l := range []*lostSlots{nil, twice} {
		require.NoError(t, l.save(file))
		got, err := readLost(file)
		require.NoError(t, err)
		require.Equal(t, l, got)
	}
	for _, content := range []string{"{", `{"lost":"zz"}`, `{"lost":"00"}`} {
		require.NoError(t, os.WriteFile(file, []byte(content), 0o666))
		_, err := readLost(file)
		require.ErrorContains(t, err, file)
	}
}

func TestWholeSince(t *testing.T) {
	ab, b := []holder{{name: "a"}, {name: "b"}}, []holder{{name: "b"}}
	later, moved := noon.Add(time.Hour), noon.Add(-time.Hour)
	require.Equal(t, noon, wholeSince(nil, ab, time.Time{}, moved, noon), "what was before it began it cannot know")
	require.Equal(t, noon, wholeSince(ab, ab, noon, moved, later))
	require.Equal(t, noon, wholeSince(b, ab, noon, moved, later), "one more")
	require.Equal(t, later, wholeSince(ab, b, noon, moved, later), "one left")

	holds := func(process uint64, held ...slots.Slot) []holder {
		return []holder{{name: "a", says: process != 0, said: slots.Of(held...), by: process}}
	}
	restarts := holds(0)
	require.Equal(t, noon, wholeSince(holds(1, 1, 2), restarts, noon, moved, later), "it restarts")
	require.Equal(t, noon, wholeSince(restarts, holds(2, 1, 2, 3), noon, moved, later), "it has what it had")
	require.Equal(t, later, wholeSince(restarts, holds(2, 1), noon, moved, later), "the rest is in the bucket only")

	// It goes on, and holds a slot no longer that moved to others: these have what came since.
	moved = noon.Add(-time.Hour)
	require.Equal(t, noon, wholeSince(holds(1, 1, 2), holds(1, 1), noon, moved, later), "what it had is older than what was sure before")
	moved = noon.Add(time.Minute)
	require.Equal(t, moved.Add(lately), wholeSince(holds(1, 1, 2), holds(1, 1), noon, moved, later))
	require.Equal(t, noon, wholeSince(holds(1, 1), holds(1, 1, 2), noon, moved, later))
}

// A process with another bucket than the others, or with that of another cluster, would answer without what they have, or be reckoned with for what it never gets.
func TestWhoHasStrayed(t *testing.T) {
	at := func(name string, state gossip.State) gossip.Member { return ingesterMember(name, true, state, noon) }
	s := &gossip.Snapshot{Members: []gossip.Member{at("a", gossip.Active), at("b", gossip.Active), at("me", gossip.Active), at("new", gossip.Starting)}}
	in := func(cluster string, names ...string) (entries []registry.Entry) {
		for _, name := range names {
			entries = append(entries, registry.Entry{Name: name, Cluster: cluster})
		}
		return entries
	}
	for name, c := range map[string]struct {
		s       *gossip.Snapshot
		entries []registry.Entry
		fault   string
	}{
		"all is well":                          {s, in("mine", "a", "b", "me"), ""},
		"an earlier version wrote it":          {s, in("", "a", "b"), ""},
		"one was forgotten a moment ago":       {s, in("mine", "a"), ""},
		"the others are in another bucket":     {s, in("mine", "me"), "another one than that of a, b"},
		"nobody is there yet":                  {&gossip.Snapshot{}, nil, ""},
		"the others start":                     {&gossip.Snapshot{Members: s.Members[2:]}, nil, ""},
		"the bucket is another cluster's":      {&gossip.Snapshot{}, in("theirs", "x"), `ingester x wrote itself down there for "theirs", and this one is of "mine"`},
		"it has another name since this start": {&gossip.Snapshot{}, in("theirs", "me"), ""},
		"the bucket is also another cluster's": {s, append(in("mine", "a", "b"), in("theirs", "x")...), "another cluster"},
	} {
		err := strayed(c.s, c.entries, "me", "mine")
		if c.fault == "" {
			require.NoError(t, err, name)
			continue
		}
		require.ErrorContains(t, err, c.fault, name)
	}
}
