package querier

import (
	"context"
	"math"
	"slices"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/metadata"
	"github.com/prometheus/prometheus/tsdb"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/querier/plan"
)

// restrict narrows selectors on stored labels to the series that the credential of ctx may read. Every request whose
// series a query returns gets its selectors from here. The restriction is never part of a query, so it cannot affect
// the logical plan, the labels of absent or the text of annotations.
func restrict(ctx context.Context, selectors [][]*labels.Matcher) (narrowed [][]*labels.Matcher) {
	r := tenant.RestrictionFromContext(ctx)
	if !r.Applies() {
		return selectors
	}
	// The restriction covers both names of a renamed label, even if the request disables aliases.
	for _, permitted := range alias.Selectors(r.Permitted()) {
		for _, matchers := range selectors {
			narrowed = append(narrowed, slices.Concat(matchers, permitted))
		}
	}
	return narrowed
}

// restrictedBy returns one of the labels that the restriction of ctx depends on, or "".
func restrictedBy(ctx context.Context, names []string) string {
	return block.Selector(tenant.RestrictionFromContext(ctx).Matchers).Uses(names)
}

// checkRestriction fails if the restriction of ctx depends on a label that the series of a block no longer have.
func checkRestriction(ctx context.Context, blocks []*block.Manifest) error {
	for _, m := range slices.Backward(blocks) {
		if name := restrictedBy(ctx, m.RemovedReplicaLabels); name != "" {
			return series.Errorf(series.Invalid,
				"the credential is restricted by the label %s, which HA deduplication has removed from data before %s",
				name, plan.FormatTime(m.To))
		}
	}
	return nil
}

// allPermitted returns selectors for all series that the credential of ctx may read. A nil selector matches any series.
func allPermitted(ctx context.Context) [][]*labels.Matcher {
	return restrict(ctx, [][]*labels.Matcher{nil})
}

// FamilySuffixes lists the suffixes that each metric type appends to its family name.
var FamilySuffixes = map[model.MetricType][]string{
	model.MetricTypeCounter:        {"_total"},
	model.MetricTypeInfo:           {"_info"},
	model.MetricTypeSummary:        {"_sum", "_count"},
	model.MetricTypeHistogram:      {"_bucket", "_sum", "_count"},
	model.MetricTypeGaugeHistogram: {"_bucket", "_sum", "_count", "_gsum", "_gcount"},
}

// Metadata returns the ingesters' metric metadata together with Options.Metadata, for one family or, if family is
// empty, for all. An error from the ingesters is returned along with the metadata that is available.
func (q *Querier) Metadata(ctx context.Context, tenantID, family string) (map[string][]metadata.Metadata, error) {
	all, incomplete := q.stores.ingesters.Metadata(ctx, tenantID, family)
	for name, m := range q.opts.Metadata {
		if all == nil {
			all = map[string][]metadata.Metadata{}
		}
		if family == "" || family == name {
			all[name] = []metadata.Metadata{m}
		}
	}
	if !tenant.RestrictionFromContext(ctx).Applies() || len(all) == 0 {
		return all, incomplete
	}

	// Metadata has no labels that a restriction could match. A family is therefore permitted if the ingesters hold a
	// permitted series of it, such as latency_bucket for the histogram latency.
	req := source.Request{
		Tenant: tenantID, Selectors: allPermitted(ctx), End: math.MaxInt64, LabelsOnly: true, AllReplicas: true,
	}
	metrics, _, err := q.stores.ingesters.Labels(ctx, req, model.MetricNameLabel)
	if err != nil {
		return nil, err
	}
	permitted := map[string][]metadata.Metadata{}
	for name, entries := range all {
		exists := func(suffix string) bool {
			_, ok := slices.BinarySearch(metrics, name+suffix)
			return ok
		}
		for _, m := range entries {
			if exists("") || slices.ContainsFunc(FamilySuffixes[m.Type], exists) {
				permitted[name] = append(permitted[name], m)
			}
		}
	}
	return permitted, incomplete
}

// HeadStats is Recent.HeadStats for the permitted series. With a restriction, it does not count chunks.
func (q *Querier) HeadStats(ctx context.Context, tenantID string) (*source.HeadStats, error) {
	stats, err := q.stores.ingesters.HeadStats(ctx, tenantID, allPermitted(ctx)...)
	if stats != nil && tenant.RestrictionFromContext(ctx).Applies() {
		stats.Chunks = 0
	}
	return stats, err
}

// HasHead reports whether any ingester has a head of the tenant. It visits no series.
func (q *Querier) HasHead(ctx context.Context, tenantID string) (bool, error) {
	stats, err := q.stores.ingesters.HeadStats(ctx, tenantID)
	return stats != nil, err
}

// Blocks describes the tenant's blocks in the bucket. It counts all series, so it is denied to a restricted credential.
func (q *Querier) Blocks(ctx context.Context, tenantID string) ([]tsdb.BlockMeta, error) {
	if tenant.RestrictionFromContext(ctx).Applies() {
		return nil, series.Errorf(series.Invalid, "a credential that is restricted to some series cannot list blocks")
	}
	return q.stores.bucket.Blocks(ctx, tenantID)
}
