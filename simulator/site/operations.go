package site

import (
	"cmp"
	"fmt"
	"slices"
)

// Operation is something that happens on an ordinary site.
type Operation string

// Operations in which nothing fails.
const (
	// UpgradeByCordon closes one node after the other for a while. Their jobs go on.
	UpgradeByCordon Operation = "upgrade by cordon"
	// UpgradeByDrain closes, empties and reboots one node after the other.
	UpgradeByDrain Operation = "upgrade by drain"
	// Autoscaling adds a node, whose exporter starts late, and removes it once it is empty.
	Autoscaling Operation = "autoscaling"
	// LastingConditions gives every other node a bad condition that never clears. It needs Kubernetes.
	LastingConditions Operation = "lasting conditions"
	// ExporterRestart silences the exporter of a working node for up to 20 minutes.
	ExporterRestart Operation = "exporter restart"
	// Suspension pauses some jobs, which keep their GPUs. It needs Slurm.
	Suspension Operation = "suspension"
)

// Operations that are, or can be, a failure.
const (
	// SpotNode adds a node that is taken away under its jobs. Without notice, that is a failure.
	SpotNode Operation = "spot node"
	// Crash kills a node, which reboots. Either its exporter or the scheduler is the first to see it again.
	Crash Operation = "crash"
	// GPUFailure is XID 79. A health check then closes the node for its repair.
	GPUFailure Operation = "GPU failure"
	// LostEpilog is the loss of slurmd without a reboot. The GPUs keep the labels of the killed jobs. It needs Slurm.
	LostEpilog Operation = "lost epilog"
)

// Operations returns all operations that can happen under a scheduler.
func Operations(scheduler Scheduler) []Operation {
	common := []Operation{UpgradeByCordon, UpgradeByDrain, Autoscaling, ExporterRestart, SpotNode, Crash, GPUFailure}
	if scheduler == Slurm {
		return append(common, Suspension, LostEpilog)
	}
	return append(common, LastingConditions)
}

// eviction ends the jobs on a node.
type eviction struct {
	// stopsAt is when the jobs stop working, and endsAt when the scheduler ends them. Nobody pays for the time between.
	stopsAt, endsAt int64
	onlyFirstGPU    bool  // Jobs without GPU 0 are spared.
	labelsStayUntil int64 // Set if no epilog runs.
}

func (n *node) evictAt(t int64) { n.evictions = append(n.evictions, eviction{stopsAt: t, endsAt: t}) }

// planner adds operations to a site.
type planner struct {
	*Site
	rng random
}

// planOperations starts each operation a while after the previous one is over. Only temporary nodes outlast that.
func (s *Site) planOperations(rng random) {
	p := planner{Site: s, rng: rng}
	permanent := slices.Clone(s.nodes)
	if slices.Contains(s.cfg.Operations, LastingConditions) {
		for i := 0; i < len(permanent); i += 2 {
			permanent[i].conditions.add(s.span.From, s.span.To, "GpuInforomWatch")
		}
	}
	if len(s.cfg.Operations) == 0 {
		return
	}

	longest := max(6*hour, int64(len(permanent))*40*minute) // A temporary node's life, or a rolling upgrade.
	for t := s.span.From + 2*hour; t+longest < s.span.To; t += rng.between(30*minute, 4*hour) {
		n := pick(rng, permanent)
		switch pick(rng, s.cfg.Operations) {
		case UpgradeByCordon:
			for _, n := range permanent {
				t = p.cordon(n, t)
			}
		case UpgradeByDrain:
			for _, n := range permanent {
				t = p.drain(n, t)
			}
		case Autoscaling:
			p.autoscale(t)
		case SpotNode:
			p.rentSpotNode(t)
		case ExporterRestart:
			n.silent.add(t, t+rng.between(minute, 20*minute), "")
		case Crash:
			t = p.crash(n, t)
		case GPUFailure:
			t = p.failGPU(n, t)
		case LostEpilog:
			t = p.loseSlurmd(n, t)
		case LastingConditions, Suspension: // They belong to nodes and jobs, not to a moment.
		}
	}
	slices.SortFunc(s.failures, func(a, b Failure) int { return cmp.Compare(a.From, b.From) })
}

// Each of the following methods starts an operation at t. Those for a permanent node return when it is over.

func (p planner) cordon(n *node, t int64) (end int64) {
	end = t + p.rng.between(8*minute, 15*minute)
	n.closed.add(t, end, "driver upgrade")
	return end
}

