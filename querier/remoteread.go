package querier

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

// checkComplete implements RequestOptions.RequireComplete. It returns a series.Invalid error if [mint, maxt] includes a
// day on which matching raw samples have expired, or on which deduplication has removed a label that the request needs,
// or if it overlaps a known loss of samples.
func (f *fanout) checkComplete(ctx context.Context, mint, maxt int64, matchers []*labels.Matcher) (err error) {
	if !requestOptions(ctx).RequireComplete {
		return nil
	}
	defer func() {
		if err != nil {
			err = iterationError(ctx, err)
		}
	}()
	tenantID, err := tenant.FromContext(ctx)
	if err != nil {
		return err
	}
	if lost := f.dataLossWarnings(tenantID, mint, maxt).AsErrors(); len(lost) > 0 {
		return series.Errorf(series.Invalid, "%w; add allow_expired=true to the URL to get those that remain", lost[0])
	}
	if f.compacted == nil {
		return nil
	}
	replicaLabels := slices.Sorted(slices.Values(f.cfg.replicaLabelsFor(tenantID)))
	blocks, err := f.compacted.bucket.Compacted(ctx, tenantID, replicaLabels)
	if err != nil {
		return fmt.Errorf("query bucket: %w", err)
	}
	aggregates := blocks.Fallback[len(blocks.Fallback)-1] // the coarsest resolution outlives the others
	candidates := slices.Concat(blocks.Live, aggregates)
	block.Sort(candidates)
	for _, m := range slices.Backward(candidates) {
		if m.From > maxt || m.To <= mint || m.Err() != nil {
			continue
		}
		expired := m.Resolution == 0 && !m.MayContain(matchers)
		if m.Resolution > 0 {
			isExpired := catalog.ExpiredSeries(m.TimeRange(), blocks.Live, []*block.Manifest{m}, matchers)
			err := f.compacted.reader.EachAggregated(ctx, tenantID, m, matchers, isExpired, m.TimeRange(),
				func(labels.Labels, int64, int64) { expired = true })
			if err != nil {
				return err
			}
		}
		if expired {
			return incompleteError(m, "raw samples of %s have expired", block.Selector(matchers))
		}
		for _, name := range m.ReplicaLabels {
			selects := func(lm *labels.Matcher) bool { return lm.Name == name && lm.String() != name+`=~".*"` }
			if m.Resolution == 0 && (requestOptions(ctx).NoDedup || slices.ContainsFunc(matchers, selects)) {
				return incompleteError(m, "HA deduplication has removed the label %s", name)
			}
		}
	}
	return nil
}

func incompleteError(m *block.Manifest, format string, args ...any) error {
	return series.Errorf(series.Invalid, "%s before %s; start the read at that time, or add allow_expired=true to the "+
		"URL to get the samples that remain", fmt.Sprintf(format, args...), time.UnixMilli(m.To).UTC().Format(time.RFC3339))
}
