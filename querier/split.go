package querier

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/cespare/xxhash/v2"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/lru"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/querier/exec"
	"github.com/varvedb/varve/querier/plan"
	"github.com/varvedb/varve/querier/split"
	"github.com/varvedb/varve/querier/steps"
)

// A large query is cut into pieces for several queriers, either by time or by series. Cutting by time suits almost any
// range query. Cutting by series suits instant queries, long windows and recent data, but only the shardable nodes
// of their plans.

// splitter splits queries, and evaluates the pieces of other queriers.
type splitter struct {
	stores   *stores
	queriers func() []split.Querier // See [Options.Queriers].

	coordinator  *split.Coordinator
	configHash   uint64
	recentCounts *lru.Cache[uint64, int] // Caches the results of recentSeries.
}

// newSplitter returns nil if q cannot take part in split queries.
func newSplitter(q *Querier) *splitter {
	// Create the coordinator in any case, so that its metrics are always registered.
	coordinator := split.NewCoordinator(q.opts.Logger, q.opts.Registerer)
	if q.opts.Queriers == nil {
		return nil
	}
	settings := fmt.Sprint(q.cfg.ReplicaLabels, q.cfg.TenantReplicaLabels, q.cfg.MetricAliases)
	return &splitter{
		stores:       q.stores,
		queriers:     q.opts.Queriers,
		coordinator:  coordinator,
		configHash:   xxhash.Sum64String(settings),
		recentCounts: lru.New[uint64, int](recentCountsBytes),
	}
}

// split returns the tasks of a query, or nil if it should run in this querier alone, and the reason for the decision.
// Errors are left for that run to report.
func (s *splitter) split(ctx context.Context, q *query) (_ []split.Task, reason string) {
	if s == nil {
		return nil, ""
	}
	// Other queriers can reach neither foreign storage nor a function in this process.
	hasCallback := q.e.wrap != nil || q.e.sink != nil || q.e.identity != nil
	if q.stores != s.stores || hasCallback || q.e.bound != nil {
		return nil, ""
	}
	tenantID, err := tenant.FromContext(ctx)
	queriers := s.queriers()
	switch {
	case err != nil:
		return nil, "only queries of a single tenant are split"
	case s.stores.cfg.SplitSamples == 0:
		return nil, "--query.split-samples is 0"
	case len(queriers) < 2:
		return nil, "no other querier with this version is active"
	}

	planCtx, cancel := withCheckTimeout(ctx)
	defer cancel()
	root := q.plan(planCtx)
	work, err := s.estimate(planCtx, tenantID, root, q.statement.LookbackDelta)
	if err != nil {
		return nil, "failed to estimate the work: " + err.Error()
	}
	all := slices.Collect(maps.Values(work))
	total, recent := split.Sum(all)
	reason = fmt.Sprintf("estimated work of %.0f samples, %.0f of them in ingesters; "+
		"each piece needs %d (--query.split-samples)", total, recent, s.stores.cfg.SplitSamples)
	if tenant.RestrictionFromContext(ctx).Applies() { // The estimate counts other series too.
		reason = "by the estimated work (--query.split-samples)"
	}
	n := split.Count(all, s.stores.cfg.SplitSamples, len(queriers))
	if n < 2 {
		return nil, reason
	}

	// Prefer cutting by time. Cut by series only if that gives more pieces.
	pieces, notByTime := s.cutByTime(q, all, n)
	if len(pieces) < n {
		bySeries, notBySeries := s.cutBySeries(q, root, work, n)
		if len(bySeries) > len(pieces) && q.projectsDays(planCtx) { // Projections save more than other queriers would.
			bySeries = nil
			notBySeries = "shards are not evaluated on projections"
		}
		if len(bySeries) > len(pieces) {
			pieces = bySeries
		}
		if len(pieces) < 2 {
			return nil, fmt.Sprintf("%s; by time: %s; by series: %s", reason, notByTime, notBySeries)
		}
	}

	// Tell each piece what this querier knows of the catalog; see catchUp and masksChanged.
	// Masks are the active tombstones. All pieces must see the same ones, or a deletion would apply to only some.
	// Read the masks first, so that the block list to which the pieces catch up is at least as new.
	masks, err := s.masksHash(planCtx, tenantID)
	if err != nil {
		return nil, "failed to list blocks: " + err.Error()
	}
	hash, age, err := s.stores.bucket.ListVersion(planCtx, tenantID)
	if err != nil {
		return nil, "failed to list blocks: " + err.Error()
	}
	for _, p := range pieces {
		p.Tenant = tenantID
		p.ConfigHash = s.configHash
		p.MasksHash = masks
		p.BlocksHash = hash
		p.BlocksAge = age.Milliseconds()
		setRequestOptions(ctx, p)
	}
	return split.Assign(pieces, queriers), reason
}

