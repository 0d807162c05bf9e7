package querier

import (
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/replicas"
	"github.com/varvedb/varve/blocks/samples"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/querystats"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/querier/exec"
	"github.com/varvedb/varve/querier/merge"
	"github.com/varvedb/varve/querier/plan"
	"github.com/varvedb/varve/querier/reader"
	"github.com/varvedb/varve/querier/stream"
)

// retryHints records why attempts at a query have failed, so that the next one can succeed. It is safe for concurrent
// use.
//
// For example, a scan that fails with reader.ErrNeedsRaw records needsRaw for its selector, and the next attempt reads
// raw samples for it. query.execLocally retries only if count has grown, so the same failure is not retried twice.
type retryHints struct {
	set   sync.Map // set of retryHint
	count atomic.Int64
}

// retryHint is a fact about a selector, or about the whole query.
type retryHint struct {
	kind    hintKind
	subject string // A selector, a corrupt block's error, a manifest's name, or wholeQuery.
}

// wholeQuery is the subject of a hint that was added without one.
const wholeQuery = ""

type hintKind int

const (
	needsRaw             hintKind = iota // Aggregates do not give the exact result.
	hasHistograms                        // A metric has series of floats as well as of native histograms.
	unconfirmed                          // A quorum of ingesters did not settle the query.
	corruptBlock                         // A block is corrupt. The store now lists the reinstated blocks, if any.
	pinMoved                             // The attempt's version of the catalog is no longer usable; see pins.moved.
	unreadableProjection                 // The subject is the block's manifest.
	needsStreams                         // The query must not be vectorized.
	needsIngesters                       // The bucket has failed; see read.prefersBucket.
	overlaps                             // The query has found duplicate series, and its tenant has HA replicas.
)

// maxHints is the number of hints after which a further corrupt block no longer causes another attempt.
const maxHints = 16

// noteScanError records what a scan's error, which may be nil, says about the next attempt, if anything.
func (h *retryHints) noteScanError(sc *plan.Scan, err error) {
	switch {
	case errors.Is(err, reader.ErrNeedsRaw):
		h.add(retryHint{kind: needsRaw, subject: sc.Selector()})
	case errors.Is(err, samples.ErrHistograms):
		h.add(retryHint{kind: hasHistograms, subject: sc.Selector()})
	case errors.Is(err, replicas.ErrUnconfirmed):
		h.add(retryHint{kind: unconfirmed})
	case errors.Is(err, errPinMoved):
		h.add(retryHint{kind: pinMoved})
	case series.KindOf(err) == series.Corrupt && h.count.Load() < maxHints:
		h.add(retryHint{kind: corruptBlock, subject: err.Error()})
	}
}

func (h *retryHints) add(next retryHint) {
	if _, known := h.set.LoadOrStore(next, nil); !known {
		h.count.Add(1)
	}
}

// maxProjectionHints is the number of hints after which an unreadable projection rules out all of them.
const maxProjectionHints = 3

// noteVectorError records what the error of a vectorized attempt says about the next one, and reports whether the
// error is one that reading fewer projections may avoid.
// Projections only speed up queries, so a retry can do without.
func (h *retryHints) noteVectorError(err error) bool {
	unreadable, isUnreadable := errors.AsType[projectionError](err)
	exceeded := errors.Is(err, budget.ErrExceeded)
	switch {
	case isUnreadable && !exceeded && h.count.Load() < maxProjectionHints:
		h.add(retryHint{kind: unreadableProjection, subject: unreadable.manifest})
	case isUnreadable || exceeded || errors.Is(err, exec.ErrNeedsStreams):
		h.add(retryHint{kind: needsStreams})
	default:
		return false
	}
	return true
}

func (h *retryHints) has(kind hintKind, subject string) bool {
	_, ok := h.set.Load(retryHint{kind: kind, subject: subject})
	return ok
}

// scanOpener opens the scans of one attempt at a query.
type scanOpener struct {
	ctx     context.Context // of the attempt
	q       *query
	usages  plan.Usages
	hints   *retryHints
	pins    *pins // Each attempt has its own, so that it sees which blocks have been marked as corrupt.
	analyze bool

	bypassedIngesters atomic.Bool                   // See read.prefersBucket.
	planOnly          bool                          // The plan will not be executed, so nothing is prefetched.
	projections       map[*plan.Scan]*projectedScan // Not modified once the plan is executed.

	mu      sync.Mutex // guards the fields below
	leaves  map[*plan.Scan]*leaf
	divided map[*plan.Scan][]tenantScan // see byTenant
	closers []func()
}

