package querier

import (
	"context"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/storage"

	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/pkg/usage"
)

// Reads are recorded as the client asks for them, before the results cache, projections or other queriers can answer in
// place of the stores. PromQL is recorded by recordingEngine, and everything else by the methods of Queryable.

// recordRead adds selectors to the record of each tenant that they read.
func (s *stores) recordRead(ctx context.Context, selectors ...[]*labels.Matcher) {
	if s.reads == nil || requestOptions(ctx).Unrecorded {
		return
	}
	if tenants := tenant.AllFromContext(ctx); len(tenants) == 1 {
		s.reads.Add(tenants[0], selectors...)
		return
	}
	for _, matchers := range selectors {
		for _, selected := range selectTenants(ctx, matchers) {
			s.reads.Add(selected.tenant, selected.matchers)
		}
	}
}

// recordLookup is recordRead for a request of series or labels. A dashboard's variable depends on the metrics that it
// selects, but an editor that lists all labels depends on none.
func (s *stores) recordLookup(ctx context.Context, matchers []*labels.Matcher) {
	if !usage.SelectsAll(matchers) {
		s.recordRead(ctx, matchers)
	}
}

// recordingEngine records the selectors of each valid query.
type recordingEngine struct {
	next   promql.QueryEngine
	stores *stores
}

func (e recordingEngine) NewInstantQuery(
	ctx context.Context, q storage.Queryable, opts promql.QueryOpts, qs string, ts time.Time,
) (promql.Query, error) {
	query, err := e.next.NewInstantQuery(ctx, q, opts, qs, ts)
	if err != nil {
		return nil, err
	}
	e.stores.recordRead(ctx, usage.AppendSelectors(nil, query.Statement())...)
	return query, nil
}

func (e recordingEngine) NewRangeQuery(
	ctx context.Context, q storage.Queryable, opts promql.QueryOpts, qs string, start, end time.Time, step time.Duration,
) (promql.Query, error) {
	query, err := e.next.NewRangeQuery(ctx, q, opts, qs, start, end, step)
	if err != nil {
		return nil, err
	}
	e.stores.recordRead(ctx, usage.AppendSelectors(nil, query.Statement())...)
	return query, nil
}
