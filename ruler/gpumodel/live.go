package ruler

import (
	"context"
	"errors"
	"fmt"
	"net/url"
	"slices"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/promql"

	"github.com/varvedb/varve/blocks/late"
	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/pkg/auth"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

// This file runs the GPU model live, and correct.go over the past. Package gpu has all of its logic and state.

// modelPrincipal is who the work of the GPU model is charged to. No credential's name starts with a colon.
const modelPrincipal = ":gpu-model"

// asModel gives the GPU model its own query slots, quota of alerts, and part of the tenant's memory.
func asModel(ctx context.Context) context.Context {
	return auth.NewContext(ctx, &auth.Principal{Name: modelPrincipal})
}

func modelID(tenant string) string { return groupID(tenant, gpu.File, gpu.GroupName) }

// queryBehindModel makes the work on gaps wait for the current step of the tenant's GPU model. On a busy machine,
// it would otherwise delay alerts, and the steps that are missed would have to be computed again in turn.
func (r *Ruler) queryBehindModel(ctx context.Context, q rules.Query) (promql.Matrix, error) {
	name, _ := tenant.FromContext(ctx)
	r.mu.Lock()
	live := r.runners[modelID(name)]
	r.mu.Unlock()
	for live != nil && live.evaluatingSince.Load() != nil {
		if !sleep(ctx, 50*time.Millisecond) {
			return nil, ctx.Err()
		}
	}
	return r.query(ctx, q)
}

// splitOverrides separates the groups that run on their own from those that extend the GPU model.
func splitOverrides(groups []*rules.Group) (own, overrides []*rules.Group) {
	for _, g := range groups {
		if gpu.Extends(g) {
			overrides = append(overrides, g)
		} else {
			own = append(own, g)
		}
	}
	return own, overrides
}

// defineModel returns the definition of a tenant's GPU model, unless that is disabled or cannot run yet. Stored groups
// may override its rules, so it would send the wrong alerts without them.
func (r *Ruler) defineModel(tenant string, overrides []*rules.Group) []definition {
	if r.model == nil || (r.cfg.Evaluates && !r.source.listed.Load()) {
		return nil
	}
	spec := r.model.Spec(overrides, r.source.exporters(tenant))
	g := spec.Group
	d := definition{tenant: tenant, group: g, fingerprint: g.Fingerprint() + spec.Sources, kind: modelKind{spec}}
	// Only the tenant's alerts can be quarantined, because the built-in ones must go on, and need the recording rules.
	// A crash quarantines the rules that version identifies, and exemptRules then run in their place.
	if slices.ContainsFunc(g.Rules, func(rule *rules.Rule) bool { return rule.Alerting && !rule.BuiltIn }) {
		var recording []*rules.Group
		for _, o := range overrides {
			recording = append(recording, o.Recording())
		}
		d.version = g.Fingerprint()
		d.exemptRules = r.model.Spec(recording, nil).Group
	}
	return []definition{d}
}

// modelKind is the kind of the built-in group. Each step records the model, and then evaluates the rules.
// Incomplete steps are corrected.
type modelKind struct{ *gpu.Spec }

func (modelKind) page(a *rules.Alert) (string, url.Values, bool) { return gpu.Page(a) }

func (k modelKind) describe(s *groupStatus) {
	s.Sources = k.Sources
	s.Inactive = s.LastEvaluation.IsZero()
}

// clusterReads is how many queries a live step runs at once in a cluster, where reading from ingesters takes most of
// its time. A single process would only need more memory.
const clusterReads = 4

func (k modelKind) start(ctx context.Context, r *runner, env *rules.Env) (context.Context, driver) {
	opts := gpu.Options{MaxBytes: r.ruler.maxResultBytes(), Logger: r.log}
	if r.ruler.opts.Peers != nil {
		opts.Concurrency = clusterReads
	}
	d := &modelDriver{runner: r, recorder: gpu.NewRecorder(k.Spec, opts), pruner: pruner{ruler: r.ruler}}
	d.workloadAlerts = r.ruler.model.NewWorkloadAlerts()
	d.partners = r.ruler.model.NewHAPartners(r.ruler.opts.ReplicaLabels(r.tenant))
	d.unmerged = pairWatch{replicaLabels: r.ruler.opts.ReplicaLabels(r.tenant), log: r.log}
	env.Query = d.query
	// Later rules of the same step may read these results, so the pruner must learn of their metrics.
	env.Append = func(ctx context.Context, rule *rules.Rule, m promql.Matrix) error {
		for _, s := range m {
			if name := s.Metric.Get(model.MetricNameLabel); !d.pruner.present[name] {
				d.pruner.add(name)
			}
		}
		if rule.Alerting && !rule.BuiltIn { // Neither bills nor built-in alerts depend on a tenant's alert.
			return d.storeOrShed(ctx, m)
		}
		return d.storeResults(ctx, m)
	}
	return budget.Routine(asModel(ctx)), d
}

// modelDriver is the driver of modelKind.
type modelDriver struct {
	*runner
	recorder       *gpu.Recorder
	pruner         pruner
	workloadAlerts *gpu.WorkloadAlerts
	partners       *gpu.HAPartners
	unmerged       pairWatch
	unstored       gpu.Unstored // Of the current step.

	// The outcome of the last step.
	inactive bool // The tenant has no GPUs.
	err      error
	refused  series.Rejections // Of the model's own results.
	// partnersErr does not fail the step, because the ledger must not depend on a query of all targets.
	partnersErr error

	shedNow, shedBefore bool // Whether the current and the previous step have had a shedError.
}

// query runs the queries of the rules and of their templates.
func (m *modelDriver) query(ctx context.Context, q rules.Query) (promql.Matrix, error) {
	if !m.unstored.NamedIn(q.Expr) {
		return m.pruner.query(ctx, q)
	}
	q.Wrap = rules.InMemory(m.unstored)
	return m.ruler.query(ctx, q)
}

// storeResults stores the model's own results of the current step, and notes what is refused.
func (m *modelDriver) storeResults(ctx context.Context, results promql.Matrix) error {
	err := m.storeOrShed(ctx, results)
	if err == nil {
		return nil
	}
	rejected, isRejected := errors.AsType[*series.Rejections](err)
	if shed, isShed := errors.AsType[shedError](err); isShed {
		rejected = shed.refused
	} else if !isRejected { // The whole write has failed.
		m.refused.Add(series.ReasonRetryLater, results.TotalSamples(), err.Error)
		return err
	}
	rejected.Each(func(reason series.Reason, n int) {
		// A conflict means that the step has a result already, and relabeling drops ALERTS on the tenant's own orders.
		if reason != series.ReasonConflict && reason != series.ReasonRelabeled {
			m.refused.Add(reason, n, func() string { return rejected.First })
		}
	})
	return err
}

// storeOrShed stores results of the current step. The first step with a shedError fails, so that no alert ends over a
// brief refusal. If the refusals go on, as when memory is full, they count as rejections: the other GPUs' alerts must
// not wait for them, and the steps are computed again later.
func (m *modelDriver) storeOrShed(ctx context.Context, results promql.Matrix) error {
	err := m.store(ctx, results)
	shed, ok := errors.AsType[shedError](err)
	if !ok {
		return err
	}
	m.shedNow = true
	if m.shedBefore {
		return fmt.Errorf("results were rejected: %w", shed.refused)
	}
	return err
}

func (m *modelDriver) eval(ctx context.Context, d *definition, step rules.Steps) (errs []error) {
	spec := d.kind.(modelKind).Spec
	m.shedBefore = m.shedNow
	m.shedNow = false
	losses := spec.Losses(m.ruler.lostMetrics(ctx, m.tenant))
	// The rules see the refusals of the previous step, because those of this step are complete only after the last rule.
	m.unstored = gpu.NewUnstored(step.Start, losses, &m.refused)
	m.refused = series.Rejections{}
	active, err := m.record(ctx, spec, step)
	// A tenant that seems to have no GPUs, because none of their series is stored, needs the alert most.
	active = active || slices.ContainsFunc(losses, func(l gpu.Loss) bool { return l.ImpliesGPUs })
	m.inactive = !active && err == nil
	m.err = err
	if err != nil {
		errs = append(errs, fmt.Errorf("record the GPU model: %w", err))
	}
	// After a rejection, the other series are stored, so the alerts can still run. advance then makes a gap.
	failed := err != nil && !isRejection(err)
	switch {
	case failed && active:
		return m.evaluator.FailExcept(ctx, step, errs[0], m.unstored.Suffices)
	case failed:
		return m.evaluator.Fail(errs[0])
	case !active:
		return append(errs, m.evaluator.EvalEmpty(ctx, step)...)
	}
	m.partnersErr = m.partners.Record(ctx, m.pruner.query, step, m.storeResults)
	m.unstored.AddPairs(step.Start, m.unmerged.pairs)
	m.pruner.list(ctx, step.Start) // The step may have recorded a new metric.
	errs = append(errs, m.evaluator.Eval(ctx, step)...)
	if err := m.workloadAlerts.Record(ctx, m.ruler.query, step, m.evaluator.States, m.storeResults); err != nil {
		errs = append(errs, fmt.Errorf("record the alerts of workloads: %w", err))
	}
	return errs
}

// afterStep looks for unmerged pairs, which the next step's alert reports. That groups a series of every GPU.
func (m *modelDriver) afterStep(ctx context.Context, d *definition, step rules.Steps) {
	if m.inactive {
		m.unmerged.pairs, m.unmerged.err = nil, nil
		return
	}
	check := func(ctx context.Context) {
		m.unmerged.check(ctx, d.kind.(modelKind).Spec, m.pruner.query, time.UnixMilli(step.Start))
	}
	if panicked := m.ruler.guard(ctx, m.id, noVersion, check); panicked != nil {
		m.unmerged.err = panicked
	}
}

func (m *modelDriver) record(ctx context.Context, spec *gpu.Spec, step rules.Steps) (active bool, _ error) {
	m.recorder.Update(spec)
	// If a correction has changed recent steps, continue from its state instead of the recorder's own.
	if err := m.recorder.Follow(ctx, rules.QueryFunc(m.ruler.query).AsInternal(), step.Start); err != nil {
		return false, err
	}
	m.pruner.list(ctx, step.Start)
	return m.recorder.Record(ctx, rules.QueryFunc(m.pruner.query).AsInternal(), step, m.storeResults)
}

func isRejection(err error) bool { return errors.As(err, new(*series.Rejections)) }

// advance makes a gap of the steps since the last complete one.
func (m *modelDriver) advance(_ *definition, step rules.Steps) {
	p := &m.progress
	// A failing step leaves p.evaluated behind, so the gap of the next complete step covers it.
	if p.failing || m.inactive {
		return
	}
	// The ledger must be complete even if ingesters reject a part of it.
	isRejected := func(s *rules.State) bool { return s.Rule.BuiltIn && !s.Rule.Alerting && isRejection(s.Err) }
	incomplete := m.err != nil || m.shedNow || slices.ContainsFunc(m.evaluator.States, isRejected)
	missedSteps := step.Start > p.evaluated+step.Interval
	switch {
	// takenOver means that another runner evaluated p.evaluated. If no step was missed, the gap holds only this one.
	case p.evaluated > 0 && (p.takenOver || missedSteps):
		p.gaps = append(p.gaps, m.missed(p.evaluated+1, step.Start))
	case incomplete:
		p.gaps = append(p.gaps, m.missed(step.Start, step.Start))
	}
	p.advanced = true
}

// missed returns the gap of steps that live evaluation has not recorded completely.
func (m *modelDriver) missed(mint, maxt int64) late.Gap {
	return late.Gap{Group: m.id, MinTime: mint, MaxTime: maxt, Causes: []string{causeMissedSteps}}
}

// resume makes a gap if the runner has had to start without the rule group checkpoint. The gap extends from the
// checkpoint through the steps that this runner has evaluated meanwhile.
// first is set at the runner's first successful read of the checkpoint.
func (m *modelDriver) resume(c checkpoint, first bool) {
	p := &m.progress
	alreadyPassed := c.Evaluated > 0 && c.Evaluated <= p.evaluated
	if first && alreadyPassed {
		p.gaps = append(p.gaps, m.missed(c.Evaluated+1, p.evaluated))
	}
}

func (m *modelDriver) describe(s *groupStatus) {
	s.Inactive = m.inactive
	if m.unmerged.err != nil {
		s.warning = "HAPairNotDeduplicated may be out of date: " + m.unmerged.err.Error()
	}
	if m.partnersErr != nil {
		s.warning = "HAServerSilent cannot fire: " + m.partnersErr.Error()
	}
	if m.refused.Total() > 0 { // Any other error shows in the rules.
		s.warning = "the GPU model is incomplete: results were rejected: " + m.refused.Error()
	}
}
