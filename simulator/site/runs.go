package site

import (
	"fmt"
	"slices"
	"strconv"
)

// State is how a run has ended, or where it is at Config.To.
type State string

// The states.
const (
	Completed State = "completed"
	Canceled  State = "canceled" // It was still running shortly before Config.To.
	Requeued  State = "requeued"
)

// Run is the truth about a job and its restarts. It has the same number of GPUs whenever it has any.
type Run struct {
	Workload, Team string
	State          State

	Held       int64 // How long it has had GPUs.
	Productive int64 // How long it has iterated, except between a last checkpoint and an interruption.
	Wait       int64 // The time in the queue before all of its starts.

	Starts, Interruptions int   // Both include restarts in place.
	ShortestStart         int64 // The shortest time from a start to the next interruption or the end.
	// ShowsCheckpoints is false if its metrics of checkpoints were to appear with the first, and it never finished one.
	ShowsCheckpoints bool
}

// Runs returns the runs that have had GPUs. There are none without Config.Training.
func (s *Site) Runs() (runs []Run) {
	for _, r := range s.runs {
		if len(r.attempts) > 0 {
			runs = append(runs, r.Run)
		}
	}
	return runs
}

// run is a training job. Each of its stays on GPUs, an attempt, is a job.
type run struct {
	Run // So far.

	id        int
	size      size
	submitted int64
	attempts  []*job

	work      int64 // The productive time that completes it.
	iteration int64 // The time for one.

	startsBusy, savesBusy bool // What its GPUs show meanwhile.
	hasLazyMetrics        bool // They appear with their first observation.
	hasGlobalStep         bool // Its count of iterations resumes from the checkpoint, and not from zero.
	reportsFromAllNodes   bool
}

// process is the life of a run's program, from one start to an interruption or the end.
type process struct {
	Span
	resumedAt int64 // The productive time in the checkpoint that it loads.
	segments  []segment
}

// segment is a span in which a process does one thing. It is as planned, so an eviction may have cut it short.
type segment struct {
	Span
	activity activity
}

type activity int

const (
	starting activity = iota
	iterating
	saving
	hanging
	suspended
	stopped // By a failure.
)

// tally is what a process has done up to some time.
type tally struct {
	iterated, saved int64 // The time that it has iterated, and how much of that is in a checkpoint.
	checkpoints     int
	checkpointTime  int64
}

func (p *process) tallyAt(t int64) (sum tally) {
	for _, s := range p.segments {
		switch {
		case s.activity == iterating && s.From < t:
			sum.iterated += min(s.To, t) - s.From
		case s.activity == saving && s.To <= t:
			sum.saved = sum.iterated
			sum.checkpoints++
			sum.checkpointTime += s.To - s.From
		}
	}
	return sum
}

func (p *process) add(a activity, length int64) Span {
	span := Span{p.To, p.To + length}
	p.segments = append(p.segments, segment{span, a})
	p.To = span.To
	return span
}

// activityAt returns what an attempt does at a time at which it holds its GPUs.
func (j *job) activityAt(t int64) activity {
	for _, p := range j.processes {
		for _, s := range p.segments {
			if s.contains(t) && t < j.stoppedAt {
				return s.activity
			}
		}
	}
	return stopped
}

func (r *run) looksBusy(a activity) bool {
	switch a {
	case starting:
		return r.startsBusy
	case saving:
		return r.savesBusy
	default:
		return a == iterating
	}
}

// queuedAt returns when a run has entered the queue for its nth attempt, counted from 0.
func (r *run) queuedAt(n int) int64 {
	if n == 0 {
		return r.submitted
	}
	return r.attempts[n-1].To
}

// placeRuns keeps a few runs in the queue, and starts each as soon as it fits. Small ones overtake large ones.
func (s *Site) placeRuns(rng random) {
	const queueLength = 3
	var unfinished []*run
	for t := s.span.From; t < s.span.To-hour; t += rng.between(10*second, minute) {
		waiting := 0
		for _, r := range unfinished {
			if r.queuedAt(len(r.attempts)) > t {
				continue
			}
			waiting++
			if parts := s.findGPUs(rng, r.size, t); parts != nil {
				s.startAttempt(rng, r, parts, t)
			}
		}
		unfinished = slices.DeleteFunc(unfinished, func(r *run) bool { return r.State != Requeued })
		if waiting < queueLength && rng.oneIn(10) {
			unfinished = append(unfinished, s.submit(rng, t))
		}
	}
}

