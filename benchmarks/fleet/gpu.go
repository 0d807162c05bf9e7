package fleet

import "math"

// Nominal specifications of an H100 SXM.
const (
	modelName  = "NVIDIA H100 80GB HBM3"
	fbTotal    = 81559 // MiB
	fbReserved = 551
	powerLimit = 700
	smClockMax = 1980
	memClock   = 2619
	hbmMaxTemp = 95
)

// reading is the state of one GPU at one collection. All GPU metrics are derived from it.
type reading struct {
	// Set when the GPU's labels are rebuilt.
	f        *Fleet
	node     *gpuNode
	index    int
	board    board
	driver   driver
	job      *job
	failure  *Failure // active failure, or nil
	frozenAt int64    // time of the firmware hang, or 0
	xid      xid
	bias     float64 // power draw relative to an average GPU
	remapped float64
	meter    meter

	// Set on every collection.
	t            int64
	sampleKey    key // per GPU and collection
	jobKey       key // shared by all GPUs of the job
	phase        phase
	load         float64
	cap          powerCap
	watts        float64
	instant      float64
	temp         float64
	memTemp      float64
	joules       float64
	linkBytes    float64 // NVLink bytes in each direction
	capNanos     float64
	thermalNanos float64
	smClock      float64
	throttle     uint64 // clocks event reasons
	comm         bool   // the job is in a collective operation
	blankIndex   int    // index of the metric that has a blank value, or -1
	blankReason  int
}

// meter integrates energy and traffic since the driver was loaded.
type meter struct {
	from         int64   // INVARIANT: from is a simulation boundary, never a scrape time, so sums are reproducible.
	joules       float64 // energy of an average GPU
	cappedJoules float64 // energy under a power cap, equal for all GPUs
	busy         float64 // seconds at the power cap
	linkBytes    float64 // bytes sent over NVLink
	valid        span
	job          *job
	factor       float64 // power multiplier due to a failure
	link         float64 // NVLink bandwidth multiplier due to a failure
	limit        float64 // power cap in watts if it throttles the job, or 0
}

// advanceMeter advances m to the last boundary at or before t.
func (f *Fleet) advanceMeter(m *meter, n *gpuNode, gpu int, loaded, t int64) {
	if m.from < loaded || m.from > t || m.job == nil {
		*m = meter{from: loaded}
		m.startSegment(f, n, gpu)
	}
	for m.valid.to <= t {
		joules, cappedJoules, busy := m.at(m.valid.to)
		if f.hasLinkMetrics() {
			m.linkBytes = m.linkBytesAt(m.valid.to)
		}
		m.joules, m.cappedJoules, m.busy, m.from = joules, cappedJoules, busy, m.valid.to
		m.startSegment(f, n, gpu)
	}
}

// startSegment looks up the job, failure and power cap in effect at m.from.
func (m *meter) startSegment(f *Fleet, n *gpuNode, gpu int) {
	if m.job == nil || m.from >= m.job.end || m.from < m.job.start {
		m.job = f.jobAt(n, gpu, m.from)
	}
	x, valid := f.failureAt(n, m.from)
	m.valid = valid.intersect(span{m.job.start, m.job.end})
	m.factor = 1
	if x.active(m.from) && x.affects(gpu) {
		m.factor = x.powerFactor()
	}
	m.link = 1
	if x.active(m.from) && x.affects(gpu) && x.Kind == linkError {
		m.link = 0.5
	}
	m.limit = 0
	if f.cfg.PowerCaps {
		c, valid := f.powerCapAt(m.from)
		m.valid = m.valid.intersect(valid)
		if m.job.kind == jobTraining && m.factor*m.job.busyW > c.watts {
			m.limit = c.watts
		}
	}
}

// powerFactor returns the power draw during the failure relative to normal.
func (x *Failure) powerFactor() float64 {
	switch x.Kind {
	case overheating:
		return 0.6
	case narrowLink:
		return 0.85
	default:
		return 1
	}
}

