package querier

import (
	"context"
	"errors"
	"fmt"
	"net/http"

	"github.com/prometheus/prometheus/promql"

	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/httpapi"
	"github.com/varvedb/varve/pkg/promparser"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
)

// Evaluate is a rules.QueryFunc for the tenant of ctx. It bypasses the results cache. The caller must limit
// concurrency. A query that exceeds a limit is repeated in halves.
func (q *Querier) Evaluate(ctx context.Context, query rules.Query) (promql.Matrix, error) {
	m, err := q.evaluate(ctx, query)
	steps := query.Steps
	kind := series.KindOf(err)
	// The memory limit is reported as Limited, and the tenant's maximum query length as Invalid. An error that halving
	// cannot cure ends the recursion at the first single step.
	mayExceedLimit := kind == series.Limited || kind == series.Invalid
	if err == nil || steps.Len() == 1 || !mayExceedLimit {
		return m, err
	}

	early, late := steps.Halves()
	query.Steps = early
	if m, err = q.Evaluate(ctx, query); err != nil {
		return nil, err
	}
	query.Steps = late
	rest, err := q.Evaluate(ctx, query)
	// Each half had a budget of its own, so nothing else bounds their sum.
	combinedBytes := int64(m.TotalSamples()+rest.TotalSamples()) * sampleBytes
	if combinedBytes > q.cfg.MaxMemory {
		return nil, fmt.Errorf("%w: the result is larger than --query.max-memory", budget.ErrExceeded)
	}
	return rules.Concat(m, rest), err
}

// evaluate runs a query once, with a memory budget of its own.
func (q *Querier) evaluate(ctx context.Context, query rules.Query) (promql.Matrix, error) {
	ctx, memory, err := q.opts.Memory.Admit(ctx, q.cfg.MaxMemory)
	if err != nil {
		return nil, err
	}
	defer memory.Close()

	opts := requestOptions(ctx)
	opts.NoDedup = opts.NoDedup || query.EveryReplica
	opts.plainAliases = query.PlainAliases
	ctx = WithRequestOptions(ctx, opts)
	engine := q.engine // A copy, so these settings apply to this query alone.
	// The engine wraps the storage of each selector, so query.Exec must not wrap it too.
	engine.wrap = query.Wrap
	query.Wrap = nil
	engine.sink = query.Sink
	engine.identity = query.Identity
	engine.bound = query.Bound
	engine.cache = nil
	engine.parser = promparser.Parser{Limiter: &promparser.Limiter{Reserve: memory.Reserve}}
	if query.Internal {
		engine.checkLength = func(context.Context, float64) error { return nil }
	}

	m, err := query.Exec(ctx, engine, q.Queryable())
	if err != nil {
		return nil, classifyRuleError(ctx, err)
	}
	return m, nil
}

// classifyRuleError marks failures of storage and timeouts as series.Unavailable. They say nothing about the rule, so
// they are all retryable. It marks an exceeded budget as series.Limited, and gives a failed evaluation the status that
// it has in the query API.
func classifyRuleError(ctx context.Context, err error) error {
	code, classified := StatusCode(err)
	serverError := classified && code >= http.StatusInternalServerError
	if serverError || ctx.Err() != nil || errors.As(err, new(promql.ErrQueryTimeout)) {
		return series.Errorf(series.Unavailable, "%w", err)
	}
	if errors.Is(err, budget.ErrExceeded) {
		return series.Errorf(series.Limited, "%w", err)
	}
	if isEvaluationError(err) {
		return httpapi.Execution.Errorf("%w", err)
	}
	return err
}

// MetricNames returns at least the stored names of the tenant's metrics that have samples from mint to maxt, in Unix
// milliseconds. It fails rather than return a partial response.
func (q *Querier) MetricNames(ctx context.Context, mint, maxt int64) ([]string, error) {
	ctx, memory, err := q.opts.Memory.Admit(ctx, q.cfg.MaxMemory)
	if err != nil {
		return nil, err
	}
	defer memory.Close()
	ctx, cancel := context.WithTimeout(ctx, q.cfg.Timeout)
	defer cancel()
	names, warnings, err := q.stores.metricNames(ctx, mint, maxt)
	return names, errors.Join(append(warnings.AsErrors(), err)...)
}
