package live

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cespare/xxhash/v2"
	"github.com/prometheus/prometheus/promql"

	"github.com/varvedb/varve/blocks/late"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/ruler/alertmanager"
	"github.com/varvedb/varve/ruler/host"
	"github.com/varvedb/varve/ruler/quarantine"
)

// Runner evaluates one group on its schedule. Its exported methods are safe to call while it runs.
type Runner struct {
	host       *host.Host
	launcher   *Launcher
	id, tenant string
	log        *slog.Logger
	ctx        context.Context
	stop       context.CancelFunc
	done       atomic.Bool
	background sync.WaitGroup
	// evaluatingSince is the start of the current step, and nil between steps.
	evaluatingSince atomic.Pointer[time.Time]

	wanted atomic.Pointer[Definition] // Nil once the group has been deleted.
	status atomic.Pointer[Status]     // Nil until the first evaluation.
	outbox *alertmanager.Outbox

	// Only the goroutine of Run uses these.
	evaluator *rules.Evaluator
	driver    Driver
	progress  Progress
	gaps      []late.Gap // Gaps that are not in the tenant's queue in the bucket yet; see package late.
	crashes   *quarantine.Case
	lastError string
	jumpedAt  time.Time // When distrustsClock first saw the current jump, by the monotonic clock.
	leap      leap
	store     func(context.Context, promql.Matrix) error // Receives the results of the current step.
}

// Tenant returns the tenant of the group.
func (r *Runner) Tenant() string { return r.tenant }

// Stop ends the evaluation here, but not the group's series and alerts: another runner continues them.
func (r *Runner) Stop() { r.stop() }

// Done reports whether another runner may take this one's place.
func (r *Runner) Done() bool { return r.done.Load() }

// Update replaces the group's definition, and cancels the work on the old one.
// Nil deletes the group, which is final for this runner.
func (r *Runner) Update(d *Definition) {
	old := r.wanted.Load()
	if old == nil || (d != nil && old.Fingerprint == d.Fingerprint) {
		return
	}
	if d != nil {
		d.ctx, d.cancel = context.WithCancel(r.ctx)
	}
	r.wanted.Store(d)
	old.cancel()
}

// Run takes the group over from its checkpoint, and evaluates each step when it is due. It returns when the runner is
// stopped, the group is deleted, or the clock returns from a leap.
func (r *Runner) Run() {
	ctx := r.ctx
	defer r.done.Store(true)
	defer r.evaluator.Close()
	defer r.crashes.Report(nil)
	defer r.background.Wait()
	defer r.stop()
	r.restore(ctx)
	// The other rulers count on this one even while it cannot query yet.
	r.background.Go(func() { r.outbox.Renew(ctx) })
	select {
	case <-r.launcher.ready:
	case <-ctx.Done():
		return
	}
	r.crashes.Sync(ctx, quarantine.NoVersion)
	r.awaitSenders(ctx)

	var last int64 // The latest step of this runner.
	for ctx.Err() == nil {
		d := r.wanted.Load()
		if d == nil {
			r.delete(ctx, last)
			return
		}
		g := r.apply(d)
		interval := g.Interval.Milliseconds()
		delay := r.delay(g)
		now := r.host.Now().UnixMilli()
		// With an interval of 1m and a delay of 70s, the step 10:00:00 is due from 10:01:10 until 10:02:10.
		due := (now - delay) / interval * interval
		distrusted := r.distrustsClock(d, last, due)
		if due > last && !distrusted {
			last = r.evaluateDue(ctx, d, last, due)
			continue
		}

		backInLeap := r.leap.version == d.Fingerprint && r.leap.from < now && now < r.leap.to
		if backInLeap {
			// The clock was ahead. The next runner continues from the present, because Checkpoint.capTimes moves the
			// saved progress back to it.
			break
		}
		// last may be slightly ahead after a takeover (see evaluateDue). Only a longer wait is reported as a failure.
		aheadOfClock := last > now-delay+max(interval, time.Minute.Milliseconds())
		if aheadOfClock {
			r.reportPause(d, fmt.Errorf("evaluation resumes at %s, because query_offset was raised or the clock was set back",
				cliutil.Time(last+delay)))
		}
		untilNextStep := interval - (now-delay)%interval
		_ = loop.Sleep(d.ctx, time.Duration(untilNextStep)*time.Millisecond)
	}
	r.save(context.WithoutCancel(ctx), true)
}