// at returns the totals at t, which must not be after the end of the current segment.
func (m *meter) at(t int64) (joules, cappedJoules, busy float64) {
	t = max(t, m.from)
	joules = m.job.joules(t) - m.job.joules(m.from)
	busy = m.job.busySeconds(t) - m.job.busySeconds(m.from)
	if m.limit > 0 {
		return m.joules + m.factor*(joules-m.job.busyW*busy), m.cappedJoules + m.limit*busy, m.busy + busy
	}
	return m.joules + m.factor*joules, m.cappedJoules, m.busy + m.job.capFraction*busy
}

// Temperatures are a weighted sum of the power drawn lagAt seconds ago. The weights model a first-order lag of 40 s for
// the die and 100 s for the memory.
var (
	lagAt     = [...]int64{0, 12, 30, 55, 90, 140, 220, 340}
	lagDie    = lagWeights(40)
	lagMemory = lagWeights(100)
)

func lagWeights(tau float64) (w [len(lagAt)]float64) {
	sum := 0.0
	for i := range lagAt {
		from, to := 0.0, 480.0
		if i > 0 {
			from = float64(lagAt[i-1]+lagAt[i]) / 2
		}
		if i+1 < len(lagAt) {
			to = float64(lagAt[i]+lagAt[i+1]) / 2
		}
		w[i] = math.Exp(-from/tau) - math.Exp(-to/tau)
		sum += w[i]
	}
	for i := range w {
		w[i] /= sum
	}
	return w
}

// heat is the lagged power of a job's GPUs.
type heat struct {
	job         *job
	t           int64
	die, memory float64
}

func jobHeat(j *job, t int64) heat {
	h := heat{job: j, t: t}
	for i, age := range lagAt {
		w := j.prevWatts
		if at := t - age*second; at >= j.start {
			w = j.watts(at)
		}
		h.die += lagDie[i] * w
		h.memory += lagMemory[i] * w
	}
	return h
}

// collect fills in the reading for collection time t.
func (g *reading) collect(t int64, h heat, interval int64) {
	f, x := g.f, g.failure
	g.t = t
	tick := uint64(t / interval)
	g.sampleKey = g.node.key.with(60).with(uint64(g.index)).with(tick)
	g.jobKey = g.job.key.with(61).with(tick)
	g.phase, g.load = g.job.at(t)
	g.comm = g.phase == phaseBusy && g.jobKey.unit() < 0.15

	factor := 1.0
	if x.active(t) {
		factor = x.powerFactor()
	}
	noise := g.powerNoise()
	uncapped := g.bias * (g.job.uncappedWatts(t) + noise) * factor
	g.cap = g.job.powerCap(t)
	g.watts = min(uncapped, g.cap.watts+0.4*g.sampleKey.with(1).unit())
	g.instant = min(g.watts+0.02*g.watts*g.sampleKey.with(2).norm()*min(1, noise*noise), g.cap.watts*1.03)
	g.setClocks(uncapped)
	g.setTemperatures(h, factor)

	f.advanceMeter(&g.meter, g.node, g.index, g.driver.loaded, t)
	at := t - int64(0.5*float64(interval)*g.sampleKey.with(3).unit())
	joules, cappedJoules, busy := g.meter.at(at)
	g.joules, g.capNanos = joules*g.bias+cappedJoules, math.Floor(busy*1e9)
	if f.hasLinkMetrics() {
		g.linkBytes = g.meter.linkBytesAt(at)
	}
	g.thermalNanos = g.throttledNanos(at)
	g.pickBlank()
}

// powerNoise returns noise in watts. In synchronized phases, half of it is common to the job's GPUs.
func (g *reading) powerNoise() float64 {
	switch g.phase {
	case phaseBusy:
		return 25*g.jobKey.with(1).norm() + 25*g.sampleKey.with(4).norm()
	case phaseServe:
		return (10 + 25*g.load) * g.sampleKey.with(4).norm()
	case phaseCheckpoint, phaseLoad, phaseVideo:
		return 8*g.jobKey.with(1).norm() + 8*g.sampleKey.with(4).norm()
	default:
		return 0.3 * g.sampleKey.with(4).norm()
	}
}

