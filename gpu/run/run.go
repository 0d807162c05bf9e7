// Package run is the last stage of the GPU model. It follows each run from its start to its end, and says how much of
// its time became progress (account.go). It changes no bill.
//
// A run is one Slurm job or Kubernetes workload, with its restarts. An attempt is its part from one start to the next.
package run

import (
	"cmp"
	"strconv"
	"time"

	"github.com/varvedb/varve/gpu/allocation"
	"github.com/varvedb/varve/gpu/failure"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/gpu/output"
	"github.com/varvedb/varve/gpu/progress"
	"github.com/varvedb/varve/gpu/source"
)

// Values of the label "state" of MetricInfo. Any other is a scheduler's word for an end, in lower case.
const (
	Running   = "running"
	Requeued  = "requeued"
	Ended     = "unknown" // It has released its GPUs, and no scheduler says why.
	Completed = "completed"

	nodeFailed = "node_fail"
	preempted  = "preempted"
)

// How long a run without GPUs is remembered, unless its scheduler has requeued it.
const (
	restartWithin = time.Hour
	resumeWithin  = 24 * time.Hour // If its Job still exists. Kueue preempts a Job by deleting its pods.
)

// outcomeWithin is how long a scheduler may take to say how a run has ended.
const outcomeWithin = 5 * time.Minute

// run is what is remembered of a run.
type run struct {
	allocation.Workload
	id    string   // Tells the run from other runs of the same name; see runOf.
	owner []string // The labels of its workload in the ledger.
	state string

	title, queue string
	serves       bool // It has been seen to be a server; see isService.
	beganUnnamed bool // Its cluster has got a name only since its start.

	// One of its last pods and nodes, by which its end is recognized.
	holder, node string
	failure      string // The ID of a failure that has hit it since it last made progress.

	// These are in Unix seconds, and 0 if they are unknown.
	start, end  float64
	created     float64 // When its Kubernetes Job or its only pod was created.
	released    float64 // The step at which it was last found to have given up its GPUs.
	lastPresent float64 // The last step at which it held a GPU, may have held one, or waited for one.
	interrupted float64 // The step of an interruption that has yet to be recorded; see recordInterruption.

	attempt
	account account
}

// attempt is the state of a run that a restart discards.
type attempt struct {
	since       float64 // Its first step.
	scheduledAt float64 // The latest start that its scheduler has stated for any of its holders.
	movedAt     float64 // The last step at which its count rose or it hung, or else its first step.
	unsaved     float64 // Its busy GPU-seconds since its last training checkpoint, or else since its first iteration.

	hasWorked     bool // A GPU has been busy.
	isInterrupted bool // An interruption has been counted, and the run has not recovered.
	isLate        bool // At the last step with a count, the next iteration was overdue.
}

// isService reports whether the run only serves. A count of iterations or training checkpoints makes it a job.
func (r *run) isService() bool {
	return r.serves && !r.account.countsIterations && !r.account.countsCheckpoints
}

// hasJobController reports whether the run is known to be a Kubernetes Job or the like, which outlives its pods.
func (r *run) hasJobController() bool { return r.created != 0 && r.holder != r.Name }

// Input holds the results of the earlier stages.
type Input struct {
	Holdings ledger.Holdings
	Hosts    map[source.NodeKey]*allocation.Host
	Progress *progress.Tracker
	Failures *failure.Tracker
}

// Tracker holds the state of the stage.
type Tracker struct {
	step *source.Step
	runs map[allocation.Workload]*run

	// These are valid for one step.
	in           Input
	out          *output.Writer
	now, seconds float64                              // Its time and its length.
	waiting      map[source.WorkloadKey][]*source.Row // See waitingPods.
}

// New returns the state before the first step.
func New(step *source.Step) *Tracker {
	return &Tracker{step: step, runs: map[allocation.Workload]*run{}}
}

// Run brings the runs up to the current step, and adds the stage's series and its part of the model checkpoint to out.
func (t *Tracker) Run(in Input, out *output.Writer) {
	t.in = in
	t.out = out
	t.waiting = nil
	t.now = source.Seconds(t.step.Time)
	t.seconds = source.Seconds(t.step.Length())
	for key, h := range in.Holdings {
		t.hold(key, h, in.Progress.Of(key))
	}
	for key, r := range t.runs {
		if in.Holdings[key] == nil && r.state != Completed {
			t.release(r)
		}
		if !t.mayGoOn(r) {
			t.forget(r)
			continue
		}
		if t.failureOf(r) != "" || t.now-r.interrupted >= t.lag() {
			t.recordInterruption(r)
		}
		t.recordBookings(r)
		r.save(out)
	}
}

// lag returns how many seconds apart a run's trainer, its GPUs and its scheduler may show the same event.
func (t *Tracker) lag() float64 { return 2 * t.seconds }

// forget records what is left of a run. The caller must have booked the run's open time.
func (t *Tracker) forget(r *run) {
	t.recordInterruption(r)
	t.recordBookings(r)
	delete(t.runs, r.Workload)
}

