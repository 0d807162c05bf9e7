package site

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
)

// ExporterTeam is the target label "team" of the exporters; see Config.TargetLabels.
const ExporterTeam = "platform"

// Scrape yields each series of the whole history once.
func (s *Site) Scrape(yield func(*Series) bool) {
	rng := newRandom(s.cfg.Seed, 1)
	for _, tg := range s.targets(rng) {
		tg.unscraped, tg.lacksStaleMarkers = s.outages.replicas, s.cfg.LacksStaleMarkers
		for _, series := range tg.scrape(rng) {
			if !yield(series) {
				return
			}
		}
	}
}

func (s *Site) targets(rng random) (targets []target) {
	for _, n := range s.nodes {
		if n.lacksExporter {
			continue
		}
		var c changes
		c.addNode(n)
		targets = append(targets, target{
			life: n.life, version: c.version(),
			labels: append(s.targetLabels("dcgm-exporter", n.name+":9400", ExporterTeam), "rack", s.unique(n.rack)),
			expose: func(p *page, t int64) bool {
				for gpu := range gpusPerNode {
					exporter{s, p, n, t, rng}.addGPU(gpu)
				}
				return !n.silent.contain(t)
			},
		})
	}
	if !s.cfg.WithoutSchedulerMetrics {
		targets = append(targets, s.schedulerTarget(rng))
	}
	return append(targets, s.trainerTargets()...)
}

func (s *Site) targetLabels(job, instance, team string) []string {
	pairs := []string{"job", job, "instance", instance}
	if s.cfg.TargetLabels {
		pairs = append(pairs, "team", team)
	}
	if s.cfg.ExternalLabel != "" {
		pairs = append(pairs, s.cfg.ExternalLabel, s.clusterName())
	}
	return pairs
}

func (s *Site) schedulerTarget(rng random) target {
	var c changes
	for _, n := range s.nodes {
		c.addNode(n)
	}
	for _, r := range s.runs {
		c = append(c, r.submitted)
	}
	for _, outage := range slices.Concat(s.outages.scheduler, s.outages.partial) {
		c.add(outage.Span)
	}
	version := c.version()
	jobs := jobCursor{waiting: s.jobs}
	if s.cfg.Scheduler == Kubernetes {
		return target{
			life: s.span, version: version,
			labels: s.targetLabels("kube-state-metrics", s.schedulerInstance("kube-state-metrics:8080"), "sre"),
			expose: func(p *page, t int64) bool {
				running := jobs.advanceTo(t)
				s.exposeKubernetes(p, t, running)
				s.exposeTeamLabels(p, t, running)
				exposeKubernetesRuns(p, s.listRuns(t))
				return !s.outages.scheduler.contain(t)
			},
		}
	}

	// cron writes the list once a minute.
	cronOffset := rng.between(0, minute)
	lastRun := func(t int64) int64 { return max(t-(t-cronOffset)%minute, s.span.From) }
	listedAt := func(t int64) int64 {
		if outage, fails := s.outages.partial.at(lastRun(t)); fails {
			return lastRun(outage.From - 1)
		}
		return lastRun(t)
	}
	return target{
		life: s.span, labels: s.targetLabels("node-exporter", s.schedulerInstance("controller:9100"), "sre"),
		version: func(t int64) int64 {
			return 2*version(listedAt(t)) + int64(boolToFloat(s.outages.scheduler.contain(t)))
		},
		expose: func(p *page, t int64) bool {
			p.addFunc("slurm_job_list_timestamp_seconds", func(t int64) float64 { return float64(listedAt(t) / second) })
			s.exposeSlurmNodes(p, listedAt(t))
			s.exposeSlurmJobs(p, jobs.advanceTo(listedAt(t)))
			exposeSlurmRuns(p, s.listRuns(listedAt(t)))
			return !s.outages.scheduler.contain(t)
		},
	}
}

// jobCursor follows the jobs through time.
type jobCursor struct {
	waiting []*job // Sorted by their start.
	running []*job
}

