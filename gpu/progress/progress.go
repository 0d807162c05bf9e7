// Package progress is the stage of the GPU model that knows whether workloads get anywhere, by their own account: the
// steps of a trainer, or the requests of a server. This account outranks what their GPUs show. Absent metrics say
// nothing.
//
// This package calls the steps of a trainer iterations, to tell them from the steps of the model.
package progress

import (
	"cmp"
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
	// minStuck is how long a server must be stuck until it hangs, whatever its GPUs show.
	minStuck = 10 * time.Minute
	// rateWindow is the time over which the sources take the rate of a server's tokens.
	rateWindow = 5 * time.Minute
	// MaxStartup is how long a job may take to begin its work.
	MaxStartup = time.Hour
)

// Status says what a workload's metrics show at the current step. The zero value means that it has none.
type Status struct {
	Serves            bool // It reports requests.
	CountsIterations  bool
	CountsCheckpoints bool

	Count    float64 // Of its iterations.
	IsGlobal bool    // The count resumes from a training checkpoint.
	Move     Move
	Stride   float64 // By how much the count rises at once, at most.
	// MayRepeat is true if its process has counted more new iterations than its global step. So the process may have
	// returned to a training checkpoint, and caught up before its next report.
	MayRepeat bool

	Rate      float64       // Iterations per second, if there are new ones and the previous ones were seen. Or else 0.
	Pause     time.Duration // The time since its last iteration.
	lastPause time.Duration
	IsLate    bool // The pause is over twice as long as the last pause.
	isUnusual bool // The pause is over twice as long as any earlier pause.
	IsStopped bool // The pause is unusual, and has lasted for minStop.

	Saved  bool    // The workload has finished a training checkpoint.
	Saving float64 // The seconds that saving it took.
}

// Move says what a count of iterations has done since the last step.
type Move int

// The moves of a count.
const (
	Still    Move = iota
	Began         // It has left zero. Its iterations may only have been loaded from a training checkpoint.
	Rose          // It has risen from above zero.
	Fell          // A new process has started, or the old one has gone back to a training checkpoint.
	Switched      // It has dropped to the count of another task, such as the next model of a sweep.
)

// Advanced reports whether the workload has finished an iteration since the last step.
func (s Status) Advanced() bool { return s.Move == Rose }

// Kinds of records in the model checkpoint.
const (
	recordTrainer = "trainer"
	recordStuck   = "stuck_server"
)

// server identifies a pod or batch job that reports requests.
type server struct {
	cluster string
	source.WorkloadKey
}

// replicaStatus is what the servers of one replica say about it.
type replicaStatus struct {
	state      signal.ServerState
	stuckSince float64 // The first step, in seconds, at which any of the servers was stuck, or 0.
}

// Tracker holds the state of the stage.
type Tracker struct {
	step     *source.Step
	lastStep float64 // In seconds. It is earlier than the previous step if the ruler has skipped steps.
	trainers map[allocation.Workload]*trainer
	// stuckSince has the first step, in seconds, of each server that is stuck.
	stuckSince map[server]float64

	// These are valid for one step.
	statuses map[allocation.Workload]Status
	replicas map[allocation.Job]replicaStatus // The replicas that report requests.
}

// New returns the state before the first step.
func New(step *source.Step) *Tracker {
	return &Tracker{step: step, trainers: map[allocation.Workload]*trainer{}, stuckSince: map[server]float64{}}
}

