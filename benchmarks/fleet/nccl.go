package fleet

import (
	"fmt"
	"math"
	"strconv"
	"time"
)

// ncclEvery is how often a rank dumps its last collective into a text file for
// node_exporter.
const ncclEvery = 30 * second

var ncclFamilies = [...]family{
	{name: "nccl_bus_bandwidth_gbs", kind: gauge, help: "Bus bandwidth of the last collective (GB/s)."},
	{name: "nccl_algorithm_bandwidth_gbs", kind: gauge, help: "Algorithm bandwidth of the last collective (GB/s)."},
	{name: "nccl_collective_exec_time_microseconds", kind: gauge, help: "Duration of the last collective."},
}

// ncclSource is NCCL Inspector on one node: a file per rank, as node_exporter shows
// it. Number, time and size of the collective are labels, so that each dump ends
// three series per rank and begins three.
type ncclSource struct {
	f       *Fleet
	n       *Node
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
func (s *ncclSource) slowness(int64) float64 { return 1 }

// refresh implements source.
func (s *ncclSource) refresh(t int64) bool {
	if x, _ := s.f.failureAt(s.n, t); x.active(t) && x.Kind == NodeLost {
		return false
	}
	if s.job == nil || t < s.job.begin || t >= s.job.end {
		s.job, s.last, s.g = s.f.jobAt(s.n, 0, t), collective{}, nil
	}
	if c := s.job.collectiveAt(t); c != s.last {
		s.last, s.g = c, nil
		if c.number > 0 {
			s.dump(c)
		}
	}
	return true
}

// dump makes the series of all ranks of the node.
func (s *ncclSource) dump(c collective) {
	target := s.target.labels(s.replica, exporter{})
	slow := 1.0
	if x, _ := s.f.failureAt(s.n, c.done); x.active(c.done) && x.Kind == LinkError {
		slow = 0.5 // the gang waits for its worst link; here one node shows it
	}
	gpus := s.f.cfg.GPUsPerNode
	for gpu := range gpus {
		rank := (s.n.local-s.job.lo)*gpus + gpu
		g := newGroup(groupSpec{page: s.replica < 0, exporter: s.job.ncclLabels(c, rank), target: target}, s.f.metrics.nccl, nil)
		s.job.measure(c, rank, slow, g.vals)
		s.g = append(s.g, g)
	}
}

// collective is one operation that all ranks of a job took part in.
type collective struct {
	number int64 // of the job's, 0 for none
	done   int64
}

// collectiveAt returns the last collective before the last dump at t: while the job
// writes a checkpoint that stays the same.
func (j *job) collectiveAt(t int64) collective {
	ready := j.alloc + j.load
	if j.kind != jobTraining || j.size < 2 || t < ready+ncclEvery {
		return collective{}
	}
	dumped := ready + (t-ready)/ncclEvery*ncclEvery
	number := int64(j.busySeconds(dumped) / j.stepSeconds() * j.key.with(220).between(90, 400))
	idle := max(0, (dumped-ready)%j.period-(j.period-j.ckpt))
	return collective{number: number, done: dumped - idle}
}

// message is a size of what a collective moves, as Inspector writes it.
type message struct {
	text  string
	bytes float64
}

func (j *job) draw(c collective) (operation string, m message) {
	sizes := [...]message{
		{"1.00MB", 1 << 20}, {"16.00MB", 16 << 20}, {"64.00MB", 64 << 20}, {"256.00MB", 256 << 20},
		{"512.00MB", 512 << 20}, {"1.00GB", 1 << 30}, {"2.00GB", 2 << 30},
	}
	operations := [...]string{"AllReduce", "AllGather", "ReduceScatter"}
	k := j.key.with(221).with(uint64(c.number))
	return operations[k.pick(len(operations))], sizes[k.with(1).pick(len(sizes))]
}

func (j *job) ncclLabels(c collective, rank int) []pair {
	operation, m := j.draw(c)
	slurm := j.hpc
	if slurm == "" {
		slurm = "unknown"
	}
	return []pair{
		{"comm_id", fmt.Sprintf("0x%014x", uint64(j.key.with(222))>>8)}, {"collective", operation},
		{"rank", strconv.Itoa(rank)}, {"slurm_job_id", slurm},
		{"pid", strconv.Itoa(2000 + j.key.with(223).with(uint64(rank)).pick(4_000_000))},
		{"n_ranks", strconv.Itoa(j.size)}, {"coll_sn", strconv.FormatInt(c.number, 10)},
		{"timestamp", time.UnixMilli(c.done).UTC().Format(time.RFC3339)}, {"message_size", m.text},
	}
}

// measure sets bus bandwidth, algorithm bandwidth and duration of the collective as
// the rank saw it: large messages come near the bandwidth of NVLink, or of the
// network between nodes.
func (j *job) measure(c collective, rank int, slow float64, vals []float64) {
	operation, m := j.draw(c)
	peak := 400.0
	if j.n > 1 {
		peak = 330
	}
	own := 1 + 0.03*j.key.with(224).with(uint64(rank)).norm()
	noise := 1 + 0.02*j.key.with(225).with(uint64(rank)).with(uint64(c.number)).norm()
	bus := peak * slow * own * noise * m.bytes / (m.bytes + 24<<20)
	moved := float64(j.size-1) / float64(j.size)
	if operation == "AllReduce" {
		moved *= 2
	}
	vals[0], vals[1] = milli(bus), milli(bus/moved)
	vals[2] = math.Round(m.bytes * moved / bus / 1000) // GB/s is bytes per ns
}
