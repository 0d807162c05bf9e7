package querier

import (
	"cmp"
	"context"
	"errors"
	"math"
	"slices"
	"sync"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/blocks/replicas"
	"github.com/varvedb/varve/blocks/samples"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/querystats"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/querier/merge"
	"github.com/varvedb/varve/querier/plan"
)

// queryable adapts the read path to Prometheus' storage interfaces, for its engine and its API handlers.
type queryable struct {
	stores *stores
	// usage is set for the selectors of a PromQL query.
	usage func([]*labels.Matcher) plan.Usage
	// budgeted also reserves memory for a caller that collects and encodes all series; see Querier.Budgeted.
	budgeted bool
}

// Querier implements storage.Queryable. It opens nothing yet, because the tenant is known only from the context of a
// later call.
func (q queryable) Querier(mint, maxt int64) (storage.Querier, error) {
	return &adapter{queryable: q, mint: mint, maxt: maxt}, nil
}

// adapter implements storage.Querier. The series of one Select must be read by one goroutine at a time.
type adapter struct {
	queryable
	mint, maxt int64
	pins       pins // Makes all selects read the same version of a tenant's catalog.

	mu      sync.Mutex // Guards the fields below.
	opened  []*selected
	builder source.LabelsBuilder // Shared by all selects, of which a request can have thousands.
}

func (a *adapter) buildLabels(list []labels.Label) labels.Labels {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.builder.Build(list)
}

func (a *adapter) Close() error {
	a.mu.Lock()
	defer a.mu.Unlock()
	for _, sel := range a.opened {
		sel.Close()
	}
	a.opened = nil
	return nil
}

// minScanLimit is the fewest series that a lookup with a limit reads. Up to that many, it returns the first in label
// order, as Prometheus does. Beyond, it returns the first of those that it has read.
const minScanLimit = 10_000

// Select implements storage.Querier. It reads all labels, and sorts them within the request's memory limit.
func (a *adapter) Select(
	ctx context.Context, _ bool, hints *storage.SelectHints, matchers ...*labels.Matcher,
) storage.SeriesSet {
	ctx = withPins(ctx, &a.pins)
	// Read all ingesters that replicate a series. A quorum of them may leave samples unconfirmed, and unlike a scan (see
	// retryHints), the caller cannot then repeat the read.
	// The mode retained keeps the samples readable, in any order, until Close.
	r := read{start: a.mint, end: a.maxt, mode: retained, allReplicas: true}
	limit := 0
	if hints != nil { // Remote read may omit them.
		r.start, r.end = hints.Start, hints.End
		limit = hints.Limit
	}
	if isSeriesLookup(hints) {
		r.mode = lookup
	}
	switch {
	case a.usage != nil: // engine.NewRangeQuery has recorded this selector of a PromQL query.
	case r.mode == lookup:
		a.stores.recordLookup(ctx, matchers)
	default:
		a.stores.recordRead(ctx, matchers)
	}

	list := &seriesList{ctx: ctx, buildLabels: a.buildLabels}
	for _, s := range selectTenants(ctx, matchers) {
		if err := a.selectTenant(s, r, a.usageOf(ctx, matchers), limit, list); err != nil {
			return storage.ErrSeriesSet(iterationError(ctx, err))
		}
	}
	slices.SortFunc(list.series, func(x, y *storedSeries) int { return labels.Compare(x.labels, y.labels) })
	list.series = source.Truncate(list.series, limit)
	if r.mode == lookup {
		if err := a.stores.cfg.CheckSeries(len(list.series)); err != nil {
			return storage.ErrSeriesSet(err)
		}
	}
	if a.budgeted {
		return &budgetedSet{SeriesSet: list, ctx: ctx, stats: querystats.FromContext(ctx)}
	}
	return list
}

// isSeriesLookup reports whether hints come from /api/v1/series, which needs no samples. That may be the endpoint of a
// Prometheus that uses remote read.
func isSeriesLookup(hints *storage.SelectHints) bool { return hints != nil && hints.Func == "series" }

// usageOf returns how a selector uses labels. The series endpoint returns renamed labels under the names that the
// matchers use, and otherwise as they are stored.
func (a *adapter) usageOf(ctx context.Context, matchers []*labels.Matcher) plan.Usage {
	if a.usage != nil {
		return a.usage(matchers)
	}
	if named := alias.Matched(matchers); named != (alias.Spellings{}) && a.stores.renamesLabels(ctx) {
		return plan.Usage{LabelAliases: true, Spellings: named}
	}
	return plan.Usage{}
}

