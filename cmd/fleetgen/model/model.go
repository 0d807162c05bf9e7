// Package model computes the GPU model and the alerts of the demo's past. A ruler could record the model too, but only
// at its own interval, which would take minutes.
package model

import (
	"context"
	"math"
	"time"

	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/storage"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/ruler/gpumodel"
	"github.com/varvedb/varve/ruler/live"
	"github.com/varvedb/varve/simulator/demo"
)

// Recorder returns a recorder that leaves the last state of the alerts in bkt, so that they go on firing in the server.
func Recorder(bkt objstore.Bucket, tenant string) demo.Recorder {
	return func(ctx context.Context, p demo.Phase, stored storage.Queryable, store demo.Store) error {
		e, err := replay(ctx, p, stored, store)
		if err != nil {
			return err
		}
		return live.HandOver(ctx, bkt, gpumodel.ID(tenant), e, p.To)
	}
}

// Record is a demo.Recorder for a phase that the server does not continue.
func Record(ctx context.Context, p demo.Phase, stored storage.Queryable, store demo.Store) error {
	_, err := replay(ctx, p, stored, store)
	return err
}

// replay stores the results of the built-in rules, and returns their final state.
func replay(ctx context.Context, p demo.Phase, stored storage.Queryable, store demo.Store) (*rules.Evaluator, error) {
	// The server recomputes only what has been recorded with its own settings.
	queries := querier.DefaultConfig()
	queries.LookbackDelta = demo.Lookback
	cfg := gpu.DefaultConfig()
	cfg.QuerySettings = gpu.QuerySettings(queries.MetricAliases, queries.ReplicaLabels, nil, queries.LookbackDelta)
	cfg.Interval = p.Step
	m, err := gpu.New(cfg)
	if err != nil {
		return nil, err
	}
	q, err := querier.New(queries, querier.Options{})
	if err != nil {
		return nil, err
	}

	var firings promql.Matrix
	// A step reads the samples before it, so the phase has the steps in (From, To].
	r := rules.Replay{
		MinTime: p.From.UnixMilli() + 1,
		MaxTime: p.To.UnixMilli(),
		Append:  store,
		Query: func(ctx context.Context, query rules.Query) (promql.Matrix, error) {
			return query.Exec(ctx, q.Engine(), stored)
		},
		OnResolve: func(_ *rules.Rule, a rules.Alert) { firings = append(firings, firing(a, p.To)...) },
	}
	// The demo has neither rule groups that extend the model nor source files of its own.
	m.Spec(nil, nil).AddTo(&r)
	evaluators, err := r.Run(ctx)
	if err != nil {
		return nil, err
	}

	// Run returns one evaluator per rule group, and AddTo has added only the model's. OnResolve has not seen the alerts
	// that are still firing.
	for _, s := range evaluators[0].States {
		for _, a := range s.Alerts {
			if a.State() == "firing" {
				firings = append(firings, firing(*a, p.To)...)
			}
		}
	}
	return evaluators[0], store(ctx, firings)
}

// firing returns the series that a ruler would have written while an alert fired, up to the given end.
func firing(a rules.Alert, end time.Time) promql.Matrix {
	state := rules.WithLabel(a.Labels, "__name__", "ALERTS")
	state = rules.WithLabel(state, "alertstate", "firing")
	start := rules.WithLabel(a.Labels, "__name__", "ALERTS_FOR_STATE")
	return promql.Matrix{
		{Metric: state, Floats: whileFiring(a, end, 1)},
		{Metric: start, Floats: whileFiring(a, end, float64(a.ActiveAt/1000))},
	}
}

// whileFiring repeats a value. It assumes steps of whole minutes: otherwise, it could skip ResolvedAt.
func whileFiring(a rules.Alert, end time.Time, v float64) (points []promql.FPoint) {
	for t := a.FiredAt; t <= end.UnixMilli(); t += time.Minute.Milliseconds() {
		if t == a.ResolvedAt {
			points = append(points, promql.FPoint{T: t, F: math.Float64frombits(value.StaleNaN)})
			break
		}
		points = append(points, promql.FPoint{T: t, F: v})
	}
	return points
}
