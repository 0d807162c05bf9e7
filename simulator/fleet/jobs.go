package fleet

import (
	"fmt"
	"math"
	"math/bits"
)

// Times and durations are in milliseconds. All randomness derives from keys: the constant in a call such as k.child(70)
// is arbitrary, and only keeps one draw independent of the others.

// scheduleWindow is the period for which jobs are scheduled on a pool of nodes or GPUs. Each window is bisected
// recursively and pseudorandomly, either by splitting the pool or by splitting the time, until each piece is one job.
// Finding the job for any GPU and time therefore takes about twenty steps and no state.
const scheduleWindow = 32 * day

type jobKind uint8

const (
	jobNone jobKind = iota // unallocated
	jobTraining
	jobInference
	jobVideo
	jobIdle // allocated but idle
)

// job is a workload on one or more GPUs. The GPUs are free from start until allocatedAt.
type job struct {
	key                     randKey
	kind                    jobKind
	start, allocatedAt, end int64
	firstUnit, numUnits     int // range of nodes in a training pool; otherwise, range of GPUs on one node
	numGPUs                 int
	spansNodes              bool

	name, namespace, container string
	slurmID                    string // empty for Kubernetes jobs

	loadTime           int64 // time spent loading data or a model after allocation
	checkpointInterval int64 // from the start of one checkpoint to the start of the next
	checkpointDuration int64
	busyWatts          float64
	checkpointWatts    float64
	capFraction        float64    // fraction of busy time spent at the default power limit
	prevWatts          float64    // nominal power at the end of the previous job; set only by jobWithHistory
	peakPhase          float64    // offset of the daily load peak, in radians
	memoryMiB          float64    // per GPU
	caps               []powerCap // temporary power limits during the job

	stalledAt int64 // from then on, the job waits for a collective that never completes
	spins     bool  // its GPUs on this node run a kernel while it waits
	slow      span  // in which a slow node holds the job to slowPace

	preempted   bool    // an injected job ends it early
	resumedStep float64 // the global step of the checkpoint from which it starts
}

// fails reports whether the job ends without success. One in eight does so for reasons of its own.
func (j *job) fails() bool {
	isStalled := j.kind == jobTraining && j.stalledAt != never
	return isStalled || j.preempted || j.key.child(72).pick(8) == 0
}

func (j *job) holdsGPUs(t int64) bool { return j.kind != jobNone && t >= j.allocatedAt }

// timeSlices returns the number of pods that share each of the job's GPUs on a time-sliced node.
func (j *job) timeSlices() int { return 2 + j.key.child(70).pick(maxTimeSlices-1) }

const maxTimeSlices = 4

// noTimeSlice replaces the index of a time slice for a GPU that is not shared.
const noTimeSlice = -1

// workload returns the job's container on n. slice is the index of a time slice, or noTimeSlice.
func (j *job) workload(n *gpuNode, slice int) *workload {
	w := &workload{
		container: j.container, namespace: j.namespace,
		pod: j.pod(n.indexInCluster), job: j.name, slurmID: j.slurmID,
	}
	if slice >= 0 {
		k := j.key.child(71).child(uint64(slice))
		w.pod = fmt.Sprintf("%s-%s", j.name, podSuffix(k, 5))
		w.slurmID = ""
	}
	return w
}

// readyAt returns the time at which the job finishes loading and starts its work.
func (j *job) readyAt() int64 { return j.allocatedAt + j.loadTime }

const (
	idleWatts    = 68.5
	loadingWatts = 115
	spinWatts    = 130
	slowPace     = 0.6
)

// stopProbability[i] is the probability that bisection stops at a length of about scheduleWindow>>i. It is tuned for a
// GPU-weighted median job duration of 6 hours, with a tail of up to a month.
var stopProbability = [...]float64{.053, .113, .127, .136, .21, .334, .5, .65, .72, .78, 1}

// jobAt returns the job on the given GPU of n at t. An injected failure may suspend the scheduled job for its own.
func (f *Fleet) jobAt(n *gpuNode, gpu int, t int64) *job {
	j := f.scheduledJobAt(n, gpu, t)
	for i := range n.injectedJobs {
		in := &n.injectedJobs[i]
		takesGPU := in.cause.Kind != idleJob || in.cause.affects(gpu) // Only an idle job can take part of a node.
		if in.contains(t) && takesGPU {
			return in.on(f, n)
		}
		// Cut the scheduled job where the injected one starts or ends, so that callers look it up again there.
		valid := in.steadyAround(t)
		j.start = max(j.start, valid.from)
		j.preempted = j.preempted || (takesGPU && valid.to < j.end)
		j.end = min(j.end, valid.to)
	}
	return j
}

