package fleet

import (
	"math"
	"strconv"
)

const (
	nvlinkLanes = 18 // NVLinks (high-speed links between GPUs) on an H100
	allLanes    = -1 // selects the sum over all lanes
)

// Kinds of NVLink error.
const (
	flitCRCErrors = iota // A flit is the link's unit of flow control.
	dataCRCErrors
	replayErrors
	recoveryErrors
)

// switchLanes lists the GPU lanes connected to each NVSwitch on an HGX board.
var switchLanes = [...]struct{ first, lanes int }{{0, 5}, {5, 4}, {9, 4}, {13, 5}}

// Bytes per second sent by a GPU across all lanes.
const (
	trainingLinkRate = 75e9 // half the reported bandwidth, which counts both directions
	servingLinkRate  = 5e9  // multi-GPU engine at full load
)

// linkEnd holds the counters of one end of an NVLink since the driver was loaded.
type linkEnd struct {
	sent, received float64    // bytes
	errors         [4]float64 // by kind
}

// nvlinkPacketBytes is the mean size of a packet, including headers.
const nvlinkPacketBytes = 144

func linkMetrics() []entityMetric[linkEnd] {
	return []entityMetric[linkEnd]{
		defineEntity(classMonotonic, counter, "DEV_NVLINK_COUNT_TX_PACKETS", "NVLink packets sent.",
			func(e *linkEnd) float64 { return math.Floor(e.sent / nvlinkPacketBytes) }),
		defineEntity(classMonotonic, counter, "DEV_NVLINK_COUNT_TX_BYTES", "NVLink bytes sent.",
			func(e *linkEnd) float64 { return math.Floor(e.sent) }),
		defineEntity(classMonotonic, counter, "DEV_NVLINK_COUNT_RX_PACKETS", "NVLink packets received.",
			func(e *linkEnd) float64 { return math.Floor(e.received / nvlinkPacketBytes) }),
		defineEntity(classMonotonic, counter, "DEV_NVLINK_COUNT_RX_BYTES", "NVLink bytes received.",
			func(e *linkEnd) float64 { return math.Floor(e.received) }),
		defineEntity(classEvent, counter, "DEV_NVLINK_COUNT_RX_ERRORS", "NVLink packets received with errors.",
			func(e *linkEnd) float64 { return e.errors[dataCRCErrors] }),
		defineEntity(classEvent, counter, "DEV_NVLINK_COUNT_LOCAL_LINK_INTEGRITY_ERRORS", "NVLink integrity errors.",
			func(e *linkEnd) float64 { return e.errors[flitCRCErrors] }),
		defineEntity(classEvent, counter, "DEV_NVLINK_COUNT_LINK_RECOVERY_EVENTS", "NVLink recovery events.",
			func(e *linkEnd) float64 { return e.errors[recoveryErrors] }),
		defineEntity(classEvent, counter, "DEV_NVLINK_COUNT_EFFECTIVE_ERRORS", "NVLink errors after correction.",
			func(e *linkEnd) float64 { return e.errors[replayErrors] }),
	}
}

func portMetrics() []entityMetric[linkEnd] {
	none := func(*linkEnd) float64 { return 0 }
	errors := func(kind int) func(e *linkEnd) float64 { return func(e *linkEnd) float64 { return e.errors[kind] } }
	return []entityMetric[linkEnd]{
		defineEntity(classMonotonic, counter, "DEV_NVSWITCH_LINK_THROUGHPUT_TX", "Data sent by the port (KB).",
			func(e *linkEnd) float64 { return math.Floor(e.sent / 1000) }),
		defineEntity(classMonotonic, counter, "DEV_NVSWITCH_LINK_THROUGHPUT_RX", "Data received by the port (KB).",
			func(e *linkEnd) float64 { return math.Floor(e.received / 1000) }),
		defineEntity(classEvent, counter, "DEV_NVSWITCH_LINK_FATAL_ERRORS", "Fatal errors of the port.", none),
		defineEntity(classEvent, counter, "DEV_NVSWITCH_LINK_NON_FATAL_ERRORS", "Non-fatal errors of the port.",
			errors(recoveryErrors)),
		defineEntity(classEvent, counter, "DEV_NVSWITCH_LINK_REPLAY_ERRORS", "Replays of the port.", errors(replayErrors)),
		defineEntity(classEvent, counter, "DEV_NVSWITCH_LINK_RECOVERY_ERRORS", "Recoveries of the port.",
			errors(recoveryErrors)),
		defineEntity(classEvent, counter, "DEV_NVSWITCH_LINK_FLIT_ERRORS", "Flit errors of the port.", errors(flitCRCErrors)),
		defineEntity(classEvent, counter, "DEV_NVSWITCH_LINK_CRC_ERRORS", "CRC errors of the port.", errors(dataCRCErrors)),
		defineEntity(classEvent, counter, "DEV_NVSWITCH_LINK_ECC_ERRORS", "ECC errors of the port.", none),
	}
}

// switchReading is the state of an NVSwitch at one collection.
type switchReading struct {
	traffic         linkEnd
	temp            float64
	vdd, dvdd, hvdd float64 // watts drawn from each supply rail
	millivolts      float64
}

