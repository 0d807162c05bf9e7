package fleet

import (
	"fmt"
	"math"
)

// scheduleWindow is the length of a pool's schedule. Each window is bisected recursively and pseudorandomly, in space
// (nodes or GPUs) and in time, until each leaf is one job. Finding the job for any GPU and time therefore takes about
// twenty steps and no state.
const scheduleWindow = 32 * day

type jobKind uint8

const (
	jobNone jobKind = iota // unallocated
	jobTraining
	jobInference
	jobVideo
	jobIdle // allocated but idle
)

// job is a workload on one or more GPUs. The GPUs are free from start until alloc.
type job struct {
	key               key
	kind              jobKind
	start, alloc, end int64
	lo, n             int // range of nodes for training jobs, otherwise of GPUs
	size              int // GPUs

	name, namespace, container string
	slurmID                    string // empty for Kubernetes jobs

	loadTime    int64 // data loading time
	period      int64 // checkpoint interval
	ckpt        int64 // checkpoint duration
	busyW       float64
	ckptW       float64
	capFraction float64 // fraction of busy time spent at the power cap
	prevWatts   float64 // nominal power at the end of the previous job
	peakPhase   float64 // offset of the daily load peak, in radians
	mem         float64 // MiB of frame buffer used
	caps        []powerCap
}

const (
	idleW    = 68.5
	loadingW = 115
)

// stopProbability[i] is the probability that bisection stops at a length of about scheduleWindow>>i. It is tuned for a
// GPU-weighted median job duration of 6 hours, with a tail of up to a month.
var stopProbability = [...]float64{.053, .113, .127, .136, .21, .334, .5, .65, .72, .78, 1}

// jobAt returns the job on the given GPU of n at t.
func (f *Fleet) jobAt(n *gpuNode, gpu int, t int64) *job {
	b, i := n.pool, n.local
	if n.role != roleTraining {
		offset := int64(n.key.with(11).unit() * float64(scheduleWindow))
		b = nodePool{key: n.key.with(10), n: powerOfTwo(f.cfg.GPUsPerNode), offset: offset}
		i = gpu
	}
	start := floorDiv(t-b.offset, scheduleWindow)*scheduleWindow + b.offset
	k := b.key.with(uint64(start / minute))
	lo, size, end := b.lo, b.n, start+scheduleWindow
	for depth := uint64(0); ; depth++ {
		draw := k.with(depth)
		if size > 1 && draw.unit() < 0.38 {
			size /= 2
			if i >= lo+size {
				lo += size
				k = k.with(1001)
			} else {
				k = k.with(1002)
			}
			continue
		}
		if f.stopSplitting(draw.with(1), end-start) {
			break
		}
		cut := start + int64(float64(end-start)*draw.with(2).between(0.35, 0.65))
		if t >= cut {
			start = cut
			k = k.with(1003)
		} else {
			end = cut
			k = k.with(1004)
		}
	}
	return f.newJob(n, k.with(2000), start, end, lo, size)
}

// jobWithHistory is like jobAt but also sets prevWatts.
func (f *Fleet) jobWithHistory(n *gpuNode, gpu int, t int64) *job {
	j := f.jobAt(n, gpu, t)
	j.prevWatts = f.jobAt(n, gpu, j.start-1).watts(j.start - 1)
	return j
}

func (f *Fleet) stopSplitting(k key, length int64) bool {
	if f.cfg.Churn == 0 {
		return true
	}
	level := int(math.Round(math.Log2(float64(scheduleWindow) / float64(length) / f.cfg.Churn)))
	if level < 0 {
		return false
	}
	return k.unit() < stopProbability[min(level, len(stopProbability)-1)]
}

// newJob derives a job's properties from its key.
func (f *Fleet) newJob(n *gpuNode, k key, start, end int64, lo, size int) *job {
	j := &job{key: k, start: start, end: end, lo: lo, n: size}
	gap := int64(k.with(1).between(45, 600)) * second
	j.alloc = start + min(gap, (end-start)/10)
	u := k.with(2).unit()
	switch {
	case n.role == roleTraining && u < 0.8:
		j.kind = jobTraining
	case n.role == roleInference && u < 0.85, n.role == roleMIG && u < 0.9:
		j.kind = jobInference
	case n.role == roleVideo && u < 0.9:
		j.kind = jobVideo
	case u > 0.95:
		j.kind = jobIdle
	}
	if n.role == roleTraining {
		j.size = size * f.cfg.GPUsPerNode
	} else {
		j.size = min(size, f.cfg.GPUsPerNode-lo)
	}
	f.nameJob(j)
	j.caps = f.powerCaps(start, end)
	j.loadTime = int64(k.with(3).between(60, 420)) * second
	j.period = int64(k.with(4).between(10*60, 30*60)) * second
	j.ckpt = int64(k.with(5).between(30, 120)) * second
	j.busyW = k.with(6).between(585, 645)
	j.ckptW = k.with(7).between(110, 200)
	j.capFraction = max(0, k.with(8).between(-0.3, 0.8))
	j.peakPhase = k.with(9).between(-0.6, 0.6)
	switch j.kind {
	case jobTraining:
		j.mem = math.Floor(k.with(10).between(52000, 78000))
	case jobInference:
		j.mem = math.Floor(k.with(10).between(70000, 74500))
	case jobVideo:
		j.mem = math.Floor(k.with(10).between(4000, 16000))
		j.busyW = k.with(6).between(130, 190)
	case jobIdle:
		j.mem = math.Floor(k.with(10).between(600, 60000))
	}
	return j
}

// teams are used as rack owners and job namespaces.
var teams = [...]string{"research-llm", "research-vision", "speech", "recsys", "robotics", "bio", "platform", "search"}

