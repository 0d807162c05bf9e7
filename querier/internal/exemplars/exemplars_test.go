package exemplars_test

import (
	"math"
	"math/rand/v2"
	"testing"

	"github.com/prometheus/prometheus/model/exemplar"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/querier/internal/exemplars"
)

// The input includes equal timestamps and NaN values, in random order.
func TestMergeRemovesDuplicates(t *testing.T) {
	x := func(ts int64, value float64, id string) exemplar.Exemplar {
		return exemplar.Exemplar{Labels: labels.FromStrings("trace_id", id), Value: value, Ts: ts, HasTs: true}
	}
	want := []exemplar.Exemplar{
		x(1, math.NaN(), "a"), x(1, math.NaN(), "b"), x(1, 1, "a"), x(1, 1, "b"), x(1, 2, "a"), x(2, 1, "a"),
	}
	// The values are left out, because NaN is not equal to itself. The order of the trace IDs reflects them.
	text := func(all []exemplar.Exemplar) (lines []string) {
		for _, e := range all {
			lines = append(lines, e.Labels.String(), string(rune('0'+e.Ts)))
		}
		return lines
	}
	rnd := rand.New(rand.NewPCG(1, 2))
	for range 100 {
		var all []exemplar.Exemplar
		for range 3 {
			all = append(all, want...)
		}
		rnd.Shuffle(len(all), func(i, j int) { all[i], all[j] = all[j], all[i] })
		a, b := labels.FromStrings("a", "1"), labels.FromStrings("b", "1")
		got := exemplars.Merge([]exemplar.QueryResult{
			{SeriesLabels: a, Exemplars: all[:7]}, {SeriesLabels: b, Exemplars: want[:1]}, {SeriesLabels: a, Exemplars: all[7:]},
		})
		require.Len(t, got, 2)
		require.Equal(t, text(want), text(got[0].Exemplars))
	}
	require.Empty(t, exemplars.Merge(nil))
}
