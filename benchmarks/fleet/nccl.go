package fleet

import (
	"fmt"
	"math"
	"strconv"
	"time"
)

// ncclInterval is how often a rank writes its latest collective for node_exporter's textfile collector.
const ncclInterval = 30 * second

var ncclFamilies = [...]family{
	{name: "nccl_bus_bandwidth_gbs", kind: gauge, help: "Bus bandwidth of the last collective (GB/s)."},
	{name: "nccl_algorithm_bandwidth_gbs", kind: gauge, help: "Algorithm bandwidth of the last collective (GB/s)."},
	{name: "nccl_collective_exec_time_microseconds", kind: gauge, help: "Duration of the last collective."},
}

// ncclSource simulates NCCL Inspector on one node. A collective's sequence number, time and size are labels, so every
// dump replaces all three series of each rank.
type ncclSource struct {
	f       *Fleet
	n       *gpuNode
	target  *Target
	replica int
	job     *job
	last    collective
	g       []*group
}

func newNCCLSource(f *Fleet, tg *Target, replica int) source {
	return &ncclSource{f: f, n: tg.node, target: tg, replica: replica}
}

func (s *ncclSource) groups() []*group       { return s.g }
func (s *ncclSource) slowdown(int64) float64 { return 1 }

func (s *ncclSource) refresh(t int64) bool {
	if x, _ := s.f.failureAt(s.n, t); x.active(t) && x.Kind == nodeDown {
		return false
	}
	if s.job == nil || t < s.job.start || t >= s.job.end {
		s.job, s.last, s.g = s.f.jobAt(s.n, 0, t), collective{}, nil
	}
	if c := s.job.collectiveAt(t); c != s.last {
		s.last, s.g = c, nil
		if c.seq > 0 {
			s.dump(c)
		}
	}
	return true
}

// dump creates the series for every rank on the node.
func (s *ncclSource) dump(c collective) {
	slow := 1.0
	if x, _ := s.f.failureAt(s.n, c.done); x.active(c.done) && x.Kind == linkError {
		slow = 0.5 // A real job would slow down on all nodes; only this one is modeled.
	}
	gpus := s.f.cfg.GPUsPerNode
	for gpu := range gpus {
		rank := (s.n.local-s.job.lo)*gpus + gpu
		spec := s.target.groupSpec(s.replica, exporter{}, s.job.ncclLabels(c, rank))
		g := newGroup(spec, s.f.metrics.nccl, nil)
		s.job.fillCollective(c, rank, slow, g.vals)
		s.g = append(s.g, g)
	}
}

// collective is a communication operation across all ranks of a job.
type collective struct {
	seq  int64 // sequence number within the job, or 0 for none
	done int64
}

// collectiveAt returns the collective in the latest dump at t. It does not change during a checkpoint.
func (j *job) collectiveAt(t int64) collective {
	ready := j.alloc + j.loadTime
	if j.kind != jobTraining || j.size < 2 || t < ready+ncclInterval {
		return collective{}
	}
	dumped := ready + (t-ready)/ncclInterval*ncclInterval
	seq := int64(j.busySeconds(dumped) / j.stepSeconds() * j.key.with(220).between(90, 400))
	idle := max(0, (dumped-ready)%j.period-(j.period-j.ckpt))
	return collective{seq: seq, done: dumped - idle}
}

// message is a collective's payload size.
type message struct {
	text  string
	bytes float64
}

func (j *job) pickOperation(c collective) (operation string, m message) {
	sizes := [...]message{
		{"1.00MB", 1 << 20}, {"16.00MB", 16 << 20}, {"64.00MB", 64 << 20}, {"256.00MB", 256 << 20},
		{"512.00MB", 512 << 20}, {"1.00GB", 1 << 30}, {"2.00GB", 2 << 30},
	}
	operations := [...]string{"AllReduce", "AllGather", "ReduceScatter"}
	k := j.key.with(221).with(uint64(c.seq))
	return operations[k.pick(len(operations))], sizes[k.with(1).pick(len(sizes))]
}

func (j *job) ncclLabels(c collective, rank int) []pair {
	operation, m := j.pickOperation(c)
	slurm := j.slurmID
	if slurm == "" {
		slurm = "unknown"
	}
	return []pair{
		{"comm_id", fmt.Sprintf("0x%014x", uint64(j.key.with(222))>>8)}, {"collective", operation},
		{"rank", strconv.Itoa(rank)}, {"slurm_job_id", slurm},
		{"pid", strconv.Itoa(2000 + j.key.with(223).with(uint64(rank)).pick(4_000_000))},
		{"n_ranks", strconv.Itoa(j.size)}, {"coll_sn", strconv.FormatInt(c.seq, 10)},
		{"timestamp", time.UnixMilli(c.done).UTC().Format(time.RFC3339)}, {"message_size", m.text},
	}
}

// fillCollective sets a rank's bus bandwidth, algorithm bandwidth and duration. Large messages approach the NVLink or
// inter-node bandwidth.
func (j *job) fillCollective(c collective, rank int, slow float64, vals []float64) {
	operation, m := j.pickOperation(c)
	peak := 400.0
	if j.n > 1 {
		peak = 330
	}
	rankBias := 1 + 0.03*j.key.with(224).with(uint64(rank)).norm()
	noise := 1 + 0.02*j.key.with(225).with(uint64(rank)).with(uint64(c.seq)).norm()
	bus := peak * slow * rankBias * noise * m.bytes / (m.bytes + 24<<20)
	busFactor := float64(j.size-1) / float64(j.size)
	if operation == "AllReduce" {
		busFactor *= 2
	}
	vals[0], vals[1] = round3(bus), round3(bus/busFactor)
	vals[2] = math.Round(m.bytes * busFactor / bus / 1000) // GB/s is bytes per ns
}