func (g *reading) setClocks(uncapped float64) {
	g.throttle = 0
	if g.phase == phaseIdle {
		g.smClock, g.throttle = 345, reasonIdle
	} else {
		g.smClock = smClockMax
		if over := uncapped - (g.cap.watts - 60); over > 0 {
			g.smClock -= 15 * math.Floor(1+over/8)
		}
		if uncapped > g.cap.watts-10 {
			g.throttle |= reasonPowerCap
			if g.cap.contains(g.t) && g.t < g.cap.from+powerBrake {
				g.throttle |= reasonSlowdown | reasonPowerBrake
			}
		}
	}
	if x := g.failure; x.active(g.t) && g.phase != phaseIdle {
		switch x.Kind {
		case overheating:
			g.smClock = math.Max(345, g.smClock-15*math.Floor(60*x.ramp(g.t, 20*minute)))
			if x.ramp(g.t, 20*minute) > 0.3 {
				g.throttle |= reasonSlowdown | reasonSoftThermal | reasonHardThermal
			}
		case coolantLoss:
			if x.flow(g.t) < 0.7 {
				g.smClock = math.Max(345, g.smClock-15*math.Floor(50*(1-x.flow(g.t))))
				g.throttle |= reasonSoftThermal
			}
		}
	}
}

// ramp rises linearly from 0 to 1 during the first length milliseconds of the failure.
func (x *Failure) ramp(t, length int64) float64 {
	return min(1, float64(t-x.At)/float64(length))
}

func (g *reading) setTemperatures(h heat, factor float64) {
	perWatt, inlet := 0.063, 23.5
	if g.node.liquid {
		perWatt, inlet = 0.034, 24.5
	}
	inlet += 2 * (g.board.key.with(1).unit() - 0.5)
	die := inlet + perWatt*g.bias*factor*h.die
	memory := inlet + 4 + perWatt*1.25*g.bias*factor*h.memory
	if x := g.failure; x.active(g.t) {
		switch x.Kind {
		case overheating:
			memory += (104 - memory) * x.ramp(g.t, 30*minute)
			die += 12 * x.ramp(g.t, 30*minute)
		case coolantLoss:
			die += 45 * (1 - x.flow(g.t))
			memory += 50 * (1 - x.flow(g.t))
		}
	}
	g.temp = math.Round(die + 0.5*g.sampleKey.with(5).norm())
	g.memTemp = math.Round(memory + 0.4*g.sampleKey.with(6).norm())
}

// throttledNanos returns the thermal throttling time since the driver was loaded.
func (g *reading) throttledNanos(t int64) float64 {
	ms := int64(0)
	if x := g.failure; x.active(t) && x.Kind == overheating {
		ms += max(0, t-x.At-10*minute) * 7 / 10
	}
	if g.node.liquid {
		ms += g.node.coolantThrottled(g.driver.loaded, t)
	}
	return float64(ms) * 1e6
}

// pickBlank selects the metric, if any, that reports a DCGM blank value in this collection.
func (g *reading) pickBlank() {
	g.blankIndex = -1
	if s := g.f.cfg.Sentinels; s > 0 {
		n := g.f.metrics.perGPU
		if u := g.sampleKey.with(7).unit(); u < s*float64(n) {
			d := g.sampleKey.with(8)
			g.blankIndex, g.blankReason = d.pick(n), d.with(1).pick(4)
		}
	}
}

// garbageValues are invalid GPU_UTIL values observed in production.
var garbageValues = [...]float64{1980, 2619, 127622, 627618, 808334905, 4294967295}

func (g *reading) util() float64 {
	if gb := g.f.cfg.Garbage; gb > 0 {
		if d := g.sampleKey.with(9); d.unit() < gb {
			return garbageValues[d.with(1).pick(len(garbageValues))]
		}
	}
	d := g.sampleKey.with(10)
	switch g.phase {
	case phaseBusy:
		return 98 + math.Floor(3*d.unit())
	case phaseCheckpoint:
		return math.Floor(20 * d.unit())
	case phaseLoad:
		return math.Floor(12 * d.unit())
	case phaseServe:
		return percent(100 * (g.load*1.15 + 0.12*d.norm()))
	case phaseVideo:
		return percent(30 + 8*d.norm())
	default:
		return 0
	}
}