// delay returns how many milliseconds after its timestamp a step of g is evaluated.
func (r *Runner) delay(g *rules.Group) int64 {
	// Spread the groups, but not over their whole interval, which would delay alerts.
	maxJitter := min(g.Interval, time.Minute).Milliseconds() / 4
	jitter := int64(xxhash.Sum64String(r.id) % uint64(maxJitter))
	return g.Offset.Milliseconds() + jitter
}

// evaluateDue evaluates the step due, or a later one that another ruler has reached, and returns it. last is the
// previous step of this runner, or 0.
func (r *Runner) evaluateDue(ctx context.Context, d *Definition, last, due int64) int64 {
	interval := r.evaluator.Group.Interval.Milliseconds()
	missed := last > 0 && due > last+interval
	if missed {
		r.launcher.missed.WithLabelValues(r.tenant).Add(float64((due-last)/interval - 1))
	}
	lacksCheckpoint := last > 0 && !r.progress.restored
	if missed || lacksCheckpoint { // Another ruler may have evaluated the missed steps.
		r.restore(ctx)
	}
	r.noteLeap(d, due)

	// The previous owner's clock may be ahead. An earlier step would undo the changes of its alerts.
	t := max(due, r.progress.Evaluated/interval*interval)
	step := Step{
		Steps: rules.Steps{Start: t, End: t, Interval: interval}, Definition: d, Evaluator: r.evaluator, Go: r.background.Go,
	}
	r.evaluate(d.ctx, step)
	r.driver.AfterStep(d.ctx, step)
	return t
}

// A step that lies more than maxClockJump after the previous one is evaluated only once the clock has stayed there for
// clockProbation. One result in the far future makes ingesters store all current samples out of order, which is slower.
const (
	maxClockJump   = 7 * 24 * time.Hour
	clockProbation = 10 * time.Minute
)

// distrustsClock reports whether the step t must wait. last is the previous step of this runner, or 0.
func (r *Runner) distrustsClock(d *Definition, last, t int64) bool {
	if last == 0 && records(r.evaluator.Group) { // Only groups with recording rules save a checkpoint at every step.
		last = r.progress.Evaluated
	}
	if last == 0 || t-last <= (maxClockJump+r.evaluator.Group.Interval).Milliseconds() {
		r.jumpedAt = time.Time{}
		return false
	}
	if r.jumpedAt.IsZero() {
		r.jumpedAt = time.Now()
	}
	if time.Since(r.jumpedAt) >= clockProbation {
		return false
	}
	r.reportPause(d, fmt.Errorf("evaluation waits for %s in case the clock is wrong: the last step was at %s",
		clockProbation, cliutil.Time(last)))
	return true
}

// leap is the last long time that a runner has skipped, in Unix ms. If the clock returns there, the group can go on. At
// any other time in the past, it could record today's rules among the results of earlier ones.
type leap struct {
	from, to int64
	version  string // Of the group.
}

// noteLeap is called before the step t is evaluated.
func (r *Runner) noteLeap(d *Definition, t int64) {
	from := r.progress.Evaluated
	if from == 0 && records(r.evaluator.Group) { // A new group must not record anything before its first step.
		return
	}
	if t-from > (clockProbation + r.evaluator.Group.Interval).Milliseconds() {
		r.leap = leap{from: from, to: t, version: d.Fingerprint}
	}
}

