package site

import (
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"

	"github.com/prometheus/prometheus/model/value"

	"github.com/varvedb/varve/pkg/series"
)

// Appender receives samples. Those of each series arrive in order. It must not modify ls.
type Appender interface {
	Sample(ls series.LabelBytes, t int64, v float64)
}

// Scrape scrapes each node's exporter and the scheduler once a minute, for the whole history. As in Prometheus, each
// target has its own offset, and a series that disappears gets a stale marker.
func (s *Site) Scrape(app Appender) {
	rng := random{rand.New(rand.NewPCG(s.cfg.Seed, 1))}
	for _, n := range s.nodes {
		scrape(app, n.life, rng, func(p *page) { s.exposeGPUs(p, n, rng) })
	}
	if s.cfg.Training {
		s.scrapeTrainers(app, rng)
	}

	if s.cfg.WithoutSchedulerMetrics {
		return
	}
	jobs := jobCursor{waiting: s.jobs}
	if s.cfg.Scheduler == Kubernetes {
		scrape(app, s.span, rng, func(p *page) {
			s.exposeKubernetes(p, jobs.advanceTo(p.t))
			exposeKubernetesRuns(p, s.listRuns(p.t))
		})
		return
	}
	// cron also runs once a minute, so each scrape finds a list of the same age.
	listAge := rng.between(0, minute)
	scrape(app, s.span, rng, func(p *page) {
		listedAt := max(p.t-listAge, s.span.From)
		p.add("slurm_job_list_timestamp_seconds", float64(listedAt/second))
		s.exposeSlurmNodes(p, listedAt)
		exposeSlurmJobs(p, jobs.advanceTo(listedAt))
		exposeSlurmRuns(p, s.listRuns(listedAt))
	})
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

// page is the current scrape of a target.
type page struct {
	t   int64
	app Appender
	// active has the series of this scrape and the previous one. Its keys are the arguments of add, so that the labels
	// of a series are sorted and encoded only when it begins.
	active map[string]*activeSeries
	key    []byte // A buffer for add.
}

type activeSeries struct {
	labels    series.LabelBytes
	exposedAt int64
}

// add exposes a sample. pairs are the names and values of labels. All samples of a series must have the same pairs.
func (p *page) add(metric string, v float64, pairs ...string) {
	p.key = append(p.key[:0], metric...)
	for _, text := range pairs {
		p.key = append(p.key, 0)
		p.key = append(p.key, text...)
	}
	s := p.active[string(p.key)]
	if s == nil {
		s = &activeSeries{labels: series.FromStrings(slices.Concat([]string{"__name__", metric}, pairs)...)}
		p.active[string(p.key)] = s
	}
	s.exposedAt = p.t
	p.app.Sample(s.labels, p.t, v)
}

// markStale ends the series that this scrape has not exposed.
func (p *page) markStale() {
	var ended []string
	for key, s := range p.active {
		if s.exposedAt != p.t {
			ended = append(ended, string(s.labels))
			delete(p.active, key)
		}
	}
	slices.Sort(ended)
	for _, ls := range ended {
		p.app.Sample(series.LabelBytes(ls), p.t, math.Float64frombits(value.StaleNaN))
	}
}

// scrape calls expose for each scrape of a target in its life.
func scrape(app Appender, life Span, rng random, expose func(*page)) {
	p := &page{app: app, active: map[string]*activeSeries{}}
	for p.t = life.From + rng.between(0, minute); p.t < life.To+minute; p.t += minute {
		if life.contains(p.t) {
			expose(p)
		}
		p.markStale()
	}
}

func boolToFloat(b bool) float64 {
	if b {
		return 1
	}
	return 0
}

// exposeGPUs is dcgm-exporter.
func (s *Site) exposeGPUs(p *page, n *node, rng random) {
	if n.silent.contain(p.t) {
		return
	}
	for gpu := range gpusPerNode {
		holder := n.jobAt(gpu, p.t)
		var utilization, xid float64
		watts := 70 + rng.Float64()
		if holder != nil && holder.worksAt(p.t) {
			utilization = float64(rng.between(85, 99))
			watts = float64(rng.between(550, 650))
		}
		if holder != nil && holder.activityAt(p.t) == hanging { // It spins in a collective.
			utilization = 100
			watts += 60
		}
		if gpu == 0 && n.offTheBus.contain(p.t) {
			xid = 79
		}

		id := []string{
			"UUID", fmt.Sprintf("GPU-%s-%d", n.name, gpu), "gpu", strconv.Itoa(gpu), "Hostname", n.name, "modelName", "H100",
		}
		for _, workload := range s.workloadLabels(n, gpu, p.t) {
			labels := slices.Concat(id, workload)
			p.add("DCGM_FI_DEV_GPU_UTIL", utilization, labels...)
			p.add("DCGM_FI_DEV_POWER_USAGE", watts, labels...)
			p.add("DCGM_FI_DEV_XID_ERRORS", xid, labels...)
		}
	}
}

// workloadLabels returns a set of labels for each workload that the exporter names on a GPU, or one empty set.
func (s *Site) workloadLabels(n *node, gpu int, t int64) (sets [][]string) {
	if s.cfg.WithoutProlog {
		return [][]string{nil}
	}
	if j := n.jobAt(gpu, t); j != nil && s.cfg.Scheduler == Slurm {
		sets = append(sets, []string{"hpc_job", strconv.Itoa(j.id)})
	} else if j != nil {
		sets = append(sets, j.podLabels(n))
	}
	for _, l := range n.leftovers[gpu] {
		set := []string{"hpc_job", strconv.Itoa(l.job.id)}
		// A requeued job may have come back to the same GPU.
		isNamed := slices.ContainsFunc(sets, func(other []string) bool { return slices.Equal(other, set) })
		if l.contains(t) && !isNamed {
			sets = append(sets, set)
		}
	}
	if sets == nil {
		return [][]string{nil}
	}
	return sets
}

func (j *job) podLabels(n *node) []string {
	if j.run != nil {
		rank := slices.IndexFunc(j.parts, func(p part) bool { return p.node == n })
		return j.run.podLabels(j.attempt, rank)
	}
	return []string{"namespace", j.team, "pod", fmt.Sprintf("job-%d-%s", j.id, n.name)}
}

// exposeKubernetes is kube-state-metrics.
func (s *Site) exposeKubernetes(p *page, running []*job) {
	const resource = "nvidia_com_gpu"
	for _, n := range s.nodes {
		if !n.life.contains(p.t) {
			continue
		}
		condition := func(name string, isTrue bool) {
			p.add("kube_node_status_condition", boolToFloat(isTrue), "node", n.name, "condition", name, "status", "true")
		}
		p.add("kube_node_info", 1, "node", n.name)
		p.add("kube_node_spec_unschedulable", boolToFloat(n.closed.contain(p.t)), "node", n.name)
		p.add("kube_node_status_capacity", gpusPerNode, "node", n.name, "resource", resource)
		p.add("kube_node_status_allocatable", gpusPerNode, "node", n.name, "resource", resource)
		condition("Ready", !n.down.contain(p.t))
		for _, c := range n.conditions {
			if c.contains(p.t) {
				condition(c.text, true)
			}
		}
		if taint, ok := n.taints.at(p.t); ok {
			p.add("kube_node_spec_taint", 1, "node", n.name, "key", taint.text, "effect", "NoSchedule")
		}
	}

	for _, j := range running {
		for _, part := range j.parts {
			add := func(metric string, v float64, pairs ...string) {
				p.add(metric, v, slices.Concat(j.podLabels(part.node), pairs)...)
			}
			add("kube_pod_owner", 1, "owner_kind", "Job", "owner_name", fmt.Sprint("job-", j.id))
			add("kube_pod_status_phase", 1, "phase", "Running")
			add("kube_pod_container_resource_requests", float64(len(part.gpus)), "node", part.node.name, "resource", resource)
		}
	}
}

// exposeSlurmNodes is what Varve's job-info.sh has written about the nodes at listedAt.
func (s *Site) exposeSlurmNodes(p *page, listedAt int64) {
	for _, n := range s.nodes {
		if !n.life.contains(listedAt) {
			continue
		}
		p.add("slurm_node_gpus", gpusPerNode, "node", n.name)
		p.add("slurm_node_status", 1, "node", n.name, "status", n.slurmState(listedAt))
		closure, isClosed := n.closed.at(listedAt)
		switch {
		case isClosed && closure.text != "":
			p.add("slurm_node_drain_reason_info", 1, "node", n.name, "reason", closure.text)
		case n.down.contain(listedAt):
			p.add("slurm_node_drain_reason_info", 1, "node", n.name, "reason", "Not responding")
		}
	}
}

// exposeSlurmJobs is what job-info.sh writes about running and suspended jobs.
func exposeSlurmJobs(p *page, jobs []*job) {
	for _, j := range jobs {
		id := strconv.Itoa(j.id)
		p.add("slurm_job_info", 1, "job_id", id, "account", j.team, "gpus", strconv.Itoa(j.numGPUs()))
		p.add("slurm_job_start_timestamp_seconds", float64(j.From/second), "job_id", id)
		for _, part := range j.parts {
			p.add("slurm_job_gpus", float64(len(part.gpus)), "job_id", id, "node", part.node.name, "indexes", part.indexes())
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
	hasJobs := false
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
