package querier

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/blocks/store"
	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/querier/merge"
	"github.com/varvedb/varve/querier/plan"
)

const (
	// listNames, in place of a label's name, asks for the label names instead of values, as in source.Source.Labels.
	listNames = ""
	// noLimit is the source.Request.Limit that returns everything.
	noLimit = 0
)

// LabelNames implements storage.LabelQuerier. It returns the stored names, without the replica labels that no matcher
// requires.
func (a *adapter) LabelNames(
	ctx context.Context, hints *storage.LabelHints, matchers ...*labels.Matcher,
) ([]string, annotations.Annotations, error) {
	a.stores.recordLookup(ctx, matchers)
	u := a.newLabelUnion(ctx, hints)
	for _, s := range selectTenants(ctx, matchers) {
		names := u.lookup(s, listNames, noLimit, a.storedSelectors(s))
		dropped := plan.Select(s.matchers, plan.Usage{}, a.stores.replicaLabels(s.ctx)).ReplicaLabels
		names = plan.Subtract(names, dropped)
		u.values = append(u.values, s.exposeNames(names)...)
	}
	return u.result("label names")
}

// LabelValues implements storage.LabelQuerier. It includes the values of DCGM series that have the label under its
// other name, and may include those of deleted series if many match.
func (a *adapter) LabelValues(
	ctx context.Context, name string, hints *storage.LabelHints, matchers ...*labels.Matcher,
) ([]string, annotations.Annotations, error) {
	if name != model.MetricNameLabel { // Listing metrics is no use of them.
		a.stores.recordLookup(ctx, matchers)
	}
	u := a.newLabelUnion(ctx, hints)
	// s.tenant is set only in a request of several tenants, whose series get tenant.Label without storing it.
	for _, s := range selectTenants(ctx, matchers) {
		selectors := a.storedSelectors(s)
		if s.tenant != "" && name == tenant.Label { // Any metric name shows that the tenant has a matching series.
			if len(u.lookup(s, model.MetricNameLabel, 1, selectors)) > 0 {
				u.values = append(u.values, s.tenant)
			}
			continue
		}
		stored := s.storedName(name)
		u.values = append(u.values, u.lookup(s, stored, u.limit, selectors)...)
		if !a.stores.renamesLabels(ctx) {
			continue
		}
		for _, selector := range selectors {
			if other, narrowed := alias.OtherName(stored, selector); other != "" {
				u.values = append(u.values, u.lookup(s, other, u.limit, [][]*labels.Matcher{narrowed})...)
			}
		}
	}
	return u.result("values of label " + name)
}

// metricNames returns the names of the metrics that match in [mint, maxt] (Unix ms).
func (s *stores) metricNames(
	ctx context.Context, mint, maxt int64, matchers ...*labels.Matcher,
) ([]string, annotations.Annotations, error) {
	a := &adapter{queryable: queryable{stores: s}, mint: mint, maxt: maxt} // A lookup of labels leaves nothing to close.
	return a.LabelValues(ctx, model.MetricNameLabel, nil, matchers...)
}

// storedSelectors translates a selector into disjoint selectors on stored labels.
// There can be several, because DCGM series store a renamed label under either name, such as Hostname or hostname.
func (a *adapter) storedSelectors(s tenantSelector) [][]*labels.Matcher {
	if a.stores.renamesLabels(s.ctx) {
		return alias.Selectors(s.matchers)
	}
	return [][]*labels.Matcher{s.matchers}
}

// labelUnion collects the result of a request for label names or values. After an error, it does nothing.
type labelUnion struct {
	*adapter
	ctx    context.Context
	limit  int
	values []string
	annos  annotations.Annotations
	err    error
}

func (a *adapter) newLabelUnion(ctx context.Context, hints *storage.LabelHints) *labelUnion {
	u := &labelUnion{adapter: a, ctx: ctx}
	if hints != nil {
		u.limit = hints.Limit
	}
	return u
}

