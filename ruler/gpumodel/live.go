package gpumodel

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/url"
	"slices"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/promql"

	"github.com/varvedb/varve/blocks/late"
	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/gpu/finding"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/ruler/host"
	"github.com/varvedb/varve/ruler/live"
	"github.com/varvedb/varve/ruler/quarantine"
)

// Define returns the definition of a tenant's model, unless that is disabled or cannot run yet. Stored groups may
// override its rules, so it would send the wrong alerts without them.
func (m *Model) Define(files Files) []live.Definition {
	if !m.Enabled() || (m.host.Evaluates && !m.groups.Listed()) {
		return nil
	}
	spec := files.spec(m.recorded)
	g := spec.Group
	d := live.Definition{
		ID: ID(files.Tenant), Tenant: files.Tenant, Group: g, Fingerprint: g.Fingerprint() + spec.Sources,
		Spec: spec, Sources: spec.Sources,
		NewDriver: func(env *rules.Env, log *slog.Logger) live.Driver { return m.newDriver(files.Tenant, spec, env, log) },
	}
	// Only the tenant's alerts can be quarantined, because the built-in ones must go on, and need the recording rules.
	// A crash quarantines the rules that Version identifies, and ExemptRules then run in their place.
	if slices.ContainsFunc(g.Rules, func(rule *rules.Rule) bool { return rule.Alerting && !rule.BuiltIn }) {
		var exempt Files
		for _, o := range files.Overrides {
			exempt.Overrides = append(exempt.Overrides, o.Recording())
		}
		d.Version = g.Fingerprint()
		d.ExemptRules = exempt.spec(m.recorded).Group
	}
	return []live.Definition{d}
}

// specOf returns the model of a step, which may be newer than the one that its runner has started with.
func specOf(step live.Step) *gpu.Spec { return step.Definition.Spec.(*gpu.Spec) }

// clusterReads is how many queries a live step runs at once in a cluster, where reading from ingesters takes most of
// its time. A single process would only need more memory.
const clusterReads = 4

func (m *Model) newDriver(tenant string, spec *gpu.Spec, env *rules.Env, log *slog.Logger) *modelDriver {
	opts := gpu.Options{MaxBytes: m.host.MaxResultBytes(), Logger: log}
	if m.cfg.InCluster {
		opts.Concurrency = clusterReads
	}
	d := &modelDriver{
		Model: m, tenant: tenant,
		store:          env.Append,
		recorder:       gpu.NewRecorder(spec, opts),
		pruner:         pruner{host: m.host, metricNames: m.opts.MetricNames, needs: m.needs},
		workloadAlerts: m.recorded.NewWorkloadAlerts(),
		partners:       m.recorded.NewHAPartners(env.ReplicaLabels),
		unmerged:       pairWatch{replicaLabels: env.ReplicaLabels, log: log},
		spend:          m.newSpendRecorder(tenant),
	}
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
	return d
}

// modelDriver is the live.Driver of the built-in group. Each step records the model, and then evaluates the rules.
// Incomplete steps are corrected.
type modelDriver struct {
	*Model
	tenant         string
	store          func(context.Context, *rules.Rule, promql.Matrix) error // Stores results of the current step.
	recorder       *gpu.Recorder
	pruner         pruner
	workloadAlerts *gpu.WorkloadAlerts
	partners       *gpu.HAPartners
	unmerged       pairWatch
	spend          *spendRecorder
	unstored       gpu.Unstored // Of the current step.

	// The outcome of the last step.
	inactive bool // The tenant has no GPUs.
	err      error
	findings []finding.Finding
	refused  series.Rejections // Of the model's own results.
	// partnersErr does not fail the step, because the ledger must not depend on a query of all targets.
	partnersErr error

	shedNow, shedBefore bool // Whether the current and the previous step have had a host.ShedError.
}

func (*modelDriver) Page(a *rules.Alert) (string, url.Values, bool) { return gpu.Page(a) }

// query runs the queries of the rules and of their templates.
func (m *modelDriver) query(ctx context.Context, q rules.Query) (promql.Matrix, error) {
	// These alerts look back further than the pruner does.
	if m.recorded.IsBudgetAlert(q.Expr) && !m.spend.isWanted() {
		return nil, nil
	}
	if !m.unstored.NamedIn(q.Expr) {
		return m.pruner.query(ctx, q)
	}
	q.Wrap = rules.InMemory(m.unstored)
	return m.host.QueryInTurn(ctx, q)
}