func (q *query) newScanOpener(ctx context.Context, hints *retryHints, analyze bool) *scanOpener {
	usages := plan.FindUsages(q.statement.Expr, q.planOptions(ctx))
	p := &pins{}
	return &scanOpener{
		ctx: withPins(ctx, p), pins: p, q: q, usages: usages, hints: hints, analyze: analyze,
		leaves: map[*plan.Scan]*leaf{}, divided: map[*plan.Scan][]tenantScan{},
		projections: map[*plan.Scan]*projectedScan{},
	}
}

func (o *scanOpener) onClose(f func()) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.closers = append(o.closers, f)
}

func (o *scanOpener) close() {
	for _, f := range slices.Backward(o.closers) {
		f()
	}
}

// leaf implements exec.Leaf.
type leaf struct {
	*reader.Reader // Nil if the scan was only planned.

	scan     *plan.Scan
	hints    *retryHints
	selected *selected // Nil for a foreign storage.Queryable.
	annos    annotations.Annotations
	bound    *scanBound // May be nil.
	// stats and memory account for this scan alone. They are nil unless the query is analyzed.
	stats  *querystats.Stats
	memory *budget.Budget
}

// openScan implements exec.Env.Open. It returns neither a leaf nor an error if the scan needs Prometheus' engine.
func (o *scanOpener) openScan(ctx context.Context, sc *plan.Scan) (exec.Leaf, error) {
	if o.q.stores == nil || !hasSeveralTenants(ctx) { // stores is nil for a foreign storage.Queryable.
		return o.openLeaf(ctx, sc)
	}
	all := &tenantsLeaf{whole: sc, scans: o.byTenant(sc)}
	for _, s := range all.scans {
		l, err := o.openLeaf(tenant.NewContext(ctx, s.tenant), s.Scan)
		if err != nil {
			return nil, err
		}
		if l == nil { // If one tenant needs Prometheus' engine, the whole scan does.
			return nil, nil
		}
		all.leaves = append(all.leaves, l)
	}
	return all, nil
}

// openLeaf is like openScan, for a single tenant.
func (o *scanOpener) openLeaf(ctx context.Context, sc *plan.Scan) (exec.Leaf, error) {
	l := &leaf{scan: sc, hints: o.hints}
	if o.analyze {
		ctx, _ = budget.Scope(ctx) // The scope ends with the attempt's.
		ctx, l.stats = querystats.NewContext(ctx)
		l.memory = budget.FromContext(ctx)
		o.onClose(func() { querystats.FromContext(o.ctx).Add(l.stats.Reads()) })
	}

	err := o.openReader(ctx, l)
	if errors.Is(err, reader.ErrUnsupported) {
		l.noteFallback(err)
		return nil, nil
	}
	if err != nil {
		o.hints.noteScanError(sc, err)
		return nil, asAPIError(o.ctx, err)
	}
	return l, nil
}

// openReader sets l.Reader, and counts the scan.
func (o *scanOpener) openReader(ctx context.Context, l *leaf) error {
	set, req, err := o.selectSeries(ctx, l)
	if err != nil {
		return err
	}
	l.bound = newScanBound(o.q.e.bound, set.Summary)
	l.Reader, err = reader.New(ctx, req, set, o.hints.has(hasHistograms, l.scan.Selector()))
	if err != nil {
		return err
	}
	o.q.e.stores.metrics.scans.WithLabelValues(mostCompact(req.Ranges)).Inc()
	return nil
}

// selectSeries returns the series of a leaf, and how they are read. They come from stores.open, except in a rule
// backfill.
func (o *scanOpener) selectSeries(ctx context.Context, l *leaf) (set *merge.Set, req plan.Request, err error) {
	usage := func([]*labels.Matcher) plan.Usage { return l.scan.Usage }
	if foreign := o.q.foreign(usage); foreign != nil {
		set, l.annos, err = openForeign(ctx, foreign, l.scan)
		if err != nil {
			return nil, req, err
		}
		o.onClose(set.Close)
		return set, plan.Request{Scan: l.scan}, nil
	}

	r, err := o.newRead(ctx, l.scan)
	if err != nil {
		return nil, req, err
	}
	if l.selected, err = o.q.stores.open(ctx, r); err != nil {
		return nil, req, err
	}
	o.register(l)
	return l.selected.Set, l.selected.plan, nil
}