// reportPause fails the rules of a group whose current step is not to be evaluated.
func (r *Runner) reportPause(d *Definition, reason error) {
	errs := r.evaluator.Fail(reason)
	r.host.CountFailedRules(r.tenant, len(errs))
	r.setStatus(d, r.host.Now(), 0)
}

func (r *Runner) setStatus(d *Definition, at time.Time, seconds float64) {
	s := newStatus(r.evaluator, at, seconds)
	s.Sources = d.Sources
	if err := r.quarantine(d); err != nil {
		s.Quarantine = err.Error()
		s.Warning = err
	}
	r.driver.Describe(s)
	r.status.Store(s)
}

// clockCheckInterval is how often awaitSenders reads the clock.
const clockCheckInterval = 250 * time.Millisecond

// awaitSenders waits for up to the query offset after an outage of this process, so that senders can reconnect. The
// step that is due lies within the outage, and evaluating it now would record an incomplete result for good. After the
// wait, it is filled as a gap instead. Groups that have alerts or have changed do not wait.
func (r *Runner) awaitSenders(ctx context.Context) {
	g := r.evaluator.Group
	// The step that is due is at least two after the last complete one, so one or more have been skipped.
	missed := r.launcher.readyAt.Add(-g.Offset).Sub(time.UnixMilli(r.progress.Evaluated)) >= 2*g.Interval
	changed := r.progress.version != g.Fingerprint()
	hasAlerts := len(g.Recording().Rules) < len(g.Rules)
	if changed || !missed || hasAlerts {
		return
	}
	// A clock that is set back ends the wait too.
	for r.host.Now().Sub(r.launcher.readyAt).Abs() < min(g.Offset, r.host.Interval) && ctx.Err() == nil {
		_ = loop.Sleep(ctx, clockCheckInterval)
	}
}

// apply gives the evaluator the group to run for a definition, and returns it.
func (r *Runner) apply(d *Definition) *rules.Group {
	g := d.Group
	if d.ExemptRules != nil && r.quarantine(d) != nil {
		g = d.ExemptRules
	}
	if g != r.evaluator.Group {
		r.evaluator.Update(g)
		if s := r.status.Load(); s != nil {
			r.setStatus(d, s.LastEvaluation, s.EvaluationTime)
		}
	}
	return g
}

// quarantine returns an error that explains why a definition is quarantined, or nil.
func (r *Runner) quarantine(d *Definition) error {
	reason := r.crashes.Reason(d.Version)
	switch {
	case reason == "":
		return nil
	case d.ExemptRules != nil:
		return series.Errorf(series.Unavailable, "the tenant's alerts in the GPU model are quarantined, and the built-in "+
			"ones run in their place, because %s; change them to run them again", reason)
	}
	return series.Errorf(series.Unavailable, "group is quarantined, because %s; change it to run it again", reason)
}

// evalRules evaluates the rules at one step unless they are quarantined, and returns their errors.
func (r *Runner) evalRules(ctx context.Context, step Step) (errs []error) {
	d := step.Definition
	r.crashes.Sync(ctx, d.Version)
	work := quarantine.Work{Version: d.Version, Urgent: d.isModel()}
	if err := r.quarantine(d); err != nil {
		if d.ExemptRules == nil {
			return r.evaluator.Fail(err)
		}
		work.Version = quarantine.NoVersion // The built-in alerts are never quarantined.
	}
	r.apply(d)
	panicked := r.crashes.Run(ctx, work, func(ctx context.Context) error {
		errs = r.driver.Eval(ctx, step)
		return nil
	})
	if panicked != nil {
		return r.evaluator.Fail(panicked)
	}
	return errs
}

