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

	lineage "github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/pkg/dedup"
	"github.com/varvedb/varve/pkg/series"
	storewire "github.com/varvedb/varve/pkg/storerpc"
	"github.com/varvedb/varve/pkg/tenant"
)

// fanout makes one storage of the stores: the ingester is asked first, then the bucket for what the ingester does not
// answer for.
type fanout struct {
	recent Recent
	bucket Store // nil: there is none
	cfg    Config
	now    func() time.Time
	m      *metrics

	holdsSince func() time.Time // see Options.HoldsSince; may be nil

	columns *columnReader // nil: there are none
	names   *lineage.Table

	pairs sync.Map // the tenants that have HA twins, as queries have seen: the next ones read the samples around their range at once
}

// Querier implements storage.Queryable. The stores are opened by the first call
// that has a context, which names the tenant.
func (f *fanout) Querier(mint, maxt int64) (storage.Querier, error) {
	return f.samples(mint, maxt), nil
}

func (f *fanout) samples(mint, maxt int64) *sampleQuerier {
	q := &sampleQuerier{mint: mint, maxt: maxt, now: f.now().UnixMilli()}
	q.f, q.around.f = f, f
	q.open = f.openSamples(mint, maxt, f.querier, storage.ChainedSeriesMerge)
	from, to := dedup.Around(mint, maxt, q.now)
	q.around.open = f.openSamples(from, to, f.seekableQuerier, mergeChunks(from, to))
	return q
}

// openSamples returns what opens a querier over all stores, whose series are merged by merge.
func (f *fanout) openSamples(
	mint, maxt int64, ask askFunc[storage.Querier], merge storage.VerticalSeriesMergeFunc,
) func(context.Context) (storage.Querier, annotations.Annotations, error) {
	return func(ctx context.Context) (storage.Querier, annotations.Annotations, error) {
		opened, warnings, err := openStores(ctx, f, mint, maxt, ask)
		if err != nil {
			return nil, nil, err
		}
		return storage.NewMergeQuerier(opened, nil, merge), warnings, nil
	}
}

// querier opens a store's querier, one that turns errors into warnings where the
// request allows partial answers.
func (f *fanout) querier(
	s Store, ctx context.Context, tenant string, mint, maxt int64, skip series.BlockSet,
) (storage.Querier, series.BlockSet, error) {
	q, covered, err := s.Querier(ctx, tenant, mint, maxt, skip)
	if err != nil || !series.PartialAllowed(ctx) {
		return q, covered, err
	}
	best := &bestEffort{Querier: q}
	if deadline, ok := ctx.Deadline(); ok {
		best.deadline = deadline
	}
	return best, covered, nil
}

// seekableQuerier is querier for reading twins.
func (f *fanout) seekableQuerier(
	s Store, ctx context.Context, tenant string, mint, maxt int64, skip series.BlockSet,
) (storage.Querier, series.BlockSet, error) {
	return f.querier(seekable{s}, ctx, tenant, mint, maxt, skip)
}

// ChunkQuerier implements storage.ChunkQueryable, for remote read: its chunks have
// encodings that every Prometheus since 2.40 reads.
func (f *fanout) ChunkQuerier(mint, maxt int64) (storage.ChunkQuerier, error) {
	q := &chunkQuerier{samples: f.samples(mint, maxt)}
	q.f = f
	q.open = func(ctx context.Context) (storage.ChunkQuerier, annotations.Annotations, error) {
		opened, warnings, err := openStores(ctx, f, mint, maxt, Store.ChunkQuerier)
		if err != nil {
			return nil, nil, err
		}
		merge := storage.NewCompactingChunkSeriesMerger(storage.ChainedSeriesMerge)
		return storage.NewMergeChunkQuerier(opened, nil, merge), warnings, nil
	}
	return q, nil
}

// ExemplarQuerier implements storage.ExemplarQueryable: exemplars are at the ingester.
func (f *fanout) ExemplarQuerier(ctx context.Context) (storage.ExemplarQuerier, error) {
	name, err := tenant.FromContext(ctx)
	if err != nil {
		return nil, asAPIError(ctx, err)
	}
	q, err := f.recent.ExemplarQuerier(ctx, name)
	if err != nil {
		return nil, asAPIError(ctx, err)
	}
	return exemplarQuerier{q, ctx, f}, nil
}

// exemplarQuerier makes one of twins, and gives errors the form that the API understands.
type exemplarQuerier struct {
	storage.ExemplarQuerier
	ctx context.Context
	f   *fanout
}

