package querier

import (
	"context"
	"fmt"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/querier/plan"
)

// Only scans read aggregates. PromQL that needs raw samples omits the days on which they have expired, and warns.

type expiryWarningKey struct{}

// withExpiryWarning returns a context in which Select warns if it omits series that only have aggregates.
func withExpiryWarning(ctx context.Context) context.Context {
	return context.WithValue(ctx, expiryWarningKey{}, true)
}

// warnIfExpired adds the warning that withExpiryWarning asks for to set.
func (f *fanout) warnIfExpired(
	ctx context.Context, set storage.SeriesSet, hints *storage.SelectHints, matchers []*labels.Matcher,
) storage.SeriesSet {
	if ctx.Value(expiryWarningKey{}) == nil || f.compacted == nil || hints == nil || f.ingestersCover(hints.Start) {
		return set
	}
	tenantID, replicaLabels, ok := f.compacted.eligible(ctx)
	if !ok {
		return set
	}
	blocks, err := f.compacted.compactedBlocks(ctx, tenantID, replicaLabels)
	if err != nil {
		return set // It reports an unavailable bucket itself.
	}
	req := plan.Request{Scan: plan.Select(matchers, replicaLabels)}
	days := req.DownsampledOnlyRanges(blocks, plan.SplitRanges(blocks, hints.Start, hints.End))
	if len(days) == 0 {
		return set
	}
	format := func(t int64) string { return time.UnixMilli(t).UTC().Format(time.RFC3339) }
	return warningSet{set, fmt.Errorf(
		"%w: the query needs raw samples of %s, and omits those that have expired from %s to %s",
		annotations.PromQLWarning, block.Selector(req.Matchers), format(days[0].From), format(days[len(days)-1].To))}
}

// warningSet adds a warning to a set.
type warningSet struct {
	storage.SeriesSet
	warning error
}

func (s warningSet) Warnings() annotations.Annotations {
	var annos annotations.Annotations
	annos.Merge(s.SeriesSet.Warnings())
	return annos.Add(s.warning)
}
