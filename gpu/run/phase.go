package run

import (
	"math"

	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/gpu/progress"
)

// book tells a run's account what has happened at a step in which the run holds GPUs.
func (t *Tracker) book(r *run, h *ledger.Holding, p progress.Status) {
	a := &r.account
	if r.isService() { // A server has no metrics until it has loaded its model, so that time may still be open.
		a.bookAll(Serving)
		a.book(Serving, h.Total())
		r.movedAt = t.now
		return
	}

	a.collect(h)
	// A job without a count may have crashed right after a training checkpoint, and be starting again. In a job without
	// metrics of training checkpoints, any pause may be a save.
	mayLoseTime := !p.CountsIterations || !a.countsCheckpoints || p.MayRepeat || h.LooksHung
	a.open.isSuspect = a.open.isSuspect || mayLoseTime
	r.hasWorked = r.hasWorked || h.Busy > 0
	if p.Move != progress.Still && p.Count > a.count {
		a.advance(p.Count, h.Clocks.Lowest)
		r.movedAt = t.now
	}
	if a.stage != uncounted || !a.countsIterations {
		r.unsaved += h.Busy
	}
	if p.Saved {
		r.unsaved = 0
		a.open.saved = min(a.open.busy, a.open.total()-math.Round(a.saving))
	}

	// A hang does not count toward the hour after which open time is presumed productive.
	if a.stage == steady && (h.IsBlocked() || h.IsStalled()) {
		r.movedAt = t.now
	}
	isOverdue := t.now-r.movedAt >= progress.MaxStartup.Seconds()
	hasNotBegun := !r.hasWorked && a.stage == uncounted
	switch {
	case h.IsBlocked():
		a.suspend(Blocked, a.stride)
	case h.IsStalled():
		a.suspend(Stalled, a.stride)
	case p.IsStopped:
		a.suspend(Idle, a.stride)
	case isOverdue && hasNotBegun:
		a.bookAll(Idle)
	case isOverdue:
		productive := a.presume() // This can add to doubtful too.
		a.doubtful += productive
	case hasNotBegun:
		a.extendStartup()
	}
}

// finish books the open time of a run that has completed its task, or one of several.
func (r *run) finish() {
	a := &r.account
	isSuspect := a.open.isSuspect
	productive := a.presume()
	switch {
	case a.stage != steady:
		a.doubtful += productive
	case isSuspect:
		a.doubt(productive)
	default: // A job exits before a scrape can show its last training checkpoint.
		a.doubt(min(productive, r.unsaved))
	}
}

// endUnexplained books the open time of a run that is gone, and whose scheduler does not say whether it has succeeded.
func (r *run) endUnexplained() {
	if r.isLate {
		r.account.cutOff(Unfinished)
	} else {
		r.account.doubt(r.account.presume())
	}
}

// Values of the label "upper_bound" of MetricInfo. Each is a reason why the productive time may be too high.
const (
	BoundNoGlobalStep = "no_global_step" // Redone work is unknown.
	BoundReset        = "count_reset"    // The count began again, with either the same work or another task.
	BoundNoSuccess    = "no_success"     // The work since the last training checkpoint may be lost.
	BoundBelowMark    = "below_mark"     // The run has not made up for its last interruption.
	BoundUnexplained  = "unexplained"    // Some busy time counts as productive although no iterations account for it.
)

// upperBound returns why a job's goodput is only an upper bound, or "".
func (r *run) upperBound() string {
	a := &r.account
	switch {
	case r.isService():
		return ""
	case !a.hasGlobalStep:
		return BoundNoGlobalStep
	case a.hasResetMark:
		return BoundReset
	case r.state != Running && r.state != Completed:
		return BoundNoSuccess
	case a.count < a.mark:
		return BoundBelowMark
	case a.doubtful > 2*a.heldPerStep:
		return BoundUnexplained
	}
	return ""
}
