package progress

import (
	"time"

	"github.com/varvedb/varve/gpu/allocation"
	"github.com/varvedb/varve/gpu/signal"
)

// clock has the times of steps, in Unix seconds.
type clock struct {
	now, previous float64
	lastStep      float64 // It is not the previous one if the ruler has skipped some.
}

func (c clock) stepLength() float64 { return c.now - c.previous }

// trainer is what is remembered of a workload that counts iterations or checkpoints. Its times are in seconds.
type trainer struct {
	owner *allocation.Owner // Its first holder by name. Credentials are restricted by its labels.

	iterations, checkpoints, checkpointSeconds float64 // The last known values of its counters.

	held, heard  float64 // The last steps at which it had a GPU, and at which it counted iterations.
	pausedSince  float64
	longestPause float64
	process
}

// process is the state of a trainer that a start discards. Each value is 0 until it is known.
type process struct {
	lastPause float64
	rate      float64 // The highest Status.Rate.
	savedAt   float64

	// Its first count above zero, and how long that took to rise. They are kept until Status.EarlyWork is known.
	firstCount, firstPause float64
}

// fields names the values of the checkpoint.
func (w *trainer) fields() map[string]*float64 {
	return map[string]*float64{
		"iterations": &w.iterations, "checkpoints": &w.checkpoints, "checkpoint_seconds": &w.checkpointSeconds,
		"held": &w.held, "heard": &w.heard, "paused_since": &w.pausedSince, "last_pause": &w.lastPause,
		"longest_pause": &w.longestPause, "rate": &w.rate, "saved_at": &w.savedAt, "first_count": &w.firstCount,
		"first_pause": &w.firstPause,
	}
}

// noteHolder notes that one of its pods, or the batch job itself, has a GPU.
func (w *trainer) noteHolder(holder *allocation.Owner, now float64) {
	if w.held != now || holder.Key.Name < w.owner.Key.Name {
		w.owner = holder
	}
	w.held = now
}

// count takes in the counters of a step, of which at least one exists.
func (w *trainer) count(report *signal.Report, at clock) (s Status) {
	saved, _ := report.Checkpoints.Change(w.checkpoints)
	s.CountsCheckpoints = report.Checkpoints.Exists
	s.Saved = saved > 0
	s.Saving, _ = report.CheckpointSeconds.Change(w.checkpointSeconds)
	if s.Saved {
		w.savedAt = at.now
	}
	if report.Steps.Exists {
		w.countIterations(report, at, &s)
	}
	if s.CountsCheckpoints || s.Restarted { // A new process may lack the metric until its first checkpoint.
		w.checkpoints = report.Checkpoints.Max
		w.checkpointSeconds = report.CheckpointSeconds.Max
	}
	s.HasSaved = w.savedAt > 0
	return s
}

func (w *trainer) countIterations(report *signal.Report, at clock, s *Status) {
	count := report.Steps.Max
	// Nothing says when the iterations of the first count were done. They may only have been loaded from a checkpoint.
	s.IsFirstCount = w.iterations == 0 && count > 0 && w.lastPause == 0
	if s.IsFirstCount {
		w.iterations = count
	}
	increase, hasFallen := report.Steps.Change(w.iterations)
	s.Restarted = w.hasRestarted(report, at)
	if s.Restarted || s.IsFirstCount {
		increase = 0
	}

	// Time without GPUs is no pause, and neither is time in which iterations went on unseen.
	wentOnUnseen := increase > 0 && w.heard < at.previous
	isFirstReading := w.heard == 0 || s.Restarted || (w.held < at.lastStep && !wentOnUnseen)
	if isFirstReading {
		w.process = process{}
	}
	if isFirstReading || s.IsFirstCount || hasFallen {
		w.pausedSince = at.previous
	}
	if increase > 0 {
		w.endPause(increase, at, s)
	}
	w.iterations = count
	w.heard = at.now

	limit := minStop
	if count == 0 {
		limit = MaxStartup
	}
	pause := at.now - w.pausedSince
	s.CountsIterations = true
	s.Iterations = count
	s.NewIterations = increase
	s.Pause = time.Duration(pause * float64(time.Second))
	s.IsLate = pause > 2*max(w.lastPause, at.stepLength())
	// It takes two readings to see a pause. Otherwise, at steps of 30 minutes, every new job would begin as stopped.
	s.isUnusual = !isFirstReading && pause > 2*w.longestPause
	s.IsStopped = s.isUnusual && s.Pause >= limit
}

// hasRestarted reports whether the counters show a restart. That of iterations does not always tell, so the count of
// checkpoints, which lives as long as the process, has a say too.
func (w *trainer) hasRestarted(report *signal.Report, at clock) bool {
	increase, hasFallen := report.Steps.Change(w.iterations)
	hasLostCheckpoints := report.Checkpoints.Max < w.checkpoints
	few := 2 * w.rate * at.stepLength() // No more iterations fit between two readings.
	if hasFallen {
		// A sweep saves one model, and the same process counts the next from zero.
		hasSavedAll := w.savedAt >= w.pausedSince && !hasLostCheckpoints
		isNextModel := hasSavedAll && report.Steps.Max <= few
		return !isNextModel
	}
	// A job that had just saved at 900 is gone for its startup, and returns at 930.
	hasReturned := w.heard > 0 && w.heard < at.previous
	return hasReturned && increase <= few && hasLostCheckpoints
}

// endPause notes that the count has risen.
func (w *trainer) endPause(increase float64, at clock, s *Status) {
	pause := at.now - w.pausedSince
	switch {
	case w.lastPause == 0: // It has been starting, so this says nothing about its pace.
		w.firstCount = w.iterations
		w.firstPause = pause - at.stepLength()
	case w.heard >= at.previous:
		s.Rate = increase / pause
		w.rate = max(w.rate, s.Rate)
		if w.firstCount > 0 {
			// One of the two pauses may have been for something else, such as compiling after the first iteration.
			s.EarlyWork = w.earlyWork(min(pause, w.firstPause), at)
			w.firstCount = 0
			w.firstPause = 0
		}
		w.longestPause = max(w.longestPause, pause)
	}
	w.lastPause = pause
	w.pausedSince = at.now
}

// earlyWork returns Status.EarlyWork for a count that usually rises every period seconds. For example, a job that
// reports every 20 minutes has worked for 20 when it first does, or less if its count is low.
func (w *trainer) earlyWork(period float64, at clock) float64 {
	seconds := min(period, w.firstCount/w.rate)
	// A count that appears at 500 may only have been loaded from a checkpoint. If it rises on time, it was under way.
	if roseOnTime := w.firstPause <= 1.25*period; roseOnTime {
		seconds += w.firstPause
	}
	return max(0, seconds-at.stepLength())
}
