package head_test

import (
	"math"
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/ingester/head"
)

func TestDividedRangeRespectsMaxBlocks(t *testing.T) {
	t.Parallel()
	options := testOptions()
	options.MaxBlocks = 1
	h, err := head.Open(t.Context(), t.TempDir(), options)
	require.NoError(t, err)
	defer h.Close()
	fillRandomly(t, rand.New(rand.NewPCG(1, 0)), h)

	cut := cutBefore(math.MaxInt64)
	cut.BlockWidth = func(int64) int64 { return 1 << 50 }
	cut.MaxBlockBytes = 1
	require.ErrorContains(t, h.Cut(t.Context(), cut), "cannot write another block")
	require.Empty(t, h.Blocks())
	cut.MaxBlockBytes = 0
	require.NoError(t, h.Cut(t.Context(), cut))
	require.Len(t, h.Blocks(), 1)
}
