package run

import (
	"math"
	"time"

	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/gpu/progress"
)

// Each step books a run's time by what is known then. What that time was good for often shows only later: a pause
// turns out to be a checkpoint or a hang, and work is lost. The later step then moves it, by booking a negative amount
// in one phase and the same amount in another. Recorded steps thus never change, and every step adds up.

// Values of the label "phase". Goodput is the productive share of all but Serving.
const (
	Starting      = "starting"
	Productive    = "productive"
	Checkpointing = "checkpointing"
	Redone        = "redone" // The work between the last checkpoint and an interruption.
	Idle          = "idle"
	Stalled       = "stalled"
	Blocked       = "blocked"
	Serving       = "serving" // All time of a service.
)

// Phases returns the phases of a job, in their usual order.
func Phases() []string {
	return []string{Starting, Productive, Checkpointing, Redone, Idle, Stalled, Blocked}
}

func (t *Tracker) addTo(r *run, phase string, seconds float64) {
	if seconds != 0 {
		t.add(r, phaseSeconds, seconds, "phase", phase)
	}
}

func (t *Tracker) move(r *run, from, to string, seconds float64) {
	t.addTo(r, from, -seconds)
	t.addTo(r, to, seconds)
}

// book divides the current step of a run into phases.
func (t *Tracker) book(r *run, h *ledger.Holding, p progress.Status) {
	if r.isService() {
		t.addTo(r, Serving, h.Total())
		if !h.Owner.IsService { // See rebookStartup.
			r.starting += h.Total()
		}
		return
	}
	t.noteProgress(r, h, p)
	if t.isStarting(r, h, p) {
		t.addTo(r, Starting, h.Total())
		r.starting += h.Total()
	} else {
		t.bookByState(r, h, p)
	}
	if p.EarlyWork > 0 {
		t.bookEarlyWork(r, p)
	}
	if p.Saved {
		t.bookCheckpoint(r, h, p)
	}
	t.bookLostWork(r)

	// Without metrics for that long, it may have iterated and saved any number of times.
	isUnobserved := r.unobserved > progress.MaxStartup.Seconds()
	if isUnobserved {
		r.unsaved = 0
	}
	if p.Advanced() || p.Saved || isUnobserved {
		r.pausedProductive = 0
		r.pausedIdle = 0
	}
}

// noteProgress brings what is known about a job's work up to the current step.
func (t *Tracker) noteProgress(r *run, h *ledger.Holding, p progress.Status) {
	if p.CountsIterations || p.CountsCheckpoints {
		r.unobserved = 0
		r.isLate = p.IsLate
	} else if h.Busy > 0 {
		r.unobserved += t.seconds
	}
	if p.Advanced() || p.IsFirstCount {
		r.hasOwnCount = true
	}
	if p.Advanced() && !r.hasIterated {
		t.extendStartup(r)
		r.hasIterated = true
	}
	if p.Advanced() {
		r.recoverSavedWork(p)
	}
	if works := p.Advanced() || (h.Busy > 0 && !p.CountsIterations); works {
		r.hasWorked = true
	}
	// The ledger goes on booking a node that has just died, and a job is busy while it starts again. So only iterations
	// show that a job which counts them has recovered.
	if hasRecovered := p.Advanced() || (h.Busy > 0 && !r.countsIterations); hasRecovered && !h.IsBlocked() {
		r.isInterrupted = false
		r.failure = ""
	}
}

// rebookStartup moves the time of a run that has turned out to be a service, or none. A server has no metrics until it
// has loaded its model, and a job of reinforcement learning reports requests before its first iteration.
func (t *Tracker) rebookStartup(r *run, h *ledger.Holding) {
	t.extendStartup(r)
	if r.starting == 0 {
		return
	}
	toJobs := r.starting
	if r.isService() {
		toJobs = -r.starting
	}
	t.move(r, Serving, Starting, toJobs)
	gpusPerNode := h.Total() / t.seconds / float64(len(h.Nodes))
	t.add(r, nodeSeconds, toJobs/gpusPerNode)
}

// extendStartup counts the current pause as starting. A run's GPUs may have been warming up before it had metrics.
func (t *Tracker) extendStartup(r *run) {
	r.starting += r.pausedProductive + r.pausedIdle
	t.reclassifyPause(r, Starting)
	t.move(r, Idle, Starting, r.pausedIdle)
	r.pausedIdle = 0
}

// bookUnseenStartup moves the busy time for which a job that has restarted in place was without metrics.
func (t *Tracker) bookUnseenStartup(r *run, h *ledger.Holding) {
	seconds := min(r.pausedProductive, r.unobserved*h.Total()/t.seconds)
	t.move(r, Productive, Starting, seconds)
	r.pausedProductive -= seconds
	r.unsaved -= seconds
}

// bookEarlyWork takes the first iterations out of the startup, which has lasted until they were reported.
func (t *Tracker) bookEarlyWork(r *run, p progress.Status) {
	seconds := min(r.starting, math.Round(p.EarlyWork*r.peakBusy/t.seconds))
	t.move(r, Starting, Productive, seconds)
	r.starting = 0
	if !p.HasSaved {
		r.unsaved += seconds
	}
}

// maxFinalSave is the longest pause at the end of a job that is taken for a checkpoint, and not for an evaluation.
const maxFinalSave = 10 * time.Minute

