package scan

import (
	"context"
	"time"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/restriction"
	"github.com/varvedb/varve/pkg/series"
)

// visibleRows returns a mask of the series table rows whose series have not expired for the metric, and that the
// restriction of ctx permits. Every Source is narrowed by it, so nothing can read the samples of other rows.
func (t *SeriesTable) visibleRows(ctx context.Context, metric string) ([]bool, error) {
	r := restriction.FromContext(ctx)
	if len(t.manifest.Expired) == 0 && !r.Applies() {
		return nil, nil
	}
	selector := block.MetricSelector(metric)
	filters := t.manifest.Hidden(selector)
	if r.Applies() {
		var f block.Filter
		for _, permitted := range r.Stored {
			f = append(f, block.Clause{Series: permitted})
		}
		filters = append(filters, append(f, block.Clause{Hidden: true}).Restrict(selector))
	}
	return t.FilterRows(ctx, filters)
}

// checkRestriction fails if the restriction of ctx depends on a label that the series of m no longer have.
func checkRestriction(ctx context.Context, m *block.Manifest) error {
	for _, permitted := range restriction.FromContext(ctx).Stored {
		if name := block.Selector(permitted).Uses(m.ReplicaLabels); name != "" {
			return series.Errorf(series.Invalid,
				"the credential is restricted by the label %s, which HA deduplication has removed from data before %s",
				name, time.UnixMilli(m.To).UTC().Format(time.RFC3339))
		}
	}
	return nil
}
