package fleet

import "math"

// Times are in Unix milliseconds. Random values derive from keys instead of a generator, so they are reproducible. The
// constants that are passed to randKey.child are arbitrary, and only keep the uses of a key independent.

// Nominal specifications of an H100 SXM.
const (
	modelName  = "NVIDIA H100 80GB HBM3"
	fbTotal    = 81559 // MiB of frame buffer (GPU memory)
	fbReserved = 551   // MiB
	powerLimit = 700   // W
	smClockMax = 1980  // MHz, for the streaming multiprocessors
	memClock   = 2619  // MHz
	hbmMaxTemp = 95    // °C, for the memory
)

// gpuReading is the state of one GPU at one collection. All GPU metrics are derived from it.
type gpuReading struct {
	// Set when the GPU's labels are rebuilt.
	fleet        *Fleet
	node         *gpuNode
	index        int
	board        board
	driver       driver
	job          *job
	failure      *Failure // active failure, or nil
	frozenAt     int64    // time at which the readings froze, or 0
	xid          xid
	powerBias    float64 // power draw relative to an average GPU
	remappedRows float64 // memory rows replaced by spares after uncorrectable errors
	meter        meter
	partitions   []migInstance // nil unless the GPU is partitioned

	// Set on every collection.
	t                    int64
	sampleKey            randKey // per GPU and collection
	jobKey               randKey // shared by all GPUs of the job
	phase                phase
	load                 float64 // 0 to about 1
	cap                  powerCap
	watts                float64
	temp                 float64
	memTemp              float64
	joules               float64
	powerThrottleNanos   float64 // time throttled by the power limit
	thermalThrottleNanos float64 // time throttled by temperature
	smClock              float64
	throttleReasons      uint64 // bit mask of the reason* constants
	communicating        bool   // the job's GPUs are exchanging data rather than computing
}

// meter integrates a GPU's energy since the driver was loaded. It advances one segment at a time: a period
// in which the job, failure and power cap do not change. The totals are as of the start of the current segment.
type meter struct {
	// INVARIANT: segmentStart never depends on scrape times, so rounding errors are the same in every run.
	segmentStart     int64
	joules           float64 // energy of an average GPU, while not held at a power cap
	cappedJoules     float64 // energy while held at a power cap, which is the same for all GPUs
	throttledSeconds float64 // time throttled by the power limit
	segment          span
	job              *job
	powerFactor      float64 // power multiplier due to a failure
	capWatts         float64 // power cap in watts if it throttles the job, or 0
}

// advanceMeter advances m to the segment that contains t. loaded is the time of the last driver load.
func (f *Fleet) advanceMeter(m *meter, n *gpuNode, gpu int, loaded, t int64) {
	if m.segmentStart < loaded || m.segmentStart > t || m.job == nil {
		*m = meter{segmentStart: loaded}
		m.startSegment(f, n, gpu)
	}
	for m.segment.to <= t {
		m.joules, m.cappedJoules, m.throttledSeconds = m.totalsAt(m.segment.to)
		m.segmentStart = m.segment.to
		m.startSegment(f, n, gpu)
	}
}

// startSegment looks up the job, failure and power cap in effect at m.segmentStart.
func (m *meter) startSegment(f *Fleet, n *gpuNode, gpu int) {
	if m.job == nil || m.segmentStart >= m.job.end || m.segmentStart < m.job.start {
		m.job = f.jobAt(n, gpu, m.segmentStart)
	}
	failure, valid := f.failureAt(n, m.segmentStart)
	m.segment = valid.intersect(span{m.job.start, m.job.end})
	m.powerFactor = 1
	if failure.active(m.segmentStart) && failure.affects(gpu) {
		m.powerFactor = failure.powerFactor()
	}
	m.capWatts = 0
	if f.cfg.PowerCaps {
		c, valid := f.powerCapAt(m.segmentStart)
		m.segment = m.segment.intersect(valid)
		if m.job.kind == jobTraining && m.powerFactor*m.job.busyWatts > c.watts {
			m.capWatts = c.watts
		}
	}
}

// powerFactor returns the power draw during the failure relative to normal.
func (f *Failure) powerFactor() float64 {
	switch f.Kind {
	case overheating, throttling, straggler, slowNode:
		return 0.6
	case narrowLink:
		return 0.85
	default:
		return 1
	}
}

// totalsAt returns the totals at t, which must not be after the end of the current segment.
func (m *meter) totalsAt(t int64) (joules, cappedJoules, throttledSeconds float64) {
	t = max(t, m.segmentStart)
	joules = m.job.joules(t) - m.job.joules(m.segmentStart)
	busy := m.job.busySeconds(t) - m.job.busySeconds(m.segmentStart)
	if m.capWatts > 0 {
		// The job draws exactly the cap while it computes. Its other phases, such as checkpoints, stay below the cap.
		uncapped := joules - m.job.busyWatts*busy
		return m.joules + m.powerFactor*uncapped, m.cappedJoules + m.capWatts*busy, m.throttledSeconds + busy
	}
	return m.joules + m.powerFactor*joules, m.cappedJoules, m.throttledSeconds + m.job.capFraction*busy
}

