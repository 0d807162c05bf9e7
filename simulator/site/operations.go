package site

import (
	"cmp"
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
	// PowerCut crashes all nodes of a rack at once. Each comes back in its own time.
	PowerCut Operation = "power cut"
	// LinkFault hangs a job that spans a rack. One GPU reports the broken NVLink, and all others a downstream error.
	// Only the first GPU's node is then repaired.
	LinkFault Operation = "link fault"
	// IdleCluster is a Ray cluster that lives for up to a day, and rarely works. In most, an idle GPU gets XID 79, which
	// nobody notices for hours.
	IdleCluster Operation = "idle cluster"
	// LostEpilog is the loss of slurmd without a reboot. The GPUs keep the labels of the killed jobs. It needs Slurm.
	LostEpilog Operation = "lost epilog"
)

// Operations returns all operations that can happen under a scheduler.
func Operations(scheduler Scheduler) []Operation {
	common := []Operation{
		UpgradeByCordon, UpgradeByDrain, Autoscaling, ExporterRestart,
		SpotNode, Crash, GPUFailure, PowerCut, LinkFault, IdleCluster,
	}
	if scheduler == Slurm {
		return append(common, Suspension, LostEpilog)
	}
	return append(common, LastingConditions)
}

// eviction ends the jobs on a node.
type eviction struct {
	// stopsAt is when the jobs stop working, and endsAt when the scheduler ends them.
	stopsAt, endsAt int64
	cause           *Failure // Nil if the eviction is orderly.
	onlyFirstGPU    bool     // Jobs without GPU 0 are spared.
	labelsStayUntil int64    // Set if no epilog runs.
}

func (n *node) evictAt(t int64) { n.evictions = append(n.evictions, eviction{stopsAt: t, endsAt: t}) }

// planner adds operations to a site.
type planner struct {
	*Site
	rng       random
	operation int // The number of the current one.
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

	longest := max(9*hour, int64(len(permanent))*40*minute) // A temporary node's life, or a rolling upgrade.
	for t := s.span.From + 2*hour; t+longest < s.span.To; t += rng.between(30*minute, 4*hour) {
		p.operation++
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
			t = p.restartExporter(n, t)
		case Crash:
			t = p.crash(n, Crash, t, t+rng.between(8*minute, 90*minute))
		case PowerCut:
			t = p.cutPower(n.rack, t)
		case LinkFault:
			p.failLink(t)
		case IdleCluster:
			p.runIdleCluster(t)
		case GPUFailure:
			t = p.failGPU(n, t)
		case LostEpilog:
			t = p.loseSlurmd(n, t)
		case LastingConditions, Suspension: // They belong to nodes and jobs, not to a moment.
		}
	}
	slices.SortStableFunc(s.failures, func(a, b *Failure) int { return cmp.Compare(a.From, b.From) })
}

// Each of the following methods starts an operation at t. Those for a permanent node return when it is over.

func (p planner) cordon(n *node, t int64) (end int64) {
	end = t + p.rng.between(8*minute, 15*minute)
	n.closed.add(t, end, "driver upgrade")
	return end
}

