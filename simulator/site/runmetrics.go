package site

import (
	"fmt"
	"slices"
	"strconv"
)

// listedAfterEnd is how long a scheduler goes on listing what has ended. It is Slurm's default MinJobAge.
const listedAfterEnd = 5 * minute

// trainerTargets returns the programs of the runs. Each rank of each attempt is a target.
func (s *Site) trainerTargets() (targets []target) {
	for _, j := range s.jobs {
		for rank, part := range j.parts {
			if j.run == nil || rank > 0 && !j.run.reportsFromAllNodes {
				continue
			}
			labels := s.podLabels(j, part.node)
			if s.cfg.Scheduler == Slurm {
				labels = []string{"slurm_job_id", j.run.Workload}
			}
			address := fmt.Sprintf("%s:%d", part.node.name, 8000+j.attempt)
			targets = append(targets, target{
				life: j.Span, version: everChanging,
				labels: append(labels, "rank", strconv.Itoa(rank), "job", "trainers", "instance", address),
				expose: func(p *page, t int64) bool { return j.exposeTrainer(p, part.node, t) },
			})
		}
	}
	return targets
}

// exposeTrainer is the rank of an attempt on one node. It goes on answering while it hangs or waits for a dead peer.
func (j *job) exposeTrainer(p *page, n *node, t int64) (isUp bool) {
	isDead := t >= j.stoppedAt && n.silent.contain(t)
	if isDead || j.suspended.contains(t) {
		return false
	}
	r := j.run
	var steps, globalStep, checkpoints, checkpointTime, stepTime int64
	for _, ps := range j.passes {
		if ps.From > t {
			break
		}
		if ps.begin != RolledBack { // A new process knows nothing until its training loop runs.
			steps, globalStep, checkpoints, checkpointTime, stepTime = 0, 0, 0, 0, 0
		}
		sum := ps.tallyAt(min(t, j.stoppedAt))
		if made := sum.iterated / r.Iteration; made > 0 {
			steps += made
			stepTime += made*r.Iteration + sum.slowed
			globalStep = ps.resumedAt/r.Iteration + made
		}
		checkpoints += sum.checkpoints
		checkpointTime += sum.checkpointTime
	}

	showsSteps := steps > 0 || !r.HasLazyMetrics
	if showsSteps && r.HasGlobalStep {
		p.add("train_step_total", float64(globalStep))
	}
	if showsSteps && r.hasHistogram {
		p.add("train_step_seconds_count", float64(steps))
		p.add("train_step_seconds_sum", float64(stepTime)/float64(second))
	}
	if checkpoints > 0 || !r.HasLazyMetrics {
		p.add("train_checkpoint_duration_seconds_count", float64(checkpoints))
		p.add("train_checkpoint_duration_seconds_sum", float64(checkpointTime)/float64(second))
	}
	return true
}

// listing is a run as its scheduler sees it at some time.
type listing struct {
	*run
	attempt             int // The one that it is in, waits for, or has ended with.
	isWaiting, hasEnded bool
}

func (s *Site) listRuns(t int64) (list []listing) {
	for _, r := range s.runs {
		if r.submitted > t {
			break
		}
		n := len(r.attempts)
		switch i := slices.IndexFunc(r.attempts, func(j *job) bool { return j.To > t }); {
		case i >= 0:
			list = append(list, listing{run: r, attempt: i, isWaiting: t < r.attempts[i].From})
		case r.State == Requeued:
			list = append(list, listing{run: r, attempt: n, isWaiting: true})
		case t < r.attempts[n-1].To+listedAfterEnd:
			list = append(list, listing{run: r, attempt: n - 1, hasEnded: true})
		}
	}
	return list
}

// exposeSlurmRuns is what job-info.sh writes about submissions and ends. A requeue renews the time of submission.
func exposeSlurmRuns(p *page, list []listing) {
	for _, l := range list {
		p.add("slurm_job_submit_timestamp_seconds", float64(l.queuedAt(l.attempt)/second), "job_id", l.Workload)
		if !l.hasEnded {
			continue
		}
		state := "COMPLETED"
		if l.State == Canceled {
			state = "CANCELLED" //nolint:misspell // As in Slurm.
		}
		end := l.attempts[l.attempt].To
		p.add("slurm_job_end_timestamp_seconds", float64(end/second), "job_id", l.Workload, "state", state)
	}
}

func (r *run) podLabels(attempt, rank int) []string {
	return []string{"namespace", r.Team, "pod", fmt.Sprintf("%s-%d-try%d", r.Workload, rank, attempt)}
}

// exposeKubernetesRuns adds Jobs, the times of pods, and the pods that do not run. An eviction replaces all pods of a
// Job at once, and to cancel a Job is to delete it.
func exposeKubernetesRuns(p *page, list []listing) {
	for _, l := range list {
		if l.hasEnded && l.State == Canceled {
			continue
		}
		p.add("kube_job_created", float64(l.submitted/second), "namespace", l.Team, "job_name", l.Workload)
		for rank := range l.size.nodes {
			add := func(metric string, v int64, pairs ...string) {
				p.add(metric, float64(v), slices.Concat(l.podLabels(l.attempt, rank), pairs)...)
			}
			add("kube_pod_created", l.queuedAt(l.attempt)/second)
			if l.isWaiting {
				add("kube_pod_status_phase", 1, "phase", "Pending")
			} else {
				add("kube_pod_start_time", l.attempts[l.attempt].From/second)
			}
			if l.hasEnded {
				add("kube_pod_status_phase", 1, "phase", "Succeeded")
			}
			if l.isWaiting || l.hasEnded {
				add("kube_pod_owner", 1, "owner_kind", "Job", "owner_name", l.Workload)
			}
		}
	}
}