// scheduledJobAt bisects the schedule window that contains t, and keeps the piece with the GPU and t at each step. For
// node 5 on day 20, it might go from nodes 0-7 on days 0-32 to nodes 4-7, then to days 14-32, and stop there. Each draw
// depends only on the path so far, so all nodes and times in the final piece find the same job.
func (f *Fleet) scheduledJobAt(n *gpuNode, gpu int, t int64) *job {
	pool := n.pool
	unit := n.indexInCluster
	if n.role != roleTraining { // Jobs do not span nodes, so the pool consists of this node's GPUs.
		offset := int64(n.key.child(11).uniform() * float64(scheduleWindow))
		pool = nodePool{key: n.key.child(10), size: ceilPowerOfTwo(f.cfg.GPUsPerNode), offset: offset}
		unit = gpu
	}

	start := floorDiv(t-pool.offset, scheduleWindow)*scheduleWindow + pool.offset
	k := pool.key.child(uint64(start / minute))
	first := pool.first
	size := pool.size
	end := start + scheduleWindow
	for depth := uint64(0); ; depth++ {
		draw := k.child(depth)
		if size > 1 && draw.uniform() < 0.38 { // Split the pool instead of the time.
			size /= 2
			if unit >= first+size {
				first += size
				k = k.child(1001)
			} else {
				k = k.child(1002)
			}
			continue
		}
		if f.stopSplitting(draw.child(1), end-start) {
			break
		}
		cut := start + int64(float64(end-start)*draw.child(2).between(0.35, 0.65))
		if t >= cut {
			start = cut
			k = k.child(1003)
		} else {
			end = cut
			k = k.child(1004)
		}
	}

	k = k.child(2000)
	kind := f.drawJobKind(n, k)
	// Keep a job with a probability equal to the demand, so that allocation follows its trend.
	if d := f.cfg.Demand; d != nil && n.role != roleMIG && k.child(12).uniform() >= d.trend((start+end)/2) {
		kind = jobNone
	}
	j := f.newJob(n, k, kind, span{start, end}, first, size)
	wasteful := j.kind != jobNone && j.namespace == f.cfg.WastefulTeam
	if wasteful && n.role != roleMIG && k.child(11).uniform() < 0.6 {
		j.kind = jobIdle
	}
	return j
}

func (f *Fleet) drawJobKind(n *gpuNode, k randKey) jobKind {
	u := k.child(2).uniform()
	switch {
	case n.role == roleTraining && u < 0.8:
		return jobTraining
	case n.role == roleInference && u < 0.85,
		// The pods of a partitioned GPU do not depend on its job, so they are idle whenever it has none.
		n.role == roleMIG && (u < 0.9 || f.cfg.NoIdleJobs):
		return jobInference
	case n.role == roleVideo && u < 0.9:
		return jobVideo
	case u > 0.95 && !f.cfg.NoIdleJobs:
		return jobIdle
	default:
		return jobNone
	}
}

// jobWithHistory is like jobAt but also sets prevWatts.
func (f *Fleet) jobWithHistory(n *gpuNode, gpu int, t int64) *job {
	j := f.jobAt(n, gpu, t)
	j.prevWatts = f.jobAt(n, gpu, j.start-1).watts(j.start - 1)
	return j
}

// stopSplitting draws whether a piece of the schedule becomes one job. With a churn of 2, it treats a piece as if it
// were twice as long, which halves the duration of jobs.
func (f *Fleet) stopSplitting(k randKey, length int64) bool {
	if f.cfg.Churn == 0 { // Jobs last for the whole window.
		return true
	}
	level := int(math.Round(math.Log2(float64(scheduleWindow) / float64(length) / f.cfg.Churn)))
	if level < 0 {
		return false
	}
	return k.uniform() < stopProbability[min(level, len(stopProbability)-1)]
}