// estimate returns the work of each scan in a plan, and of each selector that Prometheus' engine reads.
func (s *splitter) estimate(
	ctx context.Context, tenantID string, root *plan.Node, lookback time.Duration,
) (map[*plan.Scan]split.Work, error) {
	scans := slices.Concat(root.Scans(), fallbackScans(root, lookback))
	vectorizable := plan.VectorizableScans(root)
	work := map[*plan.Scan]split.Work{}
	for _, sc := range scans {
		req := plan.Request{Scan: sc, Aliases: s.stores.metricAliases(ctx, sc.Matchers), MaxResolution: maxResolution(ctx)}
		if requestOptions(ctx).NoDedup {
			req.Scan = new(*sc)
			req.KeepsReplicas = true
		}
		mint, maxt := sc.Bounds()
		view, err := s.stores.view(ctx, tenantID, mint, maxt)
		if err != nil {
			return nil, err
		}
		periods := view.Periods(s.stores.tenantReplicaLabels(tenantID), req.Selectors()...)
		w := split.Estimate(req, periods, slices.Contains(vectorizable, sc))
		r := w.RecentRange(periods, s.stores.now().UnixMilli())
		if readsIngesters := r.From < r.To && !view.HasLaterBlocks(); readsIngesters {
			n, err := s.recentSeries(ctx, tenantID, sc)
			if err != nil {
				return nil, err
			}
			w.AddRecent(r, n)
		}
		work[sc] = w
		if ctx.Err() != nil {
			return nil, ctx.Err()
		}
	}
	return work, nil
}

// fallbackScans returns a placeholder for each selector that Prometheus' engine reads by itself: a scan with a single
// step whose window covers the selector's whole time range.
func fallbackScans(root *plan.Node, lookback time.Duration) (scans []*plan.Scan) {
	for _, n := range root.Nodes() {
		selectors := n.FallbackSelectors()
		if len(selectors) == 0 {
			continue
		}
		mint, maxt := n.FallbackBounds(lookback)
		for _, matchers := range selectors {
			sc := plan.Select(matchers, plan.Usage{}, nil)
			// Aggregates cannot answer an unknown function, so the work is estimated from raw samples.
			sc.Window = plan.Window{Func: "unknown", Steps: plan.Steps{Start: maxt, End: maxt, Step: 1}, Range: maxt - mint}
			scans = append(scans, sc)
		}
	}
	return scans
}

// cutByTime returns up to n pieces that each evaluate a range of steps, and the reason in case they are fewer than two.
func (s *splitter) cutByTime(q *query, work []split.Work, n int) (pieces []*split.Piece, whyNot string) {
	if q.isInstant() {
		return nil, "the query has one step"
	}
	if total, recent := split.Sum(work); recent > total/2 {
		return nil, "each piece would fetch the same series from the ingesters"
	}
	stmt := q.parsed.EvalStmt
	_, divisible := steps.Analyze(stmt)
	annotated := slices.ContainsFunc(work, func(w split.Work) bool { return w.Annotated })
	if !divisible || annotated {
		return nil, "results or annotations depend on the whole range"
	}

	for _, r := range split.ByTime(steps.NewRange(stmt.Start, stmt.End, stmt.Interval), work, n) {
		p := q.newPiece()
		start, end := r.Times()
		p.Start, p.End = start.UnixMilli(), end.UnixMilli()
		pieces = append(pieces, p)
	}
	return pieces, "the windows overlap too much, or the work is in too few steps"
}

// cutBySeries returns up to n pieces that each evaluate the large shardable nodes of a plan on a shard, and the
// reason in case they are fewer than two.
func (s *splitter) cutBySeries(
	q *query, root *plan.Node, work map[*plan.Scan]split.Work, n int,
) (pieces []*split.Piece, whyNot string) {
	var nodes []uint32
	var sharded []split.Work
	for i, node := range plan.FindShardable(root) {
		var below []split.Work
		for _, sc := range node.Scans() {
			below = append(below, work[sc])
		}
		if split.WorthSharding(node, below, s.stores.cfg.SplitSamples) {
			// Each querier plans the query again, so an index into FindShardable identifies the node.
			nodes = append(nodes, uint32(i))
			sharded = append(sharded, below...)
		}
	}
	if len(nodes) == 0 {
		return nil, "no subexpression that can run per shard reads enough for what it returns"
	}
	count := uint32(split.Count(sharded, s.stores.cfg.SplitSamples, min(n, encoding.MaxShards)))
	for index := range count {
		p := q.newPiece()
		p.Nodes = nodes
		p.ShardIndex = index
		p.ShardCount = count
		pieces = append(pieces, p)
	}
	return pieces, "too little work for several shards"
}