func (q exemplarQuerier) Select(start, end int64, matchers ...[]*labels.Matcher) ([]exemplar.QueryResult, error) {
	found, err := q.ExemplarQuerier.Select(start, end, matchers...)
	if found == nil {
		found = []exemplar.QueryResult{} // which is [] in JSON, not null
	}
	return twinExemplars(found, q.f.replicaLabels(q.ctx, matchers...)), asAPIError(q.ctx, err)
}

// askFunc opens a querier on a store.
type askFunc[Q any] func(s Store, ctx context.Context, tenant string, mint, maxt int64, skip series.BlockSet) (q Q, covered series.BlockSet, err error)

// openStores opens a querier on every store that can have samples in the range. The
// caller closes them. A store that fails is an error, or a warning where the
// request allows partial answers.
func openStores[Q storage.LabelQuerier](
	ctx context.Context, f *fanout, mint, maxt int64, ask askFunc[Q],
) (opened []Q, warnings annotations.Annotations, err error) {
	name, err := tenant.FromContext(ctx)
	if err != nil {
		return nil, nil, err
	}
	q, covered, err := ask(f.recent, ctx, name, mint, maxt, nil)
	switch {
	case err == nil:
		opened = append(opened, q)
	case series.PartialAllowed(ctx):
		warnings.Add(lacksIngester(err))
	default:
		return nil, nil, fmt.Errorf("query the ingester: %w", err)
	}
	warnings.Merge(lossesOf(f.recent, name, mint, maxt))
	if f.bucket == nil {
		return opened, warnings, nil
	}
	bounded, cancel := f.bucketTime(ctx)
	defer cancel()
	q, _, err = ask(f.bucket, bounded, name, mint, maxt, covered)
	if len(opened) > 0 {
		opened[0] = without(opened[0], deletionsOf(f.bucket, name, mint, maxt), mint, maxt)
	}
	lacking := lossesOf(f.bucket, name, mint, maxt) // it knows by now
	warnings.Merge(lacking)
	if err == nil && len(lacking) > 0 && !canWarn(ctx) {
		// These samples come when a compactor had its turn. What an ingester has lost never comes: no reason to fail.
		err = series.Errorf(series.Unavailable, "%w", errors.Join(lacking.AsErrors()...))
		q.Close()
	}
	switch {
	case err == nil:
		opened = append(opened, q)
	case series.PartialAllowed(ctx):
		warnings.Add(fmt.Errorf("the answer lacks what the bucket has: %w", err))
	case canWarn(ctx) && f.ingesterHas(mint) && series.KindOf(err) == series.Unavailable && ctx.Err() == nil:
		warnings.Add(fmt.Errorf("the answer comes from the ingester only: %w", err))
	default:
		for _, q := range opened {
			q.Close()
		}
		return nil, nil, fmt.Errorf("query the bucket: %w", err)
	}
	return opened, warnings, nil
}

func lacksIngester(why error) error {
	return fmt.Errorf("the answer lacks what the ingester has: %w", why)
}

// losses returns a warning for each time between mint and maxt (Unix ms) of which samples may be missing.
func (f *fanout) losses(tenant string, mint, maxt int64) (warnings annotations.Annotations) {
	warnings.Merge(lossesOf(f.recent, tenant, mint, maxt))
	return warnings.Merge(lossesOf(f.bucket, tenant, mint, maxt))
}

// lossesOf returns those of one store.
func lossesOf(s Store, tenant string, mint, maxt int64) annotations.Annotations {
	if lossy, ok := s.(Lossy); ok {
		return lossy.Losses(tenant, mint, maxt)
	}
	return nil
}

// bucketTime bounds the bucket's part of a query, so that there is time left for an
// answer without it.
func (f *fanout) bucketTime(ctx context.Context) (context.Context, context.CancelFunc) {
	end, ok := ctx.Deadline()
	if !ok {
		return context.WithCancel(ctx)
	}
	return context.WithTimeout(ctx, time.Duration(float64(time.Until(end))*f.cfg.StoreShare))
}

// ingesterHas tells whether samples since mint are sure to be at the ingester.
func (f *fanout) ingesterHas(mint int64) bool {
	since := f.now().Add(-f.cfg.IngesterHolds)
	if f.holdsSince != nil {
		if joined := f.holdsSince(); joined.After(since) {
			since = joined
		}
	}
	return f.cfg.IngesterHolds > 0 && mint > since.UnixMilli()
}

