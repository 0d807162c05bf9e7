package build

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/downsample"
)

// At 1h, "large" is essential: it has 240 samples per row (largeReduction is 40), and more than essentialSamples. The
// others rank by bytes per sample saved, so the running totals are 1000, 1020, 1520 and 1530 bytes.
func TestChooseMetrics(t *testing.T) {
	all := []metricCost{
		{metric: "sparse", samples: 24, rows: 24, bytes: 10},
		{metric: "noisy", samples: 5760, rows: 24, bytes: 500},
		{metric: "constant", samples: 5760, rows: 24, bytes: 20},
		{metric: "large", samples: 5_760_000, rows: 24_000, bytes: 1000},
	}
	fine, coarse := downsample.Resolutions[0], downsample.Coarsest()
	for _, c := range []struct {
		name  string
		res   downsample.Resolution
		limit int64
		want  []string
	}{
		{"an essential metric needs no budget", coarse, 0, []string{"large"}}, // Too slow to scan without aggregates.
		{"nothing is essential at 5m", fine, 0, nil},
		{"the cheapest comes next", coarse, 1100, []string{"large", "constant"}},
		{"one byte short of all", coarse, 1529, []string{"large", "constant", "noisy"}},
		{"all fit", coarse, 1530, []string{"large", "constant", "noisy", "sparse"}},
	} {
		t.Run(c.name, func(t *testing.T) {
			costs := slices.Clone(all)
			essential := rank(costs, c.res)
			var got []string
			for _, cost := range costs[:affordable(costs, essential, c.limit)] {
				got = append(got, cost.metric)
			}
			require.Equal(t, c.want, got, "%s within %d bytes", c.res.Name, c.limit)
		})
	}
}
