package querier

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sort"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/storerpc"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/querier/plan"
	"github.com/varvedb/varve/querier/pushdown"
)

// A scan is a selector with the function and aggregation around it. Before the engine runs, scans are evaluated
// directly on the fully compacted blocks they overlap, and their results replace them in the AST. Samples for the rest
// of the time range come from the regular read path (fanout). Anything that cannot be pushed down is left to the
// engine, which reads only raw samples. That fallback is therefore incomplete where only downsampled data remains.

// pushdownStore is a Store that gives direct access to a tenant's fully compacted blocks, deduplicated on the given
// sorted replica labels. A nil scan.Reader disables pushdown.
type pushdownStore interface {
	Compacted(ctx context.Context, tenant string, replicaLabels []string) (catalog.Compacted, error)
	Reader() *scan.Reader
}

// pushdownReader plans and executes scans for a fanout.
type pushdownReader struct {
	f      *fanout
	bucket pushdownStore
	reader *scan.Reader
	log    *slog.Logger
}

// pushdownQuery applies pushdown before running the wrapped query.
type pushdownQuery struct {
	promql.Query
	pushdown  *pushdownReader
	statement *parser.EvalStmt
	opts      promql.QueryOpts
}

func (q pushdownQuery) Exec(ctx context.Context) *promql.Result {
	timeoutCtx, cancel := context.WithTimeout(ctx, q.pushdown.f.cfg.Timeout)
	defer cancel()
	annos, err := q.pushdown.rewrite(timeoutCtx, q.statement, q.opts)
	if err != nil {
		return &promql.Result{Err: err, Warnings: annos}
	}
	if v, ok := precomputedResult(q.statement); ok {
		return &promql.Result{Value: v, Warnings: annos}
	}
	result := q.Query.Exec(timeoutCtx)
	result.Warnings.Merge(annos)
	return result
}

// precomputedLabel is the name of the sole matcher in a selector that holds pushdown results.
const precomputedLabel = "\xff precomputed"

func isPrecomputed(matchers []*labels.Matcher) bool {
	return len(matchers) == 1 && matchers[0].Name == precomputedLabel
}

// eligible returns the request's tenant and its sorted replica labels. It returns false if the request has no tenant or
// disables deduplication, which rules out pushdown.
func (pr *pushdownReader) eligible(ctx context.Context) (tenantID string, replicaLabels []string, ok bool) {
	tenantID, err := tenant.FromContext(ctx)
	if err != nil || requestOptions(ctx).NoDedup {
		return "", nil, false
	}
	return tenantID, slices.Sorted(slices.Values(pr.f.cfg.replicaLabelsFor(tenantID))), true
}

// rewrite replaces the scans in s with their results where possible. An error fails the query.
func (pr *pushdownReader) rewrite(
	ctx context.Context, s *parser.EvalStmt, opts promql.QueryOpts,
) (annos annotations.Annotations, err error) {
	tenantID, replicaLabels, ok := pr.eligible(ctx)
	if !ok {
		return nil, nil
	}
	steps := plan.Steps{Start: s.Start.UnixMilli(), End: s.End.UnixMilli(), Step: max(1, s.Interval.Milliseconds())}
	startTimes := pr.f.cfg.StartTimestamps
	if opts != nil && opts.UseStartTimestamps() != nil {
		startTimes = *opts.UseStartTimestamps()
	}
	if steps.End < steps.Start {
		return nil, nil
	}
	scans := plan.Find(&s.Expr, plan.Options{
		Steps: steps, Lookback: s.LookbackDelta.Milliseconds(), SubqueryStep: subqueryStep,
		ReplicaLabels: replicaLabels, StartTimestamps: startTimes,
	})
	scans = slices.DeleteFunc(scans, func(sc *plan.Scan) bool {
		mint, _ := sc.Bounds()
		return pr.f.ingestersCover(mint) // too recent to be compacted
	})
	if len(scans) == 0 {
		return nil, nil
	}
	remaining := int64(pr.f.cfg.MaxSamples)
	for _, group := range plan.Group(scans) {
		// Fetch the block list again for each group, right before querying the ingesters. With an older list, the query
		// would miss backfilled samples that have since moved from the ingesters to a block that is not listed.
		blocks, err := pr.compactedBlocks(ctx, tenantID, replicaLabels)
		if err != nil {
			return annos, nil // fall back to the engine, whose own bucket read reports any error
		}
		req := plan.Request{Scans: group, Tenant: tenantID, ReplicaLabels: replicaLabels, MaxSamples: remaining}
		extra, numSamples, err := pr.replace(ctx, req, blocks)
		annos.Merge(extra)
		if errors.Is(err, errUnreadable) {
			return annos, nil // further scans would only wait for the bucket again
		}
		if err != nil {
			return annos, err
		}
		remaining -= numSamples
	}
	return annos, nil
}