// newJob derives a job's properties from its key.
func (f *Fleet) newJob(n *gpuNode, k randKey, kind jobKind, when span, firstUnit, numUnits int) *job {
	start, end := when.from, when.to
	j := &job{key: k, kind: kind, start: start, end: end, firstUnit: firstUnit, numUnits: numUnits, stalledAt: never}
	delay := int64(k.child(1).between(45, 600)) * second
	j.allocatedAt = start + min(delay, (end-start)/10)
	if n.role == roleTraining {
		j.spansNodes = numUnits > 1
		j.numGPUs = numUnits * f.cfg.GPUsPerNode
	} else {
		// The pool was rounded up to a power of two, so the range may extend past the node's last GPU.
		j.numGPUs = min(numUnits, f.cfg.GPUsPerNode-firstUnit)
	}
	f.nameJob(j)
	j.caps = f.powerCaps(start, end)
	j.loadTime = int64(k.child(3).between(60, 420)) * second
	j.checkpointInterval = int64(k.child(4).between(10*60, 30*60)) * second
	j.checkpointDuration = int64(k.child(5).between(30, 120)) * second
	j.busyWatts = k.child(6).between(585, 645)
	j.checkpointWatts = k.child(7).between(110, 200)
	j.capFraction = max(0, k.child(8).between(-0.3, 0.8))
	j.peakPhase = k.child(9).between(-0.6, 0.6)
	switch j.kind {
	case jobTraining:
		j.memoryMiB = math.Floor(k.child(10).between(52000, 78000))
	case jobInference:
		j.memoryMiB = math.Floor(k.child(10).between(70000, 74500))
	case jobVideo:
		j.memoryMiB = math.Floor(k.child(10).between(4000, 16000))
		j.busyWatts = k.child(6).between(130, 190)
	case jobIdle:
		j.memoryMiB = math.Floor(k.child(10).between(600, 60000))
	}
	return j
}

// teams are used as rack owners and job namespaces.
var teams = [...]string{"research-llm", "research-vision", "speech", "recsys", "robotics", "bio", "platform", "search"}

func (f *Fleet) nameJob(j *job) {
	if j.kind == jobNone {
		return
	}
	if f.cfg.Convention == Slurm {
		j.slurmID = slurmID(j.key)
	}
	j.namespace = teams[j.key.child(21).pick(len(teams))]
	suffix := podSuffix(j.key.child(22), 5)
	switch j.kind {
	case jobTraining:
		models := [...]string{"llm-7b", "llm-70b", "moe-8x22b", "diffusion-xl", "asr-large"}
		j.name = fmt.Sprintf("%s-pretrain-%s", models[j.key.child(23).pick(len(models))], suffix)
		j.container = "trainer"
		if f.cfg.Convention == Mixed && j.key.child(24).uniform() < 0.5 {
			j.slurmID = slurmID(j.key)
		}
	case jobInference:
		model := vllmModels[j.key.child(23).pick(len(vllmModels))]
		j.name = fmt.Sprintf("vllm-%s-%s", model.short, podSuffix(j.key.child(25), 10))
		j.container = "vllm"
	case jobVideo:
		j.name = "transcode-" + suffix
		j.container = "transcoder"
	case jobIdle:
		j.name = "notebook-" + suffix
		j.container = "jupyter"
		j.namespace = "notebooks"
	}
}

func slurmID(k randKey) string { return fmt.Sprint(1_000_000 + uint64(k.child(20))%1_000_000) }

// pod returns the name of the job's pod on a node. Training jobs have one worker per node.
func (j *job) pod(indexInCluster int) string {
	// The kind cannot identify a training job: a wasteful team's may have become jobIdle after it was named.
	if j.container == "trainer" || j.spansNodes {
		return fmt.Sprintf("%s-worker-%d", j.name, indexInCluster-j.firstUnit)
	}
	return fmt.Sprintf("%s-%s", j.name, podSuffix(j.key.child(26), 5))
}

func podSuffix(k randKey, n int) string {
	const alphabet = "bcdfghjklmnpqrstvwxz2456789" // as in Kubernetes
	b := make([]byte, n)
	for i := range b {
		b[i] = alphabet[k.child(uint64(i)).pick(len(alphabet))]
	}
	return string(b)
}

// phase is a job's current activity.
type phase uint8

const (
	phaseIdle phase = iota
	phaseLoad
	phaseBusy
	phaseCheckpoint
	phaseServe
	phaseVideo
	phaseSpin // a kernel waits for other GPUs
)

// phaseAt returns the job's phase and load (0 to about 1) at t.
func (j *job) phaseAt(t int64) (phase, float64) {
	elapsed := t - j.allocatedAt
	if elapsed < 0 || j.kind == jobNone || j.kind == jobIdle {
		return phaseIdle, 0
	}
	if t >= j.stalledAt {
		if j.spins {
			return phaseSpin, 0
		}
		return phaseIdle, 0
	}
	if elapsed < j.loadTime {
		return phaseLoad, 0.1
	}
	elapsed -= j.loadTime
	switch j.kind {
	case jobTraining:
		if elapsed%j.checkpointInterval >= j.checkpointInterval-j.checkpointDuration {
			return phaseCheckpoint, 0.1
		}
		return phaseBusy, 1
	case jobInference:
		return phaseServe, j.demand(t)
	default:
		return phaseVideo, 0.5
	}
}

// watts returns the nominal power per GPU at t.
func (j *job) watts(t int64) float64 { return min(j.uncappedWatts(t), j.powerCap(t).watts) }

