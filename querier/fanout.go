package querier

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/prometheus/model/exemplar"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/util/annotations"
	v1 "github.com/prometheus/prometheus/web/api/v1"

	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/dedup"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/storerpc"
	"github.com/varvedb/varve/pkg/tenant"
)

// fanout merges two stores, the ingesters and the bucket, into one Queryable. It opens the ingesters first, and then
// the bucket, skipping the blocks that the ingesters still serve from their local disks (the "covered" blocks).
// Remote ingesters cannot report those in time (see blockSkipper), so they skip the blocks that the bucket serves
// instead, unless the request allows a partial response.
type fanout struct {
	ingesters restrictedIngesters
	bucket    Store // may be nil
	cfg       Config
	now       func() time.Time
	metrics   *metrics

	completeSince func() time.Time          // see Options.IngestersCompleteSince; may be nil
	lostRanges    func() []series.LostRange // may be nil
	compacted     *compactedReader          // nil if the bucket store gives no direct access to its blocks
	aliases       *alias.Table

	// haTenants is the set of tenants seen with HA replicas. Deduplication needs samples from outside the query range.
	// These tenants' queries read that wider ("padded") range at once, while others read again if they find replicas.
	haTenants sync.Map
}

// Querier implements storage.Queryable. It opens nothing yet, because the tenant is known only from the context of a
// later call.
func (f *fanout) Querier(mint, maxt int64) (storage.Querier, error) {
	open := func() storage.Querier { return labelAliasQuerier{f.newSampleQuerier(mint, maxt)} }
	return &tenantsQuerier{f: f, open: open}, nil
}

func (f *fanout) newSampleQuerier(mint, maxt int64) *sampleQuerier {
	q := &sampleQuerier{mint: mint, maxt: maxt, now: f.now().UnixMilli()}
	q.f, q.padded.f = f, f
	q.open = f.sampleOpener(mint, maxt)
	q.padded.open = f.sampleOpener(dedup.ReadRange(mint, maxt, q.now))
	return q
}

// storeQueriers holds a querier for each store. As a storage.Querier, it merges their results in label order.
type storeQueriers struct {
	storage.Querier
	each []storage.Querier
}

// sampleOpener returns a function that opens the ingesters and the bucket.
func (f *fanout) sampleOpener(mint, maxt int64) func(context.Context) (*storeQueriers, annotations.Annotations, error) {
	return func(ctx context.Context) (*storeQueriers, annotations.Annotations, error) {
		queriers, warnings, err := openStores(ctx, f, mint, maxt, f.openQuerier)
		if err != nil {
			return nil, nil, err
		}
		return &storeQueriers{storage.NewMergeQuerier(queriers, nil, storage.ChainedSeriesMerge), queriers}, warnings, nil
	}
}

// openQuerier opens a querier on s. If the request allows partial responses, that querier's errors become warnings.
func (f *fanout) openQuerier(
	ctx context.Context, s Store, tenant string, mint, maxt int64, skip series.BlockSet,
) (storage.Querier, series.BlockSet, error) {
	q, covered, err := s.Querier(ctx, tenant, mint, maxt, skip)
	if err != nil || !series.PartialAllowed(ctx) {
		return q, covered, err
	}
	deadline, _ := ctx.Deadline()
	return &bestEffortQuerier{Querier: q, deadline: deadline}, covered, nil
}

// ChunkQuerier implements storage.ChunkQueryable for remote read. It returns only chunk encodings that Prometheus 2.40
// and later understand.
func (f *fanout) ChunkQuerier(mint, maxt int64) (storage.ChunkQuerier, error) {
	q := &chunkQuerier{samples: f.newSampleQuerier(mint, maxt)}
	q.f, q.tenants = f, &tenantsQuerier{f: f, open: func() storage.Querier { return f.newSampleQuerier(mint, maxt) }}
	q.open = func(ctx context.Context) (storage.ChunkQuerier, annotations.Annotations, error) {
		queriers, warnings, err := openStores(ctx, f, mint, maxt, openChunkQuerier)
		if err != nil {
			return nil, nil, err
		}
		merge := storage.NewCompactingChunkSeriesMerger(storage.ChainedSeriesMerge)
		return storage.NewMergeChunkQuerier(queriers, nil, merge), warnings, nil
	}
	return q, nil
}

