package site

import "slices"

// Failure is a node's failure that a report must list. It lasts until the node is back in service, or has been removed.
type Failure struct {
	Span
	Node  string
	Cause Operation
	// Incident is the same for the failures of one event, such as a power cut.
	Incident int
	// Unnoticed is how long the scheduler goes on reporting a dead node as ready.
	Unnoticed int64
	// ReportsAt is when the node's exporter is back too. It is never before To.
	ReportsAt int64
	// HasWitness is set if it has stopped a job at work, and the exporter of one of the job's nodes shows that.
	HasWitness bool

	// DownHours are the GPU-hours in which the node's GPUs were broken or out of service. BlockedHours are those in
	// which sound GPUs, BlockedGPUs in all, were held by jobs that the failure had stopped.
	DownHours, BlockedHours float64
	DownGPUs, BlockedGPUs   int
}

// Bill is the truth about a team.
type Bill struct {
	// Hours are the GPU-hours that the team owes: all that it holds, except for broken GPUs, and for jobs that a failure
	// has stopped at work.
	Hours float64
	// HiddenHours is the part that no metric shows, because the exporter is silent and no scheduler counts the GPUs.
	HiddenHours float64
	// BriefGPUs counts the GPUs of Slurm jobs that last less than a minute, and so may be in no list of jobs.
	BriefGPUs int
}

// Failures returns the true failures, in order. Each has ended by Config.To.
func (s *Site) Failures() (failures []Failure) {
	for _, f := range s.failures {
		failures = append(failures, *f)
	}
	return failures
}

// Bills returns the bill of each team.
func (s *Site) Bills() map[string]Bill {
	bills := map[string]Bill{}
	for _, j := range s.jobs {
		bill := bills[j.team]
		if s.cfg.Scheduler == Slurm && j.To-j.From < minute {
			bill.BriefGPUs += j.numGPUs()
		}
		for h := range j.holdings {
			paid := Span{j.From, h.paidUntil(j)}
			bill.Hours += h.share * paid.hours()
			if !h.node.usesDRA && !s.cfg.WithoutSchedulerMetrics {
				continue
			}
			for _, silence := range h.node.silent {
				bill.HiddenHours += h.share * paid.intersect(silence.Span).hours()
			}
		}
		bills[j.team] = bill
	}
	return bills
}

// addBlockedTime charges each failure with the jobs that it has stopped.
func (s *Site) addBlockedTime() {
	for _, j := range s.jobs {
		for h := range j.holdings {
			if blocked := (Span{j.blockedFrom(), j.soundUntil(h.node, h.gpu)}).hours(); blocked > 0 {
				j.stoppedBy.BlockedHours += h.share * blocked
				j.stoppedBy.BlockedGPUs++
			}
			if j.blockedFrom() < j.To && !h.node.silent.contain(j.stoppedAt) {
				j.stoppedBy.HasWitness = true
			}
		}
	}
}

// paidUntil returns when a failure has ended the job's bill for a holding, or else the job's end.
func (h holding) paidUntil(j *job) int64 { return min(j.blockedFrom(), j.soundUntil(h.node, h.gpu)) }

// blockedFrom returns when a failure has stopped the job at work, or else the job's end.
func (j *job) blockedFrom() int64 {
	if j.stoppedBy != nil && j.worksAt(j.stoppedAt-1) {
		return j.stoppedAt
	}
	return j.To
}

// soundUntil returns when one of the job's GPUs has gone down, or else the job's end.
func (j *job) soundUntil(n *node, gpu int) int64 {
	if i := slices.IndexFunc(n.lost[gpu], j.Overlaps); i >= 0 {
		return n.lost[gpu][i].From
	}
	return j.To
}