// storeResults stores the model's own results of the current step, and notes what is refused.
func (m *modelDriver) storeResults(ctx context.Context, results promql.Matrix) error {
	err := m.storeOrShed(ctx, results)
	if err == nil {
		return nil
	}
	rejected, isRejected := errors.AsType[*series.Rejections](err)
	if shed, isShed := errors.AsType[host.ShedError](err); isShed {
		rejected = shed.Refused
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

// storeOrShed stores results of the current step. The first step with a host.ShedError fails, so that no alert ends
// over a brief refusal. If the refusals go on, as when memory is full, they count as rejections: the other GPUs' alerts
// must not wait for them, and the steps are computed again later.
func (m *modelDriver) storeOrShed(ctx context.Context, results promql.Matrix) error {
	err := m.store(ctx, nil, results)
	shed, ok := errors.AsType[host.ShedError](err)
	if !ok {
		return err
	}
	m.shedNow = true
	if m.shedBefore {
		return fmt.Errorf("results were rejected: %w", shed.Refused)
	}
	return err
}

func (m *modelDriver) Eval(ctx context.Context, current live.Step) (errs []error) {
	spec, step, evaluator := specOf(current), current.Steps, current.Evaluator
	m.shedBefore = m.shedNow
	m.shedNow = false
	losses := spec.Losses(m.lostMetrics(ctx, m.tenant))
	// The rules see the refusals of the previous step, because those of this step are complete only after the last rule.
	m.unstored = gpu.NewUnstored(step.Start, losses, &m.refused)
	m.refused = series.Rejections{}
	active, err := m.record(ctx, spec, step)
	m.findings = m.recorder.TakeFindings()
	// A tenant that seems to have no GPUs, because none of their series is stored, needs the alert most.
	active = active || slices.ContainsFunc(losses, func(l gpu.Loss) bool { return l.ImpliesGPUs })
	m.inactive = !active && err == nil
	m.err = err
	if err != nil {
		errs = append(errs, fmt.Errorf("record the GPU model: %w", err))
	}
	// After a rejection, the other series are stored, so the alerts can still run. Advance then makes a gap.
	failed := err != nil && !isRejection(err)
	switch {
	case failed && active:
		return evaluator.FailExcept(ctx, step, errs[0], m.unstored.Suffices)
	case failed:
		return evaluator.Fail(errs[0])
	case !active:
		return append(errs, evaluator.EvalEmpty(ctx, step)...)
	}
	m.partnersErr = m.partners.Record(ctx, m.pruner.query, step, m.storeResults)
	m.unstored.AddPairs(step.Start, m.unmerged.pairs)
	m.pruner.list(ctx, step.Start) // The step may have recorded a new metric.
	errs = append(errs, evaluator.Eval(ctx, step)...)
	if err := m.workloadAlerts.Record(ctx, m.host.QueryInTurn, step, evaluator.States, m.storeResults); err != nil {
		errs = append(errs, fmt.Errorf("record the alerts of workloads: %w", err))
	}
	return errs
}

// AfterStep starts to record the hour's spend if that is due, and looks for unmerged pairs, which groups a series of
// every GPU. The alerts of later steps report on both.
func (m *modelDriver) AfterStep(ctx context.Context, step live.Step) {
	if m.inactive {
		m.unmerged.pairs, m.unmerged.err = nil, nil
		return
	}
	m.spend.startIfDue(ctx, step, m.err)
	check := func(ctx context.Context) error {
		m.unmerged.check(ctx, specOf(step), m.pruner.query, time.UnixMilli(step.Start))
		return nil
	}
	if panicked := m.guard.Recover(ctx, ID(m.tenant), quarantine.NoVersion, check); panicked != nil {
		m.unmerged.err = panicked
	}
}

func (m *modelDriver) record(ctx context.Context, spec *gpu.Spec, step rules.Steps) (active bool, _ error) {
	m.recorder.Update(spec)
	// If a correction has changed recent steps, continue from its state instead of the recorder's own.
	if err := m.recorder.Follow(ctx, rules.QueryFunc(m.host.QueryInTurn).AsInternal(), step.Start); err != nil {
		return false, err
	}
	m.pruner.list(ctx, step.Start)
	return m.recorder.Record(ctx, rules.QueryFunc(m.pruner.query).AsInternal(), step, m.storeResults)
}

func isRejection(err error) bool { return errors.As(err, new(*series.Rejections)) }

// Advance makes a gap of the steps since the last complete one, or else of those that the step's findings cover. The
// correction of missed steps finds the latter by itself.
func (m *modelDriver) Advance(step live.Step, p *live.Progress) []late.Gap {
	// A failing step leaves p.Evaluated behind, so the gap of the next complete step covers it.
	if p.Failing || m.inactive {
		return nil
	}
	p.Advanced = true
	// The ledger must be complete even if ingesters reject a part of it.
	isRejected := func(s *rules.State) bool { return s.Rule.BuiltIn && !s.Rule.Alerting && isRejection(s.Err) }
	incomplete := m.err != nil || m.shedNow || slices.ContainsFunc(step.Evaluator.States, isRejected)
	missedSteps := step.Start > p.Evaluated+step.Interval
	switch {
	// TakenOver means that another runner evaluated p.Evaluated. If no step was missed, the gap holds only this one.
	case p.Evaluated > 0 && (p.TakenOver || missedSteps):
		return m.missed(p.Evaluated+1, step.Start)
	case incomplete:
		return m.missed(step.Start, step.Start)
	}
	return gapsOf(m.tenant, m.findings)
}

// missed returns the gap of steps that live evaluation has not recorded completely. Bills name its cause.
func (m *modelDriver) missed(mint, maxt int64) []late.Gap {
	return []late.Gap{{Group: ID(m.tenant), MinTime: mint, MaxTime: maxt, Causes: []string{"missed steps"}}}
}

// Resume makes a gap if the runner has had to start without the rule group checkpoint. The gap extends from the
// checkpoint through the steps that this runner has evaluated meanwhile.
// first is set at the runner's first successful read of the checkpoint.
func (m *modelDriver) Resume(c live.Checkpoint, first bool, _ *rules.Group, p *live.Progress) []late.Gap {
	alreadyPassed := c.Evaluated > 0 && c.Evaluated <= p.Evaluated
	if first && alreadyPassed {
		return m.missed(c.Evaluated+1, p.Evaluated)
	}
	return nil
}

// ErrIncomplete marks the warning in the status of a model whose results are being rejected.
var ErrIncomplete = errors.New("the GPU model is incomplete")

func (m *modelDriver) Describe(s *live.Status) {
	s.Inactive = m.inactive
	if err := m.spend.lastError(); err != nil && !m.inactive {
		s.Warning = fmt.Errorf("the series of spend and their alerts may be out of date: %w", err)
	}
	if m.unmerged.err != nil {
		s.Warning = fmt.Errorf("HAPairNotDeduplicated may be out of date: %w", m.unmerged.err)
	}
	if m.partnersErr != nil {
		s.Warning = fmt.Errorf("HAServerSilent cannot fire: %w", m.partnersErr)
	}
	if m.refused.Total() > 0 { // Any other error shows in the rules.
		s.Warning = fmt.Errorf("%w: results were rejected: %s", ErrIncomplete, m.refused.Error())
	}
}

// stepsPerPairCheck spaces the checks while they find nothing. One costs a tenth of a step.
const stepsPerPairCheck = 5

// pairWatch looks for HA pairs that are not deduplicated, after the steps of a tenant's GPU model.
type pairWatch struct {
	replicaLabels []string
	log           *slog.Logger

	pairs []gpu.UnmergedPair // Of the last check that has succeeded.
	err   error              // Of the last check. It does not fail the step.
	skips int                // How many steps may pass without a check.
}

// check updates w.pairs, and logs those that are new.
func (w *pairWatch) check(ctx context.Context, spec *gpu.Spec, query rules.QueryFunc, at time.Time) {
	if w.skips > 0 {
		w.skips--
		return
	}
	checkCtx, cancel := context.WithTimeout(ctx, sendersTimeout)
	defer cancel()
	pairs, err := spec.UnmergedPairs(checkCtx, query, at, w.replicaLabels)
	if ctx.Err() != nil { // The model has been redefined or stopped.
		return
	}
	if w.err = err; err != nil {
		return
	}
	for _, p := range pairs {
		if !slices.ContainsFunc(w.pairs, func(known gpu.UnmergedPair) bool { return known.Labels == p.Labels }) {
			problem := p.Problem()
			w.log.Warn("HA pair is not deduplicated", "problem", problem.Summary, "fix", problem.Fix)
		}
	}
	w.pairs = pairs
	if len(pairs) == 0 {
		w.skips = stepsPerPairCheck - 1
	}
}