// lookup returns the values of a label, or the label names if name is listNames, for selectors that are derived from s.
// As in a query, the series of a metric's aliases count as its own.
func (u *labelUnion) lookup(s tenantSelector, name string, limit int, selectors [][]*labels.Matcher) []string {
	query := plan.Select(s.matchers, plan.Usage{}, nil)
	aliases := u.stores.metricAliases(s.ctx, query.Matchers)
	if len(aliases) == 0 {
		return u.lookupStored(s.ctx, name, limit, selectors)
	}
	metrics := append(alias.Names(aliases), query.Metric)
	var widened [][]*labels.Matcher
	for _, matchers := range selectors {
		widened = append(widened, alias.Matchers(matchers, metrics))
	}
	values := u.lookupStored(s.ctx, name, limit, widened)
	if name == model.MetricNameLabel && len(values) > 0 {
		return []string{query.Metric}
	}
	return values
}

// lookupStored is lookup without metric aliases. It records its error in u, for result to return.
func (u *labelUnion) lookupStored(ctx context.Context, name string, limit int, selectors [][]*labels.Matcher) []string {
	if u.err != nil {
		return nil
	}
	req := source.Request{Selectors: selectors, Start: u.mint, End: u.maxt, Limit: limit}
	values, annos, err := u.stores.labels(withPins(ctx, &u.pins), req, name)
	u.annos.Merge(annos)
	u.err = err
	return values
}

// result enforces Config.MaxLabels, and reserves the memory of the response.
func (u *labelUnion) result(kind string) ([]string, annotations.Annotations, error) {
	if u.err != nil {
		return nil, nil, iterationError(u.ctx, u.err)
	}
	values := source.Truncate(source.Union(u.values), u.limit)
	if limit := u.stores.cfg.MaxLabels; limit > 0 && len(values) > limit {
		return nil, nil, fmt.Errorf("result has %d %s, limit is %d; narrow the request with match[] or limit",
			len(values), kind, limit)
	}
	bytes := 0
	for _, v := range values {
		bytes += responseValueBytes + 3*len(v) // the value, the encoder's buffer, and its copy
	}
	return values, u.annos, reserve(u.ctx, bytes)
}

// labels is source.Source.Labels over the ingesters and the bucket, for the tenant and the restriction of ctx.
// A restriction is the set of matchers that limits which series a credential may read.
func (s *stores) labels(
	ctx context.Context, req source.Request, name string,
) (_ []string, annos annotations.Annotations, err error) {
	if req.Tenant, err = tenant.FromContext(ctx); err != nil {
		return nil, nil, err
	}
	o := outagePolicy{ctx: ctx, stores: s}
	unrestricted := req.Selectors
	req.Selectors = restrict(ctx, req.Selectors)
	req.PartialResponse = requestOptions(ctx).PartialResponse

	// Ask the ingesters first, so that a block that is uploaded meanwhile is visible in at least one of the two places.
	recent, annos, err := s.ingesters.Labels(ctx, req, name)
	view, listErr := s.view(ctx, req.Tenant, req.Start, req.End)
	if err != nil && listErr == nil && !errors.Is(err, budget.ErrExceeded) {
		// The cause may be a corrupt local block that the bucket has too.
		req.Uploaded = s.uploadedBlocks(view, req.Start, req.End)
		req.SkipUploaded = true
		if len(req.Uploaded) > 0 {
			recent, annos, err = s.ingesters.Labels(ctx, req, name)
		}
	}
	if err := o.ofIngesters(err); err != nil {
		return nil, nil, err
	}
	// Deletions apply even if the listing has failed: a nil view stands for the last known tombstones.
	if remaining, ok := s.remainingLabels(ctx, view, req, name); ok {
		recent = remaining
	}
	if listErr != nil {
		err := o.ofListing(listErr, req.Start)
		return recent, annos.Merge(o.report(req.Tenant, req.Start, req.End)), err
	}

	all := slices.Concat(view.DownsampledOnly(req.Start, req.End), view.Raw(req.Start, req.End))
	if err := checkRestriction(ctx, all); err != nil {
		return nil, nil, err
	}
	blockCtx, cancel := o.blockContext()
	defer cancel()
	blocks := scan.Blocks{Reader: s.bucket.Reader(), Ranges: scan.FullRanges(all)}
	older, warnings, err := blocks.Labels(bucket.FailFast(blockCtx), req, name)
	switch {
	case !errors.Is(err, bucket.ErrHanging):
		err = o.ofBlocks(err)
	case s.ingestersServe(ctx, req, all):
		err = nil
	case s.canDoWithoutBucket(ctx, req.Start):
		err = o.ofListing(err, req.Start)
	default: // Only the bucket has the answer, so sit out a short stall.
		older, warnings, err = blocks.Labels(blockCtx, req, name)
		err = o.ofBlocks(err)
	}
	if err != nil {
		return nil, nil, err
	}

	if err := view.Version().CheckRestored(req.Start, req.End); err != nil {
		annos.Add(err)
	}
	annos.Merge(warnings)
	annos.Merge(removedLabelWarnings(all, slices.Concat(unrestricted...)))
	annos.Merge(o.report(req.Tenant, req.Start, req.End))
	return source.Union(recent, older), annos, nil
}

