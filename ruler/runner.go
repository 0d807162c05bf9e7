package ruler

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cespare/xxhash/v2"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/notifier"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/util/strutil"

	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
)

const (
	// resendInterval is how often firing alerts are renewed, whether or not their rules can be evaluated. Alertmanager
	// resolves them after alertValidity, which allows for a takeover and two lost requests.
	resendInterval = time.Minute
	alertValidity  = 5 * time.Minute
	// linger is how long the GPU model is recorded after the last GPU has stopped reporting. Ingesters accept samples
	// that are an hour older than the tenant's newest even without an out-of-order window.
	linger = 45 * time.Minute
	// tenantLabel keeps the alerts of different tenants apart in Alertmanager.
	tenantLabel = "varve_tenant"
)

// runner evaluates one group on its schedule.
type runner struct {
	*Ruler
	id, tenant string
	log        *slog.Logger
	stop       context.CancelFunc
	done       atomic.Bool

	wanted  atomic.Pointer[definition] // Nil once the group has been deleted.
	changed chan struct{}
	status  atomic.Pointer[groupStatus] // Nil until the first evaluation.
	gaps    gapList

	// Only the goroutine of run uses these.
	evaluator *rules.Evaluator
	progress  progress
	resolved  []*notifier.Alert // Since the last evaluation. The alerts of removed rules appear nowhere else.
	lastError string
	store     func(context.Context, promql.Matrix) error

	sendMu   sync.Mutex
	outgoing []*notifier.Alert // As of the last evaluation.
	sentAt   time.Time
}

func newRunner(r *Ruler, id string, d definition, stop context.CancelFunc) *runner {
	run := &runner{
		Ruler: r, id: id, tenant: d.tenant, stop: stop, changed: make(chan struct{}, 1),
		log: r.opts.Logger.With("tenant", d.tenant, "file", d.group.File, "group", d.group.Name),
	}
	run.wanted.Store(&d)
	run.store = run.write
	run.evaluator = rules.NewEvaluator(d.group, rules.Env{
		Query: r.query, Linger: linger, Live: true, Hold: 2 * r.cfg.Interval, ExternalURL: r.cfg.ExternalURL,
		Append: func(ctx context.Context, _ *rules.Rule, m promql.Matrix) error { return run.store(ctx, m) },
		OnResolve: func(rule *rules.Rule, a rules.Alert) {
			run.resolved = append(run.resolved, run.notification(rule, &a))
		},
	})
	return run
}

// update replaces the group's definition. Nil deletes the group.
func (r *runner) update(d *definition) {
	if old := r.wanted.Load(); old == d || old != nil && d != nil && old.fingerprint == d.fingerprint {
		return
	}
	r.wanted.Store(d)
	select {
	case r.changed <- struct{}{}:
	default:
	}
}

func (r *runner) run(ctx context.Context) {
	defer r.done.Store(true)
	var wg sync.WaitGroup
	defer wg.Wait()
	defer r.stop()
	r.restore(ctx)
	wg.Go(func() { r.renewAlerts(ctx) }) // The other rulers count on this one even while it cannot query yet.
	if !r.waitReady(ctx) {
		return
	}
	wg.Go(func() { r.catchUp(ctx) })
	for last := int64(0); ctx.Err() == nil; {
		d, g := r.wanted.Load(), r.evaluator.Group
		if d == nil {
			r.delete(ctx, last)
			return
		}
		if d.group != g {
			g = d.group
			r.evaluator.Update(g)
			if s := r.status.Load(); s != nil {
				r.status.Store(newGroupStatus(r.evaluator, s.LastEvaluation, s.EvaluationTime))
			}
		}
		// Spread the groups, but not over their whole interval, which would delay alerts.
		interval := g.Interval.Milliseconds()
		delay := g.Offset.Milliseconds() + int64(xxhash.Sum64String(r.id)%uint64(min(interval, 60_000)/4))
		now := r.opts.Now().UnixMilli()
		if t := (now - delay) / interval * interval; t > last {
			missed := last > 0 && t > last+interval
			if missed {
				r.metrics.missed.WithLabelValues(r.tenant).Add(float64((t-last)/interval - 1))
			}
			if missed || !r.progress.restored && last > 0 {
				r.restore(ctx)
			}
			// The previous owner's clock may be ahead. An earlier step would undo the changes of its alerts.
			last = max(t, r.progress.evaluated/interval*interval)
			r.evaluate(ctx, rules.Steps{Start: last, End: last, Interval: interval})
			continue
		}
		select {
		case <-ctx.Done():
		case <-r.changed:
		case <-time.After(time.Duration(interval-(now-delay)%interval) * time.Millisecond):
		}
	}
	r.save(context.WithoutCancel(ctx), true)
}