// mayGoOn reports whether a run is worth remembering.
func (t *Tracker) mayGoOn(r *run) bool {
	absence := t.now - r.lastPresent
	if absence <= restartWithin.Seconds() {
		return r.state != Completed || r.hasJobController() // A Job may have further pods to run.
	}
	stillExists := r.hasJobController() && t.createdAt(r.Workload) == r.created
	return stillExists && r.state != Completed && absence <= resumeWithin.Seconds()
}

// runOf returns the run of a workload that holds GPUs, which may be a new one.
func (t *Tracker) runOf(key allocation.Workload, h *ledger.Holding, s schedule) *run {
	if known := t.runs[key]; known != nil {
		if !known.hasLostNameTo(s) {
			return known
		}
		if known.state == Running {
			known.state = Ended
		}
		known.endUnexplained()
		t.recordState(known, "")
		t.forget(known)
	}

	r := &run{Workload: key, state: Running, start: t.now - t.seconds}
	t.beginAttempt(r)
	// Slurm's IDs are unique, but Kubernetes' names are used again, so those runs also get a time. A replicated service
	// is one run for as long as it keeps its name.
	if !key.IsJob() && !h.Owner.IsService {
		r.id = strconv.FormatInt(int64(cmp.Or(s.created, s.firstStart, t.now)), 10)
	}
	t.runs[key] = r
	return r
}

func (t *Tracker) beginAttempt(r *run) {
	r.attempt = attempt{since: t.now, movedAt: t.now}
	r.account.restart()
}

// hold follows a run through a step in which its workload has GPUs.
func (t *Tracker) hold(key allocation.Workload, h *ledger.Holding, p progress.Status) {
	s := t.scheduleOf(key, h.Holders)
	r := t.runOf(key, h, s)
	isRescheduled := t.wasRescheduled(r, s)
	isNextTask := isRescheduled && t.hasSucceeded(r) // This asks about the previous holder.
	r.describe(h, s, p)
	r.account.observe(p, h.Total(), t.seconds)

	switch {
	case isNextTask: // For example, an indexed Job goes on to its next index. Nothing is lost.
		r.finish()
		r.account.mark = 0
		t.beginAttempt(r)
	case isRescheduled:
		r.account.cutOff(Unfinished)
		t.interrupt(r)
		t.beginAttempt(r)
	case p.Move == progress.Fell:
		t.restartInPlace(r, p)
	case p.Move == progress.Began: // Any earlier count of this attempt was of another kind.
		r.account.restart()
	case p.Move == progress.Switched:
		r.finish()
		r.account.resetMark()
		r.account.restart()
	case h.IsBlocked():
		// If the job counts iterations, its count will show whether it has to start again.
		if r.hasWorked && !r.account.countsIterations {
			t.interrupt(r)
		}
	// The ledger goes on booking a node that has just died, and a job is busy while it starts again. So only iterations
	// show that a job which counts them has recovered.
	case p.Advanced() || (h.Busy > 0 && !r.account.countsIterations):
		r.isInterrupted = false
		r.failure = ""
	}
	t.noteStart(r, s)
	r.state = Running
	r.end = t.now
	r.lastPresent = t.now

	t.book(r, h, p)
	t.recordHolding(r, h, p)
}

// describe notes what a step says about a run.
func (r *run) describe(h *ledger.Holding, s schedule, p progress.Status) {
	r.owner = h.Owner.AppendWorkloadLabels(r.owner[:0])
	r.holder = h.Owner.Key.Name
	r.node = ""
	for node := range h.Nodes {
		r.node = max(r.node, node)
	}
	r.title = cmp.Or(s.title, r.title)
	r.queue = cmp.Or(s.queue, r.queue)
	r.created = cmp.Or(r.created, s.created)
	r.failure = cmp.Or(r.failure, h.Failure)
	r.serves = r.serves || h.Owner.IsService || (p.Serves && !r.hasJobController())
	if p.CountsIterations {
		r.isLate = p.IsLate
	}
}

// restartInPlace follows a count that has fallen, although the scheduler states no new start.
func (t *Tracker) restartInPlace(r *run, p progress.Status) {
	a := &r.account
	// After a quick requeue, the count of the previous attempt lingers, and may even rise once more.
	if hasOwnCount := a.stage >= risen || r.movedAt > r.since+t.lag(); !hasOwnCount {
		a.restart()
		return
	}
	if a.stage == counted { // The job has come up again since its last interruption, although its count has not risen.
		r.isInterrupted = false
	}
	a.suspend(Unfinished, min(p.Count, a.stride))
	a.restart()
	t.interrupt(r)
	r.attempt = attempt{since: t.now, movedAt: t.now, scheduledAt: r.scheduledAt, isInterrupted: true}
}

// hasLostNameTo reports whether a newer Kubernetes Job or pod, which s describes, has taken the run's name.
func (r *run) hasLostNameTo(s schedule) bool {
	if r.state == Completed {
		return s.created != r.created
	}
	return r.created != 0 && s.created > r.created
}

