package lru_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/lru"
)

// Strict LRU would never hit once the keys exceed the capacity. Eviction is random, so the rates for those cases are
// only lower bounds.
func TestHitRateOfCycleFallsGradually(t *testing.T) {
	const capacity, rounds = 1000, 20
	for _, tc := range []struct {
		name       string
		keys       int
		minHitRate float64
	}{
		{"fits", capacity, 0.95}, // Only the first round misses.
		{"a tenth too large", capacity * 11 / 10, 0.6},
		{"a quarter too large", capacity * 5 / 4, 0.35},
	} {
		t.Run(tc.name, func(t *testing.T) {
			c := lru.New[int, int](10 * capacity)
			hits := 0
			for i := range rounds * tc.keys {
				key := i % tc.keys
				if value, ok := c.Get(key); ok {
					require.Equal(t, key, value)
					hits++
				} else {
					c.Put(key, key, 10)
				}
			}
			require.EqualValues(t, 10*capacity, c.Bytes())
			require.GreaterOrEqual(t, float64(hits)/float64(rounds*tc.keys), tc.minHitRate)
		})
	}
}

func TestEntryInUseOutlivesScan(t *testing.T) {
	c := lru.New[int, int](100)
	misses := 0
	for i := range 20_000 {
		c.Put(i, i, 1)
		if _, ok := c.Get(-1); !ok {
			c.Put(-1, -1, 1)
			misses++
		}
	}
	// With purely random eviction, each put would evict the key -1 with a chance of 1 in 100. The cache instead
	// evicts the less recently used of two random entries.
	require.Less(t, misses, 50, "random eviction would miss 200 times")
}

func TestSize(t *testing.T) {
	c := lru.New[string, int](10)
	c.Put("a", 1, 4)
	c.Put("a", 2, 5)
	c.Put("b", 3, 3)
	require.EqualValues(t, 8, c.Bytes())
	c.DeleteFunc(func(key string) bool { return key == "a" })
	require.EqualValues(t, 3, c.Bytes())
	c.Put("large", 4, 11) // An entry above the limit is stored too, and evicts all others.
	require.EqualValues(t, 11, c.Bytes())
	c.Put("c", 5, 1)
	require.EqualValues(t, 1, c.Bytes())
}