// errUnreadable signals a read failure that has already been logged. The query falls back to the engine.
var errUnreadable = errors.New("pushdown failed to read blocks")

// replace evaluates the scans in req and substitutes the results into the AST, returning the number of samples they
// hold. It leaves the AST unchanged on fallback. Any error other than errUnreadable fails the query.
func (pr *pushdownReader) replace(
	ctx context.Context, req plan.Request, blocks catalog.Compacted,
) (annos annotations.Annotations, numSamples int64, err error) {
	mint, maxt := req.Bounds()
	ranges := slices.DeleteFunc(plan.SplitRanges(blocks, mint, maxt), func(s block.TimeRange) bool {
		return pr.f.ingestersCover(s.From)
	})
	if len(ranges) == 0 {
		return nil, 0, nil
	}
	_, aliases := pr.f.lookupAliases(ctx, req.Scans[0].Matchers)
	after := ranges[len(ranges)-1].To
	if plan.HasAliases(aliases, blocks, ranges) ||
		after <= maxt && pr.f.hasAliasData(ctx, after, maxt, req.Scans[0].Matchers) {
		req.Aliases = aliases
	}
	if req.Scans[0].Dense && !req.NeedsDownsampled(blocks, ranges) {
		return nil, 0, nil
	}
	values, annos, err := pr.evaluate(ctx, &req, blocks, ranges)
	var tooMany promql.ErrTooManySamples
	switch {
	case err == nil:
		for i, sc := range req.Scans {
			*sc.Node = precomputedExpr(*sc.Node, values[i])
			for _, s := range values[i] {
				numSamples += int64(len(s.Floats) + len(s.Histograms))
			}
		}
		return annos, numSamples, nil
	case ctx.Err() != nil:
		return nil, 0, asAPIError(ctx, ctx.Err())
	case errors.Is(err, storerpc.ErrBudget): // the engine would need even more memory
		return nil, 0, asAPIError(ctx, err)
	case errors.Is(err, pushdown.ErrUnsupported) || !req.NeedsDownsampled(blocks, ranges): // fall back below
	case series.PartialAllowed(ctx):
		return annos.Add(fmt.Errorf("partial response: failed to read downsampled data: %w", err)), 0, nil
	case errors.As(err, &tooMany):
		return nil, 0, tooMany
	default: // the engine would silently omit ranges whose raw samples have expired
		return nil, 0, asAPIError(ctx, err)
	}
	pr.f.metrics.pushdowns.WithLabelValues("engine").Add(float64(len(req.Scans)))
	if errors.Is(err, pushdown.ErrUnsupported) || errors.As(err, &tooMany) {
		return nil, 0, nil // not a read failure, and the engine may need fewer samples at a time
	}
	pr.log.Warn("pushdown failed, falling back to the PromQL engine",
		"tenant", req.Tenant, "metric", req.Scans[0].Metric, "err", err)
	return nil, 0, errUnreadable
}

// compactedBlocks returns the tenant's fully compacted blocks up to the request's maximum resolution. It uses a short
// timeout so that a hanging bucket does not exhaust the query's time.
func (pr *pushdownReader) compactedBlocks(
	ctx context.Context, tenant string, replicaLabels []string,
) (catalog.Compacted, error) {
	if end, ok := ctx.Deadline(); ok {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, time.Until(end)/8)
		defer cancel()
	}
	blocks, err := pr.bucket.Compacted(ctx, tenant, replicaLabels)
	if coarsest := requestOptions(ctx).MaxResolution; coarsest != nil {
		n := sort.Search(len(blocks.Downsampled), func(i int) bool {
			return downsample.Resolutions[i].Width > coarsest.Milliseconds()
		})
		blocks.Downsampled, blocks.Fallback = blocks.Downsampled[:n], blocks.Fallback[:n]
	}
	return blocks, err
}

