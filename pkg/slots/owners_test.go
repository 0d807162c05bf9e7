package slots

import (
	"fmt"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"pgregory.net/rapid"
)

// cluster returns n members on separate hosts, spread across zones.
func cluster(n, zones int) []Member {
	members := make([]Member, n)
	for i := range members {
		members[i] = Member{Name: fmt.Sprintf("ingester-%d", i), Zone: fmt.Sprintf("zone-%d", i%zones)}
	}
	return members
}

// names returns the owners of each slot by name.
func (o *Owners) names() (out [Count][]string) {
	for slot := range Slot(Count) {
		for _, m := range o.Of(slot) {
			out[slot] = append(out[slot], o.Members()[m].Name)
		}
	}
	return out
}

func drawMembers(t *rapid.T) []Member {
	zones := rapid.IntRange(1, 5).Draw(t, "zones")
	hosts := rapid.IntRange(1, 30).Draw(t, "hosts")
	members := make([]Member, rapid.IntRange(0, 30).Draw(t, "members"))
	for i := range members {
		host := rapid.IntRange(0, hosts-1).Draw(t, "host")
		members[i] = Member{Name: fmt.Sprintf("m%d", i), Zone: fmt.Sprintf("z%d", host%zones), Host: fmt.Sprintf("h%d", host)}
	}
	return members
}

func TestAssignFailureDomains(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		members := drawMembers(t)
		rf := rapid.IntRange(1, 5).Draw(t, "rf")
		zones := map[string]int{}
		hosts := map[string]bool{}
		for _, m := range members {
			if !hosts[m.Host] {
				zones[m.Zone]++
			}
			hosts[m.Host] = true
		}
		// A zone supplies one owner per host, up to its limit.
		// With rf <= 5 and no member down, Assign never has to exceed that limit for a quorum: one full zone and one
		// owner from each other zone already make one.
		perZone := 0
		want := 0
		if len(zones) > 0 {
			perZone = (rf + len(zones) - 1) / len(zones)
		}
		for _, hosts := range zones {
			want += min(hosts, perZone)
		}
		o := Assign(members, rf)
		for slot := range Slot(Count) {
			inZone := map[string]int{}
			onHost := map[string]bool{}
			for _, m := range o.Of(slot) {
				m := o.Members()[m]
				require.False(t, onHost[m.Host], "slot %d has two owners on %s", slot, m.Host)
				onHost[m.Host] = true
				inZone[m.Zone]++
				require.LessOrEqual(t, inZone[m.Zone], perZone)
			}
			require.Len(t, o.Of(slot), min(rf, want))
		}
	})
}

// A join never moves a slot between existing members.
func TestAssignMinimalMovement(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		members := drawMembers(t)
		if len(members) == 0 {
			return
		}
		rf := rapid.IntRange(1, 4).Draw(t, "rf")
		joiner := members[len(members)-1]
		zoneKnown := slices.ContainsFunc(members[:len(members)-1], func(m Member) bool { return m.Zone == joiner.Zone })
		if !zoneKnown {
			return // a new zone changes the per-zone limit
		}
		before := Assign(members[:len(members)-1], rf).names()
		after := Assign(members, rf).names()
		for slot := range Count {
			for _, name := range after[slot] {
				require.True(t, name == joiner.Name || slices.Contains(before[slot], name),
					"slot %d moved to %s when %s joined", slot, name, joiner.Name)
			}
			removed := 0
			for _, name := range before[slot] {
				if !slices.Contains(after[slot], name) {
					removed++
				}
			}
			require.LessOrEqual(t, removed, 1)
		}
	})
}

func TestAssignOrderIndependent(t *testing.T) {
	members := cluster(12, 3)
	want := Assign(members, 3).names()
	slices.Reverse(members)
	duplicate := Member{Name: "ingester-3", Zone: "other"}
	require.Equal(t, want, Assign(append(members, duplicate), 3).names(), "first duplicate must win")
	require.Empty(t, Assign(nil, 3).Of(5))
	sets := Assign(members, 3).Slots()
	total := 0
	for i := range sets {
		total += sets[i].Len()
	}
	require.Equal(t, 3*Count, total)
}