// recentSummary describes the series that the ingesters have for req, without reading their samples.
func (s *stores) recentSummary(ctx context.Context, req source.Request) (source.Summary, error) {
	req.LabelsOnly = true
	recent, err := s.ingesters.Scan(ctx, req)
	if err != nil {
		return source.Summary{}, err
	}
	defer recent.Close()
	return recent.Summary(), nil
}

// ingestersServe reports whether the ingesters' answer to req includes all samples of the given blocks.
func (s *stores) ingestersServe(ctx context.Context, req source.Request, blocks []*block.Manifest) bool {
	req.Limit = 1
	recent, err := s.recentSummary(ctx, req)
	return err == nil && len(catalog.WithoutServed(blocks, recent.Blocks)) == 0
}

// maxMaskedSeries is the most series for which a label request checks whether they have been deleted.
const maxMaskedSeries = 1500

// remainingLabels is like Recent.Labels, but omits deleted series, which ingesters know nothing about. ok is false
// if no deletion applies, or if the series are too many or cannot be read.
// The caller then keeps the ingesters' own answer, which may list the labels of deleted series.
func (s *stores) remainingLabels(
	ctx context.Context, view *store.View, req source.Request, name string,
) (values []string, ok bool) {
	tombstones := s.tombstones(view, req.Tenant, req.Start, req.End)
	isDeletion := func(t *block.Tombstone) bool { return t.Replacement == nil } // Not a replacing backfill.
	if !slices.ContainsFunc(tombstones, isDeletion) {
		return nil, false
	}
	req.AllReplicas = true
	req.PartialResponse = false // The caller would not see warnings.
	req.Limit = maxMaskedSeries // Counting takes a scan of its own, because only one without samples stops at its limit.
	if summary, err := s.recentSummary(ctx, req); err != nil || summary.Truncated {
		return nil, false
	}

	req.Limit = noLimit
	recent, err := s.ingesters.Scan(ctx, req)
	if err != nil {
		return nil, false
	}
	set := merge.AsStored(recent, req.Start, req.End, tombstones)
	defer set.Close()
	it := set.Read(ctx, source.IDRange{})
	for {
		merged, err := it.Next()
		if err != nil {
			return nil, false
		}
		if merged == nil {
			return values, true
		}
		if deleted, _ := set.IsDeleted(merged.Copies); deleted {
			continue
		}
		for _, l := range merged.Labels.List(nil) {
			if name == listNames {
				values = append(values, l.Name)
			} else if l.Name == name {
				values = append(values, l.Value)
			}
		}
	}
}