// precomputedExpr returns an expression that evaluates to values. The parentheses keep functions from treating it as a
// selector and inspecting its matchers.
func precomputedExpr(expr parser.Expr, values []promql.Series) parser.Expr {
	pos := expr.PositionRange()
	selector := &parser.VectorSelector{
		LabelMatchers: []*labels.Matcher{{Type: labels.MatchEqual, Name: precomputedLabel}},
		Series:        make([]storage.Series, 0, len(values)),
		PosRange:      pos,
	}
	for _, s := range values {
		selector.Series = append(selector.Series, precomputedSeries{promql.NewStorageSeries(s), s})
	}
	return &parser.ParenExpr{Expr: selector, PosRange: pos}
}

// precomputedSeries is one series of a scan's result.
type precomputedSeries struct {
	*promql.StorageSeries
	values promql.Series
}

// evaluate plans and runs req. It scans blocks for the given ranges where it can, and uses fanout for the rest.
func (pr *pushdownReader) evaluate(
	ctx context.Context, req *plan.Request, blocks catalog.Compacted, ranges []block.TimeRange,
) (values [][]promql.Series, annos annotations.Annotations, err error) {
	if series.PartialAllowed(ctx) { // leave time to query the ingesters if the bucket hangs
		var cancel context.CancelFunc
		ctx, cancel = pr.f.withBucketTimeout(ctx)
		defer cancel()
	}
	mint, maxt := req.Bounds()
	annos.Merge(pr.f.dataLossWarnings(req.Tenant, mint, maxt))
	compacted, err := pr.excludeIngesterRanges(ctx, *req, ranges, &annos)
	if err != nil {
		return nil, nil, err
	}
	annos.Merge(req.Plan(blocks, ranges, pr.reader.UnmaskedRanges(ctx, req.Tenant, blocks, compacted, req.Matchers())))
	if len(req.Ranges) == 0 {
		return nil, nil, pushdown.ErrUnsupported
	}
	_, aliases := pr.f.lookupAliases(ctx, req.Scans[0].Matchers)
	annos.Merge(req.RetentionAnnotations(aliases))
	seriesID := req.IDFunc()
	for _, gap := range gaps(req.Ranges, mint, maxt) {
		q := pr.f.newAliasQuerier(gap[0], gap[1])
		defer q.Close()
		set := q.Select(ctx, false, &storage.SelectHints{Start: gap[0], End: gap[1]}, req.Scans[0].Matchers...)
		for set.Next() {
			s := set.At()
			ls := s.Labels()
			req.StoreSeries = append(req.StoreSeries, plan.StoreSeries{
				ID: seriesID(ls), From: gap[0], To: gap[1], Labels: ls, Samples: s,
			})
		}
		if set.Err() != nil {
			return nil, nil, set.Err()
		}
		annos.Merge(set.Warnings())
	}
	values, extra, err := pushdown.Evaluate(ctx, pr.reader, *req)
	if err == nil {
		source := "raw"
		if slices.ContainsFunc(req.Ranges, func(p scan.Range) bool { return p.Resolution > 0 }) {
			source = "downsampled"
		}
		pr.f.metrics.pushdowns.WithLabelValues(source).Add(float64(len(req.Scans)))
	}
	return values, annos.Merge(extra), err
}

