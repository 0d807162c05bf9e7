package fleet

import (
	"math"
	"strconv"
)

// trainingSource simulates the training processes on one node, of which the first exports metrics. It has no series
// while no job is running.
type trainingSource struct {
	baseSource
	job   *job
	valid span // times for which job and the groups are valid

	rank        *group           // metrics of the node's first process; a rank is the index of a process in its job
	checkpoints classicHistogram // in rank

	leader *group           // job-wide metrics; nil unless the node hosts rank 0
	step   classicHistogram // in leader
}

var (
	trainCheckpoint = family{name: "train_checkpoint_duration_seconds", kind: "histogram", help: "Checkpoint duration."}
	trainStep       = family{name: "train_step_seconds", kind: "histogram", help: "Duration of steps."}
	trainGlobalStep = family{name: "train_step_total", kind: counter, help: "Global step."}

	megatronFamilies = [...]family{
		{name: "megatron_training_loss", kind: gauge, help: "Training loss."},
		{name: "megatron_training_throughput_tflops_TFLOP_per_second", kind: gauge, help: "Throughput per GPU."},
		{name: "megatron_training_tokens_per_sec_per_second", kind: gauge, help: "Tokens per second."},
	}
	megatronStep = family{
		name: "megatron_training_step_duration_ms_milliseconds", kind: "histogram", help: "Duration of a step.",
	}

	checkpointBounds = []float64{20, 30, 45, 60, 90, 120, 180, 300}
	stepBounds       = []float64{500, 1000, 2000, 3000, 4000, 5000, 7500, 10000, 15000, 30000}
)

func (s *trainingSource) refresh(t int64) bool {
	if s.nodeDownAt(t) {
		return false
	}
	if s.job == nil || !s.valid.contains(t) {
		// Training jobs take whole nodes, so the first GPU stands for all.
		s.job = s.fleet.jobAt(s.node, 0, t)
		// The series appear at allocatedAt, so the groups must be rebuilt then too.
		s.valid = span{s.job.start, s.job.end}.intersect(splitAt(s.job.allocatedAt, t))
		s.build(t)
	}
	// Values change only every five seconds. Scrapes in between reuse them.
	if at := floorDiv(t, 5*second) * 5 * second; len(s.current) > 0 && s.startCollection(at) {
		s.fill(at)
	}
	return true
}

func (s *trainingSource) build(t int64) {
	s.current = nil
	s.leader = nil
	s.filled = false
	j := s.job
	if j.kind != jobTraining || t < j.allocatedAt {
		return
	}
	s.checkpoints = classicHistogram{family: &trainCheckpoint, bounds: checkpointBounds}
	extra := s.checkpoints.appendSeries(nil)
	empty := nativeHistogram(j.stepDurations(1), 0, 0)
	extra = append(extra, extraSeries{family: &trainStep, name: trainStep.name, native: empty})
	if s.fleet.cfg.RunMetrics {
		extra = append(extra, extraSeries{family: &trainGlobalStep, name: trainGlobalStep.name})
	}
	rank := 0
	if j.spansNodes {
		rank = (s.node.indexInCluster - j.firstUnit) * s.fleet.cfg.GPUsPerNode
	}
	ls := []label{{"run", j.name}, {"rank", strconv.Itoa(rank)}, {"gpu", "0"}}
	s.rank = newGroup(s.target.groupSpec(s.replica, ls), nil, extra)
	s.current = append(s.current, s.rank)
	if rank == 0 {
		s.buildLeader()
	}
}

func (s *trainingSource) buildLeader() {
	s.step = classicHistogram{family: &megatronStep, bounds: stepBounds}
	extra := s.step.appendSeries(nil)
	for i := range megatronFamilies {
		f := &megatronFamilies[i]
		extra = append(extra, extraSeries{family: f, name: f.name})
	}
	s.leader = newGroup(s.target.groupSpec(s.replica, []label{{"run", s.job.name}}), nil, extra)
	s.current = append(s.current, s.leader)
}