// hasSucceeded reports whether a run's last holder has finished its work.
func (t *Tracker) hasSucceeded(r *run) bool {
	state, _ := t.outcomeOf(r)
	return r.state == Completed || state == Completed
}

// wasRescheduled reports whether a run has got its GPUs anew.
func (t *Tracker) wasRescheduled(r *run, s schedule) bool {
	if s.firstStart != 0 && r.scheduledAt != 0 {
		return s.firstStart > r.scheduledAt
	}
	mayBeMissedScrape := r.state == Ended && t.now-r.lastPresent <= t.lag()
	return r.state != Running && !mayBeMissedScrape
}

// noteStart follows what the scheduler says about the start of an attempt.
func (t *Tracker) noteStart(r *run, s schedule) {
	// One step may mix the series of two scrapes. A fresh start may lack its submission, and a pod that seems to join
	// the attempt may be about to replace it.
	isFresh := t.now-s.lastStart < t.lag()
	if r.scheduledAt != 0 {
		if !isFresh {
			r.scheduledAt = max(r.scheduledAt, s.lastStart)
		}
		r.released = 0 // The run has only missed some scrapes, if anything.
		return
	}
	hasWaited := r.end < t.now-t.seconds
	awaitsSubmission := isFresh && hasWaited && s.submitted == 0
	if s.firstStart == 0 || awaitsSubmission {
		return
	}
	r.scheduledAt = s.lastStart
	t.endWait(r, s)
}

// endWait records how long a run has waited for its current attempt.
func (t *Tracker) endWait(r *run, s schedule) {
	// Under Kueue or Volcano, a workload has no pods while it waits. The wait begins when its controller is created, or
	// has lost its previous pods.
	submitted := s.submitted
	created := cmp.Or(s.created, t.controllerCreated(r))
	if isFirstAttempt := r.since <= r.start+t.seconds; isFirstAttempt {
		r.start = s.firstStart
		submitted = cmp.Or(created, submitted)
	} else if created != 0 && r.released != 0 {
		submitted = min(submitted, max(created, r.released))
	}
	r.released = 0
	isLowerBound := created == 0 && !r.IsJob() && !r.isService()
	if submitted == 0 || submitted > s.firstStart {
		return
	}
	// If time ranges are computed independently, the computation of each range discovers the runs that are under way. So
	// the run's wait has a series for each start, and only a recent start adds to the amounts. A pod has started before
	// its image is pulled.
	wait := s.firstStart - submitted
	start := strconv.FormatInt(int64(s.firstStart), 10)
	t.out.AddTotal(MetricAttemptWait, wait, r.labels("attempt", start, "lower_bound", output.Flag(isLowerBound))...)
	if t.now-s.firstStart <= t.seconds+progress.MaxStartup.Seconds() {
		t.out.AddTotal(TeamWaitSeconds, wait, ofTeam(r.labels())...)
		t.out.AddTotal(TeamWaits, 1, ofTeam(r.labels())...)
	}
}

// release follows a run that has no GPUs. Its scheduler may take some steps to say why.
func (t *Tracker) release(r *run) {
	before, openBefore := r.state, r.account.unbooked()
	t.updateOutcome(r)
	isNews := r.state != before
	hasJustFailed := t.now-r.released <= t.lag() && t.failureOf(r) != ""
	isEvicted := r.state == Requeued || r.state == nodeFailed || r.state == preempted
	switch {
	case r.state == Completed:
		r.finish()
	case isEvicted || hasJustFailed:
		r.account.cutOff(Unfinished)
		t.interrupt(r)
	case r.state != Running && r.state != Ended: // For example, it has crashed or timed out.
		r.account.cutOff(Unfinished)
	case t.now-r.end >= outcomeWithin.Seconds():
		r.endUnexplained()
	}
	if isNews || r.account.unbooked() != openBefore {
		t.recordState(r, "")
	}
}

// updateOutcome brings the state of a run without GPUs up to date.
func (t *Tracker) updateOutcome(r *run) {
	state, end := t.outcomeOf(r)
	if r.state == Running {
		host := t.in.Hosts[source.NodeKey{Cluster: r.Cluster, Node: r.node}]
		isOutOfSight := host != nil && host.Reporting == 0 && !host.Down
		if isOutOfSight && state == Ended && t.failureOf(r) == "" {
			r.lastPresent = t.now
			return
		}
		r.released = t.now
	}
	if state == Requeued {
		r.lastPresent = t.now
	}
	isForgottenByScheduler := state == Ended && r.state != Running && r.state != Requeued
	if state != r.state && !isForgottenByScheduler {
		r.state = state
		r.end = cmp.Or(end, r.end)
	}
}

// failureOf returns the ID of the failure that would explain an interruption of a run, or "".
func (t *Tracker) failureOf(r *run) string {
	return cmp.Or(r.failure, t.in.Failures.FailureOf(r.Workload))
}

// interrupt counts an interruption, however many signs there are of it.
func (t *Tracker) interrupt(r *run) {
	if r.isInterrupted || r.isService() {
		return
	}
	t.recordInterruption(r)
	r.interrupted = t.now
	r.isInterrupted = true
}