func switchMetrics() []entityMetric[switchReading] {
	fixed := func(v float64) func(*switchReading) float64 { return func(*switchReading) float64 { return v } }
	return []entityMetric[switchReading]{
		defineEntity(classSmallInt, gauge, "DEV_NVSWITCH_TEMPERATURE_CURRENT", "NVSwitch temperature (C).",
			func(r *switchReading) float64 { return r.temp }),
		defineEntity(classConstant, gauge, "DEV_NVSWITCH_TEMPERATURE_LIMIT_SLOWDOWN", "NVSwitch slowdown temperature (C).",
			fixed(100)),
		defineEntity(classConstant, gauge, "DEV_NVSWITCH_TEMPERATURE_LIMIT_SHUTDOWN", "NVSwitch shutdown temperature (C).",
			fixed(105)),
		defineEntity(classSmallInt, gauge, "DEV_NVSWITCH_VOLTAGE_MVOLT", "NVSwitch voltage (mV).",
			func(r *switchReading) float64 { return r.millivolts }),
		defineEntity(classSmallInt, gauge, "DEV_NVSWITCH_POWER_VDD", "NVSwitch power, VDD (W).",
			func(r *switchReading) float64 { return r.vdd }),
		defineEntity(classSmallInt, gauge, "DEV_NVSWITCH_POWER_DVDD", "NVSwitch power, DVDD (W).",
			func(r *switchReading) float64 { return r.dvdd }),
		defineEntity(classSmallInt, gauge, "DEV_NVSWITCH_POWER_HVDD", "NVSwitch power, HVDD (W).",
			func(r *switchReading) float64 { return r.hvdd }),
		defineEntity(classMonotonic, counter, "DEV_NVSWITCH_THROUGHPUT_TX", "Data sent by all ports (KB).",
			func(r *switchReading) float64 { return math.Floor(r.traffic.sent / 1000) }),
		defineEntity(classMonotonic, counter, "DEV_NVSWITCH_THROUGHPUT_RX", "Data received by all ports (KB).",
			func(r *switchReading) float64 { return math.Floor(r.traffic.received / 1000) }),
		defineEntity(classState, gauge, "DEV_NVSWITCH_FATAL_ERRORS", "Last fatal error of the NVSwitch.", fixed(0)),
		defineEntity(classState, gauge, "DEV_NVSWITCH_NON_FATAL_ERRORS", "Last non-fatal error of the NVSwitch.", fixed(0)),
	}
}

func (f *Fleet) hasLinkMetrics() bool { return f.cfg.NVLink || f.cfg.NVSwitch }

// linkBytes returns the NVLink bytes sent per GPU from the job's start to t.
func (j *job) linkBytes(t int64) float64 {
	ready := j.readyAt()
	switch {
	case t <= ready || j.numGPUs < 2:
		return 0
	case j.kind == jobTraining:
		return trainingLinkRate * j.busySeconds(t)
	case j.kind == jobInference:
		return servingLinkRate * (j.demandIntegral(t) - j.demandIntegral(ready))
	default:
		return 0
	}
}

// linkBytesAt returns the bytes sent up to t, which must be within m.segment.
func (m *meter) linkBytesAt(t int64) float64 {
	return m.linkBytes + m.linkFactor*(m.job.linkBytes(max(t, m.segmentStart))-m.job.linkBytes(m.segmentStart))
}

// freezeLinks stops the link counters at the time the GPU fell off the bus. Its switch ports keep reporting them.
func (g *gpuReading) freezeLinks() {
	g.t = max(g.failure.At, g.driver.loadedAt)
	g.fleet.advanceMeter(&g.meter, g.node, g.index, g.driver.loadedAt, g.t)
	g.linkBytes = g.meter.linkBytesAt(g.t)
}

// linkEnd returns the GPU-side counters of a lane. Each lane carries a fixed fraction of the traffic, which keeps the
// counters monotonic.
func (g *gpuReading) linkEnd(lane int) linkEnd {
	k := g.board.key.child(14).child(uint64(lane))
	share := g.linkBytes / nvlinkLanes
	e := linkEnd{sent: share * (1 + 0.01*k.child(1).normal()), received: share * (1 + 0.01*k.child(2).normal())}
	for kind := range e.errors {
		e.errors[kind] = g.linkErrors(kind, lane)
	}
	return e
}

// port returns the switch-side counters of a lane.
func (s *dcgmSource) port(id entityID) linkEnd {
	w := switchLanes[id.parent]
	e := s.gpus[id.index/w.lanes].linkEnd(w.first + id.index%w.lanes)
	e.sent, e.received = e.received, e.sent
	return e
}

func (s *dcgmSource) linkLabels(id entityID) []label {
	gpu := &s.gpus[id.parent]
	device := s.deviceLabels(gpu)
	gpuLabel, busLabel, deviceLabel := device[0], device[2], device[3]
	return []label{
		{"nvlink", strconv.Itoa(id.index)}, gpuLabel, {"gpu_uuid", gpu.board.uuid}, busLabel, deviceLabel,
		{"model_name", modelName}, {"hostname", s.node.name},
	}
}

func (h *hostReading) readSwitch(number int, traffic linkEnd) switchReading {
	k := h.key.child(uint64(number))
	noise := h.sampleKey.child(uint64(number))
	return switchReading{
		traffic:    traffic,
		temp:       math.Round(41 + 3*k.uniform() + 16*h.linkLoad + 0.5*noise.child(1).normal()),
		vdd:        math.Round(26 + 24*h.linkLoad + 0.6*noise.child(2).normal()),
		dvdd:       math.Round(9 + 5*h.linkLoad + 0.3*noise.child(3).normal()),
		hvdd:       math.Round(12 + 14*h.linkLoad + 0.4*noise.child(4).normal()),
		millivolts: math.Round(905 - 20*h.linkLoad + 0.7*noise.child(5).normal()),
	}
}