// evaluate evaluates one step, notifies the Alertmanagers and saves the state.
func (r *runner) evaluate(ctx context.Context, step rules.Steps) {
	start := time.Now()
	errs := r.evaluator.Eval(ctx, step)
	if ctx.Err() != nil {
		return
	}
	took := time.Since(start)
	r.metrics.evaluations.WithLabelValues(r.tenant).Inc()
	r.metrics.failures.WithLabelValues(r.tenant).Add(float64(len(errs)))
	r.metrics.seconds.WithLabelValues(r.tenant).Add(took.Seconds())
	if text := fmt.Sprint(errs); len(errs) > 0 && text != r.lastError {
		r.log.Warn("failed to evaluate rules", "failed", len(errs), "err", errs[0])
	}
	r.lastError = fmt.Sprint(errs)
	if r.advance(step); r.progress.failing || took > r.evaluator.Group.Interval {
		r.restore(ctx) // Another ruler may be doing better. This one must not contradict it.
	}
	r.status.Store(newGroupStatus(r.evaluator, r.opts.Now(), took.Seconds()))
	r.notify()
	r.save(ctx, false)
}

// advance records the progress of the group. The steps since the last complete one become a gap.
func (r *runner) advance(step rules.Steps) {
	p, records := &r.progress, r.records()
	// A slow alert does not make the results of recording rules incomplete.
	failed := func(s *rules.State) bool { return rules.Retryable(s.Err) && (!s.Rule.Alerting || !records) }
	if p.failing = slices.ContainsFunc(r.evaluator.States, failed); p.failing {
		return
	}
	// The gap includes this step, at which only a catch-up knows which of the previous owner's series have ended.
	interrupted := p.takenOver || step.Start > p.evaluated+step.Interval
	if records && r.evaluator.Idle == nil && interrupted && p.evaluated > 0 && step.Start > p.evaluated {
		r.gaps.add(gap{p.evaluated + 1, step.Start})
	}
	p.takenOver, p.evaluated = false, max(p.evaluated, step.Start)
}

// records reports whether the group has recording rules.
func (r *runner) records() bool {
	return slices.ContainsFunc(r.evaluator.Group.Rules, func(rule *rules.Rule) bool { return !rule.Alerting })
}

// delete resolves the group's alerts, removes its checkpoint, and ends its series at the step after last.
func (r *runner) delete(ctx context.Context, last int64) {
	var markers promql.Matrix
	r.store = func(_ context.Context, m promql.Matrix) error { markers = append(markers, m...); return nil }
	empty := *r.evaluator.Group
	empty.Rules = nil
	end := time.UnixMilli(max(last, r.progress.evaluated)).Add(empty.Interval)
	r.evaluator.Update(&empty)
	r.evaluator.Eval(ctx, rules.At(end.UnixMilli()))
	r.notify()
	r.sendMu.Lock()
	r.outgoing = nil // Repeating the resolutions would end the alerts of a group that takes this one's place.
	r.sendMu.Unlock()
	deleteCtx, cancel := context.WithTimeout(ctx, bucketTimeout)
	defer cancel()
	err := r.opts.Bucket.Delete(deleteCtx, checkpointPrefix+r.id)
	if err != nil && !r.opts.Bucket.IsObjNotFoundErr(err) {
		r.log.Warn("failed to delete checkpoint", "err", err)
	}
	r.done.Store(true) // The group may be created again.
	// If the rules have only moved to another group, its results come first, and the markers are rejected.
	wait := end.Add(empty.Offset + min(empty.Interval, time.Minute)).Sub(r.opts.Now())
	if len(markers) > 0 && sleep(ctx, wait) {
		if err := r.write(ctx, markers); err != nil {
			r.log.Warn("failed to end the series of a deleted group", "err", err)
		}
	}
}

