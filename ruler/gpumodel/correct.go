package gpumodel

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/late"
	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/gpu/allocation"
	"github.com/varvedb/varve/gpu/output"
	"github.com/varvedb/varve/gpu/verdict"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/ruler/recompute"
)

// Past returns a tenant's model as package recompute takes it.
func (m *Model) Past(tenant string, spec *gpu.Spec) *recompute.Model {
	spec = spec.Recording()
	past := &recompute.Model{
		Group: spec.Group, Inputs: spec.Inputs, Context: spec.Context, Output: spec.Output,
		Marker: output.MetricCompletion, FollowWindow: gpu.FollowWindow,
	}
	past.Subject = func(mode recompute.Mode, gaps []late.Gap) recompute.Subject {
		return &modelSubject{Model: m, tenant: tenant, mode: mode, spec: spec, past: past, gaps: gaps}
	}
	return past
}

// modelSubject is the subject of a backfill that computes a tenant's GPU model and the recording rules of its group.
type modelSubject struct {
	*Model
	tenant string
	mode   recompute.Mode
	spec   *gpu.Spec // Without alerts.
	past   *recompute.Model
	gaps   []late.Gap // They say which clusters to compute, and why.

	planned *gpu.Spec // The model with the interval of the current part, which Plan chooses.
}

func stepsOf(p *recompute.Part) rules.Steps {
	return rules.StepsIn(p.From, p.MaxTime(), p.Interval)
}

// Plan shortens p to its leading steps that get the same treatment, and decides what to do with them. Steps that have
// not been recorded are computed for all clusters. Recorded ones are replaced only by a correction, and only if the
// same computation would give them again, but for late samples and verdicts. So they keep their interval.
//
// For example, if the steps from 10:00 to 10:04 are recorded and those from 10:05 on are not, p ends with 10:04. The
// caller continues with the rest as another part.
func (b *modelSubject) Plan(ctx context.Context, p *recompute.Part) (compute bool, err error) {
	b.planned, p.Interval = b.spec, b.spec.Group.Interval
	if b.mode == recompute.Replacing {
		return true, nil
	}
	if b.planned, err = b.spec.AsRecorded(ctx, b.host.QueryInTurn, p.From); err != nil {
		return false, err
	}
	p.Interval = b.planned.Group.Interval
	steps := stepsOf(p)
	if steps.Len() == 0 { // The part lies between two recorded steps.
		return false, nil
	}
	origins, err := b.planned.Origins(ctx, b.host.QueryInTurn, steps)
	if err != nil {
		return false, err
	}
	scope := clusterSelector(b.gaps)
	damages, err := b.recomputer.Damages(ctx, b.tenant, b.past, p.TimeRange)
	if err != nil {
		return false, err
	}

	type treatment struct {
		compute, scoped bool
		oldInterval     bool // Missing steps get a part of their own, because they have today's interval.
		reason          recompute.Reason
	}
	judge := func(t int64) treatment {
		step := block.Inclusive(t, t)
		origin := origins[steps.Index(t)]
		erasedBy := slices.IndexFunc(damages, func(d recompute.Damage) bool { return d.Erased.Overlaps(step) })
		damagedBy := slices.IndexFunc(damages, func(d recompute.Damage) bool { return d.Overlaps(step) })
		switch {
		case b.mode == recompute.Correcting && erasedBy >= 0:
			return treatment{reason: damages[erasedBy].Reason(recompute.Deleted)}
		case origin == gpu.Unrecorded:
			return treatment{compute: true}
		case b.mode == recompute.Adding:
			return treatment{}
		case origin == gpu.OtherSettings:
			return treatment{reason: recompute.Reason{Kind: recompute.OtherSettings}}
		case damagedBy >= 0:
			return treatment{reason: damages[damagedBy].Reason(recompute.Deleted)}
		}
		return treatment{compute: true, scoped: scope != nil, oldInterval: b.planned != b.spec}
	}

	first := judge(steps.Start)
	for t := steps.Start; t <= steps.End && judge(t) == first; t += steps.Interval {
		p.To = t + 1 // Samples between two steps belong to the later one.
	}
	if first.scoped {
		p.Scope = scope
	}
	p.Skipped = first.reason
	return first.compute, nil
}

// clusterSelector selects the model's series of the gaps' clusters, and those of no cluster, such as fleet totals.
// It is nil if any name is empty, because samples without a cluster can concern every one.
func clusterSelector(gaps []late.Gap) rules.Selector {
	var clusters []string
	for _, g := range gaps {
		clusters = append(clusters, g.Cluster)
	}
	if len(clusters) == 0 || slices.Contains(clusters, "") {
		return nil
	}
	// The empty alternative at the end of "a|b|" matches the series without a cluster.
	var pattern strings.Builder
	for _, name := range clusters {
		pattern.WriteString(regexp.QuoteMeta(name) + "|")
	}
	return rules.Selector{labels.MustNewMatcher(labels.MatchRegexp, "cluster", pattern.String())}
}

