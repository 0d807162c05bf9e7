// Package progress is the stage of the GPU model that knows whether workloads get anywhere, by their own account: the
// steps of a trainer, or the requests of a server. That outranks what their GPUs show. Absent metrics say nothing.
//
// To tell them from the steps of the model, this package calls those of a trainer iterations.
package progress

import (
	"maps"
	"time"

	"github.com/varvedb/varve/gpu/allocation"
	"github.com/varvedb/varve/gpu/output"
	"github.com/varvedb/varve/gpu/signal"
	"github.com/varvedb/varve/gpu/source"
)

const (
	// minStop is the shortest pause that counts as a stop.
	minStop = 30 * time.Minute
	// MaxStartup is how long a job may take to begin its work.
	MaxStartup = time.Hour
)

// Status says what a workload's metrics show at the current step. The zero value means that it has none.
type Status struct {
	Serves            bool // It reports requests.
	CountsIterations  bool
	CountsCheckpoints bool

	Iterations, NewIterations float64 // Its count of them, and by how much that has risen since the last step.

	Rate      float64       // Iterations per second, if there are new ones and the previous ones were seen. Or else 0.
	Pause     time.Duration // The time since its last iteration.
	IsLate    bool          // The pause is over twice as long as the last one.
	isUnusual bool          // It is over twice as long as any earlier one.
	IsStopped bool          // It is unusual, and has lasted for minStop.
	Restarted bool          // Its count of iterations has fallen.
	Appeared  bool          // That count is new or has fallen, and is already above zero.

	Saved  bool    // It has finished a checkpoint.
	Saving float64 // The seconds that this took.
}

// Advanced reports whether the workload has finished an iteration since the last step.
func (s Status) Advanced() bool { return s.NewIterations > 0 }

// trainer is what is remembered of a workload that counts iterations or checkpoints. Its times are in seconds.
type trainer struct {
	owner *allocation.Owner // Its first holder by name. Credentials are restricted by its labels.

	iterations, checkpoints, checkpointSeconds float64 // The last known values of its counters.

	held, heard             float64 // The last steps at which it had a GPU, and at which it counted iterations.
	pausedSince             float64
	lastPause, longestPause float64 // lastPause is 0 until the first iteration after a start.
}

// fields names the values of the checkpoint.
func (w *trainer) fields() map[string]*float64 {
	return map[string]*float64{
		"iterations": &w.iterations, "checkpoints": &w.checkpoints, "checkpoint_seconds": &w.checkpointSeconds,
		"held": &w.held, "heard": &w.heard, "paused_since": &w.pausedSince, "last_pause": &w.lastPause,
		"longest_pause": &w.longestPause,
	}
}

const recordTrainer = "trainer"

// Tracker holds the state of the stage.
type Tracker struct {
	step     *source.Step
	lastStep float64 // In seconds. It is not the previous one if the ruler has skipped some.
	trainers map[allocation.Workload]*trainer

	// These are valid for one step.
	statuses map[allocation.Workload]Status
	isStuck  map[allocation.Job]bool // Of the replicas that report requests.
}

// New returns the state before the first step.
func New(step *source.Step) *Tracker {
	return &Tracker{step: step, trainers: map[allocation.Workload]*trainer{}}
}

// Restore gives a new tracker the state of a checkpoint.
func (t *Tracker) Restore(records output.Records) {
	t.lastStep = source.Seconds(t.step.Time)
	for _, r := range records[recordTrainer] {
		w := t.trainerOf(allocation.JobIn(r).Workload())
		w.owner = allocation.OwnerIn(r, t.step.Config.TeamLabels)
		r.LoadField(w.fields())
	}
}

func (t *Tracker) trainerOf(key allocation.Workload) *trainer {
	if t.trainers[key] == nil {
		t.trainers[key] = &trainer{}
	}
	return t.trainers[key]
}

// Of returns the status of a workload.
func (t *Tracker) Of(w allocation.Workload) Status { return t.statuses[w] }

// Hangs reports whether a job hangs, given whether its GPUs look so.
func (t *Tracker) Hangs(j allocation.Job, looksHung bool) bool {
	if s := t.statuses[j.Workload()]; s.CountsIterations {
		return s.IsStopped || (s.isUnusual && looksHung)
	}
	isStuck, serves := t.isStuck[j]
	return looksHung && (isStuck || !serves)
}