func (j *job) uncappedWatts(t int64) float64 {
	p, load := j.phaseAt(t)
	switch p {
	case phaseLoad:
		return loadingWatts
	case phaseBusy, phaseVideo:
		return j.busyWatts
	case phaseCheckpoint:
		return j.checkpointWatts
	case phaseServe:
		return servingBaseWatts + servingLoadWatts*load
	case phaseSpin:
		return spinWatts
	default:
		return idleWatts
	}
}

const (
	servingBaseWatts = 150
	servingLoadWatts = 330
)

// joules returns the integral of uncappedWatts from the job's start to t.
// meter.totalsAt subtracts two results for the same job, so it does not matter that jobAt may have moved the start.
func (j *job) joules(t int64) float64 {
	if t > j.stalledAt {
		return j.joules(j.stalledAt) + j.uncappedWatts(t)*seconds(t-j.stalledAt)
	}
	freeSeconds := seconds(min(t, j.allocatedAt) - j.start)
	sum := idleWatts * freeSeconds
	if t <= j.allocatedAt {
		return sum
	}
	if j.kind == jobNone || j.kind == jobIdle {
		return sum + idleWatts*seconds(t-j.allocatedAt)
	}
	loaded := min(t, j.readyAt())
	sum += loadingWatts * seconds(loaded-j.allocatedAt)
	if t == loaded {
		return sum
	}
	switch j.kind {
	case jobTraining:
		busy := j.busySeconds(t)
		return sum + j.busyWatts*busy + j.checkpointWatts*(seconds(t-loaded)-busy)
	case jobInference:
		return sum + servingBaseWatts*seconds(t-loaded) + servingLoadWatts*(j.demandIntegral(t)-j.demandIntegral(loaded))
	default:
		return sum + j.busyWatts*seconds(t-loaded)
	}
}

// busySeconds returns a training job's compute time up to t.
func (j *job) busySeconds(t int64) float64 {
	elapsed := min(t, j.stalledAt) - j.readyAt()
	if j.kind != jobTraining || elapsed <= 0 {
		return 0
	}
	work := j.checkpointInterval - j.checkpointDuration
	// Each cycle is work followed by a checkpoint. Add the work of the whole cycles and that of the current one.
	return seconds(elapsed/j.checkpointInterval*work + min(elapsed%j.checkpointInterval, work))
}

// checkpoints returns the number of checkpoints completed by t.
func (j *job) checkpoints(t int64) int64 {
	elapsed := t - j.readyAt()
	if j.kind != jobTraining || elapsed < 0 || j.checkpointDuration == 0 {
		return 0
	}
	return elapsed / j.checkpointInterval
}

const (
	dailyFrequency  = 2 * math.Pi / 86400 // radians per second
	weeklyFrequency = dailyFrequency / 7
	burstSeconds    = 300 // duration of a burst of demand
)

// demand returns an inference service's load at t: a daily cycle that peaks at about 15:00 UTC, a weekly cycle, and
// bursts. Each burst is the difference of two consecutive random numbers, so demandIntegral can sum them in one step.
func (j *job) demand(t int64) float64 {
	s := seconds(t - epoch)
	burstIndex := uint64(s / burstSeconds)
	k := j.key.child(30)
	b := k.child(burstIndex+1).uniform() - k.child(burstIndex).uniform()
	return 0.54 + 0.27*math.Cos(dailyFrequency*s-2*math.Pi*15/24-j.peakPhase) + 0.05*math.Cos(weeklyFrequency*s) + 0.12*b
}

// demandIntegral returns the integral of demand up to t, in seconds at full load.
func (j *job) demandIntegral(t int64) float64 {
	s := seconds(t - epoch)
	burstIndex := math.Floor(s / burstSeconds)
	k := j.key.child(30)
	a := k.child(uint64(burstIndex)).uniform()
	b := k.child(uint64(burstIndex) + 1).uniform()
	// The completed bursts telescope to a, less a constant that cancels because callers subtract two integrals.
	bursts := burstSeconds*a + (b-a)*(s-burstIndex*burstSeconds)
	phase := 2*math.Pi*15/24 + j.peakPhase
	return 0.54*s + 0.27/dailyFrequency*math.Sin(dailyFrequency*s-phase) +
		0.05/weeklyFrequency*math.Sin(weeklyFrequency*s) + 0.12*bursts
}

func seconds(ms int64) float64 { return float64(ms) / 1000 }

func floorDiv(a, b int64) int64 {
	q := a / b
	if a%b < 0 {
		q--
	}
	return q
}

func ceilPowerOfTwo(n int) int { return 1 << bits.Len(uint(n-1)) }