// write stores results. After a takeover, some are already stored, so conflicts are not errors.
func (r *runner) write(ctx context.Context, m promql.Matrix) error {
	rejected, err := r.opts.Write(ctx, r.tenant, m)
	if err != nil {
		return err
	}
	n := 0
	rejected.Each(func(reason series.Reason, count int) {
		if reason != series.ReasonConflict {
			n += count
		}
	})
	switch {
	case rejected.Has(series.ReasonTooOld):
		return fmt.Errorf("%w: %w", errTooOld, rejected)
	case n > 0:
		return fmt.Errorf("results were rejected: %w", rejected)
	}
	return nil
}

var errTooOld = errors.New("results are too old for the ingesters")

// notify sends the firing and recently resolved alerts.
func (r *runner) notify() {
	r.sendMu.Lock()
	defer r.sendMu.Unlock()
	r.outgoing, r.resolved = mergeAlerts(r.resolved, r.notifications()), nil
	r.send()
}

func (r *runner) notifications() (alerts []*notifier.Alert) {
	for _, s := range r.evaluator.States {
		for _, a := range s.Alerts {
			if a.FiredAt != 0 {
				alerts = append(alerts, r.notification(s.Rule, a))
			}
		}
	}
	return alerts
}

// mergeAlerts returns one alert for each label set. Rules that differ only in their thresholds can share labels, and
// then an alert that fires takes precedence over one that has resolved.
func mergeAlerts(lists ...[]*notifier.Alert) (merged []*notifier.Alert) {
	index := map[uint64]int{}
	for _, list := range lists {
		for _, a := range list {
			if i, ok := index[a.Hash()]; !ok {
				index[a.Hash()], merged = len(merged), append(merged, a)
			} else if a.EndsAt.IsZero() {
				merged[i] = a
			}
		}
	}
	return merged
}

// notification converts an alert. Its EndsAt is zero while it fires.
func (r *runner) notification(rule *rules.Rule, a *rules.Alert) *notifier.Alert {
	b := labels.NewBuilder(a.Labels).Del(tenantLabel)
	if r.tenant != r.cfg.DefaultTenant {
		b.Set(tenantLabel, r.tenant)
	}
	n := &notifier.Alert{
		Labels: b.Labels(), Annotations: a.Annotations, StartsAt: time.UnixMilli(a.FiredAt),
		GeneratorURL: r.cfg.ExternalURL.String() + strutil.TableLinkForExpression(rule.Expr.String()),
	}
	if a.ResolvedAt != 0 {
		n.EndsAt = time.UnixMilli(min(a.ResolvedAt, r.opts.Now().UnixMilli()))
	}
	return n
}

// send queues r.outgoing. The caller must hold r.sendMu.
func (r *runner) send() {
	r.sentAt = time.Now()
	alerts := make([]*notifier.Alert, len(r.outgoing))
	for i, a := range r.outgoing {
		if alerts[i] = new(*a); a.EndsAt.IsZero() {
			alerts[i].EndsAt = r.opts.Now().Add(alertValidity)
		}
	}
	r.sender.Send(alerts...)
}

// renewAlerts keeps alerts from expiring while an evaluation hangs, and between those of a group with a long interval.
func (r *runner) renewAlerts(ctx context.Context) {
	for sleep(ctx, resendInterval/4) {
		r.sendMu.Lock()
		if age := time.Since(r.sentAt); age > 2*resendInterval { // The process was frozen.
			r.postponeRenewal()
		} else if age > resendInterval {
			r.send()
		}
		r.sendMu.Unlock()
	}
}

// postponeRenewal gives an evaluation time to go first, because the alerts may have resolved in the meantime. The
// caller must hold r.sendMu.
func (r *runner) postponeRenewal() { r.sentAt = time.Now().Add(-resendInterval / 2) }
