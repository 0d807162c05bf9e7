// Package scantest reads sources in tests that do without a querier.
package scantest

import (
	"cmp"
	"context"
	"slices"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"

	"github.com/varvedb/varve/blocks/replicas"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/blocks/source"
)

// Request returns a request for one selector.
func Request(tenant string, mint, maxt int64, matchers ...*labels.Matcher) source.Request {
	return source.Request{Tenant: tenant, Start: mint, End: maxt, Selectors: [][]*labels.Matcher{matchers}}
}

// Select returns the series of src in the order of its streams, with their samples in memory. It merges the copies that
// have the same ID, and applies the tombstones of Parquet blocks.
func Select(ctx context.Context, src source.Source, req source.Request) (all []storage.Series, err error) {
	sel, err := src.Scan(ctx, req)
	if err != nil {
		return nil, err
	}
	defer sel.Close()
	var builder source.LabelsBuilder
	join := source.NewJoin(sel.Streams(ctx, source.IDRange{}))
	for join.Next() {
		var chunks []replicas.Chunk
		for _, c := range join.Copies {
			start := len(chunks)
			if chunks, err = c.Table.AppendChunks(chunks, c.Ref, req.Start, req.End); err != nil {
				return nil, err
			}
			if columns, ok := c.Table.(*scan.Columns); ok {
				source.Mask(chunks[start:], columns.MaskedRanges(c.Row))
			}
		}
		if chunks, err = replicas.Encode(replicas.Merge(chunks, req.Start, req.End)); err != nil {
			return nil, err
		}
		first := join.Copies[0]
		list := first.Table.Append([]labels.Label{{Name: model.MetricNameLabel, Value: join.Metric}}, first.Row)
		slices.SortFunc(list, func(a, b labels.Label) int { return cmp.Compare(a.Name, b.Name) })
		loaded := replicas.Merge(chunks, req.Start, req.End)
		all = append(all, &storage.SeriesEntry{Lset: builder.Build(list), SampleIteratorFn: loaded.Iterator})
	}
	if err := join.Err(); err != nil {
		return all, err
	}
	_, err = sel.Status()
	return all, err
}
