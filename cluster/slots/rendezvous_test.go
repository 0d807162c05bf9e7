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

func TestRendezvousBalance(t *testing.T) {
	const numKeys = 60_000
	for _, n := range []int{1, 2, 3, 7, 30} {
		counts := map[string]int{}
		names := NewRendezvous(members(n)...)
		for _, k := range keys(numKeys) {
			counts[names.Owner(k)]++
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
	before, after := NewRendezvous(all...), NewRendezvous(slices.Delete(slices.Clone(all), 3, 4)...)
	gained := map[string]int{}
	for _, k := range keys(20_000) {
		oldOwner, newOwner := before.Owner(k), after.Owner(k)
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
	a, b := NewRendezvous(all...), NewRendezvous(append(slices.Clone(all[2:]), all...)...)
	slices.Reverse(all)
	c := NewRendezvous(all...)
	for _, k := range keys(1000) {
		require.Equal(t, a.Owner(k), b.Owner(k))
		require.Equal(t, a.Owner(k), c.Owner(k))
	}
}

// The hash must not change, because different Varve versions must pick the same owner during a rollout.
func TestRendezvousHashStability(t *testing.T) {
	names := NewRendezvous("querier-a", "querier-b", "querier-c")
	var got []string
	for _, k := range keys(6) {
		got = append(got, names.Owner(k))
	}
	require.Equal(t, []string{"querier-c", "querier-c", "querier-a", "querier-b", "querier-a", "querier-c"}, got)
	require.Empty(t, Rendezvous{}.Owner("a"), "no members")
}
