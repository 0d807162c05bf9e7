package fleet

import "cmp"

// Health is the true condition of a GPU.
type Health string

const (
	// Healthy is a GPU that can work, although it may be hot or slow.
	Healthy Health = "healthy"
	// Dead is a GPU that is still reported, but needs a reset or a reboot.
	Dead Health = "dead"
	// Missing is a GPU that is not reported, because it vanished or its node is down.
	Missing Health = "missing"
)

// GPU is the true state of a physical GPU, whether or not the exporter shows it.
type GPU struct {
	Cluster, Rack, Node string
	Index               int    // within the node
	ID                  string // UUID or serial number, as the exporter spells it
	Model               string

	Health  Health
	Silent  bool     // the exporter is down, but the GPU is not
	Frozen  bool     // the exporter repeats old readings
	Failure *Failure // active failure of the GPU, its node or its rack, or nil
	// Owners is empty for a free or missing GPU. A dead GPU keeps its owners.
	Owners []Owner

	// Utilization is 0 to 1, and 0 unless the GPU is healthy. MIG instances count by their shares.
	Utilization float64
	Waiting     bool // its job has hung, or has lost a GPU
	// The remaining fields are 0 if the GPU is missing, or both dead and frozen.
	Watts                  float64
	Celsius, MemoryCelsius float64
}

// Owner is a pod or Slurm job that holds all or part of a GPU.
type Owner struct {
	Team     string  // namespace of the pod; no label shows it for a Slurm job
	Workload string  // pod name or Slurm job ID
	Job      string  // name of the job, which may have several pods
	Share    float64 // fraction of the GPU: its compute slices under MIG, and equal parts under time slicing
	// Utilization is that of its MIG instance, or else of the whole GPU.
	Utilization float64
}

// GPUs returns the result of GPUAt for all GPUs, ordered by node and index.
func (f *Fleet) GPUs(t int64) []GPU {
	gpus := make([]GPU, 0, len(f.nodes)*f.cfg.GPUsPerNode)
	for node := range f.nodes {
		for index := range f.cfg.GPUsPerNode {
			gpus = append(gpus, f.GPUAt(node, index, t))
		}
	}
	return gpus
}

// GPUAt returns the state of a GPU. node counts from 0 across all clusters, and t is in Unix milliseconds. The state is
// that of the exporter's last collection, at most Config.CollectInterval before t, so it agrees with a scrape at t.
func (f *Fleet) GPUAt(node, index int, t int64) GPU {
	n := &f.nodes[node]
	// A temporary exporter computes the state, so that it agrees with what the real one exposes.
	s := newDCGMSource(baseSource{fleet: f, node: n}).(*dcgmSource)
	s.updateNodeState(t)
	down := s.isDown(t)
	silent := s.isSilent(t)
	hung := s.failure.is(hostEngineHang, t)
	nodeFailure := s.failure
	s.failure = nil // The GPUs keep working during a hang.
	at := s.collectionTime(t)
	s.coolantLoss, _ = n.rack.coolantLossAt(at)
	g := s.lookUpGPU(index, at)

	gpu := GPU{Cluster: n.cluster, Rack: n.rack.name, Node: n.name, Index: index, ID: g.id(), Model: modelName}
	if f.cfg.Convention == AMD {
		gpu.Model = amdModelName
	}
	failure := g.failure
	if hung || nodeFailure.is(nodeDown, t) {
		failure = nodeFailure
	}
	if failure != nil {
		gpu.Failure = new(*failure)
	}
	if down || g.failure.is(vanished, at) {
		gpu.Health = Missing
		return gpu
	}

	gpu.Health = Dead // unless it proves to be neither frozen nor in need of recovery
	gpu.Silent = silent
	// A hang of DCGM freezes only the readings. frozenAt is the time at which this GPU itself froze, or 0.
	gpu.Frozen = hung || g.frozenAt != 0
	gpu.Owners = g.owners(cmp.Or(g.frozenAt, at))
	if g.frozenAt != 0 {
		return gpu
	}

	g.measure(at, laggedPowerAt(g.job, at), s.interval)
	gpu.Watts = g.watts
	gpu.Celsius = g.temp
	gpu.MemoryCelsius = g.memTemp
	if g.recoveryAction() == needsNoRecovery {
		gpu.Health = Healthy
		gpu.Utilization = g.utilization()
		gpu.Waiting = g.job.holdsGPUs(at) && at >= g.job.stalledAt
		g.setUtilization(gpu.Owners)
	}
	return gpu
}

func (g *gpuReading) owners(t int64) (owners []Owner) {
	add := func(w *workload, share float64) {
		owners = append(owners, Owner{Team: w.namespace, Workload: cmp.Or(w.slurmID, w.pod), Job: w.job, Share: share})
	}
	switch {
	case g.node.role == roleMIG:
		for _, p := range g.partitions {
			if p.pod != nil {
				add(p.pod, p.profile.share)
			}
		}
	case !g.job.holdsGPUs(t):
	case g.node.timeSliced:
		for slice := range g.job.timeSlices() {
			add(g.job.workload(g.node, slice), 1/float64(g.job.timeSlices()))
		}
	default:
		add(g.job.workload(g.node, noTimeSlice), 1)
	}
	return owners
}

// setUtilization sets the utilization of each owner. Under MIG, owners has one entry per allocated partition, in order.
func (g *gpuReading) setUtilization(owners []Owner) {
	for i := range owners {
		owners[i].Utilization = g.utilization()
	}
	for i, p := range g.partitions {
		if p.pod != nil && len(owners) > 0 {
			r, _ := g.partition(i)
			owners[0].Utilization = r.engineActive()
			owners = owners[1:]
		}
	}
}

// utilization returns the GPU's utilization from 0 to 1. Under MIG, each call draws new values; see partition.
func (g *gpuReading) utilization() float64 {
	if g.partitions == nil {
		return g.util() / 100
	}
	sum := 0.0
	for i, p := range g.partitions {
		r, _ := g.partition(i)
		if g.fleet.cfg.Convention == AMD { // The first partition reports the activity of the whole board.
			return g.util() / 100
		}
		sum += p.profile.share * r.engineActive()
	}
	return sum
}