// selectTenant adds the series of one tenant to list. If limit is not zero, it may stop after that many.
func (a *adapter) selectTenant(s tenantSelector, r read, usage plan.Usage, limit int, list *seriesList) (err error) {
	if r.tenant, err = tenant.FromContext(s.ctx); err != nil {
		return err
	}
	if r.mode == lookup && requestOptions(s.ctx).RemoteRead {
		s.matchers = a.stores.withoutRemovedLabels(s.ctx, r, s.matchers)
	}
	r.Scan = plan.Select(s.matchers, usage, a.stores.replicaLabels(s.ctx))
	r.promQL = a.usage != nil
	if r.promQL || r.mode == lookup {
		r.aliases = a.stores.metricAliases(s.ctx, r.Matchers)
	}
	if err := a.stores.checkComplete(s.ctx, r); err != nil {
		return err
	}
	if limit > 0 && limit < math.MaxInt32 && r.mode == lookup {
		r.limit = max(limit, minScanLimit)
	}

	start := len(list.series)
	for {
		sel, err := a.keepOpen(s.ctx, r)
		if err != nil {
			return err
		}
		list.series = list.series[:start]
		if err := list.add(s, sel, a.stores.cfg.MaxSeries); err != nil {
			return err
		}
		added := len(list.series) - start
		if !sel.Summary.Truncated || added >= limit {
			return nil
		}
		// A source stopped at the limit, but deduplication and tombstones have left too few of its series. Start over, and
		// read all of them.
		r.limit = noLimit
	}
}

