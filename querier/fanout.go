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
	"github.com/varvedb/varve/pkg/dedup"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/storerpc"
	"github.com/varvedb/varve/pkg/tenant"
)

// fanout merges two stores, the ingesters and the bucket, into one Queryable. It opens the ingesters first, and then
// the bucket, skipping the blocks that the ingesters still serve from their local disks (the "covered" blocks).
type fanout struct {
	ingesters IngesterStore
	bucket    Store // may be nil
	cfg       Config
	now       func() time.Time
	metrics   *metrics

	completeSince func() time.Time // see Options.IngestersCompleteSince; may be nil
	pushdown      *pushdownReader  // nil if the bucket store does not support pushdown
	aliases       *alias.Table

	// haTenants is the set of tenants seen with HA replicas. Deduplication needs samples from outside the query range.
	// These tenants' queries read that wider ("padded") range at once, while others read again if they find replicas.
	haTenants sync.Map
}

// Querier implements storage.Queryable. It opens nothing yet, because the tenant is known only from the context of a
// later call.
func (f *fanout) Querier(mint, maxt int64) (storage.Querier, error) {
	return f.newSampleQuerier(mint, maxt), nil
}

func (f *fanout) newSampleQuerier(mint, maxt int64) *sampleQuerier {
	q := &sampleQuerier{mint: mint, maxt: maxt, now: f.now().UnixMilli()}
	q.f, q.padded.f = f, f
	q.open = f.sampleOpener(mint, maxt, f.openQuerier, storage.ChainedSeriesMerge)
	from, to := dedup.ReadRange(mint, maxt, q.now)
	q.padded.open = f.sampleOpener(from, to, f.seekableQuerier, mergeChunks(from, to))
	return q
}

