package ruler

import (
	"context"
	"fmt"
	"log/slog"
	"net/url"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cespare/xxhash/v2"
	"github.com/prometheus/prometheus/promql"

	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/fair"
	"github.com/varvedb/varve/pkg/format"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

// runner evaluates one group on its schedule.
// Its progress is saved in a checkpoint (checkpoint.go). Steps that it misses become gaps, which are filled later
// (worker.go). A group that crashes a ruler is quarantined (quarantine.go).
type runner struct {
	ruler      *Ruler
	id, tenant string
	page       func(*rules.Alert) (string, url.Values, bool)
	log        *slog.Logger
	ctx        context.Context
	stop       context.CancelFunc
	done       atomic.Bool
	// evaluatingSince is the start of the current step, and nil between steps.
	evaluatingSince atomic.Pointer[time.Time]

	wanted atomic.Pointer[definition]  // Nil once the group has been deleted.
	status atomic.Pointer[groupStatus] // Nil until the first evaluation.
	outbox outbox

	// Only the goroutine of run uses these.
	evaluator   *rules.Evaluator
	driver      driver
	progress    progress
	crashes     crashState
	resolved    []notification // Since the last evaluation. The alerts of removed rules appear nowhere else.
	lastError   string
	jumpedAt    time.Time // When distrustsClock first saw the current jump, by the monotonic clock.
	leap        leap
	store       func(context.Context, promql.Matrix) error // Receives the results of the current step.
	quarantined bool                                       // As last reported.
	lastLink    struct {
		rule *rules.Rule
		url  string
	}
}

// startRunner adds a runner to wg. The caller must hold r.mu.
func (r *Ruler) startRunner(ctx context.Context, wg *sync.WaitGroup, id string, d definition) *runner {
	run := &runner{
		ruler: r, id: id, tenant: d.tenant, page: d.kind.page,
		log: r.opts.Logger.With("tenant", d.tenant, "file", d.group.File, "group", d.group.Name),
	}
	run.crashes.record, run.crashes.unsaved = r.unsavedCrashes[id]
	delete(r.unsavedCrashes, id)
	env := rules.Env{
		Query:         r.query,
		Live:          true,
		Hold:          2 * r.cfg.Interval,
		ExternalURL:   r.cfg.ExternalURL,
		ReplicaLabels: r.opts.ReplicaLabels(d.tenant),
		Append:        func(ctx context.Context, _ *rules.Rule, m promql.Matrix) error { return run.store(ctx, m) },
		OnResolve: func(rule *rules.Rule, a rules.Alert) {
			run.resolved = append(run.resolved, run.notification(rule, &a))
		},
	}
	ctx, run.driver = d.kind.start(tenant.NewContext(ctx, d.tenant), run, &env)
	env.Quota = r.quota(fair.Reader(ctx))
	run.evaluator = rules.NewEvaluator(d.group, env)
	run.ctx, run.stop = context.WithCancel(ctx)
	d.ctx, d.cancel = context.WithCancel(run.ctx)
	run.wanted.Store(&d)
	wg.Go(func() { run.run(run.ctx) })
	return run
}

// update replaces the group's definition, and cancels the work on the old one.
// Nil deletes the group, which is final for this runner.
func (r *runner) update(d *definition) {
	old := r.wanted.Load()
	if old == nil || (d != nil && old.fingerprint == d.fingerprint) {
		return
	}
	if d != nil {
		d.ctx, d.cancel = context.WithCancel(r.ctx)
	}
	r.wanted.Store(d)
	old.cancel()
}

// run takes the group over from its checkpoint, and evaluates each step when it is due. It returns when the runner is
// stopped, the group is deleted, or the clock returns from a leap.
func (r *runner) run(ctx context.Context) {
	defer r.done.Store(true)
	defer r.evaluator.Close()
	defer r.reportQuarantine(nil)
	var wg sync.WaitGroup
	defer wg.Wait()
	defer r.stop()
	r.restore(ctx)
	wg.Go(func() { r.renewAlerts(ctx) }) // The other rulers count on this one even while it cannot query yet.
	if !r.ruler.waitReady(ctx) {
		return
	}
	r.syncRecord(ctx, noVersion)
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
		now := r.ruler.opts.Now().UnixMilli()
		// With an interval of 1m and a delay of 70s, the step 10:00:00 is due from 10:01:10 until 10:02:10.
		due := (now - delay) / interval * interval
		distrusted := r.distrustsClock(d, last, due)
		if due > last && !distrusted {
			last = r.evaluateDue(ctx, d, last, due)
			continue
		}

		backInLeap := r.leap.version == d.fingerprint && r.leap.from < now && now < r.leap.to
		if backInLeap {
			// The clock was ahead. The next runner continues from the present, because checkpoint.capTimes moves the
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
		sleep(d.ctx, time.Duration(untilNextStep)*time.Millisecond)
	}
	r.save(context.WithoutCancel(ctx), true)
}

// delay returns how many milliseconds after its timestamp a step of g is evaluated.
func (r *runner) delay(g *rules.Group) int64 {
	// Spread the groups, but not over their whole interval, which would delay alerts.
	maxJitter := min(g.Interval, time.Minute).Milliseconds() / 4
	jitter := int64(xxhash.Sum64String(r.id) % uint64(maxJitter))
	return g.Offset.Milliseconds() + jitter
}

// evaluateDue evaluates the step due, or a later one that another ruler has reached, and returns it. last is the
// previous step of this runner, or 0.
func (r *runner) evaluateDue(ctx context.Context, d *definition, last, due int64) int64 {
	interval := r.evaluator.Group.Interval.Milliseconds()
	missed := last > 0 && due > last+interval
	if missed {
		r.ruler.metrics.missed.WithLabelValues(r.tenant).Add(float64((due-last)/interval - 1))
	}
	lacksCheckpoint := last > 0 && !r.progress.restored
	if missed || lacksCheckpoint { // Another ruler may have evaluated the missed steps.
		r.restore(ctx)
	}
	r.noteLeap(d, due)

	// The previous owner's clock may be ahead. An earlier step would undo the changes of its alerts.
	step := max(due, r.progress.evaluated/interval*interval)
	steps := rules.Steps{Start: step, End: step, Interval: interval}
	r.evaluate(d.ctx, d, steps)
	r.driver.afterStep(d.ctx, d, steps)
	return step
}

// A step that lies more than maxClockJump after the previous one is evaluated only once the clock has stayed there for
// clockProbation. One result in the far future makes ingesters store all current samples out of order, which is slower.
const (
	maxClockJump   = 7 * 24 * time.Hour
	clockProbation = 10 * time.Minute
)

// distrustsClock reports whether the step t must wait. last is the previous step of this runner, or 0.
func (r *runner) distrustsClock(d *definition, last, t int64) bool {
	if last == 0 && r.records() { // Only groups with recording rules save a checkpoint at every step.
		last = r.progress.evaluated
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
func (r *runner) noteLeap(d *definition, t int64) {
	from := r.progress.evaluated
	if from == 0 && r.records() { // A new group must not record anything before its first step.
		return
	}
	if t-from > (clockProbation + r.evaluator.Group.Interval).Milliseconds() {
		r.leap = leap{from: from, to: t, version: d.fingerprint}
	}
}

// reportPause fails the rules of a group whose current step is not to be evaluated.
func (r *runner) reportPause(d *definition, reason error) {
	errs := r.evaluator.Fail(reason)
	r.ruler.metrics.failures.WithLabelValues(r.tenant).Add(float64(len(errs)))
	r.setStatus(d, r.ruler.opts.Now(), 0)
}

func (r *runner) setStatus(d *definition, at time.Time, seconds float64) {
	s := newGroupStatus(r.evaluator, at, seconds, r.quarantine(d))
	d.kind.describe(s)
	r.driver.describe(s)
	r.status.Store(s)
}

// awaitSenders waits for up to the query offset after an outage of this process, so that senders can reconnect. The
// step that is due lies within the outage, and evaluating it now would record an incomplete result for good. After the
// wait, it is filled as a gap instead. Groups that have alerts or have changed do not wait.
func (r *runner) awaitSenders(ctx context.Context) {
	g := r.evaluator.Group
	// The step that is due is at least two after the last complete one, so one or more have been skipped.
	missed := r.ruler.readyAt.Add(-g.Offset).Sub(time.UnixMilli(r.progress.evaluated)) >= 2*g.Interval
	changed := r.progress.version != g.Fingerprint()
	hasAlerts := len(g.Recording().Rules) < len(g.Rules)
	if changed || !missed || hasAlerts {
		return
	}
	// A clock that is set back ends the wait too.
	for r.ruler.opts.Now().Sub(r.ruler.readyAt).Abs() < min(g.Offset, r.ruler.cfg.Interval) && ctx.Err() == nil {
		sleep(ctx, reconcileInterval)
	}
}

// apply gives the evaluator the group to run for a definition, and returns it.
func (r *runner) apply(d *definition) *rules.Group {
	g := d.group
	if d.exemptRules != nil && r.quarantine(d) != nil {
		g = d.exemptRules
	}
	if g != r.evaluator.Group {
		r.evaluator.Update(g)
		if s := r.status.Load(); s != nil {
			r.setStatus(d, s.LastEvaluation, s.EvaluationTime)
		}
	}
	return g
}

// evalRules evaluates the rules at one step unless they are quarantined, and returns their errors.
func (r *runner) evalRules(ctx context.Context, d *definition, step rules.Steps) (errs []error) {
	r.syncRecord(ctx, d.version)
	version := d.version
	stopWatching := func() bool { return false }
	switch err := r.quarantine(d); {
	case err == nil:
		// An OOM kill leaves no trace, so watchMemory writes a crash record in advance if memory runs low. One such
		// record makes the group a suspect, and a second quarantines it.
		_, suspect := r.crashes.against(version)
		stopWatching = r.ruler.watchMemory(ctx, r.id, version, suspect)
	case d.exemptRules == nil:
		return r.evaluator.Fail(err)
	default:
		version = noVersion // The built-in alerts are never quarantined.
	}
	r.apply(d)
	panicked := r.ruler.guard(ctx, r.id, version, func(ctx context.Context) { errs = r.driver.eval(ctx, d, step) })
	if hasRecord := stopWatching(); hasRecord {
		r.setRecord(ctx, crashRecord{}) // The process has survived.
	}
	if panicked == nil {
		return errs
	}
	if version != noVersion {
		r.setRecord(ctx, crashRecord{Version: version, Reason: "its evaluation panicked at " + r.ruler.timestamp()})
	}
	return r.evaluator.Fail(panicked)
}

// evaluate evaluates one step, notifies the Alertmanagers and saves the state.
func (r *runner) evaluate(ctx context.Context, d *definition, step rules.Steps) {
	start := time.Now()
	r.evaluatingSince.Store(&start)
	defer r.evaluatingSince.Store(nil)
	r.store = r.ruler.write
	if step.Start <= r.progress.evaluated { // The previous owner has recorded it, possibly with other rules or flags.
		r.store = func(context.Context, promql.Matrix) error { return nil }
	}
	errs := r.evalRules(ctx, d, step)
	r.reportQuarantine(r.quarantine(d))
	if ctx.Err() != nil {
		return
	}

	took := time.Since(start)
	r.ruler.metrics.evaluations.WithLabelValues(r.tenant).Inc()
	r.ruler.metrics.failures.WithLabelValues(r.tenant).Add(float64(len(errs)))
	r.ruler.metrics.seconds.WithLabelValues(r.tenant).Add(took.Seconds())
	errorText := fmt.Sprint(errs)
	if len(errs) > 0 && errorText != r.lastError {
		r.log.Warn("failed to evaluate rules", "failed", len(errs), "err", errs[0])
	}
	r.lastError = errorText
	if interval := r.evaluator.Group.Interval; took > interval {
		r.log.Warn("evaluation took longer than its interval", "took", took, "interval", interval)
	}

	r.advance(d, step)
	if r.progress.failing || took > r.evaluator.Group.Interval {
		r.restore(ctx) // Another ruler may be doing better. This one must not contradict it.
	}
	r.setStatus(d, r.ruler.opts.Now(), took.Seconds())
	r.notify()
	r.save(ctx, false)
}

// advance records the progress of the group, and turns the steps that were left out into gaps.
func (r *runner) advance(d *definition, step rules.Steps) {
	p := &r.progress
	records := r.records()
	// A slow alert does not make the results of recording rules incomplete.
	failed := func(s *rules.State) bool { return rules.Retryable(s.Err) && (!s.Rule.Alerting || !records) }
	p.failing = slices.ContainsFunc(r.evaluator.States, failed)
	if step.Start > p.evaluated {
		r.driver.advance(d, step)
	}
	if !p.failing {
		p.takenOver = false
		p.evaluated = max(p.evaluated, step.Start)
	}
}

// records reports whether the group has recording rules.
func (r *runner) records() bool { return len(r.evaluator.Group.Recording().Rules) > 0 }

// delete resolves the group's alerts, removes its objects, and ends its series at the step after last.
func (r *runner) delete(ctx context.Context, last int64) {
	// Evaluating the group without its rules resolves their alerts, and yields the stale markers of their series.
	var markers promql.Matrix
	r.store = func(_ context.Context, m promql.Matrix) error {
		markers = append(markers, m...)
		return nil
	}
	empty := *r.evaluator.Group
	empty.Rules = nil
	end := time.UnixMilli(max(last, r.progress.evaluated)).Add(empty.Interval)
	r.evaluator.Update(&empty)
	step := rules.Steps{Start: end.UnixMilli(), End: end.UnixMilli(), Interval: empty.Interval.Milliseconds()}
	r.evaluator.Eval(ctx, step)
	r.notify()
	r.outbox.replace(nil) // Repeating the resolutions would end the alerts of a group that takes this one's place.
	r.reportQuarantine(nil)
	r.setRecord(ctx, crashRecord{})
	if err := r.deleteObjects(ctx); err != nil {
		r.log.Warn("failed to delete rule group checkpoint", "err", err)
	}
	r.done.Store(true) // The group may be created again.

	// If the rules have only moved to another group, its results come first, and the markers are rejected.
	wait := end.Add(empty.Offset + min(empty.Interval, time.Minute)).Sub(r.ruler.opts.Now())
	if len(markers) > 0 && sleep(ctx, wait) {
		if err := r.ruler.write(ctx, markers); err != nil {
			r.log.Warn("failed to end the series of a deleted group", "err", err)
		}
	}
}

// deleteObjects removes the group's checkpoint, and the crash record of its fills.
func (r *runner) deleteObjects(ctx context.Context) error {
	ctx, cancel := withBucketTimeout(ctx)
	defer cancel()
	objects := []string{checkpointPrefix + r.id, quarantinePrefix + r.id + fillSuffix}
	// Do not delete objects in the format of a newer release.
	if err := format.CheckObjects(ctx, r.ruler.opts.Bucket, objects...); err != nil {
		return err
	}
	return bucket.Delete(ctx, r.ruler.opts.Bucket, objects...)
}

// shedError means that ingesters have refused some results for now, and stored the others.
type shedError struct{ refused *series.Rejections }

func (e shedError) Error() string { return e.refused.Error() }

// write stores results. After a takeover, some are already stored, so conflicts are not errors.
func (r *Ruler) write(ctx context.Context, m promql.Matrix) error {
	name, _ := tenant.FromContext(ctx)
	rejected, err := r.opts.Write(ctx, name, m)
	if err != nil {
		return err
	}
	if rejected.Count(series.ReasonRetryLater) > 0 {
		return series.Errorf(series.Unavailable, "write rule results: %w", shedError{refused: rejected})
	}
	n := 0
	rejected.Each(func(reason series.Reason, count int) {
		if reason != series.ReasonConflict {
			n += count
		}
	})
	if n > 0 {
		return fmt.Errorf("results were rejected: %w", rejected)
	}
	return nil
}