// keepOpen opens a read until the adapter is closed.
func (a *adapter) keepOpen(ctx context.Context, r read) (*selected, error) {
	sel, err := a.stores.open(ctx, r)
	if err != nil {
		return nil, err
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	a.opened = append(a.opened, sel)
	return sel, nil
}

// seriesList implements storage.SeriesSet.
type seriesList struct {
	ctx         context.Context
	buildLabels func([]labels.Label) labels.Labels

	series []*storedSeries
	next   int
	annos  annotations.Annotations

	preloaded int64          // Samples in all series.
	buf       samples.Floats // For preload.
	lastRead  *storedSeries  // The only series whose files may have open cursors.
}

func (l *seriesList) Next() bool {
	l.next++
	return l.next <= len(l.series) && l.ctx.Err() == nil
}

func (l *seriesList) At() storage.Series                { return l.series[l.next-1] }
func (l *seriesList) Err() error                        { return iterationError(l.ctx, nil) }
func (l *seriesList) Warnings() annotations.Annotations { return l.annos }

// Approximate memory of a storedSeries apart from its label strings, and of each of its copies.
const (
	storedSeriesBytes = 128
	copyBytes         = 64
)

// add appends the series of sel. A lookup stops at its limit, or once it has more than maxSeries, unless that is zero.
func (l *seriesList) add(s tenantSelector, sel *selected, maxSeries int) error {
	isLookup := sel.read.mode == lookup
	memory := budget.FromContext(l.ctx)
	it := sel.Read(s.ctx, source.IDRange{})
	var list []labels.Label
	added := 0
	for {
		atLimit := sel.read.limit != noLimit && added >= sel.read.limit
		tooMany := maxSeries != 0 && added > maxSeries // The one extra series makes Select fail.
		if isLookup && (atLimit || tooMany) {
			break
		}
		merged, err := it.Next()
		if err != nil {
			return err
		}
		if merged == nil {
			break
		}
		deleted, err := sel.IsDeleted(merged.Copies)
		if err != nil {
			return err
		}
		if deleted {
			continue
		}

		list = s.expose(merged.Labels.List(list))
		stored := &storedSeries{labels: l.buildLabels(list), list: l, set: sel.Set}
		if !isLookup {
			stored.copies = slices.Clone(merged.Copies)
		}
		// The series share strings through a symbol table. A quarter is a rough guess at what is new in a usual one.
		labelBytes := max(budget.LabelsSize(stored.labels)/4, budget.UnsharedLabelsSize(stored.labels))
		size := storedSeriesBytes + labelBytes + copyBytes*len(stored.copies)
		reserveErr := memory.Reserve(int64(size))
		preloadErr := l.preload(stored)
		if err := cmp.Or(reserveErr, preloadErr, l.ctx.Err()); err != nil {
			return err
		}
		l.series = append(l.series, stored)
		added++
	}

	annos, err := sel.Status()
	l.annos.Merge(sel.annos)
	l.annos.Merge(annos)
	return err
}

// maxPreloaded limits the samples that a Select decodes in advance, at 16 bytes each.
const maxPreloaded = 4 << 20

// preload decodes the samples of a series in a Parquet file now, while series come in file order. The caller reads
// them in label order, where each would cost a whole page. Preloading only saves time, so it stops once a quarter of
// the request's budget is used, and skips a series that would take that beyond half.
func (l *seriesList) preload(s *storedSeries) error {
	memory := budget.FromContext(l.ctx)
	inParquet := func(c source.Copy) bool { return merge.Columns(c) != nil }
	hasRoom := l.preloaded < maxPreloaded && memory.Used() <= memory.Limit()/4
	if !hasRoom || !slices.ContainsFunc(s.copies, inParquet) {
		return nil
	}
	rows := int64(0)
	for _, c := range s.copies {
		rows += int64(c.N)
	}
	fits := memory.Used()+rows*sampleBytes <= memory.Limit()/2 && l.preloaded+rows <= maxPreloaded
	if !fits {
		return nil
	}

	merged, err := s.set.Samples(s.copies)
	if err != nil {
		return err
	}
	l.buf.Truncate(0)
	err = samples.Append(&l.buf, merged, s.set.Start, s.set.End, samples.All)
	if errors.Is(err, samples.ErrHistograms) {
		return nil // Only floats are preloaded.
	}
	if err != nil {
		return err
	}
	s.floats = &samples.Floats{}
	s.floats.AppendRange(&l.buf, 0, l.buf.Len())
	s.copies = nil
	l.preloaded += int64(l.buf.Len())
	return memory.Reserve(int64(l.buf.Len()) * sampleBytes)
}

// storedSeries implements storage.Series. In a lookup, it has no samples.
// Each of its copies is what one table, of a block or an ingester, has of the series.
type storedSeries struct {
	labels labels.Labels
	list   *seriesList
	set    *merge.Set
	copies []source.Copy   // One period, as Set.Samples requires; see readMode.hasWindow.
	floats *samples.Floats // Replaces copies if the series was preloaded.
}

func (s *storedSeries) Labels() labels.Labels { return s.labels }

func (s *storedSeries) Iterator(it chunkenc.Iterator) chunkenc.Iterator {
	if s.floats != nil {
		return &preloadedIterator{samples.Iterator{Floats: *s.floats}}
	}
	if len(s.copies) == 0 {
		return chunkenc.NewNopIterator()
	}
	s.list.switchTo(s)
	merged, err := s.set.Samples(s.copies)
	if err != nil {
		return samples.ErrIterator(err)
	}
	if s.set.MergesAliases() { // Aliases are read with a margin, so trim the samples to the requested range.
		whole := replicas.Chunk{Samples: merged, MinTime: s.set.Start, MaxTime: s.set.End}
		merged = replicas.Merge([]replicas.Chunk{whole}, s.set.Start, s.set.End)
	}
	return merged.Iterator(it)
}

// preloadedIterator hides the type *samples.Iterator. The engine passes an iterator on to the next series for reuse,
// and package scan would then overwrite the preloaded samples.
type preloadedIterator struct{ samples.Iterator }

// switchTo closes the cursors that s does not need. A request may read thousands of metrics and blocks.
func (l *seriesList) switchTo(s *storedSeries) {
	if l.lastRead != nil {
		for _, c := range l.lastRead.copies {
			isNeeded := slices.ContainsFunc(s.copies, func(o source.Copy) bool { return o.Table == c.Table })
			if columns := merge.Columns(c); columns != nil && !isNeeded {
				columns.Close()
			}
		}
	}
	l.lastRead = s
}

// iterationError reports err, or else ctx.Err(), to RequestOptions.OnError and classifies it for the API.
func iterationError(ctx context.Context, err error) error {
	err = cmp.Or(err, ctx.Err())
	if err != nil {
		reportError(ctx, err)
	}
	return asAPIError(ctx, err)
}