// Temperatures are a weighted sum of the power drawn lagSeconds ago. The weights model a first-order lag of 40 s for
// the die and 100 s for the memory.
var (
	lagSeconds       = [...]int64{0, 12, 30, 55, 90, 140, 220, 340}
	dieLagWeights    = lagWeights(40)
	memoryLagWeights = lagWeights(100)
)

// lagWeights integrates a decay with a time constant of tau seconds around each of lagSeconds. The weights sum to 1.
func lagWeights(tau float64) (w [len(lagSeconds)]float64) {
	sum := 0.0
	for i := range lagSeconds {
		from, to := 0.0, 480.0
		if i > 0 {
			from = float64(lagSeconds[i-1]+lagSeconds[i]) / 2
		}
		if i+1 < len(lagSeconds) {
			to = float64(lagSeconds[i]+lagSeconds[i+1]) / 2
		}
		w[i] = math.Exp(-from/tau) - math.Exp(-to/tau)
		sum += w[i]
	}
	for i := range w {
		w[i] /= sum
	}
	return w
}

// laggedPower is a job's recent power per GPU at time t, weighted by its effect on the die and memory temperatures.
type laggedPower struct {
	job                   *job
	t                     int64
	dieWatts, memoryWatts float64
}

// laggedPowerAt needs a job from jobWithHistory, because the lags may reach back before the job's start.
func laggedPowerAt(j *job, t int64) laggedPower {
	lagged := laggedPower{job: j, t: t}
	for i, age := range lagSeconds {
		w := j.prevWatts
		if at := t - age*second; at >= j.start {
			w = j.watts(at)
		}
		lagged.dieWatts += dieLagWeights[i] * w
		lagged.memoryWatts += memoryLagWeights[i] * w
	}
	return lagged
}

// measure sets the gauges for collection time t.
func (g *gpuReading) measure(t int64, lagged laggedPower, interval int64) {
	failure := g.failure
	g.t = t
	tick := uint64(t / interval)
	g.sampleKey = g.node.key.child(60).child(uint64(g.index)).child(tick)
	g.jobKey = g.job.key.child(61).child(tick)
	g.phase, g.load = g.job.phaseAt(t)
	g.communicating = g.phase == phaseBusy && g.jobKey.uniform() < 0.15

	factor := 1.0
	if failure.active(t) {
		factor = failure.powerFactor()
	}
	noise := g.powerNoise()
	uncapped := g.powerBias * (g.job.uncappedWatts(t) + noise) * factor
	g.cap = g.job.powerCap(t)
	g.watts = min(uncapped, g.cap.watts+0.4*g.sampleKey.child(1).uniform())
	g.setClocks(uncapped)
	g.setTemperatures(lagged, factor)
}

// collect sets the gauges and counters for collection time t.
func (g *gpuReading) collect(t int64, lagged laggedPower, interval int64) {
	f := g.fleet
	g.measure(t, lagged, interval)
	f.advanceMeter(&g.meter, g.node, g.index, g.driver.loadedAt, t)
	// Counters lag the collection by up to half an interval.
	at := t - int64(0.5*float64(interval)*g.sampleKey.child(3).uniform())
	joules, cappedJoules, throttledSeconds := g.meter.totalsAt(at)
	g.joules = joules*g.powerBias + cappedJoules
	g.powerThrottleNanos = math.Floor(throttledSeconds * 1e9)
	g.thermalThrottleNanos = g.throttledNanos(at)
}

// powerNoise returns noise in watts. Unless the job is serving or idle, half of it is common to all of its GPUs.
func (g *gpuReading) powerNoise() float64 {
	switch g.phase {
	case phaseBusy:
		return 25*g.jobKey.child(1).normal() + 25*g.sampleKey.child(4).normal()
	case phaseServe:
		return (10 + 25*g.load) * g.sampleKey.child(4).normal()
	case phaseCheckpoint, phaseLoad, phaseVideo:
		return 8*g.jobKey.child(1).normal() + 8*g.sampleKey.child(4).normal()
	default:
		return 0.3 * g.sampleKey.child(4).normal()
	}
}

