package fleet

import (
	"errors"
	"slices"
	"strconv"
	"time"
)

// SlurmJob is a training job at a chosen place and time, which displaces the scheduled ones. It has the metrics of
// Varve's job-info.sh. It loads for three minutes, and then spends every 20th minute on a checkpoint.
type SlurmJob struct {
	ID, Name, Account, User string
	Node                    string // For example, "gpu-eu-01-node-00003". The job takes all of its GPUs.
	// Attempts are in order. The last one completes the job, and the others end with a requeue. An attempt makes no
	// progress after a failure that is injected into its node.
	Attempts  []Attempt
	Submitted time.Time
}

// Attempt is a time for which a SlurmJob holds its GPUs.
type Attempt struct{ Start, End time.Time }

func (a Attempt) span() span { return span{a.Start.UnixMilli(), a.End.UnixMilli()} }

// minJobAge is how long Slurm lists a job that has ended.
const minJobAge = 5 * minute

func (f *Fleet) addSlurmJob(j *SlurmJob) error {
	i := slices.IndexFunc(f.nodes, func(n gpuNode) bool { return n.name == j.Node })
	if i < 0 || f.nodes[i].timeSliced || f.nodes[i].role == roleMIG {
		return errors.New("no such node with whole GPUs")
	}
	n := &f.nodes[i]
	for _, a := range j.Attempts {
		if err := n.addJob(injectedJob{span: a.span(), slurm: j, firstNode: n.indexInCluster, nodes: 1}); err != nil {
			return err
		}
	}
	n.slurmJobs = append(n.slurmJobs, j)
	return nil
}

// configure turns j into an attempt of the job on n.
func (s *SlurmJob) configure(f *Fleet, j *job, n *gpuNode) {
	j.slurmID = s.ID
	j.name = s.Name
	j.namespace = s.Account
	j.allocatedAt = j.start
	j.loadTime = 3 * minute
	j.checkpointInterval = 20 * minute
	j.checkpointDuration = minute
	for _, x := range n.injected {
		if x.At >= j.start {
			j.stalledAt = min(j.stalledAt, x.At)
		}
	}
	attempt := slices.IndexFunc(s.Attempts, func(a Attempt) bool { return a.span().contains(j.start) })
	if attempt > 0 {
		j.resumedStep = f.jobAt(n, 0, s.Attempts[attempt-1].span().from).savedStep()
	}
}

// slurmSource simulates what job-info.sh reports about the SlurmJobs of one node.
type slurmSource struct{ baseSource }

func (s *slurmSource) refresh(t int64) bool {
	list := seriesList{help: "Slurm metric."}
	for _, j := range s.node.slurmJobs {
		s.addJob(j, t, &list)
	}
	g := newGroup(s.target.groupSpec(s.replica, nil), nil, list.extra)
	for i, read := range list.readers {
		g.vals[i] = read(t, s.node.key)
	}
	s.current = []*group{g}
	return true
}

func (s *slurmSource) addJob(j *SlurmJob, t int64, list *seriesList) {
	add := func(name string, v int64, ls ...label) {
		list.add(name, gauge, constantly(float64(v)), append(ls, label{"job_id", j.ID})...)
	}
	const submitTime = "slurm_job_submit_timestamp_seconds"
	submitted := j.Submitted
	for i, a := range j.Attempts {
		held := a.span()
		waitsAgain := i > 0 && span{submitted.UnixMilli(), held.from}.contains(t)
		hasJustCompleted := i == len(j.Attempts)-1 && span{held.to, held.to + minJobAge}.contains(t)
		switch {
		case waitsAgain:
			add(submitTime, submitted.Unix())
		case held.contains(t):
			add(submitTime, submitted.Unix())
			add("slurm_job_start_timestamp_seconds", a.Start.Unix())
			add("slurm_job_info", 1, label{"account", j.Account}, label{"user", j.User}, label{"name", j.Name},
				label{"partition", "batch"}, label{"gpus", strconv.Itoa(s.fleet.cfg.GPUsPerNode)})
			add("slurm_job_gpus", int64(s.fleet.cfg.GPUsPerNode), label{"node", j.Node})
		case hasJustCompleted:
			add(submitTime, submitted.Unix())
			add("slurm_job_end_timestamp_seconds", a.End.Unix(), label{"state", "COMPLETED"})
		}
		submitted = a.End // A requeue resets it.
	}
}
