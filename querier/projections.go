package querier

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sort"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/util/annotations"
	"golang.org/x/sync/errgroup"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/querystats"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/querier/exec"
	"github.com/varvedb/varve/querier/merge"
	"github.com/varvedb/varve/querier/plan"
	"github.com/varvedb/varve/querier/vector"
)

// A projection is used only for a day on which it is known to give the same result as the usual read. Any doubt or
// failure leaves that day to the usual read, which also reports errors and outages. See docs/design/projections.md.

// projectedScan implements exec.Projection.
type projectedScan struct {
	sel      *selected // It has no series.
	lessons  *lessons
	planOnly bool            // See scanOpener.
	days     []*projectedDay // Sorted by time.
	omitted  []string        // Why other compacted days are not among them.
}

// projectedDay is a day that a scan can read from a projection.
type projectedDay struct {
	scan.VectorRequest // Its metric may be an alias of the scan's.

	period    *catalog.Period
	factor    float64 // Converts values to the unit of the scan's metric.
	steps     plan.Period
	labels    []string    // The sorted names of the stored labels that the selected series may have.
	hasValues atomic.Bool // Some have been read.
}

func (d *projectedDay) hasMetric() bool { return d.Day.Projects(d.Metric) }

// vectorize returns a plan that reads projections where it can.
func (o *scanOpener) vectorize(ctx context.Context, root *plan.Node) *plan.Node {
	if o.q.stores == nil || o.q.e.wrap != nil {
		return root
	}
	return plan.Vectorize(root, func(sc *plan.Scan) (periods []plan.Period, reason string) {
		switch {
		case hasSeveralTenants(ctx):
			return nil, "the query has several tenants"
		case requestOptions(ctx).explanation != nil && tenant.RestrictionFromContext(ctx).Applies():
			// Whether they apply depends on which other series exist.
			return nil, "a restricted credential is shown the plan without projections, which its query may still read"
		case o.lessons.has(needsStreams, ""):
			return nil, "a first attempt met duplicate matches, an invalid parameter, native histograms, " +
				"unreadable projections or the memory limit"
		}
		p, err := o.findProjections(ctx, sc)
		if err != nil {
			return nil, err.Error()
		}
		o.projections[sc] = p
		for _, day := range p.days {
			periods = append(periods, day.steps)
		}
		return periods, strings.Join(source.Union(p.omitted), "; ")
	})
}

// projection implements exec.Env.Projection.
func (o *scanOpener) projection(sc *plan.Scan) exec.Projection { return o.projections[sc] }

// finishVectors adds the annotations of the projections that a plan has read to its result, or learns from its error.
func (o *scanOpener) finishVectors(root *plan.Node, result *promql.Result) {
	if len(o.projections) == 0 {
		return
	}
	scans := root.ProjectedScans()
	if result.Err != nil {
		if len(scans) > 0 && o.lessons.learnFromVectors(result.Err) {
			o.q.e.metrics.vectorRestarts.Inc()
		}
		return
	}
	for _, sc := range scans {
		o.q.e.metrics.scans.WithLabelValues("projection").Inc()
		result.Warnings.Merge(o.projections[sc].annotations())
	}
}

// findProjections returns the days that a scan can read from projections. Its error says why there are none, and is
// only for the explanation: the usual read reports what has failed.
func (o *scanOpener) findProjections(ctx context.Context, sc *plan.Scan) (*projectedScan, error) {
	r, err := o.newRead(ctx, sc)
	if err != nil {
		return nil, err
	}
	p := &projectedScan{sel: o.q.stores.newSelected(ctx, r, merge.Needs{}), lessons: o.lessons, planOnly: o.planOnly}
	defer p.sel.Close()
	if err := p.chooseDays(); err != nil {
		return nil, err
	}
	if err := p.requireManySeries(); err != nil {
		return nil, err
	}
	if o.mixesSpellings() { // The labels of the result depend on the range, so days cannot be evaluated alone.
		return nil, errors.New("the range may have both names of a renamed label")
	}
	if err := p.keepCleanDays(); err != nil {
		return nil, err
	}
	if err := p.inspectDays(); err != nil {
		return nil, err
	}
	return p, p.assignSteps()
}