func openChunkQuerier(
	ctx context.Context, s Store, tenant string, mint, maxt int64, skip series.BlockSet,
) (storage.ChunkQuerier, series.BlockSet, error) {
	return s.ChunkQuerier(ctx, tenant, mint, maxt, skip)
}

// ExemplarQuerier implements storage.ExemplarQueryable. Only ingesters store exemplars.
func (f *fanout) ExemplarQuerier(ctx context.Context) (storage.ExemplarQuerier, error) {
	if hasSeveralTenants(ctx) {
		return f.tenantsExemplars(ctx), nil
	}
	tenantID, err := tenant.FromContext(ctx)
	if err != nil {
		return nil, asAPIError(ctx, err)
	}
	q, err := f.ingesters.ExemplarQuerier(ctx, tenantID)
	if err != nil {
		return nil, asAPIError(ctx, err)
	}
	return exemplarQuerier{q, ctx, f, tenantID}, nil
}

// exemplarQuerier applies tombstones, deduplicates HA replicas and classifies errors for the API.
type exemplarQuerier struct {
	storage.ExemplarQuerier
	ctx    context.Context
	f      *fanout
	tenant string
}

func (q exemplarQuerier) Select(start, end int64, matchers ...[]*labels.Matcher) ([]exemplar.QueryResult, error) {
	if q.f.compacted != nil { // load the tenant's tombstones, but serve exemplars even if the bucket is down
		_, _ = q.f.compacted.compactedBlocks(q.ctx, q.tenant, nil)
	}
	tombstones, err := listTombstones(q.f.bucket, q.tenant, start, end)
	if err != nil {
		return nil, asAPIError(q.ctx, err)
	}
	results, err := q.ExemplarQuerier.Select(start, end, matchers...)
	results = maskExemplars(results, tombstones)
	if results == nil {
		results = []exemplar.QueryResult{} // encode as [], not null
	}
	return dedupExemplars(results, q.f.replicaLabels(q.ctx, matchers...)), asAPIError(q.ctx, err)
}

type openFunc[Q any] func(
	ctx context.Context, s Store, tenant string, mint, maxt int64, skip series.BlockSet,
) (q Q, covered series.BlockSet, err error)

// openStores opens a querier on the ingesters and one on the bucket; the caller must close them. A failure becomes a
// warning if the request allows partial responses, or if only the bucket is down and the ingesters hold the whole
// range.
func openStores[Q storage.LabelQuerier](
	ctx context.Context, f *fanout, mint, maxt int64, open openFunc[Q],
) (queriers []Q, warnings annotations.Annotations, err error) {
	tenantID, err := tenant.FromContext(ctx)
	if err != nil {
		return nil, nil, err
	}
	q, covered, err := open(ctx, f.ingesters, tenantID, mint, maxt, nil)
	switch {
	case err == nil:
		queriers = append(queriers, q)
	case series.PartialAllowed(ctx):
		warnings.Add(ingesterWarning(err))
	default:
		return nil, nil, fmt.Errorf("query ingesters: %w", err)
	}
	warnings.Merge(f.dataLossWarnings(tenantID, mint, maxt))
	if f.bucket == nil {
		return queriers, warnings, nil
	}
	bucketCtx, cancel := f.withBucketTimeout(ctx)
	defer cancel()
	q, covered, err = open(bucketCtx, f.bucket, tenantID, mint, maxt, covered)
	tombstones, corruptErr := listTombstones(f.bucket, tenantID, mint, maxt)
	if len(queriers) > 0 {
		// A partial response needs the ingesters' copy if reading a block from the bucket fails.
		if s, ok := any(queriers[0]).(blockSkipper); ok && err == nil && !series.PartialAllowed(ctx) {
			s.SkipBlocks(covered)
		}
		queriers[0] = maskQuerier(queriers[0], tombstones, mint, maxt)
	}
	if err == nil {
		queriers = append(queriers, q)
	}
	switch {
	case corruptErr != nil:
		closeAll(queriers)
		return nil, nil, corruptErr
	case err == nil:
	case series.PartialAllowed(ctx):
		warnings.Add(bucketWarning(err))
	case series.KindOf(err) == series.Unavailable && ctx.Err() == nil &&
		!requestOptions(ctx).NoWarnings && f.ingestersCover(mint):
		warnings.Add(fmt.Errorf("bucket is unavailable, result contains ingester data only: %w", err))
	default:
		closeAll(queriers)
		return nil, nil, fmt.Errorf("query bucket: %w", err)
	}
	return queriers, warnings, nil
}

