// Package demo defines the fleet that "make demo" shows, and writes its past to a bucket.
package demo

import (
	"time"

	"github.com/varvedb/varve/simulator/fleet"
)

const (
	day         = 24 * time.Hour
	historyDays = 35
	// workloadDays is how much of the history has the metrics of training jobs and vLLM. It covers the last week.
	workloadDays = 14
	// detailed is how long before the start all metrics are scraped at the live interval.
	detailed = 3 * time.Hour
)

// Lookback is the lookback delta of the demo's server. It spans the interval of the GPU model in the history.
const Lookback = 30 * time.Minute

// Scenario is the demo that starts at a given time.
type Scenario struct{ Start time.Time }

// midnight returns the end of the history: the last UTC midnight before the Recent phase.
func (s Scenario) midnight() time.Time { return s.Start.Add(-detailed).Truncate(day) }

// first returns the start of the history, which covers five weeks and the last calendar month.
func (s Scenario) first() time.Time {
	year, month, _ := s.Start.UTC().Date()
	lastMonth := time.Date(year, month-1, 1, 0, 0, 0, 0, time.UTC)
	fiveWeeksAgo := s.midnight().Add(-historyDays * day)
	if fiveWeeksAgo.Before(lastMonth) {
		return fiveWeeksAgo
	}
	return lastMonth
}

// Config returns the fleet: 128 GPUs in four racks. Nodes 1 to 7 train, 8 to 14 serve models, 15 transcodes video, and
// 16 has MIG partitions.
func (s Scenario) Config() fleet.Config {
	cfg := fleet.DefaultConfig()
	midnight := s.midnight()
	cfg.Nodes = 16
	cfg.Inference = 0.45
	cfg.Convention = fleet.Operator
	cfg.Kubelet = true
	cfg.RunMetrics = true
	cfg.InfiniBand = true
	cfg.ScrapeInterval = 30 * time.Second
	cfg.NoJitter = true
	cfg.Garbage = 0
	cfg.NoIdleJobs = true
	cfg.WastefulTeam = "robotics"
	cfg.Demand = &fleet.Demand{At: midnight, Level: 0.86, PerWeek: 0.07}
	// Random failures and GPU replacements would make the story depend on the date.
	cfg.Failures = 0
	cfg.Rollouts = 0

	inject := func(kind, target string, start time.Time, duration time.Duration) {
		cfg.Inject = append(cfg.Inject, fleet.Injection{Kind: kind, Target: target, Start: start, Duration: duration})
	}
	ago := func(hours time.Duration) time.Time { return midnight.Add(-hours * time.Hour) }
	// Counters are integrated from the last reboot, so a recent one makes the simulation much cheaper.
	inject("node_down", "all", s.first().Add(-time.Hour), time.Minute)

	// Incidents in the history.
	const worstGPU = "node-00006/3"
	inject("memory_error", worstGPU, ago(590), 3*time.Hour)
	// The blocked jobs are less than seven days apart, so that the last calendar week has one.
	inject("blocked_job", worstGPU, ago(370), 7*time.Hour)
	inject("blocked_job", worstGPU, ago(205), 11*time.Hour)
	inject("blocked_job", worstGPU, ago(62), 14*time.Hour)
	inject("node_down", "node-00013", ago(470), 20*time.Hour)
	inject("firmware", "node-00002/6", ago(300), 2*time.Hour)
	inject("memory_error", "node-00010/1", ago(130), 4*time.Hour)
	inject("idle", "node-00014/0", ago(100), 0)

	// Incidents in the Recent phase. Those with a duration of 0 are never repaired.
	inject("straggler", "node-00007/5", s.Start.Add(-150*time.Minute), 0)
	inject("blocked_job", worstGPU, s.Start.Add(-95*time.Minute), 0)
	inject("coolant_loss", "r0003", s.Start.Add(-25*time.Minute), 0)
	inject("slow_node", "node-00004", s.Start.Add(-100*time.Minute), 70*time.Minute)
	// The port starts flapping well after the job below hangs, or the GPU model would blame the hang on it.
	inject("port_flap", "node-00001", s.Start.Add(-55*time.Minute), 0)
	inject("hung_job", "node-00002", s.Start.Add(-70*time.Minute), 0)
	inject("memory_error", slurmNode+"/2", s.Start.Add(-84*time.Minute), 10*time.Minute)
	cfg.SlurmJobs = s.slurmJobs()
	return cfg
}

