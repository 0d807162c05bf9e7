package run

import (
	"slices"

	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/gpu/output"
	"github.com/varvedb/varve/gpu/progress"
)

// The series of a run have the labels of its workload in the ledger, and "run". Together with "cluster", "namespace"
// and "workload", that label identifies the run. It is empty if the other three labels suffice.
//
// These are recorded while the run has GPUs, and whenever they change afterward. Times are in Unix seconds.
const (
	// MetricInfo is the time of the step, so the series with the largest value describes the run. Its further labels
	// are "state", "job_name", "job_queue", "upper_bound", "condition" (Stalled or Blocked, while the whole run is), the
	// "failure" that has just hit it, and the flags "service", "counts_steps", "global_step" and "counts_checkpoints".
	MetricInfo = "varve:run_info_timestamp_seconds"
	// MetricStart is its first start, and MetricEnd the last time at which it had GPUs. The scheduler may correct either
	// by a step or two, so the last sample counts.
	MetricStart = "varve:run_start_timestamp_seconds"
	MetricEnd   = "varve:run_end_timestamp_seconds"
	// MetricOpenSeconds is the GPU-seconds of a job that have no phase yet, by their "state": busy or idle.
	MetricOpenSeconds = "varve:run_open_seconds"
	// MetricUnsavedSeconds is the busy GPU-seconds since the last training checkpoint of a job that has lost its GPUs.
	MetricUnsavedSeconds = "varve:run_unsaved_seconds"
)

// Like the samples of the ledger, these samples hold the amount for one step. The series of teams lack "workload",
// "user" and "run".
const (
	MetricSeconds       = "varve:run_seconds"        // GPU-seconds by "phase". An open interval is booked at its end.
	MetricBilledSeconds = "varve:run_billed_seconds" // The GPU-seconds that its team pays for, by "model".
	MetricNodeSeconds   = "varve:run_node_seconds"   // Services have none.
	MetricInterruptions = "varve:run_interruptions"  // By the ID of the "failure", if there was one.

	TeamSeconds       = "varve:run_team_seconds"
	TeamNodeSeconds   = "varve:run_team_node_seconds"
	TeamInterruptions = "varve:run_team_interruptions"
	TeamWaitSeconds   = "varve:run_team_wait_seconds" // The time in the queue, at each start for which that is known.
	TeamWaits         = "varve:run_team_waits"        // The number of those starts.
)

// These are gauges.
const (
	// MetricAttemptWait is the time in the queue before the start in the label "attempt". Each series has at least one
	// sample. The flag "lower_bound" says that the value omits any time for which the workload had no pods yet.
	MetricAttemptWait = "varve:run_attempt_wait_seconds"

	MetricGPUs  = "varve:run_gpus"
	metricPause = "varve:run_pause_seconds"          // Since its last iteration, with the flag "late".
	metricStop  = "varve:run_stop_timestamp_seconds" // The time of that iteration, once the pause is a stop.
	metricRate  = "varve:run_steps_per_second"       // It exists at the steps with new iterations.
)

// Metrics returns the names of the series that this stage computes.
func Metrics() []string {
	return []string{
		MetricInfo, MetricStart, MetricEnd, MetricSeconds, MetricBilledSeconds, MetricNodeSeconds, MetricInterruptions,
		TeamSeconds, TeamNodeSeconds, TeamInterruptions, TeamWaitSeconds, TeamWaits,
		MetricOpenSeconds, MetricUnsavedSeconds, MetricAttemptWait, MetricGPUs, metricPause, metricStop, metricRate,
	}
}

// BeganUnnamed is a flag on the series of a run whose cluster has got its name since the run's start. They continue the
// series that have no cluster.
const BeganUnnamed = "began_unnamed"

func (r *run) labels(more ...string) []string {
	identity := []string{"cluster", r.Cluster, "run", r.id, BeganUnnamed, output.Flag(r.beganUnnamed)}
	return slices.Concat(identity, r.owner, more)
}

// add adds an amount to a series of a run, and to the sum of the run's team.
func (t *Tracker) add(r *run, runMetric, teamMetric string, v float64, more ...string) {
	pairs := r.labels(more...)
	t.out.AddTotal(runMetric, v, pairs...)
	t.out.AddTotal(teamMetric, v, ofTeam(pairs)...)
}

// ofTeam turns the labels of a run into those of its team, in place.
func ofTeam(pairs []string) []string {
	for pair := range slices.Chunk(pairs, 2) {
		if pair[0] == "workload" || pair[0] == "user" || pair[0] == "run" || pair[0] == BeganUnnamed {
			pair[1] = ""
		}
	}
	return pairs
}

func (t *Tracker) recordBookings(r *run) {
	for _, b := range r.account.bookings {
		t.add(r, MetricSeconds, TeamSeconds, b.seconds, "phase", b.phase)
	}
	r.account.bookings = r.account.bookings[:0]
}

// recordInterruption records a run's pending interruption, if any. Run leaves an interruption pending for a moment,
// because a job can exit before the next scrape of its GPUs shows the failure.
func (t *Tracker) recordInterruption(r *run) {
	if r.interrupted != 0 {
		t.add(r, MetricInterruptions, TeamInterruptions, 1, "failure", t.failureOf(r))
		r.interrupted = 0
		r.failure = ""
	}
}

func (t *Tracker) recordState(r *run, condition string) {
	a := &r.account
	t.out.AddTotal(MetricInfo, t.now, r.labels(
		"state", r.state, "condition", condition, "job_name", r.title, "job_queue", r.queue, "failure", t.failureOf(r),
		"upper_bound", r.upperBound(), "service", output.Flag(r.isService()), "global_step", output.Flag(a.hasGlobalStep),
		"counts_steps", output.Flag(a.countsIterations), "counts_checkpoints", output.Flag(a.countsCheckpoints))...)
	pairs := r.labels()
	t.out.MaxTotal(MetricStart, r.start, pairs...)
	t.out.MaxTotal(MetricEnd, r.end, pairs...)
	if r.isService() {
		return
	}
	t.out.AddTotal(MetricOpenSeconds, a.startup.busy+a.open.busy, r.labels("state", ledger.Busy)...)
	t.out.AddTotal(MetricOpenSeconds, a.startup.idle+a.open.idle, r.labels("state", ledger.Idle)...)
	if a.countsCheckpoints && r.state != Running && r.state != Completed {
		t.out.AddTotal(MetricUnsavedSeconds, r.unsaved, pairs...)
	}
}

func (t *Tracker) recordHolding(r *run, h *ledger.Holding, p progress.Status) {
	condition := ""
	if h.IsBlocked() {
		condition = Blocked
	} else if h.IsStalled() || p.IsStopped {
		condition = Stalled
	}
	t.recordState(r, condition)
	t.out.AddTotal(MetricGPUs, h.Total()/t.seconds, r.labels()...)
	for model, seconds := range h.Billed {
		t.out.AddTotal(MetricBilledSeconds, seconds, r.labels("model", model)...)
	}
	if !r.isService() {
		t.add(r, MetricNodeSeconds, TeamNodeSeconds, float64(len(h.Nodes))*t.seconds)
	}
	if p.CountsIterations {
		t.out.AddTotal(metricPause, p.Pause.Seconds(), r.labels("late", output.Flag(p.IsLate))...)
	}
	if p.IsStopped {
		t.out.AddTotal(metricStop, t.now-p.Pause.Seconds(), r.labels()...)
	}
	if p.Rate > 0 {
		t.out.AddTotal(metricRate, p.Rate, r.labels()...)
	}
}