func (s *Site) submit(rng random, t int64) *run {
	r := &run{
		id: firstJobID + len(s.runs), size: drawSize(rng), submitted: t,
		work: rng.between(20*minute, 8*hour), iteration: rng.between(second/2, 30*second),
		startsBusy: rng.oneIn(2), savesBusy: rng.oneIn(2),
		hasLazyMetrics: rng.oneIn(2), hasGlobalStep: rng.oneIn(2), reportsFromAllNodes: rng.oneIn(2),
	}
	r.Run = Run{Workload: strconv.Itoa(r.id), Team: drawTeam(rng), State: Requeued, ShowsCheckpoints: !r.hasLazyMetrics}
	if s.cfg.Scheduler == Kubernetes {
		r.Workload = fmt.Sprint("job-", r.id)
	}
	s.runs = append(s.runs, r)
	return r
}

// startAttempt plans the rest of a run as if nothing happened to its nodes, and then cuts that at the first eviction.
func (s *Site) startAttempt(rng random, r *run, parts []part, t int64) {
	j := &job{Span: Span{t, t}, id: r.id, team: r.Team, parts: parts, run: r, attempt: len(r.attempts)}
	for done := r.Productive; ; {
		p := &process{Span: Span{j.To, j.To}, resumedAt: done}
		completes := s.planProcess(rng, j, p)
		j.processes = append(j.processes, p)
		j.To = p.To
		if completes {
			break
		}
		done += p.tallyAt(p.To).saved
	}

	completesAt := j.To
	canceledAt := s.span.To - 10*minute
	j.To = min(completesAt, canceledAt)
	j.applyEvictions()
	switch j.stoppedAt {
	case completesAt:
		r.State = Completed
	case canceledAt:
		r.State = Canceled
	}
	j.processes = slices.DeleteFunc(j.processes, func(p *process) bool { return p.From > j.stoppedAt })
	j.processes[len(j.processes)-1].To = j.To
	r.addAttempt(j)
	s.addJob(j)
}

// planProcess adds segments to a process until it completes its run, or has hung for long enough to be restarted.
func (s *Site) planProcess(rng random, j *job, p *process) (completes bool) {
	p.add(starting, rng.between(minute, 20*minute))
	for left := j.run.work - p.resumedAt; ; {
		length := min(left, rng.between(10*minute, 30*minute))
		if rng.oneIn(50) {
			p.add(iterating, rng.between(0, length))
			p.add(hanging, rng.between(5*minute, 90*minute))
			return false
		}
		p.add(iterating, length/2)
		if slices.Contains(s.cfg.Operations, Suspension) && j.suspended == (Span{}) && rng.oneIn(50) {
			j.suspended = p.add(suspended, rng.between(10*minute, 80*minute))
		}
		p.add(iterating, length-length/2)
		left -= length
		if left == 0 {
			return true
		}
		p.add(saving, rng.between(20*second, 300*second))
	}
}

// addAttempt brings the truth up to the end of an attempt.
func (r *run) addAttempt(j *job) {
	r.attempts = append(r.attempts, j)
	r.Wait += j.From - r.queuedAt(j.attempt)
	r.Held += j.To - j.From
	for i, p := range j.processes {
		if r.Starts == 0 || p.To-p.From < r.ShortestStart {
			r.ShortestStart = p.To - p.From
		}
		r.Starts++
		sum := p.tallyAt(j.stoppedAt)
		r.ShowsCheckpoints = r.ShowsCheckpoints || sum.checkpoints > 0
		if isInterrupted := i < len(j.processes)-1 || r.State == Requeued; isInterrupted {
			r.Interruptions++
			r.Productive += sum.saved
		} else {
			r.Productive += sum.iterated
		}
	}
}
