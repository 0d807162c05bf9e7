package querier

import (
	"context"
	"slices"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/querier/exec"
	"github.com/varvedb/varve/querier/merge"
	"github.com/varvedb/varve/querier/plan"
)

// This file supplies what the executor needs to resolve brief overlaps of series; see exec/overlap.go.

// readRange returns the time range of the samples that a statement selects.
func readRange(s *parser.EvalStmt) block.TimeRange { return block.Inclusive(promql.FindMinMaxTime(s)) }

// planOptions returns the options for the plans of the attempt.
func (o *scanOpener) planOptions() plan.Options {
	opts := o.q.planOptions(o.ctx)
	opts.SeparatesNames = o.hints.has(overlaps, wholeQuery)
	return opts
}

// nested implements exec.Env.Nested.
func (o *scanOpener) nested(ctx context.Context, f func(context.Context, exec.Env) error) error {
	ctx, endScope := budget.Scope(ctx)
	defer endScope(0)
	scans := o.q.newScanOpener(ctx, o.hints, false) // ctx has the pins of o, which take precedence.
	defer scans.close()
	return f(ctx, o.q.newEnv(ctx, scans))
}

// hasReplicas implements exec.Env.HasReplicas. The answer is for whole tenants, because a recorded series has no
// replica label, but inherits the overlaps of its inputs.
func (o *scanOpener) hasReplicas() (bool, error) {
	s := o.q.stores
	if s == nil || requestOptions(o.ctx).NoDedup {
		return false, nil
	}
	if o.mergesReplicas() {
		return true, nil
	}
	// Deduplication looks beyond the range, so a replica that has stopped just before it still counts.
	rules := merge.Rules{Start: o.q.whole.From, End: o.q.whole.MaxTime(), Now: s.now().UnixMilli()}
	mint, maxt := rules.WidestReadRange()
	for _, tenantID := range tenant.AllFromContext(o.ctx) {
		ctx := tenant.NewContext(tenant.Unrestrict(o.ctx), tenantID)
		if has, err := s.hasReplicas(ctx, tenantID, mint, maxt); has || err != nil {
			return has, asAPIError(ctx, err)
		}
	}
	return false, nil
}

// mergesReplicas reports whether a scan of the attempt has found several replicas. That takes no further request, and
// also recognizes a pair of which one server lacks the label.
func (o *scanOpener) mergesReplicas() bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	for _, l := range o.leaves {
		if l.selected.MergesReplicas() {
			return true
		}
	}
	return false
}

// hasReplicas reports whether a tenant has samples of several HA replicas in [mint, maxt] (Unix ms), or had them until
// they were deduplicated. A single server with a replica label does not count.
func (s *stores) hasReplicas(ctx context.Context, tenantID string, mint, maxt int64) (bool, error) {
	// If this fails, so does the lookup below, unless the request can do without the bucket.
	if view, err := s.view(ctx, tenantID, mint, maxt); err == nil {
		blocks := slices.Concat(view.Raw(mint, maxt), view.DownsampledOnly(mint, maxt))
		if slices.ContainsFunc(blocks, (*block.Manifest).HasRemovedReplicas) {
			return true, nil
		}
	}
	for _, name := range s.tenantReplicaLabels(tenantID) {
		req := source.Request{Selectors: [][]*labels.Matcher{nil}, Start: mint, End: maxt, Limit: 2}
		values, _, err := s.labels(ctx, req, name)
		if len(values) > 1 || err != nil {
			return err == nil, err
		}
	}
	return false, nil
}
