package querier

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sort"
	"sync"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/blocks/stored"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/querystats"
	"github.com/varvedb/varve/pkg/samples"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/querier/exec"
	"github.com/varvedb/varve/querier/plan"
	"github.com/varvedb/varve/querier/reader"
	"github.com/varvedb/varve/querier/stream"
)

// A scan reads fully compacted blocks directly, at the resolution that the planner chooses for each time range. For all
// other times it gets its series from the regular read path (fanout), which merges the ingesters and the bucket,
// deduplicates HA replicas and applies tombstones. That path reads only raw samples.

// compactedStore is a Store that gives direct access to a tenant's fully compacted blocks, deduplicated on the given
// sorted replica labels. With a nil scan.Reader, all scans use the regular read path.
type compactedStore interface {
	Compacted(ctx context.Context, tenant string, replicaLabels []string) (catalog.Compacted, error)
	Reader() *scan.Reader
}

// compactedReader plans and executes scans for a fanout.
type compactedReader struct {
	f      *fanout
	bucket compactedStore
	reader *scan.Reader
}

// eligible returns the request's tenant and its sorted replica labels. It returns false if the request has no tenant or
// disables deduplication, which rules out reading compacted blocks directly.
func (cr *compactedReader) eligible(ctx context.Context) (tenantID string, replicaLabels []string, ok bool) {
	tenantID, err := tenant.FromContext(ctx)
	if err != nil || requestOptions(ctx).NoDedup {
		return "", nil, false
	}
	return tenantID, slices.Sorted(slices.Values(cr.f.cfg.replicaLabelsFor(tenantID))), true
}

// scanOpener opens the scans of one attempt at a query.
type scanOpener struct {
	ctx       context.Context // of the query
	e         engine
	queryable storage.Queryable
	f         *fanout // nil if queryable is not a fanout
	analyze   bool
	lookback  time.Duration
	// avoid is the error with which an earlier attempt failed to read blocks. Scans then use them only if they must.
	avoid error
	// mixedTypes is set if an earlier attempt has met unexpected native histograms.
	mixedTypes bool

	*openScans
}

// openScans is the state of a scanOpener, which it shares with its copies for each tenant.
type openScans struct {
	mu      sync.Mutex // guards the fields below
	leaves  map[*plan.Scan]*leaf
	divided map[*plan.Scan][]tenantScan // see byTenant
	closers []func()
	failure error
}

