package querier

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sort"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/util/annotations"
	"golang.org/x/sync/errgroup"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/gpu/alias"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/querystats"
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
	reason   string          // Why there are no days.
	annos    annotations.Annotations
}

// projectedDay is a day that a scan can read from a projection.
type projectedDay struct {
	scan.VectorRequest
	steps  plan.Period
	labels []string // The sorted names of the stored labels that the selected series may have.
}

func (d *projectedDay) hasMetric() bool { return d.Day.Projects(d.Metric) }

// vectorize returns a plan that reads projections where it can.
func (o *scanOpener) vectorize(ctx context.Context, root *plan.Node) *plan.Node {
	if o.q.stores == nil || o.q.e.wrap != nil || hasSeveralTenants(ctx) {
		return root
	}
	return plan.Vectorize(root, func(sc *plan.Scan) (periods []plan.Period, reason string) {
		if o.lessons.has(needsStreams, "") {
			return nil, "an attempt has failed"
		}
		if o.projections[sc] == nil {
			o.projections[sc] = o.findProjections(ctx, sc)
		}
		for _, day := range o.projections[sc].days {
			periods = append(periods, day.steps)
		}
		return periods, o.projections[sc].reason
	})
}

// projection implements exec.Env.Projection.
func (o *scanOpener) projection(sc *plan.Scan) exec.Projection { return o.projections[sc] }

// finishVectors adds the annotations of the projections that a plan has read to its result, and learns from its error.
func (o *scanOpener) finishVectors(root *plan.Node, result *promql.Result) {
	if len(o.projections) == 0 {
		return
	}
	for _, n := range root.Nodes() {
		if n.Op != plan.OpVectorized {
			continue
		}
		o.lessons.learnFromVectors(result.Err)
		for _, sc := range n.Vectorized.Scans() {
			o.q.e.metrics.scans.WithLabelValues("projection").Inc()
			result.Warnings.Merge(o.projections[sc].annos)
		}
	}
}

func (o *scanOpener) findProjections(ctx context.Context, sc *plan.Scan) *projectedScan {
	r, err := o.newRead(ctx, sc)
	p := &projectedScan{sel: o.q.stores.newSelected(ctx, r, merge.Needs{}), lessons: o.lessons, planOnly: o.planOnly}
	defer p.sel.Close()
	for _, step := range []func() error{
		p.sel.listBlocks, p.chooseDays, p.requireManySeries, o.requireOneSpelling,
		p.keepCleanDays, p.inspectDays, p.assignSteps,
	} {
		if err == nil {
			err = step()
		}
	}
	if err != nil {
		p.days, p.reason = nil, err.Error()
	}
	if err != nil && tenant.RestrictionFromContext(ctx).Applies() { // The reason may be about other series.
		p.reason = "projections do not apply to the series that the credential may read"
	}
	return p
}

// requireOneSpelling fails if the labels of the query's result depend on its range, so that days cannot be evaluated
// alone.
func (o *scanOpener) requireOneSpelling() error {
	if o.mixesSpellings() {
		return errors.New("the range may have both names of a renamed label")
	}
	return nil
}

// usesProjections reports whether a query would read projections if it were evaluated by this querier alone.
func (q *query) usesProjections(ctx context.Context) bool {
	parsed, err := q.parse() // Planning modifies the statement.
	if err != nil {
		return false
	}
	scans := q.newScanOpener(ctx, parsed, &lessons{}, false)
	scans.planOnly = true
	nodes := scans.vectorize(scans.ctx, q.plan(ctx, parsed)).Nodes()
	return slices.ContainsFunc(nodes, func(n *plan.Node) bool { return n.Op == plan.OpVectorized })
}

// keepDays keeps the days that satisfy keep, and returns an error with the given reason if there are none.
func (p *projectedScan) keepDays(reason string, keep func(*projectedDay) bool) error {
	if p.days = slices.DeleteFunc(p.days, func(d *projectedDay) bool { return !keep(d) }); len(p.days) == 0 {
		return errors.New(reason)
	}
	return nil
}

// chooseDays finds the days that have a projection of the metric, from their manifests.
func (p *projectedScan) chooseDays() error {
	sel := p.sel
	r := &sel.read
	days := sel.compactedRanges()
	if len(days) == 0 {
		return errors.New("no compacted day can be read directly")
	}
	blocks := sel.compacted()
	selectors := restrict(sel.ctx, sel.plan.Selectors())
	for _, day := range days {
		if m := sel.plan.Projection(blocks, day); m != nil && !p.lessons.has(unreadableProjection, m.Name()) {
			req := scan.VectorRequest{Tenant: r.tenant, Metric: r.Metric, Selectors: selectors, Day: m}
			p.days = append(p.days, &projectedDay{VectorRequest: req})
		}
	}
	if !slices.ContainsFunc(p.days, (*projectedDay).hasMetric) {
		p.days = nil
	}
	return p.keepDays("no day has a usable projection of "+r.Metric, func(d *projectedDay) bool {
		hasAliases := plan.HasAliases(r.aliases, blocks, []block.TimeRange{d.Day.TimeRange()})
		return !hasAliases && restrictedBy(sel.ctx, d.Day.ReplicaLabels) == ""
	})
}

// maxUnselected is the number of stored series per selected one from which decoding them all, as a projection requires,
// costs more than reading the selected ones by themselves.
const maxUnselected = 64