// Run finds the statuses of the current step, and adds the stage's checkpoint to out.
func (t *Tracker) Run(reports signal.Reports, gpus []*allocation.GPU, out *output.Writer) {
	t.statuses = make(map[allocation.Workload]Status, len(reports))
	for key, report := range reports {
		s := Status{Serves: len(report.IsStuck) > 0}
		if report.Steps.Exists {
			t.countIterations(t.trainerOf(key), report.Steps, &s)
		}
		if report.Checkpoints.Exists || s.Restarted { // A new process may lack the metric until its first checkpoint.
			t.trainerOf(key).countCheckpoints(report, &s)
		}
		t.statuses[key] = s
	}

	t.isStuck = make(map[allocation.Job]bool, len(t.isStuck))
	for _, d := range gpus {
		for _, l := range d.Leases {
			t.noteHolder(d.JobOf(l.Owner), l.Owner, reports)
		}
	}
	maps.DeleteFunc(t.trainers, func(_ allocation.Workload, w *trainer) bool {
		return w.owner == nil || t.step.Since(source.Millis(w.held)) > MaxStartup
	})
	for key, w := range t.trainers {
		out.SaveFields(recordTrainer, w.fields(), w.owner.AppendWorkloadLabels([]string{"cluster", key.Cluster})...)
	}
	t.lastStep = source.Seconds(t.step.Time)
}

// noteHolder notes that a pod or a batch job has a GPU. One pod's requests speak for its whole replica.
func (t *Tracker) noteHolder(j allocation.Job, holder *allocation.Owner, reports signal.Reports) {
	if w := t.trainers[j.Workload()]; w != nil {
		now := source.Seconds(t.step.Time)
		if w.held != now || holder.Key.Name < w.owner.Key.Name {
			w.owner = holder
		}
		w.held = now
	}
	report := reports[j.Workload()]
	if report == nil {
		return
	}
	for _, pod := range []string{holder.Key.Name, ""} {
		if isStuck, serves := report.IsStuck[pod]; serves {
			t.isStuck[j] = t.isStuck[j] || isStuck
		}
	}
}

func (t *Tracker) countIterations(w *trainer, c signal.Counter, s *Status) {
	now := source.Seconds(t.step.Time)
	previous := source.Seconds(t.step.Time - t.step.Length())
	if w.heard == 0 { // Nothing says when the iterations so far were done.
		w.iterations = c.Max
	}
	increase, wasReset := c.Change(w.iterations)
	// Time without GPUs is no pause, and neither is time in which iterations went on unseen.
	wentOnUnseen := increase > 0 && w.heard < previous
	isFirstReading := w.heard == 0 || wasReset || (w.held < t.lastStep && !wentOnUnseen)
	if isFirstReading {
		w.pausedSince = previous
		w.lastPause = 0
	}
	if increase > 0 {
		pause := now - w.pausedSince
		wasStarting := w.lastPause == 0 // The count may have jumped from 0 to that of a checkpoint.
		if !wasStarting && !wentOnUnseen {
			s.Rate = increase / pause
			w.longestPause = max(w.longestPause, pause)
		}
		w.lastPause = pause
		w.pausedSince = now
	}
	s.Appeared = c.Max > 0 && (w.heard < previous || wasReset)
	w.iterations = c.Max
	w.heard = now

	limit := minStop
	if c.Max == 0 {
		limit = MaxStartup
	}
	s.CountsIterations = true
	s.Iterations = c.Max
	s.NewIterations = increase
	s.Restarted = wasReset
	s.Pause = t.step.Since(source.Millis(w.pausedSince))
	s.IsLate = s.Pause.Seconds() > 2*max(w.lastPause, now-previous)
	// It takes two readings to see a pause. Otherwise, at steps of 30 minutes, every new job would begin as stopped.
	s.isUnusual = !isFirstReading && s.Pause.Seconds() > 2*w.longestPause
	s.IsStopped = s.isUnusual && s.Pause >= limit
}

func (w *trainer) countCheckpoints(report *signal.Report, s *Status) {
	saved, _ := report.Checkpoints.Change(w.checkpoints)
	s.CountsCheckpoints = report.Checkpoints.Exists
	s.Saved = saved > 0
	s.Saving, _ = report.CheckpointSeconds.Change(w.checkpointSeconds)
	w.checkpoints = report.Checkpoints.Max
	w.checkpointSeconds = report.CheckpointSeconds.Max
}
