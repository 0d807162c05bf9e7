package gpumodel

import (
	"context"
	"time"

	"github.com/prometheus/prometheus/promql"

	"github.com/varvedb/varve/pkg/lru"
	"github.com/varvedb/varve/pkg/promparser"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/ruler/host"
)

// pruner skips the queries of a step that cannot have a result. Most queries of the GPU model ask for exporters that a
// tenant does not run, or for faults that it does not have, and each would go to all ingesters.
type pruner struct {
	host        *host.Host
	metricNames func(ctx context.Context, mint, maxt int64) ([]string, error) // See Options.
	needs       *lru.Cache[string, rules.Needs]

	step    int64
	present map[string]bool // The metrics with samples around the step, or nil if they are unknown.
}

// The metrics are listed for this long before and after a step. A query that reads beyond that is not skipped; see
// query and rules.NeedsOf. pruneAhead covers the model's scans of workload descriptions, which run two minutes ahead of
// the step (descriptionDelay in package gpu).
const (
	pruneBehind = time.Hour
	pruneAhead  = 5 * time.Minute
)

// needsCacheBytes holds the built-in expressions many times over.
const needsCacheBytes = 4 << 20

// list finds the metrics of a step. After an error, all queries run, and report it themselves.
func (p *pruner) list(ctx context.Context, step int64) {
	p.step = step
	p.present = nil
	names, err := p.metricNames(ctx, step-pruneBehind.Milliseconds(), step+pruneAhead.Milliseconds())
	id, _ := tenant.FromContext(ctx)
	// The queries of a deleted tenant must run and fail. With empty results, all of its GPUs would seem to be missing.
	if err != nil || p.host.Catalog.LastSeen(id).CheckOpen(id) != nil {
		return
	}
	p.present = map[string]bool{}
	p.add(names...)
}

// add notes metrics that have been written since list.
func (p *pruner) add(names ...string) {
	if p.present == nil {
		return
	}
	for _, name := range p.host.Aliases.Expand(names...) {
		p.present[name] = true
	}
}

// query is safe for concurrent use, but not during list or add.
func (p *pruner) query(ctx context.Context, q rules.Query) (promql.Matrix, error) {
	isOfStep := q.Steps.Start >= p.step && q.Steps.End <= p.step+pruneAhead.Milliseconds()
	isCovered := p.present != nil && isOfStep && q.Lookback <= pruneBehind
	// Instant queries are rarely repeated, so their needs are not worth parsing and caching.
	if isCovered && !q.Instant && !p.needsOf(q.Expr).AreMet(p.present) {
		return nil, nil
	}
	return p.host.QueryInTurn(ctx, q)
}

// needsOf returns the metrics without which an expression has no result. An invalid expression needs none, so that its
// query runs and reports the error.
func (p *pruner) needsOf(text string) rules.Needs {
	needs, ok := p.needs.Get(text)
	if ok {
		return needs
	}
	if expr, err := (promparser.Parser{}).ParseExpr(text); err == nil {
		needs = rules.NeedsOf(expr, pruneBehind)
	}
	approximateBytes := int64(4*len(text) + 128)
	p.needs.Put(text, needs, approximateBytes)
	return needs
}
