package querier

import (
	"context"
	"fmt"
	"maps"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/querier/plan"
)

// backfilledSeries returns the series to read from q instead of the outdated aggregates in r, a single day: those whose
// raw samples are complete. A series whose earlier raw samples have expired keeps its aggregates, and any later samples
// are reported in annos. live lists the tenant's raw blocks.
func (cr *compactedReader) backfilledSeries(
	ctx context.Context, q storage.Querier, req *plan.Request, r scan.Range, live []*block.Manifest,
	annos *annotations.Annotations,
) (backfilled []plan.StoreSeries, err error) {
	mint, maxt := req.Bounds()
	mint, maxt = max(mint, r.TimeRange.From), min(maxt, r.TimeRange.To-1)
	expired := cr.reader.ExpiredSeries(req.Tenant, r.TimeRange, live, []*block.Manifest{r.Manifest}, req.ReplicaLabels)
	if expired == nil {
		return nil, nil
	}
	expired.ID, expired.IDKey = req.IDFunc(), req.IDKey()
	byMetric, annotated := map[string]map[encoding.ID]bool{}, false
	set := q.Select(ctx, false, &storage.SelectHints{Start: mint, End: maxt}, req.QueryMatchers()...)
	for set.Next() {
		s, ls := set.At(), set.At().Labels()
		metric, id := ls.Get(model.MetricNameLabel), expired.ID(ls)
		if byMetric[metric] == nil {
			if byMetric[metric], err = expiredUnderAnyName(ctx, expired, metric, req); err != nil {
				return nil, err
			}
		}
		if !byMetric[metric][id] {
			backfilled = append(backfilled, plan.StoreSeries{From: r.TimeRange.From, To: maxt, Series: asSeries(s)})
		} else if it := s.Iterator(nil); !annotated && it.Seek(mint) != chunkenc.ValNone && it.AtT() <= maxt {
			annotated = true
			annos.Add(fmt.Errorf("%w: samples of %s on %s arrived after the day's raw samples had expired, and are not "+
				"in the aggregates used for this result; set max_source_resolution=0s to read them",
				annotations.PromQLInfo, ls, time.UnixMilli(mint).UTC().Format(time.DateOnly)))
		}
	}
	annos.Merge(set.Warnings())
	return backfilled, set.Err()
}

// expiredUnderAnyName returns the expired series of a metric and of the aliases that req merges with it.
func expiredUnderAnyName(
	ctx context.Context, expired *scan.ExpiredSeries, metric string, req *plan.Request,
) (map[encoding.ID]bool, error) {
	ids, err := expired.IDs(ctx, metric)
	for i := 0; err == nil && i < len(req.Aliases); i++ {
		var more map[encoding.ID]bool
		more, err = expired.IDs(ctx, req.Aliases[i].Name)
		maps.Copy(ids, more)
	}
	return ids, err
}