func (f *Fleet) nameJob(j *job) {
	if j.kind == jobNone {
		return
	}
	id := uint64(j.key.with(20)) % 1_000_000
	j.namespace = teams[j.key.with(21).pick(len(teams))]
	suffix := podSuffix(j.key.with(22), 5)
	switch j.kind {
	case jobTraining:
		models := [...]string{"llm-7b", "llm-70b", "moe-8x22b", "diffusion-xl", "asr-large"}
		j.name = fmt.Sprintf("%s-pretrain-%s", models[j.key.with(23).pick(len(models))], suffix)
		j.container = "trainer"
		if j.key.with(24).unit() < 0.5 {
			j.slurmID = fmt.Sprint(1_000_000 + id)
		}
	case jobInference:
		model := vllmModels[j.key.with(23).pick(len(vllmModels))]
		j.name = fmt.Sprintf("vllm-%s-%s", model.short, podSuffix(j.key.with(25), 10))
		j.container = "vllm"
	case jobVideo:
		j.name, j.container = "transcode-"+suffix, "transcoder"
	case jobIdle:
		j.name, j.container = "notebook-"+suffix, "jupyter"
		j.namespace = "notebooks"
	}
}

// pod returns the name of the job's pod on a node. Training jobs have one worker per node.
func (j *job) pod(local int) string {
	switch j.kind {
	case jobTraining:
		return fmt.Sprintf("%s-worker-%d", j.name, local-j.lo)
	default:
		return fmt.Sprintf("%s-%s", j.name, podSuffix(j.key.with(26), 5))
	}
}

func podSuffix(k key, n int) string {
	const alphabet = "bcdfghjklmnpqrstvwxz2456789" // as in Kubernetes
	b := make([]byte, n)
	for i := range b {
		b[i] = alphabet[k.with(uint64(i)).pick(len(alphabet))]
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
)

// at returns the job's phase and load (0 to about 1) at t.
func (j *job) at(t int64) (phase, float64) {
	x := t - j.alloc
	if x < 0 || j.kind == jobNone || j.kind == jobIdle {
		return phaseIdle, 0
	}
	if x < j.loadTime {
		return phaseLoad, 0.1
	}
	x -= j.loadTime
	switch j.kind {
	case jobTraining:
		if x%j.period >= j.period-j.ckpt {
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
	p, load := j.at(t)
	switch p {
	case phaseLoad:
		return loadingW
	case phaseBusy, phaseVideo:
		return j.busyW
	case phaseCheckpoint:
		return j.ckptW
	case phaseServe:
		return serveBaseW + serveSpanW*load
	default:
		return idleW
	}
}

const (
	serveBaseW = 150
	serveSpanW = 330
)

// joules returns the integral of uncappedWatts from the job's start to t.
func (j *job) joules(t int64) float64 {
	x := seconds(min(t, j.alloc) - j.start)
	sum := idleW * x
	if t <= j.alloc {
		return sum
	}
	if j.kind == jobNone || j.kind == jobIdle {
		return sum + idleW*seconds(t-j.alloc)
	}
	loaded := min(t, j.alloc+j.loadTime)
	sum += loadingW * seconds(loaded-j.alloc)
	if t == loaded {
		return sum
	}
	switch j.kind {
	case jobTraining:
		busy := j.busySeconds(t)
		return sum + j.busyW*busy + j.ckptW*(seconds(t-loaded)-busy)
	case jobInference:
		return sum + serveBaseW*seconds(t-loaded) + serveSpanW*(j.demandIntegral(t)-j.demandIntegral(loaded))
	default:
		return sum + j.busyW*seconds(t-loaded)
	}
}

// busySeconds returns a training job's compute time up to t.
func (j *job) busySeconds(t int64) float64 {
	x := t - j.alloc - j.loadTime
	if j.kind != jobTraining || x <= 0 {
		return 0
	}
	work := j.period - j.ckpt
	return seconds(x/j.period*work + min(x%j.period, work))
}

// checkpoints returns the number of checkpoints completed by t.
func (j *job) checkpoints(t int64) int64 {
	x := t - j.alloc - j.loadTime
	if j.kind != jobTraining || x < 0 {
		return 0
	}
	return x / j.period
}

const (
	daily  = 2 * math.Pi / 86400
	weekly = daily / 7
	burst  = 300 // seconds
)

// demand returns an inference service's load at t: a daily cycle, a weekly cycle and bursts. Bursts are differences of
// bounded noise, so their sum telescopes and demandIntegral has a closed form.
func (j *job) demand(t int64) float64 {
	s := seconds(t - epoch)
	w := uint64(s / burst)
	k := j.key.with(30)
	b := k.with(w+1).unit() - k.with(w).unit()
	return 0.54 + 0.27*math.Cos(daily*s-2*math.Pi*15/24-j.peakPhase) + 0.05*math.Cos(weekly*s) + 0.12*b
}

// demandIntegral returns the integral of demand up to t, in seconds at full load.
func (j *job) demandIntegral(t int64) float64 {
	s := seconds(t - epoch)
	w := math.Floor(s / burst)
	k := j.key.with(30)
	a, b := k.with(uint64(w)).unit(), k.with(uint64(w)+1).unit()
	bursts := burst*a + (b-a)*(s-w*burst)
	phase := 2*math.Pi*15/24 + j.peakPhase
	return 0.54*s + 0.27/daily*math.Sin(daily*s-phase) + 0.05/weekly*math.Sin(weekly*s) + 0.12*bursts
}

func seconds(ms int64) float64 { return float64(ms) / 1000 }

func floorDiv(a, b int64) int64 {
	q := a / b
	if a%b < 0 {
		q--
	}
	return q
}

func powerOfTwo(n int) int {
	p := 1
	for p < n {
		p *= 2
	}
	return p
}
