package build

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/downsample"
)

func TestChooseMetrics(t *testing.T) {
	all := []metricCost{
		{metric: "sparse", samples: 24, rows: 24, bytes: 10},
		{metric: "noisy", samples: 5760, rows: 24, bytes: 500},
		{metric: "constant", samples: 5760, rows: 24, bytes: 20},
		{metric: "large", samples: 5_760_000, rows: 24_000, bytes: 1000},
	}
	fine, coarse := downsample.Resolutions[0], downsample.Coarsest()
	for _, c := range []struct {
		res   downsample.Resolution
		limit int64
		want  []string
	}{
		{coarse, 0, []string{"large"}}, // Too slow to scan without aggregates.
		{fine, 0, nil},
		{coarse, 1100, []string{"large", "constant"}},
		{coarse, 1529, []string{"large", "constant", "noisy"}},
		{coarse, 1530, []string{"large", "constant", "noisy", "sparse"}},
	} {
		costs := slices.Clone(all)
		essential := rank(costs, c.res)
		var got []string
		for _, cost := range costs[:affordable(costs, essential, c.limit)] {
			got = append(got, cost.metric)
		}
		require.Equal(t, c.want, got, "%s within %d bytes", c.res.Name, c.limit)
	}
}