// lazyQuerier opens the stores when a context is there to do it with, once.
type lazyQuerier[Q storage.LabelQuerier] struct {
	f    *fanout
	open func(context.Context) (Q, annotations.Annotations, error)

	mu       sync.Mutex // guards what follows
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
			l.f.m.partial.Inc()
		}
	}
	if l.err != nil {
		noteFailure(ctx, l.err)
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
	values, more, err := q.LabelValues(ctx, name, hints, matchers...)
	return l.labels(ctx, "values of label "+name, values, warnings, more, err)
}

func (l *lazyQuerier[Q]) LabelNames(
	ctx context.Context, hints *storage.LabelHints, matchers ...*labels.Matcher,
) ([]string, annotations.Annotations, error) {
	q, warnings, err := l.get(ctx)
	if err != nil {
		return nil, nil, err
	}
	names, more, err := q.LabelNames(ctx, hints, matchers...)
	return l.labels(ctx, "label names", names, warnings, more, err)
}

// labels finishes an answer of label names or values.
func (l *lazyQuerier[Q]) labels(
	ctx context.Context, what string, values []string, opening, more annotations.Annotations, err error,
) ([]string, annotations.Annotations, error) {
	if err != nil {
		return nil, nil, asAPIError(ctx, err)
	}
	if most := l.f.cfg.MaxLabels; most > 0 && len(values) > most {
		return nil, nil, fmt.Errorf("the answer would hold %d %s, at most %d are allowed: ask for less with match[] or limit", len(values), what, most)
	}
	var all annotations.Annotations
	all.Merge(opening)
	all.Merge(more)
	return values, all, nil
}

func (l *lazyQuerier[Q]) Close() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.opened || l.err != nil {
		return nil
	}
	return l.q.Close()
}

// sampleQuerier is what PromQL and the series endpoint read from.
type sampleQuerier struct {
	lazyQuerier[storage.Querier]
	mint, maxt, now int64                        // Unix ms
	around          lazyQuerier[storage.Querier] // has the samples around the range, too, by which twins are chosen, and gives them by chunk
}

// Close implements storage.Querier.
func (s *sampleQuerier) Close() error {
	return errors.Join(s.lazyQuerier.Close(), s.around.Close())
}

// exactSeries is how many series are looked at, one by one, for the values of a label: a
// node has some 1,200. Each costs three microseconds, also where there turn out to be more.
const exactSeries = 1_500

// LabelValues returns the values that matching series have in the querier's range, as
// long as these are few. An index knows its label values for the whole of a head or
// block only, so that for more series there can be values of other times among them,
// as in Prometheus.
func (s *sampleQuerier) LabelValues(
	ctx context.Context, name string, hints *storage.LabelHints, matchers ...*labels.Matcher,
) ([]string, annotations.Annotations, error) {
	if len(matchers) == 0 || s.mint <= v1.MinTime.UnixMilli() && s.maxt >= v1.MaxTime.UnixMilli() {
		return s.lazyQuerier.LabelValues(ctx, name, hints, matchers...)
	}
	if s.f.columns != nil {
		if values, notes, ok := s.f.columns.labelValues(ctx, name, s.mint, s.maxt, matchers); ok {
			return values[:limitOfLabels(hints, len(values))], notes, nil
		}
	}
	if slices.Contains(s.f.replicaLabels(ctx, matchers), name) {
		ctx = showTwins(ctx) // its values are asked for
	}
	set, twins := s.sel(ctx, false, &storage.SelectHints{Start: s.mint, End: s.maxt, Func: "series", Limit: exactSeries + 1}, matchers, true)
	found := map[string]struct{}{}
	n := 0
	for ; n <= exactSeries && set.Next(); n++ {
		if value := set.At().Labels().Get(name); value != "" {
			found[value] = struct{}{}
		}
	}
	if set.Err() != nil {
		return nil, nil, set.Err()
	}
	if n > exactSeries || twins != nil && twins.cut {
		return s.lazyQuerier.LabelValues(ctx, name, hints, matchers...)
	}
	values := slices.Sorted(maps.Keys(found))
	return values[:limitOfLabels(hints, len(values))], set.Warnings(), nil
}

// limitOfLabels returns how many of n values are wanted.
func limitOfLabels(hints *storage.LabelHints, n int) int {
	if hints != nil && hints.Limit > 0 {
		return min(n, hints.Limit)
	}
	return n
}

