// Package model computes the GPU model of the demo's past. A ruler could do that too, but only at its own interval,
// which would take minutes.
package model

import (
	"context"

	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/storage"

	"github.com/varvedb/varve/benchmarks/demo"
	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/querier"
)

// Record is a demo.Recorder.
func Record(
	ctx context.Context, p demo.Period, stored storage.Queryable, store func(context.Context, promql.Matrix) error,
) error {
	cfg := gpu.DefaultConfig()
	cfg.Interval = p.Step
	m, err := gpu.New(cfg)
	if err != nil {
		return err
	}
	q, err := querier.New(querier.DefaultConfig(), querier.Options{})
	if err != nil {
		return err
	}
	_, err = rules.Replay{
		Groups: []*rules.Group{m.Group(nil).Recording()}, From: p.From.UnixMilli() + 1, To: p.To.UnixMilli(), Append: store,
		Query: func(ctx context.Context, query rules.Query) (promql.Matrix, error) {
			return query.Exec(ctx, q.Engine(), stored)
		},
	}.Run(ctx)
	return err
}