// execSplit evaluates a query as the given tasks. It returns nil if the query turns out not to be divisible.
func (q *query) execSplit(ctx context.Context, tasks []split.Task) (result *promql.Result) {
	ctx, endScope := budget.Scope(ctx)
	defer func() { endScope(resultBytes(result)) }()
	results, err := q.runTasks(ctx, tasks)
	if queryErr, ok := errors.AsType[*split.QueryError](err); ok && queryErr.BadData {
		err = series.Errorf(series.Invalid, "%w", err)
	}
	if errors.Is(err, split.ErrIndivisible) {
		return nil
	}
	if err != nil {
		return &promql.Result{Err: err}
	}

	// byNode returns the i-th matrix of each result.
	byNode := func(i int) (matrices []promql.Matrix) {
		for _, r := range results {
			matrices = append(matrices, r.Matrices[i])
		}
		return matrices
	}
	if nodes := tasks[0].Piece.GetNodes(); len(nodes) == 0 {
		// The pieces were cut by time, so their results only need to be joined.
		result = &promql.Result{}
		result.Value, result.Err = steps.Concat(budget.FromContext(ctx), byNode(0)...)
	} else {
		// The pieces were cut by series. Run the plan here, with their results in place of the sharded nodes.
		q.run = func(ctx context.Context, x *exec.Execution, root *plan.Node) (r promql.Result) {
			shardable := plan.FindShardable(root)
			for i, node := range nodes {
				x.Merge(shardable[node], byNode(i))
			}
			r.Value, r.Warnings, r.Err = x.Run(ctx, q.isInstant())
			return r
		}
		result, _ = q.execLocally(ctx, false)
		if q.e.splitter.masksChanged(ctx, tasks[0].Piece) { // The nodes that are not sharded have only been read now.
			q.run = nil // Discard the results of the pieces, and evaluate the query as a whole.
			result, _ = q.execLocally(ctx, false)
			return result
		}
	}

	var annos []annotations.Annotations
	for _, r := range results {
		annos = append(annos, r.Annotations)
	}
	result.Warnings = steps.MergeAnnotations(append(annos, result.Warnings)...)
	return result
}

// runTasks returns the result of each task. Only those remain reserved, and not the duplicates from hedged pieces.
func (q *query) runTasks(ctx context.Context, tasks []split.Task) ([]*split.Result, error) {
	ctx, endScope := budget.Scope(ctx)
	evaluateLocally := func(ctx context.Context, p *split.Piece) (*split.Result, error) {
		return q.e.evaluatePiece(ctx, p, q.parsed.Expr)
	}
	results, err := q.e.splitter.coordinator.Run(ctx, tasks, evaluateLocally)
	var bytes int64
	for _, r := range results {
		for _, m := range r.Matrices {
			bytes += steps.ResultBytes(m)
		}
	}
	endScope(bytes)
	return results, err
}

// isCutBySeries reports whether the query's tasks refer to nodes by their number, which vectorizing would change.
func (q *query) isCutBySeries() bool { return len(q.tasks) > 0 && len(q.tasks[0].Piece.GetNodes()) > 0 }

// describeSplit returns a function that adds how and why the query is split to the explanation of its plan.
func (q *query) describeSplit(root *plan.Node, analyze bool) func(*plan.Node, *plan.Explanation) {
	tasks := q.tasks
	details := map[*plan.Node][]string{}
	switch {
	case tasks != nil && analyze:
		details[root] = []string{"would be split, but is analyzed in this querier alone: " + q.splitReason}
	case tasks != nil:
		details[root] = []string{"split: " + q.splitReason}
	case q.splitReason != "":
		details[root] = []string{"not split: " + q.splitReason}
	}
	var names []string
	for _, t := range tasks {
		p := t.Piece
		names = append(names, t.Querier.Name)
		if len(p.GetNodes()) == 0 {
			r := plan.Steps{Start: p.GetStart(), End: p.GetEnd(), Step: p.GetStep()}
			details[root] = append(details[root], fmt.Sprintf("split by time: %s on %s", r, t.Querier.Name))
		}
	}
	if len(tasks) > 0 {
		shardable := plan.FindShardable(root)
		for _, i := range tasks[0].Piece.GetNodes() {
			how := "concatenated"
			if shardable[i].PartialAggregation {
				how = "partial aggregations merged"
			}
			n := shardable[i].Node
			details[n] = append(details[n], fmt.Sprintf("split by series: on %s; %s", strings.Join(names, ", "), how))
		}
	}
	return func(n *plan.Node, e *plan.Explanation) { e.Details = append(e.Details, details[n]...) }
}