// usesProjections reports whether a query would read projections if it were evaluated by this querier alone.
func (q *query) usesProjections(ctx context.Context) bool {
	parsed, err := q.parse() // Planning modifies the statement.
	if err != nil {
		return false
	}
	scans := q.newScanOpener(ctx, parsed, &lessons{}, false)
	scans.planOnly = true
	return len(scans.vectorize(scans.ctx, q.plan(ctx, parsed)).ProjectedScans()) > 0
}

// keepDays keeps the days that satisfy keep, and returns an error with the given reason if there are none.
func (p *projectedScan) keepDays(reason string, keep func(*projectedDay) bool) error {
	before := len(p.days)
	p.days = slices.DeleteFunc(p.days, func(d *projectedDay) bool { return !keep(d) })
	if len(p.days) == 0 {
		return errors.New(reason)
	}
	if len(p.days) < before {
		p.omitted = append(p.omitted, reason)
	}
	return nil
}

// unreadableReason explains why days are not read from their projections.
const unreadableReason = "the projections are unreadable"

// chooseDays finds the days that have a projection of the metric, from their manifests.
func (p *projectedScan) chooseDays() error {
	sel := p.sel
	if err := sel.listBlocks(); err != nil {
		return err
	}
	if sel.keepsReplicas() {
		return errors.New("the query keeps HA replicas separate")
	}
	days := sel.compactedPeriods()
	if len(days) == 0 {
		return errors.New("the range has no compacted day")
	}
	for _, day := range days {
		p.days = append(p.days, p.newDay(day))
	}
	hasOneName := func(d *projectedDay) bool { return d != nil }
	if err := p.keepDays("the metric is stored under several names", hasOneName); err != nil {
		return err
	}
	anyHasMetric := slices.ContainsFunc(p.days, func(d *projectedDay) bool { return d.Day != nil && d.hasMetric() })
	isProjected := func(d *projectedDay) bool {
		return anyHasMetric && d.Day != nil && restrictedBy(sel.ctx, d.Day.ReplicaLabels) == ""
	}
	if err := p.keepDays("no projection of "+sel.read.Metric+" is stored", isProjected); err != nil {
		return err
	}
	return p.keepDays(unreadableReason, func(d *projectedDay) bool {
		return !p.lessons.has(unreadableProjection, d.Day.Name())
	})
}

// newDay returns nil if a day's samples must be merged from several aliases. Its block is nil if it has no projection.
func (p *projectedScan) newDay(day *catalog.Period) *projectedDay {
	r := &p.sel.read
	stored, ok := plan.StoredAs(r.Metric, r.aliases, day)
	if !ok {
		return nil
	}
	req := p.sel.plan.WithMetric(stored.Name)
	return &projectedDay{period: day, factor: stored.Factor, VectorRequest: scan.VectorRequest{
		Tenant: r.tenant, Metric: stored.Name, Selectors: restrict(p.sel.ctx, req.Selectors()),
		Day: req.Projection(day),
	}}
}

// minSelectivity is the fraction of a metric's series below which reading them one by one is cheaper than decoding all,
// as a projection requires.
const minSelectivity = 1.0 / 64

// requireManySeries fails if the scan selects too few of the metric's series on its last day.
func (p *projectedScan) requireManySeries() error {
	last := p.days[0]
	for _, d := range p.days {
		if d.hasMetric() {
			last = d
		}
	}
	selectivity, err := p.sel.stores.bucket.Reader().Selectivity(p.sel.blockContext(), last.VectorRequest)
	if err == nil && selectivity < minSelectivity {
		return errors.New("a selector matches too few series to gain from projections")
	}
	return nil // If the day is unreadable, inspectDays drops it.
}

