package querier

import (
	"context"
	"slices"

	"github.com/prometheus/prometheus/model/exemplar"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/querier/internal/exemplars"
	"github.com/varvedb/varve/querier/plan"
	"github.com/varvedb/varve/querier/stream"
)

// ExemplarQuerier implements storage.ExemplarQueryable. Only ingesters store exemplars.
func (q queryable) ExemplarQuerier(ctx context.Context) (storage.ExemplarQuerier, error) {
	return exemplarQuerier{ctx: ctx, stores: q.stores}, nil
}

// exemplarQuerier implements storage.ExemplarQuerier.
type exemplarQuerier struct {
	ctx    context.Context
	stores *stores
}

func (q exemplarQuerier) Select(start, end int64, selectors ...[]*labels.Matcher) ([]exemplar.QueryResult, error) {
	q.stores.recordRead(q.ctx, selectors...)
	byTenant := map[string][]tenantSelector{}
	for _, matchers := range selectors {
		for _, s := range selectTenants(q.ctx, matchers) {
			byTenant[s.tenant] = append(byTenant[s.tenant], s)
		}
	}
	var all []exemplar.QueryResult
	for _, selectors := range byTenant {
		results, err := q.selectTenant(start, end, selectors)
		if err != nil {
			return nil, asAPIError(q.ctx, err)
		}
		all = append(all, results...)
	}
	return exemplars.Merge(all), nil
}

// selectTenant returns the exemplars that no tombstone covers, under the labels that the request sees.
func (q exemplarQuerier) selectTenant(start, end int64, selectors []tenantSelector) ([]exemplar.QueryResult, error) {
	s := q.stores
	ctx := selectors[0].ctx // All selectors have the same tenant.
	tenantID, err := tenant.FromContext(ctx)
	if err != nil {
		return nil, err
	}
	// Only deletions apply, because the results of rules have no exemplars. The snapshot brings them up to date. If the
	// bucket is down, the last known ones still apply.
	_, _ = s.snapshot(ctx, tenantID)
	tombstones := s.bucket.Tombstones(tenantID, start, end)
	var all [][]*labels.Matcher
	for _, selector := range selectors {
		all = append(all, selector.matchers)
	}
	// restrict narrows the selectors to the series that the credential may read.
	results, err := s.ingesters.Exemplars(ctx, tenantID, start, end, restrict(ctx, all)...)
	results = maskExemplars(results, tombstones)

	// Without their replica labels, the series of HA replicas are equal, so Select merges their exemplars.
	// As in a query, a replica label is kept if a matcher requires it.
	replicaLabels := plan.Select(slices.Concat(all...), plan.Usage{}, s.replicaLabels(ctx)).ReplicaLabels
	var builder source.LabelsBuilder
	for i, r := range results {
		deduplicated := labels.NewBuilder(r.SeriesLabels).Del(replicaLabels...).Labels()
		ls := stream.FromLabels(deduplicated)
		// expose adds the tenant label if the request is for several tenants.
		exposed := selectors[0].expose(ls.List(nil))
		results[i].SeriesLabels = builder.Build(exposed)
	}
	return results, err
}

// maskExemplars removes the exemplars that the tombstones cover.
func maskExemplars(results []exemplar.QueryResult, tombstones []*block.Tombstone) []exemplar.QueryResult {
	for _, t := range tombstones {
		for i, r := range results {
			if t.Matches(r.SeriesLabels.Get) {
				deleted := func(e exemplar.Exemplar) bool { return e.Ts >= t.From && e.Ts < t.To }
				results[i].Exemplars = slices.DeleteFunc(slices.Clone(r.Exemplars), deleted)
			}
		}
	}
	return slices.DeleteFunc(results, func(r exemplar.QueryResult) bool { return len(r.Exemplars) == 0 })
}