func closeAll[Q storage.LabelQuerier](queriers []Q) {
	for _, q := range queriers {
		q.Close()
	}
}

func ingesterWarning(err error) error {
	return fmt.Errorf("partial response: failed to query ingesters: %w", err)
}

func bucketWarning(err error) error {
	return fmt.Errorf("partial response: failed to query bucket: %w", err)
}

// dataLossWarnings returns a warning for each known loss of ingester data that overlaps [mint, maxt].
func (f *fanout) dataLossWarnings(_ string, mint, maxt int64) (warnings annotations.Annotations) {
	if f.lostRanges == nil {
		return warnings
	}
	for _, r := range f.lostRanges() {
		if r.From <= maxt && mint <= r.To {
			warnings.Add(fmt.Errorf("samples from %s may be missing, because the disks that had them failed", r))
		}
	}
	return warnings
}

// withBucketTimeout limits bucket reads to a fraction of the remaining time, leaving enough to respond without them.
func (f *fanout) withBucketTimeout(ctx context.Context) (context.Context, context.CancelFunc) {
	end, ok := ctx.Deadline()
	if !ok {
		return context.WithCancel(ctx)
	}
	return context.WithTimeout(ctx, time.Duration(float64(time.Until(end))*f.cfg.BucketTimeoutRatio))
}

// ingestersCover reports whether the ingesters are guaranteed to hold all samples since mint.
func (f *fanout) ingestersCover(mint int64) bool {
	since := f.now().Add(-f.cfg.IngesterRetention)
	if f.completeSince != nil {
		if t := f.completeSince(); t.After(since) {
			since = t
		}
	}
	return f.cfg.IngesterRetention > 0 && mint > since.UnixMilli()
}

// lazyQuerier opens the ingesters and the bucket on first use.
type lazyQuerier[Q storage.LabelQuerier] struct {
	f    *fanout
	open func(context.Context) (Q, annotations.Annotations, error)

	mu       sync.Mutex // guards the fields below
	opened   bool
	q        Q
	warnings annotations.Annotations
	err      error
}

func (l *lazyQuerier[Q]) get(ctx context.Context) (Q, annotations.Annotations, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.opened {
		l.q, l.warnings, l.err = l.open(ctx)
		l.opened = true
		if len(l.warnings) > 0 {
			l.f.metrics.partial.Inc()
		}
	}
	if l.err != nil {
		reportError(ctx, l.err)
	}
	return l.q, l.warnings, asAPIError(ctx, l.err)
}

func (l *lazyQuerier[Q]) LabelValues(
	ctx context.Context, name string, hints *storage.LabelHints, matchers ...*labels.Matcher,
) ([]string, annotations.Annotations, error) {
	q, warnings, err := l.get(ctx)
	if err != nil {
		return nil, nil, err
	}
	values, queryWarnings, err := q.LabelValues(ctx, name, hints, matchers...)
	return l.f.labelResult(ctx, "values of label "+name, values, warnings, queryWarnings, err)
}