// sampleOpener returns a function that opens a merged querier over the ingesters and the bucket.
func (f *fanout) sampleOpener(
	mint, maxt int64, open openFunc[storage.Querier], merge storage.VerticalSeriesMergeFunc,
) func(context.Context) (storage.Querier, annotations.Annotations, error) {
	return func(ctx context.Context) (storage.Querier, annotations.Annotations, error) {
		queriers, warnings, err := openStores(ctx, f, mint, maxt, open)
		if err != nil {
			return nil, nil, err
		}
		return storage.NewMergeQuerier(queriers, nil, merge), warnings, nil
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

// seekableQuerier is like openQuerier, but its iterators skip chunks without decoding them.
func (f *fanout) seekableQuerier(
	ctx context.Context, s Store, tenant string, mint, maxt int64, skip series.BlockSet,
) (storage.Querier, series.BlockSet, error) {
	return f.openQuerier(ctx, seekable{s}, tenant, mint, maxt, skip)
}

// ChunkQuerier implements storage.ChunkQueryable for remote read. It returns only chunk encodings that Prometheus 2.40
// and later understand.
func (f *fanout) ChunkQuerier(mint, maxt int64) (storage.ChunkQuerier, error) {
	q := &chunkQuerier{samples: f.newSampleQuerier(mint, maxt)}
	q.f = f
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
	tenantID, err := tenant.FromContext(ctx)
	if err != nil {
		return nil, asAPIError(ctx, err)
	}
	q, err := f.ingesters.ExemplarQuerier(ctx, tenantID)
	if err != nil {
		return nil, asAPIError(ctx, err)
	}
	return exemplarQuerier{q, ctx, f}, nil
}

// exemplarQuerier deduplicates HA replicas and classifies errors for the API.
type exemplarQuerier struct {
	storage.ExemplarQuerier
	ctx context.Context
	f   *fanout
}

func (q exemplarQuerier) Select(start, end int64, matchers ...[]*labels.Matcher) ([]exemplar.QueryResult, error) {
	results, err := q.ExemplarQuerier.Select(start, end, matchers...)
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
	q, _, err = open(bucketCtx, f.bucket, tenantID, mint, maxt, covered)
	if len(queriers) > 0 {
		queriers[0] = maskQuerier(queriers[0], listTombstones(f.bucket, tenantID, mint, maxt), mint, maxt)
	}
	switch {
	case err == nil:
		queriers = append(queriers, q)
	case series.PartialAllowed(ctx):
		warnings.Add(fmt.Errorf("partial response: failed to query bucket: %w", err))
	case series.KindOf(err) == series.Unavailable && ctx.Err() == nil &&
		!requestOptions(ctx).NoWarnings && f.ingestersCover(mint):
		warnings.Add(fmt.Errorf("bucket is unavailable, result contains ingester data only: %w", err))
	default:
		for _, q := range queriers {
			q.Close()
		}
		return nil, nil, fmt.Errorf("query bucket: %w", err)
	}
	return queriers, warnings, nil
}

func ingesterWarning(err error) error {
	return fmt.Errorf("partial response: failed to query ingesters: %w", err)
}

// dataLossWarnings returns a warning for each known loss of ingester data that overlaps [mint, maxt].
func (f *fanout) dataLossWarnings(tenant string, mint, maxt int64) annotations.Annotations {
	if reporter, ok := f.ingesters.(dataLossReporter); ok {
		return reporter.DataLossWarnings(tenant, mint, maxt)
	}
	return nil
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
	return l.labelResult(ctx, "values of label "+name, values, warnings, queryWarnings, err)
}

func (l *lazyQuerier[Q]) LabelNames(
	ctx context.Context, hints *storage.LabelHints, matchers ...*labels.Matcher,
) ([]string, annotations.Annotations, error) {
	q, warnings, err := l.get(ctx)
	if err != nil {
		return nil, nil, err
	}
	names, queryWarnings, err := q.LabelNames(ctx, hints, matchers...)
	return l.labelResult(ctx, "label names", names, warnings, queryWarnings, err)
}

// labelResult enforces Config.MaxLabels and merges warnings.
func (l *lazyQuerier[Q]) labelResult(
	ctx context.Context, kind string, values []string, openWarnings, queryWarnings annotations.Annotations, err error,
) ([]string, annotations.Annotations, error) {
	if err != nil {
		return nil, nil, asAPIError(ctx, err)
	}
	if limit := l.f.cfg.MaxLabels; limit > 0 && len(values) > limit {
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
	lazyQuerier[storage.Querier]
	mint, maxt, now int64                        // Unix ms
	padded          lazyQuerier[storage.Querier] // wider range, merged by chunk; for HA replicas and long ranges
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
	if s.f.pushdown != nil {
		if values, annos, ok := s.f.pushdown.labelValues(ctx, name, s.mint, s.maxt, matchers); ok {
			return values[:applyLabelLimit(hints, len(values))], annos, nil
		}
	}
	if slices.Contains(s.f.replicaLabels(ctx, matchers), name) {
		ctx = withoutDedup(ctx) // deduplication would drop the requested label
	}
	seriesHints := &storage.SelectHints{Start: s.mint, End: s.maxt, Func: "series", Limit: maxExactSeries + 1}
	set, deduped := s.selectSeries(ctx, false, seriesHints, matchers, true)
	found := map[string]struct{}{}
	n := 0
	for ; n <= maxExactSeries && set.Next(); n++ {
		if value := set.At().Labels().Get(name); value != "" {
			found[value] = struct{}{}
		}
	}
	if set.Err() != nil {
		return nil, nil, set.Err()
	}
	if n > maxExactSeries || deduped != nil && deduped.truncated {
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
	set, _ := s.selectSeries(ctx, sorted, hints, matchers, false)
	return set
}

// selectSeries implements Select. It also returns the dedupSet, or nil if there are no replica labels. If deduplication
// leaves fewer than hints.Limit series although more may exist, it reads again with a higher limit. With noRetry, it
// only sets dedupSet.truncated.
func (s *sampleQuerier) selectSeries(
	ctx context.Context, sorted bool, hints *storage.SelectHints, matchers []*labels.Matcher, noRetry bool,
) (storage.SeriesSet, *dedupSet) {
	// The parser passes the replica labels that the query groups by as synthetic matchers; see grouping.go.
	matchers, groupedBy := extractGroupingLabels(matchers)
	replicaLabels := subtract(s.f.replicaLabels(ctx, matchers), groupedBy)
	read := func(hints *storage.SelectHints, padded bool) storage.SeriesSet {
		open := s.get
		if padded || isLongRange(hints) {
			open = s.padded.get
		}
		if padded {
			paddedHints := storage.SelectHints{Start: s.mint, End: s.maxt} // remote read may omit hints
			if hints != nil {
				paddedHints = *hints
			}
			paddedHints.Start, paddedHints.End = dedup.ReadRange(paddedHints.Start, paddedHints.End, s.now)
			hints = &paddedHints
		}
		q, warnings, err := open(ctx)
		if err != nil {
			return storage.ErrSeriesSet(err)
		}
		return &apiSeriesSet{q.Select(ctx, sorted, hints, slices.Clone(matchers)...), ctx, warnings}
	}
	var set storage.SeriesSet
	var deduped *dedupSet
	if len(replicaLabels) == 0 {
		set = read(hints, false)
	} else {
		name, _ := tenant.FromContext(ctx)
		deduped = &dedupSet{
			q: s, tenant: name, replicaLabels: replicaLabels, sorted: sorted, noRetry: noRetry,
			hints: hints, open: read,
		}
		deduped.init()
		set = deduped
	}
	if series.PartialAllowed(ctx) {
		// Start reading now, because the series endpoint collects warnings before its first call to Next.
		set = peek(set)
	}
	if hints != nil && hints.Func == "series" {
		set = LimitSeries(set, s.f.cfg.MaxSeries)
	}
	return set, deduped
}

// apiSeriesSet adds the warnings from openStores and classifies errors for the API.
type apiSeriesSet struct {
	storage.SeriesSet
	ctx          context.Context
	openWarnings annotations.Annotations
}

// Next checks for cancellation because not every store or caller does.
func (a *apiSeriesSet) Next() bool { return a.ctx.Err() == nil && a.SeriesSet.Next() }

func (a *apiSeriesSet) Err() error { return iterationError(a.ctx, a.SeriesSet.Err()) }

// iterationError reports err, or else ctx.Err(), to RequestOptions.OnError and classifies it for the API.
func iterationError(ctx context.Context, err error) error {
	if err = cmp.Or(err, ctx.Err()); err != nil {
		reportError(ctx, err)
	}
	return asAPIError(ctx, err)
}

func (a *apiSeriesSet) Warnings() annotations.Annotations {
	var merged annotations.Annotations
	merged.Merge(a.openWarnings)
	merged.Merge(a.SeriesSet.Warnings())
	return merged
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
	if err := set.Err(); err != nil && ctx.Err() == nil && !errors.Is(err, storerpc.ErrBudget) {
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
	if err == nil || ctx.Err() != nil || errors.Is(err, storerpc.ErrBudget) {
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
	samples *sampleQuerier // for series that need deduplication
}

func (c *chunkQuerier) Close() error {
	return errors.Join(c.lazyQuerier.Close(), c.samples.Close())
}

func (c *chunkQuerier) Select(
	ctx context.Context, sorted bool, hints *storage.SelectHints, matchers ...*labels.Matcher,
) storage.ChunkSeriesSet {
	needsDedup, err := c.hasAnyLabel(ctx, c.f.replicaLabels(ctx, matchers), matchers)
	if err != nil {
		reportError(ctx, err)
		return storage.ErrChunkSeriesSet(err)
	}
	if needsDedup {
		// Deduplicated series have no stored chunks, so encode new ones.
		set := c.samples.Select(ctx, sorted, hints, slices.Clone(matchers)...)
		return &portableSet{storage.NewSeriesSetToChunkSet(set), ctx}
	}
	q, _, err := c.get(ctx)
	if err != nil {
		return storage.ErrChunkSeriesSet(err)
	}
	// Streamed series are not retained, so they do not count against the fetched bytes limit.
	ctx = storerpc.WithBudget(ctx, nil)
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
