package querier

import (
	"context"
	"slices"

	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/pkg/usage"
)

// Reads are recorded as the client asks for them, before the results cache, projections or other queriers can answer in
// place of the stores. PromQL is recorded by engine.NewRangeQuery, and all else by the methods of Queryable.

// recordRead adds selectors to the record of each tenant that they read.
func (s *stores) recordRead(ctx context.Context, selectors ...[]*labels.Matcher) {
	if s.reads == nil || requestOptions(ctx).Unrecorded {
		return
	}
	tenants := tenant.AllFromContext(ctx)
	restriction := tenant.RestrictionFromContext(ctx).Matchers
	add := func(tenantID string, matchers []*labels.Matcher) {
		s.reads.Add(tenantID, append(slices.Clip(matchers), restriction...))
	}
	for _, matchers := range selectors {
		if slices.ContainsFunc(matchers, ignoresUsage) {
			continue
		}
		if len(tenants) == 1 {
			add(tenants[0], matchers)
			continue
		}
		for _, selected := range selectTenants(ctx, matchers) {
			add(selected.tenant, selected.matchers)
		}
	}
}

// ignoresUsage recognizes the matcher that Grafana's Metrics Drilldown adds when it previews all metrics.
func ignoresUsage(m *labels.Matcher) bool { return m.Name == "__ignore_usage__" }

// recordLookup is recordRead for a request of series or labels. A dashboard's variable depends on the metrics that it
// names, but an editor that lists the labels of {job="node"} depends on none.
func (s *stores) recordLookup(ctx context.Context, matchers []*labels.Matcher) {
	if usage.SelectsByName(matchers) {
		s.recordRead(ctx, matchers)
	}
}