func (s *sampleQuerier) Select(
	ctx context.Context, sorted bool, hints *storage.SelectHints, matchers ...*labels.Matcher,
) storage.SeriesSet {
	set, _ := s.sel(ctx, sorted, hints, matchers, false)
	return set
}

// sel is Select. Where twins are shown as one they are returned, too; with once, those stored series are enough that
// are read at once, and there may be fewer in the set than hints want.
func (s *sampleQuerier) sel(
	ctx context.Context, sorted bool, hints *storage.SelectHints, matchers []*labels.Matcher, once bool,
) (storage.SeriesSet, *twinSet) {
	matchers, asked := takeMarks(matchers)
	replica := less(s.f.replicaLabels(ctx, matchers), asked)
	read := func(hints *storage.SelectHints, around bool) storage.SeriesSet {
		open := s.get
		if around || isLong(hints) {
			open = s.around.get
		}
		if around {
			wide := storage.SelectHints{Start: s.mint, End: s.maxt} // of a remote read
			if hints != nil {
				wide = *hints
			}
			wide.Start, wide.End = dedup.Around(wide.Start, wide.End, s.now)
			hints = &wide
		}
		q, warnings, err := open(ctx)
		if err != nil {
			return storage.ErrSeriesSet(err)
		}
		return &answer{q.Select(ctx, sorted, hints, slices.Clone(matchers)...), ctx, warnings}
	}
	var set storage.SeriesSet
	var twins *twinSet
	if len(replica) == 0 {
		set = read(hints, false)
	} else {
		name, _ := tenant.FromContext(ctx)
		twins = &twinSet{q: s, tenant: name, replica: replica, sorted: sorted, once: once, hints: hints, open: read}
		twins.begin()
		set = twins
	}
	if series.PartialAllowed(ctx) {
		// The series endpoint asks for warnings before the first series.
		set = peek(set)
	}
	if hints != nil && hints.Func == "series" {
		set = limitSeries(set, s.f.cfg.MaxSeries)
	}
	return set, twins
}

// answer is a series set with what is known of it besides: the warnings of its
// opening, and errors in the form that the API understands.
type answer struct {
	storage.SeriesSet
	ctx     context.Context
	opening annotations.Annotations
}

// Next ends with the request: not all that is below looks at its context, nor do all who read it.
func (a *answer) Next() bool { return a.ctx.Err() == nil && a.SeriesSet.Next() }

func (a *answer) Err() error {
	err := cmp.Or(a.SeriesSet.Err(), a.ctx.Err())
	if err == nil {
		return nil
	}
	noteFailure(a.ctx, err)
	return asAPIError(a.ctx, err)
}

func (a *answer) Warnings() annotations.Annotations {
	var all annotations.Annotations
	all.Merge(a.opening)
	all.Merge(a.SeriesSet.Warnings())
	return all
}

// limitedSet fails when there are more series than one answer may hold.
type limitedSet struct {
	storage.SeriesSet
	left, most int
	err        error
}

// limitSeries bounds a set, unless most is 0.
func limitSeries(set storage.SeriesSet, most int) storage.SeriesSet {
	if most == 0 {
		return set
	}
	return &limitedSet{SeriesSet: set, left: most, most: most}
}

// tooManySeries says that an answer would hold more series than allowed.
type tooManySeries struct{ most int }

func (e *tooManySeries) Error() string {
	return fmt.Sprintf("the answer would hold more than %d series, the most allowed: ask for less with match[], start, end or limit", e.most)
}

func (s *limitedSet) Next() bool {
	if s.err != nil || !s.SeriesSet.Next() {
		return false
	}
	if s.left == 0 {
		s.err = &tooManySeries{s.most}
		return false
	}
	s.left--
	return true
}

func (s *limitedSet) Err() error {
	if s.err != nil {
		return s.err
	}
	return s.SeriesSet.Err()
}

// bestEffort turns what its querier fails with into warnings, its lack of time
// included.
type bestEffort struct {
	storage.Querier
	deadline time.Time // by which the store must have answered

	mu      sync.Mutex // guards cancels
	cancels []context.CancelFunc
}

// bounded is ctx with the deadline, until Close: sets may need their context until then.
func (b *bestEffort) bounded(ctx context.Context) context.Context {
	if b.deadline.IsZero() {
		return ctx
	}
	ctx, cancel := context.WithDeadline(ctx, b.deadline)
	b.mu.Lock()
	defer b.mu.Unlock()
	b.cancels = append(b.cancels, cancel)
	return ctx
}