// setClocks sets the clock and throttle reasons, given the watts that the GPU would draw without a power limit.
func (g *gpuReading) setClocks(uncapped float64) {
	const idleClock, clockStep = 345, 15 // MHz
	g.throttleReasons = 0
	if g.phase == phaseIdle {
		g.smClock = idleClock
	} else {
		g.smClock = smClockMax
		// From 60 W below the cap on, the clock drops by one step for every 8 W.
		if over := uncapped - (g.cap.watts - 60); over > 0 {
			g.smClock -= clockStep * math.Floor(1+over/8)
		}
	}
	if failure := g.failure; failure.active(g.t) && g.phase != phaseIdle {
		switch failure.Kind {
		case overheating, throttling:
			g.smClock = math.Max(idleClock, g.smClock-clockStep*math.Floor(60*failure.ramp(g.t, 20*minute)))
			if failure.ramp(g.t, 20*minute) > 0.3 {
				g.throttleReasons |= reasonSoftThermal | reasonHardThermal
			}
		case slowNode, straggler:
			g.smClock = clockStep * math.Floor(slowPace*smClockMax/clockStep)
		case coolantLoss:
			if failure.flowFactor(g.t) < 0.7 {
				g.smClock = math.Max(idleClock, g.smClock-clockStep*math.Floor(50*(1-failure.flowFactor(g.t))))
				g.throttleReasons |= reasonSoftThermal
			}
		}
	}
}

// ramp rises linearly from 0 to 1 during the first length milliseconds of the failure.
func (f *Failure) ramp(t, length int64) float64 {
	return min(1, float64(t-f.At)/float64(length))
}

func (g *gpuReading) setTemperatures(lagged laggedPower, factor float64) {
	degreesPerWatt := 0.063
	inlet := 23.5
	if g.node.rack.liquid {
		degreesPerWatt = 0.034
		inlet = 24.5
	}
	inlet += 2 * (g.board.key.child(1).uniform() - 0.5)
	die := inlet + degreesPerWatt*g.powerBias*factor*lagged.dieWatts
	memory := inlet + 4 + degreesPerWatt*1.25*g.powerBias*factor*lagged.memoryWatts
	if failure := g.failure; failure.active(g.t) {
		switch failure.Kind {
		case overheating:
			memory += (104 - memory) * failure.ramp(g.t, 30*minute)
			die += 12 * failure.ramp(g.t, 30*minute)
		case hotDie:
			die += (95 - die) * failure.ramp(g.t, 10*minute)
		case throttling:
			die += (88 - die) * failure.ramp(g.t, 5*minute)
		case hotMemory:
			memory += (105 - memory) * failure.ramp(g.t, 2*hour)
		case coolantLoss:
			// Overheat every GPU, whatever its load.
			severity := (1 - failure.flowFactor(g.t)) / maxFlowLoss
			die += (93 - die) * severity
			memory += (99 - memory) * severity
		}
	}
	g.temp = math.Round(die + 0.5*g.sampleKey.child(5).normal())
	g.memTemp = math.Round(memory + 0.4*g.sampleKey.child(6).normal())
}

// throttledNanos returns the thermal throttling time since the driver was loaded.
func (g *gpuReading) throttledNanos(t int64) float64 {
	ms := int64(0)
	if failure := g.failure; failure.is(overheating, t) || failure.is(throttling, t) {
		// From ten minutes into the failure, the GPU is throttled 70% of the time.
		ms += max(0, t-failure.At-10*minute) * 7 / 10
	}
	ms += g.node.rack.coolantThrottledMillis(g.driver.loadedAt, t)
	return float64(ms) * 1e6
}

// garbageValues are invalid GPU_UTIL values observed in production.
var garbageValues = [...]float64{1980, 2619, 127622, 627618, 808334905, 4294967295}

// reportedUtil is util with occasional garbage.
func (g *gpuReading) reportedUtil() float64 {
	if gb := g.fleet.cfg.Garbage; gb > 0 {
		if draw := g.sampleKey.child(9); draw.uniform() < gb {
			return garbageValues[draw.child(1).pick(len(garbageValues))]
		}
	}
	return g.util()
}

// pace returns the GPU's activity relative to the others of its training job.
func (g *gpuReading) pace() float64 {
	if g.failure.is(straggler, g.t) {
		return g.failure.powerFactor()
	}
	return 1
}

// util returns the utilization in percent.
func (g *gpuReading) util() float64 {
	draw := g.sampleKey.child(10)
	switch g.phase {
	case phaseBusy:
		return math.Floor(98*g.pace()) + math.Floor(3*draw.uniform())
	case phaseCheckpoint:
		return math.Floor(20 * draw.uniform())
	case phaseLoad:
		return math.Floor(12 * draw.uniform())
	case phaseServe:
		return percent(100 * (g.load*1.15 + 0.12*draw.normal()))
	case phaseVideo:
		return percent(30 + 8*draw.normal())
	case phaseSpin:
		return 100
	default:
		return 0
	}
}

// normal draws a normally distributed value from the given random stream.
func (g *gpuReading) normal(stream uint64, mean, sigma float64) float64 {
	return mean + sigma*g.sampleKey.child(stream).normal()
}