func (l *lazyQuerier[Q]) LabelNames(
	ctx context.Context, hints *storage.LabelHints, matchers ...*labels.Matcher,
) ([]string, annotations.Annotations, error) {
	q, warnings, err := l.get(ctx)
	if err != nil {
		return nil, nil, err
	}
	names, queryWarnings, err := q.LabelNames(ctx, hints, matchers...)
	return l.f.labelResult(ctx, "label names", names, warnings, queryWarnings, err)
}

// labelResult enforces Config.MaxLabels and merges warnings.
func (f *fanout) labelResult(
	ctx context.Context, kind string, values []string, openWarnings, queryWarnings annotations.Annotations, err error,
) ([]string, annotations.Annotations, error) {
	if err != nil {
		return nil, nil, asAPIError(ctx, err)
	}
	if limit := f.cfg.MaxLabels; limit > 0 && len(values) > limit {
		return nil, nil, fmt.Errorf("result has %d %s, limit is %d; narrow the request with match[] or limit",
			len(values), kind, limit)
	}
	var merged annotations.Annotations
	merged.Merge(openWarnings)
	merged.Merge(queryWarnings)
	return values, merged, nil
}

func (l *lazyQuerier[Q]) Close() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.opened || l.err != nil {
		return nil
	}
	return l.q.Close()
}

// sampleQuerier serves PromQL and the series and label endpoints.
type sampleQuerier struct {
	lazyQuerier[*storeQueriers]
	mint, maxt, now int64                       // Unix ms
	padded          lazyQuerier[*storeQueriers] // wider range, for HA replicas
}

func (s *sampleQuerier) Close() error {
	return errors.Join(s.lazyQuerier.Close(), s.padded.Close())
}

// maxExactSeries is the maximum number of series that LabelValues inspects individually, at about 3 µs each. It covers
// one GPU node, which has about 1,200 series.
const maxExactSeries = 1_500

// LabelValues returns the label's values among the matching series. Up to maxExactSeries series, the result is exact
// for the querier's range. Beyond that it comes from the index and, as in Prometheus, may include values from anywhere
// in the overlapping head or blocks.
func (s *sampleQuerier) LabelValues(
	ctx context.Context, name string, hints *storage.LabelHints, matchers ...*labels.Matcher,
) ([]string, annotations.Annotations, error) {
	if len(matchers) == 0 || s.mint <= v1.MinTime.UnixMilli() && s.maxt >= v1.MaxTime.UnixMilli() {
		return s.lazyQuerier.LabelValues(ctx, name, hints, matchers...)
	}
	if s.f.compacted != nil {
		if values, annos, ok := s.f.compacted.labelValues(ctx, name, s.mint, s.maxt, matchers); ok {
			return values[:applyLabelLimit(hints, len(values))], annos, nil
		}
	}
	if slices.Contains(s.f.replicaLabels(ctx, matchers), name) {
		ctx = withoutDedup(ctx) // deduplication would drop the requested label
	}
	seriesHints := &storage.SelectHints{Start: s.mint, End: s.maxt, Func: "series", Limit: maxExactSeries + 1}
	set := s.newDedupSet(ctx, false, seriesHints, matchers)
	set.noRetry = true
	found := map[string]struct{}{}
	n := 0
	for ; n <= maxExactSeries && set.Next(); n++ {
		if value := asSeries(set.At()).Get(name); value != "" {
			found[value] = struct{}{}
		}
	}
	if set.Err() != nil {
		return nil, nil, set.Err()
	}
	if n > maxExactSeries || set.truncated {
		return s.lazyQuerier.LabelValues(ctx, name, hints, matchers...)
	}
	values := slices.Sorted(maps.Keys(found))
	return values[:applyLabelLimit(hints, len(values))], set.Warnings(), nil
}

func applyLabelLimit(hints *storage.LabelHints, n int) int {
	if hints != nil && hints.Limit > 0 {
		return min(n, hints.Limit)
	}
	return n
}