// keepCleanDays drops the days with samples in the ingesters, or with tombstones.
func (p *projectedScan) keepCleanDays() error {
	sel := p.sel
	view := sel.view
	// The ingesters have nothing to say about the other times, for which looking up their series would be expensive.
	sel.read.start = max(sel.read.start, p.days[0].Day.From)
	sel.read.end = min(sel.read.end, p.days[len(p.days)-1].Day.To-1)
	probed, err := sel.scanRecent()
	if err != nil {
		return err
	}
	if len(sel.outage.warnings) > 0 || sel.view == nil || *sel.view != *view {
		return errors.New("the ingesters or the list of blocks are unavailable")
	}
	if err := sel.checkRestriction(); err != nil {
		return err
	}
	sel.plan.Aliases = sel.read.aliases // A tombstone may name the metric as it is stored.
	clean := sel.cleanPeriods(probed)
	return p.keepDays("late samples or a tombstone have not been applied to the projections yet",
		func(d *projectedDay) bool { return slices.Contains(clean, d.period) })
}

// maxConcurrentShards limits how many shards inspectDays fetches at a time.
const maxConcurrentShards = 256

// inspectDays fetches what the scan needs of each day, and drops the days that are unreadable or irregular.
func (p *projectedScan) inspectDays() error {
	ctx := p.sel.blockContext()
	var group errgroup.Group
	group.SetLimit(max(1, maxConcurrentShards/p.days[len(p.days)-1].Day.NumShards()))
	for i, d := range p.days {
		group.Go(func() error {
			labels, err := p.inspect(ctx, d, p.next(i))
			if err != nil {
				p.noteUnreadable(ctx, err)
			}
			d.labels = labels
			return nil
		})
	}
	_ = group.Wait() // It has no errors.
	isReadable := func(d *projectedDay) bool { return d.labels != nil }
	if err := p.keepDays(unreadableReason, isReadable); err != nil {
		return err
	}
	isRegular := func(d *projectedDay) bool { return p.isRegular(d.labels) }
	return p.keepDays("the series have a type, a unit or both names of a renamed label", isRegular)
}

// next returns the block of the day after p.days[i], or nil unless that day is among them and has the metric under the
// same name.
func (p *projectedScan) next(i int) *block.Manifest {
	if i+1 == len(p.days) || p.days[i+1].Day.From != p.days[i].Day.To || p.days[i+1].Metric != p.days[i].Metric {
		return nil
	}
	return p.days[i+1].Day
}

// inspect prefetches a day, and returns the names of its labels, including the metric name. The series table is shared
// by all metrics, so inspect looks at the selected series if that could make the day regular.
func (p *projectedScan) inspect(ctx context.Context, d *projectedDay, next *block.Manifest) ([]string, error) {
	reader := p.sel.stores.bucket.Reader()
	if !p.planOnly {
		req := d.VectorRequest
		req.Next = next
		if err := reader.PrefetchVectors(ctx, req, p.instants(d), p.usedLabels(d)); err != nil {
			return nil, err
		}
	}
	names := source.Union(d.Day.Labels, []string{model.MetricNameLabel})
	if p.isRegular(names) {
		return names, nil
	}
	v, err := reader.Vectors(ctx, d.VectorRequest)
	if err != nil {
		return nil, err
	}
	return withoutUnusedLabels(v, names)
}

// withoutUnusedLabels removes from names the labels that can make a day irregular, unless a series of v has them.
func withoutUnusedLabels(v *scan.Vectors, names []string) (kept []string, err error) {
	for _, name := range names {
		isSuspect := name == model.MetricTypeLabel || name == model.MetricUnitLabel || alias.Named(name) != alias.Spellings{}
		if isSuspect {
			values, index, err := v.Column(name)
			if err != nil {
				return nil, err
			}
			if !slices.ContainsFunc(index, func(i uint32) bool { return values[i] != "" }) {
				continue
			}
		}
		kept = append(kept, name)
	}
	return kept, nil
}

