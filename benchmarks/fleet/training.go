package fleet

import (
	"math"
	"strconv"
)

// trainingSource simulates the training ranks on one node. It has no series while no job is running.
type trainingSource struct {
	f       *Fleet
	n       *gpuNode
	target  *Target
	replica int
	job     *job
	valid   span
	g       []*group
	ranks   []rank
	leader  *leader // nil unless the node hosts rank 0
	last    int64
	filled  bool
}

// rank is one training process, on one GPU.
type rank struct {
	group     *group
	number    int
	allreduce classicHistogram
	ckpt      classicHistogram
	latency   mixture // all-reduce latency distribution
	cdf       bucketCDF
	native    int // line of the native histogram, -1 for none
}

// leader holds the job-wide metrics exported by rank 0.
type leader struct {
	group *group
	step  classicHistogram
}

var (
	trainAllreduce  = family{name: "train_allreduce_seconds", kind: "histogram", help: "All-reduce duration."}
	trainCheckpoint = family{name: "train_checkpoint_duration_seconds", kind: "histogram", help: "Checkpoint duration."}
	trainBubble     = family{name: "train_pipeline_bubble_ratio", kind: gauge, help: "Idle fraction of a step."}
	trainDataWait   = family{name: "train_data_wait_seconds_total", kind: counter, help: "Time waiting for data."}
	trainSteps      = family{name: "train_step_total", kind: counter, help: "Steps completed."}
	trainGoodput    = family{name: "train_goodput_seconds_total", kind: counter, help: "Time spent in each state."}
	trainStep       = family{name: "train_step_seconds", kind: "histogram", help: "Duration of steps."}

	megatronFamilies = [...]family{
		{name: "megatron_training_loss", kind: gauge, help: "Training loss."},
		{name: "megatron_training_throughput_tflops_TFLOP_per_second", kind: gauge, help: "Throughput per GPU."},
		{name: "megatron_training_tokens_per_sec_per_second", kind: gauge, help: "Tokens per second."},
		{name: "megatron_training_grad_norm", kind: gauge, help: "Norm of the gradient."},
		{name: "megatron_training_skipped_iters_total", kind: counter, help: "Iterations skipped."},
		{name: "megatron_training_learning_rate", kind: gauge, help: "Learning rate."},
		{name: "megatron_training_memory_allocated_gb_GB", kind: gauge, help: "Memory allocated."},
	}
	megatronStep = family{
		name: "megatron_training_step_duration_ms_milliseconds", kind: "histogram", help: "Duration of a step.",
	}

	goodputStates = [...]string{"productive", "checkpoint", "stalled", "loading"}

	allreduceBounds  = []float64{.005, .01, .02, .03, .05, .075, .1, .15, .25, .5, 1, 2.5}
	checkpointBounds = []float64{20, 30, 45, 60, 90, 120, 180, 300}
	stepBounds       = []float64{500, 1000, 2000, 3000, 4000, 5000, 7500, 10000, 15000, 30000}
)

func newTrainingSource(f *Fleet, tg *Target, replica int) source {
	return &trainingSource{f: f, n: tg.node, target: tg, replica: replica}
}

func (s *trainingSource) groups() []*group       { return s.g }
func (s *trainingSource) slowdown(int64) float64 { return 1 }

func (s *trainingSource) refresh(t int64) bool {
	if x, _ := s.f.failureAt(s.n, t); x.active(t) && x.Kind == nodeDown {
		return false
	}
	if s.job == nil || !s.valid.contains(t) {
		s.job = s.f.jobAt(s.n, 0, t)
		s.valid = span{s.job.start, s.job.end}.intersect(splitAt(s.job.alloc, t))
		s.build(t)
	}
	at := floorDiv(t, 5*second) * 5 * second
	if len(s.g) == 0 || s.filled && at == s.last {
		return true
	}
	s.last, s.filled = at, true
	s.fill(at)
	return true
}

func (s *trainingSource) build(t int64) {
	s.g, s.ranks, s.leader, s.filled = nil, nil, nil, false
	j := s.job
	if j.kind != jobTraining || t < j.alloc {
		return
	}
	gpus := s.f.cfg.GPUsPerNode
	for i := range gpus {
		r := rank{number: (s.n.local-j.lo)*gpus + i, native: -1}
		r.allreduce = classicHistogram{family: &trainAllreduce, bounds: allreduceBounds}
		r.ckpt = classicHistogram{family: &trainCheckpoint, bounds: checkpointBounds}
		tp := min(gpus, 8)
		pp := min(j.n, 4)
		ls := []pair{
			{"run", j.name}, {"rank", strconv.Itoa(r.number)}, {"gpu", strconv.Itoa(i)},
			{"tp", strconv.Itoa(r.number % tp)}, {"pp", strconv.Itoa(r.number / tp % pp)},
			{"dp", strconv.Itoa(r.number / tp / pp)},
		}
		var extra []extraLine
		extra = r.allreduce.lines(extra)
		extra = r.ckpt.lines(extra)
		extra = append(extra, extraLine{family: &trainBubble, name: trainBubble.name},
			extraLine{family: &trainDataWait, name: trainDataWait.name, st: true},
			extraLine{family: &trainSteps, name: trainSteps.name, st: true})
		for _, state := range goodputStates {
			stateLabel := []pair{{"state", state}}
			extra = append(extra, extraLine{family: &trainGoodput, name: trainGoodput.name, labels: stateLabel, st: true})
		}
		if i == 0 {
			r.native = len(extra)
			empty := nativeHistogram(0, 1, 1)
			extra = append(extra, extraLine{family: &trainStep, name: trainStep.name, st: true, native: empty})
		}
		r.group = s.newGroup(ls, extra)
		r.latency = mixture{median: 0.045 * (1 + 0.1*j.key.with(200).with(uint64(r.number)).norm()), sigma: 0.35}
		r.cdf = r.allreduce.bucketCDF(r.latency)
		s.ranks = append(s.ranks, r)
		s.g = append(s.g, r.group)
	}
	if s.n.local == j.lo {
		s.buildLeader()
	}
}

