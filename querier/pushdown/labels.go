package pushdown

import (
	"context"
	"math"

	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/querier/plan"
)

// rowRange locates part of a series. A negative Source refers to StoreSeries[^Source] instead of a file.
type rowRange = scan.RowRange

// LabelValues returns the values of a label among the series that sc selects in ranges.
func LabelValues(
	ctx context.Context, r *scan.Reader, tenant, label string, sc *plan.Scan, ranges []scan.Range,
) (map[string]struct{}, error) {
	sources, found, err := r.Find(ctx, tenant, sc.Matchers, ranges, math.MinInt64, math.MaxInt64, false)
	if err != nil {
		return nil, err
	}
	values := map[string]struct{}{}
	for len(found) > 0 {
		n := 1 // number of consecutive row ranges from the same source
		for n < len(found) && found[n].Source == found[0].Source {
			n++
		}
		column, err := sources[found[0].Source].Table.Column(ctx, label)
		if err != nil {
			return nil, err
		}
		if column != nil {
			seen := make([]bool, len(column.Values))
			for _, s := range found[:n] {
				seen[column.Indexes[s.Row]] = true
			}
			for i, value := range column.Values {
				if seen[i] && value != "" {
					values[value] = struct{}{}
				}
			}
		}
		found = found[n:]
	}
	return values, nil
}
