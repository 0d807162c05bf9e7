package querier

import (
	"context"
	"slices"

	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/blocks/replicas"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/querier/merge"
	"github.com/varvedb/varve/querier/plan"
)

// openForeign returns the series that a scan selects from a storage.Queryable other than the querier's own, such as the
// results of a rule backfill. Deduplication, aliases and tombstones do not apply. The caller must close the set.
func openForeign(
	ctx context.Context, foreign storage.Queryable, sc *plan.Scan,
) (*merge.Set, annotations.Annotations, error) {
	req := source.Request{Shard: sc.Shard}
	req.Start, req.End = sc.Bounds()
	q, err := foreign.Querier(req.Start, req.End)
	if err != nil {
		return nil, nil, err
	}
	closeQuerier := func() { _ = q.Close() }

	hints := &storage.SelectHints{Start: req.Start, End: req.End, Func: sc.Inner().Func}
	set := q.Select(ctx, false, hints, slices.Clone(sc.Matchers)...)
	loader := &foreignSeries{mint: req.Start, maxt: req.End}
	var names []source.Name
	for set.Next() {
		loader.series = append(loader.series, set.At())
		names = append(names, source.ParseName(series.AppendLabels(nil, set.At().Labels())))
	}
	if err := set.Err(); err != nil {
		closeQuerier()
		return nil, nil, err
	}

	list, err := source.NewList(req, names, loader)
	if err != nil {
		closeQuerier()
		return nil, nil, err
	}
	list.OnClose = closeQuerier
	return merge.AsStored(list, req.Start, req.End, nil), set.Warnings(), nil
}

// foreignSeries implements source.Loader.
type foreignSeries struct {
	series     []storage.Series
	mint, maxt int64
}

// AppendChunks presents a series as one chunk from one replica. Its bounds are those of the scan, because a
// storage.Series does not tell its own. ref.Row indexes the names given to source.NewList, which parallel f.series.
func (f *foreignSeries) AppendChunks(dst []replicas.Chunk, ref source.Ref, _, _ int64) ([]replicas.Chunk, error) {
	return append(dst, replicas.Chunk{Samples: f.series[ref.Row], MinTime: f.mint, MaxTime: f.maxt, Weight: 1}), nil
}