// advanceTo returns the jobs that hold GPUs at t, which must not decrease.
func (c *jobCursor) advanceTo(t int64) []*job {
	for len(c.waiting) > 0 && c.waiting[0].From <= t {
		c.running = append(c.running, c.waiting[0])
		c.waiting = c.waiting[1:]
	}
	c.running = slices.DeleteFunc(c.running, func(j *job) bool { return j.To <= t })
	return c.running
}

func boolToFloat(b bool) float64 {
	if b {
		return 1
	}
	return 0
}

// load is what a GPU reads while it does one thing. Utilization and power exceed their values by up to noise.
type load struct{ utilization, memoryActivity, watts, noise float64 }

const (
	idleWatts     = 70
	spinningWatts = 130
	busyWatts     = 600
	fullClockMHz  = 1980
)

// loadOf returns the load of a GPU or one of its instances. holder may be nil.
func (n *node) loadOf(holder *job, gpu int, t int64) load {
	switch {
	case holder == nil || n.xidAt(gpu, t) == xidOffTheBus:
	case holder.worksAt(t):
		return load{utilization: 85, memoryActivity: 40, watts: busyWatts, noise: 14}
	case holder.activityAt(t) == hanging: // It spins in a collective.
		return load{utilization: 100, watts: spinningWatts, noise: 1}
	}
	return load{watts: idleWatts, noise: 1}
}

// millijoulesAt returns the energy counter of a GPU whose only job works until it hangs.
func (n *node) millijoulesAt(t int64) float64 {
	uptime := Span{n.life.From, t}
	for _, reboot := range n.down {
		if reboot.From <= t {
			uptime.From = reboot.From
		}
	}
	j := n.reservedFor
	busy := uptime.intersect(Span{j.From, j.stoppedAt}).hours()
	spinning := uptime.intersect(Span{j.stoppedAt, j.To}).hours()
	idle := uptime.hours() - busy - spinning
	return (busy*busyWatts + spinning*spinningWatts + idle*idleWatts) * float64(hour)
}

func (n *node) clockAt(gpu int, t int64) float64 {
	if j := n.jobAt(gpu, t); j != nil && j.parts[0].node == n && j.activityAt(t) == slowed {
		return fullClockMHz * slowPercent / 100
	}
	return fullClockMHz
}

// exposeKubernetes is kube-state-metrics.
func (s *Site) exposeKubernetes(p *page, t int64, running []*job) {
	const resource = "nvidia_com_gpu"
	for _, n := range s.nodes {
		if !n.life.contains(t) {
			continue
		}
		name := s.nodeLabel(n)
		condition := func(kind string, isTrue bool) {
			p.add("kube_node_status_condition", boolToFloat(isTrue), "node", name, "condition", kind, "status", "true")
		}
		p.add("kube_node_info", 1, "node", name)
		p.add("kube_node_spec_unschedulable", boolToFloat(n.closed.contain(t)), "node", name)
		if !n.usesDRA {
			p.add("kube_node_status_capacity", n.wholeGPUs(), "node", name, "resource", resource)
			p.add("kube_node_status_allocatable", n.wholeGPUs(), "node", name, "resource", resource)
		}
		if s.cfg.namesModels() {
			p.add("kube_node_labels", 1, "node", name, "label_nvidia_com_gpu_product", "H100")
		}
		condition("Ready", !n.down.contain(t))
		for _, c := range n.conditions {
			if c.contains(t) {
				condition(c.text, true)
			}
		}
		if taint, ok := n.taints.at(t); ok {
			p.add("kube_node_spec_taint", 1, "node", name, "key", taint.text, "effect", "NoSchedule")
		}
	}

	for _, j := range running {
		kind := "Job"
		if j.isCluster {
			kind = "RayCluster"
		}
		for _, part := range j.parts {
			add := func(metric string, v float64, pairs ...string) {
				p.add(metric, v, slices.Concat(s.podLabels(j, part.node), pairs)...)
			}
			add("kube_pod_owner", 1, "owner_kind", kind, "owner_name", fmt.Sprint("job-", j.id))
			add("kube_pod_status_phase", 1, "phase", "Running")
			if part.node.usesDRA {
				add("kube_pod_resourceclaim_info", 1, "claim_name", "gpus")
				continue
			}
			name := s.nodeLabel(part.node)
			if len(part.gpus) > 0 {
				add("kube_pod_container_resource_requests", float64(len(part.gpus)), "node", name, "resource", resource)
			}
			for profile, count := range part.profiles {
				instance := "nvidia_com_mig_" + strings.ReplaceAll(profile, ".", "_")
				add("kube_pod_container_resource_requests", count, "node", name, "resource", instance)
			}
		}
	}
}

