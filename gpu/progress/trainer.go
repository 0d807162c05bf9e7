package progress

import (
	"cmp"
	"time"

	"github.com/varvedb/varve/gpu/allocation"
	"github.com/varvedb/varve/gpu/signal"
	"github.com/varvedb/varve/gpu/source"
)

// clock has the times of steps, in Unix seconds.
type clock struct {
	now, previous float64
	lastStep      float64 // The last step that was computed. It is earlier than previous if the ruler skipped steps.
}

func (c clock) stepLength() float64 { return c.now - c.previous }

// trainer is what is remembered of a workload that counts iterations or training checkpoints. Its times are in seconds.
type trainer struct {
	owner *allocation.Owner // Its first holder by name. Credentials are restricted by its labels.

	// The last known values of its counters. ownIterations are those of its current process.
	iterations, ownIterations, checkpoints, checkpointSeconds float64

	held, heard  float64 // The last steps at which it had a GPU, and at which it counted iterations.
	globalSince  float64 // The first step at which it had a global step above zero.
	pausedSince  float64
	longestPause float64
	lastPause    float64 // It is 0 until the count of the current process has risen.
	stride       float64 // The largest rise from one reading to the next.
}

// fields names the values that the model checkpoint holds.
func (w *trainer) fields() map[string]*float64 {
	return map[string]*float64{
		"iterations": &w.iterations, "checkpoints": &w.checkpoints, "checkpoint_seconds": &w.checkpointSeconds,
		"held": &w.held, "heard": &w.heard, "paused_since": &w.pausedSince, "last_pause": &w.lastPause,
		"longest_pause": &w.longestPause, "stride": &w.stride, "global_since": &w.globalSince,
		"own_iterations": &w.ownIterations,
	}
}

// noteHolder notes that one of the trainer's pods, or the batch job itself, has a GPU.
func (w *trainer) noteHolder(holder *allocation.Owner, now float64) {
	if w.held != now || holder.Key.Name < w.owner.Key.Name {
		w.owner = holder
	}
	w.held = now
}

// count takes in the counters of a step, of which at least one exists.
func (w *trainer) count(report *signal.Report, at clock) (s Status) {
	checkpoints := report.Checkpoints.Value(w.checkpoints)
	checkpointSeconds := report.CheckpointSeconds.Value(w.checkpointSeconds)
	s.CountsCheckpoints = report.Checkpoints.Exists
	s.Saved = checkpoints > w.checkpoints
	s.Saving = max(0, checkpointSeconds-w.checkpointSeconds)
	w.checkpoints = checkpoints
	w.checkpointSeconds = checkpointSeconds

	// The global step and the count of the current process are not comparable, so the count of the process serves only
	// until the global step is first set.
	if w.globalSince == 0 && report.GlobalStep.Max > 0 {
		w.globalSince = at.now
		w.iterations = 0
	}
	counter := report.Steps
	if w.globalSince != 0 || (report.GlobalStep.Exists && report.Steps.Max == 0) {
		counter = report.GlobalStep
		s.IsGlobal = true
	}
	if !counter.Exists {
		return s
	}
	s.CountsIterations = true
	s.Count, s.Move = w.moveOf(counter, s.CountsCheckpoints && checkpoints > 0, at)
	ownBefore := w.ownIterations
	// If a job crashes right after a training checkpoint, its global step does not fall. Only the count of its process
	// does.
	if s.IsGlobal && w.hasNewProcess(report.Steps) {
		s.Move = Fell
	}
	s.MayRepeat = w.ownIterations-ownBefore > s.Count-w.iterations
	w.timePause(&s, at)
	s.Stride = w.stride
	mayBeNewProcess := s.Move == Fell || w.heard < at.previous
	w.iterations = s.Count
	w.heard = at.now
	if mayBeNewProcess && !s.CountsCheckpoints { // A new process may lack the metric until its first training checkpoint.
		w.checkpoints = 0
		w.checkpointSeconds = 0
	}
	return s
}

// hasNewProcess takes in the count that begins at zero in each process, and reports whether it has begun again.
func (w *trainer) hasNewProcess(c signal.Counter) bool {
	last := w.ownIterations
	w.ownIterations = c.Value(last)
	return (c.HasFallen || c.HasNew) && w.ownIterations < last/2 // A rank that only lags is not that far behind.
}

// moveOf returns the count of iterations, and how it has moved. hasSaved says that the current process has written a
// training checkpoint.
func (w *trainer) moveOf(c signal.Counter, hasSaved bool, at clock) (float64, Move) {
	count := c.Value(w.iterations)
	wasUnheard := w.heard < at.previous
	if wasUnheard {
		count = min(cmp.Or(count, c.Max), c.Max)
	}
	few := 2 * w.stride
	switch {
	case count == w.iterations:
		return count, Still
	case w.iterations == 0:
		return count, Began
	case count > w.iterations:
		return count, Rose
	case c.HasFallen && hasSaved && count <= few:
		return count, Switched
	case c.HasFallen || c.HasNew || count == 0 || wasUnheard:
		return count, Fell
	case w.iterations-count <= few: // No series has fallen. This rank is only scraped earlier than another.
		return w.iterations, Still
	}
	return count, Switched // The pods train a model each, and the one that was ahead has paused or finished.
}

// timePause completes a status with the time since the count last moved.
func (w *trainer) timePause(s *Status, at clock) {
	// Time without GPUs is no pause. Neither is a long time without a count, in which the job may have been suspended.
	wasAway := w.held < at.lastStep || at.previous-w.heard > source.MinSilence.Seconds()
	isFirstReading := wasAway || s.Move == Fell
	if isFirstReading {
		w.lastPause = 0
	}
	if isFirstReading || s.Move == Began || s.Move == Switched {
		w.pausedSince = at.previous
	}
	if s.Advanced() {
		w.endPause(s, at)
	}

	limit := minStop
	if s.Count == 0 {
		limit = MaxStartup
	}
	pause := at.now - w.pausedSince
	s.Pause = time.Duration(pause * float64(time.Second))
	s.lastPause = time.Duration(w.lastPause * float64(time.Second))
	s.IsLate = pause > 2*max(w.lastPause, at.stepLength())
	// It takes two readings to see a pause. Otherwise, at steps of 30 minutes, every new job would begin as stopped.
	// The pause before a first rise may include compiling, so that pause excuses only the next pause.
	s.isUnusual = !isFirstReading && pause > 2*max(w.longestPause, w.lastPause)
	s.IsStopped = s.isUnusual && s.Pause >= limit
}

// endPause notes that the count has risen.
func (w *trainer) endPause(s *Status, at clock) {
	pause := at.now - w.pausedSince
	wasStarting := w.lastPause == 0
	if !wasStarting && w.heard >= at.previous {
		increase := s.Count - w.iterations
		s.Rate = increase / pause
		w.stride = max(w.stride, increase)
		w.longestPause = max(w.longestPause, pause)
	}
	w.lastPause = pause
	w.pausedSince = at.now
}