// restartExporter holds up the next operation only for an outage, which could hide all of it.
func (p planner) restartExporter(n *node, t int64) (end int64) {
	length := p.rng.between(minute, 20*minute)
	if !p.cfg.ExporterOutages {
		n.silent.add(t, t+length, "")
		return t
	}
	end = t + 10*length
	n.silent.add(t, end, "")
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

// rebooting is the text of an exporter's silence while its node is away.
const rebooting = "rebooting"

// reboot takes a node away between two times, and returns when the scheduler reports it down. The exporter and the
// scheduler each take up to three minutes to see it again.
func (p planner) reboot(n *node, from, to int64) (down Span) {
	down = Span{from + p.rng.between(40*second, 3*minute), to + p.rng.between(0, 3*minute)}
	n.silent.add(from, to+p.rng.between(0, 3*minute), rebooting)
	n.down.add(down.From, down.To, "")
	return down
}

// fail notes a failure. The node's GPU 0 cannot be used from firstLostAt on, and the others from restLostAt on.
func (p planner) fail(n *node, during Span, cause Operation, firstLostAt, restLostAt int64) *Failure {
	during = during.intersect(n.life)
	f := &Failure{
		Span: during, Node: n.name, Cause: cause, Incident: p.operation, ReportsAt: during.To, DownGPUs: gpusPerNode,
	}
	if silence, isSilent := n.silent.at(during.To); isSilent {
		f.ReportsAt = min(silence.To, n.life.To)
	}
	for gpu := range gpusPerNode {
		lost := Span{restLostAt, during.To}
		if gpu == 0 {
			lost.From = firstLostAt
		}
		n.lost[gpu] = append(n.lost[gpu], lost)
		f.DownHours += lost.hours()
	}
	p.failures = append(p.failures, f)
	return f
}

func (p planner) crash(n *node, cause Operation, t, backAt int64) (end int64) {
	down := p.reboot(n, t, backAt)
	f := p.fail(n, Span{t, down.To}, cause, t, t)
	f.Unnoticed = down.From - t
	n.evictions = append(n.evictions, eviction{stopsAt: t, endsAt: down.From, cause: f})
	return f.ReportsAt
}

func (p planner) cutPower(rack string, t int64) (end int64) {
	restoredAt := t + p.rng.between(10*minute, hour)
	for _, n := range p.nodes {
		if n.rack == rack {
			end = max(end, p.crash(n, PowerCut, t, restoredAt+p.rng.between(0, 10*minute)))
		}
	}
	return end
}

// repair has a health check close a node at t. The node is later rebooted, tested and put back into service.
func (p planner) repair(n *node, t int64, reason, condition string) (rebootAt, end int64) {
	rebootAt = t + p.rng.between(20*minute, 3*hour)
	backAt := rebootAt + 8*minute
	end = backAt + 5*minute
	n.closed.add(t, end, reason)
	n.conditions.add(t, backAt, condition)
	n.evictAt(t)
	p.reboot(n, rebootAt, backAt)
	return rebootAt, end
}

// loseGPU drops GPU 0 off the bus at t, and starts the node's repair at closedAt.
func (p planner) loseGPU(n *node, cause Operation, t, closedAt int64) *Failure {
	rebootAt, end := p.repair(n, closedAt, "NHC: GPU 0 is missing", "GpuXidError")
	n.xids[0] = append(n.xids[0], xid{Span{t, rebootAt}, xidOffTheBus})
	return p.fail(n, Span{t, end}, cause, t, closedAt)
}

func (p planner) failGPU(n *node, t int64) (end int64) {
	closedAt := t + p.rng.between(minute, 5*minute)
	f := p.loseGPU(n, GPUFailure, t, closedAt)
	n.evictions = append(n.evictions, eviction{stopsAt: t, endsAt: closedAt, cause: f, onlyFirstGPU: true})
	return f.To
}

func (p planner) loseSlurmd(n *node, t int64) (end int64) {
	end = t + p.rng.between(10*minute, 40*minute)
	n.down.add(t, end, "")
	f := p.fail(n, Span{t, end}, LostEpilog, t, t)
	n.evictions = append(n.evictions, eviction{stopsAt: t, endsAt: t, cause: f, labelsStayUntil: end + 12*hour})
	return end
}

// addNode adds a temporary node. It is closed until its exporter is up, and Kubernetes has a bad condition till then.
func (p planner) addNode(t int64) *node {
	n := p.newNode(Span{t, t + p.rng.between(50*minute, 5*hour)})
	n.rack = "cloud"
	n.silent.add(t, t+2*minute, "")
	n.conditions.add(t, t+3*minute, "GpuDcgmConnectivityFailure")
	n.closed.add(t, t+3*minute, "")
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
	p.crash(n, SpotNode, n.life.To-5*minute, n.life.To)
}
