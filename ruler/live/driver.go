package live

import (
	"cmp"
	"context"
	"log/slog"
	"net/url"
	"slices"
	"time"

	"github.com/varvedb/varve/blocks/late"
	"github.com/varvedb/varve/pkg/rules"
)

// Definition is a group that some ruler should evaluate.
type Definition struct {
	ID, Tenant string
	Group      *rules.Group
	// Fingerprint changes with anything that the runner must adopt.
	Fingerprint string
	// Version identifies the rules that a crash would quarantine. It is quarantine.NoVersion if there are none.
	Version string
	// ExemptRules, if set, run while the group is quarantined.
	ExemptRules *rules.Group

	// Only the GPU model has these. NewDriver returns the Driver of a new runner, and may change the environment of its
	// rules. Spec is for that Driver, which outlasts the definition. Sources is for the Status.
	NewDriver func(*rules.Env, *slog.Logger) Driver
	Spec      any
	Sources   string

	// The runner sets these. ctx covers the work on this definition, and ends when it is replaced or deleted.
	ctx    context.Context
	cancel context.CancelFunc
}

// Define returns the definition of one of a tenant's own groups.
func Define(id, tenant string, g *rules.Group) Definition {
	d := Definition{ID: id, Tenant: tenant, Group: g, Fingerprint: g.Fingerprint()}
	if len(g.Rules) > 0 {
		d.Version = d.Fingerprint
	}
	return d
}

// isModel reports whether d is the built-in group, whose alerts wait neither for suspects nor for work on the past.
func (d Definition) isModel() bool { return d.NewDriver != nil }

// Driver performs the steps of one runner, and knows which of them have to be computed later. It holds what differs
// between a tenant's own groups and the built-in one. The runner has what they share: the schedule, the alerts, the
// quarantine and the takeover.
type Driver interface {
	// Eval evaluates a step, and returns its errors.
	Eval(context.Context, Step) []error
	// AfterStep does what the alerts of a step must not wait for. They have been handed to the notifier by then.
	AfterStep(context.Context, Step)
	// Advance returns the gaps that a new step leaves behind, and notes in the progress what the step has recorded.
	Advance(Step, *Progress) []late.Gap
	// Resume returns the gaps that another runner's checkpoint reveals. first is set on this runner's first read.
	Resume(_ Checkpoint, first bool, _ *rules.Group, _ *Progress) []late.Gap
	// Describe adds the outcome of the last step to the status.
	Describe(*Status)
	// Page is an alertmanager.PageFunc.
	Page(*rules.Alert) (path string, params url.Values, ok bool)
}

// Step is one evaluation of a group. Its Steps hold a single time.
type Step struct {
	rules.Steps
	Definition *Definition
	Evaluator  *rules.Evaluator
	// Go starts work that later steps must not wait for. The runner waits for it before it ends.
	Go func(work func())
}

// ruleDriver is the Driver of a tenant's own group. The steps that its rules miss are queued as gaps (see package
// late), which package recompute fills later.
type ruleDriver struct {
	id  string
	now func() time.Time
}

// Page returns none, because these alerts link to their rule's expression.
func (ruleDriver) Page(*rules.Alert) (string, url.Values, bool) { return "", nil, false }

// Describe adds nothing, because the states of the rules already hold the whole outcome.
func (ruleDriver) Describe(*Status) {}

func (ruleDriver) AfterStep(context.Context, Step) {}

func (ruleDriver) Eval(ctx context.Context, step Step) []error {
	return step.Evaluator.Eval(ctx, step.Steps)
}