func (q *query) newScans(ctx context.Context, analyze bool) *scanOpener {
	f, _ := q.queryable.(*fanout)
	return &scanOpener{
		ctx: ctx, e: q.e, queryable: q.queryable, f: f, analyze: analyze,
		lookback:  q.Statement().(*parser.EvalStmt).LookbackDelta,
		openScans: &openScans{leaves: map[*plan.Scan]*leaf{}, divided: map[*plan.Scan][]tenantScan{}},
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

// readFailure returns the error of a scan that failed after it had begun to return series, if another attempt may
// avoid it.
func (o *scanOpener) readFailure() error {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.failure
}

// leaf implements exec.Leaf.
type leaf struct {
	*reader.Reader
	o     *scanOpener
	req   plan.Request
	live  []*block.Manifest // the tenant's raw blocks
	annos annotations.Annotations
	// needsBlocks is set if some raw samples have expired, so that the regular read path would omit their series.
	needsBlocks bool
	// read and memory account for this scan alone. They are nil unless the query is analyzed.
	read   *querystats.Stats
	memory *budget.Budget
}

// openTenant is like open, for a single tenant.
func (o *scanOpener) openTenant(ctx context.Context, sc *plan.Scan) (exec.Leaf, error) {
	var read *querystats.Stats
	if o.analyze {
		ctx, _ = budget.Scope(ctx) // It ends with that of the attempt.
		ctx, read = querystats.NewContext(ctx)
		o.onClose(func() { querystats.FromContext(o.ctx).Add(read) })
	}
	l, err := o.plan(ctx, sc)
	if err != nil {
		return nil, asAPIError(o.ctx, err)
	}
	if o.analyze {
		l.read, l.memory = read, budget.FromContext(ctx)
	}
	for err = l.open(ctx); err != nil && len(l.req.Ranges) > 0 && l.replan(err); {
		err = l.open(ctx)
	}
	switch {
	case errors.Is(err, reader.ErrUnsupported):
		l.dropRanges(err.Error())
		return nil, nil
	case err != nil:
		return nil, asAPIError(o.ctx, err)
	}
	source := "recent"
	if slices.ContainsFunc(l.req.Ranges, func(r scan.Range) bool { return r.Resolution > 0 }) {
		source = "downsampled"
	} else if len(l.req.Ranges) > 0 {
		source = "raw"
	}
	o.e.metrics.scans.WithLabelValues(source).Inc()
	return l, nil
}

// plan chooses the blocks that a scan reads directly.
func (o *scanOpener) plan(ctx context.Context, sc *plan.Scan) (_ *leaf, err error) {
	l := &leaf{o: o, req: plan.Request{Scan: sc}}
	defer func() {
		o.mu.Lock()
		defer o.mu.Unlock()
		if err == nil {
			o.leaves[sc] = l
		}
	}()
	mint, maxt := sc.Bounds()
	if o.f == nil || o.f.compacted == nil || o.f.ingestersCover(mint) { // too recent to be compacted
		return l, nil
	}
	cr := o.f.compacted
	tenantID, replicaLabels, ok := cr.eligible(ctx)
	if !ok || sc.KeepsReplicas {
		l.dropRanges("the query keeps HA replicas separate")
		return l, nil
	}
	// Fetch the block list for each scan, right before querying the ingesters. With an older list, the query would miss
	// backfilled samples that have since moved from the ingesters to a block that is not listed.
	blocks, err := cr.compactedBlocks(ctx, tenantID, replicaLabels)
	if err != nil && series.PartialAllowed(ctx) {
		l.dropRanges("the bucket is unavailable")
		l.annos.Add(bucketWarning(err))
		return l, nil
	} else if err != nil { // The regular read path may succeed, but would omit downsampled data.
		return nil, fmt.Errorf("query bucket: %w", err)
	}
	l.live = blocks.Live
	ranges := slices.DeleteFunc(plan.SplitRanges(blocks, mint, maxt), func(s block.TimeRange) bool {
		return o.f.ingestersCover(s.From)
	})
	if len(ranges) == 0 {
		return l, nil
	}
	req := &l.req
	_, aliases := o.f.lookupAliases(ctx, sc.Matchers)
	after := ranges[len(ranges)-1].To
	if plan.HasAliases(aliases, blocks, ranges) || after <= maxt && o.f.hasAliasData(ctx, after, maxt, sc.Matchers) {
		req.Aliases = aliases
	}
	req.Tenant = tenantID
	ctx = o.blockContext(ctx)
	compacted, err := cr.excludeIngesterRanges(ctx, *req, ranges, &l.annos)
	if err != nil {
		return nil, err
	}
	req.NoteExcluded(ranges, compacted, "the ingesters hold samples that the block may lack")
	masked := compacted
	for _, matchers := range req.Selectors() {
		compacted = cr.reader.UnmaskedRanges(ctx, tenantID, blocks, compacted, matchers)
	}
	req.NoteExcluded(masked, compacted, "a tombstone has not been applied to the block yet")
	l.annos.Merge(o.f.dataLossWarnings(tenantID, mint, maxt))
	l.annos.Merge(req.Plan(blocks, ranges, compacted))
	l.annos.Merge(req.RetentionAnnotations(aliases))
	l.needsBlocks = req.DownsampledOnly
	if len(req.Ranges) == 0 {
		l.dropRanges("")
	} else if o.avoid != nil {
		l.replan(o.avoid)
	}
	return l, nil
}

// blockContext leaves time to query the ingesters if the bucket hangs and the request allows a partial response.
func (o *scanOpener) blockContext(ctx context.Context) context.Context {
	if !series.PartialAllowed(ctx) {
		return ctx
	}
	ctx, cancel := o.f.withBucketTimeout(ctx)
	o.onClose(cancel)
	return ctx
}

// isFinal reports whether reading other data cannot avoid err.
func (l *leaf) isFinal(err error) bool {
	return l.o.ctx.Err() != nil || errors.Is(err, context.Canceled) || errors.Is(err, budget.ErrExceeded) ||
		errors.Is(err, reader.ErrUnsupported)
}

// replan leaves ranges to the regular read path in order to avoid err. It returns false if that is not possible.
func (l *leaf) replan(err error) bool {
	var needsMerge reader.NeedsMergeError
	switch {
	case l.isFinal(err):
		return false
	case errors.As(err, &needsMerge):
		for r := range needsMerge.Ranges {
			l.req.Note(r, err.Error())
		}
		l.req.Ranges = slices.DeleteFunc(l.req.Ranges, func(r scan.Range) bool { return needsMerge.Ranges[r.TimeRange] })
		if len(l.req.Ranges) == 0 {
			l.dropRanges("")
		}
	case errors.Is(err, reader.ErrNeedsRaw):
		if err == l.o.avoid && l.needsBlocks { // It was another scan that needed raw samples.
			return false
		}
		l.dropRanges("the blocks alone do not give the exact result for these series")
	case !l.needsBlocks:
		l.o.e.log.Warn("failed to scan blocks, retrying on the regular read path",
			"tenant", l.req.Tenant, "metric", l.req.Metric, "err", err)
		l.dropRanges("failed to read the blocks")
	case series.PartialAllowed(l.o.ctx):
		l.dropRanges("failed to read the blocks")
		l.annos.Add(fmt.Errorf("partial response: failed to read downsampled data: %w", err))
	default:
		return false
	}
	return true
}

// dropRanges leaves the whole scan to the regular read path, which has annotations of its own. The reason is for the
// query's explanation, and is empty if it has already been noted.
func (l *leaf) dropRanges(reason string) {
	l.req, l.annos = plan.Request{Scan: l.req.Scan, Notes: l.req.Notes}, nil
	if reason != "" {
		mint, maxt := l.req.Bounds()
		l.req.Note(block.TimeRange{From: mint, To: maxt + 1}, reason)
	}
}

// open selects the series for the times that l.req.Ranges does not cover, and opens the reader.
func (l *leaf) open(ctx context.Context) (err error) {
	var blocks *scan.Reader
	if len(l.req.Ranges) > 0 {
		ctx, blocks = l.o.blockContext(ctx), l.o.f.compacted.reader
	}
	req, annos := l.req, annotations.Annotations(nil)
	req.MixedTypes = l.o.mixedTypes
	mint, maxt := req.Bounds()
	for _, gap := range plan.Gaps(req.Ranges, mint, maxt) {
		q, err := l.o.querier(gap[0], gap[1])
		if err != nil {
			return err
		}
		hints := &storage.SelectHints{Start: gap[0], End: gap[1], Func: req.Inner().Func}
		set := q.Select(withExpiryWarning(ctx), false, hints, slices.Clone(req.QueryMatchers())...)
		for set.Next() {
			s := plan.StoreSeries{From: gap[0], To: gap[1], Series: asSeries(set.At())}
			req.StoreSeries = stored.Collect(req.StoreSeries, s, set)
		}
		annos.Merge(set.Warnings())
		if set.Err() != nil {
			return set.Err()
		}
	}
	if l.Reader, err = reader.Open(ctx, blocks, req); err == nil {
		l.annos.Merge(annos)
	}
	return err
}

// querier returns a querier on the regular read path that stays open until the attempt ends.
func (o *scanOpener) querier(mint, maxt int64) (q storage.Querier, err error) {
	if o.f != nil {
		q = o.f.newAliasQuerier(mint, maxt)
	} else if q, err = o.queryable.Querier(mint, maxt); err != nil {
		return nil, err
	}
	o.onClose(func() { _ = q.Close() })
	return q, nil
}

func (l *leaf) Read(ctx context.Context, from, to *encoding.ID, keep func(*stream.Labels) bool) stream.Iterator {
	if l.read != nil {
		ctx = budget.NewContext(querystats.WithStats(ctx, l.read), l.memory)
	}
	next := l.Reader.Read(ctx, from, to, keep)
	return func() (*stream.Series, error) {
		s, err := next()
		if err != nil {
			l.noteFailure(err)
		}
		return s, err
	}
}

func (l *leaf) Err() error {
	err := l.Reader.Err()
	if err != nil {
		l.noteFailure(err)
	}
	return err
}

func (l *leaf) noteFailure(err error) {
	if len(l.req.Ranges) > 0 && !l.isFinal(err) || errors.Is(err, samples.ErrHistograms) {
		l.o.mu.Lock()
		defer l.o.mu.Unlock()
		l.o.failure = cmp.Or(l.o.failure, err)
	}
}

func (l *leaf) Annotations() annotations.Annotations {
	annos := l.Reader.Annotations()
	return annos.Merge(l.annos)
}

// compactedBlocks returns the tenant's fully compacted blocks up to the request's maximum resolution.
func (cr *compactedReader) compactedBlocks(
	ctx context.Context, tenant string, replicaLabels []string,
) (catalog.Compacted, error) {
	ctx, cancel := cr.f.withBucketTimeout(ctx)
	defer cancel()
	blocks, err := cr.bucket.Compacted(ctx, tenant, replicaLabels)
	if coarsest := requestOptions(ctx).MaxResolution; coarsest != nil {
		n := sort.Search(len(blocks.Downsampled), func(i int) bool {
			return downsample.Resolutions[i].Width > coarsest.Milliseconds()
		})
		blocks.Downsampled, blocks.Fallback = blocks.Downsampled[:n], blocks.Fallback[:n]
	}
	return blocks, err
}

// labelValues returns a label's values among the matching series. It reads the series tables (label sets) of blocks
// entirely within [mint, maxt], and uses fanout for the rest. It returns false if the caller must fall back.
func (cr *compactedReader) labelValues(
	ctx context.Context, name string, mint, maxt int64, matchers []*labels.Matcher,
) ([]string, annotations.Annotations, bool) {
	tenantID, replicaLabels, ok := cr.eligible(ctx)
	if !ok || series.PartialAllowed(ctx) || cr.f.ingestersCover(mint) {
		return nil, nil, false
	}
	sc := plan.Select(matchers, replicaLabels)
	if sc.KeepsReplicas || sc.Metric == "" || name == model.MetricNameLabel || slices.Contains(replicaLabels, name) {
		return nil, nil, false
	}
	blocks, err := cr.compactedBlocks(ctx, tenantID, replicaLabels)
	if err != nil {
		return nil, nil, false
	}
	var covered []block.TimeRange
	for _, m := range blocks.Raw {
		// Leave blocks with expired series to fanout, which also consults downsampled blocks.
		if m.From >= mint && m.To <= maxt+1 && !cr.f.ingestersCover(m.From) && m.FullyRetained() {
			covered = append(covered, block.TimeRange{From: m.From, To: m.To})
		}
	}
	covered = cr.reader.UnmaskedRanges(ctx, tenantID, blocks, covered, matchers)
	var annos annotations.Annotations
	if len(covered) > 0 {
		req := plan.Request{Scan: sc, Tenant: tenantID}
		covered, err = cr.excludeIngesterRanges(ctx, req, covered, &annos)
	}
	if err != nil || len(covered) == 0 {
		return nil, nil, false
	}
	ranges := plan.RawRanges(blocks.Raw, covered)
	found, err := reader.LabelValues(ctx, cr.reader, tenantID, name, sc, ranges)
	for _, gap := range plan.Gaps(ranges, mint, maxt) {
		if err != nil {
			break
		}
		q := cr.f.newSampleQuerier(gap[0], gap[1])
		var values []string
		var extra annotations.Annotations
		values, extra, err = q.LabelValues(ctx, name, nil, matchers...)
		annos.Merge(extra)
		for _, value := range values {
			found[value] = struct{}{}
		}
		err = errors.Join(err, q.Close())
	}
	if err != nil || cr.f.cfg.MaxLabels > 0 && len(found) > cr.f.cfg.MaxLabels {
		return nil, nil, false // the fallback will report the error
	}
	return slices.Sorted(maps.Keys(found)), annos, true
}

// excludeIngesterRanges returns those of the sorted ranges in which no ingester has matching samples. Samples that an
// ingester still holds for a compacted range were backfilled or uploaded recently, so the blocks may lack them.
func (cr *compactedReader) excludeIngesterRanges(
	ctx context.Context, req plan.Request, ranges []block.TimeRange, annos *annotations.Annotations,
) ([]block.TimeRange, error) {
	from, to := ranges[0].From, ranges[len(ranges)-1].To-1
	q, _, err := cr.f.openQuerier(ctx, cr.f.ingesters, req.Tenant, from, to, nil)
	if err != nil && series.PartialAllowed(ctx) {
		annos.Add(ingesterWarning(err))
		return ranges, nil
	}
	if err != nil {
		return nil, err
	}
	defer q.Close()
	excluded := map[block.TimeRange]bool{}
	var sets []storage.SeriesSet
	selectors := req.Selectors()
	for _, matchers := range selectors {
		sets = append(sets, q.Select(ctx, len(selectors) > 1, &storage.SelectHints{Start: from, End: to}, matchers...))
	}
	set := storage.NewMergeSeriesSet(sets, 0, storage.ChainedSeriesMerge)
	var it chunkenc.Iterator
	for len(excluded) < len(ranges) && set.Next() {
		it = set.At().Iterator(it)
		for next := from; it.Seek(next) != chunkenc.ValNone && it.AtT() <= to; {
			at := it.AtT()
			i := sort.Search(len(ranges), func(i int) bool { return ranges[i].To > at })
			next = ranges[i].From
			if next <= at {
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