// TestBalance checks and logs the load imbalance for a range of cluster sizes.
// The limits grow with the cluster, because chance matters more when a member has few slots: of 1000 members, each has
// about three.
// They are empirical bounds for these member names, not guarantees of Assign.
func TestBalance(t *testing.T) {
	const rf = 3
	nodes := make([]int, Count) // number of monitored GPU servers in each slot, a measure of its load
	for i := range 100_000 {
		nodes[nodeSlot("anonymous", fmt.Sprintf("cluster-%d", i%7), fmt.Sprintf("gpu-node-%05d", i))]++
	}
	t.Logf("nodes in a slot: %d to %d", slices.Min(nodes), slices.Max(nodes))
	for _, c := range []struct {
		members, zones int
		maxRatio       float64 // limit on maximum load / mean load
	}{
		{3, 3, 1.01}, {4, 1, 1.1}, {6, 3, 1.15}, {12, 3, 1.2}, {12, 1, 1.2},
		{30, 3, 1.4}, {48, 3, 1.5}, {100, 4, 1.8}, {300, 3, 2.6}, {1000, 5, 5},
	} {
		members := cluster(c.members, c.zones)
		load := map[string]int{}
		maxLoad := 0
		for slot, owners := range Assign(members, rf).names() {
			for _, name := range owners {
				load[name] += nodes[slot]
				maxLoad = max(maxLoad, load[name])
			}
		}
		mean := float64(rf*100_000) / float64(c.members)

		// Count the replicas that move when a member joins.
		before := Assign(members, rf).names()
		after := Assign(append(slices.Clone(members), Member{Name: "new", Zone: "zone-0"}), rf).names()
		moved := 0
		for slot := range Count {
			for _, name := range after[slot] {
				if !slices.Contains(before[slot], name) {
					moved++
				}
			}
		}
		t.Logf("%4d ingesters, %d zones: max load %.2fx the mean of %7.0f nodes; a join moves %.2f%% (ideal %.2f%%)",
			c.members, c.zones, float64(maxLoad)/mean, mean, 100*float64(moved)/(rf*Count), 100/float64(c.members+1))
		require.LessOrEqual(t, float64(maxLoad)/mean, c.maxRatio, "%d members", c.members)
	}
}

func BenchmarkAssign(b *testing.B) {
	for _, n := range []int{3, 12, 100, 1000} {
		b.Run(fmt.Sprint(n), func(b *testing.B) {
			members := cluster(n, 3)
			for b.Loop() {
				Assign(members, 3)
			}
		})
	}
}

// A down member is replaced only if its slot would otherwise have too few owners for a quorum.
func TestAssignDownMembers(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		members := drawMembers(t)
		rf := rapid.IntRange(1, 5).Draw(t, "rf")
		before := Assign(members, rf).names()
		down := map[string]bool{}
		for i := range members {
			members[i].Down = rapid.Float64Range(0, 1).Draw(t, "down") < 0.3
			down[members[i].Name] = members[i].Down
		}
		after := Assign(members, rf).names()
		for slot := range Slot(Count) {
			remaining := slices.DeleteFunc(slices.Clone(before[slot]), func(name string) bool { return down[name] })
			got := after[slot]
			if len(got) < len(remaining) || !slices.Equal(got[:len(remaining)], remaining) {
				t.Fatalf("slot %d: previous owners %v, still up %v, got %v", slot, before[slot], remaining, got)
			}
			if len(remaining) >= rf/2+1 && len(got) != len(remaining) {
				t.Fatalf("slot %d: quorum %v is up, but owners changed to %v", slot, remaining, got)
			}
			hosts := map[string]bool{}
			for _, name := range got {
				if down[name] {
					t.Fatalf("slot %d: %s is down and an owner", slot, name)
				}
				i := slices.IndexFunc(members, func(m Member) bool { return m.Name == name })
				if hosts[members[i].Host] {
					t.Fatalf("slot %d: two owners on %s", slot, members[i].Host)
				}
				hosts[members[i].Host] = true
			}
		}
	})
}