// bookFinalPause judges the time after the last iteration of a run that has released its GPUs. If its user has canceled
// it, that was a hang. But its scheduler may say later that it has succeeded.
func (t *Tracker) bookFinalPause(r *run) {
	if wasObserved := r.unobserved <= 2*t.seconds; r.isLate && wasObserved && r.hasIterated {
		r.finalPause += r.pausedProductive
		t.reclassifyPause(r, Stalled)
	}
	if r.state != Completed {
		return
	}
	// A job that succeeds has saved its work, although it may have exited before a scrape could show that.
	hasSavedUnseen := r.countsCheckpoints && r.unsaved > 0
	gpus := r.peakBusy / t.seconds
	if hasSavedUnseen && r.finalPause <= gpus*maxFinalSave.Seconds() {
		t.move(r, Stalled, Checkpointing, r.finalPause)
	} else {
		t.move(r, Stalled, Productive, r.finalPause)
	}
	r.finalPause = 0
}

func (t *Tracker) isStarting(r *run, h *ledger.Holding, p progress.Status) bool {
	if p.CountsIterations {
		return !r.hasIterated && !p.IsStopped && h.Stalled == 0
	}
	return !r.hasWorked && h.Idle == h.Total() && t.now-r.since < progress.MaxStartup.Seconds()
}

func (t *Tracker) bookByState(r *run, h *ledger.Holding, p progress.Status) {
	productive, idle := h.Busy, h.Idle
	if p.Advanced() {
		productive = t.iteratingSeconds(r, h)
		idle -= productive - h.Busy
	}
	t.addTo(r, Productive, productive)
	t.addTo(r, Idle, idle)
	t.addTo(r, Stalled, h.Stalled)
	t.addTo(r, Blocked, h.Blocked+h.Unhealthy)
	r.unsaved += productive
	if p.Advanced() {
		return
	}

	r.pausedProductive += productive
	r.pausedIdle += idle
	// A hang or a failure is recognized late, but began after the last iteration.
	switch {
	case !r.hasIterated:
	case h.IsBlocked():
		t.reclassifyPause(r, Blocked)
	case h.Stalled > 0:
		t.reclassifyPause(r, Stalled)
	}
}

// peakLasts is how long GPUs that were busy count as taking part in a job's iterations.
const peakLasts = 10 * time.Minute

// iteratingSeconds returns the productive GPU-seconds of a step with iterations. The scrape of any node may have hit a
// quiet moment, such as the edge of a checkpoint, so as many GPUs count as have recently been busy together.
func (t *Tracker) iteratingSeconds(r *run, h *ledger.Holding) float64 {
	if h.Busy >= r.peakBusy || t.now-r.peakAt > peakLasts.Seconds() {
		r.peakBusy = h.Busy
		r.peakAt = t.now
	}
	if r.peakBusy == 0 { // Nothing says which of them do the work.
		return h.Idle
	}
	return min(r.peakBusy, h.Busy+h.Idle)
}

// reclassifyPause moves the time that has counted as productive since the last iteration.
func (t *Tracker) reclassifyPause(r *run, phase string) {
	t.move(r, Productive, phase, r.pausedProductive)
	r.unsaved -= r.pausedProductive
	r.pausedProductive = 0
}

// bookCheckpoint moves the time that a checkpoint has taken. The GPUs may have looked idle or busy meanwhile.
func (t *Tracker) bookCheckpoint(r *run, h *ledger.Holding, p progress.Status) {
	seconds := math.Round(p.Saving * h.Total() / t.seconds)
	// A job that was held up has paused for all but the first and the last step of that. Otherwise, it was saving in the
	// background.
	if longestWait := r.pausedIdle + r.pausedProductive + 2*h.Total(); seconds > longestWait {
		seconds = r.pausedIdle + r.pausedProductive
	}
	fromIdle := min(seconds, r.pausedIdle)
	t.move(r, Idle, Checkpointing, fromIdle)
	t.move(r, Productive, Checkpointing, min(seconds-fromIdle, r.unsaved))
	r.unsaved = 0
}

// loseWork gives up what an attempt has done since its last checkpoint.
func (t *Tracker) loseWork(r *run) {
	if r.hasIterated && r.isLate {
		t.reclassifyPause(r, Stalled)
	} else if !r.hasIterated && r.countsIterations {
		t.reclassifyPause(r, Starting)
	}
	r.deferredLoss += r.unsaved
	r.revocableLoss += r.unsaved
	r.unsaved = 0
	r.pausedProductive = 0
	t.bookLostWork(r)
}

// recoverSavedWork takes back a loss if a run goes on counting where it had stopped. For example, a preempted job saves
// a checkpoint at step 900 and exits before the next scrape, but its next attempt counts from 900.
func (r *run) recoverSavedWork(p progress.Status) {
	// Wait for a rise that consists only of new work.
	if mayHaveJumped := p.Rate == 0; mayHaveJumped && r.revocableLoss > 0 {
		return
	}
	resumedAt := p.Iterations - p.NewIterations
	if r.iterations > 0 && resumedAt >= r.iterations {
		r.deferredLoss -= r.revocableLoss
	}
	r.revocableLoss = 0
	r.iterations = p.Iterations
}

// bookLostWork waits until a run counts its checkpoints, because that metric may appear only with the first.
func (t *Tracker) bookLostWork(r *run) {
	if r.countsCheckpoints {
		t.move(r, Productive, Redone, r.deferredLoss)
		r.deferredLoss = 0
	}
}
