package head_test

import (
	"fmt"
	"math"
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"
)

// The series are created in no order, come and go, and fill several temporary files.
func TestCutOfManySeries(t *testing.T) {
	t.Parallel()
	rng := rand.New(rand.NewPCG(1, 0))
	h := openHead(t, t.TempDir())
	defer h.Close()
	want := samples{}
	for round := range int64(3) {
		var points []point
		for _, i := range rng.Perm(5000)[:3000] {
			metric := []string{"float", "histogram", "a", "b", "c"}[i%5]
			name := named("Hostname", fmt.Sprint(i/50), "__name__", metric, "pod", fmt.Sprint(i/5))
			points = append(points, point{name, round * chunkRange}, point{name, round*chunkRange + 1})
		}
		require.NoError(t, write(h, points...))
		want.expect(points)
		require.NoError(t, h.Checkpoint(t.Context(), math.MaxInt64))
	}
	require.NoError(t, h.Cut(t.Context(), cutBefore(math.MaxInt64)))

	require.Len(t, h.Blocks(), 1)
	got := samples{}
	require.NoError(t, got.addBlock(h.Blocks()[0]))
	require.Len(t, got, len(want))
	require.NoError(t, got.include(want))
	requireSameBlock(t, compactWithTSDB(t, h.Blocks()), h.Blocks()[0]) // No temporary file is left either.
}
