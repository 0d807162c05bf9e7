package slots

import (
	"fmt"
	"math"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
)

func keys(n int) (all []string) {
	for i := range n {
		all = append(all, fmt.Sprintf("tenant/%026d", i))
	}
	return all
}

func members(n int) (all []string) {
	for i := range n {
		all = append(all, fmt.Sprintf("querier-%d", i))
	}
	return all
}

// owner returns the member that owns key, or "" if there is none.
func owner(r Rendezvous, key string) string {
	for _, name := range r {
		if r.Owns(key, name) {
			return name
		}
	}
	return ""
}

func TestRendezvousBalance(t *testing.T) {
	const numKeys = 60_000
	for _, n := range []int{1, 2, 3, 7, 30} {
		counts := map[string]int{}
		names := Rendezvous(members(n))
		for _, k := range keys(numKeys) {
			counts[owner(names, k)]++
		}
		require.Len(t, counts, n)
		mean := float64(numKeys) / float64(n)
		for name, count := range counts {
			require.InDelta(t, mean, count, 5*math.Sqrt(mean), "%s of %d", name, n) // five standard deviations
		}
	}
}

func TestRendezvousMinimalMovement(t *testing.T) {
	all := members(8)
	before := Rendezvous(all)
	after := Rendezvous(slices.Delete(slices.Clone(all), 3, 4))
	gained := map[string]int{}
	for _, k := range keys(20_000) {
		oldOwner := owner(before, k)
		newOwner := owner(after, k)
		if oldOwner != all[3] {
			require.Equal(t, oldOwner, newOwner, "key moved between remaining members")
			continue
		}
		gained[newOwner]++
	}
	require.Len(t, gained, 7, "keys must spread over all remaining members")
}

func TestRendezvousOrderIndependent(t *testing.T) {
	all := members(5)
	a := Rendezvous(slices.Clone(all))
	b := Rendezvous(slices.Concat(all[2:], all[:2]))
	slices.Reverse(all)
	c := Rendezvous(all)
	for _, k := range keys(1000) {
		require.Equal(t, owner(a, k), owner(b, k))
		require.Equal(t, owner(a, k), owner(c, k))
	}
}

// The hash must not change, because different Varve versions must pick the same owner during a rollout.
func TestRendezvousHashStability(t *testing.T) {
	names := Rendezvous{"querier-a", "querier-b", "querier-c"}
	var got []string
	for _, k := range keys(6) {
		got = append(got, owner(names, k))
	}
	require.Equal(t, []string{"querier-c", "querier-c", "querier-a", "querier-b", "querier-a", "querier-c"}, got)
	require.Empty(t, owner(Rendezvous{}, "a"), "no members")
}
