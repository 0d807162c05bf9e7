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
	Productive int64 // How long the iterations that it has kept take at full speed.
	Slowed     int64 // How much longer its iterations have taken because of a slow clock.
	Wait       int64 // The time in the queue before all of its starts.
	Iteration  int64 // The time for one, at full speed.

	Passes        []Pass
	Interruptions int
	Checkpoints   int64

	HasGlobalStep  bool // It exports a count of iterations that resumes from the checkpoint, and not from zero.
	HasLazyMetrics bool // Its metrics appear with their first observation.
}

// Pass is the truth about a run from one start, restart or rollback to the next interruption or the end.
type Pass struct {
	Span
	Begin Begin
	// These are amounts of work, as time at full speed: what the pass has loaded from a checkpoint, what it has added,
	// and how much of the latter it has saved.
	Resumed, Iterated, Saved int64
}

// Begin is how a pass begins.
type Begin string

// The ways to begin.
const (
	Scheduled  Begin = "scheduled"   // The scheduler gives the run GPUs.
	Restarted  Begin = "restarted"   // A new process starts on the same GPUs.
	RolledBack Begin = "rolled back" // The same process returns to its last checkpoint.
)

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

	work         int64 // The productive time that completes it.
	earlyCrashes int   // How often its first attempt crashes before the first checkpoint.

	startsBusy, savesBusy bool // What its GPUs show meanwhile.
	hasHistogram          bool // It exports the durations of the iterations of its process.
	reportsFromAllNodes   bool
}

// pass is the plan of a Pass.
type pass struct {
	Span
	begin     Begin
	resumedAt int64     // The productive time in the checkpoint that it loads.
	segments  []segment // An eviction may cut them short.
}

// segment is a span in which a job does one thing.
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
	idling
	slowed // It iterates, but the clock of its first node is low.
)

// slowPercent is the speed of a job that is slowed.
const slowPercent = 60

// tally is what a pass has done up to some time.
type tally struct {
	iterated, saved int64 // The time that it has iterated, and how much of that is in a checkpoint.
	slowed          int64 // The time that it has lost to a slow clock, which iterated omits.
	checkpoints     int64
	checkpointTime  int64
}

func (p *pass) tallyAt(t int64) (sum tally) {
	for _, s := range p.segments {
		switch {
		case s.activity == iterating && s.From < t:
			sum.iterated += min(s.To, t) - s.From
		case s.activity == slowed && s.From < t:
			elapsed := min(s.To, t) - s.From
			sum.iterated += elapsed * slowPercent / 100
			sum.slowed += elapsed * (100 - slowPercent) / 100
		case s.activity == saving && s.To <= t:
			sum.saved = sum.iterated
			sum.checkpoints++
			sum.checkpointTime += s.To - s.From
		}
	}
	return sum
}

func (p *pass) add(a activity, length int64) Span {
	span := Span{p.To, p.To + length}
	p.segments = append(p.segments, segment{span, a})
	p.To = span.To
	return span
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
		id: s.nextJobID(), size: drawSize(rng), submitted: t, work: rng.between(20*minute, 8*hour),
		startsBusy: rng.oneIn(2), savesBusy: rng.oneIn(2), reportsFromAllNodes: rng.oneIn(2),
	}
	r.Run = Run{
		Workload: strconv.Itoa(r.id), Team: drawTeam(rng), State: Requeued, Iteration: rng.between(second/2, 30*second),
		HasGlobalStep: !rng.oneIn(3), HasLazyMetrics: rng.oneIn(2),
	}
	r.hasHistogram = !r.HasGlobalStep || rng.oneIn(2)
	if rng.oneIn(10) {
		r.earlyCrashes = 1 + rng.IntN(3)
	}
	if s.cfg.Scheduler == Kubernetes {
		r.Workload = fmt.Sprint("job-", r.id)
	}
	s.runs = append(s.runs, r)
	return r
}

// startAttempt plans the rest of a run as if nothing happened to its nodes, and then cuts that at the first eviction.
func (s *Site) startAttempt(rng random, r *run, parts []part, t int64) {
	j := &job{Span: Span{t, t}, id: r.id, team: r.Team, parts: parts, run: r, attempt: len(r.attempts)}
	for done, begin := r.Productive, Scheduled; ; {
		p := &pass{Span: Span{j.To, j.To}, begin: begin, resumedAt: done}
		next, completes := s.planPass(rng, j, p)
		j.passes = append(j.passes, p)
		j.To = p.To
		if completes {
			break
		}
		done += p.tallyAt(p.To).saved
		begin = next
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
	j.passes = slices.DeleteFunc(j.passes, func(p *pass) bool { return p.From > j.stoppedAt })
	j.passes[len(j.passes)-1].To = j.To
	for _, p := range j.passes {
		for _, planned := range p.segments {
			j.segments = append(j.segments, segment{planned.intersect(Span{j.From, j.stoppedAt}), planned.activity})
		}
	}
	r.addAttempt(j)
	s.addJob(j)
}

// planPass adds segments to a pass until it completes its run, or is interrupted. It returns how the next one begins.
func (s *Site) planPass(rng random, j *job, p *pass) (next Begin, completes bool) {
	if p.begin == RolledBack {
		p.add(starting, rng.between(20*second, 2*minute))
	} else {
		p.add(starting, rng.between(minute, 20*minute))
	}
	for left := j.run.work - p.resumedAt; ; {
		length := min(left, rng.between(10*minute, 30*minute))
		hasCheckpoint := left < j.run.work
		switch {
		case j.attempt == 0 && len(j.passes) < j.run.earlyCrashes:
			p.add(iterating, rng.between(length/2, length))
			return Restarted, false
		case rng.oneIn(50):
			p.add(iterating, rng.between(0, length))
			p.add(hanging, rng.between(5*minute, 90*minute))
			return Restarted, false
		case hasCheckpoint && rng.oneIn(50):
			p.add(iterating, rng.between(0, length))
			return RolledBack, false
		}
		p.add(iterating, length/2)
		if slices.Contains(s.cfg.Operations, Suspension) && j.suspended == (Span{}) && rng.oneIn(50) {
			j.suspended = p.add(idling, rng.between(10*minute, 80*minute))
		}
		if rest := length - length/2; len(j.parts) > 1 && rng.oneIn(10) {
			p.add(slowed, rest*100/slowPercent)
		} else {
			p.add(iterating, rest)
		}
		left -= length
		if left == 0 {
			return "", true
		}
		p.add(saving, rng.between(20*second, 300*second))
	}
}

// addAttempt brings the truth up to the end of an attempt.
func (r *run) addAttempt(j *job) {
	r.attempts = append(r.attempts, j)
	r.Wait += j.From - r.queuedAt(j.attempt)
	r.Held += j.To - j.From
	for i, p := range j.passes {
		sum := p.tallyAt(j.stoppedAt)
		r.Checkpoints += sum.checkpoints
		r.Slowed += sum.slowed
		r.Passes = append(r.Passes, Pass{
			Span: p.Span, Begin: p.begin, Resumed: p.resumedAt, Iterated: sum.iterated, Saved: sum.saved,
		})
		if isInterrupted := i < len(j.passes)-1 || r.State == Requeued; isInterrupted {
			r.Interruptions++
			r.Productive += sum.saved
		} else {
			r.Productive += sum.iterated
		}
	}
}
