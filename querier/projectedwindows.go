package querier

import (
	"context"
	"slices"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/blocks/states"
	"github.com/varvedb/varve/querier/plan"
	"github.com/varvedb/varve/querier/rangefn"
	"github.com/varvedb/varve/querier/vector"
)

// A range function reads the running states of projections; see package states. Its window is the time that it looks
// at for one step. Unlike an instant selector, a window can reach far into earlier periods.

// rowsPerWindowSeries is how many times the memory of an instant selector a range function takes for a series.
const rowsPerWindowSeries = 3

// window returns the window (start, end] of a step, in Unix ms.
func (p *projectedScan) window(step int) (start, end int64) {
	sc := p.sel.read.Scan
	end = sc.Steps.At(step) - sc.Offset
	return end - sc.Range, end
}

// windowInstants returns the instants of a period at which windows end, or their whole intervals start.
func (p *projectedScan) windowInstants(d *projectedPeriod, needs states.Needs) (instants []int) {
	tr := d.Block.TimeRange()
	for step := p.stepsUntil(tr.From - 1); step < p.stepsUntil(tr.To+p.sel.read.Range); step++ {
		start, end := p.window(step)
		for _, t := range []int64{start + needs.BoundaryWidth, end} {
			if tr.From <= t && t <= tr.To {
				instants = append(instants, int((t-tr.From)/encoding.InstantInterval))
			}
		}
	}
	return instants
}

// assignWindows is assignSteps for a range function. A period gets the steps whose windows end in it, provided that
// they lie within a run of periods that can be read together. For example, if Monday and Tuesday are such a run,
// rate(x[2h30s]) at a step of 2h is projected from 04:00 on Monday to 22:00 on Tuesday. The window at 02:00 starts on
// Sunday, and that at 24:00 includes a sample at exactly 00:00 on Wednesday.
func (p *projectedScan) assignWindows() error {
	sc := p.sel.read.Scan
	reason := "the projections of this metric do not support " + sc.Func + " over this range"
	if err := p.keepPeriods(reason, func(d *projectedPeriod) bool { return !d.lacksStates }); err != nil {
		return err
	}

	start := 0
	for i, d := range p.periods {
		if endsRun := p.next(i) == nil || d.hasRenameAtEnd; endsRun {
			p.assignRun(p.periods[start : i+1])
			start = i + 1
		}
	}
	return p.keepPeriodsWithSteps()
}

func (p *projectedScan) assignRun(run []*projectedPeriod) {
	// A window (start, end] is within the run if start+1 is at least its first time, and end at most its last.
	firstStep := p.stepsUntil(run[0].Block.From + p.sel.read.Range - 2)
	endStep := p.stepsUntil(run[len(run)-1].Block.MaxTime())
	for _, d := range run {
		steps := plan.Segment{From: max(firstStep, p.stepsUntil(d.Block.From)), To: min(endStep, p.stepsUntil(d.Block.To))}
		if steps.From >= steps.To {
			continue
		}
		start, _ := p.window(steps.From)
		_, end := p.window(steps.To - 1)
		isUnneeded := func(o *projectedPeriod) bool {
			return o == d || !o.Block.TimeRange().Overlaps(block.Inclusive(start+1, end))
		}
		d.neighbors = slices.DeleteFunc(slices.Clone(run), isUnneeded)
		if p.mayJoinRenamedSeries(d) {
			continue
		}
		d.steps = steps
	}
	for _, d := range run {
		for _, o := range d.neighbors {
			d.labels = source.Union(d.labels, o.labels)
		}
	}
}

// withNeighbors returns d, followed by its neighbors.
func (d *projectedPeriod) withNeighbors() []*projectedPeriod {
	return append([]*projectedPeriod{d}, d.neighbors...)
}

// mayJoinRenamedSeries reports whether a window of d may see a series under several names. findRenames has ruled that
// out for adjacent periods, so it takes a window that spans a whole period.
func (p *projectedScan) mayJoinRenamedSeries(d *projectedPeriod) bool {
	periods := d.withNeighbors()
	isSpanned := func(o *projectedPeriod) bool { return p.sel.read.Range > o.Block.To-o.Block.From }
	if len(periods) <= 2 || !slices.ContainsFunc(periods, isSpanned) {
		return false
	}
	found, err := p.hasRenamedSeries(p.sel.blockContext(), periods...)
	return found || err != nil
}

// windowSource is the vectorSource of a range function.
type windowSource struct {
	*scan.Windows
	scan     *projectedScan
	name     *projectedName
	function rangefn.SummaryFunc
}

func (p *projectedScan) openWindows(
	ctx context.Context, d *projectedPeriod, name *projectedName, steps plan.Segment,
) (vectorSource, error) {
	req := scan.WindowRequest{Tenant: d.Tenant, Metric: name.Name, Selectors: name.selectors}
	req.Needs, _ = p.sel.read.StateNeeds()
	req.Start, _ = p.window(steps.From)
	_, req.End = p.window(steps.To - 1)
	for _, read := range d.withNeighbors() {
		req.Blocks = append(req.Blocks, read.Block)
	}
	w, err := p.sel.stores.bucket.Reader().Windows(ctx, req)
	return &windowSource{Windows: w, scan: p, name: name, function: rangefn.OfSummary(p.sel.read.Func)}, err
}

func (s *windowSource) appendStep(step int, out *vector.Vector) error {
	r := rangefn.Range{Requested: s.scan.sel.read.Range}
	r.Start, r.End = s.scan.window(step)
	before := len(out.Rows)
	hasSamples := false
	err := s.Summarize(r.Start, r.End, func(rows []uint32, summaries []downsample.Summary) {
		hasSamples = hasSamples || len(rows) > 0
		s.appendResults(out, rows, summaries, r)
	})
	if hasSamples {
		s.name.hasValues.Store(true)
	}
	if len(out.Rows) > before {
		s.scan.hasResults.Store(true)
	}
	return err
}

// appendResults applies the function to summaries. It overwrites rows.
func (s *windowSource) appendResults(
	out *vector.Vector, rows []uint32, summaries []downsample.Summary, r rangefn.Range,
) {
	if s.name.Factor != 1 {
		for i := range summaries {
			s.name.convertSummary(&summaries[i])
		}
	}
	before := len(out.Values)
	out.Values = slices.Grow(out.Values, len(rows))[:before+len(rows)]
	n := s.function.Apply(out.Values[before:], rows, summaries, r)
	out.Values = out.Values[:before+n]
	out.Rows = append(out.Rows, rows[:n]...)
}