func (b *bestEffort) Close() error {
	b.mu.Lock()
	defer b.mu.Unlock()
	for _, cancel := range b.cancels {
		cancel()
	}
	return b.Querier.Close()
}

func (b *bestEffort) Select(
	ctx context.Context, sorted bool, hints *storage.SelectHints, matchers ...*labels.Matcher,
) storage.SeriesSet {
	set := peek(b.Querier.Select(b.bounded(ctx), sorted, hints, matchers...))
	if err := set.Err(); err != nil && ctx.Err() == nil && !errors.Is(err, storewire.ErrBudget) {
		var warnings annotations.Annotations
		warnings.Merge(set.Warnings())
		return warningsOnly(warnings.Add(fmt.Errorf("the answer lacks a store: %w", err)))
	}
	return set
}

func (b *bestEffort) LabelValues(
	ctx context.Context, name string, hints *storage.LabelHints, matchers ...*labels.Matcher,
) ([]string, annotations.Annotations, error) {
	values, warnings, err := b.Querier.LabelValues(b.bounded(ctx), name, hints, matchers...)
	return lessError(ctx, values, warnings, err)
}

func (b *bestEffort) LabelNames(
	ctx context.Context, hints *storage.LabelHints, matchers ...*labels.Matcher,
) ([]string, annotations.Annotations, error) {
	names, warnings, err := b.Querier.LabelNames(b.bounded(ctx), hints, matchers...)
	return lessError(ctx, names, warnings, err)
}

func lessError(
	ctx context.Context, values []string, warnings annotations.Annotations, err error,
) ([]string, annotations.Annotations, error) {
	if err == nil || ctx.Err() != nil || errors.Is(err, storewire.ErrBudget) {
		return values, warnings, err
	}
	return nil, warnings.Add(fmt.Errorf("the answer lacks a store: %w", err)), nil
}

// peek makes the set's first step, so that errors and warnings show before it.
func peek(set storage.SeriesSet) *peekedSet {
	return &peekedSet{SeriesSet: set, ok: set.Next(), fresh: true}
}

type peekedSet struct {
	storage.SeriesSet
	ok, fresh bool
}

func (p *peekedSet) Next() bool {
	if p.fresh {
		p.fresh = false
		return p.ok
	}
	return p.ok && p.SeriesSet.Next()
}

// warningsOnly is an empty series set with warnings.
type warningsOnly annotations.Annotations

func (warningsOnly) Next() bool                          { return false }
func (warningsOnly) At() storage.Series                  { return nil }
func (warningsOnly) Err() error                          { return nil }
func (w warningsOnly) Warnings() annotations.Annotations { return annotations.Annotations(w) }

// chunkQuerier is what streamed remote reads read from.
type chunkQuerier struct {
	lazyQuerier[storage.ChunkQuerier]
	samples *sampleQuerier // to read twins
}

func (c *chunkQuerier) Close() error {
	return errors.Join(c.lazyQuerier.Close(), c.samples.Close())
}

func (c *chunkQuerier) Select(
	ctx context.Context, sorted bool, hints *storage.SelectHints, matchers ...*labels.Matcher,
) storage.ChunkSeriesSet {
	twins, err := c.anyOf(ctx, c.f.replicaLabels(ctx, matchers), matchers)
	if err != nil {
		noteFailure(ctx, err)
		return storage.ErrChunkSeriesSet(err)
	}
	if twins {
		// Of twins there are no chunks as they are stored.
		return &portableSet{storage.NewSeriesSetToChunkSet(c.samples.Select(ctx, sorted, hints, slices.Clone(matchers)...)), ctx}
	}
	q, _, err := c.get(ctx)
	if err != nil {
		return storage.ErrChunkSeriesSet(err)
	}
	// Series are written one after the other, and kept no longer: however many they are, that is no matter of memory.
	ctx = storewire.WithBudget(ctx, nil)
	return &portableSet{q.Select(ctx, sorted, hints, slices.Clone(matchers)...), ctx}
}

// anyOf tells whether any series that matches has one of these labels.
func (c *chunkQuerier) anyOf(ctx context.Context, names []string, matchers []*labels.Matcher) (bool, error) {
	for _, name := range names {
		values, _, err := c.LabelValues(ctx, name, &storage.LabelHints{Limit: 1}, slices.Clone(matchers)...)
		if err != nil || len(values) > 0 {
			return true, err
		}
	}
	return false, nil
}