// maxLoss is how much less time with reporting GPUs the new results may have than the stored ones. Late stale markers
// take away a little. More means that the inputs are gone, or were never imported with the results.
const maxLoss = 45 * time.Minute

// lacksInputs reports whether new results would destroy what cannot be computed again. observed is the number of steps
// at which they have reporting GPUs.
func (b *modelSubject) lacksInputs(ctx context.Context, p *recompute.Part, observed int) (bool, error) {
	m, err := b.host.QueryInTurn(ctx, rules.Query{
		Expr: "count(" + allocation.MetricReporting + ")", Steps: stepsOf(p), Lookback: p.Interval, Internal: true,
	})
	if err != nil {
		return false, err
	}
	lostSteps := m.TotalSamples() - observed
	return time.Duration(lostSteps)*p.Interval > maxLoss, nil
}

func (b *modelSubject) Compute(
	ctx context.Context, p *recompute.Part, made *recompute.Results,
) (replaced []block.Selector, _ error) {
	log, err := b.verdicts.Read(ctx, b.tenant)
	if err != nil {
		return nil, cmp.Or(context.Cause(ctx), err)
	}
	recorder, observed, err := b.replay(ctx, log, p, made)
	if errors.Is(err, errIrreproducible) {
		p.Skipped = recompute.Reason{Detail: err.Error()}
		return nil, nil
	}
	if err != nil {
		return nil, cmp.Or(context.Cause(ctx), err)
	}
	if lacks, err := b.lacksInputs(ctx, p, observed); err != nil || lacks {
		p.Skipped = recompute.Reason{Detail: "the samples from which the GPU model was recorded are gone"}
		return nil, err
	}
	for _, selector := range b.past.Outputs() {
		replaced = append(replaced, block.Selector(slices.Concat(selector, p.Scope)))
	}
	if made.Samples == 0 {
		return replaced, nil
	}
	if err := b.recordChanges(ctx, log, p, made); err != nil {
		return nil, fmt.Errorf("record the changes to a closed month: %w", err)
	}
	if b.mode == recompute.Correcting {
		if err := b.queueEarlierSteps(ctx, recorder, p); err != nil {
			return nil, fmt.Errorf("queue the earlier steps of changed findings: %w", err)
		}
	}

	// The model carries state from step to step. If it now ends p in another state, the later results are stale too.
	last := stepsOf(p).End
	diverges, err := recorder.Diverges(ctx, b.host.QueryInTurn, last, p.Scope)
	if err != nil || !diverges {
		return replaced, err
	}
	p.StaleUntil, err = recorder.RecordedUntil(ctx, b.host.QueryInTurn, last)
	return replaced, err
}

// replay adds the results that are in the scope of p to made. See lacksInputs for observed.
func (b *modelSubject) replay(
	ctx context.Context, log verdict.Log, p *recompute.Part, made *recompute.Results,
) (_ *gpu.Recorder, observed int, _ error) {
	replay := rules.Replay{MinTime: p.From, MaxTime: p.MaxTime(), MaxBytes: b.host.MaxResultBytes()}
	replay.Query = b.host.QueryInTurn
	if b.mode == recompute.Correcting {
		replay.Query = b.host.QueryBehindModel
	}
	replay.Append = func(ctx context.Context, m promql.Matrix) error {
		for _, s := range m {
			if s.Metric.Get(model.MetricNameLabel) == allocation.MetricReporting {
				// A single series counts the whole fleet, so each value is one step. As in lacksInputs, p.Scope is
				// ignored.
				observed += recompute.CountValues(s)
			}
		}
		return made.Append(ctx, slices.DeleteFunc(m, func(s promql.Series) bool { return !p.Scope.Matches(s.Metric) }))
	}
	replay.OnError = func(r *rules.Rule, steps rules.Steps, err error) error {
		// Publishing hides the old results of all rules, including one that has failed. A failure is thus tolerated
		// only in a tenant's own rule, at steps where it has no results to lose, and never in an explicit replacement.
		if b.mode == recompute.Replacing || r.BuiltIn {
			return err
		}
		if err := b.checkUnrecorded(ctx, r, steps); err != nil {
			return err
		}
		return p.Tolerate(r, steps, err)
	}
	live := b.host.Now().Add(-b.planned.Group.Offset).UnixMilli()
	recorder := b.planned.WithVerdicts(log.ForModel()).WithHorizon(live).AddTo(&replay)
	_, err := replay.Run(ctx)
	return recorder, observed, err
}

var errIrreproducible = errors.New("a rule of the model's group fails at steps that it has recorded")

// checkUnrecorded returns errIrreproducible if a failing rule has results that the model's replacement would hide.
func (b *modelSubject) checkUnrecorded(ctx context.Context, r *rules.Rule, steps rules.Steps) error {
	tr := block.Inclusive(steps.Start-steps.Interval+1, steps.End)
	old, err := recompute.LastSamples(ctx, b.host.QueryInTurn, r.Output, tr)
	if len(old) > 0 {
		return errIrreproducible
	}
	return err
}
