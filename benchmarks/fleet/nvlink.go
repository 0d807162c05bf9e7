package fleet

import (
	"math"
	"strconv"
)

// nvlinkLanes is how many NVLinks an H100 has.
const nvlinkLanes = 18

// wiring says which lanes of every GPU end in which NVSwitch of an HGX board.
var wiring = [...]struct{ first, lanes int }{{0, 5}, {5, 4}, {9, 4}, {13, 5}}

// Bytes a second that a GPU sends over all its lanes.
const (
	linkedBusy  = 75e9 // a gang's steps: half of the bandwidth shown, which counts both ways
	linkedServe = 5e9  // a full engine of several GPUs
)

// linkEnd is what one end of an NVLink counted since the driver was loaded.
type linkEnd struct {
	sent, received float64    // bytes
	errors         [4]float64 // flit CRC, data CRC, replays, recoveries
}

// nvlinkPacket is the mean length of a packet in bytes, headers included.
const nvlinkPacket = 144

func linkViews() []view[linkEnd] {
	return []view[linkEnd]{
		see(Monotone, counter, "DEV_NVLINK_COUNT_TX_PACKETS", "NVLink packets sent.", func(e *linkEnd) float64 { return math.Floor(e.sent / nvlinkPacket) }),
		see(Monotone, counter, "DEV_NVLINK_COUNT_TX_BYTES", "NVLink bytes sent.", func(e *linkEnd) float64 { return math.Floor(e.sent) }),
		see(Monotone, counter, "DEV_NVLINK_COUNT_RX_PACKETS", "NVLink packets received.", func(e *linkEnd) float64 { return math.Floor(e.received / nvlinkPacket) }),
		see(Monotone, counter, "DEV_NVLINK_COUNT_RX_BYTES", "NVLink bytes received.", func(e *linkEnd) float64 { return math.Floor(e.received) }),
		see(Event, counter, "DEV_NVLINK_COUNT_RX_ERRORS", "NVLink packets received with errors.", func(e *linkEnd) float64 { return e.errors[1] }),
		see(Event, counter, "DEV_NVLINK_COUNT_LOCAL_LINK_INTEGRITY_ERRORS", "Times that local NVLink errors passed the threshold.", func(e *linkEnd) float64 { return e.errors[0] }),
		see(Event, counter, "DEV_NVLINK_COUNT_LINK_RECOVERY_EVENTS", "Times that an NVLink went into recovery.", func(e *linkEnd) float64 { return e.errors[3] }),
		see(Event, counter, "DEV_NVLINK_COUNT_EFFECTIVE_ERRORS", "NVLink errors after correction.", func(e *linkEnd) float64 { return e.errors[2] }),
	}
}

func portViews() []view[linkEnd] {
	none := func(*linkEnd) float64 { return 0 }
	errors := func(kind int) func(e *linkEnd) float64 { return func(e *linkEnd) float64 { return e.errors[kind] } }
	return []view[linkEnd]{
		see(Monotone, counter, "DEV_NVSWITCH_LINK_THROUGHPUT_TX", "Sent by the port (KB).", func(e *linkEnd) float64 { return math.Floor(e.sent / 1000) }),
		see(Monotone, counter, "DEV_NVSWITCH_LINK_THROUGHPUT_RX", "Received by the port (KB).", func(e *linkEnd) float64 { return math.Floor(e.received / 1000) }),
		see(Event, counter, "DEV_NVSWITCH_LINK_FATAL_ERRORS", "Fatal errors of the port.", none),
		see(Event, counter, "DEV_NVSWITCH_LINK_NON_FATAL_ERRORS", "Other errors of the port.", errors(3)),
		see(Event, counter, "DEV_NVSWITCH_LINK_REPLAY_ERRORS", "Replays of the port.", errors(2)),
		see(Event, counter, "DEV_NVSWITCH_LINK_RECOVERY_ERRORS", "Recoveries of the port.", errors(3)),
		see(Event, counter, "DEV_NVSWITCH_LINK_FLIT_ERRORS", "Flit errors of the port.", errors(0)),
		see(Event, counter, "DEV_NVSWITCH_LINK_CRC_ERRORS", "CRC errors of the port.", errors(1)),
		see(Event, counter, "DEV_NVSWITCH_LINK_ECC_ERRORS", "ECC errors of the port.", none),
	}
}

// switchReading is what the exporter finds out about an NVSwitch.
type switchReading struct {
	through         linkEnd
	temp            float64
	vdd, dvdd, hvdd float64 // W
	millivolts      float64
}

