package fleet

import (
	"math"
	"strconv"
)

// trainingSource simulates the training processes on one node. It has no series while no job is running.
type trainingSource struct {
	baseSource
	job    *job
	valid  span // times for which job and ranks are valid
	ranks  []rank
	leader *leader // nil unless the node hosts rank 0
}

// rank is one training process, on one GPU.
type rank struct {
	group       *group
	number      int
	allreduce   classicHistogram
	checkpoints classicHistogram
	latency     mixture // all-reduce latency distribution
	cdf         bucketCDF
	nativeIndex int // index of the native histogram in group.extra; -1 except on the node's first rank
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

func (s *trainingSource) refresh(t int64) bool {
	if s.nodeDownAt(t) {
		return false
	}
	if s.job == nil || !s.valid.contains(t) {
		s.job = s.fleet.jobAt(s.node, 0, t)
		s.valid = span{s.job.start, s.job.end}.intersect(splitAt(s.job.allocatedAt, t))
		s.build(t)
	}
	if at := floorDiv(t, 5*second) * 5 * second; len(s.current) > 0 && s.startCollection(at) {
		s.fill(at)
	}
	return true
}

func (s *trainingSource) build(t int64) {
	s.current = nil
	s.ranks = nil
	s.leader = nil
	s.filled = false
	j := s.job
	if j.kind != jobTraining || t < j.allocatedAt {
		return
	}
	gpus := s.fleet.cfg.GPUsPerNode
	for i := range gpus {
		r := rank{number: (s.node.indexInCluster-j.firstUnit)*gpus + i, nativeIndex: -1}
		r.allreduce = classicHistogram{family: &trainAllreduce, bounds: allreduceBounds}
		r.checkpoints = classicHistogram{family: &trainCheckpoint, bounds: checkpointBounds}
		tp, pp := min(gpus, 8), min(j.numUnits, 4) // degrees of tensor and pipeline parallelism; dp is data parallelism
		ls := []label{
			{"run", j.name}, {"rank", strconv.Itoa(r.number)}, {"gpu", strconv.Itoa(i)},
			{"tp", strconv.Itoa(r.number % tp)}, {"pp", strconv.Itoa(r.number / tp % pp)},
			{"dp", strconv.Itoa(r.number / tp / pp)},
		}
		var extra []extraSeries
		extra = r.allreduce.appendSeries(extra)
		extra = r.checkpoints.appendSeries(extra)
		extra = append(extra, extraSeries{family: &trainBubble, name: trainBubble.name},
			extraSeries{family: &trainDataWait, name: trainDataWait.name},
			extraSeries{family: &trainSteps, name: trainSteps.name})
		for _, state := range goodputStates {
			byState := []label{{"state", state}}
			extra = append(extra,
				extraSeries{family: &trainGoodput, name: trainGoodput.name, labels: byState})
		}
		if i == 0 {
			r.nativeIndex = len(extra)
			empty := nativeHistogram(j.stepDurations(1), 0, 0)
			extra = append(extra, extraSeries{family: &trainStep, name: trainStep.name, native: empty})
		}
		r.group = newGroup(s.target.groupSpec(s.replica, ls), nil, extra)
		r.latency = mixture{median: 0.045 * (1 + 0.1*j.key.child(200).child(uint64(r.number)).normal()), sigma: 0.35}
		r.cdf = r.allreduce.bucketCDF(r.latency)
		s.ranks = append(s.ranks, r)
		s.current = append(s.current, r.group)
	}
	if s.node.indexInCluster == j.firstUnit {
		s.buildLeader()
	}
}

func (s *trainingSource) buildLeader() {
	l := &leader{step: classicHistogram{family: &megatronStep, bounds: stepBounds}}
	extra := l.step.appendSeries(nil)
	for i := range megatronFamilies {
		f := &megatronFamilies[i]
		extra = append(extra, extraSeries{family: f, name: f.name})
	}
	l.group = newGroup(s.target.groupSpec(s.replica, []label{{"run", s.job.name}}), nil, extra)
	s.leader = l
	s.current = append(s.current, l.group)
}

func (j *job) stepSeconds() float64 { return j.key.child(201).between(1.5, 9) }

// stepDurations returns the distribution of the job's steps, in units of which a second has perSecond.
func (j *job) stepDurations(perSecond float64) mixture {
	median := j.stepSeconds() * perSecond
	return mixture{median: median, sigma: 0.08, slowMedian: median / slowPace, slowSigma: 0.08}
}

// steps returns the number of steps completed by t.
func (j *job) steps(t int64) float64 {
	slowed := j.busySeconds(min(t, j.slow.to)) - j.busySeconds(min(t, j.slow.from))
	return math.Floor((j.busySeconds(t) - (1-slowPace)*slowed) / j.stepSeconds())
}

func (s *trainingSource) fill(t int64) {
	j := s.job
	t = min(t, j.stalledAt) // The processes still answer scrapes, with their last values.
	busy := j.busySeconds(t)
	steps := j.steps(t)
	slowSteps := j.steps(min(t, j.slow.to)) - j.steps(min(t, j.slow.from))
	for i := range s.ranks {
		r := &s.ranks[i]
		k := j.key.child(202).child(uint64(r.number))
		noise := k.child(uint64(t))
		v := r.group.vals
		r.allreduce.fill(v, r.cdf, r.latency, steps*4, 0, k)
		s.fillCheckpoints(v, r, t, k)
		copy(v[r.checkpoints.end():], []float64{
			clamp01(0.12 + 0.02*noise.normal()), // pipeline bubble
			busy*0.021 + 0.01*steps*k.uniform(), // data wait
			steps,
			busy * 0.97,                           // goodput: productive
			seconds(max(0, t-j.readyAt())) - busy, // checkpoint
			busy * 0.03,                           // stalled
			seconds(min(max(t-j.allocatedAt, 0), j.loadTime)), // loading
		})
		if r.nativeIndex >= 0 {
			r.group.extra[r.nativeIndex].native = nativeHistogram(j.stepDurations(1), steps, slowSteps)
		}
	}
	if s.leader != nil {
		s.fillLeader(s.leader, t, steps, slowSteps)
	}
}

// fillCheckpoints sets the checkpoint histogram. A rank's checkpoints have equal durations and share one bucket.
func (s *trainingSource) fillCheckpoints(v []float64, r *rank, t int64, k randKey) {
	n := float64(s.job.checkpoints(t))
	duration := seconds(s.job.checkpointDuration) * (0.95 + 0.05*k.uniform())
	v = v[r.checkpoints.offset:]
	for i, b := range r.checkpoints.bounds {
		v[i] = n * boolToFloat(duration <= b)
	}
	copy(v[len(r.checkpoints.bounds):], []float64{n, n * duration, n}) // +Inf, _sum and _count
}

// fillLeader sets the job-wide metrics. Most change only every ten steps, when rank 0 logs them.
func (s *trainingSource) fillLeader(l *leader, t int64, steps, slowSteps float64) {
	j := s.job
	logged := math.Floor(steps/10) * 10
	k := j.key.child(203)
	noise := k.child(uint64(logged))
	v := l.group.vals
	m := j.stepDurations(1000)
	l.step.fill(v, l.step.bucketCDF(m), m, steps, slowSteps, k)
	pace := 1.0
	if j.slow.contains(t) {
		pace = slowPace
	}
	tokens := float64(j.numGPUs) * 2200 * 9 / (j.stepSeconds() + 1)
	v = v[l.step.end():]
	v[0] = j.loss(logged)
	v[1] = pace * (420 + 60*k.uniform() + 6*noise.child(1).normal()) // TFLOP/s
	v[2] = pace * tokens * (1 + 0.01*noise.child(2).normal())        // tokens/s
	v[3] = noise.child(3).logNormal(0.8, 0.4)                        // gradient norm
	v[4] = math.Floor(steps / 900 * k.child(4).uniform())            // skipped iterations
	// The learning rate warms up linearly, then follows a cosine decay.
	v[5] = 3e-4 * min(1, logged/2000) * (0.55 + 0.45*math.Cos(math.Pi*min(1, logged/200000)))
	v[6] = j.memoryMiB / 1024
}

// loss returns the training loss, which decays as a power law. One run in thirty temporarily diverges to NaN.
func (j *job) loss(step float64) float64 {
	k := j.key.child(204)
	if k.uniform() < 1.0/30 {
		from := k.child(1).between(500, 5000)
		if step >= from && step < from+k.child(2).between(20, 400) {
			return math.NaN()
		}
	}
	loss := k.child(3).between(1.6, 2.2) + 9*math.Pow(step+1, -0.3)
	if w := k.child(uint64(100 + step/200)); w.uniform() < 0.02 {
		loss *= 1 + 2*w.child(1).uniform() // a spike
	}
	return loss * (1 + 0.008*k.child(4).child(uint64(step)).normal())
}