// ratio clamps x to [0, 1] and rounds it to six decimal places, as the exporter does.
func ratio(x float64) float64 { return roundTo(clamp01(x), 6) }

func roundTo(x float64, decimals int) float64 {
	scale := math.Pow10(decimals)
	return math.Round(x*scale) / scale
}

func clamp01(x float64) float64 { return min(max(x, 0), 1) }

func percent(x float64) float64 { return math.Round(min(max(x, 0), 100)) }

func floorNonNeg(x float64) float64 { return math.Floor(max(x, 0)) }

// xid is an error reported by the NVIDIA driver. Code 0 means no error.
type xid struct {
	code int
	at   int64
}

var xidTexts = map[int]string{
	0: "No Error", 13: "Graphics Engine Exception", 31: "GPU memory page fault", 43: "GPU stopped processing",
	48: "Double Bit ECC Error", 63: "ECC page retirement or row remapping recording event",
	64: "ECC page retirement or row remapper recording failure", 74: "NVLINK Error", 79: "GPU has fallen off the bus",
	94: "Contained ECC error", 95: "Uncontained ECC error", 119: "GSP RPC Timeout", 120: "GSP Error",
	145: "NVLINK RLW Error", 149: "NVLINK NETIR Error",
}

// A GPU has at most one application-caused XID per appXIDPeriod.
const appXIDPeriod = 16 * day

// lastXID returns the XID that gpu reports at t. An XID persists until the driver is reloaded.
// loaded is the time of the last driver load. The span says for how long the application XIDs stay the same.
func (f *Fleet) lastXID(n *gpuNode, gpu int, loaded, t int64, failure *Failure) (xid, span) {
	last := xid{at: loaded}
	valid := always
	if failure != nil && failure.XID != 0 && failure.affects(gpu) && failure.At >= loaded && failure.At <= t {
		last = xid{code: failure.XID, at: failure.At}
	}
	if f.cfg.Failures == 0 { // It is a multiplier for the rates of random failures.
		return last, valid
	}

	// Search backward for the latest application XID, as far as the period in which the driver was loaded.
	period := floorDiv(t-epoch, appXIDPeriod)
	valid = span{math.MinInt64, epoch + (period+1)*appXIDPeriod}
	for ; period >= 0 && epoch+(period+1)*appXIDPeriod > loaded; period-- {
		k := n.key.child(62).child(uint64(gpu)).child(uint64(period))
		if k.uniform() >= 0.1*f.cfg.Failures {
			continue
		}
		at := epoch + period*appXIDPeriod + int64(k.child(1).uniform()*float64(appXIDPeriod))
		valid = valid.intersect(splitAt(at, t))
		if at > t {
			continue
		}
		if at > last.at {
			last = xid{code: [...]int{13, 31, 43}[k.child(2).pick(3)], at: at}
		}
		break
	}
	return last, valid
}

// A board with maxRemappedRows reports a remapping failure.
const maxRemappedRows = 8

// remappedRows counts the memory rows of b that were remapped after errors, in n or its neighbor.
// Neighbors swap boards, and a board keeps its count.
func (f *Fleet) remappedRows(n *gpuNode, gpu int, b board, t int64) float64 {
	rows := 0.0
	if k := b.key.child(30); k.uniform() < 0.03 {
		rows = math.Floor(k.child(1).logNormal(1, 0.8)) // remapped during burn-in
	}
	if f.cfg.Failures == 0 {
		rows = min(rows, maxRemappedRows-1)
	}
	rows += f.memoryErrors(n, gpu, b, t)
	if neighbor := f.neighbor(n); neighbor != nil {
		rows += f.memoryErrors(neighbor, gpu, b, t)
	}
	return min(rows, 16)
}

// memoryErrors counts the memory errors up to t that b had while it was in slot gpu of host.
func (f *Fleet) memoryErrors(host *gpuNode, gpu int, b board, t int64) float64 {
	count := 0.0
	for failure := range f.failures(host, b.installedAt, t) {
		if failure.Kind != memoryError || !failure.affects(gpu) || failure.At > t {
			continue
		}
		if hosted, _ := f.boardAt(host, gpu, failure.At); hosted.key == b.key {
			count++
		}
	}
	return count
}

// coolantThrottledMillis returns the time in (from, t] during which coolant loss throttled the rack's GPUs.
func (r *rack) coolantThrottledMillis(from, t int64) int64 {
	ms := int64(0)
	for _, loss := range r.injected {
		// GPUs throttle half of the time while the flow is below 70% (see setClocks). By Failure.flowFactor, that is
		// from about three minutes after the pump fails until about a minute before the failure ends.
		start := max(loss.At+3*minute, from)
		end := min(loss.Until-minute, t)
		ms += max(0, end-start) / 2
	}
	return ms
}
