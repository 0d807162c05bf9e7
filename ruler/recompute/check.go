package recompute

import (
	"cmp"
	"context"
	"fmt"
	"hash/maphash"
	"math"
	"slices"

	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/promql"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/ruler/quarantine"
)

// check evaluates a tenant's own rule again at the first steps of the job's gap, and leaves a note if it has recorded
// something else. It writes no sample. A report of late samples names only metrics, so nothing less than the results
// can tell whether they have mattered: they may have other labels than the rule reads, or come from a second replica.
func (w *worker) check(ctx context.Context, j *job) error {
	g := j.gaps[0]
	evaluated, err := j.rules.evaluatedAsNow(ctx, g.Check)
	if err != nil {
		return err
	}
	tr := j.Intersect(evaluated)
	if tr.From >= tr.To {
		j.next = j.To
		return nil
	}
	tr.To = min(tr.To, tr.From+(int64(maxFillSteps)>>g.failures)*j.group.Interval.Milliseconds())

	release, err := w.fills.Acquire(ctx)
	if err != nil {
		return err
	}
	defer release()
	ctx, cancel := context.WithTimeout(ctx, fillTimeout)
	defer cancel()
	tr, isIntact, err := w.firstStretch(ctx, j, tr)
	if err != nil {
		return err
	}
	if !isIntact { // The stored results may be the better ones, and a backfill would erase them.
		j.next = min(tr.To, j.To)
		return nil
	}

	quarantined, err := w.guard.RunReplay(ctx, quarantine.Check, g.Group, j.version, func(ctx context.Context) error {
		for _, r := range j.group.Rules {
			differing, err := w.compare(ctx, j, r, tr)
			if err != nil {
				return err
			}
			if err := j.noteOutdated(ctx, r, differing); err != nil {
				return err
			}
		}
		return nil
	})
	if quarantined != "" {
		w.host.Logger.Warn("cannot check results, so they count as outdated",
			"tenant", w.tenant, "rule", g.Check, "reason", quarantined)
		for _, r := range j.group.Rules {
			err = cmp.Or(err, j.noteOutdated(ctx, r, tr))
		}
	}
	if err == nil {
		j.next = tr.To
	}
	return err
}

// firstStretch returns a range that begins with tr, and whether the check's inputs and results are intact throughout
// it. If not, a deletion or retention has removed some of them.
func (w *worker) firstStretch(
	ctx context.Context, j *job, tr block.TimeRange,
) (_ block.TimeRange, isIntact bool, _ error) {
	b := w.ofRules(w.tenant, Replacing, j.rules.Recording(j.gaps[0].Check))
	damages, err := w.damages(ctx, w.tenant, b.flows, func(t int64) int64 { return reach(j.group.Rules, t) }, "", tr)
	if err != nil {
		return tr, false, err
	}
	for _, d := range damages {
		if d.From <= tr.From && tr.From < d.To {
			return block.TimeRange{From: tr.From, To: d.To}, false, nil
		}
		if tr.From < d.From {
			tr.To = min(tr.To, d.From)
		}
	}
	tr = b.firstDayOf(tr) // Samples expire by the day.
	_, reason, err := b.inspect(ctx, tr)
	return tr, reason.IsZero(), err
}

// evaluatedAsNow returns the range in which a metric has been recorded live by exactly the rules that record it now.
func (rs Rules) evaluatedAsNow(ctx context.Context, metric string) (tr block.TimeRange, _ error) {
	for id, g := range rs.own() {
		if !slices.ContainsFunc(g.Rules, func(r *rules.Rule) bool { return !r.Alerting && r.Name == metric }) {
			continue
		}
		ranges, err := rs.Evaluated(ctx, id)
		own, found := ranges[g.MetricVersions()[metric]]
		if err != nil || !found {
			return block.TimeRange{}, err
		}
		tr = block.TimeRange{From: max(tr.From, own.From), To: max(tr.To, own.To)}
	}
	return tr, nil
}

// noteOutdated names r in tr, and the rules that build on it, each from the time that it has existed as it is now.
func (j *job) noteOutdated(ctx context.Context, r *rules.Rule, tr block.TimeRange) error {
	if tr.From >= tr.To {
		return nil
	}
	for _, n := range j.rules.outdatedFrom(r, tr) {
		evaluated, err := j.rules.evaluatedAsNow(ctx, n.Rule)
		if err != nil {
			return err
		}
		n.MinTime = max(n.MinTime, evaluated.From)
		if evaluated.From < evaluated.To && n.MinTime <= n.MaxTime {
			j.notes = append(j.notes, n)
		}
	}
	return nil
}

// compare returns the range from the first to the last step in tr at which r gives other results than are stored.
func (w *worker) compare(
	ctx context.Context, j *job, r *rules.Rule, tr block.TimeRange,
) (differing block.TimeRange, _ error) {
	steps := rules.StepsIn(tr.From, tr.MaxTime(), j.group.Interval)
	if steps.Len() == 0 {
		return differing, nil
	}
	// Other rules may record series that look like those of r, so they are evaluated too.
	fresh := digests{}
	var failed []rules.Steps // A backfill has nothing to put there.
	replay := rules.Replay{
		Groups: j.rules.Recording(r.Name), MinTime: tr.From, MaxTime: tr.MaxTime(),
		Query: w.host.QueryBehindModel, MaxBytes: w.host.MaxResultBytes(), ReplicaLabels: w.host.ReplicaLabels(w.tenant),
		OnError: func(_ *rules.Rule, steps rules.Steps, _ error) error {
			failed = append(failed, steps)
			return nil
		},
		Append: func(_ context.Context, m promql.Matrix) error {
			fresh.add(m, r.Output)
			return nil
		},
	}
	if _, err := replay.Run(ctx); err != nil {
		return differing, err
	}
	expr := fmt.Sprintf("last_over_time(%s[1ms])", r.Output)
	m, err := w.host.QueryBehindModel(ctx, rules.Query{Expr: expr, Steps: steps, Internal: true})
	if err != nil {
		return differing, err
	}
	stored := digests{}
	stored.add(m, r.Output)

	for t := steps.Start; t <= steps.End; t += steps.Interval {
		hasFailed := func(s rules.Steps) bool { return s.Start <= t && t <= s.End }
		if fresh[t] != stored[t] && !slices.ContainsFunc(failed, hasFailed) {
			differing = block.Inclusive(cmp.Or(differing.From, t), t)
		}
	}
	return differing, nil
}

// digests holds a hash of a rule's results at each step, which does not depend on their order.
type digests map[int64]uint64

// add takes in the selected series. A histogram is represented by its count and its sum.
func (d digests) add(m promql.Matrix, selector rules.Selector) {
	for _, s := range m {
		if !selector.Matches(s.Metric) {
			continue
		}
		id := s.Metric.Hash()
		add := func(t int64, sum, count float64) {
			if !value.IsStaleNaN(sum) {
				d[t] += maphash.Comparable(digestSeed, [3]uint64{id, rounded(sum), rounded(count)})
			}
		}
		for _, p := range s.Floats {
			add(p.T, p.F, 0)
		}
		for _, p := range s.Histograms {
			add(p.T, p.H.Sum, p.H.Count)
		}
	}
}

var digestSeed = maphash.MakeSeed()

// rounded identifies v to about eight digits, because the last ones depend on the order of a sum's terms.
func rounded(v float64) uint64 {
	const droppedBits = 26
	switch {
	case v == 0: // Of either sign.
		return 0
	case math.IsNaN(v):
		return math.MaxUint64
	}
	return (math.Float64bits(v) + 1<<(droppedBits-1)) >> droppedBits
}