// exposeSlurmNodes is what Varve's job-info.sh has written about the nodes at listedAt.
func (s *Site) exposeSlurmNodes(p *page, listedAt int64) {
	for _, n := range s.nodes {
		if !n.life.contains(listedAt) {
			continue
		}
		name := s.nodeLabel(n)
		if whole := n.wholeGPUs(); whole > 0 {
			p.add("slurm_node_gpus", whole, "node", name)
		}
		p.add("slurm_node_status", 1, "node", name, "status", n.slurmState(listedAt))
		closure, isClosed := n.closed.at(listedAt)
		switch {
		case isClosed && closure.text != "":
			p.add("slurm_node_drain_reason_info", 1, "node", name, "reason", closure.text)
		case n.down.contain(listedAt):
			p.add("slurm_node_drain_reason_info", 1, "node", name, "reason", "Not responding")
		}
	}
}

// exposeSlurmJobs is what job-info.sh writes about running and suspended jobs.
func (s *Site) exposeSlurmJobs(p *page, jobs []*job) {
	for _, j := range jobs {
		id := strconv.Itoa(j.id)
		p.add("slurm_job_info", 1, "job_id", id, "account", j.team, "gpus", strconv.Itoa(j.numGPUs()))
		p.add("slurm_job_start_timestamp_seconds", float64(j.From/second), "job_id", id)
		for _, part := range j.parts {
			labels := []string{"job_id", id, "node", s.nodeLabel(part.node)}
			for profile, count := range part.profiles {
				p.add("slurm_job_gpu_shares", count, slices.Concat(labels, []string{"profile", "h100_" + profile})...)
			}
			if part.node.instances == nil { // Slurm also numbers instances, so its indexes would not be the exporter's.
				labels = append(labels, "indexes", part.indexes())
			}
			if s.cfg.namesModels() {
				labels = append(labels, "gpu_type", "h100")
			}
			if len(part.gpus) > 0 {
				p.add("slurm_job_gpus", float64(len(part.gpus)), labels...)
			}
		}
	}
}

// indexes returns the GPUs as a list such as "0,1,3".
func (p part) indexes() string {
	var indexes []string
	for _, gpu := range p.gpus {
		indexes = append(indexes, strconv.Itoa(gpu))
	}
	return strings.Join(indexes, ",")
}

// slurmState returns a node's state as sinfo prints it.
func (n *node) slurmState(t int64) string {
	hasJobs := slices.ContainsFunc(n.instances, func(i *instance) bool { return jobIn(i.jobs, t) != nil })
	for gpu := range gpusPerNode {
		// A suspended job keeps its GPUs but not its CPUs, which alone decide the state.
		if j := n.jobAt(gpu, t); j != nil && !j.suspended.contains(t) {
			hasJobs = true
		}
	}
	isClosed := n.closed.contain(t)
	isDown := n.down.contain(t)
	switch {
	case isDown && isClosed:
		return "drained*"
	case isDown:
		return "down*"
	case isClosed && hasJobs:
		return "draining"
	case isClosed:
		return "drained"
	case hasJobs:
		return "mixed"
	default:
		return "idle"
	}
}
