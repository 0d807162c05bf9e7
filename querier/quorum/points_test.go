package quorum

import (
	"context"
	"math"
	"slices"

	"github.com/prometheus/prometheus/tsdb/chunkenc"

	"github.com/varvedb/varve/blocks/replicas"
	"github.com/varvedb/varve/blocks/source"
)

type point struct {
	t int64
	v float64
}

// pointLoader holds the sorted points of each row. It implements source.Loader, with two samples per chunk.
type pointLoader [][]point

func (l pointLoader) AppendChunks(dst []replicas.Chunk, ref source.Ref, _, _ int64) ([]replicas.Chunk, error) {
	for part := range slices.Chunk(l[ref.Row], 2) {
		c := chunkenc.NewXORChunk()
		app, err := c.Appender()
		if err != nil {
			return nil, err
		}
		for _, p := range part {
			app.Append(0, p.t, p.v)
		}
		dst = append(dst, replicas.Chunk{Samples: c, MinTime: part[0].t, MaxTime: part[len(part)-1].t, Weight: 1})
	}
	return dst, nil
}

// readPoints merges the replicas of each series. The result is keyed by "name node gpu".
func readPoints(ctx context.Context, sel source.Selection) (_ map[string][]point, err error) {
	all := map[string][]point{}
	join := source.NewJoin(sel.Streams(ctx, source.IDRange{}))
	for join.Next() {
		var chunks []replicas.Chunk
		for _, c := range join.Copies {
			if chunks, err = c.Table.AppendChunks(chunks, c.Ref, math.MinInt64, math.MaxInt64); err != nil {
				return nil, err
			}
		}
		merged := replicas.Merge(chunks, math.MinInt64, math.MaxInt64)
		// If only some replicas have answered, conflicting values then fail with replicas.ErrUnconfirmed.
		merged.Unconfirmed = sel.Summary().Unconfirmed
		c := join.Copies[0]
		key := join.Metric + " " + c.Table.Get(c.Row, "node") + " " + c.Table.Get(c.Row, "gpu")
		it := merged.Iterator(nil)
		for it.Next() != chunkenc.ValNone {
			t, v := it.At()
			all[key] = append(all[key], point{t, v})
		}
		if it.Err() != nil {
			return nil, it.Err()
		}
	}
	return all, join.Err()
}
