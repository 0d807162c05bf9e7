package plan

import (
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
)

// At any depth of nesting, the steps of a subquery are ordered and include all that an outer range contains.
func TestSparseSteps(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 2))
	sparse := 0
	for range 2000 {
		start := rng.Int64N(2000) - 1000
		outer := Steps{Start: start, End: start + rng.Int64N(1000), Step: 1 + rng.Int64N(300)}
		for range 3 { // levels of nesting
			w := Window{Steps: outer, Offset: rng.Int64N(40) - 20, Range: 1 + rng.Int64N(40)}
			// dense has every step of the subquery, aligned to multiples of its interval as in Prometheus. inner is
			// sparse if it omits steps that lie between the outer ranges.
			dense := Steps{Start: outer.Start - w.Offset - w.Range + 1, End: outer.At(outer.Len()-1) - w.Offset}
			dense.Step = 1 + rng.Int64N(20)
			for dense.Start%dense.Step != 0 {
				dense.Start++
			}
			if dense.End < dense.Start {
				break
			}
			inner := dense.within(w.Spans())
			if inner != dense {
				sparse++
			}

			var times []int64
			for i := range inner.Len() {
				at := inner.At(i)
				require.True(t, at%dense.Step == 0 && dense.Start <= at && at <= dense.End)
				require.True(t, inner.Ceil(at) == i && inner.Ceil(at+1) == i+1)
				times = append(times, at)
			}
			require.True(t, slices.IsSorted(times))
			for i := range outer.Len() {
				end := outer.At(i) - w.Offset
				for k := dense.Ceil(end - w.Range + 1); dense.At(k) <= end; k++ {
					_, found := slices.BinarySearch(times, dense.At(k))
					require.True(t, found)
				}
			}
			outer = inner
		}
	}
	require.Greater(t, sparse, 1000, "too few cases had sparse steps")
}
