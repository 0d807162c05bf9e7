package querier

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"
	"sync/atomic"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/util/annotations"
	"golang.org/x/sync/errgroup"

	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/querier/merge"
	"github.com/varvedb/varve/querier/plan"
)

// An [encoding.Projection] is used only for a [catalog.Period] in which it is known to give the same result as the
// usual read. Any doubt or failure leaves that period to the usual read, which also reports errors and outages. See
// docs/design/downsampling.md.
//
// findProjections narrows down the periods of a scan while the query is planned. The executor then calls Open for each
// that remains, and reads one vector per step.

// projectedScan implements exec.Projection.
type projectedScan struct {
	sel      *selected // The state of the read. Its Set is nil, because no series are merged.
	hints    *retryHints
	planOnly bool               // See scanOpener.
	periods  []*projectedPeriod // Sorted by time. Never empty after choosePeriods: keepPeriods fails instead.
	omitted  []string           // Why other compacted periods are not among them.

	hasResults atomic.Bool // A range function has had a result.
}

// projectedPeriod is a period that a scan can read from a projection.
type projectedPeriod struct {
	scan.VectorRequest // Without a metric and selectors; see request.

	state  *catalog.Period
	names  []*projectedName
	steps  plan.Segment // The steps of the query that the period answers.
	labels []string     // The sorted stored labels that the series may have. Nil if inspect fails.

	// For a range function: the other periods that the windows of the steps overlap, and whether the projection lacks
	// the running states that the function needs.
	neighbors   []*projectedPeriod
	lacksStates bool

	hasRename      bool // A series is stored under several names, which the scan must merge.
	hasRenameAtEnd bool // The same, for this period and the next together.
}

func (d *projectedPeriod) hasMetric() bool {
	return d.Block != nil && slices.ContainsFunc(d.metrics(), d.Block.Projects)
}

// vectorize returns a plan that reads projections where it can.
func (o *scanOpener) vectorize(ctx context.Context, root *plan.Node) *plan.Node {
	// The query reads storage that its caller has supplied or wrapped, which projections would bypass.
	if o.q.stores == nil || o.q.e.wrap != nil {
		return root
	}
	return plan.Vectorize(root, func(sc *plan.Scan) (segments []plan.Segment, reason string) {
		switch {
		case hasSeveralTenants(ctx):
			return nil, "the query has several tenants"
		case requestOptions(ctx).explanation != nil && tenant.RestrictionFromContext(ctx).Applies():
			// Whether projections apply depends on which other series exist.
			return nil, "a restricted credential is shown the plan without projections, which its query may still read"
		case o.hints.has(needsStreams, wholeQuery):
			return nil, "a first attempt met duplicate matches, an invalid parameter, native histograms, " +
				"unreadable projections or the memory limit"
		}
		p, err := o.findProjections(ctx, sc)
		if err != nil {
			return nil, err.Error()
		}
		o.projections[sc] = p
		for _, period := range p.periods {
			segments = append(segments, period.steps)
		}
		return segments, strings.Join(source.Union(p.omitted), "; ")
	})
}

// finishVectors adds the annotations of the projections that a plan has read to its result, or derives a retry hint
// from its error.
func (o *scanOpener) finishVectors(root *plan.Node, result *promql.Result) {
	if len(o.projections) == 0 {
		return
	}
	scans := root.ProjectedScans()
	if result.Err != nil {
		if len(scans) > 0 && o.hints.noteVectorError(result.Err) {
			o.q.e.stores.metrics.vectorRestarts.Inc()
		}
		return
	}
	for _, sc := range scans {
		o.q.e.stores.metrics.scans.WithLabelValues("projection").Inc()
		result.Warnings.Merge(o.projections[sc].annotations())
	}
}

// findProjections returns the periods that a scan can read from projections. Its error says why there are none, and is
// only for the explanation: the usual read reports what has failed.
func (o *scanOpener) findProjections(ctx context.Context, sc *plan.Scan) (*projectedScan, error) {
	r, err := o.newRead(ctx, sc)
	if err != nil {
		return nil, err
	}
	r.forProjections = true
	p := &projectedScan{sel: o.q.stores.newSelected(ctx, r, merge.Needs{}), hints: o.hints, planOnly: o.planOnly}
	defer p.sel.Close()
	if err := p.choosePeriods(); err != nil {
		return nil, err
	}
	if err := p.requireManySeries(); err != nil {
		return nil, err
	}
	if err := p.keepCleanPeriods(); err != nil {
		return nil, err
	}
	if err := p.inspectPeriods(); err != nil {
		return nil, err
	}
	if !sc.IsInstant() {
		return p, p.assignWindows()
	}
	return p, p.assignSteps()
}