func (j *job) stepSeconds() float64 { return j.key.child(201).between(1.5, 9) }

// stepDurations returns the distribution of the job's steps, in seconds times perSecond: 1000 gives milliseconds.
func (j *job) stepDurations(perSecond float64) mixture {
	median := j.stepSeconds() * perSecond
	return mixture{median: median, sigma: 0.08, slowMedian: median / slowPace, slowSigma: 0.08}
}

// steps returns the number of steps completed by t.
func (j *job) steps(t int64) float64 {
	// slowed is the compute time within j.slow, of which only slowPace counts. It is 0 if j.slow is the zero span.
	slowed := j.busySeconds(min(t, j.slow.to)) - j.busySeconds(min(t, j.slow.from))
	return math.Floor((j.busySeconds(t) - (1-slowPace)*slowed) / j.stepSeconds())
}

// globalStep returns the step that the training loop has reached by t. It is 0 until the loop has completed one.
func (j *job) globalStep(t int64) float64 {
	steps := j.steps(t)
	if steps == 0 {
		return 0
	}
	return j.resumedStep + steps
}

// savedStep returns the global step of the last checkpoint that the job leaves behind.
func (j *job) savedStep() float64 {
	saved := j.checkpoints(min(j.end, j.stalledAt))
	return j.resumedStep + j.steps(j.readyAt()+saved*j.checkpointInterval)
}

func (s *trainingSource) fill(t int64) {
	j := s.job
	t = min(t, j.stalledAt) // The processes still answer scrapes, with their last values.
	steps := j.steps(t)
	slowSteps := j.steps(min(t, j.slow.to)) - j.steps(min(t, j.slow.from))
	s.fillCheckpoints(t)
	// build has put the native histogram right after the series of the checkpoint histogram.
	s.rank.extra[s.checkpoints.end()].native = nativeHistogram(j.stepDurations(1), steps, slowSteps)
	if s.fleet.cfg.RunMetrics {
		s.rank.vals[s.checkpoints.end()+1] = j.globalStep(t)
	}
	if s.leader != nil {
		s.fillLeader(t, steps, slowSteps)
	}
}

// fillCheckpoints sets the checkpoint histogram. A job's checkpoints have equal durations and share one bucket.
func (s *trainingSource) fillCheckpoints(t int64) {
	n := float64(s.job.checkpoints(t))
	duration := seconds(s.job.checkpointDuration)
	v := s.rank.vals
	for i, b := range s.checkpoints.bounds {
		v[i] = n * boolToFloat(duration <= b)
	}
	copy(v[len(s.checkpoints.bounds):], []float64{n, n * duration, n}) // +Inf, _sum and _count
}

// fillLeader sets the job-wide metrics. Most change only every ten steps, when rank 0 logs them.
func (s *trainingSource) fillLeader(t int64, steps, slowSteps float64) {
	j := s.job
	logged := math.Floor(steps/10) * 10
	k := j.key.child(203)
	noise := k.child(uint64(logged))
	v := s.leader.vals
	m := j.stepDurations(1000)
	s.step.fill(v, s.step.bucketCDF(m), m, steps, slowSteps, k)
	pace := 1.0
	if j.slow.contains(t) {
		pace = slowPace
	}
	tokens := float64(j.numGPUs) * 2200 * 9 / (j.stepSeconds() + 1)
	v = v[s.step.end():] // megatronFamilies follow the histogram
	v[0] = j.loss(logged)
	v[1] = pace * (420 + 60*k.uniform() + 6*noise.child(1).normal()) // TFLOP/s
	v[2] = pace * tokens * (1 + 0.01*noise.child(2).normal())        // tokens/s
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
	// One in 50 windows of 200 steps has a spike. Adding 100 keeps their random keys apart from children 1 to 4.
	if w := k.child(uint64(100 + step/200)); w.uniform() < 0.02 {
		loss *= 1 + 2*w.child(1).uniform() // a spike
	}
	return loss * (1 + 0.008*k.child(4).child(uint64(step)).normal())
}
