package site

import (
	"slices"
	"sort"
)

// job is a Slurm job, or a Kubernetes Job with a pod on each of its nodes.
type job struct {
	Span // In which it holds its GPUs.

	id        int
	team      string
	parts     []part
	stoppedAt int64    // When it stops working. That is before To if a failure has stopped it.
	stoppedBy *Failure // Nil if no failure has.
	suspended Span
	segments  []segment // What it does. Outside of them, it iterates until stoppedAt.
	isCluster bool      // It is a RayCluster, or an allocation that hosts one.

	// These need Config.Training.
	run     *run
	attempt int // Its index in run.attempts.
	passes  []*pass
}

// part is what a job holds on one node.
type part struct {
	node      *node
	gpus      []int // The whole ones.
	instances []*instance
}

// holding is a whole GPU or an instance of a job.
type holding struct {
	node  *node
	gpu   int
	share float64
}

func (j *job) holdings(yield func(holding) bool) {
	for _, p := range j.parts {
		for _, gpu := range p.gpus {
			if !yield(holding{p.node, gpu, 1}) {
				return
			}
		}
		for _, i := range p.instances {
			if !yield(holding{p.node, i.gpu, i.share()}) {
				return
			}
		}
	}
}

// leftover is the label of a job that has ended without an epilog.
type leftover struct {
	Span
	job *job
}

func (j *job) numGPUs() (n int) {
	for _, p := range j.parts {
		n += len(p.gpus) + len(p.instances)
	}
	return n
}

// gpus yields the node and the index of each of the job's whole GPUs.
func (j *job) gpus(yield func(*node, int) bool) {
	for _, p := range j.parts {
		for _, gpu := range p.gpus {
			if !yield(p.node, gpu) {
				return
			}
		}
	}
}

// activityAt returns what a job does at a time at which it holds its GPUs.
func (j *job) activityAt(t int64) activity {
	for _, s := range j.segments {
		if s.contains(t) {
			return s.activity
		}
	}
	if t >= j.stoppedAt || j.suspended.contains(t) {
		return idling
	}
	return iterating
}

func (j *job) worksAt(t int64) bool {
	switch a := j.activityAt(t); a {
	case starting:
		return j.run.startsBusy
	case saving:
		return j.run.savesBusy
	default:
		return a == iterating || a == slowed
	}
}

// jobAt returns the job that holds a GPU, or nil.
func (n *node) jobAt(gpu int, t int64) *job { return jobIn(n.jobs[gpu], t) }

// jobIn returns the one of some consecutive jobs that runs at t, or nil.
func jobIn(jobs []*job, t int64) *job {
	i := sort.Search(len(jobs), func(i int) bool { return jobs[i].To > t })
	if i == len(jobs) || !jobs[i].contains(t) {
		return nil
	}
	return jobs[i]
}

// takesJobs is false for a node that has died, even before the scheduler knows.
func (n *node) takesJobs(t int64) bool {
	isStopping := func(e eviction) bool { return Span{e.stopsAt, e.endsAt}.contains(t) }
	isInService := n.life.contains(t) && !n.closed.contain(t) && !n.down.contain(t)
	return isInService && n.reservedFor == nil && !slices.ContainsFunc(n.evictions, isStopping)
}

// freeGPUs returns the whole GPUs that a new job can have.
func (n *node) freeGPUs(t int64) (gpus []int) {
	if !n.takesJobs(t) {
		return nil
	}
	for gpu := range gpusPerNode {
		if n.jobAt(gpu, t) == nil && n.instancesOf(gpu) == nil {
			gpus = append(gpus, gpu)
		}
	}
	return gpus
}

// placeJobs submits a job every few minutes, and drops those that do not fit.
func (s *Site) placeJobs(rng random) {
	for t := s.span.From; t < s.span.To-hour; t += rng.between(minute, 10*minute) {
		j := &job{team: drawTeam(rng), parts: s.findGPUs(rng, drawSize(rng), t)}
		if j.parts == nil {
			continue
		}
		j.id = s.nextJobID()
		j.Span = Span{t, min(t+rng.between(20*minute, 8*hour), s.span.To-10*minute)}
		j.applyEvictions()
		length := j.stoppedAt - j.From
		if slices.Contains(s.cfg.Operations, Suspension) && length > hour && rng.oneIn(5) {
			j.suspended = Span{j.From + length/3, j.From + length/2}
		}
		s.addJob(j)
	}
}

func (s *Site) addJob(j *job) {
	for n, gpu := range j.gpus {
		n.jobs[gpu] = append(n.jobs[gpu], j)
	}
	s.jobs = append(s.jobs, j)
}

var teams = []string{"llm", "speech", "vision"}

func drawTeam(rng random) string { return pick(rng, teams) }

type size struct{ nodes, gpusPerNode int }

func drawSize(rng random) size {
	return pick(rng, []size{{1, 1}, {1, 2}, {1, gpusPerNode}, {2, 2}, {2, gpusPerNode}})
}

// findGPUs returns the GPUs for a job, or nil.
func (s *Site) findGPUs(rng random, want size, t int64) (parts []part) {
	for _, i := range rng.Perm(len(s.nodes)) {
		free := s.nodes[i].freeGPUs(t)
		if len(free) < want.gpusPerNode {
			continue
		}
		parts = append(parts, part{node: s.nodes[i], gpus: free[:want.gpusPerNode]})
		if len(parts) == want.nodes {
			return parts
		}
	}
	return nil
}

// applyEvictions ends a job at the first eviction that hits it.
func (j *job) applyEvictions() {
	first := eviction{stopsAt: j.To, endsAt: j.To}
	var where part
	for _, p := range j.parts {
		for _, e := range p.node.evictions {
			isSpared := e.onlyFirstGPU && !slices.Contains(p.gpus, 0) &&
				!slices.ContainsFunc(p.instances, func(i *instance) bool { return i.gpu == 0 })
			if !isSpared && j.From <= e.stopsAt && e.stopsAt < first.stopsAt {
				first, where = e, p
			}
		}
	}
	j.stoppedAt = first.stopsAt
	j.stoppedBy = first.cause
	j.To = first.endsAt
	// In a power cut, the scheduler may miss another of the job's nodes sooner.
	for _, p := range j.parts {
		for _, e := range p.node.evictions {
			if e.stopsAt == first.stopsAt {
				j.To = min(j.To, e.endsAt)
			}
		}
	}
	if first.labelsStayUntil == 0 {
		return
	}
	for _, gpu := range where.gpus {
		label := leftover{Span: Span{j.To, first.labelsStayUntil}, job: j}
		where.node.leftovers[gpu] = append(where.node.leftovers[gpu], label)
	}
}