// projectsDays reports whether a query would read the projection of a day if it were evaluated by this querier alone.
// The projections of today's ranges save too little beside the last hours, which several queriers can share.
func (q *query) projectsDays(ctx context.Context) bool {
	scans := q.newScanOpener(ctx, &retryHints{}, false)
	scans.planOnly = true
	root := scans.vectorize(scans.ctx, q.plan(ctx))
	for _, sc := range root.ProjectedScans() {
		for _, d := range scans.projections[sc].periods {
			if isDay(d.state) {
				return true
			}
		}
	}
	return false
}

// keepPeriods keeps the periods that satisfy keep, and returns an error with the given reason if there are none.
func (p *projectedScan) keepPeriods(reason string, keep func(*projectedPeriod) bool) error {
	before := len(p.periods)
	p.periods = slices.DeleteFunc(p.periods, func(d *projectedPeriod) bool { return !keep(d) })
	if len(p.periods) == 0 {
		return errors.New(reason)
	}
	if len(p.periods) < before {
		p.omitted = append(p.omitted, reason)
	}
	return nil
}

// unreadableReason explains why periods are not read from their projections.
const unreadableReason = "the projections are unreadable"

// choosePeriods finds the periods that have a projection of the metric, from their manifests.
func (p *projectedScan) choosePeriods() error {
	sel := p.sel
	if err := sel.listBlocks(); err != nil {
		return err
	}
	if sel.keepsReplicas() {
		return errors.New("the query keeps HA replicas separate")
	}
	periods := sel.compactedPeriods()
	if len(periods) == 0 && !sel.read.prefersBucket {
		return errors.New("the query starts within the last six hours, or the bucket has failed")
	}
	if len(periods) == 0 {
		return errors.New("the range has no compacted day, and no current copy of two hours")
	}

	for _, period := range periods {
		p.periods = append(p.periods, p.newPeriod(period))
	}
	anyHasMetric := slices.ContainsFunc(p.periods, (*projectedPeriod).hasMetric)
	isProjected := func(d *projectedPeriod) bool {
		// A period without the metric stays, provided that another has it. A credential's restriction cannot be checked
		// on a block from which deduplication has removed one of its labels.
		return anyHasMetric && d.Block != nil && restrictedBy(sel.ctx, d.Block.RemovedReplicaLabels) == ""
	}
	if err := p.keepPeriods("no projection of "+sel.read.Metric+" is stored", isProjected); err != nil {
		return err
	}
	return p.keepPeriods(unreadableReason, func(d *projectedPeriod) bool {
		return !p.hints.has(unreadableProjection, d.Block.Name())
	})
}

// newPeriod returns a period whose block is nil unless it projects the metric under each of its stored names.
func (p *projectedScan) newPeriod(period *catalog.Period) *projectedPeriod {
	r := &p.sel.read
	d := &projectedPeriod{state: period, VectorRequest: scan.VectorRequest{Tenant: r.tenant}}
	for _, stored := range plan.StoredAs(r.Metric, r.aliases, period) {
		req := p.sel.plan.WithMetric(stored.Name)
		m := req.Projection(period)
		isOtherBlock := d.Block != nil && m != d.Block
		hasOtherLabelAliases := alias.IsDCGM(stored.Name) != alias.IsDCGM(r.Metric)
		if m == nil || isOtherBlock || hasOtherLabelAliases {
			// choosePeriods drops a period without a block.
			return &projectedPeriod{}
		}
		d.Block = m
		d.names = append(d.names, &projectedName{Alias: stored, selectors: restrict(p.sel.ctx, req.Selectors())})
	}
	return d
}

// requireManySeries fails if the scan selects too few of the metric's series in its last period.
func (p *projectedScan) requireManySeries() error {
	last := p.periods[0]
	for _, d := range p.periods {
		if d.hasMetric() {
			last = d
		}
	}
	// Selectivity divides the matching label sets of all metrics by the series of one name, so it is never too low. One
	// name below the threshold is therefore enough.
	for _, name := range last.names { // The name with the most series gives the lowest estimate, and the best.
		selectivity, err := p.sel.stores.bucket.Reader().Selectivity(p.sel.blockContext(), last.request(name))
		if err == nil && selectivity < p.sel.read.MinSelectivity() {
			return errors.New("a selector matches too few series to gain from projections")
		}
	}
	return nil // If the period is unreadable, inspectPeriods drops it.
}

