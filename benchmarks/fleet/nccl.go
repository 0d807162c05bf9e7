package fleet

import (
	"fmt"
	"math"
	"strconv"
	"time"
)

// ncclInterval is how often a training process (a rank) dumps its latest collective operation to a metrics file.
const ncclInterval = 30 * second

var ncclFamilies = [...]family{
	{name: "nccl_bus_bandwidth_gbs", kind: gauge, help: "Bus bandwidth of the last collective (GB/s)."},
	{name: "nccl_algorithm_bandwidth_gbs", kind: gauge, help: "Algorithm bandwidth of the last collective (GB/s)."},
	{name: "nccl_collective_exec_time_microseconds", kind: gauge, help: "Duration of the last collective."},
}

// ncclSource simulates NCCL Inspector, a profiler for NVIDIA's collective communication library, on one node. A
// collective's sequence number, time and size are labels, so every dump replaces all three series of each rank.
type ncclSource struct {
	baseSource
	job        *job
	lastDumped collective
}

func (s *ncclSource) refresh(t int64) bool {
	if s.nodeDownAt(t) {
		return false
	}
	if s.job == nil || t < s.job.start || t >= s.job.end {
		s.job, s.lastDumped, s.current = s.fleet.jobAt(s.node, 0, t), collective{}, nil
	}
	if c := s.job.collectiveAt(t); c != s.lastDumped {
		s.lastDumped, s.current = c, nil
		if c.seq > 0 {
			s.dump(c)
		}
	}
	return true
}

// dump creates the series for every rank on the node.
func (s *ncclSource) dump(c collective) {
	linkFactor := 1.0
	if failure, _ := s.fleet.failureAt(s.node, c.doneAt); failure.active(c.doneAt) && failure.Kind == linkError {
		linkFactor = 0.5 // A real job would slow down on all nodes; only this one is modeled.
	}
	gpus := s.fleet.cfg.GPUsPerNode
	for gpu := range gpus {
		rank := (s.node.indexInCluster-s.job.firstUnit)*gpus + gpu
		spec := s.target.groupSpec(s.replica, exporter{}, s.job.ncclLabels(c, rank))
		g := newGroup(spec, s.fleet.metrics.nccl, nil)
		s.job.fillCollective(c, rank, linkFactor, g.vals)
		s.current = append(s.current, g)
	}
}

// collective is a communication operation across all ranks of a job.
type collective struct {
	seq    int64 // sequence number within the job, or 0 for none
	doneAt int64 // completion time
}

// collectiveAt returns the collective in the latest dump at t. It does not change during a checkpoint.
func (j *job) collectiveAt(t int64) collective {
	ready := j.readyAt()
	if j.kind != jobTraining || j.numGPUs < 2 || t < ready+ncclInterval {
		return collective{}
	}
	dumped := ready + (t-ready)/ncclInterval*ncclInterval
	seq := int64(j.busySeconds(dumped) / j.stepSeconds() * j.key.child(220).between(90, 400))
	inCheckpoint := max(0, (dumped-ready)%j.checkpointInterval-(j.checkpointInterval-j.checkpointDuration))
	return collective{seq: seq, doneAt: dumped - inCheckpoint}
}

// messageSize is a collective's payload size.
type messageSize struct {
	text  string
	bytes float64
}

func (j *job) pickOperation(c collective) (operation string, m messageSize) {
	sizes := [...]messageSize{
		{"1.00MB", 1 << 20}, {"16.00MB", 16 << 20}, {"64.00MB", 64 << 20}, {"256.00MB", 256 << 20},
		{"512.00MB", 512 << 20}, {"1.00GB", 1 << 30}, {"2.00GB", 2 << 30},
	}
	operations := [...]string{"AllReduce", "AllGather", "ReduceScatter"}
	k := j.key.child(221).child(uint64(c.seq))
	return operations[k.pick(len(operations))], sizes[k.child(1).pick(len(sizes))]
}

func (j *job) ncclLabels(c collective, rank int) []label {
	operation, m := j.pickOperation(c)
	slurm := j.slurmID
	if slurm == "" {
		slurm = "unknown"
	}
	return []label{
		{"comm_id", fmt.Sprintf("0x%014x", uint64(j.key.child(222))>>8)}, {"collective", operation},
		{"rank", strconv.Itoa(rank)}, {"slurm_job_id", slurm},
		{"pid", strconv.Itoa(2000 + j.key.child(223).child(uint64(rank)).pick(4_000_000))},
		{"n_ranks", strconv.Itoa(j.numGPUs)}, {"coll_sn", strconv.FormatInt(c.seq, 10)},
		{"timestamp", time.UnixMilli(c.doneAt).UTC().Format(time.RFC3339)}, {"message_size", m.text},
	}
}

// fillCollective sets a rank's bus bandwidth, algorithm bandwidth and duration. Large messages approach the NVLink or
// inter-node bandwidth.
func (j *job) fillCollective(c collective, rank int, linkFactor float64, vals []float64) {
	operation, m := j.pickOperation(c)
	peak := 400.0 // GB/s
	if j.numUnits > 1 {
		peak = 330
	}
	rankBias := 1 + 0.03*j.key.child(224).child(uint64(rank)).normal()
	noise := 1 + 0.02*j.key.child(225).child(uint64(rank)).child(uint64(c.seq)).normal()
	bus := peak * linkFactor * rankBias * noise * m.bytes / (m.bytes + 24<<20)
	busFactor := float64(j.numGPUs-1) / float64(j.numGPUs)
	if operation == "AllReduce" {
		busFactor *= 2
	}
	vals[0], vals[1] = roundTo(bus, 3), roundTo(bus/busFactor, 3)
	vals[2] = math.Round(m.bytes * busFactor / bus / 1000) // in µs; 1 GB/s is 1 byte/ns
}
