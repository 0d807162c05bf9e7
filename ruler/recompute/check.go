package recompute

import (
	"cmp"
	"context"
	"fmt"
	"hash/maphash"
	"math"

	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/promql"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/rules"
)

// check evaluates a tenant's own rule again at the first steps of the job's gap, and leaves a note if it has recorded
// something else. It writes no sample. A report of late samples names only metrics, so nothing less than the results
// can tell whether they have mattered: they may have other labels than the rule reads, or come from a second replica.
func (w *worker) check(ctx context.Context, j *job) error {
	g := j.gaps[0]
	evaluated, err := j.rules.Evaluated(ctx, g.Group)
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
	_, err = w.guard.RunFill(ctx, g.Group, j.version, func(ctx context.Context) error {
		for _, r := range j.group.Rules {
			differing, err := w.compare(ctx, j, r, tr)
			if err != nil {
				return err
			}
			if differing.From < differing.To {
				j.notes = append(j.notes, j.rules.outdatedFrom(r, differing)...)
			}
		}
		return nil
	})
	if err == nil {
		j.next = tr.To
	}
	return err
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
	replay := rules.Replay{
		Groups: j.rules.Recording(r.Name), MinTime: tr.From, MaxTime: tr.MaxTime(),
		Query: w.host.QueryBehindModel, MaxBytes: w.host.MaxResultBytes(), ReplicaLabels: w.host.ReplicaLabels(w.tenant),
		OnError: func(*rules.Rule, rules.Steps, error) error { return nil }, // Such a step has no results live either.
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
		if fresh[t] != stored[t] {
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