// keepCleanPeriods drops the periods with samples in the ingesters, or with tombstones.
func (p *projectedScan) keepCleanPeriods() error {
	sel := p.sel
	view := sel.view
	// The ingesters have nothing to say about the other times, for which looking up their series would be expensive.
	sel.read.start = max(sel.read.start, p.periods[0].Block.From)
	sel.read.end = min(sel.read.end, p.periods[len(p.periods)-1].Block.MaxTime())
	probed, err := sel.scanRecent()
	if err != nil {
		return err
	}
	// scanRecent may have listed the blocks again, and the periods are valid only for the snapshot they come from.
	if len(sel.outage.warnings) > 0 || sel.view == nil || sel.view.Snapshot != view.Snapshot {
		return errors.New("the ingesters or the list of blocks are unavailable")
	}
	if err := sel.checkRestriction(); err != nil {
		return err
	}
	sel.plan.Aliases = sel.read.aliases // A tombstone may name the metric as it is stored.
	clean := sel.cleanPeriods(probed)
	return p.keepPeriods("late samples or a tombstone have not been applied to the projections yet",
		func(d *projectedPeriod) bool { return slices.Contains(clean, d.state) })
}

// maxConcurrentShards limits how many shards inspectPeriods fetches at a time.
const maxConcurrentShards = 256

// inspectPeriods fetches what the scan needs of each period, and drops the periods that need the usual read.
func (p *projectedScan) inspectPeriods() error {
	ctx := p.sel.blockContext()
	var group errgroup.Group
	shardsPerPeriod := p.periods[len(p.periods)-1].Block.NumShards()
	group.SetLimit(max(1, maxConcurrentShards/shardsPerPeriod))
	for i, d := range p.periods {
		group.Go(func() error {
			labels, err := p.inspect(ctx, d, p.next(i))
			if err != nil {
				p.noteUnreadable(ctx, err)
			}
			d.labels = labels
			return nil
		})
	}
	_ = group.Wait() // The goroutines return no errors. A period that has failed is left without labels.

	isReadable := func(d *projectedPeriod) bool { return d.labels != nil }
	if err := p.keepPeriods(unreadableReason, isReadable); err != nil {
		return err
	}
	hasNoRename := func(d *projectedPeriod) bool { return !d.hasRename }
	if err := p.keepPeriods("a series is stored under several names", hasNoRename); err != nil {
		return err
	}
	hasNoMetadata := func(d *projectedPeriod) bool { return !slices.ContainsFunc(d.labels, isTypeOrUnit) }
	return p.keepPeriods("the series have a type or a unit", hasNoMetadata)
}

// next returns the period after p.periods[i], or nil unless that is among them and has the metric under the same names.
func (p *projectedScan) next(i int) *projectedPeriod {
	if i+1 == len(p.periods) {
		return nil
	}
	d := p.periods[i]
	next := p.periods[i+1]
	if next.Block.From != d.Block.To || !slices.Equal(next.metrics(), d.metrics()) {
		return nil
	}
	return next
}

// inspect prefetches a period, finds its renames, and returns the names of its labels, including the metric name.
func (p *projectedScan) inspect(ctx context.Context, d, next *projectedPeriod) ([]string, error) {
	reader := p.sel.stores.bucket.Reader()
	labels := slices.DeleteFunc(slices.Clone(d.Block.Labels), isTypeOrUnit)
	for _, name := range d.names {
		if err := p.prefetch(ctx, d, next, name); err != nil {
			return nil, err
		}
		metadata, err := typeAndUnitLabels(ctx, reader, d.request(name))
		if err != nil {
			return nil, err
		}
		labels = source.Union(labels, metadata)
	}
	if err := p.findRenames(ctx, d, next); err != nil {
		return nil, err
	}
	return source.Union(labels, []string{model.MetricNameLabel}), nil
}

// prefetch fetches what the scan reads of a period under one name. For a range function, it sets d.lacksStates.
func (p *projectedScan) prefetch(ctx context.Context, d, next *projectedPeriod, name *projectedName) error {
	reader := p.sel.stores.bucket.Reader()
	req := d.request(name)
	if needs, isRangeFunc := p.sel.read.StateNeeds(); isRangeFunc {
		var instants []int
		if !p.planOnly {
			instants = p.windowInstants(d, needs)
		}
		hasStates, err := reader.PrefetchWindows(ctx, req, needs, instants, p.usedLabels(d))
		d.lacksStates = d.lacksStates || !hasStates
		return err
	}
	if p.planOnly {
		return nil
	}
	if next != nil {
		req.Next = next.Block
	}
	return reader.PrefetchVectors(ctx, req, p.instants(d), p.usedLabels(d))
}

func isTypeOrUnit(label string) bool {
	return label == model.MetricTypeLabel || label == model.MetricUnitLabel
}

// typeAndUnitLabels returns which of __type__ and __unit__ the selected series have. The manifest can only rule them
// out, because it lists the labels of all metrics together.
func typeAndUnitLabels(ctx context.Context, reader *scan.Reader, req scan.VectorRequest) (found []string, _ error) {
	if !slices.ContainsFunc(req.Block.Labels, isTypeOrUnit) {
		return nil, nil
	}
	v, err := reader.Vectors(ctx, req)
	if err != nil {
		return nil, err
	}
	for _, name := range []string{model.MetricTypeLabel, model.MetricUnitLabel} {
		values, index, err := v.Column(name)
		if err != nil {
			return nil, err
		}
		if slices.ContainsFunc(index, func(i uint32) bool { return values[i] != "" }) {
			found = append(found, name)
		}
	}
	return found, nil
}