// Advance gives each rule that has recorded the step a gap for the steps since its last one. A new version of the
// group fills none.
func (r ruleDriver) Advance(step Step, p *Progress) (gaps []late.Gap) {
	states := step.Evaluator.States
	if p.version != step.Definition.Fingerprint || len(p.recorded) != len(states) {
		gaps = r.beginVersion(step, p)
	}
	if p.since == nil { // The checkpoint is from an earlier release.
		p.dateMetrics(step)
	}
	for i, s := range states {
		if s.Rule.Alerting || s.Err != nil {
			continue
		}
		// p.recorded[i] is the time of the last step that rule i has recorded, in Unix ms.
		missedSteps := p.recorded[i] < step.Start-step.Interval
		// A new runner does not know the series of the previous step, so a fill must add stale markers for those
		// that have ended. The condition holds once, at the first step after a takeover that does not fail,
		// because Runner.advance then clears p.TakenOver.
		lacksMarkers := p.TakenOver && !p.Failing
		if missedSteps || lacksMarkers {
			gaps = r.addGap(gaps, p.version, i, rules.Steps{Start: p.recorded[i], End: step.Start, Interval: step.Interval})
		}
		p.recorded[i] = max(p.recorded[i], step.Start)
		p.Advanced = true
	}
	return gaps
}

// beginVersion resets the progress at the first step of a new version of the group.
func (r ruleDriver) beginVersion(step Step, p *Progress) (gaps []late.Gap) {
	previous := step.Start - step.Interval
	hadVersion := p.version != ""
	missedSteps := p.TakenOver && p.Evaluated < previous
	if hadVersion && missedSteps && records(step.Evaluator.Group) {
		// The old rules are gone, so the worker cannot fill this gap. It tells the tenant so, and drops it.
		gaps = append(gaps, late.Gap{
			Group: r.id, MinTime: p.Evaluated + 1, MaxTime: previous, Version: p.version, Missed: previous,
		})
	}
	// A new group that has only alerts has no progress to save, and none to replace.
	p.Advanced = hadVersion || records(step.Evaluator.Group)
	p.version = step.Definition.Fingerprint
	p.first = step.Start
	p.dateMetrics(step)
	p.TakenOver = false
	p.recorded = slices.Repeat([]int64{previous}, len(step.Evaluator.States))
	return gaps
}

// dateMetrics notes the step as the first one for the metrics whose rules are new or have changed.
func (p *Progress) dateMetrics(step Step) {
	since := map[string]int64{}
	for _, version := range step.Evaluator.Group.MetricVersions() {
		since[version] = cmp.Or(p.since[version], step.Start)
	}
	p.since = since
}

// addGap notes that rule i has recorded the first and the last of the steps, but none between them. The gap includes
// the last one, at which only a fill knows which series have ended. For example, between 10:00 and 10:03, the fill
// computes all results up to Gap.Missed, which is 10:02, and adds only stale markers at 10:03.
func (r ruleDriver) addGap(gaps []late.Gap, version string, i int, steps rules.Steps) []late.Gap {
	for k, g := range gaps {
		if g.MinTime == steps.Start+1 && g.MaxTime == steps.End {
			gaps[k].Rules = append(g.Rules, i)
			return gaps
		}
	}
	return append(gaps, late.Gap{
		Group: r.id, MinTime: steps.Start + 1, MaxTime: steps.End, Version: version, Rules: []int{i},
		Missed: steps.End - steps.Interval,
	})
}

// Resume merges in what other runners have recorded with the same version of the group.
func (r ruleDriver) Resume(c Checkpoint, first bool, g *rules.Group, p *Progress) (gaps []late.Gap) {
	list := g.Rules
	if p.version == "" {
		p.version = c.Version
		p.recorded = c.Recorded
		p.since = c.Since
	}
	if p.version != c.Version || len(c.Recorded) != len(list) || len(p.recorded) != len(list) {
		return nil
	}
	for version, since := range p.since {
		p.since[version] = min(since, cmp.Or(c.Since[version], since))
	}
	for i, step := range c.Recorded {
		// p.first is 0 until this runner begins a version, so an ordinary takeover adds no gap here. Advance adds it.
		if first && step < p.first && !list[i].Alerting { // This runner has started without the checkpoint.
			gaps = r.addGap(gaps, p.version, i, rules.Steps{Start: step, End: p.first, Interval: g.Interval.Milliseconds()})
		}
		// A time in the future, from a ruler with a wrong clock, would hide the steps that are missed until then.
		p.recorded[i] = min(max(p.recorded[i], step), r.now().UnixMilli())
	}
	return gaps
}