// normal draws a normally distributed value from the given random stream.
func (g *reading) normal(stream uint64, mean, sigma float64) float64 {
	return mean + sigma*g.sampleKey.with(stream).norm()
}

// ratio clamps x to [0, 1] and rounds it to six decimal places, as the exporter does.
func ratio(x float64) float64 {
	return math.Round(1e6*min(max(x, 0), 1)) / 1e6
}

func percent(x float64) float64 { return math.Round(min(max(x, 0), 100)) }

func floorNonNeg(x float64) float64 { return math.Floor(max(x, 0)) }

// xid is the last error that the driver reported.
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
func (f *Fleet) lastXID(n *gpuNode, gpu int, loaded, t int64, x *Failure) (xid, span) {
	last, valid := xid{at: loaded}, always
	if x != nil && x.XID != 0 && x.affects(gpu) && x.At >= loaded && x.At <= t {
		last = xid{code: x.XID, at: x.At}
	}
	if f.cfg.Failures == 0 {
		return last, valid
	}
	c := floorDiv(t-epoch, appXIDPeriod)
	valid = span{math.MinInt64, epoch + (c+1)*appXIDPeriod}
	for ; c >= 0 && epoch+(c+1)*appXIDPeriod > loaded; c-- {
		k := n.key.with(62).with(uint64(gpu)).with(uint64(c))
		if k.unit() >= 0.1*f.cfg.Failures {
			continue
		}
		at := epoch + c*appXIDPeriod + int64(k.with(1).unit()*float64(appXIDPeriod))
		valid = valid.intersect(splitAt(at, t))
		if at <= t && at > last.at {
			last = xid{code: [...]int{13, 31, 43}[k.with(2).pick(3)], at: at}
		}
		if at <= t {
			break
		}
	}
	return last, valid
}

// remappedRows counts the rows of b remapped after memory errors, on either node that may have hosted the board.
func (f *Fleet) remappedRows(n *gpuNode, gpu int, b board, t int64) float64 {
	rows := 0.0
	if k := b.key.with(30); k.unit() < 0.03 {
		rows = math.Floor(k.with(1).lognorm(1, 0.8)) // remapped during burn-in
	}
	if f.cfg.Failures == 0 {
		return rows
	}
	hosts := []*gpuNode{n}
	if f.cfg.Rollouts != 0 && f.hasPartner(n) {
		hosts = append(hosts, &f.nodes[n.index+(n.local^1)-n.local])
	}
	for _, host := range hosts {
		for c := floorDiv(b.installedAt-epoch, failurePeriod); c <= floorDiv(t-epoch, failurePeriod); c++ {
			x := f.failureIn(host, c)
			if x == nil || x.Kind != memoryError || x.GPU != gpu || x.At > t || x.At < b.installedAt {
				continue
			}
			if len(hosts) > 1 {
				if hosted, _ := f.boardAt(host, gpu, x.At); hosted.uuid != b.uuid {
					continue
				}
			}
			rows++
		}
	}
	return min(rows, 16)
}

// coolantThrottled returns the milliseconds in (from, t] during which coolant loss throttled n.
func (n *gpuNode) coolantThrottled(from, t int64) int64 {
	r := n.f.nodeRack(n)
	ms := int64(0)
	for c := floorDiv(from-epoch, coolantPeriod); c <= floorDiv(t-epoch, coolantPeriod); c++ {
		x := r.coolantLossIn(c)
		if x == nil {
			continue
		}
		// Throttling starts at 70% flow, three minutes after the pump fails.
		a, b := max(x.At+3*minute, from), min(x.Until-minute, t)
		ms += max(0, b-a) / 2
	}
	return ms
}