func (s *trainingSource) newGroup(ls []pair, extra []extraLine) *group {
	spec := s.target.groupSpec(s.replica, exporter{}, ls)
	spec.start = s.job.alloc
	return newGroup(spec, nil, extra)
}

func (s *trainingSource) buildLeader() {
	l := &leader{step: classicHistogram{family: &megatronStep, bounds: stepBounds}}
	extra := l.step.lines(nil)
	for i := range megatronFamilies {
		f := &megatronFamilies[i]
		extra = append(extra, extraLine{family: f, name: f.name, st: f.kind == counter})
	}
	l.group = s.newGroup([]pair{{"run", s.job.name}}, extra)
	s.leader = l
	s.g = append(s.g, l.group)
}

func (j *job) stepSeconds() float64 { return j.key.with(201).between(1.5, 9) }

func (s *trainingSource) fill(t int64) {
	j := s.job
	busy := j.busySeconds(t)
	step := j.stepSeconds()
	steps := math.Floor(busy / step)
	for i := range s.ranks {
		r := &s.ranks[i]
		k := j.key.with(202).with(uint64(r.number))
		d := k.with(uint64(t))
		v := r.group.vals
		r.allreduce.fill(v, r.cdf, r.latency, steps*4, 0, k)
		s.fillCheckpoints(v, r, t, k)
		at := r.ckpt.offset + len(r.ckpt.bounds) + 3
		v[at] = min(max(0.12+0.02*d.norm(), 0), 1)
		v[at+1] = busy*0.021 + 0.01*steps*k.unit()
		v[at+2] = steps
		v[at+3] = busy * 0.97
		v[at+4] = seconds(max(0, t-j.alloc-j.loadTime)) - busy
		v[at+5] = busy * 0.03
		v[at+6] = seconds(min(max(t-j.alloc, 0), j.loadTime))
		if r.native >= 0 {
			r.group.extra[r.native].native = nativeHistogram(steps, step, 0.08)
		}
	}
	if s.leader != nil {
		s.fillLeader(s.leader, steps, step)
	}
}

// fillCheckpoints sets the checkpoint histogram. A rank's checkpoints have equal durations and share one bucket.
func (s *trainingSource) fillCheckpoints(v []float64, r *rank, t int64, k key) {
	n := float64(s.job.checkpoints(t))
	duration := seconds(s.job.ckpt) * (0.95 + 0.05*k.unit())
	v = v[r.ckpt.offset:]
	for i, b := range r.ckpt.bounds {
		v[i] = n * boolToFloat(duration <= b)
	}
	e := len(r.ckpt.bounds)
	v[e], v[e+1], v[e+2] = n, n*duration, n
}

// fillLeader sets the full-precision values that rank 0 logs every ten steps.
func (s *trainingSource) fillLeader(l *leader, steps, step float64) {
	j := s.job
	logged := math.Floor(steps/10) * 10
	k := j.key.with(203)
	d := k.with(uint64(logged))
	v := l.group.vals
	m := mixture{median: step * 1000, sigma: 0.08}
	l.step.fill(v, l.step.bucketCDF(m), m, steps, 0, k)
	v = v[l.step.offset+len(l.step.bounds)+3:]
	v[0] = j.loss(logged)
	v[1] = 420 + 60*k.unit() + 6*d.with(1).norm()
	v[2] = float64(j.size) * 2200 * (1 + 0.01*d.with(2).norm()) * 9 / (step + 1)
	v[3] = d.with(3).lognorm(0.8, 0.4)
	v[4] = math.Floor(steps / 900 * k.with(4).unit())
	v[5] = 3e-4 * min(1, logged/2000) * (0.55 + 0.45*math.Cos(math.Pi*min(1, logged/200000)))
	v[6] = j.mem / 1024
}

// loss returns the training loss, which decays as a power law. One run in thirty temporarily diverges to NaN.
func (j *job) loss(step float64) float64 {
	k := j.key.with(204)
	if k.unit() < 1.0/30 {
		from := k.with(1).between(500, 5000)
		if step >= from && step < from+k.with(2).between(20, 400) {
			return math.NaN()
		}
	}
	loss := k.with(3).between(1.6, 2.2) + 9*math.Pow(step+1, -0.3)
	if w := k.with(uint64(100 + step/200)); w.unit() < 0.02 {
		loss *= 1 + 2*w.with(1).unit() // a spike
	}
	return loss * (1 + 0.008*k.with(4).with(uint64(step)).norm())
}