func switchViews() []view[switchReading] {
	fixed := func(v float64) func(*switchReading) float64 { return func(*switchReading) float64 { return v } }
	return []view[switchReading]{
		see(Small, gauge, "DEV_NVSWITCH_TEMPERATURE_CURRENT", "NVSwitch temperature (C).", func(r *switchReading) float64 { return r.temp }),
		see(Constant, gauge, "DEV_NVSWITCH_TEMPERATURE_LIMIT_SLOWDOWN", "Temperature at which the NVSwitch slows down (C).", fixed(100)),
		see(Constant, gauge, "DEV_NVSWITCH_TEMPERATURE_LIMIT_SHUTDOWN", "Temperature at which the NVSwitch stops (C).", fixed(105)),
		see(Small, gauge, "DEV_NVSWITCH_VOLTAGE_MVOLT", "NVSwitch voltage (mV).", func(r *switchReading) float64 { return r.millivolts }),
		see(Small, gauge, "DEV_NVSWITCH_POWER_VDD", "NVSwitch power, VDD (W).", func(r *switchReading) float64 { return r.vdd }),
		see(Small, gauge, "DEV_NVSWITCH_POWER_DVDD", "NVSwitch power, DVDD (W).", func(r *switchReading) float64 { return r.dvdd }),
		see(Small, gauge, "DEV_NVSWITCH_POWER_HVDD", "NVSwitch power, HVDD (W).", func(r *switchReading) float64 { return r.hvdd }),
		see(Monotone, counter, "DEV_NVSWITCH_THROUGHPUT_TX", "Sent by all ports (KB).", func(r *switchReading) float64 { return math.Floor(r.through.sent / 1000) }),
		see(Monotone, counter, "DEV_NVSWITCH_THROUGHPUT_RX", "Received by all ports (KB).", func(r *switchReading) float64 { return math.Floor(r.through.received / 1000) }),
		see(State, gauge, "DEV_NVSWITCH_FATAL_ERRORS", "Last fatal error of the NVSwitch.", fixed(0)),
		see(State, gauge, "DEV_NVSWITCH_NON_FATAL_ERRORS", "Last other error of the NVSwitch.", fixed(0)),
	}
}

// metersLinks tells whether anyone wants to know what went over the NVLinks.
func (f *Fleet) metersLinks() bool { return f.cfg.NVLink || f.cfg.NVSwitch }

// linkBytes is what each of the job's GPUs sent over NVLink from begin to t.
func (j *job) linkBytes(t int64) float64 {
	ready := j.alloc + j.load
	switch {
	case t <= ready || j.size < 2:
		return 0
	case j.kind == jobTraining:
		return linkedBusy * j.busySeconds(t)
	case j.kind == jobInference:
		return linkedServe * (j.demanded(t) - j.demanded(ready))
	default:
		return 0
	}
}

// linkedAt returns the bytes sent until t, which must lie in the meter's present
// piece.
func (m *meter) linkedAt(t int64) float64 {
	return m.linked + m.link*(m.job.linkBytes(max(t, m.from))-m.job.linkBytes(m.from))
}

// unplug leaves the reading of a GPU that fell off the bus as it was then: its
// counters go on to stand in the ports of the switches.
func (g *reading) unplug() {
	g.t = max(g.failure.At, g.driver.loaded)
	g.f.advanceMeter(&g.meter, g.node, g.index, g.driver.loaded, g.t)
	g.linked = g.meter.linkedAt(g.t)
}

// linkEnd is the GPU's end of a lane. Lanes share the traffic about evenly, by
// shares that stay: their counters must not fall.
func (g *reading) linkEnd(lane int) linkEnd {
	k := g.board.key.with(14).with(uint64(lane))
	share := g.linked / nvlinkLanes
	e := linkEnd{sent: share * (1 + 0.01*k.with(1).norm()), received: share * (1 + 0.01*k.with(2).norm())}
	for kind := range e.errors {
		e.errors[kind] = g.linkErrors(kind, lane)
	}
	return e
}

// port is the other end of a lane: it sends what the GPU receives.
func (s *dcgmSource) port(id asideID) linkEnd {
	w := wiring[id.owner]
	e := s.gpus[id.part/w.lanes].linkEnd(w.first + id.part%w.lanes)
	e.sent, e.received = e.received, e.sent
	return e
}

func (s *dcgmSource) linkLabels(id asideID) []pair {
	g := &s.gpus[id.owner]
	device := s.deviceLabels(g)
	return []pair{
		{"nvlink", decimal(id.part)}, device[0], {"gpu_uuid", g.board.uuid}, device[2], device[3],
		{"model_name", modelName}, {"hostname", s.n.Name},
	}
}

func (h *hostReading) readSwitch(number int, through linkEnd) switchReading {
	k := h.key.with(uint64(number))
	d := h.draw.with(uint64(number))
	return switchReading{
		through:    through,
		temp:       math.Round(41 + 3*k.unit() + 16*h.fabric + 0.5*d.with(1).norm()),
		vdd:        math.Round(26 + 24*h.fabric + 0.6*d.with(2).norm()),
		dvdd:       math.Round(9 + 5*h.fabric + 0.3*d.with(3).norm()),
		hvdd:       math.Round(12 + 14*h.fabric + 0.4*d.with(4).norm()),
		millivolts: math.Round(905 - 20*h.fabric + 0.7*d.with(5).norm()),
	}
}

func decimal(n int) string { return strconv.Itoa(n) }