func (s *sampleQuerier) Select(
	ctx context.Context, sorted bool, hints *storage.SelectHints, matchers ...*labels.Matcher,
) storage.SeriesSet {
	if err := s.f.checkComplete(ctx, s.mint, s.maxt, matchers); err != nil {
		return storage.ErrSeriesSet(err)
	}
	if limit := s.f.cfg.MaxSeries; limit > 0 && isSeriesLookup(hints) && (hints.Limit == 0 || hints.Limit > limit) {
		limited := *hints
		limited.Limit, hints = limit+1, &limited // enough to find that the result is too large
	}
	set := s.f.warnIfExpired(ctx, s.newDedupSet(ctx, sorted, hints, matchers), hints, matchers)
	return s.f.checkLookup(ctx, set, hints)
}

// isSeriesLookup reports whether a Select needs only labels.
func isSeriesLookup(hints *storage.SelectHints) bool { return hints != nil && hints.Func == "series" }

// checkLookup prepares a set for the series endpoint.
func (f *fanout) checkLookup(ctx context.Context, set storage.SeriesSet, hints *storage.SelectHints) storage.SeriesSet {
	if series.PartialAllowed(ctx) || isSeriesLookup(hints) {
		// Start reading now, because the endpoint collects warnings before its first call to Next.
		set = peek(set)
	}
	if isSeriesLookup(hints) {
		set = LimitSeries(set, f.cfg.MaxSeries)
	}
	return set
}

// iterationError reports err, or else ctx.Err(), to RequestOptions.OnError and classifies it for the API.
func iterationError(ctx context.Context, err error) error {
	if err = cmp.Or(err, ctx.Err()); err != nil {
		reportError(ctx, err)
	}
	return asAPIError(ctx, err)
}

type limitedSet struct {
	storage.SeriesSet
	remaining, limit int
	err              error
}

// LimitSeries returns a set that fails if set has more than limit series. Zero means no limit.
func LimitSeries(set storage.SeriesSet, limit int) storage.SeriesSet {
	if limit == 0 {
		return set
	}
	return &limitedSet{SeriesSet: set, remaining: limit, limit: limit}
}

type seriesLimitError struct{ limit int }

func (e *seriesLimitError) Error() string {
	return fmt.Sprintf("result has more than %d series; narrow the request with match[], start, end or limit", e.limit)
}

func (s *limitedSet) Next() bool {
	if s.err != nil || !s.SeriesSet.Next() {
		return false
	}
	if s.remaining == 0 {
		s.err = &seriesLimitError{s.limit}
		return false
	}
	s.remaining--
	return true
}

func (s *limitedSet) Err() error { return cmp.Or(s.err, s.SeriesSet.Err()) }

// bestEffortQuerier turns a store's errors and timeouts into warnings.
type bestEffortQuerier struct {
	storage.Querier
	deadline time.Time // zero if there is none

	mu      sync.Mutex // guards cancels
	cancels []context.CancelFunc
}

// withDeadline applies b.deadline to ctx. It defers cancellation to Close because series sets keep using the context.
func (b *bestEffortQuerier) withDeadline(ctx context.Context) context.Context {
	if b.deadline.IsZero() {
		return ctx
	}
	ctx, cancel := context.WithDeadline(ctx, b.deadline)
	b.mu.Lock()
	defer b.mu.Unlock()
	b.cancels = append(b.cancels, cancel)
	return ctx
}

func (b *bestEffortQuerier) Close() error {
	b.mu.Lock()
	defer b.mu.Unlock()
	for _, cancel := range b.cancels {
		cancel()
	}
	return b.Querier.Close()
}

func (b *bestEffortQuerier) Select(
	ctx context.Context, sorted bool, hints *storage.SelectHints, matchers ...*labels.Matcher,
) storage.SeriesSet {
	set := peek(b.Querier.Select(b.withDeadline(ctx), sorted, hints, matchers...))
	if err := set.Err(); err != nil && ctx.Err() == nil && !errors.Is(err, budget.ErrExceeded) {
		var warnings annotations.Annotations
		warnings.Merge(set.Warnings())
		return warningsOnly(warnings.Add(fmt.Errorf("partial response: failed to query ingesters or bucket: %w", err)))
	}
	return set
}