func (p planner) drain(n *node, t int64) (end int64) {
	rebootAt := t + p.rng.between(3*minute, 6*minute)
	backAt := rebootAt + p.rng.between(5*minute, 15*minute)
	end = backAt + p.rng.between(4*minute, 8*minute)
	n.closed.add(t, end, pick(p.rng, []string{"kernel upgrade", "slurm-operator: Pod is terminating"}))
	n.evictAt(t + minute)
	p.reboot(n, rebootAt, backAt)
	n.conditions.add(backAt, backAt+3*minute, "GpuDriverWatch") // Repairs look like faults.
	return end
}

// reboot takes a node away between two times, and returns when the scheduler notices. The exporter and the scheduler
// each take up to three minutes to see it again.
func (p planner) reboot(n *node, from, to int64) (noticedAt int64) {
	noticedAt = from + p.rng.between(40*second, 3*minute)
	n.silent.add(from, to+p.rng.between(0, 3*minute), "")
	n.down.add(noticedAt, to+p.rng.between(0, 3*minute), "")
	return noticedAt
}

func (p planner) fail(n *node, from, to int64, cause Operation) {
	p.failures = append(p.failures, Failure{Span: Span{from, to}, Node: n.name, Cause: cause})
}

func (p planner) crash(n *node, t int64) (end int64) {
	backAt := t + p.rng.between(8*minute, 90*minute)
	noticedAt := p.reboot(n, t, backAt)
	n.evictions = append(n.evictions, eviction{stopsAt: t, endsAt: noticedAt})
	p.fail(n, t, backAt, Crash)
	return backAt + 3*minute
}

func (p planner) failGPU(n *node, t int64) (end int64) {
	closedAt := t + p.rng.between(minute, 5*minute)
	rebootAt := closedAt + p.rng.between(20*minute, 3*hour)
	backAt := rebootAt + 8*minute
	end = backAt + 5*minute
	n.offTheBus.add(t, rebootAt, "")
	n.evictions = append(n.evictions, eviction{stopsAt: t, endsAt: closedAt, onlyFirstGPU: true})
	n.closed.add(closedAt, end, "NHC: GPU 0 is missing")
	n.conditions.add(closedAt, backAt, "GpuXidError")
	n.evictAt(closedAt)
	p.reboot(n, rebootAt, backAt)
	p.fail(n, t, end, GPUFailure)
	return end
}

func (p planner) loseSlurmd(n *node, t int64) (end int64) {
	end = t + p.rng.between(10*minute, 40*minute)
	n.down.add(t, end, "")
	n.evictions = append(n.evictions, eviction{stopsAt: t, endsAt: t, labelsStayUntil: end + 12*hour})
	p.fail(n, t, end, LostEpilog)
	return end
}

// addNode adds a temporary node. It is closed until its exporter is up, and Kubernetes has a bad condition till then.
func (p planner) addNode(t int64) *node {
	n := &node{name: fmt.Sprint("node-", len(p.nodes)+1), life: Span{t, t + p.rng.between(50*minute, 5*hour)}}
	n.silent.add(t, t+2*minute, "")
	n.conditions.add(t, t+3*minute, "GpuDcgmConnectivityFailure")
	n.closed.add(t, t+3*minute, "")
	p.nodes = append(p.nodes, n)
	return n
}

// retire announces the end of a temporary node, and empties it in time.
func (n *node) retire(notice int64, taint, reason string) {
	from := n.life.To - notice
	n.taints.add(from, n.life.To, taint)
	n.closed.add(from, n.life.To, reason)
	n.evictAt(from + minute)
}

func (p planner) autoscale(t int64) {
	p.addNode(t).retire(10*minute, "ToBeDeletedByClusterAutoscaler", "planned scale-down")
}

func (p planner) rentSpotNode(t int64) {
	n := p.addNode(t)
	if p.rng.oneIn(2) {
		n.retire(2*minute, "aws-node-termination-handler/spot-itn", "scheduled preemption")
		return
	}
	// The scheduler goes on listing the node for some minutes.
	goneAt := n.life.To - 5*minute
	noticedAt := p.reboot(n, goneAt, n.life.To)
	n.evictions = append(n.evictions, eviction{stopsAt: goneAt, endsAt: noticedAt})
	p.fail(n, goneAt, n.life.To, SpotNode)
}