// slurmNode is lent to Slurm, because the training nodes are all busy with other incidents.
const slurmNode = "gpu-eu-01-node-00008"

// slurmJobs returns two runs of the same work. A memory error hits the second 15 minutes after its first checkpoint.
func (s Scenario) slurmJobs() []fleet.SlurmJob {
	ago := func(minutes time.Duration) time.Time { return s.Start.Add(-minutes * time.Minute) }
	undisturbed := fleet.SlurmJob{
		ID: "48211", Name: "protein-finetune", Account: "bio", User: "ada", Node: slurmNode,
		Submitted: ago(178), Attempts: []fleet.Attempt{{Start: ago(174), End: ago(126)}},
	}
	interrupted := undisturbed
	interrupted.ID = "48230"
	interrupted.Submitted = ago(125)
	interrupted.Attempts = []fleet.Attempt{{Start: ago(122), End: ago(78)}, {Start: ago(60), End: ago(32)}}
	return []fleet.SlurmJob{undisturbed, interrupted}
}

// Phase is a time range, without its end, in which the fleet is scraped in one way.
type Phase struct {
	From, To time.Time
	Config   fleet.Config
	Step     time.Duration // The interval of the GPU model.
	// Sparse keeps only those samples of pods, training jobs and vLLM that the model reads.
	Sparse bool
	// Dropped, if set, names the metrics that the sender's relabeling drops.
	Dropped func(metric string) bool
}

// Recent returns the hours before the start, in which the current incidents begin.
func (s Scenario) Recent() Phase {
	return Phase{From: s.Start.Add(-detailed), To: s.Start, Config: s.Config(), Step: time.Minute}
}

// Past returns the phases before Recent, oldest first.
func (s Scenario) Past() []Phase {
	midnight := s.midnight()
	from := s.Start.Add(-detailed)
	oldest := s.coarse(s.first(), midnight.Add(-workloadDays*day), 15*time.Minute, 30*time.Minute)
	oldest.Config.Training = false
	oldest.Config.VLLM = false
	return []Phase{
		oldest,
		s.coarse(oldest.To, midnight, 15*time.Minute, 30*time.Minute),
		s.coarse(midnight, from, 2*time.Minute, time.Minute),
	}
}

// coarse returns a phase with little more than the GPU model needs.
func (s Scenario) coarse(from, to time.Time, interval, step time.Duration) Phase {
	cfg := s.Config()
	cfg.ScrapeInterval = interval
	cfg.CollectInterval = time.Second // A step would book an outdated reading for up to half an hour.
	cfg.Cooling = false
	cfg.InfiniBand = false
	cfg.TargetSeries = false
	cfg.Metrics = []string{
		"DCGM_FI_DEV_GPU_UTIL", "DCGM_FI_PROF_GR_ENGINE_ACTIVE", "DCGM_FI_DEV_FB_USED", "DCGM_FI_DEV_POWER_USAGE",
		"DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION", "DCGM_FI_DEV_GPU_TEMP", "DCGM_FI_DEV_MEMORY_TEMP", "DCGM_FI_DEV_XID_ERRORS",
		"DCGM_FI_DEV_MEM_COPY_UTIL", "DCGM_FI_DEV_SM_CLOCK",
	}
	return Phase{From: from, To: to, Config: cfg, Step: step, Sparse: true}
}