// labelValues returns a label's values among the matching series. It reads the series tables (label sets) of blocks
// entirely within [mint, maxt], and uses fanout for the rest. It returns false if the caller must fall back.
func (pr *pushdownReader) labelValues(
	ctx context.Context, name string, mint, maxt int64, matchers []*labels.Matcher,
) ([]string, annotations.Annotations, bool) {
	tenantID, replicaLabels, ok := pr.eligible(ctx)
	if !ok || series.PartialAllowed(ctx) || pr.f.ingestersCover(mint) {
		return nil, nil, false
	}
	sc := plan.Select(matchers, replicaLabels)
	if sc == nil || sc.Metric == "" || name == model.MetricNameLabel || slices.Contains(replicaLabels, name) {
		return nil, nil, false
	}
	blocks, err := pr.compactedBlocks(ctx, tenantID, replicaLabels)
	if err != nil {
		return nil, nil, false
	}
	var covered []block.TimeRange
	for _, m := range blocks.Raw {
		// Leave blocks with expired series to fanout, which also consults downsampled blocks.
		if m.From >= mint && m.To <= maxt+1 && !pr.f.ingestersCover(m.From) && m.FullyRetained() {
			covered = append(covered, block.TimeRange{From: m.From, To: m.To})
		}
	}
	covered = pr.reader.UnmaskedRanges(ctx, tenantID, blocks, covered, matchers)
	var annos annotations.Annotations
	if len(covered) > 0 {
		req := plan.Request{Scans: []*plan.Scan{sc}, Tenant: tenantID}
		covered, err = pr.excludeIngesterRanges(ctx, req, covered, &annos)
	}
	if err != nil || len(covered) == 0 {
		return nil, nil, false
	}
	ranges := plan.RawRanges(blocks.Raw, covered)
	found, err := pushdown.LabelValues(ctx, pr.reader, tenantID, name, sc, ranges)
	for _, gap := range gaps(ranges, mint, maxt) {
		if err != nil {
			break
		}
		q := pr.f.newSampleQuerier(gap[0], gap[1])
		var values []string
		var extra annotations.Annotations
		values, extra, err = q.LabelValues(ctx, name, nil, matchers...)
		annos.Merge(extra)
		for _, value := range values {
			found[value] = struct{}{}
		}
		err = errors.Join(err, q.Close())
	}
	if err != nil || pr.f.cfg.MaxLabels > 0 && len(found) > pr.f.cfg.MaxLabels {
		return nil, nil, false // the fallback will report the error
	}
	return slices.Sorted(maps.Keys(found)), annos, true
}

// gaps returns the closed intervals within [mint, maxt] that ranges do not cover.
func gaps(ranges []scan.Range, mint, maxt int64) (gaps [][2]int64) {
	for _, r := range ranges {
		if r.TimeRange.From > mint {
			gaps = append(gaps, [2]int64{mint, r.TimeRange.From - 1})
		}
		mint = max(mint, r.TimeRange.To)
	}
	if mint <= maxt {
		gaps = append(gaps, [2]int64{mint, maxt})
	}
	return gaps
}

// excludeIngesterRanges returns those of the sorted ranges in which no ingester has matching samples. Samples that an
// ingester still holds for a compacted range were backfilled or uploaded recently, so the blocks may lack them.
func (pr *pushdownReader) excludeIngesterRanges(
	ctx context.Context, req plan.Request, ranges []block.TimeRange, annos *annotations.Annotations,
) ([]block.TimeRange, error) {
	from, to := ranges[0].From, ranges[len(ranges)-1].To-1
	q, _, err := pr.f.openQuerier(ctx, pr.f.ingesters, req.Tenant, from, to, nil)
	if err != nil && series.PartialAllowed(ctx) {
		annos.Add(ingesterWarning(err))
		return ranges, nil
	}
	if err != nil {
		return nil, err
	}
	defer q.Close()
	excluded := map[block.TimeRange]bool{}
	set := q.Select(ctx, false, &storage.SelectHints{Start: from, End: to}, req.Matchers()...)
	var it chunkenc.Iterator
	for len(excluded) < len(ranges) && set.Next() {
		it = set.At().Iterator(it)
		for next := from; it.Seek(next) != chunkenc.ValNone && it.AtT() <= to; {
			at := it.AtT()
			i := sort.Search(len(ranges), func(i int) bool { return ranges[i].To > at })
			if next = ranges[i].From; next <= at {
				excluded[ranges[i]] = true
				next = ranges[i].To
			}
		}
		if it.Err() != nil {
			return nil, it.Err()
		}
	}
	if set.Err() != nil {
		return nil, set.Err()
	}
	annos.Merge(set.Warnings())
	return slices.DeleteFunc(slices.Clone(ranges), func(s block.TimeRange) bool { return excluded[s] }), nil
}
