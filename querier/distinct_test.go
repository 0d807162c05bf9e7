package querier

import (
	"math"
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/budget"
)

func TestCountDistinctAtAnyMemoryLimit(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 2))
	for range 30 {
		var hashes []uint64
		want := map[uint64]bool{}
		for range rng.IntN(10_000) {
			hash := rng.Uint64N(3000)
			if rng.IntN(2) == 0 {
				hash = math.MaxUint64 - hash
			}
			hashes = append(hashes, hash)
			want[hash] = true
		}
		memory := budget.NewPool(1 + rng.Int64N(64<<10)).NewBudget(1 + rng.Int64N(512<<10))
		got, err := countDistinct(memory, func(add func(uint64)) error {
			for _, hash := range hashes {
				add(hash)
			}
			return nil
		})
		require.NoError(t, err)
		require.Equal(t, len(want), got)
		require.Zero(t, memory.Used())
	}
}