// register keeps a leaf for the explanation, and its series open until the attempt ends.
func (o *scanOpener) register(l *leaf) {
	l.annos = l.selected.annos
	o.onClose(l.selected.Close)
	o.mu.Lock()
	defer o.mu.Unlock()
	o.leaves[l.scan] = l
}

// newRead returns the read for a scan, with the hints of earlier attempts applied.
func (o *scanOpener) newRead(ctx context.Context, sc *plan.Scan) (r read, err error) {
	r = read{Scan: sc, promQL: true, allReplicas: o.hints.has(unconfirmed, wholeQuery)}
	r.start, r.end = sc.Bounds()
	if b := o.q.e.bound; b != nil {
		r.bound = &source.Bound{Subjects: b.Subjects, Start: r.start, End: r.end}
	}
	r.aliases = o.q.stores.metricAliases(ctx, sc.Matchers)
	if o.hints.has(needsRaw, sc.Selector()) {
		r.mode = rawOnly
	}

	// The bucket has disposable copies of two-hour ranges, which speed up queries until their day is compacted. The last
	// few hours have hardly any, and alerts should not wait for the bucket, so recent scans prefer the ingesters.
	stores := o.q.stores
	isRecent := stores.ingestersCover(r.start) && r.start > stores.now().Add(-unsettledRange).UnixMilli()
	bucketHasFailed := o.hints.has(needsIngesters, wholeQuery)
	// A scan BesideProjections is what plan.Vectorize has left of a longer one, so its own start does not count.
	r.prefersBucket = (sc.BesideProjections || !isRecent) && !bucketHasFailed
	r.bypassedIngesters = &o.bypassedIngesters
	r.tenant, err = tenant.FromContext(ctx)
	return r, err
}

// unsettledRange is about how long it can take until a sample is in the disposable copies of its two-hour range.
// See "Today" in docs/design/catalog.md.
const unsettledRange = 6 * time.Hour

// noteBypassError makes the next attempt prefer the ingesters if this one may have failed by reading the bucket.
func (o *scanOpener) noteBypassError(err error) {
	// In a cluster, a read takes uploaded blocks from the bucket whatever it prefers. stores.open avoids that once the
	// bucket is known to hang.
	if errors.Is(err, bucket.ErrHanging) {
		o.hints.add(retryHint{kind: needsIngesters})
	}
	if err == nil || !o.bypassedIngesters.Load() {
		return
	}
	kind := series.KindOf(err)
	if kind == series.Unavailable || kind == series.Corrupt || errors.Is(err, context.DeadlineExceeded) {
		o.hints.add(retryHint{kind: needsIngesters})
	}
}

// noteFallback explains that Prometheus' engine reads the series instead.
func (l *leaf) noteFallback(reason error) {
	if l.selected != nil {
		l.selected.plan.Ranges = nil
		l.selected.noteAll(reason.Error())
	}
}

// mostCompact returns the value of the source label of varve_query_scans_total.
func mostCompact(ranges []scan.Range) string {
	switch {
	case slices.ContainsFunc(ranges, func(r scan.Range) bool { return !r.IsRaw() }):
		return "downsampled"
	case len(ranges) > 0:
		return "raw"
	}
	return "recent"
}

// Split leaves a scan whole if an ingester has thinned it. A remote ingester selects again for each part, each time
// with a full quota. Their sum would overflow the scanBound, which cannot tell the oldest series from the flood.
func (l *leaf) Split(n int) []encoding.ID {
	if l.bound != nil && l.bound.byIngesters {
		return nil
	}
	return l.Reader.Split(n)
}

func (l *leaf) Read(ctx context.Context, from, to *encoding.ID, keep func(*stream.Labels) bool) stream.Iterator {
	if l.stats != nil {
		ctx = budget.NewContext(querystats.WithStats(ctx, l.stats), l.memory)
	}
	next := l.Reader.Read(ctx, from, to, keep)
	if l.bound != nil {
		next = l.bound.thin(next)
	}
	return func() (*stream.Series, error) {
		s, err := next()
		if err != nil {
			l.hints.noteScanError(l.scan, err)
		}
		return s, err
	}
}

func (l *leaf) Err() error {
	err := l.Reader.Err()
	l.hints.noteScanError(l.scan, err)
	return err
}

func (l *leaf) Annotations() annotations.Annotations {
	annos := l.Reader.Annotations()
	if l.bound != nil && l.bound.isThinned() {
		annos.Add(rules.ErrThinned)
	}
	return annos.Merge(l.annos)
}