func (b *bestEffortQuerier) LabelValues(
	ctx context.Context, name string, hints *storage.LabelHints, matchers ...*labels.Matcher,
) ([]string, annotations.Annotations, error) {
	values, warnings, err := b.Querier.LabelValues(b.withDeadline(ctx), name, hints, matchers...)
	return errorToWarning(ctx, values, warnings, err)
}

func (b *bestEffortQuerier) LabelNames(
	ctx context.Context, hints *storage.LabelHints, matchers ...*labels.Matcher,
) ([]string, annotations.Annotations, error) {
	names, warnings, err := b.Querier.LabelNames(b.withDeadline(ctx), hints, matchers...)
	return errorToWarning(ctx, names, warnings, err)
}

func errorToWarning(
	ctx context.Context, values []string, warnings annotations.Annotations, err error,
) ([]string, annotations.Annotations, error) {
	if err == nil || ctx.Err() != nil || errors.Is(err, budget.ErrExceeded) {
		return values, warnings, err
	}
	return nil, warnings.Add(fmt.Errorf("partial response: failed to query ingesters or bucket: %w", err)), nil
}

// peek prefetches the first series, so that errors and warnings are available before the first call to Next.
func peek(set storage.SeriesSet) *peekedSet {
	return &peekedSet{SeriesSet: set, ok: set.Next(), pending: true}
}

type peekedSet struct {
	storage.SeriesSet
	ok, pending bool
}

func (p *peekedSet) Next() bool {
	if p.pending {
		p.pending = false
		return p.ok
	}
	return p.ok && p.SeriesSet.Next()
}

type warningsOnly annotations.Annotations

func (warningsOnly) Next() bool                          { return false }
func (warningsOnly) At() storage.Series                  { return nil }
func (warningsOnly) Err() error                          { return nil }
func (w warningsOnly) Warnings() annotations.Annotations { return annotations.Annotations(w) }

// chunkQuerier serves streamed remote reads.
type chunkQuerier struct {
	lazyQuerier[storage.ChunkQuerier]
	samples *sampleQuerier  // for series that need deduplication
	tenants *tenantsQuerier // for requests with several tenants
}

func (c *chunkQuerier) Close() error {
	return errors.Join(c.lazyQuerier.Close(), c.samples.Close(), c.tenants.Close())
}

func (c *chunkQuerier) Select(
	ctx context.Context, sorted bool, hints *storage.SelectHints, matchers ...*labels.Matcher,
) storage.ChunkSeriesSet {
	if hasSeveralTenants(ctx) {
		return &portableSet{storage.NewSeriesSetToChunkSet(c.tenants.Select(ctx, true, hints, matchers...)), ctx}
	}
	needsDedup, err := c.hasAnyLabel(ctx, c.f.replicaLabels(ctx, matchers), matchers)
	if err != nil {
		reportError(ctx, err)
		return storage.ErrChunkSeriesSet(err)
	}
	if needsDedup {
		// Deduplicated series have no stored chunks, so encode new ones.
		set := c.samples.Select(ctx, true, hints, slices.Clone(matchers)...)
		return &portableSet{storage.NewSeriesSetToChunkSet(set), ctx}
	}
	q, _, err := c.get(ctx)
	if err == nil {
		err = c.f.checkComplete(ctx, c.samples.mint, c.samples.maxt, matchers)
	}
	if err != nil {
		return storage.ErrChunkSeriesSet(err)
	}
	ctx = storerpc.Streaming(ctx)
	return &portableSet{q.Select(ctx, sorted, hints, slices.Clone(matchers)...), ctx}
}

// hasAnyLabel reports whether any matching series has one of the named labels.
func (c *chunkQuerier) hasAnyLabel(ctx context.Context, names []string, matchers []*labels.Matcher) (bool, error) {
	for _, name := range names {
		values, _, err := c.LabelValues(ctx, name, &storage.LabelHints{Limit: 1}, slices.Clone(matchers)...)
		if err != nil || len(values) > 0 {
			return true, err
		}
	}
	return false, nil
}
