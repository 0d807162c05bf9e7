package site

import (
	"fmt"
	"slices"
	"strconv"
)

// listedAfterEnd is how long a scheduler goes on listing what has ended. It is Slurm's default MinJobAge.
const listedAfterEnd = 5 * minute

// scrapeTrainers scrapes the programs of the runs. Each rank of each attempt is a target.
func (s *Site) scrapeTrainers(app Appender, rng random) {
	for _, j := range s.jobs {
		for rank, part := range j.parts {
			if rank > 0 && !j.run.reportsFromAllNodes {
				continue
			}
			labels := j.podLabels(part.node)
			if s.cfg.Scheduler == Slurm {
				labels = []string{"slurm_job_id", j.run.Workload}
			}
			address := fmt.Sprintf("%s:%d", part.node.name, 8000+j.attempt)
			labels = append(labels, "rank", strconv.Itoa(rank), "instance", address)
			scrape(app, j.Span, rng, func(p *page) { j.exposeTrainer(p, part.node, labels) })
		}
	}
}

// exposeTrainer is the rank of an attempt on one node. It goes on answering while it hangs or waits for a dead peer.
func (j *job) exposeTrainer(p *page, n *node, labels []string) {
	isDead := p.t >= j.stoppedAt && n.silent.contain(p.t)
	if isDead || j.suspended.contains(p.t) {
		return
	}
	r := j.run
	current := j.processes[slices.IndexFunc(j.processes, func(c *process) bool { return c.contains(p.t) })]
	sum := current.tallyAt(min(p.t, j.stoppedAt))
	iterations := sum.iterated / r.iteration
	switch {
	case iterations == 0 && r.hasLazyMetrics:
	case !r.hasGlobalStep:
		p.add("train_step_seconds_count", float64(iterations), labels...)
		p.add("train_step_seconds_sum", float64(iterations*r.iteration)/float64(second), labels...)
	case iterations == 0: // The training loop has not set it yet.
		p.add("train_step_total", 0, labels...)
	default:
		p.add("train_step_total", float64(current.resumedAt/r.iteration+iterations), labels...)
	}
	if sum.checkpoints > 0 || !r.hasLazyMetrics {
		p.add("train_checkpoint_duration_seconds_count", float64(sum.checkpoints), labels...)
		p.add("train_checkpoint_duration_seconds_sum", float64(sum.checkpointTime)/float64(second), labels...)
	}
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