// requireManySeries fails if the scan's matchers select too few of the label sets of the metric's last day.
func (p *projectedScan) requireManySeries() error {
	last := p.days[0]
	for _, d := range p.days {
		if d.hasMetric() {
			last = d
		}
	}
	rows, err := p.sel.stores.bucket.Reader().MatchingRows(p.sel.blockContext(), last.Tenant, last.Day, last.Selectors)
	if err == nil && rows*maxUnselected < last.Day.LabelSets {
		return errors.New("a selector matches too few series to gain from projections")
	}
	return err
}

// keepCleanDays drops the days with samples in the ingesters, or with tombstones.
func (p *projectedScan) keepCleanDays() error {
	sel := p.sel
	view := sel.view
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
	clean := sel.cleanRanges(sel.compacted(), probed, probed)
	return p.keepDays("late samples or a tombstone have not been applied to the projections yet",
		func(d *projectedDay) bool { return slices.Contains(clean, d.Day.TimeRange()) })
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
	return p.keepDays("the projections are unreadable, or their series have a type, a unit or both names of a label",
		func(d *projectedDay) bool { return d.labels != nil && p.isRegular(d.labels) })
}

// next returns the block of the day after p.days[i], or nil if that day is not among them.
func (p *projectedScan) next(i int) *block.Manifest {
	if i+1 == len(p.days) || p.days[i+1].Day.From != p.days[i].Day.To {
		return nil
	}
	return p.days[i+1].Day
}

// inspect prefetches a day, and returns the names of its labels, including the metric name. The series table is shared
// by all metrics, so inspect looks at the selected series if that could make the day regular.
func (p *projectedScan) inspect(ctx context.Context, d *projectedDay, next *block.Manifest) ([]string, error) {
	reader := p.sel.stores.bucket.Reader()
	if req := d.VectorRequest; !p.planOnly {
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
	suspects := []string{model.MetricTypeLabel, model.MetricUnitLabel}
	for _, pair := range alias.RenamedLabels {
		suspects = append(suspects, pair[:]...)
	}
	for i := 0; i < len(suspects) && err == nil; i++ {
		if !block.Contains(names, suspects[i]) {
			continue
		}
		var c vector.Column
		c.Values, c.Index, err = v.Column(suspects[i])
		if !slices.ContainsFunc(c.Index, func(i uint32) bool { return c.Values[i] != "" }) {
			names = slices.DeleteFunc(names, func(name string) bool { return name == suspects[i] })
		}
	}
	if err != nil {
		return nil, err
	}
	return names, nil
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

// assignSteps gives each day its steps. That at its end also depends on the next day.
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
	sel := p.sel
	for _, d := range p.days {
		sel.plan.Ranges = append(sel.plan.Ranges, scan.Range{TimeRange: d.Day.TimeRange(), Manifest: d.Day})
	}
	p.annos.Merge(sel.plan.RetentionAnnotations(sel.read.aliases))
	p.annos.Merge(sel.outage.report(sel.read.start, sel.read.end))
	hasSteps := func(d *projectedDay) bool { return d.steps.From < d.steps.To }
	return p.keepDays("no step falls within a projected day", hasSteps)
}

// noteUnreadable counts a failure to read a day, unless it is the query's own.
func (p *projectedScan) noteUnreadable(ctx context.Context, err error) {
	if ctx.Err() == nil && !errors.Is(err, budget.ErrExceeded) {
		p.sel.stores.metrics.unreadableProjections.Inc()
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

// Open implements exec.Projection.
func (p *projectedScan) Open(ctx context.Context, steps plan.Period) (vector.Operand, error) {
	d := p.days[sort.Search(len(p.days), func(i int) bool { return p.days[i].steps.To > steps.From })]
	fail := func(err error) error {
		p.noteUnreadable(ctx, err)
		return projectionError{fmt.Errorf("read projection: %w", err), d.Day.Name()}
	}
	blockCtx, cancel := (&outage{ctx: ctx, stores: p.sel.stores}).blockContext()
	context.AfterFunc(ctx, cancel)
	v, err := p.sel.stores.bucket.Reader().Vectors(blockCtx, d.VectorRequest)
	if err != nil {
		return vector.Operand{}, fail(err)
	}
	stats := querystats.FromContext(ctx)
	stats.Series.Add(int64(v.Len()))
	var out vector.Vector
	return vector.Operand{Table: p.table(ctx, d, v, fail), At: func(step int) (_ vector.Vector, err error) {
		if out.Rows, out.Values, err = v.Append(p.instant(d, step), out.Rows[:0], out.Values[:0]); err != nil {
			return out, fail(err)
		}
		stats.Samples.Add(int64(len(out.Rows)))
		return out, nil
	}}, nil
}

// table returns the labels that a query sees of the series of v. fail wraps the errors of reading them.
func (p *projectedScan) table(
	ctx context.Context, d *projectedDay, v *scan.Vectors, fail func(error) error,
) *vector.Table {
	stored := p.storedNames(d)
	t := &vector.Table{Len: v.Len(), Names: slices.Sorted(maps.Keys(stored)), Scheme: d.Day.Name()}
	if slices.ContainsFunc(t.Names, func(name string) bool { return stored[name] != name }) {
		t.Scheme += fmt.Sprint(p.sel.read.Spellings) // The same row has other labels in a scan that does not rename them.
	}
	t.Load = func(name string) (c vector.Column) {
		if name == model.MetricNameLabel {
			return vector.Constant(d.Metric)
		}
		var err error
		if c.Values, c.Index, err = v.Column(stored[name]); err == nil {
			err = budget.FromContext(ctx).Reserve(4*int64(len(c.Index)) + encoding.LabelValues(c.Values).MemorySize())
		}
		if err != nil {
			panic(fail(err))
		}
		return c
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