// isRegular reports whether series with the given sorted labels are neither merged nor told apart by their metadata.
func (p *projectedScan) isRegular(names []string) bool {
	has := func(name string) bool { return block.Contains(names, name) }
	hasBoth := func(pair [2]string) bool { return has(pair[0]) && has(pair[1]) }
	return !has(model.MetricTypeLabel) && !has(model.MetricUnitLabel) &&
		(!p.followsRenames() || !slices.ContainsFunc(alias.RenamedLabels[:], hasBoth))
}

func (p *projectedScan) followsRenames() bool {
	return p.sel.read.LabelAliases && alias.IsDCGM(p.sel.read.Metric)
}

// usedLabels returns the stored labels that the query is expected to look at.
func (p *projectedScan) usedLabels(d *projectedDay) []string {
	if p.sel.read.UsedLabels.All {
		return d.Day.Labels
	}
	names := p.sel.usedLabels()
	for _, m := range slices.Concat(d.Selectors...) {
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

// instant returns the instant of a day that a step reads.
func (p *projectedScan) instant(d *projectedDay, step int) int {
	sc := p.sel.read.Scan
	return int((sc.Steps.At(step) - sc.Offset - d.Day.From) / encoding.InstantInterval)
}

func (p *projectedScan) instants(d *projectedDay) (instants []int) {
	for step := p.stepsUntil(d.Day.From); step < p.stepsUntil(d.Day.To); step++ {
		instants = append(instants, p.instant(d, step))
	}
	return instants
}

// assignSteps gives each day its steps. The step at 24:00 also needs the next day.
func (p *projectedScan) assignSteps() error {
	for i, d := range p.days {
		d.steps = plan.Period{From: p.stepsUntil(d.Day.From), To: p.stepsUntil(d.Day.To - 1)}
		if p.next(i) == nil || p.stepsUntil(d.Day.To) == d.steps.To {
			continue
		}
		if both := source.Union(d.labels, p.days[i+1].labels); p.isRegular(both) {
			d.Next, d.labels = p.next(i), both
			d.steps.To++
		}
	}
	p.days = slices.DeleteFunc(p.days, func(d *projectedDay) bool { return d.steps.From >= d.steps.To })
	if len(p.days) == 0 {
		return errors.New("no step falls within a projected day")
	}
	return nil
}

// annotations returns those that the usual read would add for the scan's days.
func (p *projectedScan) annotations() annotations.Annotations {
	r, req := &p.sel.read, p.sel.plan
	for _, d := range p.days {
		req.Ranges = append(req.Ranges, scan.Range{TimeRange: d.Day.TimeRange(), Manifest: d.Day})
	}
	annos := req.RetentionAnnotations(r.aliases)
	for _, d := range p.days {
		if d.Metric != r.Metric && d.hasValues.Load() {
			annos.Add(alias.Annotation(r.Metric, d.Metric))
		}
	}
	return annos.Merge(p.sel.outage.report(r.start, r.end))
}

// noteUnreadable counts a failure to read a day, unless it is the query's own.
func (p *projectedScan) noteUnreadable(ctx context.Context, err error) {
	if ctx.Err() == nil && !errors.Is(err, budget.ErrExceeded) {
		p.sel.stores.metrics.unreadableProjections.Inc()
	}
	if series.KindOf(err) == series.Corrupt { // An outage is logged elsewhere, and would be logged for each day.
		p.sel.stores.logger.Warn("reading a day without its projection", "tenant", p.sel.read.tenant, "err", err)
	}
}

// projectionError is a failure to read the projection of a block.
type projectionError struct {
	error
	manifest string
}

func (e projectionError) Unwrap() error { return e.error }

// MaxRows implements exec.Projection.
func (p *projectedScan) MaxRows() (rows int) {
	for _, d := range p.days {
		rows = max(rows, d.Day.LabelSets)
	}
	return rows
}

var vectorBuffers = sync.Pool{New: func() any { return new(vector.Vector) }}

// Open implements exec.Projection.
func (p *projectedScan) Open(
	ctx context.Context, steps plan.Period, reserve func(int),
) (_ vector.Operand, done func(), _ error) {
	d := p.days[sort.Search(len(p.days), func(i int) bool { return p.days[i].steps.To > steps.From })]
	fail := func(err error) error {
		p.noteUnreadable(ctx, err)
		return projectionError{fmt.Errorf("read projection: %w", err), d.Day.Name()}
	}
	blockCtx, cancel := (&outage{ctx: ctx, stores: p.sel.stores}).blockContext()
	context.AfterFunc(ctx, cancel)
	v, err := p.sel.stores.bucket.Reader().Vectors(blockCtx, d.VectorRequest)
	if err != nil {
		return vector.Operand{}, nil, fail(err)
	}
	reserve(v.SelectionSize())
	stats := querystats.FromContext(ctx)
	stats.Series.Add(int64(v.Len()))
	out := vectorBuffers.Get().(*vector.Vector)
	done = func() {
		v.Close()
		vectorBuffers.Put(out)
	}
	return vector.Operand{Table: p.table(d, v, reserve, fail), At: func(step int) (_ vector.Vector, err error) {
		if out.Rows, out.Values, err = v.Append(p.instant(d, step), out.Rows[:0], out.Values[:0]); err != nil {
			return *out, fail(err)
		}
		stats.Samples.Add(int64(len(out.Rows)))
		d.convert(out.Values)
		return *out, nil
	}}, done, nil
}

// convert converts values that have been read to the unit of the scan's metric, in place.
func (d *projectedDay) convert(values []float64) {
	if len(values) > 0 {
		d.hasValues.Store(true)
	}
	for i := 0; d.factor != 1 && i < len(values); i++ {
		values[i] = alias.Multiply(values[i], d.factor)
	}
}

// table returns the labels that a query sees of the series of v. fail wraps the errors of reading them.
func (p *projectedScan) table(
	d *projectedDay, v *scan.Vectors, reserve func(int), fail func(error) error,
) *vector.Table {
	stored := p.storedNames(d)
	t := &vector.Table{Len: v.Len(), Names: slices.Sorted(maps.Keys(stored)), Reserve: reserve, Scheme: d.Day.Name()}
	for _, name := range t.Names {
		if stored[name] != name { // Only scans that rename the same labels in the same way agree on what a row is.
			t.Scheme += fmt.Sprint(" ", name, "=", stored[name], p.sel.read.Spellings)
		}
	}
	t.Load = func(name string) vector.Column {
		if name == model.MetricNameLabel {
			return vector.Constant(p.sel.read.Metric)
		}
		values, index, err := v.Column(stored[name])
		if err != nil {
			panic(fail(err))
		}
		reserve(4*len(index) + int(encoding.LabelValues(values).MemorySize()))
		return vector.Column{Values: values, Index: index}
	}
	t.IDs = func() []uint32 {
		ids, err := v.Identities()
		if err != nil {
			panic(fail(err))
		}
		return ids
	}
	return t
}

// storedNames maps the labels that a query sees on a day to their stored names.
func (p *projectedScan) storedNames(d *projectedDay) map[string]string {
	r := &p.sel.read
	stored := map[string]string{}
	for _, name := range plan.Subtract(d.labels, r.ReplicaLabels) {
		stored[name] = name
	}
	for i := 0; p.followsRenames() && i < len(alias.RenamedLabels); i++ {
		pair := alias.RenamedLabels[i]
		for k, from := range r.Spellings.Values(i, [2]string{stored[pair[0]], stored[pair[1]]}) {
			stored[pair[k]] = from
			if from == "" {
				delete(stored, pair[k])
			}
		}
	}
	return stored
}