// Restore gives a new tracker the state of a model checkpoint.
func (t *Tracker) Restore(records output.Records) {
	t.lastStep = source.Seconds(t.step.Time)
	for _, r := range records[recordTrainer] {
		w := t.trainerOf(allocation.JobIn(r).Workload())
		w.owner = allocation.OwnerIn(r, t.step.Config.TeamLabels)
		r.LoadField(w.fields())
	}
	for _, r := range records[recordStuck] {
		holder := source.WorkloadKey{Namespace: r.Get("namespace"), Name: r.Get("holder")}
		t.stuckSince[server{r.Get("cluster"), holder}] = r.Value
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

// Hangs reports whether a job hangs, given whether its GPUs look hung.
func (t *Tracker) Hangs(j allocation.Job, looksHung bool) bool {
	if s := t.statuses[j.Workload()]; s.CountsIterations {
		return s.IsStopped || (s.isUnusual && looksHung)
	}
	replica := t.replicas[j]
	hasStopped := replica.stuckSince != 0 && t.step.Since(source.Millis(replica.stuckSince)) >= minStuck
	return hasStopped || (looksHung && replica.state != signal.Responsive)
}

// PauseOf returns when a job last made progress by its own account, and the first step that lacked the progress which
// was due. Both are 0 if the job says nothing.
func (t *Tracker) PauseOf(j allocation.Job) (moved, due int64) {
	if s := t.statuses[j.Workload()]; s.CountsIterations {
		moved = t.step.Time - s.Pause.Milliseconds()
		if s.lastPause == 0 { // The process has yet to count, so nothing says how long its startup should take.
			return moved, t.step.Time
		}
		return moved, moved + s.lastPause.Milliseconds()
	}
	if since := t.replicas[j].stuckSince; since != 0 { // A rate is 0 once its window begins with the last rise.
		moved = source.Millis(since) - rateWindow.Milliseconds() + t.step.Length()
		return moved, moved + 1
	}
	return 0, 0
}

// Run finds the statuses of the current step, and adds the stage's part of the model checkpoint to out.
func (t *Tracker) Run(reports signal.Reports, gpus []*allocation.GPU, out *output.Writer) {
	at := clock{
		now: source.Seconds(t.step.Time), previous: source.Seconds(t.step.Time - t.step.Length()), lastStep: t.lastStep,
	}
	t.statuses = make(map[allocation.Workload]Status, len(reports))
	for key, report := range reports {
		var s Status
		if report.GlobalStep.Exists || report.Steps.Exists || report.Checkpoints.Exists {
			s = t.trainerOf(key).count(report, at)
		}
		s.Serves = len(report.Servers) > 0
		t.statuses[key] = s
	}
	t.judgeServers(reports, gpus, out)

	for _, d := range gpus {
		for _, l := range d.Leases {
			if w := t.trainers[d.JobOf(l.Owner).Workload()]; w != nil {
				w.noteHolder(l.Owner, at.now)
			}
		}
	}
	maps.DeleteFunc(t.trainers, func(_ allocation.Workload, w *trainer) bool {
		return w.owner == nil || t.step.Since(source.Millis(w.held)) > MaxStartup
	})
	for key, w := range t.trainers {
		out.SaveFields(recordTrainer, w.fields(), w.owner.AppendWorkloadLabels([]string{"cluster", key.Cluster})...)
	}
	t.lastStep = at.now
}

// judgeServers finds the status of each replica. One pod's requests speak for its whole replica.
func (t *Tracker) judgeServers(reports signal.Reports, gpus []*allocation.GPU, out *output.Writer) {
	now := source.Seconds(t.step.Time)
	earlier := t.stuckSince
	t.stuckSince = map[server]float64{}
	t.replicas = make(map[allocation.Job]replicaStatus, len(t.replicas))
	for _, d := range gpus {
		for _, l := range d.Leases {
			j := d.JobOf(l.Owner)
			report := reports[j.Workload()]
			if report == nil || len(report.Servers) == 0 {
				continue
			}
			state := max(report.Servers[l.Key.Name], report.Servers[""])
			replica := t.replicas[j]
			replica.state = max(replica.state, state)
			key := server{j.Cluster, l.Key}
			if isRecorded := t.stuckSince[key] != 0; state == signal.Stuck && !isRecorded {
				since := cmp.Or(earlier[key], now)
				t.stuckSince[key] = since
				replica.stuckSince = min(cmp.Or(replica.stuckSince, since), since)
				pairs := l.AppendWorkloadLabels([]string{"holder", l.Key.Name})
				out.SaveOfNode(source.NodeKey{Cluster: j.Cluster}, recordStuck, since, pairs...)
			}
			t.replicas[j] = replica
		}
	}
}
