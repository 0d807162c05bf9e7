package ruler

import (
	"context"
	"net/url"
	"slices"

	"github.com/varvedb/varve/blocks/late"
	"github.com/varvedb/varve/pkg/rules"
)

// kind holds what differs between a tenant's own groups and the built-in one. The runner has what they share: the
// schedule, the alerts, the quarantine and the takeover.
type kind interface {
	// start returns the context and the driver of a new runner. It may change the environment of its rules.
	start(context.Context, *runner, *rules.Env) (context.Context, driver)
	// describe completes the status of the group, whether or not this ruler evaluates it.
	describe(*groupStatus)
	// page returns where the web UI shows the cause of an alert, if that is not the result of its rule.
	page(*rules.Alert) (path string, params url.Values, ok bool)
}

// driver performs the steps of one runner, and knows which of them have to be computed later.
type driver interface {
	// eval evaluates a step, and returns its errors.
	eval(context.Context, *definition, rules.Steps) []error
	// afterStep does what the alerts of a step must not wait for. They have been handed to the notifier by then.
	afterStep(context.Context, *definition, rules.Steps)
	// advance adds gaps to the runner's progress after a new step.
	advance(*definition, rules.Steps)
	// resume merges the checkpoint of another runner into the progress. first is set on this runner's first read.
	resume(_ checkpoint, first bool)
	// describe adds the outcome of the last step to the status.
	describe(*groupStatus)
}

// ruleKind is the kind of a tenant's own groups. The steps that their rules miss are queued as gaps (see package
// late), which a worker computes later. That computation is called a fill.
type ruleKind struct{}

func (ruleKind) describe(*groupStatus) {}

// page implements kind. These alerts link to their rule's expression instead.
func (ruleKind) page(*rules.Alert) (string, url.Values, bool) { return "", nil, false }

func (ruleKind) start(ctx context.Context, r *runner, env *rules.Env) (context.Context, driver) {
	env.Throttle = r.ruler.throttleTemplates
	return ctx, ruleDriver{r}
}

// ruleDriver is the driver of ruleKind.
type ruleDriver struct{ *runner }

// describe implements driver. The states of the rules already hold the whole outcome.
func (ruleDriver) describe(*groupStatus) {}

func (ruleDriver) afterStep(context.Context, *definition, rules.Steps) {}

func (r ruleDriver) eval(ctx context.Context, _ *definition, step rules.Steps) []error {
	return r.evaluator.Eval(ctx, step)
}

// advance gives each rule that has recorded the step a gap for the steps since its last one. A new version of the
// group fills none.
func (r ruleDriver) advance(d *definition, step rules.Steps) {
	p := &r.progress
	states := r.evaluator.States
	if p.version != d.fingerprint || len(p.recorded) != len(states) {
		r.beginVersion(d.fingerprint, step)
	}
	for i, s := range states {
		if s.Rule.Alerting || s.Err != nil {
			continue
		}
		// p.recorded[i] is the time of the last step that rule i has recorded, in Unix ms.
		missedSteps := p.recorded[i] < step.Start-step.Interval
		// A new runner does not know the series of the previous step, so a fill must add stale markers for those
		// that have ended. The condition holds once, at the first step after a takeover that does not fail,
		// because runner.advance then clears p.takenOver.
		lacksMarkers := p.takenOver && !p.failing
		if missedSteps || lacksMarkers {
			r.addRuleGap(i, p.recorded[i], step.Start)
		}
		p.recorded[i] = max(p.recorded[i], step.Start)
		p.advanced = true
	}
}

// beginVersion resets the progress at the first step of a new version of the group.
func (r ruleDriver) beginVersion(version string, step rules.Steps) {
	p := &r.progress
	previous := step.Start - step.Interval
	hadVersion := p.version != ""
	missedSteps := p.takenOver && p.evaluated < previous
	if hadVersion && missedSteps && r.records() {
		// The old rules are gone, so the worker cannot fill this gap. It tells the tenant so, and drops it.
		p.gaps = append(p.gaps, late.Gap{
			Group: r.id, MinTime: p.evaluated + 1, MaxTime: previous, Version: p.version, Missed: previous,
		})
	}
	// p.advanced makes a checkpoint due. A new group that has only alerts has no progress to save, and none to replace.
	p.advanced = hadVersion || r.records()
	p.version = version
	p.first = step.Start
	p.takenOver = false
	p.recorded = slices.Repeat([]int64{previous}, len(r.evaluator.States))
}

// addRuleGap notes that rule i has recorded the two steps, but none between them. The gap includes the second one, at
// which only a fill knows which series have ended. For example, between 10:00 and 10:03, the fill computes all results
// up to Gap.Missed, which is 10:02, and adds only stale markers at 10:03.
func (r ruleDriver) addRuleGap(i int, before, after int64) {
	p := &r.progress
	for k, g := range p.gaps {
		if g.MinTime == before+1 && g.MaxTime == after {
			p.gaps[k].Rules = append(g.Rules, i)
			return
		}
	}
	missed := after - r.evaluator.Group.Interval.Milliseconds()
	p.gaps = append(p.gaps,
		late.Gap{Group: r.id, MinTime: before + 1, MaxTime: after, Version: p.version, Rules: []int{i}, Missed: missed})
}

// resume merges in what other runners have recorded with the same version of the group.
func (r ruleDriver) resume(c checkpoint, first bool) {
	p := &r.progress
	list := r.evaluator.Group.Rules
	if p.version == "" {
		p.version = c.Version
		p.recorded = c.Recorded
	}
	if p.version != c.Version || len(c.Recorded) != len(list) || len(p.recorded) != len(list) {
		return
	}
	for i, step := range c.Recorded {
		// p.first is 0 until this runner begins a version, so an ordinary takeover adds no gap here. advance adds it.
		if first && step < p.first && !list[i].Alerting { // This runner has started without the checkpoint.
			r.addRuleGap(i, step, p.first)
		}
		// A time in the future, from a ruler with a wrong clock, would hide the steps that are missed until then.
		p.recorded[i] = min(max(p.recorded[i], step), r.ruler.opts.Now().UnixMilli())
	}
}