// usedLabels returns the stored labels that the query is expected to look at.
func (p *projectedScan) usedLabels(d *projectedPeriod) []string {
	if p.sel.read.UsedLabels.All {
		return d.Block.Labels
	}
	names := p.sel.usedLabels()
	for _, m := range slices.Concat(d.names[0].selectors...) {
		if !isName(m) {
			names = append(slices.Clip(names), m.Name)
		}
	}
	return names
}

// stepsUntil returns the number of steps that read times up to and including t (Unix ms).
func (p *projectedScan) stepsUntil(t int64) int {
	sc := p.sel.read.Scan
	return min(sc.Steps.Ceil(t+1+sc.Offset), sc.Steps.Len())
}

// instant returns the instant of a period that a step reads.
// Steps count from the start of the scan, and instants from d.Block.From. The division is exact, because a scan is
// vectorized only if its start, step and offset are multiples of five minutes.
func (p *projectedScan) instant(d *projectedPeriod, step int) int {
	sc := p.sel.read.Scan
	return int((sc.Steps.At(step) - sc.Offset - d.Block.From) / encoding.InstantInterval)
}

func (p *projectedScan) instants(d *projectedPeriod) (instants []int) {
	for step := p.stepsUntil(d.Block.From); step < p.stepsUntil(d.Block.To); step++ {
		instants = append(instants, p.instant(d, step))
	}
	return instants
}

// assignSteps gives each period the steps that lie strictly within it, and drops the periods without any. A step on a
// boundary needs both neighbors: at midnight, a series' latest sample may be Monday's last or Tuesday's first. Monday
// gets that step if it can be read together with Tuesday. Otherwise the step is left to the usual read.
func (p *projectedScan) assignSteps() error {
	for i, d := range p.periods {
		d.steps = plan.Segment{From: p.stepsUntil(d.Block.From), To: p.stepsUntil(d.Block.MaxTime())}
		next := p.next(i)
		hasStepAtEnd := p.stepsUntil(d.Block.To) != d.steps.To
		if hasStepAtEnd && next != nil && !d.hasRenameAtEnd {
			d.Next = next.Block
			d.labels = source.Union(d.labels, next.labels)
			d.steps.To++
		}
	}
	return p.keepPeriodsWithSteps()
}

func (p *projectedScan) keepPeriodsWithSteps() error {
	p.periods = slices.DeleteFunc(p.periods, func(d *projectedPeriod) bool { return d.steps.From >= d.steps.To })
	if len(p.periods) == 0 {
		return errors.New("no step falls within a projected period")
	}
	return nil
}

// annotations returns the annotations that the usual read would add for the scan's periods.
func (p *projectedScan) annotations() annotations.Annotations {
	r := &p.sel.read
	req := p.sel.plan
	for _, d := range p.periods {
		for _, read := range d.withNeighbors() {
			req.Ranges = append(req.Ranges, scan.Range{TimeRange: read.Block.TimeRange(), Manifest: read.Block})
		}
	}
	slices.SortFunc(req.Ranges, func(a, b scan.Range) int { return cmp.Compare(a.TimeRange.From, b.TimeRange.From) })
	req.Ranges = slices.CompactFunc(req.Ranges, func(a, b scan.Range) bool { return a.Manifest == b.Manifest })
	annos := req.RetentionAnnotations(r.aliases)
	if p.hasResults.Load() && r.DoubtsCounter(r.Metric) {
		annos.Add(annotations.NewPossibleNonCounterInfo(r.Metric, r.Args[0].PositionRange()))
	}
	for _, d := range p.periods {
		for _, name := range d.names {
			if name.Name != r.Metric && name.hasValues.Load() {
				annos.Add(alias.Annotation(r.Metric, name.Name))
			}
		}
	}
	return annos.Merge(p.sel.outage.report(r.tenant, r.start, r.end))
}

// noteUnreadable counts a failure to read a period, unless the query has ended or run out of memory.
func (p *projectedScan) noteUnreadable(ctx context.Context, err error) {
	if ctx.Err() == nil && !errors.Is(err, budget.ErrExceeded) {
		p.sel.stores.metrics.unreadableProjections.Inc()
	}
	if series.KindOf(err) == series.Corrupt { // An outage is logged elsewhere, and would be logged for each period.
		p.sel.stores.logger.Warn("reading a period without its projection", "tenant", p.sel.read.tenant, "err", err)
	}
}