// evaluate evaluates one step, notifies the Alertmanagers and saves the state.
func (r *Runner) evaluate(ctx context.Context, step Step) {
	d := step.Definition
	if d.isModel() {
		defer r.host.BeginModelStep(r.tenant)()
	}
	start := time.Now()
	r.evaluatingSince.Store(&start)
	defer r.evaluatingSince.Store(nil)
	r.store = r.host.WriteResults
	if step.Start <= r.progress.Evaluated { // The previous owner has recorded it, possibly with other rules or flags.
		r.store = func(context.Context, promql.Matrix) error { return nil }
	}
	errs := r.evalRules(ctx, step)
	r.crashes.Report(r.quarantine(d))
	if ctx.Err() != nil {
		return
	}

	took := time.Since(start)
	r.launcher.evaluations.WithLabelValues(r.tenant).Inc()
	r.host.CountFailedRules(r.tenant, len(errs))
	r.launcher.seconds.WithLabelValues(r.tenant).Add(took.Seconds())
	errorText := fmt.Sprint(errs)
	if len(errs) > 0 && errorText != r.lastError {
		r.log.Warn("failed to evaluate rules", "failed", len(errs), "err", errs[0])
	}
	r.lastError = errorText
	if interval := r.evaluator.Group.Interval; took > interval {
		r.log.Warn("evaluation took longer than its interval", "took", took, "interval", interval)
	}

	r.advance(step)
	if r.progress.Failing || took > r.evaluator.Group.Interval {
		r.restore(ctx) // Another ruler may be doing better. This one must not contradict it.
	}
	r.setStatus(d, r.host.Now(), took.Seconds())
	r.outbox.Notify(r.evaluator.States)
	r.save(ctx, false)
}

// advance records the progress of the group, and turns the steps that were left out into gaps.
func (r *Runner) advance(step Step) {
	p := &r.progress
	hasRecordingRules := records(r.evaluator.Group)
	// A slow alert does not make the results of recording rules incomplete.
	failed := func(s *rules.State) bool { return rules.Retryable(s.Err) && (!s.Rule.Alerting || !hasRecordingRules) }
	p.Failing = slices.ContainsFunc(r.evaluator.States, failed)
	if step.Start > p.Evaluated {
		r.gaps = append(r.gaps, r.driver.Advance(step, p)...)
	}
	if !p.Failing {
		p.TakenOver = false
		p.Evaluated = max(p.Evaluated, step.Start)
	}
}

// records reports whether a group has recording rules.
func records(g *rules.Group) bool { return len(g.Recording().Rules) > 0 }

// delete resolves the group's alerts, removes its objects, and ends its series at the step after last.
func (r *Runner) delete(ctx context.Context, last int64) {
	// Evaluating the group without its rules resolves their alerts, and yields the stale markers of their series.
	var markers promql.Matrix
	r.store = func(_ context.Context, m promql.Matrix) error {
		markers = append(markers, m...)
		return nil
	}
	empty := *r.evaluator.Group
	empty.Rules = nil
	end := time.UnixMilli(max(last, r.progress.Evaluated)).Add(empty.Interval)
	r.evaluator.Update(&empty)
	step := rules.Steps{Start: end.UnixMilli(), End: end.UnixMilli(), Interval: empty.Interval.Milliseconds()}
	r.evaluator.Eval(ctx, step)
	r.outbox.Notify(r.evaluator.States)
	r.outbox.Clear() // Repeating the resolutions would end the alerts of a group that takes this one's place.
	r.crashes.Report(nil)
	r.crashes.Clear(ctx)
	objects := append(quarantine.ReplayObjects(r.id), checkpointPrefix+r.id)
	if err := host.DeleteObjects(ctx, r.host.Bucket, objects...); err != nil {
		r.log.Warn("failed to delete rule group checkpoint", "err", err)
	}
	r.done.Store(true) // The group may be created again.

	// If the rules have only moved to another group, its results come first, and the markers are rejected.
	wait := end.Add(empty.Offset + min(empty.Interval, time.Minute)).Sub(r.host.Now())
	if len(markers) > 0 && loop.Sleep(ctx, wait) == nil {
		if err := r.host.WriteResults(ctx, markers); err != nil {
			r.log.Warn("failed to end the series of a deleted group", "err", err)
		}
	}
}
